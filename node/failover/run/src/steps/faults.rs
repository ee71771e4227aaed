//! Fault injection: lets a test make one *step* (an access to a file, a program, or a statement)
//! fail, hang, or kill the process. Only builds with debug assertions have this file, and
//! `scripts/package` refuses a program that contains the name of its environment variable.
//!
//! The variable names a folder with these files. A *point* names a step equally in each run.
//!
//! * `fault`, which the test writes, has four lines: a point; `fail`, `hang` or `kill`; and the
//!   numbers of the first and the last pass of the point at which this happens.
//! * `passed` gets the point of each step.
//! * `counted` gets a line for each pass of the fault's point, and `struck` for each injection.
//! * `read` gets the path of each read.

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

/// The step must wait until the test removes the file `fault`.
pub(super) struct Hang(PathBuf);

impl Hang {
    pub(super) fn lasts(&self) -> bool {
        self.0.exists()
    }
}

pub(super) fn point_at(verb: &str, caller: &Location<'_>) -> String {
    format!("{verb} in {}:{}", caller.file().rsplit('/').next().unwrap_or_default(), caller.line())
}

/// Leaves out the words that differ between runs, such as LSNs.
pub(super) fn without_numbers(text: &str) -> String {
    let words = text.split(' ').filter(|word| !word.contains(|c: char| c.is_ascii_digit()));
    Vec::from_iter(words).join(" ")
}

pub(super) fn record_read(verb: &str, path: &Path) {
    if let Some(folder) = FOLDER.as_ref()
        && verb == READ
        && let Ok(mut file) = File::options().create(true).append(true).open(folder.join(READ))
    {
        let _the_test_fails = file.write_all(format!("{}\n", path.display()).as_bytes());
    }
}

/// Records that a step begins, and injects the fault if it is due.
pub(super) fn inject(step: &str) -> Result<Option<Hang>> {
    let work = scope::current().work;
    let Some(folder) = FOLDER.as_ref() else { return Ok(None) };
    // A failure of the checks at the start would only end the program.
    if work == PREPARATION {
        return Ok(None);
    }
    let line = format!("{work}: {step}\n");
    let path = folder.join("fault");
    // All lines of `counted` are equal, so its size gives their number, also after a kill.
    let append_and_count = |name| {
        let mut file = File::options().create(true).append(true).open(folder.join(name))?;
        file.write_all(line.as_bytes())?;
        Result::Ok(file.metadata()?.len() / line.len() as u64)
    };
    append_and_count("passed")?;
    let fault = fs::read_to_string(&path).unwrap_or_default();
    // A fault for another point leaves no lines here.
    let lines = Vec::from_iter(fault.strip_prefix(&line).unwrap_or_default().lines());
    let [kind, first, last] = lines[..] else { return Ok(None) };
    let pass = append_and_count("counted")?;
    let is_due =
        pass >= first.parse().unwrap_or(0) && last.parse().is_ok_and(|last: u64| pass <= last);
    if !is_due {
        return Ok(None);
    }
    append_and_count("struck")?;
    match kind {
        "hang" => return Ok(Some(Hang(path))),
        "kill" => drop(kill_process(getpid(), Signal::KILL)),
        _ => {}
    }
    // An error that repeats is not logged again, so each fault has a text of its own.
    let fault_id = fs::metadata(&path).map_or(0, |it| it.mtime_nsec());
    retryable(format!("a test has made this step fail ({fault_id})"))
}
