//! Finds files of a crate that import each other in a circle.
//!
//! A file and the files of its submodules may import each other, because they form one module. A
//! name counts for the file through which it is imported.

use std::collections::{BTreeMap, BTreeSet};

use crate::code::{is_test, shipped_lines};
use crate::{Source, Tree};

/// Imports that are part of a circle.
pub fn import_circles(tree: &Tree) -> Vec<String> {
    let sources = tree.ending(".rs").filter(|file| !is_test(&file.path));
    let modules: BTreeMap<&str, &Source> =
        sources.map(|file| (file.path.trim_end_matches(".rs"), file)).collect();
    let imports: BTreeMap<&str, BTreeSet<&str>> =
        modules.keys().map(|module| (*module, imported_by(module, &modules))).collect();
    let mut violations = Vec::new();
    for (module, imported) in &imports {
        for other in imported.iter().filter(|other| reaches(&imports, other, module)) {
            violations.push(format!("{module}.rs: imports {other}.rs, which depends on it"));
        }
    }
    violations
}

/// The modules that `module` names with `crate::` or `super::`, except for those above and below
/// it. A module is the path of its file without `.rs`.
fn imported_by<'a>(module: &str, modules: &BTreeMap<&'a str, &Source>) -> BTreeSet<&'a str> {
    let folders = |path: &str| {
        let ends: Vec<usize> = path.match_indices('/').map(|(at, _)| at).collect();
        ends.into_iter().rev().map(|at| path[..at].to_owned()).collect::<Vec<_>>()
    };
    let is_root = |folder: &String| {
        ["lib", "main"].iter().any(|name| modules.contains_key(format!("{folder}/{name}").as_str()))
    };
    let Some(root) = folders(module).into_iter().find(is_root) else { return BTreeSet::new() };
    let mut imported = BTreeSet::new();
    for (_, line) in shipped_lines(&modules[module].text) {
        let paths = line.split(|c: char| !c.is_alphanumeric() && c != '_' && c != ':');
        for path in paths.filter(|it| it.starts_with("crate::") || it.starts_with("super::")) {
            let named = path.split("::").fold(module.to_owned(), |at, part| match part {
                "crate" => root.clone(),
                "super" => folders(&at).into_iter().next().unwrap_or_default(),
                part => format!("{at}/{part}"),
            });
            let candidates = folders(&format!("{named}/"));
            let found = candidates.iter().find_map(|it| modules.get_key_value(it.as_str()));
            imported.extend(found.map(|(other, _)| *other));
        }
    }
    let contains = |outer: &str, inner: &str| format!("{inner}/").starts_with(&format!("{outer}/"));
    imported.retain(|other| !contains(other, module) && !contains(module, other));
    imported
}

fn reaches(imports: &BTreeMap<&str, BTreeSet<&str>>, from: &str, to: &str) -> bool {
    let (mut seen, mut open) = (BTreeSet::new(), vec![from]);
    while let Some(next) = open.pop() {
        open.extend(imports[next].iter().filter(|other| seen.insert(**other)));
    }
    seen.contains(to)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_files_import_each_other() {
        assert_eq!(import_circles(&Tree::read()), Vec::<String>::new());
    }

    #[test]
    fn canary_a_circle_is_found() {
        let circles = |last: &str| {
            let files = [
                ("x/src/lib.rs", "mod a;"),
                ("x/src/a.rs", "use crate::{Error, b::B};"),
                ("x/src/b.rs", "fn f() { super::c::d::g() }"),
                ("x/src/c.rs", "use crate::c::d::g;"),
                ("x/src/c/d.rs", last),
            ];
            let files = files.iter().flat_map(|(path, text)| Tree::of(path, text).files);
            import_circles(&Tree { files: files.collect() }).len()
        };
        assert_eq!(circles("use super::C;"), 0);
        assert_eq!(circles("use crate::a::A;"), 3);
        assert_eq!(circles("use super::super::b;"), 2);
    }
}
