//! Finds the layout of the C structures that the extension declares again in Rust, because pgrx
//! lacks them. To build the extension for each major version would take minutes, so this cuts the
//! declarations out of its source, and compiles only them.

use std::fs;
use std::path::Path;
use std::process::Command;

use crate::compiler::{Assumption, compile_and_run};

/// Each `#[repr(C)]` structure of the extension, and its name in C if it is a copy.
const STRUCTURES: [(&str, Option<&str>); 4] = [
    ("Port", Some("Port")),
    ("Methods", Some("PQcommMethods")),
    ("Link", Some("BackgroundWorkerLink")),
    ("Origin", None),
];

/// The types that the declarations use. The real `pg_sys` is generated from the headers.
const IMPORTS: &str = "
    use std::ffi::*;
    use std::mem::offset_of;
    mod pg_sys {
        pub type pgsocket = i32;
        #[repr(C)] pub struct SockAddr { addr: [u64; 16], salen: u32 }
    }
";

/// The C name of a Rust field. An array that stands for several members gets the first one's name.
fn member_in_c(field: &str) -> &str {
    match field {
        "can_accept_connections" => "canAcceptConnections",
        "keepalives" => "default_keepalives_idle",
        "scram_keys" => "scram_ClientKey",
        "reset" => "comm_reset",
        "put" => "putmessage",
        "put_without_blocking" => "putmessage_noblock",
        "previous" => "prev",
        same => same,
    }
}

/// The text of all files below a folder.
pub(crate) fn read_sources(folder: &Path) -> String {
    let entries = fs::read_dir(folder).expect("the folder exists");
    let read = |path: &Path| match path.is_dir() {
        true => read_sources(path),
        false => fs::read_to_string(path).expect("a source file is text"),
    };
    entries.map(|entry| read(&entry.expect("the folder is readable").path())).collect()
}

/// The offset of each field of each copied structure. `sources` must have the layout of rustfmt.
/// This writes and runs a Rust program that prints lines such as `offsetof(Port, sock)=0`: a C
/// expression, and the value that it has in the Rust copy.
pub(crate) fn assumptions(sources: &str, major: u32) -> Vec<Assumption> {
    let mut declarations = String::new();
    // PostgreSQL calls through the extension's own `Methods`, so that copy must be complete.
    let mut prints = String::from(r#"println!("sizeof(PQcommMethods)={}", size_of::<Methods>());"#);
    for rest in sources.split("#[repr(C)]").skip(1) {
        let (declaration, _) = rest.split_once("\n}").expect("the structure ends");
        let (head, fields) = declaration.split_once(" {\n").expect("the structure has fields");
        let name = last_word(head);
        let known = STRUCTURES.iter().find(|(known, _)| *known == name);
        let (_, c_name) = known.unwrap_or_else(|| panic!("add {name} to STRUCTURES"));
        let Some(c_name) = c_name else { continue };
        declarations += &format!("#[repr(C)]{declaration}\n}}\n");
        for line in fields.lines().filter(|line| !line.trim().starts_with("//")) {
            prints += &match line.split_once(": ").map(|(before, _)| last_word(before)) {
                Some(field) => format!(
                    "println!(\"offsetof({c_name}, {})={{}}\", offset_of!({name}, {field}));\n",
                    member_in_c(field)
                ),
                // The `cfg` of a field also applies to the statement that prints it.
                None => line.to_owned(),
            };
        }
    }
    let mut rustc = Command::new("rustc");
    rustc.args(["--edition=2024", "--cap-lints=allow", &format!("--cfg=feature=\"pg{major}\"")]);
    let source = format!("{IMPORTS}{declarations}fn main() {{\n{prints}}}\n");
    let parse = |line: &str| {
        let (expression, value) = line.split_once('=')?;
        Some(Assumption { expression: expression.to_owned(), value: value.parse().ok()? })
    };
    let printed = compile_and_run(rustc, "main.rs", &source);
    printed.lines().map(|line| parse(line).expect("a line is EXPRESSION=NUMBER")).collect()
}

fn last_word(text: &str) -> &str {
    text.split_whitespace().last().unwrap_or_default()
}
