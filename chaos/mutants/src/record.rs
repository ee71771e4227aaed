//! Saves the results in chaos/mutants/results.json.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use serde::{Deserialize, Serialize};

use crate::trial::Trial;

/// The file with the results, relative to the root of the workspace.
pub const DATA: &str = "chaos/mutants/results.json";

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

    /// Writes the results.
    ///
    /// # Errors
    /// If the file cannot be written.
    pub fn write(&self, root: &Path) -> Result<(), String> {
        let mut text = serde_json::to_string_pretty(self).map_err(|error| error.to_string())?;
        text.push('\n');
        fs::write(root.join(DATA), text).map_err(|error| format!("{DATA}: {error}"))
    }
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
