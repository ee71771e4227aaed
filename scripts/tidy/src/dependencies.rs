//! Checks in the manifests which packages depend on which.

use std::collections::BTreeSet;

use toml::{Table, Value};

use crate::Tree;

/// A manifest and the packages that it must not depend on.
struct ForbiddenDependencies {
    manifest: &'static str,
    packages: &'static [&'static str],
}

const IO: [&str; 6] = ["tokio", "rusqlite", "wasmtime", "rand", "getrandom", "libc"];
const FORBIDDEN: [ForbiddenDependencies; 14] = [
    ForbiddenDependencies { manifest: "node/founding/Cargo.toml", packages: &IO },
    ForbiddenDependencies { manifest: "node/replica/Cargo.toml", packages: &IO },
    ForbiddenDependencies { manifest: "node/replay/Cargo.toml", packages: &IO },
    ForbiddenDependencies { manifest: "node/failover/supervisor/Cargo.toml", packages: &IO },
    ForbiddenDependencies { manifest: "statemachines/failover/Cargo.toml", packages: &IO },
    ForbiddenDependencies { manifest: "statemachines/sdk/Cargo.toml", packages: &IO },
    ForbiddenDependencies { manifest: "statemachines/auth/Cargo.toml", packages: &IO },
    ForbiddenDependencies { manifest: "statemachines/kv/Cargo.toml", packages: &IO },
    ForbiddenDependencies { manifest: "statemachines/membership/Cargo.toml", packages: &IO },
    ForbiddenDependencies {
        manifest: "node/host/Cargo.toml",
        packages: &["pgraft-kv", "pgraft-membership", "tokio"],
    },
    ForbiddenDependencies {
        manifest: "node/store/Cargo.toml",
        packages: &["pgraft-kv", "wasmtime", "tokio"],
    },
    // Replication must go on when the node fails, so `pgraft-run` uses only the node's socket.
    ForbiddenDependencies {
        manifest: "node/failover/run/Cargo.toml",
        packages: &["pgraft-core", "pgraft-host", "pgraft-store", "rusqlite", "wasmtime"],
    },
    ForbiddenDependencies {
        manifest: "node/failover/types/Cargo.toml",
        packages: &["pgraft-run", "pgraft-core", "tokio"],
    },
    // Otherwise an edit of the failover would compile the node, the extension and the simulation.
    ForbiddenDependencies {
        manifest: "node/core/Cargo.toml",
        packages: &["pgraft-run", "pgraft-supervisor"],
    },
];
const SIMULATORS: [&str; 2] = ["turmoil", "stateright"];
/// The package that `cargo install` builds. It contains all programs, including the checkers.
const PROGRAMS: &str = "scripts/programs/Cargo.toml";
/// Checkers, each with the only manifests that may depend on it.
const CHECKERS: [(&str, &[&str]); 3] = [
    ("pgraft-chaos", &["chaos/check/Cargo.toml"]),
    ("pgraft-model", &["chaos/check/Cargo.toml"]),
    ("pgraft-check", &[]),
];

/// Forbidden dependencies. Simulators are forbidden outside of `chaos` and `model`, even as
/// optional dependencies.
pub fn forbidden_dependencies(tree: &Tree) -> Vec<String> {
    let mut violations = Vec::new();
    for file in tree.ending("Cargo.toml").filter(|file| file.path != PROGRAMS) {
        let Ok(manifest) = file.text.parse::<Table>() else {
            violations.push(format!("{}: not TOML", file.path));
            continue;
        };
        let found = dependencies(&manifest);
        for rule in FORBIDDEN.iter().filter(|rule| rule.manifest == file.path) {
            for name in rule.packages.iter().filter(|name| found.contains(&(**name).to_owned())) {
                violations.push(format!("{}: must not depend on {name}", file.path));
            }
        }
        for (checker, allowed) in CHECKERS {
            if found.contains(&checker.to_owned()) && !allowed.contains(&file.path.as_str()) {
                violations.push(format!("{}: nothing builds on {checker}", file.path));
            }
        }
        if !file.path.starts_with("chaos/") && !file.path.starts_with("model/") {
            for name in SIMULATORS.iter().filter(|name| found.contains(&(**name).to_owned())) {
                violations.push(format!("{}: {name} is for tests only", file.path));
            }
        }
    }
    violations
}

/// All packages that `package` needs, directly or through other packages of the workspace.
pub fn all_dependencies(tree: &Tree, package: &str) -> BTreeSet<String> {
    let manifests = tree.ending("Cargo.toml").filter_map(|file| file.text.parse::<Table>().ok());
    let name = |manifest: &Table| Some(manifest.get("package")?.get("name")?.as_str()?.to_owned());
    let manifests: Vec<Table> = manifests.collect();
    let (mut found, mut open) = (BTreeSet::new(), vec![package.to_owned()]);
    while let Some(next) = open.pop() {
        let manifest = manifests.iter().find(|manifest| name(manifest).as_ref() == Some(&next));
        let needed = manifest.map(dependencies).unwrap_or_default();
        open.extend(needed.into_iter().filter(|needed| found.insert(needed.clone())));
    }
    found
}

/// Names under `[dependencies]`, including those for single targets. Dependencies of tests and
/// build scripts are not included.
fn dependencies(manifest: &Table) -> Vec<String> {
    let mut tables: Vec<&Value> = manifest.get("dependencies").into_iter().collect();
    if let Some(targets) = manifest.get("target").and_then(Value::as_table) {
        tables.extend(targets.values().filter_map(|target| target.get("dependencies")));
    }
    let names = tables.iter().filter_map(|table| table.as_table());
    names.flat_map(|table| table.keys().cloned()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_dependency_is_forbidden() {
        assert_eq!(forbidden_dependencies(&Tree::read()), Vec::<String>::new());
    }

    #[test]
    fn the_client_needs_neither_sqlite_nor_wasmtime() {
        let tree = Tree::read();
        for large in ["rusqlite", "wasmtime"] {
            assert!(all_dependencies(&tree, "pgraft-node").contains(large));
            assert!(!all_dependencies(&tree, "pgraft-client").contains(large));
        }
    }

    #[test]
    fn canary_a_forbidden_dependency_is_found() {
        let replica = Tree::of("node/replica/Cargo.toml", "[dependencies]\ntokio.workspace = true");
        assert_eq!(forbidden_dependencies(&replica).len(), 1);
        let both = "[dependencies]\npgraft-model.workspace = true";
        assert_eq!(forbidden_dependencies(&Tree::of("chaos/Cargo.toml", both)).len(), 1);
        assert!(forbidden_dependencies(&Tree::of("chaos/check/Cargo.toml", both)).is_empty());
        let hidden =
            "[target.'cfg(unix)'.dependencies]\nturmoil = { version = \"1\", optional = true }";
        assert_eq!(forbidden_dependencies(&Tree::of("node/Cargo.toml", hidden)).len(), 1);
    }
}
