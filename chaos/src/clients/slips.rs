//! An operator who makes slips. Each round installs a machine, writes rows, and tries a wrong
//! upgrade or rollback. Whatever the cluster answers, the rows must then read as they were written.
//! A round ends without a verdict when the outcome of a request is unknown.

use std::rc::Rc;
use std::time::Duration;

use pgraft_core::rpc::{Answer, Op};
use pgraft_core::staging::Module;
use pgraft_host::limits::LimitName;
use pgraft_host::system::MEMBERSHIP;
use pgraft_host::{Change, HostCode, Outcome};
use pgraft_test_modules::Ledger;
use tokio::time::sleep;

use super::{Shared, send_request};
use crate::seed::Rng;

const PAUSE: Duration = Duration::from_millis(50);
const RULE: &str = "no slip changes rows";
/// An account, with what it has paid, what it owes, and its state.
const ROW: [u8; 4] = [1, 100, 5, 0];
/// The same with a state that only later editions know.
const REFUNDED: [u8; 4] = [1, 100, 5, 2];

#[derive(Clone, Copy, Debug)]
enum Slip {
    Upgrade(Ledger),
    /// An upgrade that deletes the rows, without asking for a copy; then the way back.
    Deletion,
    SecondRollback,
    RollbackOfNewState,
    /// The first row arrives so many milliseconds after an upgrade that would misread it.
    LateRow(u64),
    ModuleAsMembership,
    FailingTimer,
}

/// Makes each slip in turn, in a random order, until the faults end.
pub(crate) async fn make_slips(shared: Rc<Shared>, mut rng: Rng) {
    use Ledger::{Converting, Damaging, Foreign, Forgetful, Reordered, Wider};
    let mut slips = Vec::new();
    for number in (0..).take_while(|_| !shared.roster.have_faults_ended()) {
        sleep(PAUSE).await;
        if slips.is_empty() {
            let editions = [Reordered, Wider, Converting, Damaging, Foreign, Forgetful];
            slips.extend(editions.map(Slip::Upgrade));
            slips.extend([Slip::Deletion, Slip::SecondRollback, Slip::RollbackOfNewState]);
            slips.extend([Slip::ModuleAsMembership, Slip::FailingTimer]);
            slips.extend([10, 30].map(|most| Slip::LateRow(rng.below(most))));
            rng.shuffle(&mut slips);
        }
        let up = shared.roster.up();
        let Some(slip) = slips.pop_if(|_| !up.is_empty()) else { continue };
        let round =
            Round { shared: &shared, node: *rng.pick(&up), name: format!("ledger{number}") };
        match round.play(slip).await {
            Some(Ok(())) => shared.journal.mark("slip_survived"),
            Some(Err(why)) => shared.journal.violation(RULE, format!("{slip:?}: {why}")),
            None => {}
        }
    }
}

struct Round<'a> {
    shared: &'a Shared,
    node: u64,
    name: String,
}

impl Round<'_> {
    async fn play(&self, slip: Slip) -> Option<Result<(), String>> {
        let (machine, sha256) = (self.name.clone(), self.stage(Ledger::First).await?);
        // With a share of fuel, the judge cannot know whether a wake-up took place.
        let limits = vec![(LimitName::ShareFuel, u64::MAX)];
        self.change(Change::Install { machine, sha256, config: vec![], limits }).await?.ok()?;
        let mut row = ROW;
        if !matches!(slip, Slip::LateRow(_)) {
            self.write(&row).await?;
        }
        match slip {
            Slip::Upgrade(edition) => drop(self.upgrade(edition).await?),
            Slip::Deletion | Slip::SecondRollback => {
                self.upgrade(Ledger::Deleting).await?.ok()?;
                let _converted = self.read(row[0]).await?;
                self.roll_back(Ledger::Deleting, true).await?;
                if matches!(slip, Slip::SecondRollback) {
                    self.roll_back(Ledger::First, false).await?;
                }
            }
            Slip::RollbackOfNewState => {
                self.upgrade(Ledger::Wider).await?.ok()?;
                row = REFUNDED;
                self.write(&row).await?;
                self.roll_back(Ledger::Wider, false).await?;
            }
            Slip::LateRow(ms) => self.write_during_upgrade(Duration::from_millis(ms)).await?,
            Slip::ModuleAsMembership => {
                let own = pgraft_bundle::modules().iter().find(|it| it.name == MEMBERSHIP)?;
                if self.change(upgrade(MEMBERSHIP, own.sha256, sha256)).await?.is_ok() {
                    return Some(Err("the upgrade was accepted".to_owned()));
                }
            }
            Slip::FailingTimer => {
                for command in [&[255, 1, 1, 0][..], b"t", &ROW, &ROW, &[255]] {
                    self.write(command).await?;
                }
                self.change(Change::Wake { machine: self.name.clone() }).await?.ok()?;
                row = [254, 1, 1, 0];
            }
        }
        let read = self.read(row[0]).await?;
        let is_right = read.as_deref() == Ok(&row[1..]);
        Some(if is_right { Ok(()) } else { Err(format!("{row:?} reads {read:?}")) })
    }

    async fn write_during_upgrade(&self, delay: Duration) -> Option<()> {
        let to = self.stage(Ledger::Reordered).await?;
        let upgrade = self.change(upgrade(&self.name, Ledger::First.module().sha256, to));
        let write = async {
            sleep(delay).await;
            self.write(&ROW).await
        };
        let (upgraded, written) = tokio::join!(upgrade, write);
        upgraded.and(written)
    }

    async fn stage(&self, edition: Ledger) -> Option<[u8; 32]> {
        let module = Module::new(edition.module().component).expect("it is a component");
        for (_, part) in module.stage() {
            self.ask(part).await?.ok()?;
        }
        Some(module.sha256())
    }

    async fn upgrade(&self, to: Ledger) -> Option<Outcome> {
        self.change(upgrade(&self.name, Ledger::First.module().sha256, self.stage(to).await?)).await
    }

    async fn roll_back(&self, from: Ledger, restore: bool) -> Option<()> {
        let (machine, expect) = (self.name.clone(), from.module().sha256);
        self.change(Change::Rollback { machine, expect, restore }).await.map(drop)
    }

    async fn change(&self, change: Change) -> Option<Outcome> {
        self.ask(Op::Change { change: change.encode(), dry_run: false, force: true }).await
    }

    async fn write(&self, command: &[u8]) -> Option<()> {
        let op = Op::Command { machine: self.name.clone(), payload: command.to_vec() };
        self.ask(op).await?.ok().map(drop)
    }

    /// Reads an account when no conversion is running.
    async fn read(&self, account: u8) -> Option<Outcome> {
        loop {
            let op = Op::Query { machine: self.name.clone(), payload: vec![account], stale: false };
            match self.ask(op).await? {
                Err(why) if why.host_code() == Some(HostCode::Migrating) => sleep(PAUSE).await,
                outcome => return Some(outcome),
            }
        }
    }

    async fn ask(&self, op: Op) -> Option<Outcome> {
        match send_request(&self.shared.roster, self.node, op).await? {
            Answer::Outcome { outcome, .. } => Some(outcome),
            _ => None,
        }
    }
}

fn upgrade(machine: &str, expect: [u8; 32], sha256: [u8; 32]) -> Change {
    let (machine, limits) = (machine.to_owned(), Vec::new());
    Change::Upgrade { machine, sha256, expect, any_version: true, keep_copy: false, limits }
}
