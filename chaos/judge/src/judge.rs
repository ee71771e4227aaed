//! Runs all checkers on one history and prints their verdicts. Failures are printed last.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use serde::Serialize;

use crate::checkers::kv::{leases, revisions, transactions};
use crate::checkers::linearizability::MachineChecker;
use crate::checkers::progress::Counts;
use crate::checkers::{
    divergence, event_order, exactly_once, linearizability, liveness, monotonic_reads, progress,
    recorded,
};
use crate::history::{History, Reply, Run};
use crate::lin::Budget;
use crate::machine_spec::ReplayedLog;
use crate::prepared::{PrepareError, PreparedHistory};
use crate::verdict::{Rank, Verdict};

/// Settings of the checkers.
pub struct Options {
    /// The specification of each machine, by name.
    pub specifications: BTreeMap<String, Box<dyn MachineChecker>>,
    /// The log as the modules have carried it out again. It has the outcomes of all commands, which
    /// the log of real nodes lacks.
    pub replayed: Option<Arc<ReplayedLog>>,
    /// Limit of each linearizability search, per key.
    pub budget: Budget,
    /// After the faults are healed, every node must answer within this time, in microseconds.
    pub liveness_us: u64,
    /// How long after its expiry a lease may end, in milliseconds of log time.
    pub lease_slack_ms: u64,
    /// Marks that must occur in the history.
    pub sometimes: Vec<String>,
    /// Whether a command of a machine may be in the log although no client sent it, because nodes
    /// send such commands themselves.
    pub is_from_node: fn(machine: &str, payload: &[u8]) -> bool,
    /// Additional checkers of the caller, by name. They run after the built-in ones.
    pub extra_checkers: Vec<(String, Box<dyn Checker>)>,
    /// Names of the checkers that must find something to check. If one does not, its verdict is
    /// `Unknown`. Any other checker that finds nothing to check is left out of the judgement.
    pub required: Vec<String>,
}

impl Options {
    /// The outcomes of each entry of the replayed log. Empty if the log was not replayed.
    pub fn replayed_outcomes(&self) -> &[Vec<Reply>] {
        self.replayed.as_deref().map_or(&[], ReplayedLog::outcomes)
    }
}

impl Default for Options {
    /// No specification, 10 s until every node answers, leases may end 5 s late, nothing required.
    fn default() -> Options {
        Options {
            specifications: BTreeMap::new(),
            replayed: None,
            // If the history contains the log, the order is known and the search only explains a
            // failure, so a small budget is enough.
            budget: Budget { computed: 200_000, ..Budget::default() },
            liveness_us: 10_000_000,
            lease_slack_ms: 5_000,
            sometimes: Vec::new(),
            is_from_node: |_, _| false,
            extra_checkers: Vec::new(),
            required: Vec::new(),
        }
    }
}

/// A checker that the caller adds.
pub trait Checker {
    /// Checks a history. `None`: the history contains nothing for this checker.
    fn check(&self, history: &PreparedHistory<'_>) -> Option<Verdict>;
}

impl<F: Fn(&PreparedHistory<'_>) -> Option<Verdict>> Checker for F {
    fn check(&self, history: &PreparedHistory<'_>) -> Option<Verdict> {
        self(history)
    }
}

/// Name and function of a built-in checker. The function returns `None` if the history contains
/// nothing for it to check.
type BuiltIn = (&'static str, fn(&PreparedHistory<'_>, &Options) -> Option<Verdict>);

/// All built-in checkers, in the order in which they run.
const CHECKERS: [BuiltIn; 15] = [
    ("linearizability", |history, options| {
        Some(linearizability::check(history, &options.specifications, options.budget))
    }),
    ("exactly once", |history, options| Some(exactly_once::check(history, options.is_from_node))),
    ("durability", |history, _| Some(exactly_once::check_durability(history))),
    ("divergence", |history, _| divergence::check(history)),
    ("violations", |history, _| Some(recorded::check_violations(history))),
    ("monotonic reads", |history, _| monotonic_reads::check(history)),
    ("event order", |history, _| event_order::check(history)),
    ("revisions", |history, _| revisions::check(history)),
    ("leases", |history, options| leases::check(history, options.lease_slack_ms)),
    ("log time", |history, _| liveness::check_log_time(history)),
    ("append", |history, _| transactions::check_lists(history)),
    ("bank", |history, _| transactions::check_accounts(history)),
    ("liveness", |history, options| liveness::check(history, options.liveness_us)),
    ("progress", |history, _| Some(progress::check(history))),
    ("sometimes", |history, options| Some(recorded::check_marks(history, &options.sometimes))),
];

/// The result of checking one history.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Judgement {
    /// The scenario, seed and commit of the run.
    pub run: Run,
    /// Number of operations by result.
    pub counts: Counts,
    /// Duration of the run, in microseconds.
    pub lasted_us: u64,
    /// Name and verdict of each checker that found something to check.
    pub verdicts: Vec<(String, Verdict)>,
    /// The worst verdict.
    pub overall: Rank,
}

impl Judgement {
    /// The verdict of the checker with this name.
    pub fn verdict(&self, name: &str) -> Option<&Verdict> {
        self.verdicts.iter().find(|(checker, _)| checker == name).map(|(_, verdict)| verdict)
    }

    /// The first checker with the worst verdict.
    pub fn worst(&self) -> Option<&(String, Verdict)> {
        self.verdicts.iter().find(|(_, verdict)| verdict.rank == self.overall)
    }
}

/// Runs all checkers on a history.
///
/// # Errors
/// When the history is inconsistent.
pub fn judge(history: &History, options: &Options) -> Result<Judgement, PrepareError> {
    let prepared = PreparedHistory::of(history, options.replayed_outcomes())?;
    let built_in = CHECKERS.iter().map(|(name, check)| (*name, check(&prepared, options)));
    let extra = options.extra_checkers.iter();
    let extra = extra.map(|(name, checker)| (name.as_str(), checker.check(&prepared)));
    let verdicts = built_in.chain(extra).filter_map(|(name, verdict)| {
        let is_required = options.required.iter().any(|required| required == name);
        let nothing = "the history contains nothing for this required checker";
        let verdict = verdict.or_else(|| is_required.then(|| Verdict::unknown(nothing)))?;
        Some((name.to_owned(), verdict))
    });
    let verdicts: Vec<(String, Verdict)> = verdicts.collect();
    let overall = verdicts.iter().map(|(_, verdict)| verdict.rank).max().unwrap_or(Rank::Unknown);
    let lasted_us = history.events.last().map_or(0, |event| event.at_us);
    let run = history.run().clone();
    Ok(Judgement { run, counts: Counts::of(&prepared), lasted_us, verdicts, overall })
}

/// Formats an integer with commas between thousands: `12,345`.
pub fn grouped(number: impl fmt::Display) -> String {
    let digits = number.to_string();
    let mut out = String::new();
    for (at, digit) in digits.chars().enumerate() {
        if at > 0 && (digits.len() - at).is_multiple_of(3) {
            out.push(',');
        }
        out.push(digit);
    }
    out
}

/// Writes the lines of each verdict, the failures last.
///
/// # Errors
/// Those of `f`.
pub fn write_verdicts(
    f: &mut fmt::Formatter<'_>,
    verdicts: &[(impl fmt::Display, Verdict)],
) -> fmt::Result {
    let (passed, other): (Vec<_>, Vec<_>) =
        verdicts.iter().partition(|(_, verdict)| verdict.rank == Rank::Pass);
    for (name, verdict) in passed.into_iter().chain(other) {
        let rank = verdict.rank.to_string().to_lowercase();
        let says = &verdict.says;
        writeln!(f, "  {}", format!("{name:<15}  {rank:<7}  {says}").trim_end())?;
        for line in &verdict.window {
            writeln!(f, "      {line}")?;
        }
    }
    Ok(())
}

impl fmt::Display for Judgement {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Run { scenario, seed, commit, .. } = &self.run;
        writeln!(f, "scenario {scenario}  seed {seed}  commit {commit}")?;
        let Counts { ok, failed, unknown } = self.counts;
        let all = grouped(ok + failed + unknown);
        let [ok, failed, unknown] = [ok, failed, unknown].map(grouped);
        writeln!(f, "  history {all} operations: {ok} ok, {failed} failed, {unknown} unknown")?;
        write_verdicts(f, &self.verdicts)?;
        let seconds = self.lasted_us as f64 / 1e6;
        write!(f, "{} ({seconds:.1} s)", self.overall)
    }
}
