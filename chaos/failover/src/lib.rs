//! Tests the failover of PostgreSQL on real servers: `pgraft-chaos real --failover`.
//!
//! ```text
//! scenarios ──▶ cluster: `pgraft run` in namespaces ◀── clients: SQL over TCP
//!                   │ tables and WAL at the end              │ transactions and rows
//!                   ▼                                        ▼
//!               evidence ───────────▶ check ◀──────────── journal
//!                                       │
//!                                       ▼
//!                                    report
//! ```
//!
//! A scenario is a function that causes faults, and waits for the results that they must have.
//! It reports times, but fails only for a wrong order of events, or after a generous limit. If it
//! misses a limit within a stall of the computer, it is repeated, and then skipped.
#![warn(missing_docs)]

mod check;
mod clients;
mod cluster;
mod evidence;
mod growth;
mod journal;
mod login;
mod options;
mod report;
mod scenarios;
mod testbed;
mod timelines;

use std::fs;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;

use pgraft_judge::{Rank, Verdict};
use pgraft_servers::{network, stalls};

use cluster::Cluster;
pub use options::{Input, Options};
use report::Outcome;
use scenarios::Scenario;
use testbed::{Testbed, at};

/// Restarts this program in new namespaces, runs the scenarios, and prints a line for each. Returns
/// whether all passed.
///
/// # Errors
/// If the input is wrong, or this computer cannot run the scenarios.
pub fn run(input: &Input<'_>) -> Result<bool, String> {
    let selected = scenarios::select(input.scenarios, input.options.quick)?;
    let has_soak = selected.iter().any(|it| it.name.ends_with("soak"));
    if input.seconds.is_some_and(|it| it == 0 || !has_soak) {
        let needed = "needs the scenario soak, fresh-soak or sites-soak, and at least 1";
        return Err(format!("with --failover, --seconds {needed}"));
    }
    if !network::is_root() {
        return Err("--failover needs root, because the servers run as another user".to_owned());
    }
    // This restarts the program. The rest runs in the new namespaces.
    network::enter()?;
    let testbed = Testbed::new(input)?;
    let folder = input.keep.join(format!("failover-{}-{}", testbed.installation.major, input.seed));
    let repeat = input.repeat_command(input.scenarios);
    println!("{repeat}");
    let mut outcomes = Vec::new();
    for scenario in selected {
        let attempt = || run_one(input, &testbed, scenario, &folder.join(scenario.name));
        let mut outcome = attempt()?;
        for _ in 1..stalls::ATTEMPTS {
            if let Some(stall) = outcome.stall() {
                println!("REPEATED: {}: {stall}", scenario.name);
                outcome = attempt()?;
            }
        }
        println!("{outcome}");
        outcomes.push(outcome);
    }
    let page = folder.join("report.html");
    fs::write(&page, report::overview(&outcomes, &testbed.version, &repeat)).map_err(at(&page))?;
    let (passed, summary) = report::summary(&Vec::from_iter(outcomes.iter().map(Outcome::rank)));
    println!("{summary}; open {}\n{repeat}", page.display());
    Ok(passed)
}

/// Runs a scenario on a new cluster, judges it, and writes its report into `folder`.
fn run_one(
    input: &Input<'_>,
    testbed: &Testbed,
    scenario: &Scenario,
    folder: &Path,
) -> Result<Outcome, String> {
    let _absent = fs::remove_dir_all(folder);
    fs::create_dir_all(folder).map_err(at(folder))?;
    testbed.network.borrow_mut().has_cut_packets = None;
    let mut cluster = Cluster::new(testbed, scenario.shape, folder)?;
    // A panic fails only this scenario, which still gets its report.
    let checked = catch_unwind(AssertUnwindSafe(|| {
        (scenario.script)(&mut cluster)?;
        if cluster.is_skipped { Ok(Vec::new()) } else { evidence::check(&mut cluster) }
    }));
    let checked = checked.unwrap_or_else(|_| Err("the test has panicked".to_owned()));
    let mut stall = None;
    let mut verdicts = match checked {
        Ok(verdicts) => verdicts,
        Err(why) if stalls::is_noted(&why) => {
            stall = why.lines().next().map(str::to_owned);
            evidence::failures_after_stall(&mut cluster)
        }
        Err(why) => vec![("scenario", Verdict::fail(why, vec![]))],
    };
    // Such a scenario tests a checker: it does harm on purpose, and that checker must fail.
    if let Some(checker) = scenario.planted {
        verdicts = check::expect_failure(verdicts, checker);
    }
    let has_failed = verdicts.iter().any(|(_, verdict)| verdict.rank != Rank::Pass);
    // The report shows the cycles of dependencies that were found among the transactions.
    let cycles = std::mem::take(&mut cluster.cycles);
    let mut notes = Vec::from_iter(stall.into_iter().chain(cluster.notes()));
    let journal = cluster.end(has_failed)?;
    notes.extend(report::phases(&journal));
    let outcome = Outcome {
        number: scenario.number,
        name: scenario.name,
        seconds: journal.now_us() / 1_000_000,
        verdicts,
        notes,
        folder: folder.to_owned(),
    };
    report::save(input, &outcome, &journal, cycles)?;
    Ok(outcome)
}
