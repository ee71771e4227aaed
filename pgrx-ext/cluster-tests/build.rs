//! Writes the macro of tests/majors/mod.rs, with a test for each feature `pgNN` of the extension.

use std::error::Error;
use std::fmt::Write as _;
use std::path::Path;
use std::{env, fs};

fn main() -> Result<(), Box<dyn Error>> {
    let manifest = include_str!("../Cargo.toml");
    let major_of = |line: &str| line.strip_prefix("pg")?.split_once(" = ")?.0.parse::<u32>().ok();
    let mut tests = String::new();
    for major in manifest.lines().filter_map(major_of) {
        writeln!(tests, "#[test] fn postgresql_{major}() {{ $check({major}); }}")?;
    }
    assert!(!tests.is_empty(), "pgrx-ext/Cargo.toml has no features pgNN");
    let code = format!("macro_rules! test_each_major {{ ($check:ident) => {{ {tests} }}; }}");
    fs::write(Path::new(&env::var("OUT_DIR")?).join("majors.rs"), code)?;
    println!("cargo::rerun-if-changed=../Cargo.toml");
    Ok(())
}
