//! Checks that the keys of a machine are independent, if its manifest says `keyed`. The machine's
//! part of a replayed log is run again separately for each key, from genesis on. Every reply must
//! be the same as in the run with all keys. Linearizability is checked key by key only because of
//! this property.
//!
//! A command that names no key may touch any key. It is part of every run, and its own reply is not
//! compared. Wake-ups are also part of every run.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use pgraft_host::{Request, Specification, State};

use super::replayed_log::{Input, InputKind, MachineCommand, Origin, ReplayedLog, request};
use super::{Difference, reply};
use crate::history::Reply;

/// Counts what was compared.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Compared {
    /// Keys that commands and queries name.
    pub keys: usize,
    /// Replies to commands.
    pub commands: u64,
    /// Replies to queries.
    pub queries: u64,
}

/// A reply that depends on other keys, although the machine says that it is keyed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyDependency {
    /// The machine.
    pub machine: String,
    /// The key, as the module names it.
    pub key: Vec<u8>,
    /// Index of the command, or the index at which the query was answered.
    pub index: u64,
    /// The request.
    pub payload: Vec<u8>,
    /// Whether the request was a query.
    pub is_query: bool,
    /// The reply in the run with all keys.
    pub together: Reply,
    /// The reply in the run with only this key.
    pub alone: Reply,
}

impl fmt::Display for KeyDependency {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let KeyDependency { machine, key, index, payload, is_query, together, alone } = self;
        let what = if *is_query { "query" } else { "command" };
        write!(
            f,
            "{machine} calls itself keyed, but at index {index} the {what} \"{}\" of key \"{}\" \
             is answered {together:?} among all keys and {alone:?} among its own",
            String::from_utf8_lossy(payload),
            String::from_utf8_lossy(key)
        )
    }
}

/// The result of the check.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum KeyedCheck {
    /// The machine does not say that it is keyed.
    NotClaimed,
    /// All replies were equal.
    Independent(Compared),
    /// A reply depends on other keys.
    Dependent(Box<KeyDependency>),
    /// The check is not possible, for this reason.
    Impossible(&'static str),
}

/// Checks whether the keys of a machine are independent. `queries` contains the clients' queries,
/// each with the index at which it was answered.
///
/// # Errors
/// [`Difference::Engine`].
pub fn check(
    origin: &Origin,
    log: &ReplayedLog,
    queries: &[(u64, Vec<u8>)],
) -> Result<KeyedCheck, Difference> {
    let module = origin.module.clone().with_id(origin.number);
    let Some(machine) = log.machine(module.name()).filter(|_| module.manifest().keyed) else {
        return Ok(KeyedCheck::NotClaimed);
    };
    if log.has_changed(module.name()) {
        return Ok(KeyedCheck::Impossible("its module changed"));
    }
    if log.has_effects(module.name()) {
        let why = "it received outcomes of effects, or commands of other machines";
        return Ok(KeyedCheck::Impossible(why));
    }
    let mut keys = Keys { module: &module, known: BTreeMap::new() };
    let mut all: BTreeSet<Vec<u8>> = BTreeSet::new();
    for (command, _) in machine.inputs.iter().flat_map(commands) {
        all.extend(keys.of_command(&command.payload)?);
    }
    let mut asked: BTreeMap<Vec<u8>, Vec<(u64, &[u8])>> = BTreeMap::new();
    for (index, payload) in queries {
        if let Some(key) = module.query_key(payload)? {
            all.insert(key.clone());
            asked.entry(key).or_default().push((*index, payload));
        }
    }
    let mut compared = Compared { keys: all.len(), ..Compared::default() };
    for key in all {
        let mut queries = asked.remove(&key).unwrap_or_default();
        queries.sort_unstable();
        let initial = module
            .initial(&origin.config, log.entry_context(0).map_or(0, |context| context.time_ms))?;
        let mut run = Run { keys: &mut keys, key, state: initial, log, compared: &mut compared };
        if let Some(found) = run.run_all(&machine.inputs, &queries)? {
            return Ok(KeyedCheck::Dependent(Box::new(found)));
        }
    }
    Ok(KeyedCheck::Independent(compared))
}

/// Caches the key of each payload.
struct Keys<'a> {
    module: &'a Specification,
    known: BTreeMap<Vec<u8>, Option<Vec<u8>>>,
}

impl Keys<'_> {
    fn of_command(&mut self, payload: &[u8]) -> Result<Option<Vec<u8>>, Difference> {
        if let Some(known) = self.known.get(payload) {
            return Ok(known.clone());
        }
        let key = self.module.command_key(payload)?;
        self.known.insert(payload.to_vec(), key.clone());
        Ok(key)
    }
}

/// The run of one key.
struct Run<'a, 'b> {
    keys: &'b mut Keys<'a>,
    key: Vec<u8>,
    state: State,
    log: &'b ReplayedLog,
    compared: &'b mut Compared,
}

impl Run<'_, '_> {
    /// Runs all inputs and queries. Returns the first reply that differs.
    fn run_all(
        &mut self,
        inputs: &[Input],
        queries: &[(u64, &[u8])],
    ) -> Result<Option<KeyDependency>, Difference> {
        let mut queries = queries.iter().peekable();
        for input in inputs {
            while let Some((index, payload)) =
                queries.next_if(|(index, _)| *index < input.context.index.0)
            {
                if let Some(found) = self.query(*index, payload)? {
                    return Ok(Some(found));
                }
            }
            if let Some(found) = self.apply(input)? {
                return Ok(Some(found));
            }
        }
        for (index, payload) in queries {
            if let Some(found) = self.query(*index, payload)? {
                return Ok(Some(found));
            }
        }
        Ok(None)
    }

    fn query(&mut self, index: u64, payload: &[u8]) -> Result<Option<KeyDependency>, Difference> {
        let machine = self.keys.module.name();
        let Some(together) = self.log.query(machine, index, payload)? else { return Ok(None) };
        let Some(context) = self.log.entry_context(index) else { return Ok(None) };
        let alone = reply(&self.keys.module.query(&self.state, context, payload)?);
        self.compared.queries += 1;
        Ok(self.compare(index, payload, (together, alone), true))
    }

    fn apply(&mut self, input: &Input) -> Result<Option<KeyDependency>, Difference> {
        let module = self.keys.module;
        let mut own = Vec::new();
        match &input.kind {
            InputKind::Wake => {
                self.state = module.wake(&self.state, &input.context)?.state;
                return Ok(None);
            }
            InputKind::Commands(all) => {
                for (command, together) in all {
                    let key = self.keys.of_command(&command.payload)?;
                    let is_mine = key.as_deref() == Some(&self.key);
                    if is_mine || key.is_none() {
                        own.push((command, together, is_mine));
                    }
                }
            }
        }
        if own.is_empty() {
            return Ok(None);
        }
        let requests: Vec<Request<'_>> = own.iter().map(|(command, ..)| request(command)).collect();
        let transition = module.apply_all(&self.state, &input.context, &requests)?;
        self.state = transition.state;
        for ((command, together, is_mine), outcome) in own.into_iter().zip(&transition.outcomes) {
            if is_mine {
                self.compared.commands += 1;
                let replies = (together.clone(), reply(outcome));
                let found = self.compare(input.context.index.0, &command.payload, replies, false);
                if found.is_some() {
                    return Ok(found);
                }
            }
        }
        Ok(None)
    }

    fn compare(
        &self,
        index: u64,
        payload: &[u8],
        (together, alone): (Reply, Reply),
        is_query: bool,
    ) -> Option<KeyDependency> {
        let (machine, key) = (self.keys.module.name().to_owned(), self.key.clone());
        let payload = payload.to_vec();
        (together != alone).then_some(KeyDependency {
            machine,
            key,
            index,
            payload,
            is_query,
            together,
            alone,
        })
    }
}

fn commands(input: &Input) -> &[(MachineCommand, Reply)] {
    match &input.kind {
        InputKind::Commands(all) => all,
        InputKind::Wake => &[],
    }
}
