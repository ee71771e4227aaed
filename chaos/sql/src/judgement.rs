//! The verdicts about a history with what was measured: as text and as JSON.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::fmt;

use pgraft_judge::Rank;
use pgraft_judge::judge::write_verdicts;
use pgraft_transactions::check::{Findings, Reads};
use pgraft_transactions::history::{History, Outcome};
use pgraft_transactions::notes::Note;
use serde_json::json;

use crate::losses::{self, Loss};
use crate::timeline::Words;
use crate::workload::CANCELLED;

/// Only the longest pause is reported if it is shorter than this.
const PAUSE_MIN_US: u64 = 500_000;
const PAUSES_SHOWN: usize = 5;
const LOSSES_SHOWN: usize = 5;
const ERRORS_SHOWN: usize = 3;

pub(crate) struct Judgement<'a> {
    pub(crate) history: &'a History,
    pub(crate) findings: Findings,
    pub(crate) overall: Rank,
    /// The demands, as on a command line.
    pub(crate) flags: String,
    pub(crate) words: Words<'a>,
}

impl Judgement<'_> {
    /// How the file was understood.
    pub(crate) fn reading(&self) -> String {
        let remarks = self.history.reading.remarks.iter().flat_map(|it| ["; ", it]);
        format!("read as {}{}{}", self.history.model, self.flags, String::from_iter(remarks))
    }

    /// The first events that have lost commits.
    pub(crate) fn losses(&self) -> Vec<Loss> {
        losses::explain(self.history, &self.findings.lost).into_iter().take(LOSSES_SHOWN).collect()
    }

    pub(crate) fn has_passed(&self) -> bool {
        self.overall == Rank::Pass
    }

    fn counts(&self) -> [usize; 3] {
        [Outcome::Committed, Outcome::Aborted, Outcome::Unknown].map(|outcome| {
            self.history.transactions.iter().filter(|it| it.outcome == outcome).count()
        })
    }

    /// The length and the begin of the times without a commit, the longest first. Cancelled
    /// commits do not count, because they can succeed while all others wait.
    fn pauses_us(&self) -> Vec<(u64, u64)> {
        let own = self.history.transactions.iter().filter(|it| it.server > 0);
        let commits = (own.clone()).filter(|it| {
            it.is_committed() && it.writes() && it.remark.as_deref() != Some(CANCELLED)
        });
        let mut times = Vec::from_iter(commits.map(|it| it.ended.us));
        times.extend(own.clone().map(|it| it.began.us).next());
        // The time after the clients have stopped is no pause.
        let last = own.filter(|it| !it.is_final).map(|it| it.began.us).next_back();
        let end = last.map(|us| self.history.faults.last().map_or(us, |it| it.at.us.max(us)));
        times.retain(|us| Some(*us) < end);
        times.extend(end);
        times.sort_unstable();
        let mut pauses = Vec::from_iter(times.windows(2).map(|it| (it[1] - it[0], it[0])));
        pauses.sort_unstable_by_key(|it| Reverse(*it));
        pauses.truncate(pauses.partition_point(|it| it.0 >= PAUSE_MIN_US).max(1));
        pauses
    }

    /// Where a test has shown less than its plan suggests.
    fn gaps(&self) -> Vec<String> {
        let (History { transactions, faults, notes, .. }, Some(plan)) =
            (self.history, self.history.plan())
        else {
            return Vec::new();
        };
        let refusals =
            notes.iter().filter(|it| matches!(it.1, Note::Refused { .. })).map(|it| it.0.us);
        let unknown = transactions
            .iter()
            .filter(|it| it.outcome == Outcome::Unknown && it.remark.as_deref() != Some(CANCELLED));
        let pauses = self
            .pauses_us()
            .into_iter()
            .filter(|it| it.0 >= PAUSE_MIN_US)
            .map(|it| it.1 + PAUSE_MIN_US);
        let signs = Vec::from_iter(refusals.chain(unknown.map(|it| it.ended.us)).chain(pauses));
        let cause = |us: &u64| faults.iter().rfind(|it| !it.heals && it.at.us <= *us);
        let unseen = plan
            .faults
            .iter()
            .filter(|name| signs.iter().filter_map(cause).all(|it| it.says != **name));
        let mut gaps =
            Vec::from_iter(unseen.map(|it| format!("the fault {it:?} had no visible effect")));
        let ran = transactions
            .iter()
            .find(|it| it.is_final)
            .map_or(plan.seconds, |it| it.began.us / 1_000_000);
        gaps.extend(
            (ran + 1 < plan.seconds)
                .then(|| format!("the test ended after {ran} of {} s", plan.seconds)),
        );
        gaps
    }

    pub(crate) fn measurements(&self) -> Vec<String> {
        let ([ok, failed, unknown], all) = (self.counts(), self.history.transactions.len());
        let mut lines =
            vec![format!("{all} operations: {ok} ok, {failed} failed, {unknown} unknown")];
        let mut errors: BTreeMap<&str, usize> = BTreeMap::new();
        let refused = self.history.transactions.iter().filter(|it| !it.is_committed());
        refused.flat_map(|it| &it.remark).for_each(|it| *errors.entry(it).or_default() += 1);
        let mut errors = Vec::from_iter(errors);
        errors.sort_by_key(|it| Reverse(it.1));
        lines.extend(errors.iter().take(ERRORS_SHOWN).map(|(error, count)| {
            format!("  {count} x {:.100}", error.replace(char::is_control, " "))
        }));
        let pauses = self.pauses_us();
        let shown = pauses.iter().take(PAUSES_SHOWN).map(|(length, at)| {
            format!("{:.2} s (at {:.1} s)", *length as f64 / 1e6, *at as f64 / 1e6)
        });
        let shown = Vec::from_iter(shown).join(", ");
        match pauses.len() {
            0 => {}
            1 => lines.push(format!("longest pause of the writers: {shown}")),
            count => lines.push(format!("longest of {count} pauses of the writers: {shown}")),
        }
        let Findings { standbys, primaries, .. } = &self.findings;
        lines.extend(
            standbys.iter().map(|(server, it)| format!("server {server} as a standby: {it}")),
        );
        let former =
            primaries.iter().filter(|(server, it)| **server > 0 && it.old() + it.vanished > 0);
        lines.extend(former.map(|(server, it)| format!("server {server} as a primary: {it}")));
        lines
    }

    pub(crate) fn json(&self) -> String {
        let reads = |servers: &BTreeMap<u64, Reads>| {
            Vec::from_iter(servers.iter().map(|(server, it)| {
                json!({"server": server, "reads": it.all, "old": it.old(),
                       "oldest_us": it.ages_us.last(), "vanished": it.vanished})
            }))
        };
        let [ok, failed, unknown] = self.counts();
        let all = json!({
            "overall": self.overall,
            "gaps": self.gaps(),
            "reading": self.reading(),
            "losses": Vec::from_iter(self.losses().into_iter().map(|it| it.sentences)),
            "counts": {"ok": ok, "failed": failed, "unknown": unknown},
            "verdicts": self.findings.verdicts,
            "pauses_us": Vec::from_iter(self.pauses_us().iter().map(|it| it.0)),
            "standbys": reads(&self.findings.standbys),
            "primaries": reads(&self.findings.primaries),
        });
        format!("{all:#}")
    }
}

impl fmt::Display for Judgement<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{}", self.reading())?;
        self.measurements().iter().try_for_each(|line| writeln!(f, "{line}"))?;
        write_verdicts(f, &self.findings.verdicts)?;
        self.losses().iter().flat_map(|it| &it.sentences).try_for_each(|it| writeln!(f, "{it}"))?;
        let gaps =
            Some(self.gaps().join(", and ")).filter(|it| self.has_passed() && !it.is_empty());
        write!(f, "{}{}", self.overall, gaps.map(|it| format!(", but {it}")).unwrap_or_default())
    }
}
