//! The health checks for load balancers. They have the paths and parameters of Patroni's, so that
//! the configuration of a load balancer can stay.

use pgraft_node::settings::units;
use pgraft_run_types::control::{Role, Server};

/// The lag that `/readiness` allows by default, as in Patroni.
const READY_LAG_BYTES: u64 = 1 << 20;

/// A condition that a server must meet.
#[derive(Clone, Copy, Debug)]
pub(super) enum Check {
    Primary,
    /// A standby with at most this lag.
    Replica(Option<u64>),
    /// The primary, or a standby with at most this lag.
    Readable(Option<u64>),
    Running,
    Alive,
}

impl Check {
    /// `None` if the path is no check.
    ///
    /// # Errors
    /// If a parameter is invalid, or selects servers by something that pgraft does not know.
    pub(super) fn parse(path: &str, query: &str) -> Result<Option<Check>, String> {
        Ok(Some(match path.trim_end_matches('/') {
            "" | "/primary" | "/master" | "/leader" | "/read-write" => Check::Primary,
            "/replica" => Check::Replica(lag_max(query)?),
            "/read-only" => Check::Readable(lag_max(query)?),
            "/readiness" => Check::Readable(lag_max(query)?.or(Some(READY_LAG_BYTES))),
            "/health" => Check::Running,
            "/liveness" => Check::Alive,
            _ => return Ok(None),
        }))
    }

    pub(super) fn passes(self, server: &Server) -> bool {
        match self {
            Check::Primary => server.open && matches!(server.role, Role::Primary | Role::Abandoned),
            Check::Replica(max) => {
                let is_near = max.is_none_or(|max| server.lag_bytes.is_some_and(|lag| lag <= max));
                server.open && server.role == Role::Standby && is_near
            }
            Check::Readable(max) => {
                Check::Primary.passes(server) || Check::Replica(max).passes(server)
            }
            Check::Running => server.running,
            Check::Alive => true,
        }
    }
}

/// The lag that the parameters allow. With any limit, a standby must know its lag.
fn lag_max(query: &str) -> Result<Option<u64>, String> {
    let mut max = None;
    for (name, value) in query.split('&').filter_map(|pair| pair.split_once('=')) {
        match name {
            "lag" => max = Some(units::bytes(&value.replace("%20", " ").replace('+', " "))?),
            "replication_state" if value == "streaming" => max = max.or(Some(u64::MAX)),
            _ if name == "replication_state" || name.starts_with("tag_") => {
                return Err(format!("no server of pgraft has {name}={value}"));
            }
            _ => {}
        }
    }
    Ok(max)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The paths at which a running server passes.
    fn passed(role: Role, open: bool, lag_bytes: Option<u64>) -> String {
        let server = Server { role, open, lag_bytes, running: true, ..Server::default() };
        let paths = ["/primary", "/replica", "/replica?lag=1+kB", "/read-only", "/readiness"];
        let passes = |path: &&str| {
            let (path, query) = path.split_once('?').unwrap_or((path, ""));
            Check::parse(path, query).unwrap().unwrap().passes(&server)
        };
        paths.into_iter().filter(passes).collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn only_open_servers_get_clients() {
        for role in [Role::Primary, Role::Abandoned] {
            assert_eq!(passed(role, true, Some(0)), "/primary /read-only /readiness");
        }
        let standby = |lag| passed(Role::Standby, true, lag);
        assert_eq!(standby(Some(1024)), "/replica /replica?lag=1+kB /read-only /readiness");
        assert_eq!(standby(Some(1025)), "/replica /read-only /readiness");
        assert_eq!(standby(Some(READY_LAG_BYTES + 1)), "/replica /read-only");
        assert_eq!(standby(None), "/replica /read-only");
        for role in [Role::Primary, Role::Standby, Role::Abandoned, Role::Promoting] {
            assert_eq!(passed(role, false, Some(0)), "", "{role:?}");
        }
    }

    #[test]
    fn a_server_that_copies_is_alive_but_not_healthy() {
        let copying = Server { role: Role::Copying, ..Server::default() };
        let passes = |path, server| Check::parse(path, "").unwrap().unwrap().passes(server);
        assert!(passes("/liveness", &copying) && !passes("/health", &copying));
        assert!(passes("/health", &Server { running: true, ..Server::default() }));
    }

    #[test]
    fn the_primary_has_patronis_other_paths() {
        for path in ["/", "/master", "/leader", "/read-write", "/primary/"] {
            assert!(matches!(Check::parse(path, ""), Ok(Some(Check::Primary))), "{path}");
        }
    }

    #[test]
    fn a_condition_is_never_ignored() {
        assert_eq!(lag_max("x=1&lag=16MB&replication_state=streaming"), Ok(Some(16 << 20)));
        assert_eq!(lag_max("replication_state=streaming"), Ok(Some(u64::MAX)));
        for query in ["lag=", "lag=5s", "tag_zone=a", "replication_state=in%20archive%20recovery"] {
            assert!(lag_max(query).is_err(), "{query}");
        }
    }
}
