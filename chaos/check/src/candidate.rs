//! The module to be tested or checked, read from a file and compiled.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use pgraft_chaos::progress::Ticker;
use pgraft_host::{Layout, LoadedModules, Manifest, Place, Specification, hex};
use pgraft_model::machine::Module;

/// The module to be tested or checked.
pub struct Candidate {
    /// Path of its file.
    pub path: PathBuf,
    /// The component and its compiled code, under the name of the machine.
    pub module: Module,
    /// The engine of a node with this module loaded.
    pub machines: Arc<LoadedModules>,
    /// The machine as a function from state and command to a new state.
    pub function: Specification,
    /// Whether the machine defines an invariant.
    pub has_invariant: bool,
    /// The description of its tables, if it has one.
    pub layout: Option<Arc<Layout>>,
}

impl Candidate {
    /// Reads and compiles the module in a file. It runs as the machine `name`.
    ///
    /// # Errors
    /// When the file cannot be read, is not a module, or has a forbidden import. The error is a
    /// message for the user.
    pub fn read(path: &Path, name: &str) -> Result<Candidate, String> {
        let shown = path.display();
        let guest = std::fs::read(path).map_err(|why| format!("{shown}: {why}"))?;
        let mut ticker = Ticker::new();
        ticker.show(&format!("compiling {shown}"));
        let candidate = Candidate::of(path, name, &guest);
        ticker.end();
        candidate.map_err(|why| format!("{shown}: {why}"))
    }

    fn of(path: &Path, name: &str, guest: &[u8]) -> Result<Candidate, String> {
        if guest.is_empty() {
            return Err("not WASM: the file is empty".to_owned());
        }
        let component = pgraft_engine::component(guest).map_err(|why| format!("{why:#}"))?;
        let compiled = pgraft_engine::precompile(&component).map_err(|why| format!("{why:#}"))?;
        let module = Module::new(name, component, compiled);
        let machines = LoadedModules::new(Place::Simulation, &[module.code()]);
        let machines = Arc::new(machines.map_err(|why| why.to_string())?);
        let function = Specification::new(&machines, name, &module.sha256);
        let function = function.map_err(|why| why.to_string())?;
        let has_invariant = function.has_invariant().map_err(|why| why.to_string())?;
        let layout = function.layout()?;
        Ok(Candidate { path: path.to_owned(), module, machines, function, has_invariant, layout })
    }

    /// The module's description of itself.
    pub fn manifest(&self) -> &Manifest {
        self.function.manifest()
    }

    /// SHA-256 of the component, which identifies the module in a cluster.
    pub fn sha256(&self) -> String {
        hex(&self.module.sha256)
    }
}
