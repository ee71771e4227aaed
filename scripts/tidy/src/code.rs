//! Reads the parts of a Rust file that the rules examine. It relies on the layout of rustfmt.

/// Whether only tests or examples use this file.
pub(crate) fn is_test(path: &str) -> bool {
    path.starts_with("scripts/tidy/")
        || path.contains("/tests/")
        || path.contains("/examples/")
        || path.contains("cluster-tests/")
        || path.contains("sim-disk/")
        || path.ends_with("tests.rs")
}

/// The lines with their numbers, without comments and without the items for `#[cfg(test)]`. A `use`
/// is replaced by one line for each name that it imports, with the whole path.
pub(crate) fn shipped_lines(text: &str) -> Vec<(usize, String)> {
    let mut lines = (1..).zip(text.lines()).peekable();
    let mut shipped = Vec::new();
    while let Some((number, line)) = lines.next() {
        if line.starts_with("#[cfg(test)]") {
            lines.find(|(_, line)| begins_item(line));
            let continues = |line: &str| !begins_item(line) && !line.starts_with('#');
            while lines.next_if(|(_, line)| continues(line)).is_some() {}
        } else if let Some(first) = imported(line) {
            let mut tree = first.to_owned();
            while !tree.contains(';')
                && let Some((_, more)) = lines.next()
            {
                tree += more.trim();
            }
            let paths = expanded(tree.split(';').next().unwrap_or_default());
            shipped.extend(paths.into_iter().map(|path| (number, path)));
        } else if !line.trim_start().starts_with("//") {
            shipped.push((number, line.to_owned()));
        }
    }
    shipped
}

fn begins_item(line: &str) -> bool {
    line.starts_with(char::is_alphabetic) && line != "where"
}

/// The rest of the line after `use`, if it begins an import.
fn imported(line: &str) -> Option<&str> {
    let (before, rest) = line.split_once("use ")?;
    ["", "pub", "pub(crate)", "pub(super)"].contains(&before.trim()).then_some(rest)
}

/// Turns `a::{b, c::{d, e}}` into `a::b`, `a::c::d` and `a::c::e`.
fn expanded(tree: &str) -> Vec<String> {
    let (mut paths, mut prefixes) = (Vec::new(), Vec::<String>::new());
    for part in tree.split_inclusive(['{', '}', ',']) {
        let name = part.trim_end_matches(['{', '}', ',']).trim();
        let path = prefixes.last().cloned().unwrap_or_default() + name;
        if part.ends_with('{') {
            prefixes.push(path);
        } else if !name.is_empty() {
            paths.push(path);
        }
        if part.ends_with('}') {
            prefixes.pop();
        }
    }
    paths
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_items_for_tests_are_left_out() {
        let text = "#[cfg(test)]\nmod a;\npub use b::{\n    c,\n    d::{e, f},\n    g,\n};\n\
                    #[cfg(test)]\n#[inline]\nfn h() {\n    i();\n}\n// j\nfn k() {}";
        let lines = shipped_lines(text);
        let lines: Vec<_> = lines.iter().map(|(number, line)| (*number, line.as_str())).collect();
        let imports = [(3, "b::c"), (3, "b::d::e"), (3, "b::d::f"), (3, "b::g")];
        assert_eq!(lines, [&imports[..], &[(14, "fn k() {}")]].concat());
    }
}
