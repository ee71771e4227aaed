//! The subject of a check: a machine, the commands of its clients, an invariant, and possibly a
//! planted bug.

use std::fmt;
use std::sync::Arc;

use pgraft_host::{EntryContext, Fault, LoadedModules, Place, Specification, State};
use pgraft_judge::evidence::Evidence;
use pgraft_judge::inputs::START_MS;

use crate::machine::hosts::{Hosts, PlantedBug};
use crate::machine::module::Module;

/// The default for the maximum number of wake-ups in one log.
pub(crate) const WAKES: u8 = 3;

/// Checks a state of a machine and describes the error, if any.
pub type StateCheck = fn(&Specification, &State, &EntryContext) -> Result<(), String>;

/// A condition that must hold in every state of a machine.
#[derive(Clone)]
pub enum Invariant {
    /// No condition.
    None,
    /// The machine must answer this query.
    Query {
        /// The query, encoded for the machine.
        query: Vec<u8>,
        /// The required answer. `None` accepts any answer except a rejection.
        expected: Option<Vec<u8>>,
    },
    /// A function that checks the state.
    Check(StateCheck),
}

/// A machine to check.
#[derive(Clone)]
pub struct Subject {
    pub(crate) function: Specification,
    pub(crate) initial: State,
    /// The commands of each client.
    pub(crate) clients: Vec<Vec<Vec<u8>>>,
    pub(crate) invariant: Invariant,
    /// Maximum number of repeated commands in one log.
    pub(crate) repeats: u8,
    /// Maximum number of wake-ups in one log.
    pub(crate) wakes: u8,
    pub(crate) evidence: Evidence,
    /// The kind in `evidence` of each command, client after client.
    pub(crate) kinds: Vec<usize>,
    pub(crate) bug: PlantedBug,
    /// If `None`, only the function is checked.
    pub(crate) hosts: Option<Arc<Hosts>>,
}

impl Subject {
    /// A machine and its clients. `config` is the initial configuration.
    ///
    /// # Errors
    /// If the module cannot be used, or the machine rejects its configuration.
    pub fn new(
        module: &Module,
        config: &[u8],
        clients: Vec<Vec<Vec<u8>>>,
    ) -> Result<Subject, Fault> {
        let machines = Arc::new(LoadedModules::new(Place::Simulation, &[module.code()])?);
        let function = Specification::new(&machines, &module.name, &module.sha256)?;
        let initial = function.initial(config, START_MS)?;
        let hosts = Some(Arc::new(Hosts::new(machines, module, config)?));
        let (invariant, bug) = (Invariant::None, PlantedBug::None);
        let name = |it: &Vec<u8>| Some(String::from_utf8_lossy(it).replace(char::is_control, "?"));
        let evidence = Evidence::new(clients.iter().flatten().map(name));
        let kinds = (0..clients.iter().flatten().count()).collect();
        Ok(Subject {
            function,
            initial,
            clients,
            invariant,
            repeats: 1,
            wakes: WAKES,
            evidence,
            kinds,
            bug,
            hosts,
        })
    }

    /// Notes what runs in `evidence`. `kinds` has the kind of each command, client after client.
    #[must_use]
    pub fn with_evidence(self, evidence: Evidence, kinds: Vec<usize>) -> Subject {
        Subject { evidence, kinds, ..self }
    }

    /// Sets the invariant.
    #[must_use]
    pub fn with_invariant(self, invariant: Invariant) -> Subject {
        Subject { invariant, ..self }
    }

    /// Sets the maximum number of repeated commands in one log.
    #[must_use]
    pub fn repeating(self, repeats: u8) -> Subject {
        Subject { repeats, ..self }
    }

    /// Removes the hosts: only invariants and batches are checked, which is much faster.
    #[must_use]
    pub fn without_hosts(self) -> Subject {
        Subject { hosts: None, ..self }
    }

    /// Plants a bug.
    #[must_use]
    pub fn with_bug(self, bug: PlantedBug) -> Subject {
        Subject { bug, ..self }
    }

    /// Checks a state with the module's own `invariant` function and with the invariant of this
    /// subject. Returns a description of the error, if any.
    pub(crate) fn find_violation(&self, state: &State, context: &EntryContext) -> Option<String> {
        match self.function.invariant(state, context) {
            Ok(None | Some(Ok(()))) => {}
            Ok(Some(Err(message))) => return Some(message),
            Err(fault) => return Some(fault.to_string()),
        }
        match &self.invariant {
            Invariant::None => None,
            Invariant::Query { query, expected } => {
                match self.function.query(state, context, query) {
                    Ok(Ok(answer)) => match expected {
                        Some(expected) if *expected != answer => {
                            Some(format!("it answers {answer:02x?} and not {expected:02x?}"))
                        }
                        _ => None,
                    },
                    Ok(Err(rejection)) => Some(format!("the query is rejected: {rejection}")),
                    Err(fault) => Some(fault.to_string()),
                }
            }
            Invariant::Check(check) => check(&self.function, state, context).err(),
        }
    }
}

impl fmt::Debug for Subject {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let commands: Vec<usize> = self.clients.iter().map(Vec::len).collect();
        write!(f, "{:?}, commands {commands:?}, {:?}", self.function, self.bug)
    }
}
