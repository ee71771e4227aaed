//! Asks the other servers for their status, and combines the answers with the state of the failover
//! state machine into an overview of the cluster. `pgraft failover status` shows it, and the
//! operator's commands decide by it. A server that does not answer gets a status that says why.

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
use super::protocol::{Purpose, Reply, dial_timed};
use crate::error::retryable;
use crate::hub::Hub;

/// How long a command that acts on the answers waits. It must not take a busy server for a dead
/// one.
pub(crate) const COMMAND_LIMIT: Duration = Duration::from_secs(2);
/// How long the status display waits for any server, and a command for a standby at another site.
pub(crate) const ANSWER_LIMIT: Duration = Duration::from_millis(500);
/// A server that has accepted the connection gets this many round trips beyond the limit.
const EXTRA_ROUND_TRIPS: u32 = 5;
const EXTRA_WAIT_MAX: Duration = Duration::from_millis(1_200);

pub(crate) const TOO_FEW_STANDBYS: &str = "too few standbys answer";
/// The note of a delayed standby that has kept its database from before a restore or major upgrade.
pub(crate) const OTHER_DATABASE: &str = "the cluster has another database";

/// Derives the fields that servers up to release 1.1.0 do not send, from their other fields and
/// note.
fn with_derived_fields(mut status: ServerStatus) -> ServerStatus {
    // Later releases always send their era: the number of their database, which a restore or major
    // upgrade raises.
    let is_old_release = status.eras.current.is_none();
    if is_old_release {
        // `complete`: its data directory needs nothing from a primary. `open`: it serves clients.
        status.health.consistent = status.running
            && status.wal.flush_lsn.is_some()
            && (status.health.complete || status.open);
        status.eras.kept = status.eras.recorded.clone().unwrap_or_default();
        status.health.failing = status.note.contains("has failed");
        status.eras.left_behind = status.note.contains(OTHER_DATABASE);
        status.health.lacks_standbys = status.note.starts_with(TOO_FEW_STANDBYS);
    }
    status
}

/// The host of an address, as libpq wants it.
pub(crate) fn host_of(address: &str) -> &str {
    address.rsplit_once(':').map_or(address, |(host, _)| host).trim_matches(['[', ']'])
}

/// The status of one server. If it does not answer, its role is unknown, and the note has the
/// reason.
pub(crate) async fn ask(hub: &Hub, links: &Links, id: ServerId, limit: Duration) -> ServerStatus {
    // `dial_timed` sets this as soon as the server accepts the TCP connection.
    let round_trip = Cell::new(None::<Duration>);
    let deadline = async {
        sleep(limit).await;
        sleep((round_trip.get().unwrap_or_default() * EXTRA_ROUND_TRIPS).min(EXTRA_WAIT_MAX)).await;
        retryable("no answer in time")
    };
    let answer = tokio::select! {
        biased;
        answer = dial_timed(hub, links, id, Purpose::Status, &round_trip) => answer,
        silence = deadline => silence,
    };
    // If a later member has the same address, what listens there is no sign of this one's life.
    let is_gone = hub.known_members().is_some_and(|known| has_rejoined(&known.members, id));
    let note = match answer {
        Ok((_, Reply::Status(status))) => return with_derived_fields(*status),
        Ok((_, other)) => format!("it has answered {other:?}"),
        Err(_) if is_gone => "its address belongs to a later member".to_owned(),
        Err(error) => format!("it cannot be reached: {error}"),
    };
    let (name, gate) = hub.member(id).map(|it| (it.name, it.gate)).unzip();
    let host = host_of(&gate.unwrap_or_default()).to_owned();
    let listens = round_trip.get().is_some() && !is_gone;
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
pub(crate) async fn ask_all(
    hub: &'static Hub,
    links: &'static Links,
    limit: Duration,
    own: impl Fn() -> ServerStatus,
) -> Vec<ServerStatus> {
    let mut asked = JoinSet::new();
    let own_id = hub.keeper().id();
    let cluster = hub.last_cluster();
    for id in cluster.iter().flat_map(|it| it.members.keys()).filter(|id| Some(**id) != own_id) {
        let is_at_own_site =
            |it: &Cluster| own_id.is_some_and(|own| it.site_of(own) == it.site_of(*id));
        // A remote standby is an asynchronous one at another site than the primary.
        let is_far =
            cluster.as_ref().is_some_and(|it| it.is_remote_standby(*id) && !is_at_own_site(it));
        let limit = if is_far { ANSWER_LIMIT } else { limit };
        asked.spawn_local(ask(hub, links, *id, limit));
    }
    let mut servers = asked.join_all().await;
    servers.push(own());
    servers.sort_by_key(|status| status.id);
    servers
}

/// Adds what the state machine knows about each server, and the primary's figures for the lag of
/// those that have not answered.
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
        status.membership.copy = cluster.is_async_standby(status.id);
        status.membership.remote = cluster.is_remote_standby(status.id);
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

/// Reduces each status to the facts that decide the order of a rolling restart.
pub(crate) fn restart_statuses(overview: &Overview) -> Vec<RestartStatus> {
    let reduce = |server: &ServerStatus| RestartStatus {
        id: server.id,
        is_primary: server.role == Role::Primary,
        is_voter: server.membership.voter,
        is_async_standby: server.membership.copy,
        is_remote: server.membership.remote,
        // It has a defect that the primary does not have, or lacks a logical slot, which PostgreSQL
        // copies only while a subscriber reads it.
        has_drifted: server.health.drifted
            || MissingSlots::of(server, &overview.servers)
                .is_some_and(|slots| slots.needs_reader()),
        works: server.works()
            && matches!(server.role, Role::Primary | Role::Standby)
            && !server.is_behind(&overview.servers),
        has_pending_restart: !server.postgres.pending_restart.is_empty(),
        lowers_limit: server.postgres.lowers,
    };
    overview.servers.iter().map(reduce).collect()
}
