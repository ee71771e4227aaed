//! `pgraft-check test`: generates a log of random commands and runs it on the module in several
//! environments. All must give the same results. The tested versions of a module are kept in the
//! folder `versions` beside it. The next version is tested on the rows of the previous one.

mod answers;
pub mod hosts;
pub mod log;
pub mod native;
mod properties;
mod tables;
pub mod upgrade;

use std::fs;
use std::io::Write;
use std::path::PathBuf;
use std::time::Duration;

use pgraft_chaos::seed::Seed;
use pgraft_judge::Rank;
use semver::Version;

use self::log::Log;
use self::native::Program;
use crate::candidate::Candidate;
use crate::facts;
use crate::generator::Rounds;
use crate::operations::Operations;
use crate::project::Project;
use crate::verdicts::VerdictPrinter;

/// Arguments of `test`.
#[derive(Clone, Debug, clap::Args)]
pub struct Arguments {
    /// Project folder, which is built first, or a module file.
    #[arg(default_value = ".")]
    pub project: PathBuf,
    /// Templates of the commands and queries to send [default: the project's operations.toml].
    #[arg(long, value_name = "FILE.toml")]
    pub operations: Option<PathBuf>,
    /// Initial configuration of the machine [default: `config` in the file of the operations].
    #[arg(long, value_name = "TEXT")]
    pub config: Option<String>,
    /// An older module whose rows the new module must be able to use [default: the highest version
    /// that has passed in this project, unless it is the same module].
    #[arg(long, value_name = "OLD.wasm")]
    pub from: Option<PathBuf>,
    /// Number of log entries.
    #[arg(long, value_name = "N", default_value_t = 300)]
    pub entries: u64,
    /// Seed of all random decisions [default: random].
    #[arg(long)]
    pub seed: Option<Seed>,
}

/// Tests a module. Returns whether everything passed.
///
/// # Errors
/// When the test could not run. The error is a message for the user.
pub fn run(arguments: &Arguments, out: &mut dyn Write) -> Result<bool, String> {
    if arguments.entries == 0 {
        return Err("--entries 0: must be at least 1".to_owned());
    }
    let output_error = |why: std::io::Error| format!("standard output: {why}");
    let mut printer = VerdictPrinter::new(out);
    let project = Project::of(&arguments.project, &mut |line| drop(printer.print_line(line)))?;
    let (operations, candidate) = project.load(&arguments.operations, &arguments.config)?;
    let seed = arguments.seed.unwrap_or_else(Seed::fresh);
    let head = format!(
        "module {} as machine {}, operations from {}, seed {seed}",
        project.module.display(),
        operations.machine(),
        operations.path.display()
    );
    printer.print_line(&head).map_err(output_error)?;
    printer.add(facts::check(&candidate)).map_err(output_error)?;
    let log = Log::generate(&candidate, &operations, seed, arguments.entries);
    let log = log.map_err(|why| why.to_string())?;
    let repeat = format!(
        "pgraft-check test {} {} --entries {} --seed {seed}",
        arguments.project.display(),
        operations.options(),
        arguments.entries
    );
    match project.native() {
        Some(folder) => {
            printer.print_line("building the native program").map_err(output_error)?;
            let mut program = Program::of_project(folder)?;
            let part = native::check(&mut program, &candidate, &log, &repeat)?;
            printer.add(part).map_err(output_error)?;
        }
        None => printer
            .print_line("native             skipped: there is no project with examples/native.rs")
            .map_err(output_error)?,
    }
    for part in hosts::check(&candidate, &log, &repeat)? {
        printer.add(part).map_err(output_error)?;
    }
    printer.add(log.outcomes()).map_err(output_error)?;
    for part in
        properties::check(&candidate, &operations, &log, seed).map_err(|why| why.to_string())?
    {
        printer.add(part).map_err(output_error)?;
    }
    printer.remark_gaps(&operations.templates.evidence.gaps());
    match tables::check(&candidate, &log) {
        Some(part) => printer.add(part).map_err(output_error)?,
        None => printer.print_line(tables::SKIPPED).map_err(output_error)?,
    }
    finish(arguments, (&candidate, &operations, seed), project.folder.is_some(), &repeat, printer)
}

/// Tests the upgrade, and prints the verdict.
fn finish(
    arguments: &Arguments,
    (candidate, operations, seed): (&Candidate, &Operations, Seed),
    is_project: bool,
    repeat: &str,
    mut printer: VerdictPrinter<'_>,
) -> Result<bool, String> {
    let output_error = |why: std::io::Error| format!("standard output: {why}");
    let older = || older_version(candidate).filter(|_| is_project);
    let upgraded = arguments.from.clone().or_else(older).map(|from| {
        let old = Candidate::read(&from, operations.machine())?;
        let repeat = format!("{repeat} --from {}", from.display());
        let rounds = Rounds { least: 6, most: 6, time: Duration::ZERO };
        upgrade::check([&old, candidate], operations, seed, rounds, arguments.entries, &repeat)
    });
    let printed = match upgraded.transpose()? {
        // The author may have replaced all commands since the last test.
        Some(part) if part.rank == Rank::Unknown && arguments.from.is_none() => {
            upgrade::skip(candidate, &part.says, &mut printer)
        }
        Some(part) => printer.add(part),
        None => upgrade::skip(candidate, upgrade::NO_OLD_MODULE, &mut printer),
    };
    printed.map_err(output_error)?;
    let passed = printer.end().map_err(output_error)?;
    if is_project && passed {
        keep_version(candidate)?;
    }
    Ok(passed)
}

/// Stores the module in the folder `versions`.
fn keep_version(candidate: &Candidate) -> Result<(), String> {
    let Some(version) = version(candidate) else { return Ok(()) };
    let folder = versions(candidate);
    let file = folder.join(format!("{version}.wasm"));
    fs::create_dir_all(&folder)
        .and_then(|()| fs::write(&file, &candidate.module.component))
        .map_err(|why| format!("{}: {why}", file.display()))
}

/// The stored module, other than `candidate`, with the highest version up to that of `candidate`.
/// The two versions may be equal if the author has not changed the number yet.
fn older_version(candidate: &Candidate) -> Option<PathBuf> {
    let version = version(candidate)?;
    let files = fs::read_dir(versions(candidate)).ok()?.filter_map(Result::ok);
    let older = files.filter_map(|file| {
        let name = file.file_name().into_string().ok()?;
        let kept = Version::parse(name.strip_suffix(".wasm")?).ok()?;
        let is_other = || fs::read(file.path()).is_ok_and(|old| old != candidate.module.component);
        (kept <= version && is_other()).then(|| (kept, file.path()))
    });
    older.max().map(|(_, path)| path)
}

fn version(candidate: &Candidate) -> Option<Version> {
    Version::parse(&candidate.manifest().version).ok()
}

fn versions(candidate: &Candidate) -> PathBuf {
    candidate.path.with_file_name("versions")
}
