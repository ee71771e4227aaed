//! Checks that the timer of a user's state machine comes to rest, and notes whether it has fired.

use std::collections::BTreeSet;

use pgraft_host::{Command, Specification, is_caused_by_module};
use pgraft_judge::Verdict;
use pgraft_judge::evidence::{Evidence, NEVER_RESTS, failed_wake, never_rests};
use pgraft_judge::history::Reply;
use pgraft_judge::inputs::View;
use pgraft_judge::machine_spec::ReplayedLog;
use pgraft_judge::prepared::PreparedHistory;

/// Name of this checker.
pub const TIMER: &str = "timer";

/// `None` if the machine was never woken.
pub(super) fn check(
    history: &PreparedHistory<'_>,
    log: &ReplayedLog,
    module: &Specification,
    evidence: &Evidence,
) -> Option<Verdict> {
    let name = module.name();
    let wake = Command::Wake { machine: name.to_owned() };
    let wakes = history.log.commands.iter().filter(|it| it.command == wake);
    for it in wakes.clone() {
        if let Some(Reply::Rejected { code, message }) = &it.outcome
            && is_caused_by_module(*code)
        {
            let says = format!("{name}: in entry {}: {}", it.index, failed_wake(message));
            return Some(Verdict::fail(says, Vec::new()));
        }
    }
    let wakes: BTreeSet<u64> = wakes.map(|it| it.index).collect();
    for index in 1..=log.last() {
        let Some(state) = log.state(name, index) else { continue };
        let after = View { state: state.clone(), entry: *log.entry_context(index)? };
        let was_woken = wakes.contains(&index);
        if let Err(fault) = evidence.note_timer(module, &after, was_woken) {
            return Some(Verdict::unknown(fault.to_string()));
        }
        let Some(before) = log.state(name, index - 1).filter(|_| was_woken) else { continue };
        match never_rests(module, before, &after) {
            Ok(false) => {}
            Ok(true) => {
                let says = format!("{name}: after entry {index}: {NEVER_RESTS}");
                return Some(Verdict::fail(says, Vec::new()));
            }
            Err(fault) => return Some(Verdict::unknown(fault.to_string())),
        }
    }
    (!wakes.is_empty()).then(|| Verdict::pass(format!("{} wake-ups", wakes.len())))
}
