//! Rules for documents and comments: the files they name exist, and docs/INTERNALS.md lists the
//! dependencies that are absent on purpose.

use std::collections::BTreeSet;
use std::path::Path;

use crate::{Source, Tree};

/// The contents of the documentation site.
const CONTENTS: &str = "docs/SUMMARY.md";

/// Markdown files that do not have exactly one title. The contents of the documentation site have
/// one for each part.
pub fn bad_titles(tree: &Tree) -> Vec<String> {
    let titles = |text: &str| {
        let mut fenced = false;
        let mut count = 0;
        for line in text.lines() {
            fenced ^= line.starts_with("```");
            count += usize::from(!fenced && line.starts_with("# "));
        }
        count
    };
    let pages = tree.ending(".md").filter(|file| file.path != CONTENTS);
    let bad = pages.filter(|file| titles(&file.text) != 1);
    bad.map(|file| format!("{}: not exactly one title", file.path)).collect()
}

/// Paths in backticks that do not exist. A word counts as a path if it begins with a folder of the
/// repository's root.
pub fn missing_paths(tree: &Tree) -> Vec<String> {
    let mut violations = Vec::new();
    for file in tree.ending(".md") {
        for word in file.text.split('`').skip(1).step_by(2).flat_map(str::split_whitespace) {
            if is_path(word) && !tree.has(word) {
                violations.push(format!("{}: {word} does not exist", file.path));
            }
        }
    }
    violations
}

/// Files that a comment or document names but that do not exist. A path may begin in the folder of
/// the comment, or in any folder above it.
pub fn missing_files(tree: &Tree) -> Vec<String> {
    let mut violations = Vec::new();
    for file in &tree.files {
        let is_text = |line: &&str| {
            let line = line.trim_start();
            let is_comment = line.starts_with("//") || line.starts_with("# ");
            is_comment || file.path.ends_with(".md")
        };
        let between = |c: char| !c.is_ascii_alphanumeric() && !"/._-".contains(c);
        let words = file.text.lines().filter(is_text).flat_map(|line| line.split(between));
        for word in words {
            let name = word.trim_end_matches('.').trim_start_matches("../");
            let mut folders = Path::new(&file.path).ancestors().skip(1);
            if is_file(name) && !folders.any(|at| tree.has(&at.join(name).to_string_lossy())) {
                violations.push(format!("{}: {name} does not exist", file.path));
            }
        }
    }
    violations
}

/// Whether the word is the name of a source file with its path, or of a document such as README.md.
fn is_file(word: &str) -> bool {
    // Files of a new machine's project, which the tutorial describes, files that a build makes, and
    // files of the user's computer.
    const NOT_IN_REPOSITORY: [&str; 6] =
        ["src/lib.rs", "tests/machine.rs", "examples/native.rs", "./operations", "target/", "/"];
    let Some((stem, ending)) = word.rsplit_once('.') else { return false };
    let is_upper = !stem.is_empty() && stem.chars().all(|c| c.is_ascii_uppercase() || c == '_');
    let is_named = stem.contains('/') && ["md", "rs", "toml", "wit"].contains(&ending);
    (is_named || is_upper && ending == "md")
        && !NOT_IN_REPOSITORY.iter().any(|at| word.starts_with(at))
}

/// Links in Markdown files whose file or heading does not exist, and pages that the contents of the
/// documentation site do not link.
pub fn broken_links(tree: &Tree) -> Vec<String> {
    let mut violations = Vec::new();
    let mut listed = BTreeSet::new();
    for file in tree.ending(".md") {
        let links = file.text.split("](").skip(1).filter_map(|rest| rest.split(')').next());
        for link in
            links.filter(|link| !link.contains("://") && !link.contains(char::is_whitespace))
        {
            let (name, heading) = link.split_once('#').unwrap_or((link, ""));
            let path = if name.is_empty() { file.path.clone() } else { target(&file.path, name) };
            let page = tree.files.iter().find(|page| page.path == path);
            if !tree.has(&path)
                || !heading.is_empty() && !page.is_some_and(|page| has(page, heading))
            {
                violations.push(format!("{}: {link} does not exist", file.path));
            }
            if file.path == CONTENTS {
                listed.insert(path);
            }
        }
    }
    let pages = tree.ending(".md").filter(|file| file.path.starts_with("docs/"));
    let missing = pages.filter(|file| file.path != CONTENTS && !listed.contains(&file.path));
    violations.extend(missing.map(|file| format!("{CONTENTS}: no link to {}", file.path)));
    violations
}

/// The path to which a link in a file leads.
fn target(file: &str, link: &str) -> String {
    let mut folders: Vec<&str> = file.split('/').collect();
    folders.pop();
    for part in link.split('/') {
        match part {
            ".." => drop(folders.pop()),
            part => folders.push(part),
        }
    }
    folders.join("/")
}

/// Whether a page has the heading to which a link such as `#full-disk` leads.
fn has(page: &Source, heading: &str) -> bool {
    let headings = page.text.lines().filter(|line| line.starts_with('#'));
    let mut names = headings.map(|line| {
        let text = line.trim_start_matches('#').trim().to_lowercase().replace(' ', "-");
        text.replace(|c: char| !c.is_alphanumeric() && c != '-' && c != '_', "")
    });
    names.any(|name| name == heading)
}

/// Messages in the tables of docs/TROUBLESHOOTING.md that no source file contains. `...` stands for
/// a value.
pub fn missing_messages(tree: &Tree) -> Vec<String> {
    let sources = tree.files.iter().filter(|file| {
        (file.path.ends_with(".rs") && file.path != "scripts/tidy/src/documents.rs")
            || file.path.ends_with(".sql")
    });
    let texts: Vec<String> = sources.map(|file| with_placeholders(&file.text)).collect();
    let mut violations = Vec::new();
    for page in tree.ending("TROUBLESHOOTING.md") {
        let rows = page.text.lines().filter_map(|line| line.strip_prefix("| `"));
        for message in rows.filter_map(|row| row.split('`').next()) {
            if !texts.iter().any(|text| text.contains(message)) {
                violations.push(format!("{}: no source has \"{message}\"", page.path));
            }
        }
    }
    violations
}

/// The source code with `...` instead of each value in a text, and without line breaks in texts.
pub fn with_placeholders(source: &str) -> String {
    let mut lines = source.split("\\\n");
    let mut joined = lines.next().unwrap_or_default().to_owned();
    lines.for_each(|line| joined += line.trim_start());
    let joined = joined.replace("\\\"", "\"");
    let mut parts = joined.split('{');
    let mut text = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        match part.split_once('}') {
            Some((value, rest)) if !value.contains([' ', '\n', '"']) => {
                text += "...";
                text += rest;
            }
            _ => {
                text += "{";
                text += part;
            }
        }
    }
    text
}

/// Lines that docs/INTERNALS.md must contain in its list "Absent on purpose", but does not.
pub fn undocumented_absences(tree: &Tree) -> Vec<String> {
    const LINES: [&str; 7] = [
        "`replica` knows no file, socket, clock, thread, random number or hash-map order.",
        "`replica`, the log and the transport do not interpret commands: they are bytes.",
        "Only the packages in `chaos` and `model` depend on turmoil and stateright.",
        "A machine imports nothing but the interface: no clock, no randomness, no WASI.",
        "Only the worker's main thread and SQL functions call PostgreSQL.",
        "One module uses `raft::`, one folder `rusqlite::`, and two folders `wasmtime::`.",
        "Only one file of the node reads the clocks of the operating system.",
    ];
    let page = tree.files.iter().find(|file| file.path == "docs/INTERNALS.md");
    let text = page.map_or("", |page| page.text.as_str());
    LINES.iter().filter(|line| !text.contains(**line)).map(|line| (*line).to_owned()).collect()
}

fn is_path(word: &str) -> bool {
    const FOLDERS: [&str; 7] =
        ["node/", "statemachines/", "pgrx-ext/", "docs/", "scripts/", "chaos/", "model/"];
    let plain = |c: char| c.is_ascii_alphanumeric() || "/._-".contains(c);
    FOLDERS.iter().any(|folder| word.starts_with(folder)) && word.chars().all(plain)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn documents_match_the_sources() {
        let tree = Tree::read();
        let rules = [
            bad_titles,
            missing_paths,
            missing_files,
            broken_links,
            missing_messages,
            undocumented_absences,
        ];
        let violations: Vec<String> = rules.iter().flat_map(|rule| rule(&tree)).collect();
        assert_eq!(violations, Vec::<String>::new());
    }

    #[test]
    fn canary_every_rule_finds_a_violation() {
        assert_eq!(bad_titles(&Tree::of("a.md", "no title")).len(), 1);
        assert_eq!(missing_paths(&Tree::of("a.md", "# a\nsee `docs/none.md`")).len(), 1);
        for planted in ["// See docs/NONE.md.", "//! as in WASM.md 4.2", "/// (`src/none.rs`)"] {
            let tree = Tree::of("node/core/src/lib.rs", planted);
            assert_eq!(missing_files(&tree).len(), 1, "{planted}");
        }
        assert_eq!(undocumented_absences(&Tree::default()).len(), 7);
        let links = "# Full disk\n[a](#full-disk) [b](../a.md#full-disk) [c](#empty) [d](b.md)";
        assert_eq!(broken_links(&Tree::of("a.md", links)).len(), 2);
        assert_eq!(broken_links(&Tree::of("docs/a.md", "# a")).len(), 1);
        let mut tree = Tree::of("docs/TROUBLESHOOTING.md", "| `no ... is \"here\"` |\n| `other` |");
        assert_eq!(missing_messages(&tree).len(), 2);
        let source = "error(\"no {} is \\\n    \\\"here\\\"\")";
        tree.files.extend(Tree::of("a.rs", source).files);
        assert_eq!(missing_messages(&tree).len(), 1);
    }
}
