//! On a busy day, the cluster is no worse than plain replication.

use pgraft_failover_sim::{Disturbance, FIRST_BUSY_SEED, Property, run_disturbed};

fn seeds() -> impl Iterator<Item = u64> {
    (FIRST_BUSY_SEED..).step_by(8)
}

#[test]
fn the_known_faults_are_found() {
    for (kind, property) in [
        (Disturbance::Gap, Property::ShortIsHarmless),
        (Disturbance::Pause, Property::PrimaryKept),
        (Disturbance::Switchover, Property::ChecksFirst),
        (Disturbance::Stall, Property::SlowIsNotStuck),
        (Disturbance::SlowLink, Property::SlowIsNotStuck),
        (Disturbance::MissingFolder, Property::SlowIsNotStuck),
        (Disturbance::FrozenReceiver, Property::Progress),
    ] {
        let found =
            |seed| Some((seed, run_disturbed(seed, None, kind).violations.remove(&property)?));
        let (seed, how) = seeds().take(100).find_map(found).unwrap_or_else(|| panic!("{kind:?}"));
        println!("the seed {seed} violates {property:?} {how}");
    }
}
