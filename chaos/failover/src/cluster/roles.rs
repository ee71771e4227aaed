//! Asks each server's `pgraft run` for its status, and records the changes of roles for the report.
//!
//! The *machine* is the replicated state machine `pgraft-failover`, which appoints the primary.
//!
//! The *epoch* grows each time that a primary is appointed. A standby has *left* when it has
//! stopped following the primary and has reported the end of its WAL, so that a successor can be
//! chosen. A server is *open* while it accepts clients.

use std::path::Path;
use std::sync::Arc;
use std::sync::mpsc::{self, RecvTimeoutError, Sender};
use std::thread;
use std::time::Duration;

use pgraft_judge::history::{self, EventKind};
use pgraft_run_types::control::{self, Request, Response};
use pgraft_run_types::status::{Overview, Role, ServerStatus};
use serde_json::Value;

use super::Cluster;
use crate::journal::Journal;

const INTERVAL: Duration = Duration::from_millis(100);
const ANSWER_LIMIT: Duration = Duration::from_secs(2);

/// What a server says about the cluster and about itself. Without an answer, the role is unknown.
fn ask_status(data_dir: &Path) -> (Overview, ServerStatus) {
    match control::ask(data_dir, &Request::Own, ANSWER_LIMIT) {
        Ok(Response::Servers(mut overview)) => {
            let own = overview.servers.pop().unwrap_or_default();
            (overview, own)
        }
        _ => Default::default(),
    }
}

impl Cluster<'_> {
    /// What a server says about itself.
    pub(crate) fn status_of(&self, node: u64) -> ServerStatus {
        let (_, own) = ask_status(&self.members[&node].data_dir);
        own
    }

    /// What a server says about the cluster, without the list of servers.
    pub(crate) fn overview_on(&self, node: u64) -> Overview {
        let (overview, _) = ask_status(&self.members[&node].data_dir);
        overview
    }

    /// The server that was appointed last, as far as `node` knows.
    pub(crate) fn appointed_primary(&self, node: u64) -> Option<u64> {
        self.overview_on(node).primary?.strip_prefix('n')?.parse().ok()
    }

    /// The state of the machine, or null if this node cannot read it.
    pub(crate) fn machine_state(&self, node: u64) -> Value {
        let state = self.pgraft(node, "machine query pgraft-failover \"cluster\"");
        state.ok().and_then(|text| serde_json::from_str(&text).ok()).unwrap_or_default()
    }

    /// Whether the machine shows that this server has left its primary.
    pub(crate) fn has_left_primary(&self, node: u64) -> bool {
        self.machine_state(node)["servers"][self.status_of(node).id.to_string()]["left"].is_object()
    }

    /// The status of all servers, for messages.
    pub(crate) fn describe_servers(&self) -> String {
        let lines = self.servers().into_iter().map(|node| {
            let (view, own) = ask_status(&self.members[&node].data_dir);
            let flags =
                [("open", own.open), ("voter", own.membership.voter), ("blank", own.health.blank)];
            let flags = Vec::from_iter(flags.iter().filter(|(_, on)| *on).map(|(name, _)| *name));
            let place = own.wal.timeline.zip(own.wal.flush_lsn.map(|lsn| lsn.to_string()));
            let Overview { epoch, primary, standbys_needed: needed, .. } = view;
            let cluster = format!("epoch {epoch}, primary {primary:?}, {needed} needed");
            format!("n{node}: {} {flags:?} at {place:?}; {cluster}; {}", own.role.name(), own.note)
        });
        lines.collect::<Vec<_>>().join("\n")
    }
}

/// Records the roles of a server until it is dropped. The report shows a primary as a leader, and
/// an epoch as a term.
pub(super) struct RoleMonitor {
    _until_dropped: Sender<()>,
}

impl RoleMonitor {
    pub(super) fn start(node: u64, data_dir: &Path, journal: &Arc<Journal>) -> RoleMonitor {
        let (sender, receiver) = mpsc::channel();
        let data_dir = data_dir.to_owned();
        let journal = Arc::clone(journal);
        thread::spawn(move || {
            let mut last = None;
            // Nothing is ever sent. Dropping the monitor closes the channel, which ends the loop.
            while receiver.recv_timeout(INTERVAL) == Err(RecvTimeoutError::Timeout) {
                let (view, own) = ask_status(&data_dir);
                let role = match own.role {
                    Role::Primary if own.open => "leader",
                    Role::Primary | Role::Promoting => "candidate",
                    Role::Standby => "follower",
                    Role::Unknown => "down",
                    other => other.name(),
                };
                if last != Some((view.epoch, role)) {
                    last = Some((view.epoch, role));
                    let role = history::Role { node, term: view.epoch.0, role: role.to_owned() };
                    journal.note(EventKind::Role(role));
                }
            }
        });
        RoleMonitor { _until_dropped: sender }
    }
}
