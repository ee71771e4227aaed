//! SQL functions that show the status of this node.
//!
//! The functions before [`pgraft_get_nodes`] read shared memory and do not wait, unless the node is
//! attached. `pgraft_get_nodes` and the functions after it send a request to the node, except
//! `pgraft_set_debug`.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use pgrx::prelude::*;

use pgraft_core::address::Address;
use pgraft_core::rpc::{Answer, Op};
use pgraft_core::status::{State, Status};
use pgraft_kv::RangeRequest;
use pgraft_membership::{Member, Query, Reply, Role};

use crate::client::{USUAL, call_machine, call_node, call_node_as, call_node_within};
use crate::shared_status::{Phase, shared_status};
use crate::sql::types::Json;
use crate::sql_error::SqlError;
use crate::{attached, settings};

/// How long `pgraft_get_nodes` waits for the leader's report.
const PROGRESS_TIMEOUT: Duration = Duration::from_millis(500);

/// The last published status, and whether it is recent. If the worker hangs or was suspended, the
/// status is not `fresh`, and neither the leader nor the node's own role is known.
struct ObservedStatus {
    status: Status,
    fresh: bool,
}

impl ObservedStatus {
    fn read() -> ObservedStatus {
        let shared = shared_status().unwrap_or_else(|error| error.raise());
        match if settings::is_attached() { attached::status(shared) } else { shared.fresh() } {
            Some(status) => ObservedStatus { status, fresh: true },
            None => ObservedStatus { status: shared.last(), fresh: false },
        }
    }

    fn is_leader(&self) -> bool {
        self.fresh && self.status.is_leader
    }

    fn leader_id(&self) -> i64 {
        if self.fresh { number(self.status.leader_id) } else { 0 }
    }

    fn state(&self) -> &'static str {
        if self.fresh { self.status.state.name() } else { stale_state() }
    }
}

fn stale_state() -> &'static str {
    match shared_status().map(|shared| shared.phase()) {
        Ok(Phase::Starting) => State::Starting.name(),
        Ok(Phase::Running) => "unknown",
        Ok(Phase::Stopped | Phase::Stopping | Phase::Refused | Phase::Removed) | Err(_) => {
            State::Stopped.name()
        }
    }
}

/// Converts to a signed number, because SQL has no unsigned ones. No counter of a node reaches
/// 2^63.
fn number(value: u64) -> i64 {
    i64::try_from(value).unwrap_or(i64::MAX)
}

fn to_i32(value: u64) -> i32 {
    i32::try_from(value).unwrap_or(i32::MAX)
}

/// Raises an error with a hint if the library is not preloaded. The install script calls this
/// function, so that CREATE EXTENSION fails with that error.
#[pg_extern(volatile, parallel_safe)]
fn pgraft_assert_preloaded() {
    if let Err(error) = shared_status() {
        error.raise();
    }
}

/// Returns `pgraft-` and the version, for example `pgraft-1.1.0`.
#[pg_extern(stable, parallel_safe)]
fn pgraft_get_version() -> &'static str {
    concat!("pgraft-", env!("CARGO_PKG_VERSION"))
}

/// Whether this node is the leader, as confirmed by a majority within the last election timeout.
#[pg_extern(volatile, parallel_safe)]
fn pgraft_is_leader() -> bool {
    ObservedStatus::read().is_leader()
}

/// Id of the current leader, or 0 if this node knows none.
#[pg_extern(volatile, parallel_safe)]
fn pgraft_get_leader() -> i64 {
    ObservedStatus::read().leader_id()
}

/// The last known Raft term.
#[pg_extern(volatile, parallel_safe)]
fn pgraft_get_term() -> i64 {
    number(ObservedStatus::read().status.term)
}

/// State of the worker: `INITIALIZING`, `RUNNING`, `STOPPING`, `STOPPED`, `UNKNOWN` (it is running
/// but publishes no status) or `ERROR` (its settings are invalid, or it is excluded).
#[pg_extern(volatile, parallel_safe)]
fn pgraft_get_worker_state() -> &'static str {
    let shared = shared_status().unwrap_or_else(|error| error.raise());
    match shared.phase() {
        Phase::Running => match shared.fresh().map(|status| status.state) {
            None => "UNKNOWN",
            Some(State::Excluded) => "ERROR",
            Some(_) => "RUNNING",
        },
        Phase::Starting => "INITIALIZING",
        Phase::Stopping => "STOPPING",
        Phase::Stopped | Phase::Removed => "STOPPED",
        Phase::Refused => "ERROR",
    }
}

/// One row about this node and its view of the cluster.
#[pg_extern(volatile, parallel_safe)]
#[expect(clippy::type_complexity, reason = "pgrx reads the columns from this type")]
fn pgraft_get_cluster_status() -> TableIterator<
    'static,
    (
        name!(node_id, i32),
        name!(current_term, i64),
        name!(leader_id, i64),
        name!(state, &'static str),
        name!(num_nodes, i32),
        name!(messages_processed, i64),
        name!(heartbeats_sent, i64),
        name!(elections_triggered, i64),
    ),
> {
    let observed = ObservedStatus::read();
    let status = &observed.status;
    TableIterator::once((
        to_i32(status.node_id),
        number(status.term),
        observed.leader_id(),
        observed.state(),
        to_i32(status.members),
        number(status.messages_sent),
        number(status.heartbeats_sent),
        number(status.elections_started),
    ))
}

/// One row about this node's log: number of entries; last, committed and applied index; the index
/// up to which all reachable followers have the log; and the number of failed requests.
#[pg_extern(volatile, parallel_safe)]
#[expect(clippy::type_complexity, reason = "pgrx reads the columns from this type")]
fn pgraft_log_get_stats() -> TableIterator<
    'static,
    (
        name!(log_size, i64),
        name!(last_index, i64),
        name!(commit_index, i64),
        name!(last_applied, i64),
        name!(replicated, i64),
        name!(committed, i64),
        name!(applied, i64),
        name!(errors, i64),
    ),
> {
    TableIterator::once(log_row())
}

/// Returns the same row as `pgraft_log_get_stats`. The original C extension has both functions.
#[pg_extern(volatile, parallel_safe)]
#[expect(clippy::type_complexity, reason = "pgrx reads the columns from this type")]
fn pgraft_log_get_replication_status() -> TableIterator<
    'static,
    (
        name!(log_size, i64),
        name!(last_index, i64),
        name!(commit_index, i64),
        name!(last_applied, i64),
        name!(replicated, i64),
        name!(committed, i64),
        name!(applied, i64),
        name!(errors, i64),
    ),
> {
    TableIterator::once(log_row())
}

fn log_row() -> (i64, i64, i64, i64, i64, i64, i64, i64) {
    let status = ObservedStatus::read().status;
    let size = (status.last_index + 1).saturating_sub(status.first_index.max(1));
    let (commit, applied) = (number(status.commit), number(status.applied));
    let (last, replicated) = (number(status.last_index), number(status.replicated));
    // The columns `committed` and `applied` are numbers of entries. They are equal to the indexes,
    // because the first entry has index 1.
    (number(size), last, commit, applied, replicated, commit, applied, number(status.errors))
}

/// All members known to this node. `reachable`: this node is connected to the member. `role`:
/// `voter`, `joining` or `leaving`. `match_index` is the last log entry that the member has, and
/// `lag` the number of entries that it lacks; both are NULL while there is no leader.
#[pg_extern(volatile, parallel_restricted)]
#[expect(clippy::type_complexity, reason = "pgrx reads the columns from this type")]
fn pgraft_get_nodes() -> TableIterator<
    'static,
    (
        name!(node_id, i32),
        name!(address, String),
        name!(port, i32),
        name!(is_leader, bool),
        name!(reachable, bool),
        name!(name, String),
        name!(role, String),
        name!(match_index, Option<i64>),
        name!(lag, Option<i64>),
    ),
> {
    let members = members().unwrap_or_else(|error| error.raise());
    let reachable = reachable().unwrap_or_else(|error| error.raise());
    let progress = progress();
    let leader = ObservedStatus::read().leader_id();
    let row = move |member: Member| {
        let is_reachable = reachable.contains(&member.id);
        let (match_index, lag) = progress.get(&member.id).copied().unzip();
        let (name, role) = (member.name, format!("{:?}", member.role).to_lowercase());
        let (host, port) = match Address::parse(&member.address) {
            Ok(address) => (address.host().to_owned(), i32::from(address.port())),
            // An older version may have accepted another address format. Such an address is shown
            // as it is.
            Err(_) => (member.address, 0),
        };
        let (id, is_leader) = (to_i32(member.id), number(member.id) == leader);
        (id, host, port, is_leader, is_reachable, name, role, match_index, lag)
    };
    TableIterator::new(members.into_iter().map(row))
}

/// The report of this node about itself and its connections, as JSON.
#[pg_extern(volatile, parallel_restricted)]
fn pgraft_status() -> Json {
    Json::of(&report(Op::Status).unwrap_or_else(|error| error.raise()))
}

/// The report of the leader, as JSON. Only the leader knows the lag of the followers.
#[pg_extern(volatile, parallel_restricted)]
fn pgraft_leader_status() -> Json {
    Json::of(&report(Op::LeaderStatus).unwrap_or_else(|error| error.raise()))
}

/// Whether the leader can reach a majority of the voters.
#[pg_extern(volatile, parallel_restricted)]
fn pgraft_quorum_met() -> bool {
    // The leader confirms each such read with a majority. It does not wait for the node's start.
    let read = RangeRequest { count_only: true, ..RangeRequest::key("quorum") };
    let (machine, payload) = ("kv".to_owned(), pgraft_kv::Query::Range(read).encode());
    let answer = call_node_as(
        Op::Query { machine, payload, stale: false },
        settings::request_timeout(),
        USUAL,
    );
    matches!(answer, Ok(Answer::Outcome { outcome: Ok(_), .. }))
}

/// Sets the node's log level to `debug`, or back to `pgraft.log_level`.
#[pg_extern(volatile, parallel_unsafe)]
fn pgraft_set_debug(enabled: Option<bool>) -> bool {
    let enabled = enabled.unwrap_or_else(|| SqlError::null_argument("enabled").raise());
    shared_status().unwrap_or_else(|error| error.raise()).set_debug(enabled);
    // The worker reads the new level when the server reloads its settings.
    // SAFETY: the same call as in pg_reload_conf().
    unsafe { libc::kill(pg_sys::PostmasterPid, libc::SIGHUP) == 0 }
}

fn report(op: Op) -> Result<serde_json::Value, SqlError> {
    let Answer::Json(text) = call_node(op)? else { return Err(SqlError::protocol("no status")) };
    serde_json::from_str(&text).map_err(SqlError::protocol)
}

/// The match index and the lag of each member, as the leader knows them. Empty without a leader.
fn progress() -> BTreeMap<u64, (i64, i64)> {
    let answer = call_node_within(Op::LeaderStatus, PROGRESS_TIMEOUT);
    let Some(report) = answer.ok().and_then(|answer| answer.into_report().ok()) else {
        return BTreeMap::new();
    };
    let last = report.last_index;
    let progress = report.members.iter().filter_map(|member| {
        let match_index = if member.leader { last } else { member.match_index? };
        Some((member.id, (number(match_index), number(last.saturating_sub(match_index)))))
    });
    progress.collect()
}

/// Ids of this node and of the members that it is connected to.
fn reachable() -> Result<BTreeSet<u64>, SqlError> {
    let report = call_node(Op::Status)?.into_report().map_err(SqlError::protocol)?;
    Ok(report.members.iter().filter(|one| report.can_reach(one)).map(|one| one.id).collect())
}

fn members() -> Result<Vec<Member>, SqlError> {
    let (machine, payload) = ("membership".to_owned(), Query::Members.encode());
    // Reads this node's own state, because the list must be available without a majority.
    let query = Op::Query { machine, payload, stale: true };
    let reply = call_machine(query, SqlError::rejection)?;
    match Reply::decode(&reply).map_err(SqlError::protocol)? {
        Reply::Members(mut members) => {
            members.retain(|member| member.role != Role::Gone);
            Ok(members)
        }
        Reply::Done | Reply::Added { .. } => Err(SqlError::protocol("no member list")),
    }
}
