//! Finds files of a crate that import each other in a circle.
//!
//! A file and the files of its submodules may import each other, because they form one module. Any
//! other import must not lead back to the importing file, except through a module that contains
//! both files. A name counts for the file through which it is imported.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use crate::code::{is_test, shipped_lines};
use crate::{Source, Tree};

/// The modules that each module names. A module is the path of its file without `.rs`.
type Imports<'a> = BTreeMap<&'a str, BTreeSet<&'a str>>;

/// Imports that are part of a circle.
pub fn import_circles(tree: &Tree) -> Vec<String> {
    let sources = tree.ending(".rs").filter(|file| !is_test(&file.path));
    let modules: BTreeMap<&str, &Source> =
        sources.map(|file| (file.path.trim_end_matches(".rs"), file)).collect();
    let imports: Imports<'_> =
        modules.keys().map(|module| (*module, imported_by(module, &modules))).collect();
    let mut violations = Vec::new();
    for (module, imported) in &imports {
        for other in imported.iter().filter(|it| !contains(it, module) && !contains(module, it)) {
            if let Some(way) = way_back(&imports, other, module) {
                violations.push(format!("{module}.rs: imports {}", way.join(", which imports ")));
            }
        }
    }
    violations
}

fn contains(outer: &str, inner: &str) -> bool {
    inner.strip_prefix(outer).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
}

/// The path and its folders, the longest first.
fn ancestors(path: &str) -> impl Iterator<Item = &str> {
    std::iter::successors(Some(path), |it| Some(it.rsplit_once('/')?.0))
}

/// The modules that `module` names with a path. The path can begin with `crate`, `super`, `self`, a
/// submodule, or an imported module.
fn imported_by<'a>(module: &str, modules: &BTreeMap<&'a str, &Source>) -> BTreeSet<&'a str> {
    let find = |path: &str| Some(*modules.get_key_value(path)?.0);
    let is_root =
        |folder: &&str| ["lib", "main"].iter().any(|it| find(&format!("{folder}/{it}")).is_some());
    let Some(root) = ancestors(module).find(is_root) else { return BTreeSet::new() };
    let lines = shipped_lines(&modules[module].text);
    let (mut imported, mut in_scope) = (BTreeSet::new(), BTreeMap::<&str, &str>::new());
    for (_, line) in &lines {
        let words = line.split(|c: char| !c.is_alphanumeric() && c != '_' && c != ':');
        for path in words.filter(|it| it.contains("::")) {
            let known = path.split_once("::").and_then(|(a, b)| Some((*in_scope.get(a)?, b)));
            let (start, rest) = known.unwrap_or((module, path));
            let named = rest.split("::").fold(start.to_owned(), |at, part| match part {
                "crate" => root.to_owned(),
                "super" => ancestors(&at).nth(1).unwrap_or_default().to_owned(),
                "self" => at,
                part => format!("{at}/{part}"),
            });
            if let Some(whole) = find(&named) {
                let alias = line.strip_prefix(path).and_then(|it| it.strip_prefix(" as "));
                in_scope.extend(alias.or(whole.rsplit('/').next()).map(|name| (name, whole)));
            }
            imported.extend(ancestors(&named).find_map(find));
        }
    }
    imported
}

/// The shortest chain of imports between two modules that avoids the modules around both.
fn way_back<'a>(imports: &Imports<'a>, from: &'a str, to: &str) -> Option<Vec<&'a str>> {
    let (mut seen, mut open) = (BTreeSet::from([from]), VecDeque::from([vec![from]]));
    while let Some(way) = open.pop_front() {
        let last = *way.last()?;
        if last == to {
            return Some(way);
        }
        let next = imports[last].iter().filter(|it| !(contains(it, from) && contains(it, to)));
        open.extend(next.filter(|it| seen.insert(**it)).map(|it| [&way[..], &[*it]].concat()));
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_files_import_each_other() {
        assert_eq!(import_circles(&Tree::read()), Vec::<String>::new());
    }

    /// The number of violations in a crate with these contents of a, b, c, c/d and c/e.
    fn circles(texts: [&str; 5]) -> usize {
        let files = ["a", "b", "c", "c/d", "c/e"].into_iter().zip(texts).chain([("lib", "")]);
        let files = files.flat_map(|(name, text)| Tree::of(&format!("x/{name}.rs"), text).files);
        import_circles(&Tree { files: files.collect() }).len()
    }

    #[test]
    fn canary_a_circle_is_found() {
        let (a, b) = ("use crate::{Error, b::B};", "fn f() { super::c::d::g() }");
        assert_eq!(circles([a, b, "use crate::c::d::g;", "use super::C;", ""]), 0);
        assert_eq!(circles([a, b, "", "use crate::a::A;", ""]), 3);
        assert_eq!(circles([a, b, "", "use super::super::b;", ""]), 2);
    }

    #[test]
    fn canary_a_circle_through_an_imported_module_is_found() {
        for a in ["use crate::{b, c};\nc::d::f();", "use crate::c::{self as z};\nz::d::f();"] {
            assert_eq!(circles([a, "", "", "use crate::a::A;", ""]), 2, "{a}");
            assert_eq!(circles([a, "", "", "", "use crate::a::A;"]), 0, "{a}");
        }
    }

    #[test]
    fn canary_a_circle_through_a_parent_is_found() {
        assert_eq!(circles(["use crate::c::C;", "", "d::f();", "use crate::a::A;", ""]), 2);
        assert_eq!(circles(["use crate::c::d::D;", "", "use crate::a;", "use super::C;", ""]), 2);
    }

    #[test]
    fn submodules_may_use_their_parent_and_each_other_in_one_direction() {
        let (c, d) = ("use d::D;\nuse e::E;", "use super::{C, e::E};");
        assert_eq!(circles(["", "", c, d, "use super::C;"]), 0);
        assert_eq!(circles(["", "", c, d, "use super::d::D;"]), 2);
    }
}
