//! `pgraft-chaos judge --model`: judges a history in Jepsen's format.

use std::fs::{self, File};
use std::io::Read as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use pgraft_servers::at;
use pgraft_transactions::Model;
use pgraft_transactions::jepsen::FILE_BYTES_MAX;

use crate::models::Flags;
use crate::page;

/// How to judge the file.
#[derive(clap::Args, Default, PartialEq)]
pub struct Options {
    /// Reads a history of Jepsen or of `pgraft-chaos sql`, in EDN or JSON.
    #[arg(long, conflicts_with = "machine")]
    model: Option<Model>,
    #[command(flatten)]
    flags: Flags,
}

/// Refuses to write a report over this history, or over another one.
///
/// # Errors
/// If `report` is the same file, or begins like a history.
pub fn check_report(file: &Path, report: &Path) -> Result<(), String> {
    if !report.is_file() {
        return Ok(());
    }
    let [one, other] = [file, report].map(|it| it.metadata().map(|it| (it.dev(), it.ino())).ok());
    let mut start = Vec::new();
    File::open(report).and_then(|it| it.take(100).read_to_end(&mut start)).map_err(at(report))?;
    match one == other || start.trim_ascii().first().is_some_and(|it| b"{[(;#".contains(it)) {
        true => Err(format!("{} looks like a history; choose another --report", report.display())),
        false => Ok(()),
    }
}

/// Refuses a huge file before it is read.
///
/// # Errors
/// If it is too large for a history.
pub fn check_size(file: &Path) -> Result<(), String> {
    let (shown, limit) = (file.display(), FILE_BYTES_MAX >> 30);
    match file.metadata().map_or(0, |it| it.len()) {
        ..=FILE_BYTES_MAX => Ok(()),
        bytes => {
            Err(format!("{shown} has {bytes} bytes; the limit is {limit} GiB, so record less"))
        }
    }
}

/// Prints the judgement, and writes the report. Returns whether the history has passed.
///
/// # Errors
/// If the flags do not fit the model, or the file is no such history.
pub fn judge(
    file: &Path,
    options: &Options,
    report: Option<&Path>,
    as_json: bool,
) -> Result<bool, String> {
    let model = options.flags.validate(options.model)?;
    let (text, has_passed, saved) = examine(file, model, &options.flags, report, as_json)?;
    println!("{text}");
    saved.map(|()| has_passed)
}

/// The judgement as text, whether the history has passed, and whether the report was written.
pub(crate) fn examine(
    file: &Path,
    model: Model,
    flags: &Flags,
    report: Option<&Path>,
    as_json: bool,
) -> Result<(String, bool, Result<(), String>), String> {
    let result = flags.judge(model, &mut File::open(file).map_err(at(file))?, |judgement| {
        let save = |report| fs::write(report, page::render(judgement, file)).map_err(at(report));
        let text = if as_json { judgement.json() } else { judgement.to_string() };
        (text, judgement.has_passed(), report.map_or(Ok(()), save))
    });
    result.map_err(|why| format!("{}: {why}", file.display()))
}
