//! `pgraft-chaos judge --model`: judges a history in Jepsen's format.

use std::fs::{self, File};
use std::path::Path;

use pgraft_servers::at;
use pgraft_transactions::check::Findings;
use pgraft_transactions::jepsen::{self, FILE_BYTES_MAX};
use pgraft_transactions::register::Registers;

use crate::demands::Demands;
use crate::judgement::Judgement;
use crate::timeline::Words;

/// How to judge the file.
#[derive(clap::Args, Default, PartialEq)]
pub struct Options {
    /// Reads a history of Jepsen or of `pgraft-chaos sql`, in EDN or JSON.
    #[arg(long, conflicts_with = "machine")]
    model: Option<Model>,
    /// The value with which a register begins [default: nil].
    #[arg(long, value_name = "INTEGER", allow_negative_numbers = true)]
    initial: Option<i64>,
    #[command(flatten)]
    demands: Demands,
}

#[derive(Clone, Copy, PartialEq, clap::ValueEnum)]
enum Model {
    /// Reads, writes and compare-and-sets must be linearizable.
    CasRegister,
    /// Transactions that read and append to lists must have the --level.
    ListAppend,
}

/// The shell command that judges a file with this model and its flags.
pub(crate) fn command_for(file: &Path, model: &str) -> String {
    let file = file.display().to_string().replace('\'', r"'\''");
    format!("pgraft-chaos judge '{file}' --model {model}")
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
    let in_file = |why: String| format!("{}: {why}", file.display());
    let mut input = File::open(file).map_err(at(file))?;
    let finish = |judgement: Judgement<'_>, model: String, words: Words<'_>| {
        println!("{}", if as_json { judgement.json() } else { judgement.to_string() });
        if let Some(report) = report {
            let page = judgement.page(&file.to_string_lossy(), 0, command_for(file, &model), words);
            fs::write(report, page).map_err(at(report))?;
        }
        Ok(judgement.has_passed())
    };
    let flags = options.demands.flags();
    match (options.model, options.initial) {
        (Some(Model::ListAppend), None) => {
            let history = jepsen::read(&mut input).map_err(in_file)?;
            let findings = options.demands.check(&history).map_err(in_file)?;
            finish(Judgement::new(&history, findings), format!("list-append{flags}"), None)
        }
        (Some(Model::CasRegister), initial) if flags.is_empty() => {
            let registers = Registers::read(&mut input, initial).map_err(in_file)?;
            let verdicts = vec![("linearizability", registers.check())];
            let findings = Findings { verdicts, ..Findings::default() };
            let flag = initial.map_or(String::new(), |it| format!(" --initial {it}"));
            let judgement = Judgement::new(&registers.history, findings);
            finish(judgement, format!("cas-register{flag}"), Some(&|place| registers.show(place)))
        }
        (None | Some(Model::ListAppend), Some(_)) => {
            Err("--initial needs --model cas-register".to_owned())
        }
        _ => Err(format!("{} needs --model list-append", flags.trim())),
    }
}
