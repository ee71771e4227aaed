//! The copy of the Rust SDK that a new project gets. The SDK is in no registry, and with the copy a
//! project builds on any computer.

use super::Files;

/// Folder of the copy in a project.
pub(super) const FOLDER: &str = "sdk";

macro_rules! sources {
    ($($path:literal),* $(,)?) => {
        &[$(($path, include_str!(concat!("../../../../statemachines/sdk/", $path)))),*]
    };
}

const SOURCES: &[(&str, &str)] = sources![
    "src/codec.rs",
    "src/export.rs",
    "src/guest.rs",
    "src/keyspace.rs",
    "src/lib.rs",
    "src/machine.rs",
    "src/native.rs",
    "src/native/interface.rs",
    "src/native/sandbox.rs",
    "src/native/script.rs",
    "src/native/serve.rs",
    "src/native/state.rs",
    "src/typed.rs",
    "src/typed/encoding.rs",
    "src/typed/key.rs",
    "src/typed/layout.rs",
    "src/typed/layout/probe.rs",
    "src/typed/layout/trace.rs",
    "src/typed/machine.rs",
    "src/typed/row.rs",
    "src/typed/survey.rs",
    "src/typed/table.rs",
];
const MANIFEST: &str = include_str!("../../templates/rust/sdk.toml");

/// The files of the copy, with their paths below `folder`.
pub(super) fn files(folder: &str) -> Files {
    let manifest = MANIFEST.replace("{{version}}", env!("CARGO_PKG_VERSION"));
    let others = [
        ("Cargo.toml", manifest.as_str()),
        ("LICENSE", include_str!("../../../../LICENSE")),
        ("wit/v0.1/machine.wit", pgraft_build::INTERFACE),
    ];
    // In a checkout, the folder of the interface is beside that of the SDK.
    let file = |(path, text): &(&str, &str)| {
        (format!("{folder}/{path}"), text.replace("path: \"../wit/", "path: \"wit/"))
    };
    SOURCES.iter().chain(&others).map(file).collect()
}

#[cfg(test)]
mod tests {
    use std::path::{Path, PathBuf};

    use toml::{Table, Value};

    use super::*;

    fn files_below(folder: &Path) -> Vec<PathBuf> {
        let paths = folder.read_dir().unwrap().map(|entry| entry.unwrap().path());
        paths.flat_map(|path| if path.is_dir() { files_below(&path) } else { vec![path] }).collect()
    }

    #[test]
    fn the_copy_has_every_source_file() {
        let sdk = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../statemachines/sdk");
        for file in files_below(&sdk.join("src")) {
            assert!(SOURCES.iter().any(|(path, _)| sdk.join(path) == file), "add {file:?}");
        }
    }

    #[test]
    fn the_copy_has_the_features_and_dependencies_of_the_sdk() {
        let parse = |text: &str| Value::Table(text.parse::<Table>().unwrap());
        let root = parse(include_str!("../../../../Cargo.toml"));
        let original = parse(include_str!("../../../../statemachines/sdk/Cargo.toml"));
        let copy = parse(MANIFEST);
        assert_eq!(copy["features"], original["features"]);
        assert_eq!(copy["package"]["edition"], root["workspace"]["package"]["edition"]);
        let wasm = "cfg(target_arch = \"wasm32\")";
        let sections = [(&copy, &original), (&copy["target"][wasm], &original["target"][wasm])];
        for (copy, original) in sections {
            for (name, original) in original["dependencies"].as_table().unwrap() {
                let mut expected = match root["workspace"]["dependencies"][name].clone() {
                    Value::Table(table) => table,
                    version => Table::from_iter([("version".to_owned(), version)]),
                };
                expected.extend(original.as_table().unwrap().clone());
                expected.remove("workspace");
                assert_eq!(copy["dependencies"].get(name), Some(&Value::Table(expected)), "{name}");
            }
        }
    }
}
