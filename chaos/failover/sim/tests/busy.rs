//! On a busy day (a run in which replay, disks and links take time), a disturbance must cost no
//! more than with plain replication. The `canary` test plants bugs that cause needless outages,
//! which the simulation must find.

use pgraft_failover_sim::{
    Disturbance, Event, FIRST_BUSY_SEED, PlantedBug, Property, run, run_disturbed,
};

/// The seed selects the kind of run: each eighth one is a busy day.
fn seeds() -> impl Iterator<Item = u64> {
    (FIRST_BUSY_SEED..).step_by(8)
}

fn assert_passes(seed: u64) {
    let outcome = run(seed, None);
    let repeat = format!("pgraft-chaos failover-sim --seed {seed}");
    assert!(outcome.violations.is_empty(), "{}{repeat}", outcome.trace);
    assert!(outcome.events.contains_key(&Event::Disturbance), "{repeat}");
}

#[test]
fn drawn_disturbances_do_no_harm() {
    seeds().take(12).for_each(assert_passes);
}

#[test]
#[ignore = "it needs hundreds of runs; scripts/test --all runs it"]
fn rare_disturbances_do_no_harm() {
    seeds().skip(12).take(300).for_each(assert_passes);
}

#[test]
fn the_hardest_case_of_each_kind_does_no_harm() {
    for kind in Disturbance::ALL {
        // These seeds give clusters of three, five and two servers.
        for seed in [1_007, 1_015, 1_143] {
            let outcome = run_disturbed(seed, None, kind);
            assert!(outcome.violations.is_empty(), "{}seed {seed}, {kind:?}", outcome.trace);
        }
    }
}

#[test]
fn canary_a_needless_outage_is_found() {
    for (bug, kind, property) in [
        (PlantedBug::OneAttempt, Disturbance::Gap, Property::ShortIsHarmless),
        (PlantedBug::BacklogUnseen, Disturbance::Pause, Property::PrimaryKept),
        (PlantedBug::FlushedIsApplied, Disturbance::Switchover, Property::ChecksFirst),
        (PlantedBug::FlushedIsApplied, Disturbance::Restart, Property::ChecksFirst),
        (PlantedBug::DiskWaitUnseen, Disturbance::Stall, Property::SlowIsNotStuck),
        (PlantedBug::ArrivalUnseen, Disturbance::SlowLink, Property::SlowIsNotStuck),
        (PlantedBug::FolderOnlyByCopy, Disturbance::MissingFolder, Property::SlowIsNotStuck),
        (PlantedBug::ShutdownAlwaysWrites, Disturbance::FrozenReceiver, Property::Progress),
        (PlantedBug::VotersNotAsked, Disturbance::Hang, Property::SessionsEnd),
        (PlantedBug::SilenceIsAnswer, Disturbance::Gap, Property::SessionsEnd),
        (PlantedBug::EndlessBacklog, Disturbance::Death, Property::FastFailover),
    ] {
        let found =
            |seed| Some((seed, run_disturbed(seed, Some(bug), kind).violations.remove(&property)?));
        let (seed, how) = seeds().take(30).find_map(found).unwrap_or_else(|| panic!("{bug:?}"));
        println!("with the seed {seed}, {bug:?} violates {property:?} {how}");
    }
}
