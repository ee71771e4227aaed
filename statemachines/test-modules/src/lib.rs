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
