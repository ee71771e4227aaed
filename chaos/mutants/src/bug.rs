//! Reads planted bugs from their files and applies their patches.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::{fs, io};

use serde::Deserialize;

/// The parts of the product that contain planted bugs. Each part must have some.
pub const AREAS: [&str; 9] =
    ["replica", "store", "host", "transport", "node", "etcd", "kv", "sql", "failover"];

/// A planted bug, as in its file in `bugs/`.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Bug {
    /// The name of its file without `.toml`: words joined by `-`.
    #[serde(skip)]
    pub name: String,
    /// Description of the bug and of the damage for a user.
    pub about: String,
    /// One of [`AREAS`].
    pub area: String,
    /// The first words of the row in docs/GUARANTEES.md that the bug breaks, without links.
    pub guarantee: Option<String>,
    /// The command that must find the bug: `chaos` or `model`, and its arguments. Or `test`, a
    /// package, one of its programs in `tests/`, and the name of a test.
    pub finder: Vec<String>,
    /// Text that the output must contain. It names the checker that should find the bug.
    pub expected_output: String,
    /// The changes of the sources.
    #[serde(rename = "patch")]
    pub patches: Vec<Patch>,
}

/// A change of one file.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Patch {
    /// Path from the root of the workspace.
    pub file: String,
    /// The text to replace. The file must contain it exactly once.
    pub find: String,
    /// The new text. Its wrong part must run only if `mutant("name of the bug")` returns true.
    pub replace: String,
}

/// Why the bugs cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum BugError {
    /// A file cannot be read.
    #[error("{}: {source}", path.display())]
    Read {
        /// The file.
        path: PathBuf,
        /// The cause.
        source: io::Error,
    },
    /// The file of a bug is malformed.
    #[error("{}: {source}", path.display())]
    Malformed {
        /// The file.
        path: PathBuf,
        /// The cause.
        source: Box<toml::de::Error>,
    },
    /// A bug is invalid, or does not fit the sources.
    #[error("bug {name}: {why}")]
    Wrong {
        /// The name of the bug.
        name: String,
        /// The reason.
        why: String,
    },
}

/// Reads all bugs, sorted by area and name.
///
/// # Errors
/// If a file cannot be read or is invalid.
pub fn all(root: &Path) -> Result<Vec<Bug>, BugError> {
    let folder = root.join("chaos/mutants/bugs");
    let read = |path: &Path, source| BugError::Read { path: path.to_owned(), source };
    let items = fs::read_dir(&folder).map_err(|source| read(&folder, source))?;
    let mut bugs = Vec::new();
    for item in items {
        let path = item.map_err(|source| read(&folder, source))?.path();
        let text = fs::read_to_string(&path).map_err(|source| read(&path, source))?;
        let mut bug: Bug = toml::from_str(&text)
            .map_err(|source| BugError::Malformed { path: path.clone(), source: source.into() })?;
        bug.name = path.file_stem().unwrap_or_default().to_string_lossy().into_owned();
        bug.check()?;
        bugs.push(bug);
    }
    bugs.sort_by(|one, other| (place(one), &one.name).cmp(&(place(other), &other.name)));
    Ok(bugs)
}

/// The position of the bug's area in [`AREAS`].
fn place(bug: &Bug) -> Option<usize> {
    AREAS.iter().position(|area| *area == bug.area)
}

impl Bug {
    fn wrong<T>(&self, why: impl Into<String>) -> Result<T, BugError> {
        Err(BugError::Wrong { name: self.name.clone(), why: why.into() })
    }

    fn check(&self) -> Result<(), BugError> {
        if !AREAS.contains(&self.area.as_str()) {
            return self.wrong(format!("area {} is none of {AREAS:?}", self.area));
        }
        let words = Vec::from_iter(self.finder.iter().map(String::as_str));
        if !matches!(words[..], ["chaos" | "model", ..] | ["test", _, _, _]) {
            return self.wrong("its finder is not chaos, model, or test PACKAGE PROGRAM NAME");
        }
        if self.patches.is_empty() || self.about.is_empty() {
            return self.wrong("it has no patch or no description (about)");
        }
        if self.expected_output.is_empty() {
            return self.wrong("its expected_output is empty");
        }
        let call = format!("mutant(\"{}\")", self.name);
        if !self.patches.iter().any(|patch| patch.replace.contains(&call)) {
            return self.wrong(format!("no patch calls {call}"));
        }
        Ok(())
    }

    /// Whether its command starts PostgreSQL servers.
    pub fn needs_postgres(&self) -> bool {
        self.finder.iter().any(|argument| argument == "--postgres" || argument == "--failover")
    }

    /// The command that must find the bug, as text.
    pub fn command(&self) -> String {
        let (program, arguments) = self.finder.split_first().expect("checked when it was read");
        format!("{program} {}", arguments.join(" "))
    }
}

/// The patched text of all files that `bugs` change. `read` returns the original text of a file.
///
/// # Errors
/// If a file cannot be read, a patch does not fit exactly once, or two patches overlap.
pub fn patched(
    bugs: &[Bug],
    read: impl Fn(&str) -> io::Result<String>,
) -> Result<BTreeMap<String, String>, BugError> {
    let mut wanted: BTreeMap<&str, Vec<(&Bug, &Patch)>> = BTreeMap::new();
    for bug in bugs {
        for patch in &bug.patches {
            wanted.entry(&patch.file).or_default().push((bug, patch));
        }
    }
    let mut files = BTreeMap::new();
    for (file, patches) in wanted {
        let text =
            read(file).map_err(|source| BugError::Read { path: PathBuf::from(file), source })?;
        files.insert(file.to_owned(), patch_all(&text, file, &patches)?);
    }
    Ok(files)
}

fn patch_all(text: &str, file: &str, patches: &[(&Bug, &Patch)]) -> Result<String, BugError> {
    let mut cuts = Vec::new();
    for (bug, patch) in patches {
        let places: Vec<usize> = text.match_indices(&patch.find).map(|(at, _)| at).collect();
        let [at] = places[..] else {
            let found = places.len();
            return bug.wrong(format!("{found} times in {file}, not once: {}", patch.find));
        };
        cuts.push((at, bug, patch));
    }
    cuts.sort_by_key(|(at, ..)| *at);
    let mut out = String::with_capacity(text.len());
    let mut done = 0;
    for (at, bug, patch) in cuts {
        if at < done {
            return bug.wrong(format!("its patch of {file} overlaps another one"));
        }
        out.push_str(&text[done..at]);
        out.push_str(&patch.replace);
        done = at + patch.find.len();
    }
    out.push_str(&text[done..]);
    Ok(out)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn bug(name: &str, find: &str, replace: &str) -> Bug {
        let patch = Patch { file: "f".into(), find: find.into(), replace: replace.into() };
        Bug {
            name: name.into(),
            about: "a".into(),
            area: "store".into(),
            guarantee: None,
            finder: vec!["model".into()],
            expected_output: "s".into(),
            patches: vec![patch],
        }
    }

    fn patch(bugs: &[Bug]) -> Result<String, String> {
        let files = patched(bugs, |_| Ok("one two three two".to_owned()));
        files.map(|files| files["f"].clone()).map_err(|error| error.to_string())
    }

    #[test]
    fn several_bugs_share_a_file() {
        let bugs = [bug("b", "three", "3"), bug("a", "one", "1")];
        assert_eq!(patch(&bugs).unwrap(), "1 two 3 two");
    }

    #[test]
    fn ambiguous_unmatched_and_overlapping_patches_are_refused() {
        assert!(patch(&[bug("a", "two", "2")]).unwrap_err().contains("2 times in f"));
        assert!(patch(&[bug("a", "four", "4")]).unwrap_err().contains("0 times in f"));
        let bugs = [bug("a", "one two", "x"), bug("b", "two three", "y")];
        assert!(patch(&bugs).unwrap_err().contains("overlaps"));
    }

    #[test]
    fn a_bug_that_is_always_enabled_is_refused() {
        assert!(bug("a", "one", "1").check().is_err());
        assert!(bug("a", "one", "mutant(\"a\")").check().is_ok());
    }
}
