//! Builds modules of state machines for tests and converts them to SQL literals.

use std::fmt::Write as _;
use std::fs;
use std::process::Command;

use pgraft_servers::root;

/// The bytes of a module.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Module(Vec<u8>);

impl Module {
    /// Reads a module of statemachines/test-modules/built.
    ///
    /// # Panics
    /// If there is no module of this name.
    pub fn for_tests(name: &str) -> Module {
        let file = root().join(format!("statemachines/test-modules/built/{name}.wasm"));
        Module(fs::read(file).unwrap_or_else(|e| panic!("{name}: {e}")))
    }

    /// Creates a project with `pgraft-check new NAME` and builds it.
    ///
    /// # Panics
    /// If `pgraft-check` is not built, or if the build fails.
    pub fn of_new_project(name: &str) -> Module {
        let check = root().join("target/debug/pgraft-check");
        assert!(check.exists(), "build it: cargo build");
        let within = root().join("target/cluster-tests-projects");
        if within.exists() {
            fs::remove_dir_all(&within).expect("old projects can be deleted");
        }
        fs::create_dir_all(&within).expect("a folder for the project");
        let status = Command::new(check).args(["new", name, "--within"]).arg(&within).status();
        assert!(status.expect("pgraft-check starts").success(), "pgraft-check new {name}");
        let built =
            pgraft_build::Rust::new(&within.join(name)).build(&root().join("target/guests"));
        Module(built.unwrap_or_else(|e| panic!("{name}: {e}")).1)
    }

    /// A module with the given bytes, which need not be valid.
    pub fn of(bytes: &[u8]) -> Module {
        Module(bytes.to_vec())
    }

    /// Adds a custom section without a meaning. The result is a different module with the same
    /// behaviour.
    #[must_use]
    pub fn resealed(&self, seal: &str) -> Module {
        let length = |bytes: usize| u8::try_from(bytes).ok().filter(|size| *size < 128);
        let name = length(seal.len()).expect("a short name");
        let section = length(seal.len() + 1).expect("a short name");
        let mut bytes = self.0.clone();
        bytes.extend([0, section, name]);
        bytes.extend(seal.as_bytes());
        Module(bytes)
    }

    /// The module as an SQL literal.
    pub fn literal(&self) -> String {
        bytea(&self.0)
    }
}

/// Converts bytes to an SQL literal.
pub fn bytea(bytes: &[u8]) -> String {
    let mut text = String::from("'\\x");
    for byte in bytes {
        write!(text, "{byte:02x}").expect("writing to a String cannot fail");
    }
    text + "'::bytea"
}
