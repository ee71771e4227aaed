//! Asks the other servers what they do.

use std::cell::Cell;
use std::time::Duration;

use pgraft_failover::{Cluster, ServerId};
use pgraft_run_types::status::{Overview, ProcessStatus, Role, ServerStatus};
use pgraft_supervisor::restart::RestartStatus;
use pgraft_supervisor::slots::MissingSlots;
use pgraft_supervisor::take_over::has_rejoined;
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::Links;
use super::protocol::{Purpose, Reply, dial_noting};
use crate::error::retryable;
use crate::hub::Hub;

/// A command that acts on the answers must not take a busy server for one that is gone.
pub(crate) const COMMAND_LIMIT: Duration = Duration::from_secs(2);
/// How long the status waits, and every command for a far copy.
pub(crate) const ANSWER_LIMIT: Duration = Duration::from_millis(500);
/// A server that has accepted the connection gets this many round trips more, up to the time.
const ROUND_TRIPS: (u32, Duration) = (5, Duration::from_millis(1_200));

pub(crate) const TOO_FEW: &str = "too few standbys answer";
/// The note of a delayed standby that has kept the database of a former era.
pub(crate) const OTHER_DATABASE: &str = "the cluster has another database";

/// Servers up to release 1.1.0 say these things only in other fields and in their note.
fn completed(mut it: ServerStatus) -> ServerStatus {
    if it.eras.current.is_none() {
        it.health.consistent =
            it.running && it.wal.flush_lsn.is_some() && (it.health.complete || it.open);
        it.eras.kept = it.eras.recorded.clone().unwrap_or_default();
        it.health.failing = it.note.contains("has failed");
        it.eras.left_behind = it.note.contains(OTHER_DATABASE);
        it.health.lacks_standbys = it.note.starts_with(TOO_FEW);
    }
    it
}

/// The host of an address, as libpq wants it.
pub(crate) fn host_of(address: &str) -> &str {
    address.rsplit_once(':').map_or(address, |(host, _)| host).trim_matches(['[', ']'])
}

pub(crate) async fn ask(hub: &Hub, links: &Links, id: ServerId, limit: Duration) -> ServerStatus {
    let round_trip = Cell::new(None::<Duration>);
    let patience = async {
        sleep(limit).await;
        sleep((round_trip.get().unwrap_or_default() * ROUND_TRIPS.0).min(ROUND_TRIPS.1)).await;
        retryable("no answer in time")
    };
    let answer = tokio::select! {
        biased;
        answer = dial_noting(hub, links, id, Purpose::Status, &round_trip) => answer,
        silence = patience => silence,
    };
    let is_gone = hub.known_members().is_some_and(|(_, members)| has_rejoined(&members, id));
    let note = match answer {
        Ok((_, Reply::Status(status))) => return completed(*status),
        Ok((_, other)) => format!("it has answered {other:?}"),
        Err(_) if is_gone => "its address belongs to a later member".to_owned(),
        Err(trouble) => format!("it cannot be reached: {trouble}"),
    };
    let (name, gate) = hub.member(id).map(|it| (it.name, it.gate)).unzip();
    let (host, listens) =
        (host_of(&gate.unwrap_or_default()).to_owned(), round_trip.get().is_some() && !is_gone);
    ServerStatus {
        id,
        name: name.unwrap_or_else(|| hub.keeper().name_of(id)),
        note,
        listens,
        process: ProcessStatus { host, ..ProcessStatus::default() },
        ..ServerStatus::default()
    }
}

/// The status of all servers, ordered by id.
pub(crate) async fn gather(
    hub: &'static Hub,
    links: &'static Links,
    limit: Duration,
    own: impl Fn() -> ServerStatus,
) -> Vec<ServerStatus> {
    let (mut asked, own_id) = (JoinSet::new(), hub.keeper().id());
    let cluster = hub.last_cluster();
    for id in cluster.iter().flat_map(|it| it.members.keys()).filter(|id| Some(**id) != own_id) {
        let is_neighbour =
            |it: &Cluster| own_id.is_some_and(|own| it.site_of(own) == it.site_of(*id));
        let is_far =
            cluster.as_ref().is_some_and(|it| it.is_remote_standby(*id) && !is_neighbour(it));
        let limit = if is_far { ANSWER_LIMIT } else { limit };
        asked.spawn_local(ask(hub, links, *id, limit));
    }
    let mut servers = asked.join_all().await;
    servers.push(own());
    servers.sort_by_key(|status| status.id);
    servers
}

pub(crate) fn overview(hub: &Hub, mut servers: Vec<ServerStatus>) -> Overview {
    let keeper = hub.keeper();
    let Some(cluster) = keeper.cluster() else {
        let failover_after_ms = hub.options.failover_after_ms;
        return Overview { servers, failover_after_ms, ..Overview::default() };
    };
    let primary = servers.iter().find(|it| it.id == cluster.primary);
    let lags = primary.map(|it| it.wal.standbys.clone()).unwrap_or_default();
    for status in &mut servers {
        if let Some(lag) = lags.iter().find(|it| it.id == status.id && status.role == Role::Unknown)
        {
            (status.wal.lag_bytes, status.wal.lag_seconds) = (Some(lag.bytes), Some(lag.seconds));
        }
        let place = cluster.sites.places.get(&status.id).cloned().unwrap_or_default();
        (status.membership.site, status.membership.zone) = (place.site, place.zone);
        (status.membership.copy, status.membership.remote) =
            (cluster.is_copy(status.id), cluster.is_remote_standby(status.id));
        status.membership.voter = cluster.rule.voters.contains(&status.id);
        status.membership.preferred = cluster.preferred == Some(status.id);
    }
    Overview {
        epoch: cluster.epoch,
        system: cluster.system_id.to_string(),
        primary: Some(keeper.name_of(cluster.primary)),
        standbys_needed: cluster.rule.standbys,
        paused: cluster.paused,
        failover_after_ms: cluster.failover_after_ms,
        take_overs: cluster.sites.generation.take_overs.len(),
        servers,
        ..Overview::default()
    }
}

/// The servers, as the rules for restarts see them.
pub(crate) fn seen(overview: &Overview) -> Vec<RestartStatus> {
    let seen = |it: &ServerStatus| RestartStatus {
        id: it.id,
        is_primary: it.role == Role::Primary,
        is_voter: it.membership.voter,
        is_copy: it.membership.copy,
        is_far: it.membership.remote,
        has_drifted: it.health.drifted
            || MissingSlots::of(it, &overview.servers).is_some_and(|it| it.needs_reader()),
        works: it.works()
            && matches!(it.role, Role::Primary | Role::Standby)
            && !it.is_behind(&overview.servers),
        is_pending: !it.postgres.pending_restart.is_empty(),
        lowers: it.postgres.lowers,
    };
    overview.servers.iter().map(seen).collect()
}
