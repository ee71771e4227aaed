//! Changes by an administrator: members, leadership and upgrades. They are made one after the
//! other. Each is sent to different nodes until it is done or has become impossible. The module
//! `nemesis` of `sim` or `real` decides when a change is made.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::fmt;
use std::rc::Rc;
use std::time::Duration;

use pgraft_core::rpc::{Answer, FailureKind, Op};
use pgraft_membership::{Command, Member, Query, Reply, Role};
use tokio::time::sleep;

use super::roster::{FindLeader, Roster};
use super::send_request;
use super::upgrades::Upgrading;
use crate::journal::Journal;
use crate::plan::UpgradeTo;

const MACHINE: &str = "membership";
/// Pause between two attempts.
const PAUSE: Duration = Duration::from_millis(200);
/// Maximum number of attempts per change.
const ATTEMPTS_MAX: u32 = 100;

/// A change by an administrator.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Change {
    /// Removes the member at this address, whatever its id is.
    Remove {
        /// `host:port`.
        address: String,
    },
    /// Adds a new member.
    Add {
        name: String,
        /// `host:port`.
        address: String,
        /// The mark to report when the node has become a voter.
        mark: &'static str,
    },
    /// Lets an excluded node join anew.
    Rejoin {
        place: u64,
        name: String,
        /// `host:port`.
        address: String,
    },
    /// Writes a key that no workload uses, on this node.
    Write { place: u64 },
    /// Transfers leadership to the node at this address.
    Transfer {
        /// `host:port`.
        address: String,
    },
    /// Upgrades or rolls back the module of a state machine.
    Upgrade {
        /// The wanted module.
        to: UpgradeTo,
        /// Whether it is enough that a majority of the nodes is ready.
        force: bool,
    },
}

impl fmt::Display for Change {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Change::Remove { address } => write!(f, "remove {address}"),
            Change::Add { name, address, .. } => write!(f, "add {name} at {address}"),
            Change::Rejoin { name, .. } => write!(f, "rejoin {name}"),
            Change::Write { place } => write!(f, "write on n{place}"),
            Change::Transfer { address } => write!(f, "transfer to {address}"),
            Change::Upgrade { to, .. } => write!(f, "{to}"),
        }
    }
}

/// The waiting changes and the current one.
#[derive(Default)]
pub(crate) struct Changes {
    waiting: RefCell<VecDeque<Change>>,
    under_way: RefCell<Option<Change>>,
}

impl Changes {
    /// Adds a change to the queue.
    pub(crate) fn push(&self, change: Change) {
        self.waiting.borrow_mut().push_back(change);
    }

    /// Whether a waiting change makes this one useless.
    fn is_superseded(&self, change: &Change) -> bool {
        let waiting = self.waiting.borrow();
        match change {
            Change::Add { address: added, .. } | Change::Rejoin { address: added, .. } => waiting
                .iter()
                .any(|later| matches!(later, Change::Remove { address } if address == added)),
            Change::Upgrade { .. } => {
                // An upgrade needs all members to be ready, so a lost member has to be removed
                // first.
                let before = |later: &Change| {
                    matches!(later, Change::Upgrade { .. } | Change::Remove { .. })
                };
                waiting.iter().any(before)
            }
            Change::Remove { .. } | Change::Transfer { .. } | Change::Write { .. } => false,
        }
    }

    /// Whether the member with this name is being added now.
    pub(crate) fn is_adding(&self, wanted: &str) -> bool {
        let under_way = self.under_way.borrow();
        matches!(&*under_way, Some(Change::Add { name, .. }) if name == wanted)
    }

    /// The changes that are not done yet, as text.
    pub(crate) fn unfinished(&self) -> Vec<String> {
        let under_way = self.under_way.borrow();
        under_way.iter().chain(self.waiting.borrow().iter()).map(Change::to_string).collect()
    }

    /// Whether there is no waiting and no current change.
    pub(crate) fn is_idle(&self) -> bool {
        self.waiting.borrow().is_empty() && self.under_way.borrow().is_none()
    }
}

pub(crate) struct Admin {
    pub(crate) changes: Rc<Changes>,
    /// The nodes that can be reached.
    pub(crate) roster: Rc<Roster>,
    /// Returns the place of the leader.
    pub(crate) leader: FindLeader,
    /// The history of the run.
    pub(crate) journal: Journal,
}

impl Admin {
    /// Makes the changes, in an endless loop.
    pub(crate) async fn run(self) {
        loop {
            sleep(PAUSE).await;
            let next = self.changes.waiting.borrow_mut().pop_front();
            if let Some(change) = next {
                self.changes.under_way.replace(Some(change.clone()));
                self.carry_out(&change).await;
                self.changes.under_way.replace(None);
            }
        }
    }

    async fn carry_out(&self, change: &Change) {
        let upgrading = match change {
            Change::Upgrade { to, force } => Some(Upgrading::new(*to, *force)),
            _ => None,
        };
        for attempt in 0..ATTEMPTS_MAX {
            if self.changes.is_superseded(change) {
                return;
            }
            let up = match change {
                Change::Write { place } => vec![*place],
                _ => self.roster.up(),
            };
            if let Some(node) = up.get(attempt as usize % up.len().max(1))
                && match &upgrading {
                    Some(upgrading) => {
                        let leader = (self.leader)();
                        upgrading.try_once(&self.roster, *node, leader, &self.journal).await
                    }
                    None => self.try_once(*node, change).await,
                }
            {
                return;
            }
            sleep(PAUSE).await;
        }
    }

    /// Tries a change once. Returns true if it is done or has become impossible.
    async fn try_once(&self, node: u64, change: &Change) -> bool {
        let Some(members) = members(&self.roster, node).await else { return false };
        let mut present = members.iter().filter(|one| one.role != Role::Gone);
        match change {
            Change::Remove { address } => match present.find(|one| one.address == *address) {
                Some(member) => {
                    command(&self.roster, node, &Command::Remove { id: member.id }).await;
                    false
                }
                None => {
                    self.journal.mark("member_removed");
                    true
                }
            },
            Change::Add { name, address, mark } => {
                match present.find(|one| one.address == *address) {
                    Some(member) if member.name == *name => {
                        if member.role == Role::Voter {
                            self.journal.mark("member_added");
                            self.journal.mark(mark);
                        }
                        member.role == Role::Voter
                    }
                    Some(_still_the_old_one) => false,
                    None => {
                        let (name, address) = (name.clone(), address.clone());
                        command(&self.roster, node, &Command::Add { id: 0, name, address }).await;
                        false
                    }
                }
            }
            Change::Rejoin { place, name, address } => {
                let member = present.find(|one| one.address == *address);
                self.try_rejoin(node, *place, member, (name, address)).await
            }
            Change::Write { .. } => {
                let payload = crate::workload::put_of_an_unused_key();
                let op = Op::Command { machine: crate::modules::KV.to_owned(), payload };
                matches!(send_request(&self.roster, node, op).await, Some(Answer::Outcome { .. }))
            }
            Change::Transfer { address } => match present.find(|one| one.address == *address) {
                Some(member) if member.role == Role::Voter => {
                    let answer =
                        send_request(&self.roster, node, Op::Transfer { to: member.id }).await;
                    match answer {
                        Some(Answer::Done) => self.journal.mark("leadership_transferred"),
                        Some(Answer::Failed(failure)) => {
                            return failure.kind == FailureKind::BadRequest;
                        }
                        _ => return false,
                    }
                    true
                }
                _ => true,
            },
            Change::Upgrade { .. } => unreachable!("`Upgrading` handles upgrades"),
        }
    }

    /// Returns true when the node at `place` runs as a voter. `member` has its address.
    async fn try_rejoin(
        &self,
        node: u64,
        place: u64,
        member: Option<&Member>,
        (name, address): (&str, &str),
    ) -> bool {
        let Some(member) = member else {
            // The nodes that were replacing the member have failed between two steps.
            let (name, address) = (name.to_owned(), address.to_owned());
            command(&self.roster, node, &Command::Add { id: 0, name, address }).await;
            return false;
        };
        let answer = send_request(&self.roster, place, Op::Rejoin).await;
        let Some(Answer::Failed(failure)) = answer else { return false };
        // A node that takes part refuses the request.
        let is_done = failure.kind == FailureKind::BadRequest && member.role == Role::Voter;
        if is_done {
            self.journal.mark("excluded_node_rejoined");
        }
        is_done
    }
}

/// The member list according to a node. It may be outdated.
pub(crate) async fn members(roster: &Roster, node: u64) -> Option<Vec<Member>> {
    let (machine, payload) = (MACHINE.to_owned(), Query::Members.encode());
    let answer = send_request(roster, node, Op::Query { machine, payload, stale: false }).await?;
    let Answer::Outcome { outcome: Ok(reply), .. } = answer else { return None };
    match Reply::decode(&reply) {
        Ok(Reply::Members(members)) => Some(members),
        _ => None,
    }
}

/// Sends a command to the membership state machine. The answer is ignored, because the next member
/// list shows the result.
async fn command(roster: &Roster, node: u64, command: &Command) {
    let (machine, payload) = (MACHINE.to_owned(), command.encode());
    let _seen_in_the_list = send_request(roster, node, Op::Command { machine, payload }).await;
}
