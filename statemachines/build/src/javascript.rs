//! Builds state machines in JavaScript and TypeScript.
//!
//! ```text
//!  project ──▶ bundle.rs ──▶ sources.rs ──▶ start.rs ──▶ snapshot.rs ──▶ component
//!              tsc, esbuild  finds the      runs their   the engine with
//!              (optional)    files          top level    that memory
//! ```

mod bundle;
mod snapshot;
mod sources;
mod start;

use std::path::Path;

use pgraft_engine::limits::COMPONENT_BYTES_MAX;
use pgraft_layout::Layout;

use self::sources::Sources;
use crate::component::component_of_world;
use crate::zig::WORLD;
use crate::{Error, Language};

/// QuickJS with its glue, as [`crate::build_javascript_engine`] compiles it. The file is in the
/// repository, so that authors of state machines need no C compiler.
pub const JAVASCRIPT_ENGINE: &[u8] = include_bytes!("../js/engine/engine.wasm");
/// The file `pgraft.d.ts` of a project in TypeScript.
pub const TYPESCRIPT_DECLARATIONS: &str = include_str!("../js/pgraft.d.ts");

pub(crate) fn build(project: &Path, out: &Path, language: Language) -> Result<Vec<u8>, Error> {
    let is_typescript = language == Language::TypeScript;
    let bundle = bundle::bundle(project, out, is_typescript)?;
    let sources = Sources { project: project.to_owned(), bundle, is_typescript };
    let invalid = |why| Error::NoMachine { why };
    let started = start::start(sources).map_err(|why| Error::Start { why })?;
    if !started.tables.is_empty() {
        Layout::parse(&started.tables).map_err(invalid)?;
    }
    let core = snapshot::with_memory(JAVASCRIPT_ENGINE, &started.memory);
    let component = component_of_world(core.expect("the engine is valid"), WORLD)?;
    if component.len() as u64 > COMPONENT_BYTES_MAX {
        return Err(invalid(format!(
            "it has {} bytes, and at most {COMPONENT_BYTES_MAX} are allowed; import less, or \
             create less data at the top level",
            component.len()
        )));
    }
    Ok(component)
}
