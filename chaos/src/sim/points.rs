//! Delays and damage at named points, like FoundationDB's BUGGIFY. The node contains no code for
//! them: the network recognises a point by the frame, and by the entries that were applied.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use pgraft_core::{PeerReply, PeerRequest};
use pgraft_host::{Change, Command, HostCode, MACHINES, Outcome};
use pgraft_replica::Index;
use pgraft_store::{Disk, LogStore};
use pgraft_transport::frame::{self, FrameKind, HEADER_BYTES};

use crate::journal::Journal;
use crate::plan::NamedPoint;
use crate::sim::process::{Process, now};

/// Where a request begins in its frame: after its id and its time limit.
const REQUEST_AT: usize = HEADER_BYTES + 12;
/// Where a reply begins in its frame: after the id and the status.
const REPLY_AT: usize = HEADER_BYTES + 9;
/// A migration counts as running for this time after each of its steps.
const MIGRATION_STEP: Duration = Duration::from_millis(100);

/// The points of a run. Clones share their state.
#[derive(Clone, Default)]
pub(super) struct Points(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    /// By the number of the fault.
    enabled: BTreeMap<usize, NamedPoint>,
    /// The follower whose read index is late. The others go on, so that entries are committed.
    reader: u64,
    index_arrives: Duration,
    entries_arrive: Duration,
    migrates_until: Duration,
    /// Session and number of the commands that a migration has refused.
    refused: BTreeSet<(u64, u64)>,
}

/// What a connection writes in place of a frame: bytes, each after a pause.
type Writes = Vec<(Duration, Bytes)>;

impl Points {
    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn enable(&self, fault: usize, point: NamedPoint) {
        self.state().enabled.insert(fault, point);
    }

    pub(super) fn disable(&self, fault: usize) {
        self.state().enabled.remove(&fault);
    }

    /// Passes a frame for the node `to` through the enabled points.
    pub(super) fn on_frame(&self, to: u64, frame: Bytes) -> Writes {
        let mut state = self.state();
        let mut enabled = state.enabled.clone().into_values();
        let writes = enabled.find_map(|point| state.disturb(point, to, &frame));
        writes.unwrap_or_else(|| vec![(Duration::ZERO, frame)])
    }

    /// Sees each entry once. Reports the rare states at which the points aim.
    pub(super) fn on_applied(&self, commands: &[Bytes], outcomes: &[Outcome], journal: &Journal) {
        let (mut state, mut has_change) = (self.state(), false);
        if now() < state.index_arrives {
            journal.mark("read_index_overtaken");
        }
        for (command, outcome) in commands.iter().zip(outcomes) {
            match Command::decode(command) {
                Ok(Command::OpenSession) if has_change => {
                    journal.mark("session_opened_after_change")
                }
                Ok(Command::Machine { machine, payload, .. }) if machine == MACHINES => {
                    has_change = true;
                    match Change::decode(&payload) {
                        Ok(Change::Upgrade { .. } | Change::Rollback { .. }) if outcome.is_ok() => {
                            journal.mark("upgrade_committed")
                        }
                        Ok(Change::Migrate { .. }) => {}
                        _ => continue,
                    }
                    state.migrates_until = now() + MIGRATION_STEP;
                }
                Ok(Command::Machine { session: session @ 1.., seq, .. }) => {
                    if state.refused.contains(&(session, seq)) && now() > state.migrates_until {
                        journal.mark("refused_command_returned");
                    }
                    if outcome.as_ref().is_err_and(|why| why.code == HostCode::Migrating as u32) {
                        state.refused.insert((session, seq));
                    }
                }
                _ => {}
            }
        }
    }
}

impl State {
    /// `None` if the frame is not at this point.
    fn disturb(&mut self, point: NamedPoint, to: u64, frame: &Bytes) -> Option<Writes> {
        let after = |ms| (Duration::from_millis(ms), frame.clone());
        match (point, FrameKind::from_code(frame[4])?) {
            (NamedPoint::LateReadIndex { ms }, FrameKind::Response) => {
                let (reply, delay) =
                    (PeerReply::decode(frame.get(REPLY_AT..)?), Duration::from_millis(ms));
                let has_caught_up = now() > self.entries_arrive + delay;
                (has_caught_up && matches!(reply, Ok(PeerReply::ReadAt(_)))).then(|| {
                    self.reader = to;
                    (self.index_arrives, self.entries_arrive) = (now() + delay, now() + 2 * delay);
                    vec![after(ms)]
                })
            }
            (NamedPoint::LateReadIndex { .. }, FrameKind::Message) if to == self.reader => {
                Some(vec![(self.entries_arrive.checked_sub(now())?, frame.clone())])
            }
            // Later commands wait behind the copy, so they cannot acknowledge the first reply.
            (NamedPoint::LateCopy { ms }, FrameKind::Request) if now() < self.migrates_until => {
                (machine_of(frame)? != MACHINES).then(|| vec![after(0), after(ms)])
            }
            (NamedPoint::SessionsAroundChange, FrameKind::Request) => (machine_of(frame)?
                == MACHINES)
                .then(|| vec![(Duration::ZERO, with_sessions(frame))]),
            _ => None,
        }
    }
}

/// The state machine for which a request forwards a command.
fn machine_of(frame: &Bytes) -> Option<String> {
    let request = PeerRequest::decode(&frame.slice_ref(frame.get(REQUEST_AT..)?));
    let Ok(PeerRequest::Propose(command)) = request else { return None };
    let Ok(Command::Machine { machine, .. }) = Command::decode(&command) else { return None };
    Some(machine)
}

/// Puts a request between two that open a session. Their id is 0, so the replies are ignored.
fn with_sessions(request: &Bytes) -> Bytes {
    let propose = PeerRequest::Propose(Command::OpenSession.encode()).encode();
    let body = [&[0; 8], &request[HEADER_BYTES + 8..REQUEST_AT], &propose].concat();
    let (mut open, version) = (Vec::new(), u16::from_le_bytes([request[6], request[7]]));
    frame::append(&mut open, FrameKind::Request, version, &body);
    [&open[..], request, &open].concat().into()
}

/// Flips a bit in the data of a random entry, on a stopped node. `None` if it finds no entry.
pub(super) fn damage_entry(process: &Process) -> Option<()> {
    let file = process.disk.files().into_iter().find(|name| name.ends_with("raft.db"))?;
    let disk = Disk { dir: file.strip_suffix("raft.db")?.into(), vfs: Some(process.disk.vfs()) };
    // Opening the log empties its write-ahead log, in which SQLite would notice the damage.
    let mut entries = LogStore::open(&disk).ok()?.0.tail(Index::ZERO, 0).ok()?;
    entries.retain(|entry| !entry.data.is_empty());
    let data = &entries[(process.random() as usize).checked_rem(entries.len())?].data;
    let (bytes, bit) =
        (process.disk.contents(&file)?, process.random() as usize % (8 * data.len()));
    // The free space of a page can contain old copies of the row.
    let copies = Vec::from_iter((0..bytes.len()).filter(|at| bytes[*at..].starts_with(data)));
    copies.iter().for_each(|at| process.disk.flip(&file, at + bit / 8, (bit % 8) as u8));
    (!copies.is_empty()).then_some(())
}
