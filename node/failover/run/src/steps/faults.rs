//! Lets a test make one step fail, hang, or kill the process. Only builds with debug assertions
//! have this file, and `scripts/package` refuses a program that contains the name of the variable.
//!
//! The variable names a folder. Each step adds the name of its *point* to the file `passed` there.
//! The file `fault` has four lines: a point; `fail`, `hang` or `kill`; and the numbers of the first
//! and the last pass at which this happens. The files `counted` and `struck` get a line each time.
//! The file `read` gets the path of each read.

use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::MetadataExt;
use std::panic::Location;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;
use std::time::Duration;

use rustix::process::{Signal, getpid, kill_process};

use super::{PREPARATION, READ};
use crate::error::{Result, retryable};
use crate::scope;

pub(super) const POLL: Duration = Duration::from_millis(20);

static FOLDER: LazyLock<Option<PathBuf>> =
    LazyLock::new(|| std::env::var_os("PGRAFT_TEST_FAULTS").map(PathBuf::from));

pub(super) struct Hang(PathBuf);

impl Hang {
    pub(super) fn lasts(&self) -> bool {
        self.0.exists()
    }
}

pub(super) fn at(verb: &str, place: &Location<'_>) -> String {
    format!("{verb} in {}:{}", place.file().rsplit('/').next().unwrap_or_default(), place.line())
}

/// Leaves out the words that differ between runs, such as positions.
pub(super) fn without_numbers(text: &str) -> String {
    let words = text.split(' ').filter(|word| !word.contains(|c: char| c.is_ascii_digit()));
    Vec::from_iter(words).join(" ")
}

pub(super) fn list(verb: &str, path: &Path) {
    if let Some(folder) = FOLDER.as_ref().filter(|_| verb == READ)
        && let Ok(mut file) = File::options().create(true).append(true).open(folder.join(READ))
    {
        let _the_test_fails = file.write_all(format!("{}\n", path.display()).as_bytes());
    }
}

pub(super) fn strike(step: &str) -> Result<Option<Hang>> {
    let work = scope::current().work;
    let Some(folder) = FOLDER.as_ref().filter(|_| work != PREPARATION) else { return Ok(None) };
    let (line, path) = (format!("{work}: {step}\n"), folder.join("fault"));
    let count_in = |name| {
        let mut file = File::options().create(true).append(true).open(folder.join(name))?;
        file.write_all(line.as_bytes())?;
        Result::Ok(file.metadata()?.len() / line.len() as u64)
    };
    count_in("passed")?;
    let fault = fs::read_to_string(&path).unwrap_or_default();
    let lines = Vec::from_iter(fault.strip_prefix(&line).unwrap_or_default().lines());
    let [kind, first, last] = lines[..] else { return Ok(None) };
    if !(first.parse().ok()..=last.parse().ok()).contains(&Some(count_in("counted")?)) {
        return Ok(None);
    }
    count_in("struck")?;
    match kind {
        "hang" => return Ok(Some(Hang(path))),
        "kill" => drop(kill_process(getpid(), Signal::KILL)),
        _ => {}
    }
    // An error that repeats is not logged again, so each fault has a text of its own.
    let armed = fs::metadata(&path).map_or(0, |it| it.mtime_nsec());
    retryable(format!("a test has made this step fail ({armed})"))
}
