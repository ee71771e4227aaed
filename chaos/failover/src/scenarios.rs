//! The table of all scenarios, their selection on the command line, and helpers that they share.
//! Scenarios that test the same guarantee have the same number.
//!
//! A scenario's *script* starts a cluster and its clients, causes faults, and checks their effects.
//! After the script, all cuts end, all members are started, and the checkers look for lost commits.
//! In the scripts, `a` is the first primary, and `b` and `c` are its standbys.

mod background;
mod backups;
mod barman;
mod bootstrap;
mod candidates;
mod config;
mod config_failures;
mod damage;
mod delayed;
mod disasters;
mod disks;
mod drift;
mod eras;
mod exhaustion;
mod expiry;
mod extensions;
mod failover;
mod fresh;
mod fresh_maintenance;
mod fresh_messages;
mod gate_access;
mod health;
mod lifecycle;
mod logical;
mod members;
mod monitoring;
mod operators;
mod patroni;
mod planned;
mod pools;
mod power;
mod prepared;
mod promotion;
mod proxies;
mod recovery;
mod refusals;
mod releases;
mod resources;
mod restarts;
mod restore;
mod rewind;
mod second_cluster;
mod sessions;
mod settings;
mod sites;
mod slots;
mod slow;
mod soak;
mod standalone;
mod steps;
mod survivors;
mod tools;
mod witness;

use crate::check::{DURABILITY, FILES};
use crate::cluster::{Cluster, Shape};

type Script = fn(&mut Cluster<'_>) -> Result<(), String>;

pub(crate) struct Scenario {
    pub(crate) number: Option<u32>,
    pub(crate) name: &'static str,
    pub(crate) shape: Shape,
    pub(crate) script: Script,
    /// The checker that must fail, because the script loses something on purpose.
    pub(crate) planted: Option<&'static str>,
}

const ONE: Shape = Shape { servers: 1, witnesses: 0, is_harsh: false };
/// Two servers need a witness, a Raft member without PostgreSQL, to keep a majority after a loss.
const TWO: Shape = Shape { servers: 2, witnesses: 1, is_harsh: false };
const THREE: Shape = Shape { servers: 3, witnesses: 0, is_harsh: false };
const FOUR: Shape = Shape { servers: 4, witnesses: 0, is_harsh: false };
const FIVE: Shape = Shape { servers: 5, witnesses: 0, is_harsh: false };
const SIX: Shape = Shape { servers: 6, witnesses: 0, is_harsh: false };

/// The same members, but each kill is a real power cut, and there are more kinds of clients.
const fn harsh(shape: Shape) -> Shape {
    Shape { is_harsh: true, ..shape }
}

/// An entry of the table. The number 0 means that the scenario has no number.
const fn scenario(number: u32, name: &'static str, shape: Shape, script: Script) -> Scenario {
    let number = if number == 0 { None } else { Some(number) };
    Scenario { number, name, shape, script, planted: None }
}

static ALL: &[Scenario] = &[
    scenario(1, "found-empty", THREE, bootstrap::from_empty_folders),
    scenario(1, "found-existing", THREE, bootstrap::from_a_server),
    scenario(1, "found-restored", THREE, bootstrap::from_a_backup),
    scenario(2, "kills", harsh(THREE), failover::kills),
    scenario(3, "cut-off", harsh(THREE), failover::cut_off),
    scenario(3, "idle-sessions", THREE, sessions::idle),
    scenario(4, "freezes", harsh(THREE), failover::freezes),
    scenario(4, "blocked-disk", THREE, failover::blocked_disk),
    scenario(5, "bad-links", THREE, failover::bad_links),
    scenario(6, "wiped-founder", THREE, bootstrap::wiped_founder),
    scenario(7, "restored-standby", THREE, restore::standby),
    scenario(8, "restored-primary", THREE, restore::primary),
    scenario(8, "restored-of-two", TWO, restore::primary),
    scenario(9, "unreplayed-wal", harsh(THREE), promotion::unreplayed_wal),
    scenario(10, "killed-successor", harsh(THREE), promotion::killed_successor),
    scenario(11, "first-segment", harsh(THREE), promotion::first_segment),
    scenario(11, "cut-record", harsh(THREE), promotion::cut_record),
    scenario(12, "two-successors", harsh(FIVE), promotion::two_successors),
    scenario(13, "rewind-standby", harsh(FIVE), rewind::standby_ahead),
    scenario(13, "rewind-primary", harsh(THREE), rewind::primary_without_third),
    scenario(14, "interruptions", harsh(THREE), rewind::interruptions),
    scenario(15, "switchovers", harsh(THREE), planned::switchovers),
    scenario(15, "leadership", THREE, planned::leadership),
    scenario(15, "slow-successor", THREE, planned::slow_successor),
    scenario(15, "minor-upgrade", THREE, planned::minor_upgrade),
    scenario(15, "certificates", THREE, planned::certificates),
    scenario(16, "witness", harsh(TWO), witness::faults),
    scenario(17, "late-quorum", harsh(TWO), witness::late_quorum),
    scenario(18, "members", ONE, members::without_faults),
    scenario(18, "members-killed", harsh(ONE), members::with_kills),
    scenario(18, "copies", THREE, candidates::async_standby),
    scenario(18, "preferred", THREE, candidates::preferred),
    scenario(19, "full-raft-disks", THREE, resources::full_raft_disks),
    scenario(20, "max-connections", THREE, resources::max_connections),
    scenario(21, "absent-standby", THREE, resources::absent_standby),
    scenario(21, "tight-disks", THREE, exhaustion::disk),
    scenario(21, "old-rows", THREE, exhaustion::old_rows),
    scenario(22, "archive", THREE, backups::plain),
    scenario(22, "abandoned-archive", THREE, backups::abandoned),
    scenario(22, "grown-founder", ONE, second_cluster::grown_founder),
    scenario(22, "refounded-archive", THREE, backups::refounded),
    scenario(22, "taken-over-archive", FOUR, backups::latest::plain),
    scenario(22, "taken-over-pgbackrest", FOUR, backups::latest::pgbackrest),
    scenario(22, "inherited-wal", TWO, backups::latest::inherited_wal),
    scenario(22, "pgbackrest", THREE, backups::pgbackrest),
    scenario(22, "barman", THREE, barman::streaming),
    scenario(23, "subscriber", THREE, logical::subscriber),
    scenario(24, "proxies", THREE, proxies::proxies),
    scenario(24, "virtual-address", THREE, proxies::virtual_address),
    scenario(25, "abandon", THREE, restore::abandon),
    scenario(25, "lost-disks", THREE, recovery::lost_disks),
    scenario(25, "forced", THREE, recovery::forced),
    scenario(25, "lost-majority", THREE, recovery::lost_majority),
    scenario(25, "restored-volumes", THREE, recovery::restored_volumes),
    scenario(26, "power-cuts", harsh(THREE), power::under_load),
    scenario(26, "power-founding", harsh(THREE), power::during_bootstrap),
    scenario(26, "power-refill", harsh(THREE), power::during_resync),
    scenario(26, "power-release", harsh(THREE), power::during_release),
    scenario(26, "power-two-disks", harsh(THREE), power::two_disks),
    scenario(27, "prepared", THREE, prepared::early_files),
    scenario(28, "doors", THREE, gate_access::certificates),
    scenario(28, "expiry", THREE, expiry::certificates),
    scenario(29, "replay-backlog", THREE, slow::replay_backlog),
    scenario(29, "slow-bystander", THREE, slow::slow_bystander),
    scenario(29, "stalled-disks", harsh(THREE), slow::stalled_disks),
    scenario(29, "stalled-of-two", harsh(TWO), slow::stalled_disks),
    scenario(29, "slow-stream", THREE, slow::slow_stream),
    scenario(29, "stuck-standby", TWO, health::stuck_standby),
    scenario(29, "stuck-primary", THREE, health::stuck_primary),
    scenario(29, "unfit-standby", THREE, health::unfit_standby),
    scenario(29, "lost-history", THREE, health::lost_history),
    scenario(29, "third-parties", THREE, health::third_parties),
    scenario(29, "needed-stop", THREE, lifecycle::needed_stop),
    scenario(29, "killed-release", THREE, lifecycle::killed_release),
    scenario(29, "failed-starts", THREE, lifecycle::failed_starts),
    scenario(29, "waiting-reinit", THREE, lifecycle::waiting_reinit),
    scenario(29, "orphaned-copy", THREE, lifecycle::orphaned_copy),
    scenario(29, "overlapping-work", THREE, lifecycle::overlapping_work),
    scenario(29, "unfit-restart", THREE, lifecycle::unfit_after_restart),
    scenario(29, "behind", THREE, lifecycle::behind),
    scenario(29, "one-differs", THREE, drift::one_differs),
    scenario(29, "all-differ", THREE, drift::all_differ),
    scenario(29, "advice", THREE, drift::advice),
    scenario(29, "quiet-checks", THREE, background::quiet_checks),
    scenario(29, "slow-archive", THREE, background::slow_archive),
    scenario(30, "layouts", THREE, disks::layouts),
    scenario(30, "late-disks", THREE, disks::late_disks),
    scenario(30, "own-files", THREE, disks::own_files),
    scenario(30, "files-of-root", THREE, disks::files_of_root),
    scenario(30, "slow-stop", THREE, disks::slow_stop),
    scenario(30, "large-segments", THREE, disks::large_segments),
    scenario(31, "settings", THREE, settings::hostile),
    scenario(32, "physical-slots", THREE, slots::physical),
    scenario(32, "logical-slots", THREE, slots::logical_ahead),
    scenario(32, "idle-reader", THREE, slots::idle_reader),
    scenario(32, "long-absence", THREE, slots::long_absence),
    scenario(32, "used-up-slots", THREE, exhaustion::slots),
    scenario(33, "shared-settings", THREE, config::shared),
    scenario(33, "bad-values", THREE, config::bad_values),
    scenario(33, "settings-in-force", THREE, config_failures::in_force),
    scenario(33, "settings-rollback", THREE, config_failures::rollback),
    scenario(34, "restarts", THREE, restarts::limits),
    scenario(34, "restarts-of-two", TWO, restarts::alone),
    scenario(34, "restarts-of-one", ONE, restarts::alone),
    scenario(34, "restarts-killed", harsh(THREE), restarts::killed),
    scenario(34, "extensions", THREE, extensions::scheduler),
    scenario(34, "audit", THREE, extensions::audit),
    scenario(34, "workers", THREE, extensions::workers),
    scenario(34, "autovacuum", THREE, extensions::autovacuum),
    scenario(35, "pgbouncer", THREE, pools::unnoticed),
    scenario(35, "pool-failures", THREE, pools::failures),
    scenario(35, "pool-clients", THREE, pools::clients),
    scenario(36, "patroni-paths", THREE, patroni::paths),
    scenario(37, "fresh-faults", THREE, fresh::faults),
    scenario(37, "fresh-copy", FOUR, fresh::async_standby),
    scenario(37, "fresh-messages", THREE, fresh_messages::run),
    scenario(37, "fresh-day", THREE, fresh_maintenance::run),
    scenario(38, "fresh-pools", THREE, fresh::two_pools),
    scenario(38, "fresh-soak", harsh(THREE), fresh::soak),
    Scenario {
        planted: Some("fresh reads"),
        ..scenario(38, "canary-old", THREE, fresh::without_the_setting)
    },
    scenario(39, "restore-plain", THREE, eras::restore::plain),
    scenario(39, "restore-pgbackrest", THREE, eras::restore::pgbackrest),
    scenario(39, "backup-states", THREE, eras::states::backups),
    scenario(39, "failed-promotion", ONE, eras::restore::after_failed_promotion),
    scenario(39, "discards", TWO, eras::discards::logical_replication),
    scenario(39, "last-wal", THREE, eras::discards::last_wal),
    scenario(39, "shared-archive", TWO, eras::discards::shared_archive),
    scenario(40, "major-upgrade", THREE, eras::upgrade::with_undo),
    scenario(40, "major-of-two", TWO, eras::upgrade::among_restores),
    scenario(40, "major-of-one", ONE, eras::single::run),
    scenario(40, "major-alone", THREE, eras::upgrade::alone),
    scenario(41, "delayed", harsh(FOUR), delayed::run),
    scenario(50, "zones", THREE, sites::zones::named),
    scenario(50, "far-site", SIX, sites::far::stops_nothing),
    scenario(50, "far-status", SIX, sites::far::status),
    scenario(51, "move", SIX, sites::moves::there_and_back),
    scenario(51, "move-cut", SIX, sites::moves::cut),
    scenario(51, "move-killed", harsh(SIX), sites::moves::killed),
    scenario(52, "fire-drill", SIX, sites::drill::cut_line),
    scenario(52, "lost-sites", harsh(SIX), sites::drill::power_cuts),
    scenario(52, "lost-founder", SIX, sites::drill::lost_founder),
    scenario(39, "all-deleted", THREE, disasters::deleted),
    scenario(41, "dropped-table", FOUR, disasters::dropped_table),
    scenario(52, "lost-home", FOUR, disasters::lost_home),
    scenario(52, "lost-restore", FOUR, survivors::lost_restore),
    scenario(52, "replaced-majority", THREE, survivors::replaced_majority),
    scenario(52, "lost-witness", TWO, survivors::lost_witness),
    scenario(52, "rejoined-primary", TWO, survivors::rejoined_primary),
    scenario(53, "sites-soak", harsh(SIX), soak::with_sites),
    scenario(60, "damaged-wal", THREE, damage::wal),
    scenario(60, "stuck-replay", THREE, damage::stuck_replay),
    scenario(60, "failed-copy", THREE, damage::failed_copy),
    scenario(60, "older-copy", THREE, damage::older_copy),
    scenario(60, "both-stuck", THREE, damage::both_stuck),
    scenario(60, "data-disks", THREE, damage::disks),
    scenario(0, "replaced-programs", THREE, damage::replaced_programs),
    scenario(0, DAMAGED_FILES, THREE, damage::sweep::run),
    scenario(0, SITES_FIGURES, SIX, sites::figures::measure),
    scenario(0, "upgrade", THREE, releases::upgrade),
    scenario(0, "way-back", TWO, releases::way_back),
    scenario(0, "way-back-alone", ONE, releases::way_back_alone),
    scenario(0, "way-back-power", harsh(THREE), releases::way_back_after_power_cut),
    scenario(0, "accidents", THREE, operators::accidents),
    scenario(0, "founded-again", THREE, second_cluster::founded_again),
    scenario(0, "commands", THREE, operators::commands),
    scenario(0, "alerts", THREE, monitoring::alerts),
    scenario(0, "bad-input", THREE, refusals::bad_input),
    scenario(0, "steps", THREE, steps::few),
    scenario(0, ALL_STEPS, THREE, steps::all),
    scenario(0, ERA_STEPS, harsh(THREE), eras::sweep::run),
    scenario(0, "soak", harsh(THREE), soak::soak),
    Scenario { planted: Some(DURABILITY), ..scenario(0, "canary", TWO, witness::forced_loss) },
    Scenario {
        planted: Some(FILES),
        ..scenario(0, "canary-sync", harsh(ONE), power::missing_sync)
    },
];

/// These scenarios take hours or only measure, so they run only if they are named.
const SWEEPS: [&str; 4] = [ALL_STEPS, ERA_STEPS, SITES_FIGURES, DAMAGED_FILES];
const ALL_STEPS: &str = "all-steps";
const ERA_STEPS: &str = "era-steps";
const SITES_FIGURES: &str = "sites-figures";
const DAMAGED_FILES: &str = "damaged-files";
/// The scenarios of `--quick`.
const QUICK: &str =
    "kills,cut-off,switchovers,power-founding,prepared,doors,bad-input,steps,canary,canary-sync";

/// The scenarios for a list of names, numbers and ranges of numbers, in their usual order.
pub(crate) fn select(list: Option<&str>, quick: bool) -> Result<Vec<&'static Scenario>, String> {
    let list = match list {
        Some(list) => list,
        None if quick => QUICK,
        None => return Ok(ALL.iter().filter(|it| !SWEEPS.contains(&it.name)).collect()),
    };
    let matches = |scenario: &Scenario, word: &str| {
        // A single number is a range of one. A word whose parts are not numbers is a name.
        let (first, last) = word.split_once('-').unwrap_or((word, word));
        match (first.parse(), last.parse(), scenario.number) {
            (Ok(first), Ok(last), Some(number)) => (first..=last).contains(&number),
            _ => scenario.name == word,
        }
    };
    if let Some(word) = list.split(',').find(|word| !ALL.iter().any(|it| matches(it, word))) {
        let known = ALL.iter().map(|Scenario { number, name, .. }| {
            number.map_or((*name).to_owned(), |number| format!("{name} ({number})"))
        });
        let known = known.collect::<Vec<_>>().join(", ");
        return Err(format!("\"{word}\" is no scenario of --failover; these exist: {known}"));
    }
    Ok(ALL.iter().filter(|it| list.split(',').any(|word| matches(it, word))).collect())
}

/// Fails with a message unless a condition holds.
fn require(holds: bool, otherwise: &str) -> Result<(), String> {
    holds.then_some(()).ok_or_else(|| otherwise.to_owned())
}

/// Fails unless a message contains one of the words.
fn require_any_of(message: &str, words: &[&str]) -> Result<(), String> {
    let holds = words.iter().any(|word| message.contains(word));
    require(holds, &format!("expected one of {words:?} in: {}", message.trim()))
}

/// The message of a command that must fail.
fn require_refusal(result: Result<String, String>) -> Result<String, String> {
    result.map_or_else(Ok, |output| Err(format!("expected a refusal, but got: {output}")))
}

/// Starts a new cluster of three and its clients. Returns the primary and the two standbys.
fn bootstrap_three(cluster: &mut Cluster<'_>) -> Result<[u64; 3], String> {
    let a = cluster.bootstrap()?;
    Ok(primary_and_standbys(cluster, a))
}

/// This primary and its two standbys.
fn primary_and_standbys(cluster: &Cluster<'_>, primary: u64) -> [u64; 3] {
    let others = cluster.other_servers(primary);
    [primary, others[0], others[1]]
}

/// A statement that writes one record of this size into the WAL, and commits.
fn sql_writing_wal(bytes: u64) -> String {
    format!("SELECT pg_logical_emit_message(true, 'chaos', repeat('x', {bytes}))")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn names(list: Option<&str>, quick: bool) -> Vec<&'static str> {
        select(list, quick).unwrap().iter().map(|it| it.name).collect()
    }

    #[test]
    fn scenarios_are_selected_by_name_number_and_range() {
        let expected = [
            "found-empty",
            "found-existing",
            "found-restored",
            "kills",
            "cut-off",
            "idle-sessions",
            "abandon",
            "canary",
        ];
        assert_eq!(names(Some("canary,abandon,2-3,1,cut-off"), true), expected);
        assert_eq!(names(None, false).len(), ALL.len() - SWEEPS.len());
        assert_eq!(names(None, true).len(), QUICK.split(',').count());
        for word in ["", "0", "99", "3-2", "kill"] {
            let error = select(Some(&format!("2,{word}")), false).err().unwrap();
            assert!(error.starts_with(&format!("\"{word}\" is no scenario")), "{error}");
            assert!(error.contains("kills (2)"), "{error}");
        }
    }

    #[test]
    fn the_readme_lists_every_scenario() {
        let manual =
            std::fs::read_to_string(pgraft_servers::root().join("chaos/failover/README.md"));
        let manual = manual.unwrap();
        for Scenario { name, .. } in ALL {
            assert!(manual.contains(&format!("`{name}`")), "{name}");
        }
    }
}
