//! Compares the constants and offsets in `pgraft_formats::pg`, and the structures that the
//! extension copies, with the C headers of the default major version of PostgreSQL.
//! `PGRAFT_TEST_MAJOR` selects another version, which must then be installed.

mod compiler;
mod extension;

use std::fs;
use std::path::PathBuf;

use compiler::{Assumption, contradictions};
use pgraft_formats::pg::DEFINITIONS;
use pgraft_formats::version::Major;
use pgraft_servers::{default_major, pg_config, report_skip, root};

fn extension_sources() -> String {
    extension::read_sources(&root().join("pgrx-ext/src"))
}

fn all_assumptions(extension_sources: &str, major: u32) -> Vec<Assumption> {
    let definitions = DEFINITIONS.concat().into_iter().filter(|it| it.since_major <= major);
    definitions
        .map(|it| Assumption { expression: it.expression.to_owned(), value: it.value })
        .chain(extension::assumptions(extension_sources, major))
        .collect()
}

fn pg_config_or_skip(major: u32) -> Option<PathBuf> {
    pg_config(major).inspect_err(|why| report_skip(&format!("the check of headers: {why}"))).ok()
}

#[test]
fn each_number_is_that_of_the_headers() {
    let compare = |major: u32, pg_config: PathBuf| {
        let assumptions = all_assumptions(&extension_sources(), major);
        assert_eq!(contradictions(&pg_config, &assumptions), [""; 0], "PostgreSQL {major}");
        println!("PostgreSQL {major}: {} numbers agree", assumptions.len());
    };
    if let Ok(selected) = std::env::var("PGRAFT_TEST_MAJOR") {
        let major = selected.parse().unwrap();
        return compare(major, pg_config(major).unwrap());
    }
    if let Some(pg_config) = pg_config_or_skip(default_major()) {
        compare(default_major(), pg_config);
    }
}

#[test]
fn canary_a_wrong_offset_and_a_missing_field_are_found() {
    let Some(pg_config) = pg_config_or_skip(default_major()) else { return };
    // Without this field, the later field `ssl` moves in the extension's copy of `Port`.
    let sources = extension_sources().replace("    peer_cert_valid: bool,\n", "");
    let mut assumptions = all_assumptions(&sources, default_major());
    assumptions.iter_mut().find(|it| it.expression.contains("nextXid")).unwrap().value += 8;

    let found = contradictions(&pg_config, &assumptions);
    assert_eq!(found.len(), 2, "{found:?}");
    assert!(found[0].starts_with("offsetof(CheckPoint, nextXid) is "), "{found:?}");
    assert!(found[1].starts_with("offsetof(Port, ssl) is "), "{found:?}");
}

/// The lines that define a field, or have a hexadecimal number.
fn bare_numbers(source: &str) -> Vec<&str> {
    source.lines().filter(|line| line.contains("Field::at(") || line.contains("0x")).collect()
}

#[test]
fn no_parser_defines_a_field_or_a_flag_that_the_comparison_would_miss() {
    assert_eq!(bare_numbers("Field::at(24)\npg::XLOG_SWITCH\ninfo == 0x40").len(), 2, "canary");
    for entry in fs::read_dir(root().join("node/failover/formats/src")).unwrap() {
        let path = entry.unwrap().path();
        if !path.ends_with("pg.rs") && !path.ends_with("field.rs") {
            let source = fs::read_to_string(&path).unwrap();
            assert_eq!(bare_numbers(&source), [""; 0], "move these from {path:?} to pg.rs");
        }
    }
}

#[test]
fn exactly_the_major_versions_of_the_extension_are_accepted() {
    let manifest = fs::read_to_string(root().join("pgrx-ext/Cargo.toml")).unwrap();
    // The line of a feature begins like `pg17 = `.
    let feature = |line: &str| line.strip_prefix("pg")?.split_once(" = ")?.0.parse::<u32>().ok();
    assert_eq!(
        Vec::from_iter((0..100).filter(|number| Major::new(*number).is_ok())),
        Vec::from_iter(manifest.lines().filter_map(feature)),
        "SUPPORTED_MAJORS must agree with the features in pgrx-ext/Cargo.toml"
    );
}
