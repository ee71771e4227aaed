//! Runs the failover simulation with fixed seeds. The real code must violate no property, also when
//! a fault is aimed at each kind of job (one step of a server, such as a rewind). Each `canary`
//! test plants bugs, which the simulation must find.

use std::collections::{BTreeMap, BTreeSet};

use pgraft_failover_sim::{
    Event, FIRST_SEED_WITH_SITES, Injection, PlantedBug, Property, Request, run, run_aimed,
};

/// The seed selects the kind of run. These have two sites, and the next of each has damaged files.
fn seeds_with_sites() -> impl Iterator<Item = u64> {
    (FIRST_SEED_WITH_SITES..).step_by(4)
}

fn seeds_with_damage() -> impl Iterator<Item = u64> {
    seeds_with_sites().map(|seed| seed + 1)
}

#[test]
fn the_protocol_is_safe_and_recovers() {
    let checked = |seed| {
        let outcome = run(seed, None);
        let repeat = format!("pgraft-chaos failover-sim --seed {seed}");
        assert!(outcome.violations.is_empty(), "{}{repeat}", outcome.trace);
        outcome.events.into_keys()
    };
    let seeds = (0..30).chain(seeds_with_sites().take(8)).chain(seeds_with_damage().take(60));
    let mut happened = BTreeSet::from_iter(seeds.flat_map(checked));
    let mut further = 30..400;
    // Each change of the keeper (a server's decisions) moves the rare events to other seeds, so
    // more seeds run until each has happened. Three are exempt: `OperatorNeeded` needs the loss of
    // many disks, and commands and disturbances belong to the runs of other tests.
    for (event, name) in Event::ALL {
        while !happened.contains(&event)
            && ![Event::OperatorNeeded, Event::Command, Event::Disturbance].contains(&event)
        {
            happened.extend(checked(further.next().unwrap_or_else(|| panic!("no {name}"))));
        }
    }
}

/// With this seed, a server of the other site catches up before the founder's site is recorded.
#[test]
fn a_remote_server_that_joins_early_becomes_no_voter() {
    let outcome = run(5172, None);
    assert!(outcome.violations.is_empty(), "{}", outcome.trace);
}

/// Reads the manual's diagram of which job can follow which, as pairs of names.
fn table() -> BTreeSet<(String, String)> {
    let manual = std::fs::read_to_string("../../../docs/INTERNALS.md").expect("the page exists");
    let lines = manual
        .lines()
        .skip_while(|it| !it.starts_with("InspectPgdata "))
        .map_while(|it| Some((it.split_once(' ')?.0, it.split_once(" ─▶ ")?.1)));
    lines
        .flat_map(|(from, all)| all.split(", ").map(|to| (from.to_owned(), to.to_owned())))
        .collect()
}

/// Aims each injection (a fault or a request) at each kind of job, in this number of runs. Returns
/// the pairs of a job and its successor that have occurred.
fn inject_everywhere(times: usize) -> BTreeSet<(String, String)> {
    let names = table()
        .into_iter()
        .flat_map(|(from, to)| [from, to])
        .chain(["Stop", "PrepareShutdown", "Drain"].map(String::from));
    let mut left = BTreeMap::from_iter(names.map(|it| (it, times)));
    let mut rows = BTreeSet::new();
    for seed in 0..1_000 {
        // A run without an injection lists the jobs. The same seed repeats them up to the
        // injection, which hits the middle one of the jobs with this name.
        let jobs = run(seed, None).jobs;
        for (name, left) in left.iter_mut().filter(|(_, left)| **left > 0) {
            let places = Vec::from_iter((0..jobs.len()).filter(|at| jobs[*at] == *name));
            let Some(place) = places.get(places.len() / 2) else { continue };
            *left -= 1;
            for injection in Injection::ALL {
                let mut outcome = run_aimed(seed, None, *place, injection);
                assert_eq!(outcome.jobs[*place], *name);
                // A second fault can end the operator's command, or take a second server away.
                outcome.violations.retain(|it, _| {
                    ![Property::RollingRestart, Property::OthersTakeOver, Property::IntactFirst]
                        .contains(it)
                });
                let case = format!("seed {seed}, {injection:?} at {name} ({place})");
                assert!(outcome.violations.is_empty(), "{}{case}", outcome.trace);
                rows.extend(outcome.rows);
            }
        }
        if left.values().all(|left| *left == 0) {
            return rows;
        }
    }
    panic!("some jobs are too rare: {left:?}");
}

#[test]
fn each_job_survives_each_goal_a_failure_and_a_crash() {
    let reached = inject_everywhere(1);
    let mut listed = table();
    // Each job can fail, and `InspectPgdata` then follows. The diagram omits most such pairs.
    listed.extend(reached.iter().filter(|(_, to)| to == "InspectPgdata").cloned());
    let differences = Vec::from_iter(reached.symmetric_difference(&listed));
    assert!(differences.is_empty(), "only reached or only in the manual: {differences:?}");
}

#[test]
#[ignore = "it needs a thousand runs; scripts/test --all runs it"]
fn each_job_survives_them_at_other_moments() {
    assert!(inject_everywhere(5).is_superset(&table()));
}

#[test]
fn canary_a_broken_rule_of_the_keeper_is_found() {
    assert_found(PlantedBug::CanceledJobGoesOn, Property::WholeFiles);
    assert_found(PlantedBug::JobCallsAnother, Property::WholeFiles);
    assert_found(PlantedBug::JobBeforeNotes, Property::WholeFiles);
    assert_found(PlantedBug::OldFactsKept, Property::NoNeedlessCopy);
    assert_found(PlantedBug::RequestNotStored, Property::Progress);
    assert_found(PlantedBug::LinkedFilesCount, Property::WholeFiles);
    assert_found(PlantedBug::NeverIntact, Property::IntactFirst);
}

#[test]
fn canary_a_broken_rule_of_the_sites_is_found() {
    let mut runs = seeds_with_sites().take(20).map(|it| run(it, Some(PlantedBug::FarServersVote)));
    assert!(runs.any(|it| it.violations.contains_key(&Property::HomeSuffices)));
    // A primary learns during a checkpoint that another site has replaced it.
    let bug = Some(PlantedBug::ReplacedEndsCleanly);
    let injection = Injection::Request(Request::Replaced);
    let place = run(0, None).jobs.iter().position(|it| it == "Checkpoint").unwrap();
    assert!(run_aimed(0, bug, place, injection).violations.contains_key(&Property::ReplacedCloses));
}

#[test]
fn canary_a_broken_rule_for_damage_is_found() {
    for (bug, property) in [
        (PlantedBug::DamageIsEnd, Property::NoLoss),
        (PlantedBug::DamageIsEnd, Property::WholeFiles),
        (PlantedBug::OnlyNotes, Property::NoLoss),
        (PlantedBug::HistoryUnchecked, Property::OthersTakeOver),
        (PlantedBug::NeverStarved, Property::OthersTakeOver),
        (PlantedBug::NoWayBack, Property::OthersTakeOver),
    ] {
        let mut runs = seeds_with_damage().take(200).map(|seed| run(seed, Some(bug)));
        assert!(runs.any(|it| it.violations.contains_key(&property)), "{bug:?}");
    }
}

#[test]
fn a_seed_determines_the_run() {
    let outcome = run(1, None);
    assert_eq!(outcome, run(1, None));
    assert_ne!(outcome, run(2, None));
}

fn assert_found(bug: PlantedBug, property: Property) {
    let seed = (0..1_000).find(|seed| run(*seed, Some(bug)).violations.contains_key(&property));
    println!("{bug:?} violates {property:?} with the seed {seed:?}");
    assert!(seed.is_some());
}

#[test]
fn canary_planted_bugs_are_found() {
    assert_found(PlantedBug::TooFewLeft, Property::NoLoss);
    assert_found(PlantedBug::NeverBlank, Property::NoLoss);
    assert_found(PlantedBug::OwnTimeline, Property::OneContent);
    assert_found(PlantedBug::NoCheckpoint, Property::NoNeedlessCopy);
    assert_found(PlantedBug::EndlessRewinds, Property::Progress);
    assert_found(PlantedBug::IndexTimedAtAnswer, Property::NoStaleRead);
    assert_found(PlantedBug::ReturnedLeaseKept, Property::NoStaleRead);
    assert_found(PlantedBug::NoTrialStart, Property::NoBadSettings);
    assert_found(PlantedBug::FailedResumeUnnoticed, Property::Progress);
    assert_found(PlantedBug::AlwaysSwitch, Property::RollingRestart);
    assert_found(PlantedBug::LongLease, Property::OneLease);
    assert_found(PlantedBug::LongLease, Property::NoStaleRead);
}

#[test]
#[ignore = "a bug can need hundreds of runs; scripts/test --all runs it"]
fn canary_planted_bugs_that_rarely_do_harm_are_found() {
    assert_found(PlantedBug::TicketIgnored, Property::NoLoss);
    assert_found(PlantedBug::NoMarginForClocks, Property::NoStaleRead);
    assert_found(PlantedBug::SleepUnnoticed, Property::NoStaleRead);
    assert_found(PlantedBug::SilentPromotion, Property::RollingRestart);
}

/// With this bug, a primary hands over before it has stopped. That does harm only if it hears of
/// its successor late, so `LateNews` cuts it off from the Raft log during the job `Drain`.
#[test]
fn canary_an_early_hand_over_is_found() {
    let is_stale = |seed, bug| {
        let place = run(seed, bug).jobs.iter().position(|it| it == "Drain");
        let outcome = place.map(|place| run_aimed(seed, bug, place, Injection::LateNews));
        outcome.is_some_and(|it| it.violations.contains_key(&Property::NoStaleRead))
    };
    let seed = (0..100).find(|seed| {
        assert!(!is_stale(*seed, None), "the seed {seed} has a stale read without the bug");
        is_stale(*seed, Some(PlantedBug::HandOverEarly))
    });
    println!("found with the seed {}", seed.unwrap());
}
