//! The program `pgraft-check`, with which authors of state machines create, build, test and check
//! them.

use std::io;
use std::process::ExitCode;

use clap::{Parser, Subcommand};
use pgraft_check::{check, dev, new_project, project, test};
use pgraft_model::stack::with_large_stacks;

/// Create, build, test and check replicated state machines.
///
/// Exit status: 0 if everything passed, 1 if a part failed or was not decided, 2 if the command
/// could not run.
#[derive(Parser)]
#[command(name = "pgraft-check", version, long_version = pgraft_version::text())]
struct Arguments {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Create a project folder with a small working machine.
    New(new_project::Arguments),
    /// Give a project in Rust or TypeScript the SDK of this version.
    UpdateSdk(new_project::update::Arguments),
    /// Build the module of a project.
    Build(project::Arguments),
    /// Start a node, and build and upgrade the machine whenever a source is saved.
    Dev(dev::Arguments),
    /// Test a machine: its module must give the same results on other hosts and as a native
    /// program.
    Test(test::Arguments),
    /// Check a module with the model checker and in simulated clusters with faults.
    Check(check::Arguments),
}

fn carry_out() -> Result<bool, String> {
    let mut out = io::stdout();
    match Arguments::parse().command {
        Command::New(arguments) => new_project::run(&arguments, &mut out),
        Command::UpdateSdk(arguments) => new_project::update::run(&arguments, &mut out),
        Command::Build(arguments) => project::run(&arguments, &mut out),
        Command::Dev(arguments) => dev::run(&arguments, &mut out),
        Command::Test(arguments) => test::run(&arguments, &mut out),
        Command::Check(arguments) => check::run(&arguments, &mut out),
    }
}

fn main() -> ExitCode {
    match with_large_stacks(carry_out) {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(why) => {
            eprintln!("error: {why}");
            ExitCode::from(2)
        }
    }
}
