//! Checks that META.json, the description for the PostgreSQL Extension Network, is complete and has
//! the version of Cargo.toml.

use serde_json::Value;
use toml::Table;

use crate::Tree;

/// Violations of PGXN's specification 1.0.0, and other versions than that of Cargo.toml.
///
/// # Panics
/// If Cargo.toml or META.json is missing or malformed.
pub fn wrong_metadata(tree: &Tree) -> Vec<String> {
    const REQUIRED: [&str; 7] =
        ["name", "version", "abstract", "maintainer", "license", "provides", "meta-spec"];
    let text = |path: &str| {
        let file = tree.files.iter().find(|file| file.path == path);
        file.map(|file| file.text.clone()).expect("the file exists")
    };
    let manifest: Table = text("Cargo.toml").parse().expect("Cargo.toml is TOML");
    let version = manifest["workspace"]["package"]["version"].as_str();
    let meta: Value = serde_json::from_str(&text("META.json")).expect("META.json is JSON");
    let missing = REQUIRED.iter().filter(|field| meta[**field].is_null());
    let mut violations: Vec<String> =
        missing.map(|field| format!("META.json: no {field}")).collect();
    for place in [&meta["version"], &meta["provides"]["pgraft"]["version"]] {
        if place.as_str() != version {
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
        assert_eq!(wrong_metadata(&Tree::read()), Vec::<String>::new());
    }

    #[test]
    fn canary_wrong_metadata_is_found() {
        let mut tree = Tree::of("Cargo.toml", "[workspace.package]\nversion = \"2.0.0\"");
        tree.files.extend(Tree::of("META.json", r#"{"version": "1.0.0"}"#).files);
        assert_eq!(wrong_metadata(&tree).len(), 6 + 2);
    }
}
