//! Injects six faults into each I/O step of `pgraft run`: the step fails, hangs, or kills the
//! process, and does so either once or each time.
//!
//! Each operation, such as a switchover, first runs without a fault, and the servers list the steps
//! that they pass, the *points*. So no list has to be maintained. Then each point gets its six
//! faults on one server, the *victim*, and `rules` judges the result without knowing the point.

mod operations;
mod rules;

use std::collections::BTreeMap;
use std::fs;

use pgraft_servers::stalls;
use rand::RngExt as _;

use self::operations::{OPERATIONS, Operation, Victim};
use self::rules::{Case, Kind};
use super::require;
use crate::cluster::{Cluster, format_seconds, is_read};

/// A way to reach a point: an operation, and the server that executes the step in it. Each
/// execution is a *pass*.
#[derive(Clone, Copy)]
struct Way {
    operation: Operation,
    victim: Victim,
    /// How often the victim passes the point in this operation.
    passes: usize,
}

/// Whether a fault hits one pass of its point, or all later ones too.
#[derive(PartialEq, Eq)]
enum Persistence {
    Once,
    Lasting,
}

/// The cases of the quick scenario. Each selects its point by words in the name.
const FEW: [(&str, Kind, Persistence); 3] = [
    ("CREATE_REPLICATION_SLOT PHYSICAL", Kind::Fail, Persistence::Lasting),
    ("the promotion: write in promotion.rs", Kind::Kill, Persistence::Once),
    ("the start of PostgreSQL: run postgres", Kind::Hang, Persistence::Once),
];

/// The quick scenario `steps`: one fault of each kind during a switchover.
pub(super) fn few(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let Some(points) = discover_points(cluster, &[Operation::Switchover])? else { return Ok(()) };
    let mut tally = Tally::default();
    for (words, kind, persistence) in FEW {
        let lasts = persistence == Persistence::Lasting;
        let found = points.iter().find(|(point, _)| point.contains(words));
        let (point, ways) = found.ok_or(format!("no point has the words {words:?}"))?;
        let Way { operation, victim, .. } = ways[0];
        let case = Case { point: point.clone(), operation, victim, pass: 1, kind, lasts };
        // If the point is not reached, the same way gets two more tries.
        tally.run(cluster, &case, &[ways[0]; 2])?;
    }
    tally.judge(cluster)
}

/// The scenario `all-steps`: all faults at each point that `--points` selects. The seed chooses one
/// of the operations that pass a point, and one of its passes. `--full` takes each of these
/// operations.
pub(super) fn all(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let Some(points) = discover_points(cluster, &OPERATIONS)? else { return Ok(()) };
    let options = &cluster.testbed.options;
    let known = points.len();
    let mut tally = Tally::default();
    let mut points = Vec::from_iter(points.into_iter().filter(|(name, _)| options.selects(name)));
    require(!points.is_empty(), "no point has the words of --points")?;
    cluster.add_to_report(format!("{} of {known} points", points.len()));
    // The quick operations come first.
    points.sort_by_key(|(_, ways)| ways[0].operation.cost());
    points.iter().for_each(|(point, _)| println!("   point: {point}"));
    for (point, ways) in points {
        // `OPERATIONS` is ordered by cost, so the quickest ways are the first ones.
        let quickest =
            ways.iter().filter(|way| way.operation.cost() == ways[0].operation.cost()).count();
        // A step that only reads changes nothing, so it only gets the error.
        let kinds: &[Kind] =
            if is_read(&point) { &[Kind::Fail] } else { &[Kind::Fail, Kind::Hang, Kind::Kill] };
        for &kind in kinds {
            let drawn = cluster.rng.random_range(0..quickest);
            let chosen_ways = if options.full { &ways[..] } else { &ways[drawn..=drawn] };
            for &Way { operation, victim, passes } in chosen_ways {
                // Draw from the first half, because the number of passes can vary between runs.
                let pass = cluster.rng.random_range(1..=passes.div_ceil(2));
                let case =
                    Case { point: point.clone(), operation, victim, pass, kind, lasts: true };
                // These are the retries if the point is not reached. A retry always aims at pass 1.
                // It uses the same way, unless pass 1 was drawn anyway, and then the way in the
                // middle of the list.
                let first_pass = Way { operation, victim, passes: 1 };
                let middle_way = ways[ways.len() / 2];
                let spare = if pass == 1 { vec![middle_way] } else { vec![first_pass, middle_way] };
                let struck = tally.run(cluster, &case, &spare)?;
                // Repeat the case with a single fault. That is needless if the lasting fault has
                // struck only once, because it has then acted as a single one.
                if let Some((case, strikes)) = struck
                    && strikes > 1
                {
                    tally.run(cluster, &Case { lasts: false, ..case }, &[first_pass])?;
                }
            }
        }
    }
    tally.judge(cluster)
}

/// Starts the cluster, and runs each operation without a fault. Returns the ways to each point, or
/// `None` if the scenario is skipped.
fn discover_points(
    cluster: &mut Cluster<'_>,
    all: &[Operation],
) -> Result<Option<BTreeMap<String, Vec<Way>>>, String> {
    operations::set_up(cluster)?;
    if !cluster.has_fault_points_or_skip() {
        return Ok(None);
    }
    let mut points = BTreeMap::<String, Vec<Way>>::new();
    for operation in all.iter().copied() {
        let mut running = operation.prepare(cluster)?;
        // A server appends a line to this file each time that it passes a point.
        let list = |victim| cluster.points_file(running.server(victim), "passed");
        let lists = Vec::from_iter(operation.victims().iter().map(|it| (*it, list(*it))));
        lists.iter().for_each(|(_, file)| drop(fs::remove_file(file)));
        running.begin(cluster)?;
        running.finish(cluster)?;
        // Without a fault, the operator's command must succeed.
        running.answer().transpose()?;
        // Some periodic tasks pass their points a second later.
        cluster.require_for_seconds(2, "time passes", |_| true)?;
        for (victim, file) in lists {
            let text = fs::read_to_string(file).unwrap_or_default();
            let mut counts = BTreeMap::new();
            text.lines().for_each(|point| *counts.entry(point).or_default() += 1);
            for (point, count) in counts {
                points.entry(point.to_owned()).or_default().push(Way {
                    operation,
                    victim,
                    passes: count,
                });
            }
        }
        running.clean_up(cluster)?;
    }
    Ok(Some(points))
}

/// The results of the cases so far.
#[derive(Default)]
struct Tally {
    /// The number of cases whose fault has hit.
    struck: usize,
    /// The number of cases whose point was not reached.
    missed: usize,
    longest_us: u64,
    /// The cases that have broken a rule.
    broken: Vec<String>,
}

impl Tally {
    /// Runs the case `first`, and counts its result. Whether its point is reached can depend on the
    /// timing, or on what an earlier fault has left. If it is not, the `spare` ways are tried in
    /// turn, each at pass 1. Returns the case in which the fault has struck, and how often.
    fn run(
        &mut self,
        cluster: &mut Cluster<'_>,
        first: &Case,
        spare: &[Way],
    ) -> Result<Option<(Case, usize)>, String> {
        let other = |&Way { operation, victim, .. }: &Way| Case {
            operation,
            victim,
            pass: 1,
            ..first.clone()
        };
        for case in [first.clone()].into_iter().chain(spare.iter().map(other)) {
            let finding = rules::run(cluster, &case).map_err(|why| format!("{case}: {why}"))?;
            let Some((result, strikes)) = finding else { continue };
            self.struck += 1;
            match result {
                Ok(pause_us) => {
                    println!("   {case}: pause {}", format_seconds(pause_us));
                    self.longest_us = self.longest_us.max(pause_us);
                }
                Err(why) if stalls::is_noted(&why) && self.broken.is_empty() => return Err(why),
                Err(why) => {
                    println!("   {case}: FAILED: {why}");
                    self.broken.push(case.to_string());
                }
            }
            return Ok(Some((case, strikes)));
        }
        println!("   {first}: NOT REACHED");
        self.missed += 1;
        Ok(None)
    }

    /// Fails if a case has broken a rule, or if there is one missed case for ten that have hit.
    fn judge(self, cluster: &mut Cluster<'_>) -> Result<(), String> {
        let Tally { struck, missed, broken, longest_us } = self;
        let longest = format_seconds(longest_us);
        cluster.add_to_report(format!(
            "{struck} faults, {missed} not reached; longest pause {longest}"
        ));
        require(broken.is_empty(), &broken.join("\n"))?;
        require(missed * 10 < struck, "too many points were not reached")
    }
}
