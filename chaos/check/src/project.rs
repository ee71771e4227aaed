//! `pgraft-check build`, and the project or module that the other commands work on. The crate
//! pgraft-build contains the build itself.

use std::fs;
use std::io::Write;
use std::path::{Path, PathBuf};

use pgraft_build::Language;

use crate::candidate::Candidate;
use crate::facts::grouped;
use crate::operations::{FILE, Operations};

/// Name of the cargo example that runs the machine as a native program.
pub const NATIVE_EXAMPLE: &str = "native";

/// Arguments of `build`.
#[derive(Clone, Debug, clap::Args)]
pub struct Arguments {
    /// Project folder.
    #[arg(default_value = ".")]
    pub project: PathBuf,
    /// File for the module [default: target/NAME.wasm in the project].
    #[arg(long, value_name = "FILE.wasm")]
    pub out: Option<PathBuf>,
}

/// Builds a project and prints the path and size of its module.
///
/// # Errors
/// When the project cannot be built. The error is a message for the user.
pub fn run(arguments: &Arguments, out: &mut dyn Write) -> Result<bool, String> {
    let mut progress = |line: &str| drop(writeln!(out, "{line}"));
    let module = built(&arguments.project, arguments.out.as_deref(), &mut progress)?;
    // Only a module that runs can describe its tables. The build of JavaScript has run it.
    let language = Language::of(&arguments.project);
    if !matches!(language, Ok(Language::JavaScript | Language::TypeScript)) {
        Candidate::read(&module, "machine")?;
    }
    let bytes = fs::metadata(&module).map_err(|why| format!("{}: {why}", module.display()))?.len();
    let size = grouped(bytes);
    writeln!(out, "{}: {size} bytes", module.display())
        .map_err(|why| format!("standard output: {why}"))?;
    Ok(true)
}

/// A module and, if it was built from one, its project.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Project {
    /// The project folder. `None`: a module file was given.
    pub folder: Option<PathBuf>,
    /// Path of the module file.
    pub module: PathBuf,
}

impl Project {
    /// Uses a module file as it is, or builds the project in a folder.
    ///
    /// # Errors
    /// When there is no such file or folder, or the project cannot be built. The error is a message
    /// for the user.
    pub fn of(place: &Path, progress: &mut dyn FnMut(&str)) -> Result<Project, String> {
        if place.is_file() {
            return Ok(Project { folder: None, module: place.to_owned() });
        }
        let module = built(place, None, progress)?;
        Ok(Project { folder: Some(place.to_owned()), module })
    }

    /// Reads the operations and the module, with the options `--operations` and `--config`.
    ///
    /// # Errors
    /// When one of them is unusable, or the machine refuses its configuration. The error is a
    /// message for the user.
    pub fn load(
        &self,
        file: &Option<PathBuf>,
        config: &Option<String>,
    ) -> Result<(Operations, Candidate), String> {
        let file = file.clone().or_else(|| self.operations());
        let operations = Operations::of(&self.module, file.as_deref())?.configured(config.as_ref());
        let candidate = Candidate::read(&self.module, operations.machine())?;
        if let Err(why) = candidate.function.initial(operations.config(), 0) {
            let path = operations.path.display();
            return Err(format!(
                "{why}; give a configuration with --config, or as config in {path}"
            ));
        }
        Ok((operations, candidate))
    }

    /// The project's operations.toml, if there is one.
    pub fn operations(&self) -> Option<PathBuf> {
        let file = self.folder.as_deref()?.join(FILE);
        file.is_file().then_some(file)
    }

    /// The project folder, if it contains the machine as a native program.
    pub fn native(&self) -> Option<&Path> {
        let folder = self.folder.as_deref()?;
        folder.join("examples").join(format!("{NATIVE_EXAMPLE}.rs")).is_file().then_some(folder)
    }
}

/// Builds a project in its folder `target/machine`. Copies the module to `out`, or by default to
/// `target/NAME.wasm`, and returns that path.
///
/// # Errors
/// When the project cannot be built. The error is a message for the user.
pub fn built(
    folder: &Path,
    out: Option<&Path>,
    progress: &mut dyn FnMut(&str),
) -> Result<PathBuf, String> {
    let shown = folder.display();
    if !folder.exists() {
        return Err(format!("{shown}: there is no such file or folder"));
    }
    if !folder.is_dir() {
        return Err(format!("{shown}: neither a file nor the folder of a project"));
    }
    progress(&format!("building {shown}"));
    let target = folder.join("target");
    let built = pgraft_build::build(folder, &target.join("machine"));
    let built = built.map_err(|why| why.to_string())?;
    let named = || target.join(built.path.file_name().unwrap_or_default());
    let out = out.map_or_else(named, Path::to_owned);
    if let Some(parent) = out.parent().filter(|parent| !parent.as_os_str().is_empty()) {
        fs::create_dir_all(parent).map_err(|why| format!("{}: {why}", parent.display()))?;
    }
    fs::write(&out, &built.component).map_err(|why| format!("{}: {why}", out.display()))?;
    Ok(out)
}
