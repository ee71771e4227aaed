//! The soak: rounds of random faults for a given time. After each round, the cluster must recover
//! without help, and its use of memory and disks is measured.
//!
//! The servers' clocks run at different speeds. In a long run, the measurements must show no leak.
//! Clients write meanwhile, and checkers look for lost commits after each scenario.

mod plan;
mod round;

use std::thread;
use std::time::Duration;

use pgraft_judge::Rank;
use rand::RngExt as _;
use rand::seq::SliceRandom as _;

use super::sites;
use crate::cluster::{CALM_FAILOVER_AFTER, Cluster, PG_BASEBACKUP, PG_REWIND, format_seconds};
use crate::growth;
use plan::FaultSchedule;
use round::Round;

const DEFAULT_SECONDS: u64 = 90;
/// With these, `pg_wal` reaches its full size within minutes.
const SETTINGS: [&str; 3] = ["min_wal_size=4MB", "max_wal_size=8MB", "wal_keep_size=16MB"];
/// In thousandths. The primary's lease allows the slowest clock to have four fifths of the speed of
/// the fastest.
const CLOCK_SPEEDS: [u32; 3] = [920, 1000, 1080];
const READ_PAUSE_MS: u64 = 20;
const SITES_READ_PAUSE_MS: u64 = 200;
/// The time without faults before each measurement.
const REST: Duration = Duration::from_secs(1);

/// The soak with three servers at one site.
pub(super) fn soak(cluster: &mut Cluster<'_>) -> Result<(), String> {
    with_reads(cluster, READ_PAUSE_MS)
}

/// Three of six servers are at a far site.
pub(super) fn with_sites(cluster: &mut Cluster<'_>) -> Result<(), String> {
    cluster.failover_after = Some(CALM_FAILOVER_AFTER);
    if sites::prepare_or_skip(cluster)? { with_reads(cluster, SITES_READ_PAUSE_MS) } else { Ok(()) }
}

/// Runs the soak. A session on each standby pauses for at most `pause_ms` between its reads.
pub(super) fn with_reads(cluster: &mut Cluster<'_>, pause_ms: u64) -> Result<(), String> {
    let length = cluster.testbed.seconds.unwrap_or(DEFAULT_SECONDS);
    cluster.members.values_mut().for_each(|member| member.settings.extend(SETTINGS));
    let mut speeds = CLOCK_SPEEDS;
    speeds.shuffle(&mut cluster.rng);
    if let Err(why) = (1..).zip(speeds).try_for_each(|(n, it)| cluster.set_clock_speed(n, it)) {
        cluster.add_to_report(format!("SKIPPED: the clocks have the same speed: {why}"));
    }
    cluster.bootstrap()?;
    let sessions_per_server = 1;
    cluster.read_on_standbys(sessions_per_server, pause_ms);
    cluster.slow_clients_down();
    let began_us = cluster.journal.now_us();
    let watched = cluster.rng.random_range(1..=3);
    let second = |cluster: &Cluster<'_>| (cluster.journal.now_us() - began_us) / 1_000_000;
    let mut plan = FaultSchedule::default();
    let mut samples = Vec::new();
    let mut faults = 0;
    // `line.far` lists the servers of the second site.
    plan.has_sites = !cluster.line.far.is_empty();
    let delayed = |cluster: &Cluster<'_>| cluster.testbed.network.borrow().delayed_packets();
    let delayed_before = delayed(cluster);
    while second(cluster) < length {
        let round = plan.round(&mut cluster.rng);
        // Only a process that runs for long can show a leak. So after the first sixth of the time,
        // no fault ends the `pgraft run` of the watched server.
        let spared = (second(cluster) >= length / 6).then_some(watched);
        Round::new(cluster, spared).run(&round)?;
        faults += round.len();
        thread::sleep(REST);
        samples.extend(cluster.measure_usage(second(cluster), watched)?);
    }
    let [rewinds, copies] =
        [PG_REWIND, PG_BASEBACKUP].map(|it| cluster.count_starts(&cluster.servers(), it));
    let longest =
        format_seconds(cluster.journal.longest_pause_us(began_us, cluster.journal.now_us()));
    // The epoch counts the appointments of primaries.
    cluster.add_to_report(format!(
        "{faults} faults, {} appointments, {rewinds} rewinds, {copies} copies, {} delayed \
         packets, longest pause {longest}",
        cluster.overview_on(watched).epoch,
        delayed(cluster) - delayed_before
    ));
    // A short run cannot tell a leak from warming up, so its verdict is only reported.
    let verdict = growth::levels_off(&samples, length);
    let is_long_run = length >= growth::SECONDS_MIN;
    if verdict.rank == Rank::Pass || !is_long_run {
        cluster.add_to_report(verdict.says.clone());
    }
    if is_long_run {
        cluster.verdicts.push(("growth", verdict));
    }
    Ok(())
}
