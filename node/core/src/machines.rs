//! State machines: their modules are compiled and loaded here.
//!
//! This file has the modules that are built into the program. The genesis contains their names and
//! hashes.

pub(crate) mod compiler;
pub mod failover;
pub(crate) mod module_loader;
pub(crate) mod new_term;
pub(crate) mod probes;
pub(crate) mod saved_rows;
pub mod staging;

use std::sync::Arc;

pub(crate) use pgraft_client::system::{FAILOVER, KV, MEMBERSHIP, NO_SPACE};
use pgraft_host::{Code, Fault, LoadedModules, Place};
use sha2::{Digest, Sha256};

/// Principal of the commands and queries that a node sends by itself.
pub(crate) const NODE: &str = "sys:node";

/// The modules that are built into the program, loaded.
pub struct BuiltInModules {
    machines: Arc<LoadedModules>,
    names: Vec<(String, [u8; 32])>,
    /// The configuration of a user's machine among them, in a simulation.
    pub config: Vec<u8>,
    /// The time that its `init` sees, as if it were installed. 0 outside of such a simulation.
    pub time_ms: u64,
}

impl BuiltInModules {
    /// Loads compiled modules.
    ///
    /// # Errors
    /// As [`LoadedModules::new`].
    pub fn new(place: Place, code: &[Code<'_>]) -> Result<BuiltInModules, Fault> {
        let identified =
            |code: &Code<'_>| (code.name.to_owned(), Sha256::digest(code.component).into());
        let names = code.iter().map(identified).collect();
        Ok(BuiltInModules {
            machines: Arc::new(LoadedModules::new(place, code)?),
            names,
            config: Vec::new(),
            time_ms: 0,
        })
    }

    /// Returns a copy for another node in this process. A module that one node loads later is not
    /// loaded for the other.
    #[must_use]
    pub fn fork(&self) -> BuiltInModules {
        BuiltInModules {
            machines: Arc::new(self.machines.fork()),
            names: self.names.clone(),
            config: self.config.clone(),
            time_ms: self.time_ms,
        }
    }

    /// Name and SHA-256 of each module.
    pub fn names(&self) -> impl Iterator<Item = (&str, &[u8; 32])> {
        self.names.iter().map(|(name, sha256)| (name.as_str(), sha256))
    }

    /// The loaded modules.
    pub fn machines(&self) -> &Arc<LoadedModules> {
        &self.machines
    }
}
