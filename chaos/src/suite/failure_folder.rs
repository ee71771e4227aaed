//! Saves everything about a failed run in one folder, for the person who looks for the cause. The
//! HTML page itself is made by pgraft-report.

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use pgraft_judge::Judgement;
use pgraft_judge::history::{EventKind, HistoryEvent};
use pgraft_report::{Page, VerdictLine};

use super::{Smallest, Trial};
use crate::judging;
use crate::plan::RunCase;

/// Maximum number of lines; the middle of a longer text is left out.
const LINES_MAX: usize = 400;
/// Maximum number of characters in a line.
const LINE_MAX: usize = 10_000;

/// The folder of one run. If the run is repeated, its files are replaced.
pub struct FailureFolder {
    folder: PathBuf,
}

impl FailureFolder {
    /// Creates the folder of a run in `parent`.
    ///
    /// # Errors
    /// If the folder cannot be created.
    pub fn create(parent: &Path, scenario: &str, seed: u64) -> io::Result<FailureFolder> {
        let folder = parent.join(format!("{scenario}-{seed}"));
        fs::create_dir_all(&folder)?;
        Ok(FailureFolder { folder })
    }

    /// The path of the folder.
    pub fn path(&self) -> &Path {
        &self.folder
    }

    /// Saves the case, its history and the nodes' log lines.
    ///
    /// # Errors
    /// If a file cannot be written.
    pub fn save(&self, case: &RunCase, trial: &Trial) -> io::Result<()> {
        fs::write(self.folder.join("case.json"), case.to_json())?;
        fs::write(self.folder.join("history.jsonl"), trial.history.to_text())?;
        fs::write(self.folder.join("log.txt"), &trial.log)
    }

    /// Saves the smallest case that still fails.
    ///
    /// # Errors
    /// If a file cannot be written.
    pub fn save_smallest(&self, smallest: &Smallest) -> io::Result<()> {
        fs::write(self.folder.join("smallest.json"), smallest.case.to_json())?;
        fs::write(self.folder.join("smallest-log.txt"), &smallest.trial.log)?;
        fs::write(self.folder.join("trace.txt"), trace(smallest))
    }

    /// Writes the HTML report and returns its path. `reproduce` is the command that repeats the
    /// run.
    ///
    /// # Errors
    /// If the file cannot be written.
    pub fn report(
        &self,
        trial: &Trial,
        smallest: Option<&Smallest>,
        reproduce: String,
    ) -> io::Result<PathBuf> {
        let file = self.folder.join("report.html");
        let (events, judgement) = (&trial.history.events, &trial.judgement);
        fs::write(&file, page(events, judgement, reproduce, smallest.map(trace)))?;
        Ok(file)
    }
}

/// The smallest case as text: its verdict, its faults, and the operations that the checkers name.
pub fn trace(smallest: &Smallest) -> String {
    let Smallest { case, trial, runs } = smallest;
    let operations: BTreeSet<u64> =
        judging::offending_operations(&trial.judgement).into_iter().collect();
    let verdict = trial.judgement.worst().map_or(String::new(), |(checker, verdict)| {
        let window: String = verdict.window.iter().map(|line| format!("    {line}\n")).collect();
        format!("{checker}: {}\n{window}", verdict.says)
    });
    format!(
        "Smallest failing case, found after {runs} runs. Operations that the checkers name: \
         {operations:?}.\n{verdict}\n{}\n{}",
        case.plan,
        trace_text(&trial.history.events, &operations)
    )
}

/// The HTML page about a judged history.
pub fn page(
    events: &[HistoryEvent],
    judgement: &Judgement,
    reproduce: String,
    shrunk: Option<String>,
) -> String {
    let verdicts =
        judgement.verdicts.iter().map(|(checker, verdict)| VerdictLine::of(checker, verdict));
    let offending = judging::offending_operations(judgement);
    pgraft_report::render(&Page {
        history: events,
        verdicts: verdicts.collect(),
        offending,
        reproduce,
        shrunk,
    })
}

/// The history as text. It contains only the operations whose numbers are in `operations`.
fn trace_text(events: &[HistoryEvent], operations: &BTreeSet<u64>) -> String {
    let one = |HistoryEvent { at_us, kind }: &HistoryEvent| {
        let text: String = line(kind, operations)?.chars().take(LINE_MAX).collect();
        Some(format!("{:>10.3}  {text}\n", *at_us as f64 / 1e6))
    };
    let mut lines: Vec<String> = events.iter().filter_map(one).collect();
    let left_out = lines.len().saturating_sub(LINES_MAX);
    if left_out > 0 {
        let middle = LINES_MAX / 2..LINES_MAX / 2 + left_out;
        drop(lines.splice(middle, [format!("            ({left_out} lines left out)\n")]));
    }
    lines.concat()
}

fn line(kind: &EventKind, operations: &BTreeSet<u64>) -> Option<String> {
    let ended = |op: &u64, how: String| operations.contains(op).then(|| format!("#{op} {how}"));
    match kind {
        EventKind::Invoke(invoke) => operations.contains(&invoke.op).then(|| {
            let (op, client, node) = (invoke.op, invoke.client, invoke.node);
            format!("#{op} client {client} asks node {node}: {}", invoke.says)
        }),
        EventKind::Ok(done) => {
            ended(&done.op, format!("returned {} (index {})", done.says, done.index))
        }
        EventKind::Fail(failed) => ended(&failed.op, format!("failed: {}", failed.why)),
        EventKind::Unknown(lost) => {
            ended(&lost.op, format!("has an unknown outcome: {}", lost.why))
        }
        EventKind::Fault(fault) => {
            let how = if fault.begins { "begins" } else { "ends" };
            Some(format!("fault {} {how}: {}", fault.number, fault.says))
        }
        EventKind::Role(role) if role.role == "leader" => {
            Some(format!("node {} leads term {}", role.node, role.term))
        }
        EventKind::Role(role) if role.role == "down" => Some(format!("node {} is down", role.node)),
        EventKind::Mark(mark) => Some(format!("({})", mark.name)),
        EventKind::Violation(violation) => {
            Some(format!("VIOLATION of {}: {}", violation.of, violation.says))
        }
        EventKind::Phase(phase) => Some(format!("phase {}", phase.name)),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use pgraft_judge::history::{Ended, Fault, Phase};

    use super::*;

    fn event(at_us: u64, kind: EventKind) -> HistoryEvent {
        HistoryEvent { at_us, kind }
    }

    #[test]
    fn faults_and_chosen_operations_are_listed_in_order() {
        let fault = Fault { number: 0, begins: true, says: "kill the leader".to_owned() };
        let lost = |op| EventKind::Unknown(Ended { op, why: "no answer".to_owned() });
        let events =
            [event(5, EventKind::Fault(fault)), event(1_500, lost(7)), event(9_000, lost(8))];
        assert_eq!(
            trace_text(&events, &BTreeSet::from([7])),
            "     0.000  fault 0 begins: kill the leader\n     \
             0.002  #7 has an unknown outcome: no answer\n"
        );
    }

    #[test]
    fn the_middle_of_a_long_trace_is_omitted() {
        let phase = |at_us| event(at_us, EventKind::Phase(Phase { name: "safety".to_owned() }));
        let events: Vec<HistoryEvent> = (0..1_000).map(phase).collect();
        let text = trace_text(&events, &BTreeSet::new());
        assert_eq!(text.lines().count(), LINES_MAX + 1);
        assert!(text.contains("(600 lines left out)"), "{text}");
    }
}
