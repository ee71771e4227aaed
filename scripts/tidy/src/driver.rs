//! Rules for the driver of the failover: imports go only downwards, and each change of a file and
//! each program is a step that the tests can make fail.

use crate::Tree;
use crate::code::shipped_lines;

const FOLDER: &str = "node/failover/run/src/";
/// None of these modules imports another one.
const SIDE_BY_SIDE: [&str; 3] = ["gate", "archive", "config"];
/// What only these files may name.
const STEPS: [(&[&str], &[&str]); 5] = [
    (
        &["files.rs", "files/in_memory.rs", "steps/faults.rs"],
        &[
            "fs::write",
            "fs::rename",
            "fs::remove",
            "fs::create",
            "fs::copy",
            "fs::set_",
            "fs::hard_link",
            "fs::symlink(",
            "File::create",
            "DirBuilder",
            "OpenOptions",
            ".write(true)",
            ".create(true)",
        ],
    ),
    // The last two read only what Linux and PostgreSQL say about processes.
    (
        &[
            "files/reading.rs",
            "files.rs",
            "steps/faults.rs",
            "postgres/children.rs",
            "postgres/process_tree.rs",
        ],
        &["fs::read", "fs::metadata", ".exists()"],
    ),
    (&["postgres/children.rs"], &[".spawn()", ".output()", ".status()"]),
    (&["postgres/wire.rs"], &["message(b'Q'"]),
    (&["scope.rs"], &["spawn_blocking"]),
];

/// Imports of a module that stands earlier in the table of `lib.rs`, and I/O that is no step.
pub fn driver_violations(tree: &Tree) -> Vec<String> {
    let files = || tree.files.iter().filter_map(|it| Some((it.path.strip_prefix(FOLDER)?, it)));
    let table = files().filter(|(name, _)| *name == "lib.rs").flat_map(|(_, it)| it.text.lines());
    let cells = table.filter_map(|line| line.strip_prefix("//! | ")?.split('|').next());
    let layers = Vec::from_iter(cells.flat_map(|cell| cell.split('`').skip(1).step_by(2)));
    let place = |path: &str| {
        let module = path.split(|c: char| !c.is_alphanumeric() && c != '_').next();
        layers.iter().position(|layer| Some(*layer) == module)
    };
    let is_peer = |path: &str| place(path).is_some_and(|it| SIDE_BY_SIDE.contains(&layers[it]));
    let mut violations = Vec::new();
    for (name, file) in files().filter(|(name, _)| *name != "lib.rs") {
        let mut report =
            |line, what: &str| violations.push(format!("{}:{line}: {what}", file.path));
        if place(name).is_none() {
            report(1, "its module is not in the table of lib.rs");
        }
        for (number, line) in shipped_lines(&file.text) {
            if line.split("crate::").skip(1).any(|path| place(path) < place(name)) {
                report(number, "imports a higher layer");
            }
            let is_other_peer = |path| is_peer(path) && place(path) > place(name);
            if is_peer(name) && line.split("crate::").skip(1).any(is_other_peer) {
                report(number, "imports a module beside it; use a trait of interfaces.rs");
            }
            for (allowed, words) in STEPS.iter().filter(|(allowed, _)| !allowed.contains(&name)) {
                if words.iter().any(|word| line.contains(word)) && !line.contains("\"/proc/") {
                    report(number, &format!("use a function of {}", allowed[0]));
                }
            }
        }
    }
    violations
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_driver_keeps_its_layers_and_steps() {
        assert_eq!(driver_violations(&Tree::read()), Vec::<String>::new());
    }

    #[test]
    fn canary_an_upward_import_and_a_hidden_write_are_found() {
        let count = |name: &str, text: &str| {
            let table = "//! | `a` | `A` |\n//! | `gate`, `config`, `b`, `c` | |";
            let files = [("lib.rs", table), (name, text)];
            let files = files.map(|(name, text)| Tree::of(&format!("{FOLDER}{name}"), text).files);
            driver_violations(&Tree { files: files.into_iter().flatten().collect() }).len()
        };
        assert_eq!(count("b/x.rs", "use crate::{b, c::C};"), 0);
        assert_eq!(count("b/x.rs", "use crate::{c, a::A};"), 1);
        assert_eq!(count("b.rs", "std::fs::rename(a, b);\ncommand.output().await"), 2);
        assert_eq!(count("b.rs", "fs::read(a).unwrap_or_default();\nb.exists()"), 2);
        assert_eq!(count("gate/x.rs", "use crate::{b, gate};\nuse crate::config;"), 1);
        assert_eq!(count("d.rs", ""), 1);
    }
}
