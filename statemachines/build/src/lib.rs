//! Builds the state machine in a project folder as a WASM component. Supports several languages:
//!
//! | the folder contains | language | requires |
//! |---|---|---|
//! | `Cargo.toml` | Rust | cargo with the target `wasm32-unknown-unknown` |
//! | `machine.c` (and other `.c` files) | C | zig, which includes clang and a C library |
//! | `machine.zig` | Zig | zig |
//! | `machine.js` (and other `.js` files) | JavaScript (QuickJS) | nothing |
//! | `machine.ts` | TypeScript (QuickJS) | `npm install` |
//!
//! ```text
//!  project folder ─┬─▶ rust: cargo ─┬─▶ core module ──▶ component ──▶ .wasm file
//!                  ├─▶ zig: zig ────┤
//!                  └─▶ javascript ──┘
//! ```
//!
//! The result depends only on the sources and the versions of the tools, not on the computer or the
//! time. The crate pgraft-engine compiles the component to machine code, and pgraft-host runs it.
#![warn(missing_docs)]

mod component;
mod error;
mod javascript;
mod rust;
mod tools;
mod zig;

use std::fs;
use std::path::{Path, PathBuf};

pub use component::component;
pub use error::Error;
pub use javascript::{JAVASCRIPT_ENGINE, TYPESCRIPT_DECLARATIONS};
pub use rust::Rust;
pub use tools::{QUICKJS_VERSION, TOOLS_VARIABLE, ZIG_VERSION, tools_folder};
pub use zig::build_javascript_engine;

/// Stack size of a state machine in bytes. It is smaller than the default of 1 MiB, because the
/// host creates a new instance for each log entry and has to clear the stack each time.
pub const STACK_BYTES: usize = 128 << 10;

/// The interface definition, `statemachines/wit/v0.1/machine.wit`.
pub const INTERFACE: &str = include_str!("../../wit/v0.1/machine.wit");

/// Programming language of a state machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Language {
    /// Rust, with the SDK in statemachines/sdk.
    Rust,
    /// C, with `pgraft.h`.
    C,
    /// Zig, with `pgraft.zig`.
    Zig,
    /// JavaScript, with QuickJS.
    JavaScript,
    /// TypeScript, with esbuild and QuickJS.
    TypeScript,
}

impl Language {
    /// All languages, each with the file that identifies it.
    pub const ALL: [(Language, &str); 5] = [
        (Language::Rust, "Cargo.toml"),
        (Language::C, "machine.c"),
        (Language::Zig, "machine.zig"),
        (Language::JavaScript, "machine.js"),
        (Language::TypeScript, "machine.ts"),
    ];

    /// Detects the language of a project folder.
    ///
    /// # Errors
    /// If the folder contains none of the files, or more than one.
    pub fn of(project: &Path) -> Result<Language, Error> {
        let found: Vec<_> =
            Language::ALL.iter().filter(|(_, file)| project.join(file).is_file()).collect();
        match found[..] {
            [(language, _)] => Ok(*language),
            // Before pgraft knew TypeScript, authors generated machine.js themselves.
            [(Language::JavaScript, _), (Language::TypeScript, _)]
                if !project.join("pgraft.d.ts").exists() =>
            {
                Ok(Language::JavaScript)
            }
            [] => Err(Error::NoProject { folder: project.to_owned() }),
            [(_, first), (_, second), ..] => {
                Err(Error::TwoProjects { folder: project.to_owned(), first, second })
            }
        }
    }
}

/// Result of a build.
#[derive(Clone, Debug)]
pub struct Built {
    /// Language of the state machine.
    pub language: Language,
    /// The WASM component.
    pub component: Vec<u8>,
    /// The file that contains the component.
    pub path: PathBuf,
}

/// Builds the state machine in the folder `project`. Writes the component to the folder `out`. The
/// file has the name of the Cargo package or of the project folder. `out` also contains the
/// temporary files of the tools.
///
/// # Errors
/// If a tool is missing or fails, or if the result is not a valid state machine.
pub fn build(project: &Path, out: &Path) -> Result<Built, Error> {
    let project = project
        .canonicalize()
        .map_err(|source| Error::File { path: project.to_owned(), source })?;
    make_folder(out)?;
    let out = out.canonicalize().map_err(|source| Error::File { path: out.to_owned(), source })?;
    let language = Language::of(&project)?;
    let (name, component) = match language {
        Language::Rust => Rust::new(&project).build(&out.join("cargo"))?,
        Language::C => (folder_name(&project), zig::build_c(&project, &out)?),
        Language::Zig => (folder_name(&project), zig::build_zig(&project, &out)?),
        Language::JavaScript | Language::TypeScript => {
            (folder_name(&project), javascript::build(&project, &out, language)?)
        }
    };
    let path = out.join(format!("{name}.wasm"));
    write(&path, &component)?;
    Ok(Built { language, component, path })
}

fn folder_name(project: &Path) -> String {
    project.file_name().map_or("machine".into(), |name| name.to_string_lossy()).into_owned()
}

fn make_folder(path: &Path) -> Result<(), Error> {
    fs::create_dir_all(path).map_err(|source| Error::File { path: path.to_owned(), source })
}

fn write(path: &Path, bytes: &[u8]) -> Result<(), Error> {
    fs::write(path, bytes).map_err(|source| Error::File { path: path.to_owned(), source })
}

fn read(path: &Path) -> Result<Vec<u8>, Error> {
    fs::read(path).map_err(|source| Error::File { path: path.to_owned(), source })
}
