//! The checker for transactions. Its time and memory are linear in the size of the history; only
//! the searches for the shortest explanation and for the order of writes to registers have limits.

mod cycles;
mod dependencies;
mod freshness;
mod isolation;
mod registers;
mod schedule;
mod sequence;
mod values;
mod versions;
mod violations;
mod write_order;

use std::collections::BTreeMap;
use std::fmt;

use clap::ValueEnum;
use pgraft_judge::Verdict;

use crate::history::{History, Transaction};
pub use freshness::Reads;
pub use isolation::{Cycle, Link};
pub use registers::check_registers;
use versions::Versions;
pub(crate) use violations::Violations;

/// The name of the checker for lost commits.
pub const DURABILITY: &str = "durability";
/// The name of the checker for values that no operation has written.
pub const ORIGINS: &str = "origins";
/// The name of the verdict about a history that tests nothing.
pub const EVIDENCE: &str = "evidence";

/// An isolation level. Each forbids all that those before it forbid.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub enum Level {
    /// Forbids G0 and G1.
    #[value(alias = "read committed")]
    ReadCommitted,
    /// Snapshot isolation: also forbids G-single and G-nonadjacent.
    #[value(aliases = ["snapshot-isolation", "repeatable read"])]
    RepeatableRead,
    /// Also forbids G2, such as write skew.
    Serializable,
    /// Serializable in the order of real time.
    #[value(aliases = ["strictly-serializable", "strong-serializable"])]
    StrictSerializable,
}

impl fmt::Display for Level {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.to_possible_value().expect("none is skipped").get_name())
    }
}

/// An order that transactions must keep, besides that of their data.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub enum Order {
    /// A transaction comes after the earlier ones of its session.
    Sessions,
    /// A transaction comes after all that ended before it began.
    RealTime,
}

/// What a history must fulfil.
#[derive(Clone, Copy)]
pub struct Demands<'a> {
    /// The level of the transactions on primaries.
    pub level: Level,
    /// Their order.
    pub order: Option<Order>,
    /// Whether both also hold for standbys. Otherwise each read on a standby must only show a
    /// beginning of one order of the commits, which is all that PostgreSQL provides.
    pub includes_standbys: bool,
    /// Whether a transaction must see all commits that were acknowledged before it began.
    pub must_be_fresh: &'a dyn Fn(&Transaction) -> bool,
    /// Whether a transaction may see a commit that is never acknowledged, and vanishes.
    pub may_see_vanishing: &'a dyn Fn(&Transaction) -> bool,
}

impl Demands<'_> {
    /// Only this level.
    pub fn of(level: Level) -> Self {
        let (must_be_fresh, may_see_vanishing) = (&|_: &_| false, &|_: &_| false);
        Demands { level, order: None, includes_standbys: false, must_be_fresh, may_see_vanishing }
    }

    fn order(&self) -> Option<Order> {
        if self.level == Level::StrictSerializable { Some(Order::RealTime) } else { self.order }
    }

    fn covers(&self, transaction: &Transaction) -> bool {
        self.includes_standbys || !transaction.is_on_standby
    }
}

/// The result of [`check`].
#[derive(Clone, Debug, Default)]
pub struct Findings {
    /// The name and the verdict of each checker that had something to check.
    pub verdicts: Vec<(&'static str, Verdict)>,
    /// The shortest cycle of each kind that was found, the shortest first.
    pub cycles: Vec<Cycle>,
    /// The reads of each server while it was a standby.
    pub standbys: BTreeMap<u64, Reads>,
    /// The reads of each server while it was a primary.
    pub primaries: BTreeMap<u64, Reads>,
    /// The places of the acknowledged commits that are lost, in order.
    pub lost: Vec<u32>,
}

impl Findings {
    /// Only verdicts.
    pub fn of(verdicts: Vec<(&'static str, Verdict)>) -> Findings {
        Findings { verdicts, ..Findings::default() }
    }

    /// Prevents a pass without evidence.
    pub fn require(&mut self, has_evidence: bool, otherwise: &str) {
        self.verdicts.extend((!has_evidence).then(|| (EVIDENCE, Verdict::unknown(otherwise))));
    }
}

/// Judges a history.
///
/// # Errors
/// If two steps append the same value to a key.
pub fn check(history: &History, demands: &Demands<'_>) -> Result<Findings, String> {
    let versions = Versions::of(history)?;
    let mut verdicts = Vec::from_iter(values::durability(&versions).map(|it| (DURABILITY, it)));
    verdicts.push(("values", values::check(&versions, demands)));
    let (verdict, cycles) = isolation::check(&versions, demands);
    verdicts.push(("isolation", verdict));
    let (verdict, [primaries, standbys]) = freshness::check(&versions, demands);
    verdicts.extend(verdict.map(|it| ("fresh reads", it)));
    verdicts.extend(sequence::check(history).map(|it| ("only once", it)));
    Ok(Findings { verdicts, cycles, standbys, primaries, lost: versions.lost_commits() })
}

/// A failure that the transactions at these places of the history show.
pub(crate) fn failure(history: &History, says: String, places: &[u32]) -> Verdict {
    let shown = places.iter().map(|place| &history.transactions[*place as usize]);
    let mut lines = Vec::from_iter(shown.clone().map(|it| history.describe(it)));
    lines.dedup();
    Verdict::fail(says, shown.map(|it| it.number).collect()).with_window(lines)
}
