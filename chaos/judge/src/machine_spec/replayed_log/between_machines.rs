//! Replays a command that one machine sends to another. Within the same entry, the target applies
//! the command and the sender receives the outcome.

use pgraft_host::{Effect, HostCode, Outcome, Rejection, Request, Transition};

use super::machine::emitted;
use super::{Difference, Entry, ReplayedLog};

/// The kind of effect that sends a command to another machine.
const COMMAND: &str = "command";

impl ReplayedLog {
    /// Carries out a command between machines. If the state of the sender or the target is not
    /// certain, the recorded outcome is used. If only the target's state is not certain, the states
    /// of both machines are unknown from then on.
    pub(super) fn perform(
        &mut self,
        entry: &mut Entry<'_>,
        name: &str,
        id: u64,
        position: usize,
    ) -> Result<(), Difference> {
        self.note_effect(name);
        let sender = &self.machines[name];
        let Some(state) = sender.known_state() else {
            let recorded = entry.recorded(position).unwrap_or_else(|| Ok(Vec::new()));
            entry.outcomes[position] = Some(recorded);
            return Ok(());
        };
        let mut waiting = sender.module.effects(state).into_iter();
        let Some(effect) = waiting.find(|one| one.id == id && one.kind == COMMAND) else {
            // Another leader has already proposed this command.
            entry.outcomes[position] = Some(Ok(Vec::new()));
            return Ok(());
        };
        let outcome = match target(&effect)
            .filter(|(target, _)| self.machines.contains_key(*target))
        {
            None => Err(Rejection::host(HostCode::UnknownMachine)),
            Some((target, _)) if self.is_migrating(target) => {
                entry.outcomes[position] = Some(Err(Rejection::host(HostCode::Migrating)));
                return Ok(());
            }
            Some((target, _)) if self.is_throttled(entry, target, position) => {
                entry.outcomes[position] = Some(Err(Rejection::host(HostCode::Throttled)));
                return Ok(());
            }
            Some((target, payload)) => match self.apply_to_target(entry, name, target, payload)? {
                Some(outcome) => outcome,
                None => {
                    let recorded = entry.recorded(position).unwrap_or_else(|| Ok(Vec::new()));
                    entry.outcomes[position] = Some(recorded);
                    for name in [name, target] {
                        self.machines.get_mut(name).expect("looked up before").is_state_unknown =
                            true;
                    }
                    return Ok(());
                }
            },
        };
        let context = entry.context;
        self.advance(entry, name, &[position], |module, state| {
            module.effect_done(state, &context, id, outcome.clone())
        })
    }

    /// Applies the command to the target. `None`: the target's state is not certain.
    fn apply_to_target(
        &mut self,
        entry: &Entry<'_>,
        from: &str,
        to: &str,
        payload: &[u8],
    ) -> Result<Option<Outcome>, Difference> {
        self.note_effect(to);
        let machine = self.machines.get_mut(to).expect("looked up before");
        let Some(state) = machine.known_state() else { return Ok(None) };
        let principal = format!("sys:machine/{from}");
        let request = Request { principal: &principal, ..Request::new(payload) };
        let applied = machine.module.apply(state, &entry.context, request)?;
        let Transition { state, mut outcomes, events } = applied;
        let one = &mut machine.possible[0];
        one.state = state;
        one.events.extend(events.into_iter().map(emitted));
        Ok(outcomes.pop())
    }
}

/// Decodes the target machine and the command. The payload consists of the length of the name (four
/// bytes, little-endian), the name, and the command.
fn target(effect: &Effect) -> Option<(&str, &[u8])> {
    let (length, rest) = effect.payload.split_first_chunk::<4>()?;
    let length = usize::try_from(u32::from_le_bytes(*length)).ok()?;
    let (name, payload) = rest.split_at_checked(length)?;
    Some((std::str::from_utf8(name).ok()?, payload))
}
