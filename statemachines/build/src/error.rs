//! Errors of the build.

use std::path::PathBuf;
use std::process::ExitStatus;

/// Reason why a state machine could not be built.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The folder does not contain a state machine.
    #[error(
        "no machine in {folder:?}: it has neither Cargo.toml nor machine.c, machine.zig, \
         machine.js, machine.ts"
    )]
    NoProject {
        /// The folder.
        folder: PathBuf,
    },
    /// The folder contains files of two languages.
    #[error(
        "{folder:?} contains both {first} and {second}; remove one of them, because each selects a \
         language"
    )]
    TwoProjects {
        /// The folder.
        folder: PathBuf,
        /// File of the first language.
        first: &'static str,
        /// File of the second language.
        second: &'static str,
    },
    /// A file or folder could not be read or written.
    #[error("{path:?}: {source}")]
    File {
        /// Path of the file or folder.
        path: PathBuf,
        /// Error of the operating system.
        source: std::io::Error,
    },
    /// A required tool is missing.
    #[error("{tool} is missing ({why}); to install it: {get}")]
    NoTool {
        /// Name of the tool.
        tool: &'static str,
        /// Details, for example the version that was found.
        why: String,
        /// Command that installs the tool.
        get: String,
    },
    /// A tool failed.
    #[error("{tool} failed, {status}:\n{output}")]
    Tool {
        /// Name of the tool.
        tool: &'static str,
        /// Exit status.
        status: ExitStatus,
        /// Error output of the tool.
        output: String,
    },
    /// The Cargo project is not suitable.
    #[error("{project:?}: {why}")]
    Package {
        /// Folder of the project.
        project: PathBuf,
        /// Details.
        why: String,
    },
    /// The top level of a JavaScript file has failed.
    #[error("the machine does not start: {why}")]
    Start {
        /// The exception with its place.
        why: String,
    },
    /// The result of the build is not a valid state machine.
    #[error("the build result is not a valid state machine: {why}")]
    NoMachine {
        /// Details, for example an import that is not allowed.
        why: String,
    },
}
