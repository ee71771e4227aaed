//! Replays recordings from files. A recording contains the inputs and outputs of a node, from a
//! simulation or from a real process (`pgraft node --record`). Fresh replicas must produce the same
//! outputs from the same inputs. The comparison itself is in pgraft-replay.

use std::fmt;
use std::fs::File;
use std::io::{BufReader, Read};
use std::path::{Path, PathBuf};

use pgraft_core::clock;
use pgraft_replay::{MAGIC, ReplayError, Report, replay};

/// The result of replaying one file.
#[derive(Debug)]
pub struct Replayed {
    /// The recording.
    pub file: PathBuf,
    /// Statistics of the replay, or the first difference or damage.
    pub outcome: Result<Report, Box<ReplayError>>,
    /// Real time of the replay.
    pub seconds: f64,
}

impl Replayed {
    /// Whether the recording is complete and the replay gave the same outputs.
    pub fn is_same(&self) -> bool {
        self.outcome.is_ok()
    }
}

impl fmt::Display for Replayed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Replayed { file, outcome, seconds } = self;
        match outcome {
            Ok(report) => {
                let rate = report.steps as f64 / seconds.max(1e-9);
                write!(f, "same: {}: {report}; {seconds:.2} s, {rate:.0} steps/s", file.display())
            }
            Err(stopped) => write!(f, "{}: {stopped}", file.display()),
        }
    }
}

/// Whether the file begins with the magic bytes of a recording.
///
/// # Errors
/// If the file cannot be read.
pub fn is_recording(file: &Path) -> Result<bool, String> {
    let message = |error: std::io::Error| format!("{}: {error}", file.display());
    let mut begin = Vec::new();
    let opened = File::open(file).map_err(message)?;
    opened.take(MAGIC.len() as u64).read_to_end(&mut begin).map_err(message)?;
    Ok(begin == MAGIC)
}

/// Replays a recording.
///
/// # Errors
/// If the file cannot be opened. A damaged recording is not an error but an outcome.
pub fn replay_file(file: &Path) -> Result<Replayed, String> {
    let opened = File::open(file).map_err(|error| format!("{}: {error}", file.display()))?;
    let begin = clock::boottime_ns();
    let outcome = replay(BufReader::with_capacity(1 << 20, opened)).map_err(Box::new);
    let seconds = (clock::boottime_ns() - begin) as f64 / 1e9;
    Ok(Replayed { file: file.to_owned(), outcome, seconds })
}

/// Replays every recording of a folder, sorted by name.
///
/// # Errors
/// If the folder or a file cannot be opened.
pub fn replay_folder(folder: &Path) -> Result<Vec<Replayed>, String> {
    let message = |error: std::io::Error| format!("read {}: {error}", folder.display());
    let mut files = Vec::new();
    for entry in std::fs::read_dir(folder).map_err(message)? {
        let file = entry.map_err(message)?.path();
        if file.extension().is_some_and(|end| end == "record") {
            files.push(file);
        }
    }
    files.sort();
    files.iter().map(|file| replay_file(file)).collect()
}
