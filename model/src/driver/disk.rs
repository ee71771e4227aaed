//! The disk of a modelled node: raft.db and state.db as values, and their content after a crash.
//!
//! This is a short description of the guarantees of the store. The model of the store (`store.rs`)
//! checks that the real store gives these guarantees.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use pgraft_random::mix;
use pgraft_replica::body::Body;
use pgraft_replica::{
    Committed, ConfState, Entry, EntryKind, Fetch, HardState, Index, Persist, SnapshotMeta,
    StoredState, Term,
};

use super::fingerprint::{Fingerprint, Key};
use super::planted_bug::PlantedBug;

/// Commands and tickets of an entry. A client that does not know the result of its command proposes
/// the same command again with another ticket.
pub(super) fn commands(entry: &Entry) -> Vec<(u8, u8)> {
    if entry.kind != EntryKind::Normal || entry.data.is_empty() {
        return Vec::new();
    }
    let body = Body::decode(entry.data.clone()).expect("the model's entries have bodies");
    let pairs = body.commands.iter().filter_map(|command| match &command[..] {
        [id, ticket, ..] => Some((*id, *ticket)),
        _ => None,
    });
    pairs.collect()
}

/// Changes the commands in `entries`: a planted bug.
pub(super) fn damage_commands(entries: &mut [Entry]) {
    for entry in entries {
        if !commands(entry).is_empty() {
            let mut data = entry.data.to_vec();
            // The command starts after 25 bytes of framing.
            data[25] ^= 0x40;
            entry.data = Bytes::from(data);
        }
    }
}

/// state.db with a machine that records every command that took effect.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Machine {
    pub(super) applied: Index,
    pub(super) term: Term,
    pub(super) conf: ConfState,
    /// Hash of all applied entries, so that different histories give different states.
    pub(super) chain: u64,
    /// The commands that took effect, in order.
    pub(super) effects: Vec<u8>,
    /// The session table: commands that took effect and are ignored when they are repeated.
    pub(super) sessions: BTreeSet<u8>,
}

impl Machine {
    pub(super) fn apply(&mut self, committed: &Committed, bug: Option<PlantedBug>) {
        let entry = &committed.entry;
        assert_eq!(entry.index, self.applied.next(), "the machine is given entries in order");
        self.applied = entry.index;
        self.term = entry.term;
        let length = entry.data.len() as u64;
        self.chain = mix(self.chain ^ entry.index.0 ^ entry.term.0.rotate_left(32) ^ length);
        for (id, _) in commands(entry) {
            if self.sessions.insert(id) {
                self.effects.push(id);
                self.chain = mix(self.chain ^ u64::from(id));
            }
        }
        if let Some(change) = &committed.conf_change
            && bug != Some(PlantedBug::ConfNotWrittenWithApplied)
            && let Ok(conf) = self.conf.changed_by(change)
        {
            self.conf = conf;
        }
    }

    pub(super) fn meta(&self) -> SnapshotMeta {
        SnapshotMeta { index: self.applied, term: self.term, conf: self.conf.clone() }
    }

    pub(super) fn hash_into(&self, hash: &mut Fingerprint) {
        hash.add(self.applied.0);
        hash.add(self.term.0);
        hash.add(self.chain);
        self.conf.canonical(&mut |_, number| hash.add(number));
        hash.bytes(&self.effects);
        hash.add(self.sessions.len() as u64);
        self.sessions.iter().for_each(|id| hash.add(u64::from(*id)));
    }

    /// Fingerprint of the state that clients can observe. It excludes the session table.
    pub(super) fn visible(&self) -> Key {
        let mut hash = Fingerprint::new(1);
        Machine { sessions: BTreeSet::new(), ..self.clone() }.hash_into(&mut hash);
        hash.key()
    }

    /// A command that took effect twice, if there is one.
    pub(super) fn repeated(&self) -> Option<u8> {
        let mut seen = BTreeSet::new();
        self.effects.iter().copied().find(|id| !seen.insert(*id))
    }
}

/// The data that survives a crash.
#[derive(Clone, Debug, Default)]
pub(super) struct Disk {
    pub(super) hard_state: HardState,
    pub(super) truncated: (Index, Term),
    pub(super) log: BTreeMap<u64, Entry>,
    /// The current state.db. `durable` is its state after a power loss.
    pub(super) machine: Machine,
    pub(super) durable: Machine,
}

impl Disk {
    pub(super) fn last(&self) -> Index {
        self.log.last_key_value().map_or(self.truncated.0, |(index, _)| Index(*index))
    }

    /// One transaction of raft.db. `received` holds the data of received snapshots.
    pub(super) fn write(
        &mut self,
        persist: &Persist,
        received: &BTreeMap<u64, Machine>,
        bug: Option<PlantedBug>,
    ) {
        if let Some(meta) = &persist.snapshot {
            let machine = received.get(&meta.index.0).expect("the data came before the message");
            assert_eq!(machine.meta(), *meta, "metadata and data of a snapshot differ");
            self.install(machine, bug);
        }
        if let Some(first) = persist.entries.first() {
            self.log.split_off(&first.index.0);
            assert_eq!(first.index, self.last().next(), "a write leaves a gap");
            let rows = persist.entries.iter().map(|entry| (entry.index.0, entry.clone()));
            self.log.extend(rows);
        }
        if let Some(hard_state) = persist.hard_state {
            assert!(hard_state.term >= self.hard_state.term, "the stored term went back");
            self.hard_state = hard_state;
            if bug == Some(PlantedBug::CommitNotWritten) {
                self.hard_state.commit = Index::ZERO;
            }
        }
    }

    fn install(&mut self, machine: &Machine, bug: Option<PlantedBug>) {
        let conf = self.machine.conf.clone();
        self.truncated = (machine.applied, machine.term);
        self.log.clear();
        self.machine = machine.clone();
        if bug == Some(PlantedBug::SnapshotWithoutConf) {
            self.machine.conf = conf;
        }
        if bug == Some(PlantedBug::SnapshotWithoutSessions) {
            self.machine.sessions.clear();
        }
        self.durable = self.machine.clone();
    }

    pub(super) fn truncate(&mut self, index: Index) {
        let Some(entry) = self.log.get(&index.0) else { return };
        self.truncated = (index, entry.term);
        self.log = self.log.split_off(&(index.0 + 1));
    }

    /// Applies a planted bug after a crash. `before` is the machine before the crash.
    pub(super) fn damage(&mut self, before: &Machine, bug: Option<PlantedBug>) {
        match bug {
            Some(PlantedBug::VoteLost) => self.hard_state.vote = None,
            Some(PlantedBug::TailLost) if self.last() > self.machine.applied => {
                self.log.pop_last();
                self.hard_state.commit = self.hard_state.commit.min(self.last());
            }
            Some(PlantedBug::TruncatedAboveDurable) => self.truncate(before.applied),
            Some(PlantedBug::SessionsLost) => self.machine.sessions.clear(),
            Some(PlantedBug::AppliedTwice) => {
                self.machine.chain = before.chain;
                self.machine.effects = before.effects.clone();
                self.machine.sessions = before.sessions.clone();
            }
            _ => {}
        }
    }

    pub(super) fn fetch(&self, fetch: Fetch) -> Vec<Entry> {
        let mut bytes = 0;
        let mut entries = Vec::new();
        if fetch.low <= self.truncated.0 {
            return entries;
        }
        for (_, entry) in self.log.range(fetch.low.0..fetch.high.0) {
            bytes += entry.data.len() as u64;
            if bytes > fetch.bytes_max && !entries.is_empty() {
                break;
            }
            entries.push(entry.clone());
        }
        entries
    }

    /// The data that a replica reads when it starts.
    pub(super) fn restored(&self) -> StoredState {
        let mut terms: Vec<(Index, Term)> = Vec::new();
        for entry in self.log.values() {
            if terms.last().is_none_or(|(_, term)| *term < entry.term) {
                terms.push((entry.index, entry.term));
            }
        }
        // The tail always contains the last entry.
        let from = (self.machine.applied.0 + 1).min(self.last().0);
        StoredState {
            hard_state: self.hard_state,
            truncated: self.truncated,
            terms,
            tail: self.log.range(from..).map(|(_, entry)| entry.clone()).collect(),
            applied: self.machine.applied,
            conf: self.machine.conf.clone(),
        }
    }

    pub(super) fn hash_into(&self, hash: &mut Fingerprint) {
        hash.field("disk hard state");
        hash.add(self.hard_state.term.0);
        hash.add(self.hard_state.vote.map_or(0, pgraft_replica::NodeId::get));
        hash.add(self.hard_state.commit.0);
        hash.field("disk log");
        hash.add(self.truncated.0.0);
        hash.add(self.truncated.1.0);
        hash.add(self.log.len() as u64);
        self.log.values().for_each(|entry| entry.canonical(&mut |_, number| hash.add(number)));
        hash.field("machine");
        self.machine.hash_into(hash);
        hash.field("durable machine");
        self.durable.hash_into(hash);
    }
}
