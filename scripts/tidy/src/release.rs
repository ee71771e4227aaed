//! Checks the files that repeat the version of Cargo.toml, and that META.json, the description for
//! the PostgreSQL Extension Network, is complete.

use serde_json::Value;
use toml::Table;

use crate::Tree;

/// Files that must repeat the version, each with the text before its first mention.
const REPEATED: [(&str, &str); 3] = [
    ("CHANGELOG.md", "\n## "),
    ("scripts/kubernetes/Dockerfile", "--tag pgraft:"),
    ("scripts/kubernetes/nodes.yaml", "image: pgraft:"),
];

fn text<'a>(tree: &'a Tree, path: &str) -> &'a str {
    tree.files.iter().find(|file| file.path == path).map_or("", |file| &file.text)
}

fn version(tree: &Tree) -> String {
    let manifest: Table = text(tree, "Cargo.toml").parse().expect("Cargo.toml is TOML");
    manifest["workspace"]["package"]["version"].as_str().expect("a version is text").to_owned()
}

/// Files with another version than that of Cargo.toml, and state machines that use this version:
/// each release would change them.
///
/// # Panics
/// If Cargo.toml is missing or malformed.
pub fn wrong_versions(tree: &Tree) -> Vec<String> {
    let version = version(tree);
    let mut violations = Vec::new();
    for (path, before) in REPEATED {
        let found = text(tree, path).split_once(before);
        if found.and_then(|(_, rest)| rest.split_whitespace().next()) != Some(&version) {
            violations.push(format!("{path}: write {version} after {before:?}"));
        }
    }
    for file in tree.ending(".rs").filter(|file| file.path.starts_with("statemachines/")) {
        if file.text.contains("CARGO_PKG_VERSION") {
            violations.push(format!("{}: a machine needs a version of its own", file.path));
        }
    }
    violations
}

/// Violations of PGXN's specification 1.0.0, and other versions than that of Cargo.toml.
///
/// # Panics
/// If Cargo.toml or META.json is missing or malformed.
pub fn wrong_metadata(tree: &Tree) -> Vec<String> {
    const REQUIRED: [&str; 7] =
        ["name", "version", "abstract", "maintainer", "license", "provides", "meta-spec"];
    let version = version(tree);
    let meta: Value = serde_json::from_str(text(tree, "META.json")).expect("META.json is JSON");
    let missing = REQUIRED.iter().filter(|field| meta[**field].is_null());
    let mut violations: Vec<String> =
        missing.map(|field| format!("META.json: no {field}")).collect();
    for place in [&meta["version"], &meta["provides"]["pgraft"]["version"]] {
        if place.as_str() != Some(&version) {
            violations.push(format!("META.json: version {place} instead of {version:?}"));
        }
    }
    violations
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_metadata_is_right() {
        let tree = Tree::read();
        assert_eq!([wrong_metadata(&tree), wrong_versions(&tree)].concat(), Vec::<String>::new());
    }

    #[test]
    fn canary_wrong_versions_are_found() {
        let mut tree = Tree::of("Cargo.toml", "[workspace.package]\nversion = \"2.0.0\"");
        tree.files.extend(Tree::of("CHANGELOG.md", "# Changelog\n## 1.1.0\n## 2.0.0\n").files);
        tree.files.extend(Tree::of("scripts/kubernetes/nodes.yaml", "image: pgraft:2.0.0").files);
        tree.files.extend(Tree::of("statemachines/a.rs", "CARGO_PKG_VERSION").files);
        assert_eq!(wrong_versions(&tree).len(), 2 + 1);
    }

    #[test]
    fn canary_wrong_metadata_is_found() {
        let mut tree = Tree::of("Cargo.toml", "[workspace.package]\nversion = \"2.0.0\"");
        tree.files.extend(Tree::of("META.json", r#"{"version": "1.0.0"}"#).files);
        assert_eq!(wrong_metadata(&tree).len(), 6 + 2);
    }
}
