//! `pgraft failover restart`, also when the primary or the command is killed.

use super::config::{self, all_agree, all_show, set};
use super::{refusal, require, require_words};
use crate::cluster::{COPY, Cluster, POSTGRES, REWIND};

const PENDING: &str = "failover restart --pending";

pub(super) fn limits(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let all @ [a, _, c] = config::begin(cluster)?;
    cluster.stop(c)?;
    let why = cluster.without(&[POSTGRES], &all, |it| refusal(it.pgraft(a, "failover restart")))?;
    require_words(&why, &[&format!("n{c} does not work")])?;
    cluster.recover()?;
    cluster.without(&[REWIND, COPY], &all, |cluster| {
        let before = all.map(|node| cluster.count(&[node], POSTGRES) + 1);
        cluster.pgraft(a, "failover restart")?;
        cluster.pgraft(a, PENDING)?;
        require(all.map(|it| cluster.count(&[it], POSTGRES)) == before, "not one start each")?;
        let raised = set(cluster, a, "max_connections=150|wal_level=logical|wal_keep_size=1GB")?;
        require_words(&raised, &[PENDING])?;
        cluster.pgraft(c, PENDING)?;
        all_show(cluster, "max_connections", "150")?;
        all_show(cluster, "wal_keep_size", "1GB")?;
        lowering(cluster)
    })?;
    all_agree(cluster)
}

/// With a logical slot, and with another limit that is raised.
fn lowering(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let (a, follows) = (cluster.settle()?, cluster.site.installation.major >= 17);
    let option = if follows { ", failover => true" } else { "" };
    cluster.sql(
        a,
        &format!("SELECT pg_create_logical_replication_slot('kept', 'test_decoding'{option})"),
    )?;
    cluster.sql(a, "SELECT pg_logical_emit_message(true, 'before', '')")?;
    let lowered =
        set(cluster, a, "max_connections=60|max_worker_processes=6|max_locks_per_transaction=99")?;
    require_words(&lowered, &["the standbys restart after the primary"])?;
    cluster.pgraft(a, PENDING)?;
    all_show(cluster, "max_connections", "60")?;
    all_show(cluster, "max_locks_per_transaction", "99")?;
    let decoded = "SELECT count(*) FROM pg_logical_slot_get_changes('kept', NULL, NULL) \
                   WHERE data ~ 'prefix: before'";
    require(cluster.settle()? == a && cluster.sql(a, decoded)? == "1", "the slot has lost its WAL")
}

pub(super) fn alone(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let a = cluster.begin()?;
    for limit in ["120", "70"] {
        set(cluster, a, &format!("max_connections={limit}"))?;
        cluster.pgraft(a, PENDING)?;
        all_show(cluster, "max_connections", limit)?;
        cluster.commit(10)?;
    }
    Ok(())
}

/// Words in the logs, and how often they have appeared at each step. Lower limits come last.
const STEPS: [(&str, usize); 9] = [
    ("loading version", 1),
    ("for a trial", 1),
    ("loading version", 2),
    ("restarting PostgreSQL", 2),
    ("with a switchover", 1),
    ("handing over to", 1),
    ("promoting PostgreSQL", 1),
    ("stays the primary", 1),
    ("stand-alone backend", 1),
];

pub(super) fn killed(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let all = config::begin(cluster)?;
    for (round, (words, times)) in STEPS.into_iter().enumerate() {
        let (name, value) = match round {
            ..7 => ("shared_buffers", format!("{}MB", 17 + round)),
            _ => ("max_connections", (100 - round).to_string()),
        };
        let count = |it: &Cluster<'_>| it.logs().matches(words).count();
        let (old, before) = (cluster.settle()?, count(cluster));
        let (change, asked) = (format!("config set {name}={value}"), all[round % 3]);
        if round > 2 {
            cluster.pgraft(asked, &change)?;
        }
        let command = cluster.begin_pgraft(asked, if round > 2 { PENDING } else { &change })?;
        cluster.until(words, |it| count(it) >= before + times)?;
        let primary = cluster.appointed(old).unwrap_or(old);
        let since_us = cluster.kill(&[primary]);
        drop(command);
        cluster.takeover(since_us, primary)?;
        cluster.recover()?;
        cluster.until("all have one version", |it| {
            it.pgraft(1, "config show --diff version").is_ok_and(|text| text.contains("the same"))
        })?;
        cluster.pgraft(asked, &change)?;
        cluster.pgraft(asked, PENDING)?;
        all_show(cluster, name, &value)?;
    }
    all_agree(cluster)
}
