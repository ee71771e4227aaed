//! Counts the machine's replies: accepted, refused, and failed (for example by a trap). A cluster
//! stays correct if a module traps, but its author should know about it.

use std::collections::BTreeMap;

use pgraft_judge::Rank;
use pgraft_judge::history::{Call, EventKind, History, Reply};
use pgraft_judge::machine_spec::reply;

use crate::facts::grouped;
use crate::run::{Entry, EntryKind, is_failure};
use crate::verdicts::Part;

/// Name of this part in the output.
pub const NAME: &str = "outcomes";
/// Why a part is not decided.
pub(crate) const NONE_ACCEPTED: &str = "the machine accepted no command; correct operations.toml";

/// The replies counted so far.
#[derive(Clone, Debug, Default)]
pub struct Outcomes {
    accepted: u64,
    /// Whether at least one accepted call was a command.
    command_accepted: bool,
    /// By rejection code: count, message, and the text of one call that was rejected.
    refused: BTreeMap<u32, (u64, String, String)>,
}

impl Outcomes {
    /// Counts the replies of a machine in the history of one run.
    pub fn add(&mut self, history: &History, machine: &str) {
        let mut asked = BTreeMap::new();
        for event in &history.events {
            match &event.kind {
                EventKind::Invoke(invoke) if invoke.machine == machine => {
                    asked.insert(invoke.op, (invoke.call, invoke.says.as_str()));
                }
                EventKind::Ok(done) => {
                    let Some((call, says)) = asked.remove(&done.op) else { continue };
                    self.note(call, says, &done.reply);
                }
                _ => {}
            }
        }
    }

    /// Counts the replies of an entry.
    pub fn add_entry(&mut self, entry: &Entry) {
        for (sent, outcome) in entry.replies() {
            self.note(sent.operation.call, &sent.operation.says, &reply(outcome));
        }
        let says = match entry.kind {
            EntryKind::Commands(_) => return,
            EntryKind::Wake => "a wake-up",
            EntryKind::EffectDone(_) => "the outcome of a sent command",
        };
        // No client sees the failure of these calls, so it is counted here.
        for failed in entry.outcomes.iter().filter(|outcome| outcome.is_err()) {
            self.note(Call::Command, says, &reply(failed));
        }
    }

    /// Counts one reply. `says` is the text of the call, for people.
    pub fn note(&mut self, call: Call, says: &str, reply: &Reply) {
        match reply {
            Reply::Accepted(_) => {
                self.accepted += 1;
                self.command_accepted |= call == Call::Command;
            }
            Reply::Rejected { code, message } => {
                let first = || (0, message.clone(), says.to_owned());
                self.refused.entry(*code).or_insert_with(first).0 += 1;
            }
        }
    }

    /// Whether no reply was counted.
    pub fn is_empty(&self) -> bool {
        self.accepted == 0 && self.refused.is_empty()
    }

    /// The verdict on all replies.
    pub fn part(&self) -> Part {
        let refused: u64 = self.refused.values().map(|(count, ..)| count).sum();
        let says =
            format!("{} calls accepted, {} refused", grouped(self.accepted), grouped(refused));
        let line = |(code, (count, message, says)): (&u32, &(u64, String, String))| {
            format!("refused {count} times ({code}): {message}; for example {says}")
        };
        let detail: Vec<String> = self.refused.iter().map(line).collect();
        let bad = self.refused.iter().find(|(code, _)| is_failure(**code));
        if let Some((code, (count, message, example))) = bad {
            let says = format!(
                "the module failed in {count} calls: {message} (code {code}); for example {example}"
            );
            let says = says + pgraft_host::hint_for_trap(message);
            return Part { detail, ..Part::new(NAME, Rank::Fail, says) };
        }
        if !self.command_accepted {
            let says = format!("{says}: {NONE_ACCEPTED}");
            return Part { detail, ..Part::new(NAME, Rank::Unknown, says) };
        }
        Part { detail, ..Part::pass(NAME, says) }
    }
}
