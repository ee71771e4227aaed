//! Tests that the modules in the repository match their sources. Needs Rust's target for
//! WebAssembly.

use std::path::{Path, PathBuf};
use std::process::Command;

use pgraft_build::Rust;
use pgraft_bundle::Module;

/// Writes the modules for tests again, and the file of a new version of a built-in module.
const UPDATE: &str = "UPDATE_RELEASED_MODULES";
/// The newest released version of each built-in module.
const VERSIONS: [(&str, &str); 4] =
    [("kv", "1.2.0"), ("membership", "1.3.0"), ("auth", "1.0.0"), ("failover", "1.4.0")];

fn released() -> impl Iterator<Item = &'static Module> {
    pgraft_bundle::modules().iter().chain([pgraft_bundle::auth(), pgraft_bundle::failover()])
}

/// Any change of the SDK changes the bytes of a module, and a released one must keep them.
const RELEASED_SDK: &str = r#"tar -xf releases/486c60c/sdk.tar.xz -C "$0""#;

/// Copies the sources, runs the shell command `change`, and returns the copy of `statemachines`.
/// Cargo mixes the version of a package into the names of its symbols. So the packages of the copy
/// have a fixed version, and a new release of pgraft changes no module.
fn copy_of_sources(name: &str, change: &str) -> PathBuf {
    const COPY: &str = r#"rm -rf "$0"; mkdir -p "$0"
        cp -a Cargo.* rust-toolchain.toml chaos model node pgrx-ext scripts statemachines "$0"
        sed -i '0,/^version = .*/s//version = "1.0.0"/' "$0/Cargo.toml"
        sed -i '/^name = "pgraft/{n;s/.*/version = "1.0.0"/}' "$0/Cargo.lock""#;
    let copy = Path::new(env!("CARGO_TARGET_TMPDIR")).join(name);
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    let script = format!("{COPY}\n{change}");
    let status = Command::new("sh").args(["-ec", &script]).arg(&copy).current_dir(root).status();
    assert!(status.is_ok_and(|status| status.success()));
    copy.join("statemachines")
}

/// Builds a project and compares the result with a file below `statemachines`.
fn assert_built_from(file: &str, project: &Path, feature: Option<&str>) {
    let machines = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let mut build = Rust::new(project).locked();
    if let Some(feature) = feature {
        build = build.feature(feature);
    }
    let guests = Path::new(env!("CARGO_TARGET_TMPDIR")).with_file_name("guests");
    let (_, built) = build.build(&guests).unwrap_or_else(|why| panic!("{file}: {why}"));
    let is_released = file.starts_with("released/") && machines.join(file).exists();
    if std::env::var_os(UPDATE).is_some() && !is_released {
        std::fs::write(machines.join(file), &built).expect("the checkout is writable");
    }
    let is_equal = std::fs::read(machines.join(file)).is_ok_and(|stored| stored == built);
    assert!(
        is_equal || !is_released,
        "the sources of {file} have changed, but a released module never changes. \
         releases/README.md says how to make a new version"
    );
    assert!(
        is_equal,
        "the sources of {file} have changed. If this is intended, run\n  \
         {UPDATE}=1 cargo test -p pgraft-test-modules -- --include-ignored"
    );
}

/// Held during builds, because all versions of a project have the same output file.
static BUILDING: std::sync::Mutex<()> = std::sync::Mutex::new(());

#[test]
fn released_modules_are_built_from_these_sources() {
    let _alone = BUILDING.lock();
    let machines = copy_of_sources("released-sdk", RELEASED_SDK);
    for Module { name, component, .. } in released() {
        let (_, version) = VERSIONS.iter().find(|(known, _)| known == name).expect("a version");
        let file = format!("released/{name}-{version}.wasm");
        assert_built_from(&file, &machines.join(name), None);
        let stored = std::fs::read(Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join(&file));
        assert!(stored.unwrap() == *component, "pgraft-bundle must contain {file}");
    }
}

#[test]
#[ignore = "builds seven modules; scripts/test --all runs it"]
fn test_modules_are_built_from_these_sources() {
    let _alone = BUILDING.lock();
    let machines = copy_of_sources("present-sdk", "");
    for (name, project, feature) in [
        ("counter", "test-modules/counter", None),
        ("counter-v1", "test-modules/counter", Some("v1")),
        ("counter-narrow", "test-modules/counter", Some("narrow")),
        ("example-counter", "examples/counter", None),
        ("ledger", "test-modules/ledger", None),
        ("kv-next", "kv", Some("next")),
        ("kv-failing-migration", "kv", Some("failing-migration")),
    ] {
        assert_built_from(
            &format!("test-modules/built/{name}.wasm"),
            &machines.join(project),
            feature,
        );
    }
}

/// A path in a panic message would make the module's hash, and so the cluster's identity, depend on
/// the folder of the build.
#[test]
fn released_modules_contain_no_path_of_the_build() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..").canonicalize().unwrap();
    let home = std::env::var("HOME").unwrap();
    let mut foreign = vec![root.to_str().unwrap().to_owned(), format!("{home}/.")];
    foreign.extend(std::env::var("CARGO_HOME").ok());
    foreign.extend([".rustup", ".cargo/registry", "target/guests"].map(str::to_owned));
    for module in released() {
        let contains = |text: &[u8]| module.component.windows(text.len()).any(|part| part == text);
        for path in &foreign {
            assert!(!contains(path.as_bytes()), "module {} contains {path}", module.name);
        }
        // Canary: the remapped form of the same paths is there.
        assert!(contains(b"/rustc/"));
    }
}
