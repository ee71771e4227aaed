//! The modules of the state machines. The nodes of a run execute them, and the judge uses them as
//! specifications.

use std::path::Path;
use std::sync::{Arc, OnceLock};

use pgraft_core::BuiltInModules as NodeModules;
pub use pgraft_host::is_built_in;
use pgraft_host::{Code, Fault, LoadedModules, Place, Sha256Bytes, Specification, hex};
use pgraft_hostile::Hostile;
use pgraft_judge::evidence::Evidence;
use pgraft_judge::history::{Genesis, Run};
use pgraft_judge::inputs::START_MS;
use pgraft_judge::machine_spec::Origin;
use pgraft_test_modules::Ledger;
use sha2::{Digest, Sha256};

use crate::workload::Custom;

/// The built-in state machine that clients use and that upgrades change.
pub const KV: &str = "kv";

/// The modules of pgraft-hostile that a run can install. The others use much more CPU time.
pub(crate) const HOSTILE: [&str; 6] = [
    "changes-the-cluster",
    "event-16-mb",
    "memory-at-once",
    "nan-bits",
    "output-100-mb",
    "overwrites-8-mb",
];

/// Selects built-in modules by their names, because compiling one takes time.
pub(crate) type IsNeeded<'a> = &'a dyn Fn(&str) -> bool;

/// The available modules, by name of the state machine.
#[derive(Clone)]
pub struct Modules {
    embedded: Arc<NodeModules>,
    /// The modules in `embedded` and those that a run can install. Loaded at the first use.
    library: Arc<OnceLock<Arc<LoadedModules>>>,
    /// What has run of the state machine that is not built in.
    pub(crate) evidence: Evidence,
}

impl Modules {
    /// The built-in modules.
    ///
    /// # Panics
    /// If the WASM engine cannot be created, for example because memory is exhausted.
    pub fn built_in() -> Modules {
        Modules::only(&|_| true)
    }

    pub(crate) fn only(is_needed: IsNeeded<'_>) -> Modules {
        Modules::of(&needed(is_needed)).expect("the engine can be made")
    }

    fn of(code: &[Code<'_>]) -> Result<Modules, Fault> {
        let embedded = NodeModules::new(Place::Simulation, code)?;
        Ok(Modules {
            embedded: Arc::new(embedded),
            library: Arc::default(),
            evidence: Evidence::default(),
        })
    }

    /// The built-in modules, and the state machine `name` from a file. The file contains a
    /// component, or a core module with the description of its interface.
    ///
    /// # Errors
    /// If the file cannot be read, is not a state machine, or has the name of a built-in one.
    pub(crate) fn with_file(
        name: &str,
        file: &Path,
        is_needed: IsNeeded<'_>,
    ) -> Result<Modules, String> {
        let shown = file.display();
        let guest = std::fs::read(file).map_err(|why| format!("{shown}: {why}"))?;
        let component =
            pgraft_engine::component(&guest).map_err(|why| format!("{shown}: {why:#}"))?;
        let compiled =
            pgraft_engine::precompile(&component).map_err(|why| format!("{shown}: {why:#}"))?;
        Modules::beside(needed(is_needed), Code::of(name, &component, &compiled))
            .map_err(|why| format!("{shown}: {why}"))
    }

    /// The built-in modules, and the state machine `name` from a component. `compiled` is the
    /// output of pgraft-engine for this component with default options.
    ///
    /// # Errors
    /// If it is not a state machine, or has the name of a built-in one.
    pub fn with(name: &str, component: &[u8], compiled: &[u8]) -> Result<Modules, String> {
        Modules::beside(built_in(), Code::of(name, component, compiled))
    }

    fn beside<'a>(mut code: Vec<Code<'a>>, own: Code<'a>) -> Result<Modules, String> {
        let name = own.name;
        if is_built_in(name) {
            return Err(format!("the machine {name} is built in; give it another name"));
        }
        code.push(own);
        Modules::of(&code).map_err(|why| why.to_string())
    }

    /// Sets the configuration and the time for `init` of the state machine that is not built in.
    pub(crate) fn configured(self, templates: &Custom) -> Modules {
        let mut embedded = self.embedded.fork();
        embedded.config = templates.config.clone().into();
        embedded.time_ms = START_MS;
        Modules { embedded: Arc::new(embedded), evidence: templates.evidence.clone(), ..self }
    }

    /// The modules in the form that nodes use.
    pub fn embedded(&self) -> &Arc<NodeModules> {
        &self.embedded
    }

    /// All modules that a run can use, including those that it installs.
    ///
    /// # Errors
    /// If a module cannot be loaded.
    pub fn library(&self) -> Result<Arc<LoadedModules>, String> {
        if let Some(library) = self.library.get() {
            return Ok(Arc::clone(library));
        }
        let library = with_installable(self.embedded.machines());
        let library = library.map_err(|fault| format!("modules to install: {fault}"))?;
        Ok(Arc::clone(self.library.get_or_init(|| Arc::new(library))))
    }

    /// The modules and configurations with which a run began, for a replay.
    ///
    /// # Errors
    /// If this program does not have exactly the same modules.
    pub fn origins(&self, run: &Run) -> Result<Vec<Origin>, String> {
        run.genesis.iter().map(|genesis| self.origin(run, genesis)).collect()
    }

    fn origin(&self, run: &Run, genesis: &Genesis) -> Result<Origin, String> {
        let Genesis { machine, number, config } = genesis;
        let recorded = run.machines.iter().find(|(name, _)| name == machine);
        let recorded = recorded.map_or("", |(_, sha256)| sha256.as_str());
        let own = self.embedded.names().find(|(name, _)| name == machine).map(|(_, sha256)| sha256);
        let earlier = pgraft_bundle::earlier().iter().find(|old| hex(&old.sha256) == recorded);
        if let Some(old) = earlier {
            let loaded = self.embedded.machines().load_built_in(&bundled(old));
            loaded.map_err(|fault| format!("module {machine}: {fault}"))?;
        }
        let known = own.filter(|own| hex(*own) == recorded).or(earlier.map(|old| &old.sha256));
        let Some(sha256) = known else {
            let own = own.map_or("none".to_owned(), |own| hex(own));
            let way = match is_built_in(machine) {
                true => format!(
                    "build pgraft-chaos from commit {} and judge the history with it",
                    run.commit
                ),
                false => "name its file with --machine".to_owned(),
            };
            return Err(format!(
                "the history was made with the module {machine} of sha256 {recorded}, this program \
                 carries {own}: {way}"
            ));
        };
        let module = Specification::new(self.embedded.machines(), machine, sha256)
            .map_err(|fault| format!("module {machine}: {fault}"))?;
        Ok(Origin { module, number: *number, config: config.clone(), sha256: *sha256 })
    }
}

/// The built-in modules with their code.
pub(crate) fn built_in() -> Vec<Code<'static>> {
    needed(&|_| true)
}

fn needed(is_needed: IsNeeded<'_>) -> Vec<Code<'static>> {
    pgraft_bundle::modules().iter().filter(|it| is_needed(it.name)).map(bundled).collect()
}

fn bundled(module: &'static pgraft_bundle::Module) -> Code<'static> {
    let compiled = pgraft_test_modules::compiled(module.component);
    Code::of(module.name, module.component, compiled.expect("a built-in module compiles"))
}

/// A module to which a run can upgrade [`KV`]. All variants give the same answers; they differ in
/// their bytes and in the schema of their rows. `clients::upgrades` installs them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Variant {
    /// The built-in module.
    First,
    /// The built-in module with different bytes.
    FirstAgain,
    /// A module with the next schema; the migration takes several steps.
    Next,
    /// The module `Next` with different bytes.
    NextAgain,
    /// A module with a later schema, whose migration fails before its end.
    FailingMigration,
}

impl Variant {
    /// All variants.
    pub const ALL: [Variant; 5] = [
        Variant::First,
        Variant::FirstAgain,
        Variant::Next,
        Variant::NextAgain,
        Variant::FailingMigration,
    ];

    /// The WASM component.
    pub fn component(self) -> &'static Arc<[u8]> {
        &all()[self as usize].0
    }

    /// The hash that identifies the module.
    pub fn sha256(self) -> &'static Sha256Bytes {
        &all()[self as usize].1
    }

    /// The variant with this hash.
    pub fn of(sha256: &Sha256Bytes) -> Option<Variant> {
        Variant::ALL.into_iter().find(|variant| variant.sha256() == sha256)
    }

    /// The variant with the same schema and different bytes.
    #[must_use]
    pub fn again(self) -> Variant {
        match self {
            Variant::First => Variant::FirstAgain,
            Variant::FirstAgain => Variant::First,
            Variant::Next => Variant::NextAgain,
            Variant::NextAgain => Variant::Next,
            Variant::FailingMigration => Variant::FailingMigration,
        }
    }

    /// Whether the rows have the next schema.
    pub fn is_next(self) -> bool {
        matches!(self, Variant::Next | Variant::NextAgain)
    }
}

/// The modules of another build of the program: a different module for [`KV`], and the same modules
/// for the others.
///
/// # Errors
/// If the WASM engine cannot be created.
pub(crate) fn other_build() -> Result<NodeModules, Fault> {
    let mut codes = built_in();
    for module in codes.iter_mut().filter(|module| module.name == KV) {
        *module = code(Variant::FirstAgain);
    }
    NodeModules::new(Place::Simulation, &codes)
}

/// The modules in `embedded`, all variants, the ledgers and the hostile modules.
///
/// # Errors
/// If a module cannot be loaded.
fn with_installable(embedded: &LoadedModules) -> Result<LoadedModules, Fault> {
    let library = embedded.fork();
    for variant in Variant::ALL {
        library.load(&code(variant))?;
    }
    for Hostile { name, bytes, .. } in hostile() {
        let compiled = pgraft_test_modules::compiled(bytes);
        library.load(&Code::of(name, bytes, compiled.expect("these modules compile")))?;
    }
    Ledger::all().iter().try_for_each(|module| library.load(&bundled(module)))?;
    Ok(library)
}

/// The modules of [`HOSTILE`].
pub(crate) fn hostile() -> &'static [Hostile] {
    static ALL: OnceLock<Vec<Hostile>> = OnceLock::new();
    ALL.get_or_init(|| {
        let modules = pgraft_hostile::running().into_iter();
        modules.filter(|module| HOSTILE.contains(&module.name)).collect()
    })
}

fn code(variant: Variant) -> Code<'static> {
    let component = variant.component();
    let compiled = pgraft_test_modules::compiled(component);
    Code::of(KV, component, compiled.expect("every variant compiles"))
}

fn all() -> &'static [(Arc<[u8]>, Sha256Bytes)] {
    static ALL: OnceLock<Vec<(Arc<[u8]>, Sha256Bytes)>> = OnceLock::new();
    ALL.get_or_init(|| {
        let first = pgraft_bundle::modules().iter().find(|module| module.name == KV);
        let first = first.expect("kv is built in").component;
        let next = pgraft_test_modules::test_module("kv-next").component;
        let failing = pgraft_test_modules::test_module("kv-failing-migration").component;
        let components =
            [first.to_vec(), labelled(first), next.to_vec(), labelled(next), failing.to_vec()];
        let identified = |component: Vec<u8>| {
            let sha256 = Sha256::digest(&component).into();
            (Arc::from(component), sha256)
        };
        components.into_iter().map(identified).collect()
    })
}

/// Adds a custom section without meaning to a component.
fn labelled(component: &[u8]) -> Vec<u8> {
    const LABEL: &[u8] = b"another build";
    // Section id of a custom section, length of its contents, length of its name.
    let head = [0, LABEL.len() as u8 + 1, LABEL.len() as u8];
    [component, &head, LABEL].concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn variants_are_five_modules() {
        for variant in Variant::ALL {
            assert_eq!(Variant::of(variant.sha256()), Some(variant));
            let again = variant.again();
            assert_eq!((again.is_next(), again.again()), (variant.is_next(), variant));
            pgraft_test_modules::compiled(variant.component()).unwrap();
        }
        assert_eq!(Variant::of(&[0; 32]), None);
    }

    #[test]
    fn every_hostile_module_is_there() {
        assert_eq!(hostile().len(), HOSTILE.len());
    }
}
