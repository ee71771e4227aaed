//! The WebAssembly engine and the modules loaded into it. The applier and all queriers share them.
//!
//! Compiled code is native code. It is loaded only if `pgraft-compile` has just produced it, or
//! from the local cache. Code from a peer, the log or a client is never loaded.

pub(crate) mod cache;

use std::collections::BTreeMap;
use std::sync::{Arc, PoisonError, RwLock};

use pgraft_engine::{PACKAGE, Place, VERSION, check_supported, unversioned_name};
use pgraft_layout::Layout;
use pgraft_replica::Index;
use sha2::{Digest, Sha256};
use wasmtime::Engine;
use wasmtime::component::{Component, ComponentExportIndex};

use crate::fault::Fault;
use crate::guest::call::{Call, CallRights};
use crate::guest::imports::linker;
use crate::guest::interface::Manifest;
use crate::guest::module::{Export, Module};
use crate::guest::{self, CallError};
use crate::limits::{Limits, QUERY_FUEL};
use crate::tables::Tables;

/// A module and its compiled code, from `pgraft-compile` or from the cache.
#[derive(Clone, Copy, Debug)]
pub struct Code<'a> {
    /// Name of the module, for messages.
    pub name: &'a str,
    /// The WebAssembly component. Its SHA-256 identifies the module.
    pub component: &'a [u8],
    /// `component`, compiled by pgraft-engine.
    pub compiled: &'a [u8],
    /// SHA-256 of `compiled`. It must come from a trusted source.
    pub compiled_sha256: [u8; 32],
}

impl<'a> Code<'a> {
    /// For code that was just compiled. The hash is computed here, so the code must be trusted.
    pub fn of(name: &'a str, component: &'a [u8], compiled: &'a [u8]) -> Code<'a> {
        Code { name, component, compiled, compiled_sha256: Sha256::digest(compiled).into() }
    }
}

/// The WebAssembly engine and its loaded modules.
pub struct LoadedModules {
    engine: Engine,
    modules: RwLock<BTreeMap<[u8; 32], Arc<Module>>>,
    /// Counts the instances of `guest/spare.rs` in the engine's pool.
    pub(crate) spare_holders: Arc<()>,
}

impl LoadedModules {
    /// Creates an engine for `place` and loads `modules`.
    ///
    /// # Errors
    /// When the engine cannot be created, or as for [`LoadedModules::load`].
    pub fn new(place: Place, modules: &[Code<'_>]) -> Result<LoadedModules, Fault> {
        let engine = pgraft_engine::engine(place).map_err(|error| Fault::Engine {
            doing: "set up the engine",
            machine: "(any)".to_owned(),
            index: Index::ZERO,
            why: format!("{error:#}"),
        })?;
        LoadedModules::with_engine(engine, modules)
    }

    /// Like [`LoadedModules::new`], but with an existing engine. Tests use this to compare engine
    /// options.
    ///
    /// # Errors
    /// Same as [`LoadedModules::load`].
    pub fn with_engine(engine: Engine, modules: &[Code<'_>]) -> Result<LoadedModules, Fault> {
        let loaded =
            LoadedModules { engine, modules: RwLock::default(), spare_holders: Arc::default() };
        for code in modules {
            loaded.load_built_in(code)?;
        }
        Ok(loaded)
    }

    /// Copies the list of modules for another node in this process. Both use the same engine.
    /// Modules that are loaded later are not shared.
    #[must_use]
    pub fn fork(&self) -> LoadedModules {
        let modules = self.modules.read().unwrap_or_else(PoisonError::into_inner).clone();
        let spare_holders = Arc::clone(&self.spare_holders);
        LoadedModules { engine: self.engine.clone(), modules: RwLock::new(modules), spare_holders }
    }

    /// Loads a compiled module. This takes a fraction of a millisecond and needs no compiler.
    ///
    /// # Errors
    /// [`Fault::Module`] if the module imports anything outside `pgraft:machine/*`, lacks an
    /// export, or cannot describe itself. [`Fault::Code`] if the code does not match its hash or
    /// was compiled for another engine. Other faults if the engine fails.
    pub fn load(&self, code: &Code<'_>) -> Result<(), Fault> {
        self.add(code, None)
    }

    /// Like [`LoadedModules::load`], for a module that is built into the program. Keeps its bytes,
    /// because the first state of a cluster contains them.
    ///
    /// # Errors
    /// Same as [`LoadedModules::load`].
    pub fn load_built_in(&self, code: &Code<'_>) -> Result<(), Fault> {
        self.add(code, Some(code.component.into()))
    }

    fn add(&self, code: &Code<'_>, kept: Option<Arc<[u8]>>) -> Result<(), Fault> {
        if <[u8; 32]>::from(Sha256::digest(code.compiled)) != code.compiled_sha256 {
            return Err(unusable(code.name, "it is damaged: its hash differs"));
        }
        let component = deserialize(&self.engine, code.compiled)
            .map_err(|error| unusable(code.name, format!("{error:#}")))?;
        let mut module = link(&self.engine, code.name, &component)?;
        module.component = kept;
        let identity = Sha256::digest(code.component).into();
        let mut modules = self.modules.write().unwrap_or_else(PoisonError::into_inner);
        modules.insert(identity, Arc::new(module));
        Ok(())
    }

    /// The manifest of a loaded module.
    pub fn manifest(&self, sha256: &[u8; 32]) -> Option<Manifest> {
        self.module(sha256).map(|module| module.manifest.clone())
    }

    /// The description of the tables of a loaded module, if it has a valid one.
    pub fn layout(&self, sha256: &[u8; 32]) -> Option<Arc<Layout>> {
        self.module(sha256)?.layout().cloned()
    }

    /// The bytes of a module that came with the program.
    pub(crate) fn component(&self, sha256: &[u8; 32]) -> Option<Arc<[u8]>> {
        self.module(sha256)?.component.clone()
    }

    /// Whether a module is loaded.
    pub fn has(&self, sha256: &[u8; 32]) -> bool {
        self.module(sha256).is_some()
    }

    pub(crate) fn module(&self, sha256: &[u8; 32]) -> Option<Arc<Module>> {
        self.modules.read().unwrap_or_else(PoisonError::into_inner).get(sha256).cloned()
    }

    /// The module that `machine` runs.
    pub(crate) fn for_machine(
        &self,
        machine: &str,
        sha256: &[u8; 32],
    ) -> Result<Arc<Module>, Fault> {
        let (machine, sha256) = (machine.to_owned(), *sha256);
        self.module(&sha256).ok_or(Fault::MissingModule { machine, sha256, index: Index::ZERO })
    }
}

impl std::fmt::Debug for LoadedModules {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let modules = self.modules.read().unwrap_or_else(PoisonError::into_inner);
        f.debug_struct("LoadedModules").field("modules", &modules.len()).finish_non_exhaustive()
    }
}

/// Finds the exports of a component and reads its manifest.
fn link(engine: &Engine, name: &str, component: &Component) -> Result<Module, Fault> {
    let kind = component.component_type();
    for (import, _) in kind.imports(engine) {
        check_supported(import).map_err(|why| refused(name, format!("it imports {why}")))?;
    }
    let linked = linker(engine)
        .and_then(|linker| linker.instantiate_pre(component))
        .map_err(|error| refused(name, format!("{error:#}")))?;
    let missing = |what: String| refused(name, format!("it does not export {what}"));
    let guest = exported(engine, name, component, "guest")?
        .ok_or_else(|| missing(format!("{PACKAGE}guest@{VERSION}")))?;
    let verification = exported(engine, name, component, "verification")?;
    let mut exports = Vec::new();
    for (interface, functions) in
        [(Some(guest), &Export::GUEST[..]), (verification, &Export::VERIFICATION)]
    {
        let Some(interface) = interface else { continue };
        for (_, export) in functions {
            let index = component.get_export_index(Some(&interface), export);
            exports.push(index.ok_or_else(|| missing((*export).to_owned()))?);
        }
    }
    let mut module = Module::new(linked, exports);
    module.manifest = describe(&module, name)?;
    if module.manifest.keyed && !module.verifies() {
        let why = "its manifest says keyed, but it does not export the interface verification";
        return Err(refused(name, why));
    }
    let layout = exported(engine, name, component, "layout").ok().flatten();
    module.tables = layout.and_then(|layout| component.get_export_index(Some(&layout), "tables"));
    if module.tables.is_some() {
        let call = Call::new(Tables::Nothing, CallRights::new(u32::MAX, name, Limits::DEFAULT), 1);
        let layout = match CallError::split(guest::tables(&module, call, QUERY_FUEL).1)? {
            Ok(text) if text.is_empty() => Ok(None),
            Ok(text) => Layout::parse(&text).map(|layout| Some(Arc::new(layout))),
            Err(why) => Err(why.message),
        };
        module.layout = layout.map_err(|why| format!("the tables cannot be described: {why}"));
    }
    tracing::debug!(name, manifest = ?module.manifest, "loaded");
    Ok(module)
}

/// Creates an instance and reads the manifest, so that a module that cannot run is refused when it
/// is loaded.
fn describe(module: &Module, name: &str) -> Result<Manifest, Fault> {
    let rights = CallRights::new(u32::MAX, name, Limits::DEFAULT);
    let fuel = rights.limits.command_fuel;
    let call = Call::new(Tables::Nothing, rights.clone(), 1);
    let (_, checked) = guest::check_instantiation(module, call);
    match checked {
        Ok(Ok(())) => {}
        Ok(Err(why)) => return Err(refused(name, why)),
        Err(error) => return Err(module_fault(name, "no instance of it can be made", error)),
    }
    let (_, described) = guest::describe(module, Call::new(Tables::Nothing, rights, 1), fuel);
    described.map_err(|error| module_fault(name, "it cannot describe itself", error))
}

#[expect(unsafe_code, reason = "compiled code cannot be checked, only its hash")]
fn deserialize(engine: &Engine, compiled: &[u8]) -> wasmtime::Result<Component> {
    // SAFETY: the caller compared the SHA-256 of `compiled` with the hash that was taken right
    // after pgraft-engine had compiled it, so wasmtime made these bytes. wasmtime itself refuses
    // code of another version or configuration.
    unsafe { Component::deserialize(engine, compiled) }
}

/// Finds an exported interface by its name without package and version. The version must be one
/// that this host supports.
fn exported(
    engine: &Engine,
    name: &str,
    component: &Component,
    interface: &str,
) -> Result<Option<ComponentExportIndex>, Fault> {
    let kind = component.component_type();
    let mut exports = kind.exports(engine).map(|(export, _)| export);
    let Some(export) = exports.find(|export| unversioned_name(export) == interface) else {
        return Ok(None);
    };
    check_supported(export).map_err(|why| refused(name, format!("it exports {why}")))?;
    Ok(component.get_export_index(None, export))
}

/// Converts a failed call into a fault. The module is refused only if the call fails on every
/// replica.
fn module_fault(name: &str, what: &str, error: CallError) -> Fault {
    match error {
        CallError::Fault(fault) => fault,
        CallError::Rejected(why) => refused(name, format!("{what}: {why}")),
    }
}

fn unusable(name: &str, why: impl Into<String>) -> Fault {
    Fault::Code { name: name.to_owned(), why: why.into() }
}

fn refused(name: &str, why: impl Into<String>) -> Fault {
    Fault::Module { name: name.to_owned(), why: why.into() }
}
