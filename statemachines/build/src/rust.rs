//! Builds state machines in Rust. The result depends only on the sources, `Cargo.lock` and the
//! toolchain: paths are replaced, and flags and profiles of an outer cargo are ignored.

use std::env;
use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};

use serde_json::Value;

use crate::{Error, STACK_BYTES, component, read};

const TARGET: &str = "wasm32-unknown-unknown";

/// Build profile. Overflow checks are on, because an overflow must trap instead of giving a wrong
/// number.
const PROFILE: &[(&str, &str)] = &[
    ("CARGO_PROFILE_RELEASE_OPT_LEVEL", "3"),
    ("CARGO_PROFILE_RELEASE_LTO", "true"),
    ("CARGO_PROFILE_RELEASE_CODEGEN_UNITS", "1"),
    ("CARGO_PROFILE_RELEASE_PANIC", "abort"),
    ("CARGO_PROFILE_RELEASE_STRIP", "true"),
    ("CARGO_PROFILE_RELEASE_DEBUG", "false"),
    ("CARGO_PROFILE_RELEASE_OVERFLOW_CHECKS", "true"),
    // Macros run only once, so optimising them would take more time than it saves.
    ("CARGO_PROFILE_RELEASE_BUILD_OVERRIDE_OPT_LEVEL", "0"),
];

/// Environment variables of an outer cargo that must not affect this build. Matched by prefix.
const FOREIGN_VARIABLES: &[&str] = &[
    "CARGO_BUILD_",
    "CARGO_CFG_",
    "CARGO_ENCODED_RUSTFLAGS",
    "CARGO_FEATURE_",
    "CARGO_INCREMENTAL",
    "CARGO_MANIFEST_",
    "CARGO_PKG_",
    "CARGO_PRIMARY_PACKAGE",
    "CARGO_PROFILE_",
    "CARGO_TARGET_",
    "RUSTC_WORKSPACE_WRAPPER",
    "RUSTFLAGS",
    "CLIPPY_ARGS",
];

/// A state machine in Rust and its build options.
#[derive(Clone, Debug)]
pub struct Rust {
    project: PathBuf,
    features: Vec<String>,
    locked: bool,
}

/// Information about the project from `cargo metadata`.
struct Package {
    name: String,
    workspace: PathBuf,
    /// Names and folders of path dependencies outside the workspace.
    others: Vec<(String, PathBuf)>,
    /// It uses the SDK, and so does one of its dependencies, which may be a state machine itself.
    uses_machine: bool,
}

impl Rust {
    /// Creates a build of the package in the folder `project`.
    pub fn new(project: &Path) -> Rust {
        // Cargo reports canonical paths. If the folder does not exist, the build returns the error.
        let project = project.canonicalize().unwrap_or_else(|_| project.to_owned());
        Rust { project, features: Vec::new(), locked: false }
    }

    /// Enables a feature of the package.
    #[must_use]
    pub fn feature(mut self, feature: &str) -> Rust {
        self.features.push(feature.to_owned());
        self
    }

    /// Passes `--locked` to cargo: the build fails if `Cargo.lock` is missing or out of date.
    #[must_use]
    pub fn locked(mut self) -> Rust {
        self.locked = true;
        self
    }

    /// Builds the package. Returns its name and the component. `target` is the target folder of
    /// cargo.
    ///
    /// # Errors
    /// See [`crate::build`].
    pub fn build(&self, target: &Path) -> Result<(String, Vec<u8>), Error> {
        let package = self.package()?;
        let mut cargo = self.cargo("rustc");
        cargo
            // Without rlib, the bytes of the released modules would be different.
            .args(["--quiet", "--release", "--lib", "--crate-type", "cdylib,rlib"])
            .args(["--message-format", "json-render-diagnostics"])
            .args(["--target", TARGET, "--package", &package.name])
            .args(["--features", &self.features.join(",")])
            .arg("--target-dir")
            .arg(target)
            .envs(PROFILE.iter().copied())
            .env("CARGO_ENCODED_RUSTFLAGS", flags(&package, &self.project)?.join("\x1f"));
        if package.uses_machine {
            cargo.args(["--", "--cfg=pgraft_module"]);
        }
        let output = run("cargo", cargo)?;
        let core = artifact(&output.stdout, &self.project)
            .ok_or_else(|| self.error("cargo succeeded, but did not create a .wasm file"))?;
        Ok((package.name, component(&read(&core)?)?))
    }

    /// Returns the name of the cargo example in examples/native.rs, or `None` if there is none. It
    /// runs the state machine as a native program, which testing tools compare with the module.
    ///
    /// # Errors
    /// If cargo cannot read the project.
    pub fn native(&self) -> Result<Option<String>, Error> {
        let metadata = self.metadata(&self.project)?;
        let file = self.project.join("examples/native.rs");
        let has_this_source =
            |target: &&Value| target["src_path"].as_str().map(Path::new) == Some(&file);
        let own = package_in(&metadata, &self.project);
        let target = own.and_then(|package| items(&package["targets"]).find(has_this_source));
        Ok(target.and_then(|target| target["name"].as_str()).map(str::to_owned))
    }

    fn cargo(&self, subcommand: &str) -> Command {
        let mut cargo = Command::new(env::var_os("CARGO").unwrap_or("cargo".into()));
        for (variable, _) in env::vars_os() {
            let name = variable.to_string_lossy();
            if FOREIGN_VARIABLES.iter().any(|prefix| name.starts_with(prefix)) {
                cargo.env_remove(&variable);
            }
        }
        cargo.current_dir(&self.project).arg(subcommand);
        if self.locked {
            cargo.arg("--locked");
        }
        cargo
    }

    fn package(&self) -> Result<Package, Error> {
        let metadata = self.metadata(&self.project)?;
        let own = package_in(&metadata, &self.project)
            .ok_or_else(|| self.error("Cargo.toml defines no package"))?;
        let name = own["name"].as_str().unwrap_or_default().to_owned();
        let root = metadata["workspace_root"].as_str();
        let workspace = root.map_or_else(|| self.project.clone(), PathBuf::from);
        let mut others: Vec<(String, PathBuf)> = Vec::new();
        let mut unread = vec![own.clone()];
        while let Some(package) = unread.pop() {
            for dependency in items(&package["dependencies"]) {
                let (Some(name), Some(folder)) =
                    (dependency["name"].as_str(), dependency["path"].as_str().map(PathBuf::from))
                else {
                    continue;
                };
                if others.iter().any(|(_, known)| *known == folder) {
                    continue;
                }
                let theirs = self.metadata(&folder)?;
                unread.extend(package_in(&theirs, &folder).cloned());
                others.push((name.to_owned(), folder));
            }
        }
        others.retain(|(_, folder)| !folder.starts_with(&workspace));
        let uses_sdk = |package: &Value| needed(package).any(|it| it["name"] == "pgraft-sdk");
        let mut uses_machine = false;
        for folder in needed(own).filter_map(|it| it["path"].as_str().map(Path::new)) {
            uses_machine |= package_in(&self.metadata(folder)?, folder).is_some_and(uses_sdk);
        }
        Ok(Package { name, workspace, others, uses_machine: uses_machine && uses_sdk(own) })
    }

    /// Runs `cargo metadata` for the workspace of `folder`, without network access.
    fn metadata(&self, folder: &Path) -> Result<Value, Error> {
        let mut cargo = self.cargo("metadata");
        cargo.args(["--format-version", "1", "--no-deps"]).current_dir(folder);
        let metadata = run("cargo", cargo)?.stdout;
        serde_json::from_slice(&metadata)
            .map_err(|why| self.error(&format!("cargo metadata did not print JSON: {why}")))
    }

    fn error(&self, why: &str) -> Error {
        Error::Package { project: self.project.clone(), why: why.to_owned() }
    }
}

fn package_in<'a>(metadata: &'a Value, folder: &Path) -> Option<&'a Value> {
    let manifest = folder.join("Cargo.toml");
    items(&metadata["packages"])
        .find(|package| package["manifest_path"].as_str().map(Path::new) == Some(&manifest))
}

/// The dependencies of a package, without those of its tests.
fn needed(package: &Value) -> impl Iterator<Item = &Value> {
    items(&package["dependencies"]).filter(|dependency| dependency["kind"].is_null())
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

/// Finds the built module in the messages of cargo.
fn artifact(messages: &[u8], project: &Path) -> Option<PathBuf> {
    let manifest = project.join("Cargo.toml");
    messages.split(|byte| *byte == b'\n').find_map(|line| {
        let message: Value = serde_json::from_slice(line).ok()?;
        let ours = message["reason"].as_str() == Some("compiler-artifact")
            && message["manifest_path"].as_str().map(Path::new) == Some(&manifest);
        let mut files = message["filenames"].as_array().filter(|_| ours)?.iter();
        files
            .find_map(|file| Some(file.as_str()?).filter(|file| file.ends_with(".wasm")))
            .map(PathBuf::from)
    })
}

/// Returns the compiler flags: a small stack, and replacements for all local paths in panic
/// messages.
fn flags(package: &Package, project: &Path) -> Result<Vec<String>, Error> {
    let rustc = env::var_os("RUSTC").unwrap_or("rustc".into());
    let sysroot = rustc_output(&rustc, project, &["--print", "sysroot"])?;
    let version = rustc_output(&rustc, project, &["-vV"])?;
    let commit = version.lines().find_map(|line| line.strip_prefix("commit-hash: "));
    let installed = Path::new(&sysroot).join("lib/rustlib").join(TARGET);
    if !installed.exists() {
        return Err(Error::NoTool {
            tool: "the target wasm32-unknown-unknown of Rust",
            why: format!("{} does not exist", installed.display()),
            get: format!("run `rustup target add {TARGET}` in {}", project.display()),
        });
    }
    let mut flags = vec![format!("-Clink-arg=-zstack-size={STACK_BYTES}")];
    flags.extend(package.uses_machine.then(|| "--cfg=pgraft_several".to_owned()));
    let mut remap =
        |from: &Path, to: &str| flags.push(format!("--remap-path-prefix={}={to}", from.display()));
    remap(&package.workspace, "/machine");
    for (name, folder) in &package.others {
        remap(folder, &format!("/crates/{name}"));
    }
    if let Some(home) = cargo_home() {
        remap(&home, "/cargo");
        remap(&home.canonicalize().unwrap_or(home), "/cargo");
    }
    // If the component rust-src is installed, the standard library contains local paths too.
    let std = Path::new(&sysroot).join("lib/rustlib/src/rust");
    remap(&std, &format!("/rustc/{}", commit.unwrap_or("unknown")));
    Ok(flags)
}

fn cargo_home() -> Option<PathBuf> {
    let home = || Some(PathBuf::from(env::var_os("HOME")?).join(".cargo"));
    env::var_os("CARGO_HOME").map(PathBuf::from).or_else(home)
}

/// Runs rustc in the folder of the project, because rustup chooses the toolchain by the folder.
fn rustc_output(rustc: &OsString, project: &Path, arguments: &[&str]) -> Result<String, Error> {
    let mut command = Command::new(rustc);
    command.args(arguments).current_dir(project);
    Ok(String::from_utf8_lossy(&run("rustc", command)?.stdout).trim().to_owned())
}

/// Runs a program of the Rust toolchain.
fn run(tool: &'static str, mut command: Command) -> Result<Output, Error> {
    let output = command.stdin(Stdio::null()).output().map_err(|why| Error::NoTool {
        tool,
        why: format!("{:?}: {why}", command.get_program()),
        get: "https://rustup.rs".to_owned(),
    })?;
    if !output.status.success() {
        let text = String::from_utf8_lossy(&output.stderr).into_owned();
        return Err(Error::Tool { tool, status: output.status, output: text });
    }
    Ok(output)
}
