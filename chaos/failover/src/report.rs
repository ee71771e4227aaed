//! Reports the results of scenarios: a line for each on the terminal, its histories and HTML page
//! in its folder, and one page that lists all scenarios.

use std::fmt;
use std::fs::{self, File};
use std::path::PathBuf;

use pgraft_judge::history::{EventKind, FORMAT, HistoryEvent, Run};
use pgraft_judge::{History, Rank};
use pgraft_report::{Overview, OverviewLine, Verdict};
use pgraft_servers::stalls;
use pgraft_sql_chaos::timeline;
use pgraft_transactions::check::{Cycle, Findings};
use pgraft_transactions::jepsen;

use crate::check::Verdicts;
use crate::journal::Journal;
use crate::options::Input;
use crate::testbed::at;

/// The result of a scenario.
pub(crate) struct Outcome {
    pub(crate) number: Option<u32>,
    pub(crate) name: &'static str,
    pub(crate) seconds: u64,
    /// Empty if the scenario was skipped.
    pub(crate) verdicts: Verdicts,
    /// What was measured, or why the scenario was skipped.
    pub(crate) notes: Vec<String>,
    pub(crate) folder: PathBuf,
}

impl Outcome {
    fn has_failed(&self) -> bool {
        self.rank().is_some_and(|rank| rank != Rank::Pass)
    }

    /// The worst rank among the verdicts. `None` if the scenario was skipped.
    pub(crate) fn rank(&self) -> Option<Rank> {
        self.verdicts.iter().map(|(_, verdict)| verdict.rank).max()
    }

    /// The missed time limit, if a stall is the reason why the scenario has no verdict.
    pub(crate) fn stall(&self) -> Option<&String> {
        self.notes.first().filter(|note| self.verdicts.is_empty() && stalls::is_noted(note))
    }

    fn failures(&self) -> Vec<String> {
        let failed = self.verdicts.iter().filter(|(_, verdict)| verdict.rank != Rank::Pass);
        let lines = failed.flat_map(|(checker, verdict)| {
            let details = verdict.window.iter().map(|line| format!("  {line}"));
            [format!("{checker}: {}", verdict.says)].into_iter().chain(details)
        });
        lines.collect()
    }
}

impl fmt::Display for Outcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Outcome { name, seconds, .. } = self;
        let number = self.number.map_or(String::new(), |number| number.to_string());
        let rank = self.rank().map_or("SKIPPED".to_owned(), |rank| rank.to_string());
        write!(f, "{number:>2} {name:<20} {rank:<7} {seconds:>4} s  {}", self.notes.join("; "))?;
        for failure in self.failures() {
            write!(f, "\n     {}", failure.replace('\n', "\n     "))?;
        }
        match self.has_failed() {
            true => write!(f, "\n     the logs are in {}", self.folder.display()),
            false => Ok(()),
        }
    }
}

/// Where a scenario has spent its time. `None` if it has not reached its final checks.
pub(crate) fn phases(journal: &Journal) -> Option<String> {
    let events = journal.events();
    let start = |name| {
        let is_start =
            |it: &&HistoryEvent| matches!(&it.kind, EventKind::Phase(it) if it.name == name);
        events.iter().find(is_start).map(|it| it.at_us / 1_000_000)
    };
    // "safety" begins after the bootstrap, and "liveness" with the final checks.
    let faults = start("safety")?;
    let checks = start("liveness")?;
    let end = start("end")?;
    Some(format!("set-up {faults} s, faults {} s, checks {} s", checks - faults, end - checks))
}

/// Whether a run has passed, and its last line. A skipped scenario has no rank.
pub(crate) fn summary(ranks: &[Option<Rank>]) -> (bool, String) {
    let ran = ranks.iter().flatten().count();
    let failed = ranks.iter().flatten().filter(|rank| **rank != Rank::Pass).count();
    let skipped = ranks.len() - ran;
    let line = if ran == 0 {
        "UNKNOWN: all scenarios were skipped".to_owned()
    } else if skipped == 0 {
        format!("{failed} of {ran} scenarios failed")
    } else {
        format!("{failed} of {ran} scenarios failed, {skipped} more skipped")
    };
    (ran > 0 && failed == 0, line)
}

/// Writes the history and the page of a scenario.
pub(crate) fn save(
    input: &Input<'_>,
    outcome: &Outcome,
    journal: &Journal,
    cycles: Vec<Cycle>,
) -> Result<(), String> {
    // A history begins with this event, which identifies the run.
    let run = Run {
        format: FORMAT,
        scenario: format!("failover {}", outcome.name),
        seed: input.seed,
        commit: input.commit.to_owned(),
        nodes: Vec::new(),
        machines: Vec::new(),
        genesis: Vec::new(),
    };
    let mut events = journal.events();
    events.insert(0, HistoryEvent { at_us: 0, kind: EventKind::Run(run) });
    // The transactions get a file of their own, in Jepsen's format.
    let transactions = journal.workload.recorder.history();
    let file = outcome.folder.join("history.edn");
    File::create(&file)
        .and_then(|mut it| jepsen::write(&transactions, &mut it))
        .map_err(at(&file))?;
    let findings = Findings { verdicts: outcome.verdicts.clone(), cycles, ..Findings::default() };
    let again = input.repeat_command(Some(outcome.name));
    let page = timeline::page(&transactions, &findings, &mut events, again);
    let history = History { events, cut_short: false }.to_text();
    for (name, text) in [("history.jsonl", history), ("report.html", page)] {
        let file = outcome.folder.join(name);
        fs::write(&file, text).map_err(at(&file))?;
    }
    Ok(())
}

/// The page that lists all scenarios.
pub(crate) fn overview(outcomes: &[Outcome], version: &str, reproduce: &str) -> String {
    let lines = outcomes.iter().map(|outcome| OverviewLine {
        part: outcome.name.to_owned(),
        verdict: outcome.rank().map_or(Verdict::Unknown, Verdict::from),
        says: outcome.notes.join("; "),
        detail: outcome.failures(),
        page: Some(format!("{}/report.html", outcome.name)),
    });
    let lines: Vec<OverviewLine> = lines.collect();
    pgraft_report::overview(&Overview {
        title: "failover".to_owned(),
        verdict: lines.iter().map(|line| line.verdict).max().unwrap_or(Verdict::Unknown),
        facts: vec![("server".to_owned(), version.to_owned())],
        lines,
        reproduce: reproduce.to_owned(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn canary_skipped_scenarios_alone_do_not_pass() {
        assert!(summary(&[None, Some(Rank::Pass)]).0);
        assert!(!summary(&[None, None]).0 && !summary(&[Some(Rank::Unknown)]).0);
    }
}
