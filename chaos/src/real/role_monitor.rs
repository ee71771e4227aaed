//! Requests the status of every node again and again, to find the leader and to check that no term
//! has two leaders.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use pgraft_core::rpc::{Answer, Op};
use pgraft_judge::history::{EventKind, Role};
use serde_json::Value;
use tokio::task::spawn_local;
use tokio::time::sleep;

use crate::clients::roster::Roster;
use crate::clients::send_request;
use crate::journal::Journal;

/// Pause between two requests to a node.
const PAUSE: Duration = Duration::from_millis(50);

pub(super) struct RoleMonitor {
    journal: Journal,
    roster: Rc<Roster>,
    /// Term and role of the nodes that answer, by place.
    roles: RefCell<BTreeMap<u64, (u64, String)>>,
    /// The place of the leader of each term.
    leaders: RefCell<BTreeMap<u64, u64>>,
}

impl RoleMonitor {
    pub(super) fn new(journal: &Journal, roster: &Rc<Roster>) -> RoleMonitor {
        let (journal, roster) = (journal.clone(), Rc::clone(roster));
        RoleMonitor { journal, roster, roles: RefCell::default(), leaders: RefCell::default() }
    }

    /// Requests the status of the node at a place until the run ends.
    pub(super) fn follow(self: &Rc<RoleMonitor>, place: u64) {
        let monitor = Rc::clone(self);
        spawn_local(async move {
            while !monitor.roster.is_over() {
                match fetch_role(&monitor.roster, place).await {
                    Some((term, role)) => monitor.note(place, term, role),
                    None => drop(monitor.roles.borrow_mut().remove(&place)),
                }
                sleep(PAUSE).await;
            }
        });
    }

    pub(super) fn leader(&self) -> Option<u64> {
        let roles = self.roles.borrow();
        let leading = roles.iter().filter(|(_, (_, role))| role == "leader");
        leading.max_by_key(|(_, (term, _))| *term).map(|(place, _)| *place)
    }

    /// Whether the node answers, which means that it is a member.
    pub(super) fn is_member(&self, place: u64) -> bool {
        self.roles.borrow().contains_key(&place)
    }

    fn note(&self, node: u64, term: u64, role: String) {
        let now = (term, role.clone());
        if self.roles.borrow_mut().insert(node, now.clone()) == Some(now) {
            return;
        }
        if role == "leader" {
            let before = self.leaders.borrow_mut().insert(term, node);
            match before {
                None => self.journal.mark("leader_elected"),
                Some(other) if other != node => {
                    let says = format!("n{other} and n{node} both led term {term}");
                    self.journal.violation("Election Safety", says);
                }
                Some(_) => {}
            }
        }
        self.journal.note(EventKind::Role(Role { node, term, role }));
    }
}

async fn fetch_role(roster: &Roster, place: u64) -> Option<(u64, String)> {
    let Answer::Json(text) = send_request(roster, place, Op::Status).await? else { return None };
    let status: Value = serde_json::from_str(&text).ok()?;
    Some((status["term"].as_u64()?, status["state"].as_str()?.to_owned()))
}
