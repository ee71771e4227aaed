//! Ordinary builds skip the programs of this package, so this test checks that its manifest has
//! what their sources need.

use std::path::Path;

use toml::Table;

fn manifest(folder: &Path) -> Table {
    let text = std::fs::read_to_string(folder.join("Cargo.toml")).expect("a package has one");
    text.parse().expect("cargo has read it")
}

/// The packages that the program in `source` can use, but that `ours` does not depend on.
fn missing(ours: &Table, source: &Path) -> Vec<String> {
    let folder = source.ancestors().find(|folder| folder.join("Cargo.toml").is_file());
    let folder = folder.expect("a program belongs to a package");
    let theirs = manifest(folder);
    let mut needed: Vec<&str> =
        theirs["dependencies"].as_table().expect("a table").keys().map(String::as_str).collect();
    if folder.join("src/lib.rs").is_file() {
        needed.extend(theirs["package"]["name"].as_str());
    }
    needed.retain(|name| ours["dependencies"].get(name).is_none());
    needed.into_iter().map(str::to_owned).collect()
}

#[test]
fn the_dependencies_cover_those_of_every_program() {
    let here = Path::new(env!("CARGO_MANIFEST_DIR"));
    let mut ours = manifest(here);
    let programs = ours["bin"].as_array().unwrap().iter();
    let sources: Vec<_> = programs.map(|bin| here.join(bin["path"].as_str().unwrap())).collect();
    for source in &sources {
        assert!(source.is_file(), "{} does not exist", source.display());
        let missing = missing(&ours, source);
        assert!(missing.is_empty(), "add {missing:?} to scripts/programs/Cargo.toml");
    }

    ours["dependencies"].as_table_mut().unwrap().remove("clap");
    assert_eq!(missing(&ours, &sources[0]), ["clap"]);
}
