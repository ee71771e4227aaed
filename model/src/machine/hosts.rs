//! Real hosts on SQLite that apply the same log in different ways and must reach the same state.

use std::sync::Arc;

use bytes::Bytes;
use pgraft_engine::{Options, engine_with};
use pgraft_host::{
    Applied, Applier, Bootstrap, Command, EntryContext, Fault, LoadedModules, Outcome, Place,
};
use pgraft_judge::inputs::{self, Caller, START_MS};
use pgraft_replica::body::Body;
use pgraft_replica::{Committed, ConfState, Entry, EntryKind, Index, NodeId, Term};
use pgraft_sim_disk::{Image, SimDisk};
use pgraft_store::{Disk, SnapshotSink, SnapshotSource, StateStore};

use crate::machine::module::Module;

/// Keyspace of the host's own rows: machines, sessions, effects and wake-up times.
const HOST_ROWS: u32 = 0;
/// First key and end of the session table.
const SESSIONS: (&[u8], &[u8]) = (b"s", b"t");
/// One host crashes at one of the first `CRASH_CALLS` calls to its disk.
const CRASH_CALLS: u64 = 40;

/// A bug planted in the model, which the model must find.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum PlantedBug {
    /// No bug.
    #[default]
    None,
    /// The function does not store the first command of the second client.
    LostWrite,
    /// A snapshot does not contain the session table.
    SnapshotWithoutSessions,
    /// One host uses its own clock for the time of entries.
    OwnClock,
    /// A host does not apply an entry again that it lost in a crash.
    EntryLostInCrash,
    /// If an entry has two commands, the second one is not executed.
    HalfBatch,
}

/// One log entry, with the results that the module computed as a pure function.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ExpectedEntry {
    /// Index, term, time and random seed of the entry.
    pub context: EntryContext,
    /// Commands of the entry.
    pub commands: Vec<Command>,
    /// Result of each command.
    pub outcomes: Vec<Outcome>,
    /// Published events: topic and payload.
    pub events: Vec<(Vec<u8>, Vec<u8>)>,
}

impl ExpectedEntry {
    /// An entry that opens a session for each client.
    pub fn opening(context: EntryContext, clients: usize) -> ExpectedEntry {
        let id = |client| Ok(inputs::session(context.index, client).to_le_bytes().to_vec());
        let (commands, outcomes) = (vec![Command::OpenSession; clients], (0..clients).map(id));
        ExpectedEntry { context, commands, outcomes: outcomes.collect(), events: Vec::new() }
    }
}

/// A client's command as the log contains it.
pub fn logged(machine: &str, caller: &Caller, payload: &[u8]) -> Command {
    let Caller { principal, session, seq } = caller.clone();
    let (machine, payload) = (machine.to_owned(), payload.to_vec().into());
    Command::Machine { machine, principal, session, seq, acked_below: seq, payload }
}

/// The final state of a host.
#[derive(Clone, Debug, PartialEq, Eq)]
struct End {
    host_rows: u128,
    rows: u128,
    time_ms: u64,
    applied: Index,
}

/// Hosts for one machine.
#[derive(Debug)]
pub struct Hosts {
    /// The module, loaded in the engine that nodes use and in one with a different memory
    /// allocation.
    machines: [Arc<LoadedModules>; 2],
    number: u32,
    /// A disk with the initial state.
    initial_image: Image,
}

/// A way to apply a log, as an alternative to entry by entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ApplyMode {
    /// All entries in one transaction, on the second engine.
    AtOnce,
    /// The first half of the entries, then a snapshot to another disk. The second engine continues
    /// there.
    ThroughSnapshot,
    /// All entries until a crash at some call of the disk, then the rest after a restart.
    AfterCrash,
}

impl ApplyMode {
    /// All ways.
    pub const ALL: [ApplyMode; 3] =
        [ApplyMode::AtOnce, ApplyMode::ThroughSnapshot, ApplyMode::AfterCrash];

    fn text(self) -> &'static str {
        match self {
            ApplyMode::AtOnce => "in one transaction",
            ApplyMode::ThroughSnapshot => "through a snapshot",
            ApplyMode::AfterCrash => "after a crash",
        }
    }
}

impl Hosts {
    pub(crate) fn new(
        machines: Arc<LoadedModules>,
        module: &Module,
        config: &[u8],
    ) -> Result<Hosts, Fault> {
        let options = Options { pooled: false, ..Options::default() };
        Hosts::on(machines, module, (module, options), config)
    }

    /// Makes hosts with two engines: the one that nodes use, and one with the given options. The
    /// second module must be compiled for these options.
    ///
    /// # Errors
    /// If an engine cannot be created, the module cannot be used, or the machine rejects its
    /// configuration.
    pub fn on(
        machines: Arc<LoadedModules>,
        module: &Module,
        (other, options): (&Module, Options),
        config: &[u8],
    ) -> Result<Hosts, Fault> {
        let engine = engine_with(Place::Simulation, options).map_err(|error| Fault::Module {
            name: module.name.clone(),
            why: format!("{error:#}"),
        })?;
        let other = Arc::new(LoadedModules::with_engine(engine, &[other.code()])?);
        let voter = NodeId::new(1).expect("1 is a node id");
        let bootstrap = Bootstrap {
            conf: ConfState { voters: [voter].into(), ..ConfState::default() },
            machines: vec![(module.name.clone(), module.sha256, config.to_vec())],
            time_ms: START_MS,
        };
        let number = match &module.name[..] {
            "membership" => 1,
            "kv" => 2,
            _ => 3,
        };
        let sim = SimDisk::new(0);
        let state = StateStore::open(&disk(&sim), 0)?;
        let mut applier = Applier::open(Arc::clone(&machines), state)?;
        applier.bootstrap(&bootstrap)?;
        drop(applier);
        Ok(Hosts { machines: [machines, other], number, initial_image: sim.image() })
    }

    /// A new disk with the initial state.
    fn disk(&self, seed: u64) -> SimDisk {
        let sim = SimDisk::new(seed);
        sim.restore(&self.initial_image);
        sim
    }

    /// Applies `log` in all ways. `rows` is the expected digest of the machine's rows after it.
    /// Returns the number of entries that the crashed host had to apply again.
    ///
    /// # Errors
    /// Names the host with a different result and describes the difference.
    pub fn compare(
        &self,
        log: &[ExpectedEntry],
        rows: u128,
        bug: PlantedBug,
    ) -> Result<usize, String> {
        let entries: Vec<Committed> = log.iter().map(committed).collect();
        let first = self.first(log, &entries, rows)?;
        let mut again = 0;
        for way in ApplyMode::ALL {
            again += self.compare_way(&first, way, (log, &entries), rows, bug)?;
        }
        Ok(again)
    }

    /// Applies `log` entry by entry and in one other way. Returns the same number as
    /// [`Hosts::compare`].
    ///
    /// # Errors
    /// Describes the difference.
    pub fn compare_with(
        &self,
        way: ApplyMode,
        log: &[ExpectedEntry],
        rows: u128,
    ) -> Result<usize, String> {
        let entries: Vec<Committed> = log.iter().map(committed).collect();
        let first = self.first(log, &entries, rows)?;
        self.compare_way(&first, way, (log, &entries), rows, PlantedBug::None)
    }

    fn first(
        &self,
        log: &[ExpectedEntry],
        entries: &[Committed],
        rows: u128,
    ) -> Result<End, String> {
        let first = self.entry_by_entry(log, entries)?;
        match first.rows == rows {
            true => Ok(first),
            false => Err(format!("rows {:032x}, the function has {rows:032x}", first.rows)),
        }
    }

    /// Checks that a way leads to the same final state. Returns the number of entries that were
    /// applied again.
    fn compare_way(
        &self,
        first: &End,
        way: ApplyMode,
        (log, entries): (&[ExpectedEntry], &[Committed]),
        rows: u128,
        bug: PlantedBug,
    ) -> Result<usize, String> {
        let (other, again) = match way {
            ApplyMode::AtOnce => (self.at_once(log, bug)?, 0),
            ApplyMode::ThroughSnapshot => (self.through_a_snapshot(log, entries, bug)?, 0),
            ApplyMode::AfterCrash => self.after_a_crash(log, entries, rows, bug)?,
        };
        match other == *first {
            true => Ok(again),
            false => Err(format!("{}: {other:x?}, entry by entry {first:x?}", way.text())),
        }
    }

    fn entry_by_entry(&self, log: &[ExpectedEntry], entries: &[Committed]) -> Result<End, String> {
        let sim = self.disk(1);
        let mut applier = self.open(&sim, 0)?;
        for (entry, expected) in entries.iter().zip(log) {
            let applied = apply(&mut applier, std::slice::from_ref(entry)).map_err(text)?;
            check_results(&applied[0], expected)?;
        }
        Ok(self.end(applier))
    }

    fn at_once(&self, log: &[ExpectedEntry], bug: PlantedBug) -> Result<End, String> {
        let own_ms = u64::from(bug == PlantedBug::OwnClock);
        let with_own_time = |expected: &ExpectedEntry| {
            let mut own = expected.clone();
            own.context.time_ms += own_ms;
            committed(&own)
        };
        let entries: Vec<Committed> = log.iter().map(with_own_time).collect();
        let sim = self.disk(1);
        let mut applier = self.open(&sim, 1)?;
        let applied = apply(&mut applier, &entries).map_err(text)?;
        for (applied, expected) in applied.iter().zip(log) {
            check_results(applied, expected)?;
        }
        Ok(self.end(applier))
    }

    fn through_a_snapshot(
        &self,
        log: &[ExpectedEntry],
        entries: &[Committed],
        bug: PlantedBug,
    ) -> Result<End, String> {
        let (sim, peer) = (self.disk(1), SimDisk::new(2));
        let half = entries.len().div_ceil(2);
        let mut applier = self.open(&sim, 0)?;
        apply(&mut applier, &entries[..half]).map_err(text)?;
        let mut source = SnapshotSource::open(&disk(&sim), 0).map_err(text)?;
        let mut sink = SnapshotSink::create(&disk(&peer), 1).map_err(text)?;
        while let Some(chunk) = source.next_chunk().map_err(text)? {
            sink.write(&chunk).map_err(text)?;
        }
        sink.finish(&source.meta()).map_err(text)?;
        let mut state = StateStore::open(&disk(&peer), 1).map_err(text)?;
        if bug == PlantedBug::SnapshotWithoutSessions {
            state.begin().map_err(text)?;
            state.delete_range(HOST_ROWS, SESSIONS.0, SESSIONS.1).map_err(text)?;
            state.commit().map_err(text)?;
        }
        let mut applier = Applier::open(Arc::clone(&self.machines[1]), state).map_err(text)?;
        for (entry, expected) in entries.iter().zip(log).skip(half) {
            let applied = apply(&mut applier, std::slice::from_ref(entry)).map_err(text)?;
            check_results(&applied[0], expected)?;
        }
        Ok(self.end(applier))
    }

    /// The disk fails at a call that is derived from `rows`. In half of the cases, the power fails
    /// as well.
    fn after_a_crash(
        &self,
        log: &[ExpectedEntry],
        entries: &[Committed],
        rows: u128,
        bug: PlantedBug,
    ) -> Result<(End, usize), String> {
        let call = (rows % u128::from(CRASH_CALLS)) as u64;
        let sim = self.disk(call);
        let mut applier = self.open(&sim, 0)?;
        sim.freeze_in(call);
        for entry in entries {
            if apply(&mut applier, std::slice::from_ref(entry)).is_err() {
                break;
            }
        }
        sim.freeze();
        drop(applier);
        if rows & 1 << 64 == 0 {
            sim.process_crash()
        } else {
            sim.power_loss()
        }
        let mut applier = self.open(&sim, 0)?;
        let applied = usize::try_from(applier.meta().applied.0).expect("a short log");
        let mut rest = log.iter().zip(entries).skip(applied).peekable();
        if bug == PlantedBug::EntryLostInCrash && rest.peek().is_some() {
            // The planted bug: the entry counts as applied, although its changes are lost.
            let lost = empty(applier.meta().applied.next());
            apply(&mut applier, &[lost]).map_err(text)?;
            rest.next();
        }
        for (expected, entry) in rest {
            let result = apply(&mut applier, std::slice::from_ref(entry)).map_err(text)?;
            check_results(&result[0], expected)?;
        }
        Ok((self.end(applier), entries.len() - applied))
    }

    /// Starts a host on a disk.
    fn open(&self, sim: &SimDisk, engine: usize) -> Result<Applier, String> {
        let state = StateStore::open(&disk(sim), 0).map_err(text)?;
        Applier::open(Arc::clone(&self.machines[engine]), state).map_err(text)
    }

    fn end(&self, applier: Applier) -> End {
        let state = applier.into_state();
        End {
            host_rows: state.digest(HOST_ROWS),
            rows: state.digest(self.number),
            time_ms: state.meta().time_ms,
            applied: state.meta().applied,
        }
    }
}

fn disk(sim: &SimDisk) -> Disk {
    Disk { dir: "/node".into(), vfs: Some(sim.vfs()) }
}

/// Applies entries in one transaction.
fn apply(applier: &mut Applier, entries: &[Committed]) -> Result<Vec<Applied>, Fault> {
    let applied = applier.apply(entries)?;
    applier.commit()?;
    Ok(applied)
}

fn text(error: impl std::fmt::Display) -> String {
    error.to_string()
}

fn committed(expected: &ExpectedEntry) -> Committed {
    let EntryContext { index, term, time_ms, entropy } = expected.context;
    let commands: Vec<Bytes> = expected.commands.iter().map(Command::encode).collect();
    let data = Body { time_ms, entropy, commands }.encode();
    let entry = Entry { index, term: Term(term), kind: EntryKind::Normal, data };
    Committed { entry, conf_change: None, tickets: Vec::new() }
}

fn empty(index: Index) -> Committed {
    let entry = Entry { index, term: Term(1), kind: EntryKind::Normal, data: Bytes::new() };
    Committed { entry, conf_change: None, tickets: Vec::new() }
}

/// Checks that a host returned the same results as the function.
fn check_results(applied: &Applied, expected: &ExpectedEntry) -> Result<(), String> {
    let index = applied.index;
    if applied.outcomes != expected.outcomes {
        let (ours, theirs) = (&expected.outcomes, &applied.outcomes);
        return Err(format!("entry {index}: the function says {ours:?}, a host {theirs:?}"));
    }
    let published = applied.events.iter().map(|event| (&event.topic, &event.payload));
    if !published.eq(expected.events.iter().map(|(topic, payload)| (topic, payload))) {
        return Err(format!("entry {index}: a host published {:?}", applied.events));
    }
    Ok(())
}
