//! Checks the places that depend on the list of PostgreSQL's major versions, which are the features
//! `pgNN` of pgrx-ext/Cargo.toml.

use crate::Tree;

const MANIFEST: &str = "pgrx-ext/Cargo.toml";

/// The numbers that directly follow `prefix` in `text`.
fn numbers_after(text: &str, prefix: &str) -> Vec<u32> {
    let number = |rest: &str| rest.split(|it: char| !it.is_ascii_digit()).next()?.parse().ok();
    text.split(prefix).skip(1).filter_map(number).collect()
}

/// The supported versions, the oldest first.
fn majors(tree: &Tree) -> Vec<u32> {
    tree.ending(MANIFEST).flat_map(|file| numbers_after(&file.text, "\npg")).collect()
}

/// Conditions that do not name exactly the versions before a change in PostgreSQL. With such a
/// condition, the next major version would get the code for the old ones.
pub fn conditions_on_new_majors(tree: &Tree) -> Vec<String> {
    let majors = majors(tree);
    let mut violations = Vec::new();
    for file in tree.ending(".rs").filter(|file| file.path.starts_with("pgrx-ext/")) {
        for condition in file.text.split("cfg") {
            let named = numbers_after(condition, "feature = \"pg");
            if named == majors || !majors.starts_with(&named) {
                let remedy = "name all versions before the change, and use not(...) for the others";
                violations.push(format!("{}: a cfg names {named:?}; {remedy}", file.path));
            }
        }
    }
    violations
}

/// Pages on which "with PostgreSQL OLDEST to N" does not end with the newest supported version.
///
/// # Panics
/// If pgrx-ext/Cargo.toml lists no version.
pub fn outdated_major_ranges(tree: &Tree) -> Vec<String> {
    let majors = majors(tree);
    let (oldest, newest) = (majors[0], majors[majors.len() - 1]);
    let mut violations = Vec::new();
    for page in tree.ending(".md").filter(|page| page.path != "CHANGELOG.md") {
        let text = page.text.split_whitespace().collect::<Vec<_>>().join(" ");
        let ends = numbers_after(&text, &format!("with PostgreSQL {oldest} to "));
        if ends.iter().any(|end| *end != newest) {
            violations.push(format!("{}: write \"PostgreSQL {oldest} to {newest}\"", page.path));
        }
    }
    violations
}

#[cfg(test)]
mod tests {
    use super::*;

    fn with_three_majors(path: &str, text: &str) -> Tree {
        let mut tree = Tree::of(MANIFEST, "[features]\npg14 = []\npg15 = []\npg16 = []\npgrx = 1");
        tree.files.extend(Tree::of(path, text).files);
        tree
    }

    #[test]
    fn conditions_and_pages_fit_the_list_of_majors() {
        let tree = Tree::read();
        let violations = [conditions_on_new_majors(&tree), outdated_major_ranges(&tree)];
        assert_eq!(violations.concat(), Vec::<String>::new());
    }

    #[test]
    fn canary_a_condition_on_a_new_major_is_found() {
        let count =
            |code| conditions_on_new_majors(&with_three_majors("pgrx-ext/a.rs", code)).len();
        assert_eq!(count(r#"#[cfg(not(any(feature = "pg14", feature = "pg15")))]"#), 0);
        assert_eq!(count(r#"#[cfg(feature = "pg16")] cfg!(not(feature = "pg15"))"#), 2);
        assert_eq!(count(r#"cfg!(any(feature = "pg14", feature = "pg15", feature = "pg16"))"#), 1);
    }

    #[test]
    fn canary_an_outdated_range_is_found() {
        let count = |page| outdated_major_ranges(&with_three_majors("README.md", page)).len();
        assert_eq!(count("It runs with PostgreSQL 14 to 16."), 0);
        assert_eq!(count("It runs with PostgreSQL 14\n  to 15."), 1);
    }
}
