//! Describes the entries that lead to a failure, one line for each call.

use pgraft_host::{Outcome, hex};
use pgraft_judge::history::Call;
use pgraft_judge::inputs::START_MS;

use crate::run::{Entry, EntryKind};

/// The lines so far. Commands are numbered, and times count from the creation of the machine.
#[derive(Clone, Debug, Default)]
pub(crate) struct Story {
    pub(crate) lines: Vec<String>,
    pub(crate) commands: usize,
}

impl Story {
    pub(crate) fn add(&mut self, entry: &Entry) {
        let at = format!("at +{} ms", entry.turn.time_ms.saturating_sub(START_MS));
        let event = match &entry.kind {
            EntryKind::Wake => Some("wake-up"),
            EntryKind::EffectDone(_) => Some("a command that the machine has sent fails"),
            EntryKind::Commands(_) => entry.replies().next().is_none().then_some("time passes"),
        };
        self.lines.extend(event.map(|it| format!("   {it}  ({at})")));
        for (place, (sent, outcome)) in entry.replies().enumerate() {
            let call = format!("{} -> {}", text(&sent.operation.payload), reply(outcome));
            let position = entry.kind.commands().iter().position(|it| it.id == sent.id);
            if sent.operation.call != Call::Command {
                self.lines.push(format!("   query {call}  ({at})"));
            } else if place < entry.refused.len() && position.is_some() {
                self.lines.push(format!("   check {call}, but passes on a node that lags behind"));
            } else {
                self.commands += 1;
                let when = if position > Some(0) { "in the same entry" } else { &at };
                let (number, principal) = (self.commands, &sent.caller.principal);
                self.lines.push(format!("{number}. {call}  ({principal} {when})"));
            }
        }
    }
}

fn reply(outcome: &Outcome) -> String {
    match outcome {
        Ok(reply) if reply.is_empty() => "accepted".to_owned(),
        Ok(reply) => text(reply),
        Err(rejection) => format!("refused ({}): {}", rejection.code, rejection.message),
    }
}

/// Bytes as they are if they are printable, otherwise in hexadecimal.
fn text(bytes: &[u8]) -> String {
    match std::str::from_utf8(bytes) {
        Ok(text) if !text.contains(char::is_control) => text.to_owned(),
        _ => format!("0x{}", hex(bytes)),
    }
}
