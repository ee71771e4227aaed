//! Asks `pgraft run` for its status, and records the roles for the report.

use std::path::Path;
use std::sync::Arc;
use std::sync::mpsc::{self, RecvTimeoutError, Sender};
use std::thread;
use std::time::Duration;

use pgraft_judge::history::{self, EventKind};
use pgraft_run_types::control::{self, Overview, Request, Response, Role, Server};
use serde_json::Value;

use super::Cluster;
use crate::journal::Journal;

const INTERVAL: Duration = Duration::from_millis(100);
const ANSWER_LIMIT: Duration = Duration::from_secs(2);

/// What a server says about the cluster and about itself. Without an answer, the role is unknown.
fn ask(data_dir: &Path) -> (Overview, Server) {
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
    pub(crate) fn own(&self, node: u64) -> Server {
        ask(&self.members[&node].data_dir).1
    }

    /// What a server says about the cluster, without the list of servers.
    pub(crate) fn view(&self, node: u64) -> Overview {
        ask(&self.members[&node].data_dir).0
    }

    /// The server that was appointed last, as far as `node` knows.
    pub(crate) fn appointed(&self, node: u64) -> Option<u64> {
        self.view(node).primary?.strip_prefix('n')?.parse().ok()
    }

    /// The state of the machine, or null if this node cannot read it.
    pub(crate) fn machine(&self, node: u64) -> Value {
        let state = self.pgraft(node, "machine query pgraft-failover \"cluster\"");
        state.ok().and_then(|text| serde_json::from_str(&text).ok()).unwrap_or_default()
    }

    /// Whether the machine contains a `leave` of this server.
    pub(crate) fn has_left(&self, node: u64) -> bool {
        self.machine(node)["servers"][self.own(node).id.to_string()]["left"].is_object()
    }

    /// The status of all servers, for messages.
    pub(crate) fn state(&self) -> String {
        let lines = self.servers().into_iter().map(|node| {
            let (view, own) = ask(&self.members[&node].data_dir);
            let flags = [("open", own.open), ("voter", own.voter), ("blank", own.blank)];
            let flags: Vec<&str> = flags.iter().filter(|it| it.1).map(|it| it.0).collect();
            let place = own.timeline.zip(own.position.map(control::lsn_text));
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
        let (data_dir, journal) = (data_dir.to_owned(), Arc::clone(journal));
        thread::spawn(move || {
            let mut last = None;
            while receiver.recv_timeout(INTERVAL) == Err(RecvTimeoutError::Timeout) {
                let (view, own) = ask(&data_dir);
                let role = match own.role {
                    Role::Primary if own.open => "leader",
                    Role::Primary | Role::Promoting => "candidate",
                    Role::Standby => "follower",
                    Role::Unknown => "down",
                    other => other.name(),
                };
                if last.replace((view.epoch, role)) != Some((view.epoch, role)) {
                    let role = history::Role { node, term: view.epoch, role: role.to_owned() };
                    journal.note(EventKind::Role(role));
                }
            }
        });
        RoleMonitor { _until_dropped: sender }
    }
}
