//! Effects that machines have requested and that the leader must still perform. Each effect is
//! performed at least once.

use std::collections::BTreeMap;

use bytes::Bytes;
use pgraft_store::StateStore;

use crate::command::fields::{Malformed, Reader, Writer};
use crate::fault::Fault;
use crate::guest::call::{COMMAND, RequestedEffect};
use crate::host_rows::registry::Registry;
use crate::host_rows::rows;
use crate::limits::HOST;

/// Maximum number of commands that [`Outbox::due`] lists for each sender and target.
const COMMANDS_AT_ONCE: usize = 64;

/// An action outside the machine that requested it: a command for another machine, or a
/// configuration change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Effect {
    /// Id of the machine that requested it.
    pub machine: u32,
    /// Name of that machine.
    pub machine_name: String,
    /// Id of the effect. Its outcome is reported under this id.
    pub id: u64,
    /// Kind of the effect. Only the machine `membership` may use "conf-change".
    pub kind: String,
    /// Payload. Its encoding depends on the kind.
    pub payload: Vec<u8>,
}

impl Effect {
    /// Whether this is a command for another machine.
    pub fn is_command(&self) -> bool {
        self.kind == COMMAND
    }
}

/// The waiting effects: an in-memory copy of their rows.
#[derive(Debug, Default)]
pub(crate) struct Outbox {
    waiting: BTreeMap<(u32, u64), (String, Vec<u8>)>,
}

impl Outbox {
    pub(crate) fn load(state: &StateStore) -> Result<Outbox, Fault> {
        let mut outbox = Outbox::default();
        for (key, row) in rows::all(state, rows::EFFECT)? {
            let effect = decode(&key, &row).map_err(|Malformed| Fault::Row("effect"))?;
            outbox.waiting.insert(effect.0, effect.1);
        }
        Ok(outbox)
    }

    pub(crate) fn add(
        &mut self,
        state: &mut StateStore,
        machine: u32,
        effect: RequestedEffect,
    ) -> Result<(), Fault> {
        let RequestedEffect { id, kind, payload } = effect;
        let mut row = Writer::default();
        row.bytes(kind.as_bytes());
        row.bytes(&payload);
        state.put(HOST, &key(machine, id), &row.0)?;
        let old = self.waiting.insert((machine, id), (kind, payload));
        assert!(old.is_none(), "effect {id} of machine {machine} was requested twice");
        Ok(())
    }

    /// Removes an effect. Returns false if it is not in the outbox.
    pub(crate) fn remove(
        &mut self,
        state: &mut StateStore,
        machine: u32,
        id: u64,
    ) -> Result<bool, Fault> {
        if self.waiting.remove(&(machine, id)).is_none() {
            return Ok(false);
        }
        assert!(state.delete(HOST, &key(machine, id))?, "the mirror shows what the rows hold");
        Ok(true)
    }

    /// Decodes an effect that is a command for another machine: the name of that machine and the
    /// payload. The name is `None` if the effect is malformed.
    pub(crate) fn command(&self, machine: u32, id: u64) -> Option<(Option<String>, Bytes)> {
        let (kind, payload) = self.waiting.get(&(machine, id))?;
        if kind != COMMAND {
            return None;
        }
        let mut fields = Reader(payload);
        match fields.string() {
            Ok(target) => Some((Some(target.to_owned()), Bytes::copy_from_slice(fields.0))),
            Err(Malformed) => Some((None, Bytes::new())),
        }
    }

    /// Name of the machine that receives this command. `None` if the effect is no valid command.
    pub(crate) fn target(&self, machine: u32, id: u64) -> Option<&str> {
        let (kind, payload) = self.waiting.get(&(machine, id))?;
        if kind == COMMAND { Reader(payload).string().ok() } else { None }
    }

    /// Deletes the effects of a machine that is removed.
    pub(crate) fn clear(&mut self, state: &mut StateStore, machine: u32) -> Result<(), Fault> {
        let effects = self.waiting.range((machine, 0)..=(machine, u64::MAX));
        let ids: Vec<u64> = effects.map(|((_, id), _)| *id).collect();
        for id in ids {
            self.remove(state, machine, id)?;
        }
        Ok(())
    }

    /// Number of waiting effects of a machine.
    pub(crate) fn count(&self, machine: u32) -> usize {
        self.waiting.range((machine, 0)..=(machine, u64::MAX)).count()
    }

    /// All waiting effects, oldest first per machine.
    pub(crate) fn list(&self, registry: &Registry) -> Vec<Effect> {
        let effect = |(&(machine, id), (kind, payload)): (&(u32, u64), &(String, Vec<u8>))| {
            let machine_name = registry.name(machine).to_owned();
            Effect { machine, machine_name, id, kind: kind.clone(), payload: payload.clone() }
        };
        self.waiting.iter().map(effect).collect()
    }

    /// The effects that the leader must perform now, oldest first per machine. Commands for other
    /// machines are applied from the outbox itself. Therefore they are listed without payload, and
    /// only [`COMMANDS_AT_ONCE`] per sender and target. Thus a target that must wait does not delay
    /// the commands for others.
    pub(crate) fn due(&self, registry: &Registry) -> Vec<Effect> {
        let (mut effects, mut commands) = (Vec::new(), BTreeMap::<_, usize>::new());
        for (&(machine, id), (kind, payload)) in &self.waiting {
            let mut payload = &payload[..];
            if kind == COMMAND {
                let told = commands.entry((machine, self.target(machine, id))).or_default();
                *told += 1;
                if *told > COMMANDS_AT_ONCE {
                    continue;
                }
                payload = &[];
            }
            let (machine_name, kind) = (registry.name(machine).to_owned(), kind.clone());
            effects.push(Effect { machine, machine_name, id, kind, payload: payload.to_vec() });
        }
        effects
    }
}

fn key(machine: u32, id: u64) -> Vec<u8> {
    rows::key(rows::EFFECT, &[&machine.to_be_bytes(), &id.to_be_bytes()])
}

type Waiting = ((u32, u64), (String, Vec<u8>));

fn decode(key: &[u8], row: &[u8]) -> Result<Waiting, Malformed> {
    let mut fields = Reader(key);
    let machine = u32::from_be_bytes(fields.array()?);
    let id = u64::from_be_bytes(fields.array()?);
    fields.end()?;
    let mut fields = Reader(row);
    let (kind, payload) = (fields.string()?.to_owned(), fields.bytes()?.to_vec());
    fields.end()?;
    Ok(((machine, id), (kind, payload)))
}
