//! A node's state in a temporary folder, and functions that make log entries.

use std::sync::Arc;

use bytes::Bytes;
use pgraft_engine::{Options, Place};
use pgraft_replica::body::Body;
use pgraft_replica::{Committed, ConfChange, ConfState, Entry, EntryKind, Index, NodeId, Term};
use pgraft_store::{Disk, StateReader, StateStore};
use sha2::{Digest, Sha256};
use tempfile::TempDir;
use wasmtime::Engine;

use super::probe;
use crate::host_rows::registration::Registration;
use crate::host_rows::rows;
use crate::limits::HOST;
use crate::{Applied, Applier, Bootstrap, Code, Command, Fault, LoadedModules, Outcome, Querier};

/// The machines in every test. Their ids count from 1.
pub(crate) const TEST_MACHINES: [&str; 4] = ["membership", "kv", "counter", "probe"];

/// A module that was compiled with certain options.
#[derive(Clone)]
pub(crate) struct Compiled {
    pub(crate) name: &'static str,
    pub(crate) component: Vec<u8>,
    pub(crate) compiled: Vec<u8>,
}

impl Compiled {
    pub(crate) fn new(name: &'static str, component: Vec<u8>, options: Options) -> Compiled {
        let compiled = pgraft_engine::precompile_with(&component, options).unwrap();
        Compiled { name, component, compiled }
    }

    pub(crate) fn code(&self) -> Code<'_> {
        let Compiled { name, component, compiled } = self;
        Code { name, component, compiled, compiled_sha256: Sha256::digest(compiled).into() }
    }

    pub(crate) fn sha256(&self) -> [u8; 32] {
        Sha256::digest(&self.component).into()
    }
}

/// The built-in modules and those for tests.
fn bundled_modules() -> impl Iterator<Item = &'static pgraft_bundle::Module> {
    let for_tests = ["counter", "counter-v1", "counter-narrow", "kv-next", "kv-failing-migration"];
    pgraft_bundle::modules().iter().chain(for_tests.map(pgraft_test_modules::test_module))
}

/// The components of all machines.
pub(crate) fn components() -> Vec<(&'static str, Vec<u8>)> {
    let mut components: Vec<_> =
        bundled_modules().map(|module| (module.name, module.component.to_vec())).collect();
    components.push(("probe", probe::component()));
    components
}

/// Compiles and loads all modules with these options.
pub(crate) fn modules_with(options: Options) -> Arc<LoadedModules> {
    let engine = Engine::new(&pgraft_engine::config(Place::Simulation, options)).unwrap();
    let modules: Vec<Compiled> = components()
        .into_iter()
        .map(|(name, component)| Compiled::new(name, component, options))
        .collect();
    let codes: Vec<Code<'_>> = modules.iter().map(Compiled::code).collect();
    Arc::new(LoadedModules::with_engine(engine, &codes).unwrap())
}

/// Loads all modules as the program does.
pub(crate) fn modules() -> Arc<LoadedModules> {
    let compiled = |module: &'static pgraft_bundle::Module| {
        let compiled = pgraft_test_modules::compiled(module.component).unwrap();
        Code::of(module.name, module.component, compiled)
    };
    let mut codes: Vec<Code<'_>> = bundled_modules().map(compiled).collect();
    let probe = Compiled::new("probe", probe::component(), Options::default());
    codes.push(probe.code());
    Arc::new(LoadedModules::new(Place::Simulation, &codes).unwrap())
}

/// The first state of every test.
pub(crate) fn bootstrap() -> Bootstrap {
    let components = components();
    let sha256 = |name: &str| -> [u8; 32] {
        let (_, component) = components.iter().find(|(other, _)| *other == name).unwrap();
        Sha256::digest(component).into()
    };
    let machine = |name: &&str| (name.to_string(), sha256(name), config(name));
    Bootstrap {
        conf: ConfState { voters: [node(1)].into(), ..ConfState::default() },
        machines: TEST_MACHINES.iter().map(machine).collect(),
        time_ms: 0,
    }
}

fn config(machine: &str) -> Vec<u8> {
    let member = pgraft_membership::Member {
        id: 1,
        name: "n1".to_owned(),
        address: "h1:5001".to_owned(),
        role: pgraft_membership::Role::Voter,
        incarnation: 0,
    };
    match machine {
        "membership" => pgraft_membership::Genesis { members: vec![member] }.encode(),
        _ => Vec::new(),
    }
}

pub(crate) fn node(id: u64) -> NodeId {
    NodeId::new(id).unwrap()
}

/// A state.db in its own folder, with its applier.
pub(crate) struct Node {
    folder: TempDir,
    modules: Arc<LoadedModules>,
    pub(crate) applier: Applier,
}

impl Node {
    pub(crate) fn new(modules: &Arc<LoadedModules>) -> Node {
        let mut node = Node::empty(modules);
        node.applier.bootstrap(&bootstrap()).unwrap();
        node
    }

    /// A node whose machines have a tenth of the fuel, so that commands that use all of it end
    /// sooner.
    pub(crate) fn with_little_fuel(modules: &Arc<LoadedModules>) -> Node {
        let mut node = Node::new(modules);
        let store = node.applier.store();
        store.begin().unwrap();
        for name in TEST_MACHINES {
            let key = rows::key(rows::MACHINE, &[name.as_bytes()]);
            let mut row = Registration::decode(&store.get(HOST, &key).unwrap().unwrap()).unwrap();
            row.limits.command_fuel /= 10;
            row.limits.entry_fuel /= 10;
            store.put(HOST, &key, &row.encode()).unwrap();
        }
        store.commit().unwrap();
        node.restarted()
    }

    pub(crate) fn empty(modules: &Arc<LoadedModules>) -> Node {
        let folder = TempDir::new().unwrap();
        let state = StateStore::open(&disk(&folder), 1).unwrap();
        let applier = Applier::open(Arc::clone(modules), state).unwrap();
        Node { folder, modules: Arc::clone(modules), applier }
    }

    /// Closes state.db and opens it again.
    pub(crate) fn restarted(self) -> Node {
        let Node { folder, modules, applier } = self;
        drop(applier);
        let state = StateStore::open(&disk(&folder), 1).unwrap();
        let applier = Applier::open(Arc::clone(&modules), state).unwrap();
        Node { folder, modules, applier }
    }

    pub(crate) fn querier(&self) -> Querier {
        let reader = StateReader::open(&disk(&self.folder), 1).unwrap();
        Querier::open(Arc::clone(&self.modules), reader).unwrap()
    }

    /// Applies an entry with these commands.
    pub(crate) fn entry(&mut self, time_ms: u64, commands: &[Command]) -> Applied {
        let entry = entry(self.applier.meta().applied.next(), time_ms, commands);
        self.apply(&[entry]).unwrap().remove(0)
    }

    pub(crate) fn apply(&mut self, batch: &[Committed]) -> Result<Vec<Applied>, Fault> {
        let applied = self.applier.apply(batch)?;
        self.applier.commit()?;
        Ok(applied)
    }

    /// The machine that can be woken first, and the time from which this is possible.
    pub(crate) fn next_wake(&self) -> Option<(String, u64)> {
        self.applier.wakes().into_iter().min_by_key(|(_, time_ms)| *time_ms)
    }

    /// Applies one command in its own entry, at time 0.
    pub(crate) fn command(&mut self, command: Command) -> Outcome {
        self.entry(0, &[command]).outcomes.remove(0)
    }

    /// Digest and size of each keyspace, the host's own first.
    pub(crate) fn digests(&mut self) -> Vec<(u128, u64)> {
        let ids = 0..=u32::try_from(TEST_MACHINES.len()).unwrap();
        let store = self.applier.store();
        store.verify_digests().unwrap();
        ids.map(|machine| (store.digest(machine), store.size(machine))).collect()
    }
}

fn disk(folder: &TempDir) -> Disk {
    Disk { dir: folder.path().to_owned(), vfs: None }
}

/// A committed entry with these commands.
pub(crate) fn entry(index: Index, time_ms: u64, commands: &[Command]) -> Committed {
    raw_entry(index, time_ms, commands.iter().map(Command::encode).collect())
}

pub(crate) fn raw_entry(index: Index, time_ms: u64, commands: Vec<Bytes>) -> Committed {
    // Any value will do, as long as it is equal on all replicas.
    let entropy = index.0.wrapping_mul(0x9e37_79b9_7f4a_7c15);
    committed(index, EntryKind::Normal, Body { time_ms, entropy, commands }.encode(), None)
}

/// The empty entry with which a new leader begins its term.
pub(crate) fn empty_entry(index: Index) -> Committed {
    committed(index, EntryKind::Normal, Bytes::new(), None)
}

pub(crate) fn conf_entry(index: Index, change: ConfChange) -> Committed {
    committed(index, EntryKind::ConfChange, Bytes::from_static(b"conf"), Some(change))
}

/// An entry of a newer program, which this one cannot decode.
pub(crate) fn unreadable_entry(index: Index) -> Committed {
    committed(index, EntryKind::Normal, Bytes::from_static(&[99; 40]), None)
}

fn committed(
    index: Index,
    kind: EntryKind,
    data: Bytes,
    conf_change: Option<ConfChange>,
) -> Committed {
    let entry = Entry { index, term: Term(1), kind, data };
    Committed { entry, conf_change, tickets: Vec::new() }
}

/// A command without a session.
pub(crate) fn to(machine: &str, payload: impl Into<Vec<u8>>) -> Command {
    in_session(machine, payload, 0, 0, 0)
}

pub(crate) fn in_session(
    machine: &str,
    payload: impl Into<Vec<u8>>,
    session: u64,
    seq: u64,
    acked_below: u64,
) -> Command {
    Command::Machine {
        machine: machine.to_owned(),
        principal: "test".to_owned(),
        session,
        seq,
        acked_below,
        payload: Bytes::from(payload.into()),
    }
}

/// Decodes the count in a reply of the counter.
pub(crate) fn count(outcome: &Outcome) -> u64 {
    let reply = outcome.as_ref().unwrap();
    u64::from_le_bytes(reply[..8].try_into().unwrap())
}

/// The host's code in a rejection.
pub(crate) fn code(outcome: &Outcome) -> Option<crate::HostCode> {
    outcome.as_ref().err().and_then(crate::Rejection::host_code)
}
