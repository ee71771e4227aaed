//! The HTTP health checks for load balancers: which path asks for which condition, and whether a
//! server's status meets it. The paths and parameters are Patroni's, so that the configuration of a
//! load balancer can stay. A server is *open* while it serves clients. An *abandoned* one has left
//! its cluster, and runs as an ordinary primary.

use pgraft_core::settings::units;
use pgraft_run_types::status::{Role, ServerStatus};

/// The lag that `/readiness` allows by default, as in Patroni.
const READY_LAG_BYTES: u64 = 1 << 20;
/// A limit that only requires a standby to know its lag, which it does while it has a primary.
const ANY_KNOWN_LAG: u64 = u64::MAX;

/// A condition that a server must meet.
#[derive(Clone, Copy, Debug)]
pub(super) enum Check {
    Primary,
    Replica(Standbys),
    /// The primary, or one of these standbys.
    Readable(Standbys),
    Running,
    Alive,
    /// The leader of a standby cluster. pgraft has no such clusters.
    StandbyLeader,
}

/// The standbys that a check accepts.
#[derive(Clone, Copy, Debug)]
pub(super) struct Standbys {
    /// The largest allowed lag of the replay, in bytes.
    lag_max: Option<u64>,
    kind: StandbyKind,
}

/// Selects standbys by whether they are voters, which count for commits.
#[derive(Clone, Copy, Debug)]
enum StandbyKind {
    Any,
    Synchronous,
    Asynchronous,
}

impl Standbys {
    /// A standby goes on serving reads while it waits for the next primary. One that is not fit
    /// has not caught up since it was created, restored or rewound, so its data can have any age.
    fn include(self, server: &ServerStatus) -> bool {
        let is_near = |max| server.wal.lag_bytes.is_some_and(|lag| lag <= max);
        // Only a standby with `fresh_reads` reports whether it shows every acknowledged commit.
        let is_stale = server.wal.fresh == Some(false);
        // `works` means open, and fit apart from a defect such as a missing library.
        let has_current_data = server.works() && !is_stale && server.delay.is_none();
        let is_of_kind = match self.kind {
            StandbyKind::Any => true,
            StandbyKind::Synchronous => server.membership.voter,
            StandbyKind::Asynchronous => !server.membership.voter,
        };
        matches!(server.role, Role::Standby | Role::Waiting)
            && has_current_data
            && self.lag_max.is_none_or(is_near)
            && is_of_kind
    }
}

impl Check {
    /// The check that a URL asks for. Returns `None` if the path is no health check.
    ///
    /// # Errors
    /// If a parameter is invalid, or selects servers by something that pgraft does not know.
    pub(super) fn parse(path: &str, query: &str) -> Result<Option<Check>, String> {
        let standbys = |kind| lag_max(query).map(|lag_max| Standbys { lag_max, kind });
        Ok(Some(match path.trim_end_matches('/') {
            "" | "/primary" | "/master" | "/leader" | "/read-write" => Check::Primary,
            "/replica" | "/replicas" => Check::Replica(standbys(StandbyKind::Any)?),
            "/quorum" | "/sync" | "/synchronous" => {
                Check::Replica(standbys(StandbyKind::Synchronous)?)
            }
            "/async" | "/asynchronous" => Check::Replica(standbys(StandbyKind::Asynchronous)?),
            "/read-only" => Check::Readable(standbys(StandbyKind::Any)?),
            "/read-only-quorum" | "/read-only-sync" | "/read-only-synchronous" => {
                Check::Readable(standbys(StandbyKind::Synchronous)?)
            }
            "/readiness" => {
                let lag_max = lag_max(query)?.or(Some(READY_LAG_BYTES));
                Check::Readable(Standbys { lag_max, kind: StandbyKind::Any })
            }
            "/standby-leader" | "/standby_leader" => Check::StandbyLeader,
            "/health" => Check::Running,
            "/liveness" => Check::Alive,
            _ => return Ok(None),
        }))
    }

    pub(super) fn passes(self, server: &ServerStatus) -> bool {
        match self {
            Check::Primary => server.open && matches!(server.role, Role::Primary | Role::Abandoned),
            Check::Replica(standbys) => standbys.include(server),
            Check::Readable(standbys) => Check::Primary.passes(server) || standbys.include(server),
            Check::Running => server.running,
            Check::Alive => true,
            Check::StandbyLeader => false,
        }
    }
}

/// The lag that the parameters allow. With any limit, a standby must know its lag.
fn lag_max(query: &str) -> Result<Option<u64>, String> {
    let mut max = None;
    for (name, value) in query.split('&').filter_map(|pair| pair.split_once('=')) {
        match name {
            "lag" => max = Some(units::bytes(&value.replace("%20", " ").replace('+', " "))?),
            "replication_state" if value == "streaming" => max = max.or(Some(ANY_KNOWN_LAG)),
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
    use pgraft_run_types::status::{HealthStatus, MembershipStatus, WalStatus};

    use super::*;

    /// The paths at which a fit server passes.
    fn passed(role: Role, open: bool, lag_bytes: Option<u64>) -> String {
        let server = ServerStatus {
            role,
            open,
            wal: WalStatus { lag_bytes, ..WalStatus::default() },
            health: HealthStatus { fit: true, ..HealthStatus::default() },
            ..ServerStatus::default()
        };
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
        assert_eq!(passed(Role::Waiting, true, None), "/replica /read-only");
        for role in [Role::Primary, Role::Standby, Role::Abandoned, Role::Promoting] {
            assert_eq!(passed(role, false, Some(0)), "", "{role:?}");
        }
    }

    #[test]
    fn standbys_are_selected_by_their_vote_and_only_if_they_are_fit() {
        let passed = |role, voter, fit| {
            let server = ServerStatus {
                role,
                open: true,
                membership: MembershipStatus { voter, ..MembershipStatus::default() },
                health: HealthStatus { fit, ..HealthStatus::default() },
                ..ServerStatus::default()
            };
            let paths = ["/replica", "/sync", "/async", "/read-only-sync", "/standby-leader"];
            let passes = |path: &&str| Check::parse(path, "").unwrap().unwrap().passes(&server);
            paths.into_iter().filter(passes).collect::<Vec<_>>().join(" ")
        };
        assert_eq!(passed(Role::Primary, true, true), "/read-only-sync");
        assert_eq!(passed(Role::Standby, true, true), "/replica /sync /read-only-sync");
        assert_eq!(passed(Role::Standby, false, true), "/replica /async");
        assert_eq!([true, false].map(|voter| passed(Role::Standby, voter, false)), ["", ""]);
    }

    #[test]
    fn a_server_that_copies_is_alive_but_not_healthy() {
        let copying = ServerStatus { role: Role::Copying, ..ServerStatus::default() };
        let passes = |path, server| Check::parse(path, "").unwrap().unwrap().passes(server);
        assert!(passes("/liveness", &copying) && !passes("/health", &copying));
        assert!(passes("/health", &ServerStatus { running: true, ..ServerStatus::default() }));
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
