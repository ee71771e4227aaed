//! Scenarios for `pgraft failover restart`, the rolling restart, also when the primary or the
//! command is killed. With `--pending`, it restarts only the servers whose settings need it. A
//! standby needs limits such as `max_connections` at least as high as its primary's, which decides
//! the order.
//!
//! A change of the settings is a new *version*, which is accepted after a *trial* on one server.

use super::config::{self, set_config, wait_for_equal_settings, wait_for_setting};
use super::{require, require_any_of, require_refusal};
use crate::cluster::{Cluster, PG_BASEBACKUP, PG_REWIND, POSTGRES};

/// The steps before this one belong to `config set`, and the others to the restart.
const FIRST_RESTART_STEP: usize = 3;
/// From this step on, the restart lowers a limit.
const FIRST_LOWERING_STEP: usize = 7;

const RESTART_PENDING: &str = "failover restart --pending";

/// The restart must be refused while the standby `c` is down, and otherwise start each server once.
/// Raised and lowered limits must take effect without a rewind or a base backup.
pub(super) fn limits(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let all @ [a, _, c] = config::bootstrap_configurable(cluster)?;
    cluster.stop(c)?;
    let why = cluster
        .forbid_starts(&[POSTGRES], &all, |it| require_refusal(it.pgraft(a, "failover restart")))?;
    require_any_of(&why, &[&format!("n{c} does not work")])?;
    cluster.heal_and_start_all()?;
    cluster.forbid_starts(&[PG_REWIND, PG_BASEBACKUP], &all, |cluster| {
        let expected = all.map(|node| cluster.count_starts(&[node], POSTGRES) + 1);
        cluster.pgraft(a, "failover restart")?;
        // Nothing is pending, so this must restart no server.
        cluster.pgraft(a, RESTART_PENDING)?;
        require(
            all.map(|it| cluster.count_starts(&[it], POSTGRES)) == expected,
            "not one start each",
        )?;
        let raised =
            set_config(cluster, a, "max_connections=150|wal_level=logical|wal_keep_size=1GB")?;
        require_any_of(&raised, &[RESTART_PENDING])?;
        cluster.pgraft(c, RESTART_PENDING)?;
        wait_for_setting(cluster, "max_connections", "150")?;
        wait_for_setting(cluster, "wal_keep_size", "1GB")?;
        check_lowered_limits(cluster)
    })?;
    wait_for_equal_settings(cluster)
}

/// Lowers two limits, and raises a third. The primary must stay the same, and its logical slot must
/// keep its changes.
fn check_lowered_limits(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let a = cluster.wait_until_stable()?;
    let has_failover_slots = cluster.testbed.installation.major >= 17;
    let option = if has_failover_slots { ", failover => true" } else { "" };
    cluster.sql(
        a,
        &format!("SELECT pg_create_logical_replication_slot('kept', 'test_decoding'{option})"),
    )?;
    cluster.sql(a, "SELECT pg_logical_emit_message(true, 'before', '')")?;
    let lowered = set_config(
        cluster,
        a,
        "max_connections=60|max_worker_processes=6|max_locks_per_transaction=99",
    )?;
    require_any_of(&lowered, &["the standbys restart after the primary"])?;
    cluster.pgraft(a, RESTART_PENDING)?;
    wait_for_setting(cluster, "max_connections", "60")?;
    wait_for_setting(cluster, "max_locks_per_transaction", "99")?;
    let decoded = "SELECT count(*) FROM pg_logical_slot_get_changes('kept', NULL, NULL) \
                   WHERE data ~ 'prefix: before'";
    require(
        cluster.wait_until_stable()? == a && cluster.sql(a, decoded)? == "1",
        "the slot has lost its WAL",
    )
}

/// Raises and lowers a limit in a cluster of one or two servers. Commits must continue afterwards.
pub(super) fn alone(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let a = cluster.bootstrap()?;
    for limit in ["120", "70"] {
        set_config(cluster, a, &format!("max_connections={limit}"))?;
        cluster.pgraft(a, RESTART_PENDING)?;
        wait_for_setting(cluster, "max_connections", limit)?;
        cluster.wait_for_commits(10)?;
    }
    Ok(())
}

/// The moments of the kills: words in the logs, and how often they must have appeared.
const STEPS: [(&str, usize); 9] = [
    ("loading version", 1),
    ("for a trial", 1),
    ("loading version", 2),
    // The rolling restart: the standbys go first, and then the primary makes a switchover.
    ("restarting PostgreSQL", 2),
    ("with a switchover", 1),
    ("handing over to", 1),
    ("promoting PostgreSQL", 1),
    // A lower limit begins at the primary, which restarts without a switchover.
    ("stays the primary", 1),
    // PostgreSQL prints this in single-user mode.
    ("stand-alone backend", 1),
];

/// Kills the primary and the command at each of the [`STEPS`]. The servers must agree on one
/// version, and the repeated commands must complete the change.
pub(super) fn killed(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let all = config::bootstrap_configurable(cluster)?;
    for (round, (words, times)) in STEPS.into_iter().enumerate() {
        // Each round needs a new value. The cluster begins with 16 MB and 100 connections.
        let (name, value) = match round {
            ..FIRST_LOWERING_STEP => ("shared_buffers", format!("{}MB", 17 + round)),
            _ => ("max_connections", (100 - round).to_string()),
        };
        let count = |it: &Cluster<'_>| it.logs().matches(words).count();
        let old = cluster.wait_until_stable()?;
        let before = count(cluster);
        let change = format!("config set {name}={value}");
        let asked = all[round % 3];
        if round >= FIRST_RESTART_STEP {
            cluster.pgraft(asked, &change)?;
        }
        let command = cluster.spawn_pgraft(
            asked,
            if round >= FIRST_RESTART_STEP { RESTART_PENDING } else { &change },
        )?;
        cluster.wait_until(words, |it| count(it) >= before + times)?;
        // The switchover may have appointed another server by now.
        let primary = cluster.appointed_primary(old).unwrap_or(old);
        let since_us = cluster.kill(&[primary]);
        drop(command);
        cluster.wait_for_new_primary(since_us, primary)?;
        cluster.heal_and_start_all()?;
        cluster.wait_until("all have one version", |it| {
            it.pgraft(1, "config show --diff version").is_ok_and(|text| text.contains("the same"))
        })?;
        cluster.pgraft(asked, &change)?;
        cluster.pgraft(asked, RESTART_PENDING)?;
        wait_for_setting(cluster, name, &value)?;
    }
    wait_for_equal_settings(cluster)
}
