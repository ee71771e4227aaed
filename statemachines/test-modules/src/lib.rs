//! Modules for tests and simulations, and a function that compiles any module.
#![warn(missing_docs)]

use std::collections::BTreeMap;
use std::sync::{LazyLock, Mutex, PoisonError};

use pgraft_bundle::Module;

/// Name and component of every test module. They are files in the repository, because building them
/// takes minutes. `tests/released.rs` compares them with their sources.
static BUILT: [(&str, &[u8]); 5] = [
    ("counter", include_bytes!("../built/counter.wasm")),
    ("counter-v1", include_bytes!("../built/counter-v1.wasm")),
    ("counter-narrow", include_bytes!("../built/counter-narrow.wasm")),
    ("kv-next", include_bytes!("../built/kv-next.wasm")),
    ("kv-failing-migration", include_bytes!("../built/kv-failing-migration.wasm")),
];

/// A test module.
///
/// - "counter" has named counters. "counter-v1" has the first schema of its rows. "counter-narrow"
///   has another type of row but the same schema number, which is a mistake.
/// - "kv-next" and "kv-failing-migration" are later versions of "kv". The first migrates in several
///   steps, the migration of the second fails.
///
/// # Panics
/// If there is no test module of this name.
pub fn test_module(name: &str) -> &'static Module {
    static MODULES: LazyLock<Vec<Module>> = LazyLock::new(|| {
        BUILT.iter().map(|(name, component)| Module::new(name, component)).collect()
    });
    let found = MODULES.iter().find(|module| module.name == name);
    found.unwrap_or_else(|| panic!("there is no test module {name:?}"))
}

/// The editions of the module in the folder `ledger`. All describe their table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ledger {
    /// Rows have the fields paid, owed and state.
    First,
    /// The first two fields have changed places.
    Reordered,
    /// There is a third state.
    Wider,
    /// Schema 2, like all that follow. Moves one row in each step to another table.
    Converting,
    /// Its conversion violates its invariant.
    Damaging,
    /// Its conversion deletes all rows.
    Deleting,
    /// The same under the name of another machine.
    Foreign,
    /// It does not move the rows.
    Forgetful,
}

impl Ledger {
    /// The modules of all editions.
    pub fn all() -> &'static [Module] {
        static ALL: LazyLock<Vec<Module>> = LazyLock::new(|| {
            let built = include_bytes!("../built/ledger.wasm");
            let mark = built.windows(10).position(|part| part == b"edition: 0");
            let edition = |number: u8| {
                let component = built.to_vec().leak();
                component[mark.expect("the module has its mark") + 9] += number;
                Module::new("ledger", component)
            };
            (0..=Ledger::Forgetful as u8).map(edition).collect()
        });
        &ALL
    }

    /// The module of this edition.
    pub fn module(self) -> &'static Module {
        &Ledger::all()[self as usize]
    }
}

/// Compiles a component with the default options of pgraft-engine. Each process compiles a
/// component once and keeps the result.
///
/// # Errors
/// If it is not a valid component.
pub fn compiled(component: &[u8]) -> Result<&'static [u8], String> {
    type Results = BTreeMap<Vec<u8>, Result<&'static [u8], String>>;
    static RESULTS: Mutex<Results> = Mutex::new(BTreeMap::new());
    let mut results = RESULTS.lock().unwrap_or_else(PoisonError::into_inner);
    if let Some(known) = results.get(component) {
        return known.clone();
    }
    let result = pgraft_engine::precompile(component);
    let result = result.map(|code| &*code.leak()).map_err(|error| format!("{error:#}"));
    results.insert(component.to_vec(), result.clone());
    result
}
