//! Rules for single files: length, header, unfinished work, and the form of scripts.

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
        // `scripts/test-NAME` is a link.
        let usage =
            format!("#   {}", file.path).replace("scripts/test-", "chaos/deployments/test-");
        if file.path.starts_with("scripts/") && !file.text.contains(&usage) {
            report("no usage line");
        }
    }
    violations
}

/// Lines of scripts with the address of a package archive. A script installs a package by its name,
/// so that the user's own mirror and its signatures are used.
pub fn archive_addresses(tree: &Tree) -> Vec<String> {
    const MARKS: [&str; 7] = ["/pool/", "/dists/", ".deb", ".rpm", ".whl", ".conda", ".crate"];
    const COMMANDS: [&str; 4] = ["deb ", "deb-src ", "URIs:", "debootstrap"];
    let is_archive = |line: &str| {
        let Some((before, address)) = line.split_once("://") else { return false };
        let address = address.split([' ', '"', '\'']).next().unwrap_or_default();
        let path = address.find('/').map_or("", |at| &address[at..]);
        let is_remote = ["http", "https", "ftp"].iter().any(|scheme| before.ends_with(scheme));
        is_remote
            && (MARKS.iter().any(|mark| path.contains(mark))
                || COMMANDS.iter().any(|command| before.contains(command)))
    };
    let scripts = tree.files.iter().filter(|file| {
        let is_script = file.path.starts_with("scripts/") && !file.path.ends_with(".rs");
        is_script || file.path.starts_with(".ci/") || file.path.ends_with("Dockerfile")
    });
    let mut violations = Vec::new();
    for file in scripts {
        for (number, _) in (1..).zip(file.text.lines()).filter(|(_, line)| is_archive(line)) {
            violations.push(format!("{}:{number}: the address of a package archive", file.path));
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
    fn scripts_install_packages_by_name() {
        assert_eq!(archive_addresses(&Tree::read()), Vec::<String>::new());
    }

    #[test]
    fn canary_the_address_of_an_archive_is_found() {
        for (line, count) in [
            ("curl --output a \"http://mirror.invalid/pool/main/$package\"", 1),
            ("curl https://mirror.invalid/etcd_1_amd64.deb", 1),
            ("echo 'deb http://mirror.invalid/security stable main' >> sources.list", 1),
            ("debootstrap stable root http://mirror.invalid", 1),
            ("apt-get install ./pgraft.deb", 0),
            ("curl http://127.0.0.1:2379/health", 0),
        ] {
            assert_eq!(archive_addresses(&Tree::of("scripts/a", line)).len(), count, "{line}");
        }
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
