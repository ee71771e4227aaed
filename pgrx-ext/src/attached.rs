//! The status of an attached node: one that runs in its own process, at `pgraft.node_socket`.
//!
//! The worker copies the node's status into shared memory (`worker::attachment`). This copy cannot
//! prove leadership: the node may have handed it over since, and does not wait for the copy. So a
//! backend asks the node at each call. The copy only tells whether the node answers at all, and
//! keeps the last known values.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use pgrx::prelude::*;
use pgrx::{PGRXSharedMemory, PgAtomic, pg_shmem_init};

use pgraft_client::report::Report;
use pgraft_client::rpc::Op;
use pgraft_client::status::{State, Status};
use pgraft_client::system::MEMBERSHIP;

use crate::client::{call_node, call_node_within};
use crate::settings::ANSWER_TIMEOUT;
use crate::shared_status::SharedStatus;
use crate::sql_error::SqlError;

/// Tells a backend whether its server is the main server of the node. Several servers can be
/// attached to one node, but only one of them may call itself the leader.
#[derive(Default)]
pub(crate) struct MainServer {
    /// The number under which the worker has attached this server. The node reports the number of
    /// its main server.
    pub(crate) number: AtomicU64,
    /// A node with version 1 of the protocol selects no main server. The worker that has locked the
    /// folder of its socket sets this flag.
    pub(crate) has_locked_folder: AtomicBool,
}

// SAFETY: contains only atomics, which are valid in every process that maps the memory.
unsafe impl PGRXSharedMemory for MainServer {}

// SAFETY: no other shared memory has this name.
pub(crate) static MAIN_SERVER: PgAtomic<MainServer> =
    unsafe { PgAtomic::new(c"pgraft_main_server") };

/// Requests the shared memory.
#[expect(unexpected_cfgs, reason = "the macro also knows PostgreSQL 13")]
pub(crate) fn request() {
    pg_shmem_init!(MAIN_SERVER);
}

/// The present status of the node; `None` if it is not known. `is_leader` is true only if the node
/// was the leader, and this server its main server, at some moment during this call.
pub(crate) fn status(shared: &SharedStatus) -> Option<Status> {
    // If the node hangs, the functions for the status return without waiting for it.
    let copy = shared.fresh()?;
    let asked = Instant::now();
    let Some(report) = report() else {
        // The copy says why the node does not answer, unless it has ended just now.
        return Some(copy).filter(|copy| matches!(copy.state, State::Stopped | State::Starting));
    };
    let main_server = MAIN_SERVER.get();
    let is_leader = match report.lease_us {
        // The lease is counted from the request, because the answer may have been delayed. So the
        // two processes need no common clock.
        Some(lease_us) => {
            report.main_server == Some(main_server.number.load(Ordering::Acquire))
                && asked.elapsed() < Duration::from_micros(lease_us)
        }
        None => {
            report.is_leader()
                && is_confirmed(&report)
                && main_server.has_locked_folder.load(Ordering::Acquire)
                && shared.fresh().is_some()
        }
    };
    Some(Status { is_leader, ..report.status() })
}

/// Whether a majority confirms a leader that reports no lease. Reading events needs this
/// confirmation, whatever the node's `read_consistency` is. If the node still leads in the same
/// term afterwards, the confirmation was for this node.
fn is_confirmed(before: &Report) -> bool {
    let read = Op::Events { machine: MEMBERSHIP.to_owned(), since: 0, limit: 1 };
    call_node_within(read, ANSWER_TIMEOUT).is_ok()
        && report().is_some_and(|after| after.is_leader() && after.term == before.term)
}

fn report() -> Option<Report> {
    call_node_within(Op::Status, ANSWER_TIMEOUT).ok()?.into_report().ok()
}

/// The name of the node in its cluster.
///
/// # Errors
/// If the node does not answer.
pub(crate) fn node_name() -> Result<String, SqlError> {
    let report = call_node(Op::Status)?.into_report().map_err(SqlError::protocol)?;
    Ok(report.name_of(report.node_id).unwrap_or_default().to_owned())
}
