//! Saves the results in chaos/mutants/results.json, and writes the number of bugs and the missed
//! ones between two markers in docs/TESTING.md.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use serde::{Deserialize, Serialize};

use crate::bug::Bug;
use crate::trial::Trial;

/// The file with the results, relative to the root of the workspace.
pub const DATA: &str = "chaos/mutants/results.json";
/// The page with the summary, relative to the root of the workspace.
pub const PAGE: &str = "docs/TESTING.md";
const BEGIN: &str = "<!-- planted bugs: written by `pgraft-mutants run --all --record` -->";
const END: &str = "<!-- end of planted bugs -->";

/// The results of the last recorded run.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Record {
    /// Commit of the sources.
    pub commit: String,
    /// The found bugs by name.
    pub found: BTreeMap<String, Found>,
}

/// How a bug was found.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Found {
    /// Duration of the run that found it, in seconds.
    pub seconds: f64,
    /// The output of the checker.
    pub says: String,
}

impl Record {
    /// Replaces the results of the bugs that were tried.
    pub fn update(&mut self, commit: String, trials: &[Trial]) {
        self.commit = commit;
        for trial in trials {
            self.found.remove(&trial.name);
            if trial.failure.is_none() {
                let seconds = (trial.with.seconds * 10.0).round() / 10.0;
                let found = Found { seconds, says: shorten(&trial.says) };
                self.found.insert(trial.name.clone(), found);
            }
        }
    }

    /// Reads the saved record.
    ///
    /// # Errors
    /// If the file cannot be read or is invalid.
    pub fn read(root: &Path) -> Result<Record, String> {
        let text =
            fs::read_to_string(root.join(DATA)).map_err(|error| format!("{DATA}: {error}"))?;
        serde_json::from_str(&text).map_err(|error| format!("{DATA}: {error}"))
    }

    /// Writes the results and the summary.
    ///
    /// # Errors
    /// If a file cannot be read or written, or the page lacks the markers.
    pub fn write(&self, root: &Path, bugs: &[Bug]) -> Result<(), String> {
        let mut text = serde_json::to_string_pretty(self).map_err(|error| error.to_string())?;
        text.push('\n');
        fs::write(root.join(DATA), text).map_err(|error| format!("{DATA}: {error}"))?;
        let page =
            fs::read_to_string(root.join(PAGE)).map_err(|error| format!("{PAGE}: {error}"))?;
        let page = self.into_page(&page, bugs)?;
        fs::write(root.join(PAGE), page).map_err(|error| format!("{PAGE}: {error}"))
    }

    /// Returns `page` with the summary of this record.
    ///
    /// # Errors
    /// If the page lacks the markers.
    pub fn into_page(&self, page: &str, bugs: &[Bug]) -> Result<String, String> {
        let markers = || {
            let (before, rest) = page.split_once(BEGIN)?;
            let (_, after) = rest.split_once(END)?;
            Some((before, after))
        };
        let (before, after) = markers().ok_or_else(|| format!("{PAGE} lacks its markers"))?;
        Ok(format!("{before}{BEGIN}\n\n{}\n{END}{after}", self.summary(bugs)))
    }

    /// The number of found bugs, and a list of the others.
    fn summary(&self, bugs: &[Bug]) -> String {
        let missed: Vec<&Bug> =
            bugs.iter().filter(|bug| !self.found.contains_key(&bug.name)).collect();
        let (all, found) = (bugs.len(), bugs.len() - missed.len());
        let intro = if missed.is_empty() { "" } else { " They miss these:\n" };
        let mut text = format!("The checkers find {found} of the {all} planted bugs.{intro}\n");
        for Bug { name, about, missed, .. } in missed {
            let why = missed.as_deref().unwrap_or("The reason is not known.");
            text += &list_item(&format!("`{name}`: {about} **Why it is missed:** {why}"));
        }
        text
    }
}

/// Formats the text as an item of a Markdown list, with lines that fit the manual.
fn list_item(text: &str) -> String {
    const COLUMNS_MAX: usize = 120;
    let (mut item, mut column) = (String::from("-"), 1);
    for word in text.split_whitespace() {
        let width = 1 + word.chars().count();
        if column + width > COLUMNS_MAX {
            item.push_str("\n ");
            column = 1;
        }
        item.push(' ');
        item.push_str(word);
        column += width;
    }
    item + "\n"
}

/// Shortens the output to one line of limited length.
fn shorten(says: &str) -> String {
    const CHARS_MAX: usize = 90;
    let plain = says.split_whitespace().collect::<Vec<_>>().join(" ");
    match plain.char_indices().nth(CHARS_MAX) {
        None => plain,
        Some((at, _)) => format!("{}...", &plain[..at]),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_summary_replaces_what_is_between_the_markers() {
        let page = format!("# a\n{BEGIN}\nold\n{END}\nb\n");
        let record = Record { commit: "c".into(), ..Record::default() };
        let new = record.into_page(&page, &[]).unwrap();
        assert!(new.starts_with("# a\n") && new.ends_with("b\n") && !new.contains("old"));
        assert_eq!(record.into_page(&new, &[]).unwrap(), new);
        assert!(record.into_page("# a\n", &[]).is_err());
    }

    #[test]
    fn the_summary_counts_found_bugs_and_names_only_the_others() {
        let bug = |name: &str, missed: Option<&str>| Bug {
            name: name.into(),
            about: "It is bad.".into(),
            area: "kv".into(),
            finder: Vec::new(),
            expected_output: String::new(),
            missed: missed.map(Into::into),
            patches: Vec::new(),
        };
        let found = [("a".to_owned(), Found { seconds: 1.0, says: String::new() })].into();
        let record = Record { commit: "c".into(), found };
        assert_eq!(
            record.summary(&[bug("a", None), bug("b", Some("It is rare.")), bug("c", None)]),
            "The checkers find 1 of the 3 planted bugs. They miss these:\n\n\
             - `b`: It is bad. **Why it is missed:** It is rare.\n\
             - `c`: It is bad. **Why it is missed:** The reason is not known.\n"
        );
    }
}
