//! Asks the other servers what they do.

use std::time::Duration;

use pgraft_failover::ServerId;
use pgraft_run_types::control::{Overview, Role, Server as Status};
use pgraft_supervisor::restart::Seen;
use tokio::task::JoinSet;

use super::Links;
use super::protocol::{Purpose, Reply, dial_noting};
use crate::scope::in_time;

/// A command that acts on the answers must not take a busy server for one that is gone.
pub(crate) const COMMAND_LIMIT: Duration = Duration::from_secs(2);

/// The host of an address, as libpq wants it.
pub(crate) fn host_of(address: &str) -> &str {
    address.rsplit_once(':').map_or(address, |(host, _)| host).trim_matches(['[', ']'])
}

pub(crate) async fn ask(server: &Links, id: ServerId, limit: Duration) -> Status {
    let mut listens = false;
    let note = match in_time(limit, dial_noting(server, id, Purpose::Status, &mut listens)).await {
        Ok((_, Reply::Status(status))) => return *status,
        Ok((_, other)) => format!("it has answered {other:?}"),
        Err(trouble) => format!("it cannot be reached: {trouble}"),
    };
    let gate = server.keeper().cluster().and_then(|it| Some(it.members.get(&id)?.gate.clone()));
    let host = host_of(&gate.unwrap_or_default()).to_owned();
    Status { id, name: server.keeper().name_of(id), note, host, listens, ..Status::default() }
}

/// The status of all servers, ordered by id.
pub(crate) async fn gather(
    server: &'static Links,
    limit: Duration,
    own: impl Fn() -> Status,
) -> Vec<Status> {
    let (mut asked, own_id) = (JoinSet::new(), server.keeper().id());
    let cluster = server.keeper().cluster().cloned();
    for id in cluster.iter().flat_map(|it| it.members.keys()).filter(|id| Some(**id) != own_id) {
        asked.spawn_local(ask(server, *id, limit));
    }
    let mut servers = asked.join_all().await;
    servers.push(own());
    servers.sort_by_key(|status| status.id);
    servers
}

pub(crate) fn overview(server: &Links, mut servers: Vec<Status>) -> Overview {
    let keeper = server.keeper();
    let Some(cluster) = keeper.cluster() else {
        let failover_after_ms = server.options.failover_after_ms;
        return Overview { servers, failover_after_ms, ..Overview::default() };
    };
    for status in &mut servers {
        status.voter = cluster.rule.voters.contains(&status.id);
        status.preferred = cluster.preferred == Some(status.id);
    }
    Overview {
        epoch: cluster.epoch,
        system: cluster.system.to_string(),
        primary: Some(keeper.name_of(cluster.primary)),
        standbys_needed: cluster.rule.standbys,
        paused: cluster.paused,
        failover_after_ms: cluster.failover_after_ms,
        problem: None,
        operation: None,
        servers,
    }
}

/// The servers, as the rules for restarts see them.
pub fn seen(overview: &Overview) -> Vec<Seen> {
    let seen = |it: &Status| Seen {
        id: it.id,
        is_primary: it.role == Role::Primary,
        is_voter: it.voter,
        has_drifted: it.drifted,
        works: it.works() && matches!(it.role, Role::Primary | Role::Standby),
        is_pending: !it.postgres.pending_restart.is_empty(),
        lowers: it.postgres.lowers,
    };
    overview.servers.iter().map(seen).collect()
}
