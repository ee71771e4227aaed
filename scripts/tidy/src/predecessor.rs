//! Rule for docs/PREDECESSOR.md: each failure of the C extension has a test that names it.

use crate::Tree;

const PAGE: &str = "docs/PREDECESSOR.md";

/// Rows of the table of failures whose test does not exist, or does not name the row.
pub fn unnamed_failures(tree: &Tree) -> Vec<String> {
    let Some(page) = tree.files.iter().find(|file| file.path == PAGE) else {
        return vec![format!("{PAGE} does not exist")];
    };
    let rows = page.text.lines().filter_map(|line| {
        let cells: Vec<&str> = line.split('|').map(str::trim).collect();
        let [_, id, _, test, _] = cells[..] else { return None };
        let mut names = test.split('`').skip(1).step_by(2);
        Some((id, names.next()?, names.next()?))
    });
    let is_named = |(id, file, test): &(&str, &str, &str)| {
        let source = tree.files.iter().find(|source| source.path == *file);
        let text = source.map_or("", |source| source.text.as_str());
        let Some((before, _)) = text.split_once(&format!("fn {test}(")) else { return false };
        let mut above = before.trim_end().lines().rev().take_while(|line| !line.trim().is_empty());
        above.any(|line| {
            let ids = line
                .split_once("Regression test for ")
                .and_then(|(_, rest)| rest.split_once(" of "));
            ids.is_some_and(|(ids, _)| ids.split(", ").any(|one| one == *id))
        })
    };
    let wrong = rows.filter(|row| !is_named(row));
    wrong.map(|(id, file, test)| format!("{PAGE}: {test} in {file} does not name {id}")).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Source;

    #[test]
    fn every_failure_of_the_c_extension_has_a_test_that_names_it() {
        assert_eq!(unnamed_failures(&Tree::read()), Vec::<String>::new());
    }

    #[test]
    fn canary_a_test_that_names_another_failure_is_noticed() {
        let file = |path: &str, text: &str| Source { path: path.into(), text: text.into() };
        let page = file(PAGE, "| S1 | a | `t.rs`: `one` |\n| S2 | b | `t.rs`: `two` |");
        let test = "/// Regression test for S1, S3 of x.\nfn one() {}\n\n\
                    /// Regression test for S3 of x.\nfn two() {}";
        let tree = Tree { files: vec![page, file("t.rs", test)] };
        assert_eq!(unnamed_failures(&tree).len(), 1);
    }
}
