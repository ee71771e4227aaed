//! Upgrades and rollbacks of `kv`, as an administrator makes them: stage the module, request the
//! change, and check until it is done. `admin` decides when each change is made.

use std::cell::Cell;

use pgraft_core::rpc::{Answer, FailureKind, Op};
use pgraft_core::staging::Module;
use pgraft_host::{Change, Sha256Bytes};
use serde_json::Value;

use super::roster::Roster;
use super::send_request;
use crate::journal::Journal;
use crate::modules::{KV, Variant};
use crate::plan::UpgradeTo;

/// An upgrade or rollback that is not done yet.
pub(super) struct Upgrading {
    wanted: UpgradeTo,
    force: bool,
    goal: Cell<Option<Goal>>,
    leader: Cell<Option<u64>>,
}

/// The current and the wanted module.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Goal {
    from: Variant,
    to: Variant,
    /// Index of the last change before this one, which may have failed, too.
    after: u64,
}

/// The entry for `kv` in the list of state machines.
struct Listed {
    runs: Variant,
    to: Option<Sha256Bytes>,
    previous: Option<Variant>,
    failed: bool,
    changed_index: u64,
}

impl Upgrading {
    /// An upgrade that has not been requested yet.
    pub(super) fn new(wanted: UpgradeTo, force: bool) -> Upgrading {
        Upgrading { wanted, force, goal: Cell::new(None), leader: Cell::new(None) }
    }

    /// Does the next step. Returns true if the upgrade is done or has become impossible.
    pub(super) async fn try_once(
        &self,
        roster: &Roster,
        node: u64,
        leader: Option<u64>,
        journal: &Journal,
    ) -> bool {
        if let Some(leader) = leader {
            let before = self.leader.replace(Some(leader));
            if before.is_some_and(|before| before != leader) {
                journal.mark("leader_changed_during_upgrade");
            }
        }
        let Some(now) = list(roster, node).await else { return false };
        if let Some(to) = now.to {
            if self.wanted == UpgradeTo::Back {
                // Cancelling a migration requires the hash of its module.
                let rollback = rollback(to);
                return self.is_final(ask(roster, node, rollback, self.force).await);
            }
            return false;
        }
        let Some(goal) = self.goal(&now) else { return true };
        if goal.to == now.runs {
            self.reached(goal, journal);
            return true;
        }
        if now.runs != goal.from {
            // Another administrator has installed a different module.
            return true;
        }
        if goal.to == Variant::FailingMigration && now.failed && now.changed_index > goal.after {
            journal.mark("migration_failed_back");
            return true;
        }
        if !stage(roster, node, goal.to).await {
            return false;
        }
        let change = match self.wanted {
            UpgradeTo::Back => rollback(*now.runs.sha256()),
            _ => Change::Upgrade {
                machine: KV.to_owned(),
                sha256: *goal.to.sha256(),
                expect: *goal.from.sha256(),
                any_version: true,
                keep_copy: false,
                limits: Vec::new(),
            },
        };
        self.is_final(ask(roster, node, change, self.force).await)
    }

    /// Returns the goal, which depends on the module that was running at the first attempt. `None`
    /// if there is nothing to do.
    fn goal(&self, now: &Listed) -> Option<Goal> {
        if self.goal.get().is_none() {
            let from = now.runs;
            let to = match self.wanted {
                UpgradeTo::Again => from.again(),
                UpgradeTo::Next => Variant::Next,
                UpgradeTo::FailingMigration => Variant::FailingMigration,
                UpgradeTo::Back => now.previous?,
            };
            let is_other = from != to && !(self.wanted == UpgradeTo::Next && from.is_next());
            self.goal.set(is_other.then_some(Goal { from, to, after: now.changed_index }));
        }
        self.goal.get()
    }

    fn reached(&self, Goal { from, to, .. }: Goal, journal: &Journal) {
        journal.mark(match self.wanted {
            UpgradeTo::Back => "module_rolled_back",
            _ => "module_upgraded",
        });
        if from.is_next() != to.is_next() {
            journal.mark("module_migrated_in_steps");
        }
    }

    /// Whether another attempt would be useless. False for an accepted change, because the next
    /// attempt finds its result in the list of state machines.
    fn is_final(&self, answer: Option<Answer>) -> bool {
        match answer {
            Some(Answer::Outcome { outcome: Err(_), .. }) => self.wanted == UpgradeTo::Back,
            Some(Answer::Failed(failure)) => failure.kind == FailureKind::BadRequest,
            _ => false,
        }
    }
}

fn rollback(expect: Sha256Bytes) -> Change {
    Change::Rollback { machine: KV.to_owned(), expect, restore: false }
}

async fn ask(roster: &Roster, node: u64, change: Change, force: bool) -> Option<Answer> {
    send_request(roster, node, Op::Change { change: change.encode(), dry_run: false, force }).await
}

/// Uploads a module. Returns true if the cluster has all of its bytes.
async fn stage(roster: &Roster, node: u64, variant: Variant) -> bool {
    let module = Module::new(variant.component()).expect("a variant is a component");
    for (_, part) in module.stage() {
        let Some(Answer::Outcome { outcome: Ok(_), .. }) = send_request(roster, node, part).await
        else {
            return false;
        };
    }
    true
}

/// The state of `kv` according to a node.
async fn list(roster: &Roster, node: u64) -> Option<Listed> {
    let Answer::Json(text) = send_request(roster, node, Op::Machines { stale: false }).await?
    else {
        return None;
    };
    let all: Vec<Value> = serde_json::from_str(&text).ok()?;
    let machine = all.iter().find(|machine| machine["name"] == KV)?;
    let hash =
        |key: &str| Sha256Bytes::try_from(pgraft_host::from_hex(machine[key].as_str()?)?).ok();
    Some(Listed {
        runs: Variant::of(&hash("sha256")?)?,
        to: hash("migrating_to"),
        previous: hash("previous_sha256").as_ref().and_then(Variant::of),
        failed: machine["last_failure"].as_str().is_some_and(|why| !why.is_empty()),
        changed_index: machine["changed_index"].as_u64()?,
    })
}
