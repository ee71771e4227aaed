//! Tests for modules that cannot be loaded. Unusable compiled code and a failed compiler are
//! problems of this node, and it tries again. A module that the compiler refuses is not compiled
//! again.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use pgraft_host::{CodeCache, LoadedModules, Place};
use pgraft_store::Disk;
use pgraft_transport::AnyNet;
use tempfile::TempDir;

use super::{ModuleLoader, load_built_in};
use crate::environment::{Compiling, Environment, Work};
use crate::machines::compiler::{CompileError, Priority};

/// An [`Environment`] whose compiler always returns the same result.
struct Answers {
    /// `None`: the real result.
    compiled: Option<Result<Vec<u8>, CompileError>>,
    calls: AtomicU32,
}

impl Environment for Answers {
    fn peers(&self) -> AnyNet {
        unreachable!("nobody talks")
    }

    fn clients(&self) -> (AnyNet, String) {
        unreachable!("nobody talks")
    }

    fn wall_ms(&self) -> u64 {
        unreachable!("nobody asks the time")
    }

    fn boottime_ns(&self) -> u64 {
        unreachable!("nobody asks the time")
    }

    fn random(&self) -> Result<u64, String> {
        unreachable!("nothing is left to chance")
    }

    fn start(&self, _name: &str, _work: Work) -> io::Result<()> {
        unreachable!("no worker is needed")
    }

    fn compile(&self, component: Arc<[u8]>, priority: Priority) -> Compiling {
        assert_eq!(priority, Priority::Urgent, "the node waits for these modules");
        self.calls.fetch_add(1, Ordering::Relaxed);
        let compiled = self.compiled.clone().unwrap_or_else(|| {
            let compiled = pgraft_test_modules::compiled(&component).map(<[u8]>::to_vec);
            compiled.map_err(CompileError::Refused)
        });
        Box::pin(async { compiled })
    }

    fn code_cache(&self, dir: &Path) -> Option<CodeCache> {
        Some(CodeCache::new(&dir.join("code")))
    }
}

/// Tries to load the module twice. Returns both results, and how often the compiler was called.
async fn twice(compiled: Result<Vec<u8>, CompileError>) -> ([Result<(), CompileError>; 2], u32) {
    let folder = TempDir::new().unwrap();
    let answers = Arc::new(Answers { compiled: Some(compiled), calls: AtomicU32::new(0) });
    let env: Arc<dyn Environment> = answers.clone();
    let machines = Arc::new(LoadedModules::new(Place::Simulation, &[]).unwrap());
    let loader = ModuleLoader::new(&env, &machines, &Disk::new(folder.path()), folder.path());
    // A module in the background must not delay one that the node waits for.
    let _busy = loader.compiling[Priority::Background as usize].lock().await;
    let mut results = Vec::new();
    for _ in 0..2 {
        results.push(loader.provide(&[7; 32], b"a component".to_vec(), Priority::Urgent).await);
    }
    assert!(!machines.has(&[7; 32]));
    (results.try_into().unwrap(), answers.calls.load(Ordering::Relaxed))
}

#[tokio::test]
async fn code_that_this_engine_does_not_take_is_this_nodes_fault_and_made_again() {
    let (results, calls) = twice(Ok(b"code for another engine".to_vec())).await;
    for result in results {
        assert!(matches!(&result, Err(CompileError::Failed(why)) if why.contains("compiled code")));
    }
    assert_eq!(calls, 2);
}

#[tokio::test]
async fn a_compiler_that_fails_is_asked_again() {
    let (results, calls) = twice(Err(CompileError::Failed("killed".to_owned()))).await;
    assert_eq!(results[1], Err(CompileError::Failed("killed".to_owned())));
    assert_eq!(calls, 2);
}

#[tokio::test]
async fn a_module_that_is_refused_is_not_compiled_for_each_who_asks() {
    let (results, calls) = twice(Err(CompileError::Refused("none".to_owned()))).await;
    for result in results {
        assert_eq!(result, Err(CompileError::Refused("none".to_owned())));
    }
    assert_eq!(calls, 1);
}

#[tokio::test]
async fn a_node_starts_although_the_cached_code_is_of_another_engine() {
    let folder = TempDir::new().unwrap();
    let answers = Answers { compiled: None, calls: AtomicU32::new(0) };
    let cache = answers.code_cache(folder.path()).unwrap();
    for module in pgraft_bundle::modules() {
        cache.keep(&module.sha256, b"code for another engine").unwrap();
    }
    for _start in 0..2 {
        let loaded = load_built_in(&answers, folder.path()).await.unwrap();
        assert_eq!(loaded.names().count(), 2);
        assert_eq!(answers.calls.load(Ordering::Relaxed), 2, "each module is compiled once");
    }
}
