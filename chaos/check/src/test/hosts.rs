//! Runs a log on real hosts with SQLite in three other ways: with differently compiled code,
//! through a snapshot to another disk, and with a crash. Each host must return the same outcomes as
//! the module as a function and end with the same rows.

use std::sync::Arc;

use pgraft_engine::Options;
use pgraft_judge::Rank;
use pgraft_model::machine::Module;
use pgraft_model::machine::hosts::{ApplyMode, Hosts};

use crate::candidate::Candidate;
use crate::facts::grouped;
use crate::test::log::Log;
use crate::verdicts::Part;

/// An engine whose settings all differ from those of a node.
const OTHER: Options = Options { pooled: false, copy_on_write: false, optimised: false };

/// Runs the log in all three ways.
///
/// # Errors
/// When the module cannot be compiled for the other engine, or the machine refuses its initial
/// configuration. The error is a message for the user.
pub fn check(candidate: &Candidate, log: &Log, repeat: &str) -> Result<Vec<Part>, String> {
    let module = &candidate.module;
    let compiled = pgraft_engine::precompile_with(&module.component, OTHER);
    let compiled = compiled.map_err(|why| format!("{why:#}"))?;
    let other = Module::new(&module.name, module.component.clone(), compiled);
    let machines = Arc::clone(&candidate.machines);
    let hosts =
        Hosts::on(machines, module, (&other, OTHER), &log.config).map_err(|why| why.to_string())?;
    let (entries, rows) = (log.expected_entries(), log.last().rows_digest());
    let compare = |way: ApplyMode| hosts.compare_with(way, &entries, rows);
    let part = |(way, name, says): (ApplyMode, &str, &str)| match compare(way) {
        Ok(_) => {
            let (commands, bytes) = (grouped(log.commands()), grouped(log.last().size()));
            let says = format!("{says}: {commands} outcomes and {bytes} bytes of rows equal");
            Part::pass(name, says)
        }
        Err(why) => Part { repeat: Some(repeat.to_owned()), ..Part::new(name, Rank::Fail, why) },
    };
    let ways = [
        (
            ApplyMode::AtOnce,
            "determinism",
            "another allocator, code that is not optimised, all entries in one transaction",
        ),
        (ApplyMode::ThroughSnapshot, "snapshot", "a snapshot to another disk half-way"),
        (ApplyMode::AfterCrash, "crash", "a crash, and the rest of the log again"),
    ];
    Ok(ways.into_iter().map(part).collect())
}
