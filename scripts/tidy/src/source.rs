//! Rules for single files: length, header and unfinished work.

use crate::Tree;

/// Maximum number of columns in a line.
const COLUMNS_MAX: usize = 100;
/// Maximum number of lines in a source file.
const LINES_MAX: usize = 800;

/// Source lines that are too long.
pub fn long_lines(tree: &Tree) -> Vec<String> {
    let mut violations = Vec::new();
    for file in tree.ending(".rs") {
        for (number, line) in file.text.lines().enumerate() {
            let columns = line.chars().count();
            if columns > COLUMNS_MAX {
                let path = &file.path;
                violations.push(format!("{path}:{}: {columns} columns", number + 1));
            }
        }
    }
    violations
}

/// Source files that are too long and should be split.
pub fn long_files(tree: &Tree) -> Vec<String> {
    let long = tree.ending(".rs").filter(|file| file.text.lines().count() > LINES_MAX);
    long.map(|file| format!("{}: over {LINES_MAX} lines", file.path)).collect()
}

/// Source files without a module comment at the top.
pub fn undocumented_files(tree: &Tree) -> Vec<String> {
    let undocumented = tree.ending(".rs").filter(|file| !file.text.starts_with("//!"));
    undocumented.map(|file| format!("{}: does not begin with //!", file.path)).collect()
}

/// Markers of unfinished work.
pub fn unfinished(tree: &Tree) -> Vec<String> {
    let marks = [concat!("FIX", "ME"), concat!("TO", "DO"), concat!("#[ign", "ore]")];
    let mut violations = Vec::new();
    for file in tree.files.iter().filter(|file| is_code(&file.path)) {
        for mark in marks.iter().filter(|mark| file.text.contains(**mark)) {
            violations.push(format!("{}: {mark}", file.path));
        }
    }
    violations
}

/// Scripts that do not stop at an error, or have no usage line.
pub fn bad_scripts(tree: &Tree) -> Vec<String> {
    let mut violations = Vec::new();
    for file in tree.files.iter().filter(|file| file.text.starts_with("#!/usr/bin/env bash")) {
        let mut report = |what: &str| violations.push(format!("{}: {what}", file.path));
        if !file.text.contains("set -euo pipefail") {
            report("no set -euo pipefail");
        }
        if file.path.starts_with("scripts/") && !file.text.contains(&format!("#   {}", file.path)) {
            report("no usage line");
        }
    }
    violations
}

fn is_code(path: &str) -> bool {
    [".rs", ".toml", ".sql", ".wit"].iter().any(|end| path.ends_with(end))
        || path.starts_with("scripts/")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_are_short_documented_and_finished() {
        let tree = Tree::read();
        let rules = [long_lines, long_files, undocumented_files, unfinished, bad_scripts];
        let violations: Vec<String> = rules.iter().flat_map(|rule| rule(&tree)).collect();
        assert_eq!(violations, Vec::<String>::new());
    }

    #[test]
    fn canary_every_rule_finds_a_violation() {
        let line = "x".repeat(COLUMNS_MAX + 1);
        assert_eq!(long_lines(&Tree::of("a.rs", &line)).len(), 1);
        let lines = "//! a\n".repeat(LINES_MAX + 1);
        assert_eq!(long_files(&Tree::of("a.rs", &lines)).len(), 1);
        assert_eq!(undocumented_files(&Tree::of("a.rs", "fn main() {}")).len(), 1);
        assert_eq!(unfinished(&Tree::of("a.rs", concat!("// TO", "DO"))).len(), 1);
        assert_eq!(bad_scripts(&Tree::of("scripts/a", "#!/usr/bin/env bash\n")).len(), 2);
    }
}
