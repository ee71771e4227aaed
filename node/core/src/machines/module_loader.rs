//! Loads modules. Their compiled code is cached on disk for the next start.
//!
//! The bytes of a module that is not built into the program are rows of state.db. The module is
//! compiled on every voter before a command that uses it is proposed, so the applier does not wait
//! for the compiler. A node that was down at that time compiles the module when it applies the
//! command; only that node waits.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use pgraft_bundle::Module;
use pgraft_host::{
    CachedCode, Code, CodeCache, Fault, LoadedModules, Place, Querier, Sha256Bytes, hex,
};
use pgraft_store::{Disk, StateReader};
use tokio::sync::oneshot;

use crate::chain;
use crate::environment::Environment;
use crate::machines::BuiltInModules;
use crate::machines::compiler::{CompileError, Priority};

/// Loads the modules that are built into the program. The first start in a data directory compiles
/// them, later ones find the code there.
pub(crate) async fn load_built_in(
    env: &dyn Environment,
    dir: &Path,
) -> Result<BuiltInModules, String> {
    let cache = env.code_cache(dir);
    let machines = LoadedModules::new(Place::PostgreSql, &[]).map_err(|fault| chain(&fault))?;
    for module in pgraft_bundle::modules() {
        load_bundled(env, cache.as_ref(), &machines, module).await?;
    }
    let names = pgraft_bundle::modules().iter();
    let names = names.map(|module| (module.name.to_owned(), module.sha256)).collect();
    Ok(BuiltInModules { machines: Arc::new(machines), names, config: Vec::new(), time_ms: 0 })
}

async fn load_bundled(
    env: &dyn Environment,
    cache: Option<&CodeCache>,
    machines: &LoadedModules,
    Module { name, component, sha256 }: &Module,
) -> Result<(), String> {
    let load = |code: &CachedCode| machines.load_built_in(&code.code(name, component));
    if load_cached(cache, sha256, load) {
        return Ok(());
    }
    let code = env.compile((*component).into(), Priority::Urgent).await;
    let code = code.map_err(|why| format!("compile {name}: {why}"))?;
    machines.load_built_in(&Code::of(name, component, &code)).map_err(|fault| chain(&fault))?;
    store(cache, sha256, &code);
    Ok(())
}

/// Compiles and loads the modules that are not built into the program.
pub(crate) struct ModuleLoader {
    env: Arc<dyn Environment>,
    machines: Arc<LoadedModules>,
    disk: Disk,
    cache: Option<CodeCache>,
    /// Held while a module is compiled: a module is compiled only once, and only one at a time,
    /// because the server has other work to do. Each [`Priority`] has its own lock, so that the
    /// applier does not wait for a compiler in the background.
    compiling: [tokio::sync::Mutex<()>; 2],
    /// Held while the cache is written.
    storing: Mutex<()>,
    /// Modules that cannot run on this node, with the reason, so that they are not compiled again
    /// for each request. Kept on this node only: another node may be able to run the module.
    refused: Mutex<BTreeMap<Sha256Bytes, String>>,
}

/// Whether a node can run a module.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Readiness {
    /// The module is loaded.
    Ready,
    /// The state does not contain all bytes of the module yet.
    NotHere,
    /// The module cannot run on this node, for this reason.
    Refused(String),
    /// This node failed to load the module, for this reason. Another attempt may succeed.
    Failed(String),
}

impl ModuleLoader {
    pub(crate) fn new(
        env: &Arc<dyn Environment>,
        machines: &Arc<LoadedModules>,
        disk: &Disk,
        dir: &Path,
    ) -> ModuleLoader {
        ModuleLoader {
            env: Arc::clone(env),
            machines: Arc::clone(machines),
            disk: disk.clone(),
            cache: env.code_cache(dir),
            compiling: Default::default(),
            storing: Mutex::default(),
            refused: Mutex::default(),
        }
    }

    pub(crate) fn machines(&self) -> &Arc<LoadedModules> {
        &self.machines
    }

    /// Loads a module of a genesis, if an earlier release has created clusters with it.
    pub(crate) async fn load_earlier(&self, sha256: &Sha256Bytes) -> Result<(), String> {
        let module = pgraft_bundle::earlier().iter().find(|module| module.sha256 == *sha256);
        let Some(module) = module else { return Ok(()) };
        load_bundled(&*self.env, self.cache.as_ref(), &self.machines, module).await
    }

    /// Does the same as [`ModuleLoader::prepare`] on a new thread: the module's start function may
    /// need a large stack, and hashing and writing the compiled code takes time.
    pub(crate) async fn prepare_on_thread(
        self: &Arc<ModuleLoader>,
        sha256: Sha256Bytes,
        generation: u64,
    ) -> Readiness {
        if self.machines.has(&sha256) {
            return Readiness::Ready;
        }
        // A new cluster under `pgraft run` has no primary until this module runs.
        let is_needed = sha256 == pgraft_bundle::failover().sha256;
        let priority = if is_needed { Priority::Urgent } else { Priority::Background };
        let (reply, readiness) = oneshot::channel();
        let loader = Arc::clone(self);
        let work = async move {
            let _gone = reply.send(loader.prepare(&sha256, generation, priority).await);
        };
        match self.env.start("prepare", Box::pin(work)) {
            Ok(()) => readiness.await.unwrap_or_else(|_died| {
                Readiness::Failed("the thread that loads modules panicked".to_owned())
            }),
            Err(error) => Readiness::Failed(format!("start a thread: {error}")),
        }
    }

    /// Makes a module ready to run. Its bytes are read from the committed state of `generation`.
    pub(crate) async fn prepare(
        &self,
        sha256: &Sha256Bytes,
        generation: u64,
        priority: Priority,
    ) -> Readiness {
        if self.machines.has(sha256) {
            return Readiness::Ready;
        }
        let component = match self.staged(sha256, generation) {
            Ok(Some(component)) => component,
            Ok(None) => return Readiness::NotHere,
            Err(fault) => return Readiness::Failed(chain(&fault)),
        };
        match self.provide(sha256, component, priority).await {
            Ok(()) => Readiness::Ready,
            Err(CompileError::Refused(why)) => Readiness::Refused(why),
            Err(CompileError::Failed(why)) => Readiness::Failed(why),
        }
    }

    /// Reads the bytes of a module from the committed state.
    fn staged(&self, sha256: &Sha256Bytes, generation: u64) -> Result<Option<Vec<u8>>, Fault> {
        let reader = StateReader::open(&self.disk, generation)?;
        Querier::open(Arc::clone(&self.machines), reader)?.component(sha256)
    }

    /// Loads a module from its bytes. Uses the cached compiled code if there is any.
    ///
    /// # Errors
    /// [`CompileError`]. A module that is refused stays refused until the next start.
    pub(crate) async fn provide(
        &self,
        sha256: &Sha256Bytes,
        component: Vec<u8>,
        priority: Priority,
    ) -> Result<(), CompileError> {
        let _one_at_a_time = self.compiling[priority as usize].lock().await;
        if self.machines.has(sha256) {
            return Ok(());
        }
        let name = short(sha256);
        let load = |code: &CachedCode| self.machines.load(&code.code(&name, &component));
        if load_cached(self.cache.as_ref(), sha256, load) {
            return Ok(());
        }
        if let Some(why) = self.refused().get(sha256) {
            return Err(CompileError::Refused(why.clone()));
        }
        let component: Arc<[u8]> = component.into();
        let compiled = self.env.compile(Arc::clone(&component), priority).await;
        let loaded = compiled.and_then(|compiled| {
            let _one_writer = self.storing.lock().unwrap_or_else(PoisonError::into_inner);
            store(self.cache.as_ref(), sha256, &compiled);
            let code = Code::of(&name, &component, &compiled);
            self.machines.load(&code).map_err(|fault| match fault {
                Fault::Module { .. } => CompileError::Refused(chain(&fault)),
                here => CompileError::Failed(chain(&here)),
            })
        });
        if let Err(why) = &loaded {
            tracing::warn!(module = name, %why, "module not compiled");
        }
        if let Err(CompileError::Refused(why)) = &loaded {
            self.refused().insert(*sha256, why.clone());
        }
        loaded
    }

    fn refused(&self) -> MutexGuard<'_, BTreeMap<Sha256Bytes, String>> {
        self.refused.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Calls `load` with the cached compiled code of a module. Returns whether the module was loaded.
fn load_cached(
    cache: Option<&CodeCache>,
    sha256: &Sha256Bytes,
    load: impl FnOnce(&CachedCode) -> Result<(), Fault>,
) -> bool {
    let Some(cache) = cache else { return false };
    let loaded = match cache.find(sha256) {
        Ok(Some(code)) => load(&code).map_err(|fault| chain(&fault)),
        Ok(None) => return false,
        Err(error) => Err(chain(&error)),
    };
    if let Err(why) = &loaded {
        let module = short(sha256);
        tracing::warn!(
            module,
            why,
            "cached compiled code cannot be used; compiling the module again"
        );
    }
    loaded.is_ok()
}

/// Writes compiled code to the cache. If this fails, only the next start is slower.
fn store(cache: Option<&CodeCache>, sha256: &Sha256Bytes, compiled: &[u8]) {
    if let Some(Err(error)) = cache.map(|cache| cache.keep(sha256, compiled)) {
        tracing::warn!(error = chain(&error), "compiled code is not kept");
    }
}

/// A module's name in messages: the first six bytes of its hash, in hexadecimal.
pub(crate) fn short(sha256: &Sha256Bytes) -> String {
    hex(&sha256[..6])
}

#[cfg(test)]
mod tests;
