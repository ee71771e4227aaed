//! Copies the source tree of the workspace, adds all bugs, and builds the programs.
//!
//! Each bug is enabled by `mutant("name")`, which compares the name with the environment variable
//! [`VARIABLE`]. A WASM module cannot read environment variables. It reads a row with a reserved
//! key instead, and the patched host answers. The specifications of the checkers run on the same
//! host code, so they contain the same bug.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::{fs, io};

use crate::bug::{self, Bug};

/// Environment variable with the name of the enabled bug.
pub const VARIABLE: &str = "PGRAFT_MUTANT";

/// The released module that contains planted bugs, too.
const RELEASED_KV: &str = "statemachines/released/kv-1.2.0.wasm";

/// The programs that can find bugs.
const PROGRAMS: [&str; 2] = ["pgraft-chaos", "pgraft-model"];

/// The packages that a PostgreSQL server needs.
const EXTENSION: [&str; 3] = ["pgraft", "pgraft-node", "pgraft-compile"];

/// The library of the extension. The name of such a file contains no hash, so with its usual name
/// it would replace the library without bugs in the shared target folder.
pub const LIBRARY: &str = "libpgraft_mutant.so";
const EXTENSION_MANIFEST: &str = "pgrx-ext/Cargo.toml";

/// The function `mutant` for the code of a node.
const MUTANT_FOR_NODE: &str = r#"
/// Whether the planted bug `name` is enabled.
#[allow(unused_qualifications)]
fn mutant(name: &str) -> bool {
    static ENABLED: std::sync::OnceLock<String> = std::sync::OnceLock::new();
    ENABLED.get_or_init(|| std::env::var("PGRAFT_MUTANT").unwrap_or_default()) == name
}
"#;

/// The function `mutant` for the code of a WASM module.
const MUTANT_FOR_GUEST: &str = r#"
/// Whether the planted bug `name` is enabled.
#[allow(unused_qualifications)]
fn mutant(name: &str) -> bool {
    let key = [b"\0mutant ", name.as_bytes()].concat();
    pgraft_sdk::storage::get(&key).is_some()
}
"#;

const OUR_VERSION: &str = concat!("version = \"", env!("CARGO_PKG_VERSION"), "\"");
const PLANTED_VERSION: &str = "version = \"0.0.0\"";

/// The place where the host returns a row to a WASM module.
const HOST_FILE: &str = "node/host/src/guest/imports.rs";
const HOST_FIND: &str = concat!(
    "    storage.func_wrap(\"get\", |mut context: Context<'_>, ",
    "(key,): (WasmList<u8>,)| {\n"
);
const HOST_ANSWER: &str = r#"
        if let Some(name) = key.as_le_slice(&context).strip_prefix(b"\0mutant ") {
            let enabled = std::str::from_utf8(name).is_ok_and(mutant);
            return Ok((enabled.then(Vec::new),));
        }
"#;

/// The workspace that this program was built from.
///
/// # Panics
/// If the folder no longer exists.
pub fn root() -> PathBuf {
    let here = Path::new(env!("CARGO_MANIFEST_DIR"));
    here.join("../..").canonicalize().expect("the workspace folder exists")
}

/// The target folder of cargo. It is shared, so that dependencies are not built again.
fn target(root: &Path) -> PathBuf {
    std::env::var_os("CARGO_TARGET_DIR").map_or_else(|| root.join("target"), PathBuf::from)
}

/// Copies the files that git tracks to `tree`, with `bugs` added. Unchanged files are not written,
/// so that cargo does not build them again.
///
/// # Errors
/// If a file cannot be read or written, or a patch does not fit.
pub fn plant(root: &Path, tree: &Path, bugs: &[Bug]) -> Result<(), String> {
    let read = |file: &str| fs::read_to_string(root.join(file));
    let mut patched = bug::patched(bugs, read).map_err(|error| error.to_string())?;
    let mut asking: BTreeSet<String> = patched.keys().cloned().collect();
    asking.insert(HOST_FILE.to_owned());
    let host = match patched.remove(HOST_FILE) {
        Some(text) => text,
        None => read(HOST_FILE).map_err(|error| format!("{HOST_FILE}: {error}"))?,
    };
    if host.matches(HOST_FIND).count() != 1 {
        return Err(format!(
            "{HOST_FILE} does not contain the line to patch; update HOST_FIND in \
             chaos/mutants/src/planting.rs"
        ));
    }
    let answers = host.replace(HOST_FIND, &format!("{HOST_FIND}{HOST_ANSWER}"));
    patched.insert(HOST_FILE.to_owned(), answers);
    for file in asking {
        // The models call the machine of the failover directly.
        let is_guest = file.starts_with("statemachines/") && !file.contains("/failover/");
        let function = if is_guest { MUTANT_FOR_GUEST } else { MUTANT_FOR_NODE };
        patched.get_mut(&file).expect("only patched files call `mutant`").push_str(function);
    }
    for (file, text) in renumbered(root)? {
        patched.insert(file, text);
    }
    let manifest =
        read(EXTENSION_MANIFEST).map_err(|why| format!("{EXTENSION_MANIFEST}: {why}"))?;
    let renamed = manifest.replacen("[lib]\n", "[lib]\nname = \"pgraft_mutant\"\n", 1);
    patched.insert(EXTENSION_MANIFEST.to_owned(), renamed);
    let tracked = tracked(root)?;
    let wrong = |file: &str, error: io::Error| format!("{file}: {error}");
    for file in &tracked {
        let bytes = match patched.get(file) {
            Some(text) => text.clone().into_bytes(),
            None => fs::read(root.join(file)).map_err(|error| wrong(file, error))?,
        };
        // `build` replaces this file in the copy. Writing it here would make cargo build again.
        if file != RELEASED_KV || !tree.join(file).exists() {
            write_changed(&tree.join(file), &bytes).map_err(|error| wrong(file, error))?;
        }
    }
    remove_stale_files(tree, tree, &tracked).map_err(|error| format!("{}: {error}", tree.display()))
}

/// The workspace manifest and lock file with another version number. Both source trees share one
/// target folder, and cargo distinguishes their crates only by name, version and place in the
/// workspace. With the same version, it would mix up the crates of the two trees.
fn renumbered(root: &Path) -> Result<[(String, String); 2], String> {
    let read = |file: &str| {
        fs::read_to_string(root.join(file)).map_err(|error| format!("{file}: {error}"))
    };
    let manifest = read("Cargo.toml")?.replacen(OUR_VERSION, PLANTED_VERSION, 1);
    let packages = read("Cargo.lock")?;
    let packages = packages.split("[[package]]").map(|package| match package {
        ours if ours.starts_with("\nname = \"pgraft") => {
            ours.replacen(OUR_VERSION, PLANTED_VERSION, 1)
        }
        other => other.to_owned(),
    });
    let lock = packages.collect::<Vec<String>>().join("[[package]]");
    Ok([("Cargo.toml".to_owned(), manifest), ("Cargo.lock".to_owned(), lock)])
}

/// The existing files that git tracks or would track.
fn tracked(root: &Path) -> Result<BTreeSet<String>, String> {
    let list = ["ls-files", "-z", "--cached", "--others", "--exclude-standard"];
    let output = Command::new("git").args(list).current_dir(root).output();
    let output = output.map_err(|error| format!("git: {error}"))?;
    if !output.status.success() {
        return Err(format!("git: {}", String::from_utf8_lossy(&output.stderr)));
    }
    let names = String::from_utf8_lossy(&output.stdout).into_owned();
    let is_file = |name: &&str| !name.is_empty() && root.join(name).is_file();
    Ok(names.split('\0').filter(is_file).map(str::to_owned).collect())
}

fn write_changed(path: &Path, bytes: &[u8]) -> io::Result<()> {
    if fs::read(path).is_ok_and(|found| found == bytes) {
        return Ok(());
    }
    fs::create_dir_all(path.parent().expect("a file lies in a folder"))?;
    fs::write(path, bytes)
}

/// Removes files of an earlier copy that no longer exist in the sources.
fn remove_stale_files(tree: &Path, folder: &Path, tracked: &BTreeSet<String>) -> io::Result<()> {
    for item in fs::read_dir(folder)? {
        let path = item?.path();
        if path.is_dir() {
            remove_stale_files(tree, &path, tracked)?;
            continue;
        }
        let name = path.strip_prefix(tree).expect("it lies in the tree").to_string_lossy();
        if !tracked.contains(&*name) {
            fs::remove_file(&path)?;
        }
    }
    Ok(())
}

/// Builds the programs in `tree`, and the extension if `with_extension` is set. Returns their
/// folder, which is inside `folder`.
///
/// # Errors
/// If the build fails.
pub fn build(
    root: &Path,
    tree: &Path,
    folder: &Path,
    with_extension: bool,
) -> Result<PathBuf, String> {
    let target = target(root);
    // The programs contain the released module `kv`, so it is replaced first.
    let kv = pgraft_build::Rust::new(&tree.join("statemachines/kv")).locked();
    let (_, kv) = kv.build(&target.join("guests")).map_err(|error| error.to_string())?;
    write_changed(&tree.join(RELEASED_KV), &kv)
        .map_err(|error| format!("{RELEASED_KV}: {error}"))?;

    let mut cargo = cargo("build", root, tree, folder);
    for package in PROGRAMS.iter().chain(EXTENSION.iter().filter(|_| with_extension)) {
        cargo.args(["--package", package]);
    }
    compile(&mut cargo, tree).map(|_| folder.join("debug"))
}

/// Builds a program in `tests/` of a package, and copies it to [`test_program`].
///
/// # Errors
/// If the build fails.
pub fn build_test(
    root: &Path,
    tree: &Path,
    folder: &Path,
    [package, name]: [&str; 2],
) -> Result<(), String> {
    let mut cargo = cargo("test", root, tree, folder);
    cargo.args(["--no-run", "--message-format=json-render-diagnostics"]);
    let messages = compile(cargo.args(["--package", package, "--test", name]), tree)?;
    let mut messages = messages.lines().flat_map(serde_json::from_str::<serde_json::Value>);
    let built = messages.find(|it| it["profile"]["test"] == true).unwrap_or_default();
    let file = built["executable"].as_str().ok_or(format!("{package} has no test {name}"))?;
    let copied = fs::copy(file, test_program(&folder.join("debug"), package, name));
    copied.map(drop).map_err(|why| format!("{file}: {why}"))
}

/// The file of such a program in the folder of all programs.
pub fn test_program(programs: &Path, package: &str, name: &str) -> PathBuf {
    programs.join(format!("{package}-test-{name}"))
}

fn cargo(verb: &str, root: &Path, tree: &Path, folder: &Path) -> Command {
    let mut cargo = Command::new(std::env::var_os("CARGO").unwrap_or("cargo".into()));
    cargo.current_dir(tree).args([verb, "--locked", "--quiet", "--package", "pgraft-features"]);
    // With another path, pgrx would generate its bindings again.
    cargo.env("PGRX_HOME", root.join("target/pgrx"));
    // A release has no debug assertions, so the checkers must find the bugs without them.
    cargo.args(["--config", "profile.dev.debug-assertions=false"]);
    // The variables that cargo has set for this program must not influence the new build.
    for (name, _) in std::env::vars_os() {
        let name = name.to_string_lossy().into_owned();
        if name.starts_with("CARGO_PKG_") || name.starts_with("CARGO_MANIFEST_") {
            cargo.env_remove(name);
        }
    }
    // Uses the compiled libraries of the workspace, but does not replace its programs.
    cargo.env("CARGO_BUILD_BUILD_DIR", target(root)).env("CARGO_TARGET_DIR", folder);
    cargo
}

fn compile(cargo: &mut Command, tree: &Path) -> Result<String, String> {
    let output = cargo.output().map_err(|error| format!("cargo: {error}"))?;
    if !output.status.success() {
        let errors = String::from_utf8_lossy(&output.stderr);
        return Err(format!("{errors}the bugs in {} do not build", tree.display()));
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}
