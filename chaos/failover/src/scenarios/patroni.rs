//! The scenario for the HTTP paths that `pgraft run` shares with Patroni's REST API. The Nagios
//! plugin `check_patroni` must work with them unchanged. It also tests the history of the
//! primaries.
//!
//! In the code, `a` is the primary at the start, and `b` and `c` are its standbys.

use std::path::Path;
use std::process::Command;

use pgraft_servers::network::host;
use pgraft_servers::run;

use super::config::{self, set_config};
use super::{require, require_any_of, tools};
use crate::cluster::{Cluster, HTTP_PORT};

/// The exit codes of a Nagios plugin.
const OK: i32 = 0;
const CRITICAL: i32 = 2;

/// Requests a path from a server. Returns the body, followed by the status code.
pub(super) fn http_get(node: u64, path: &str) -> Result<String, String> {
    let url = format!("http://{}:{HTTP_PORT}{path}", host(node));
    run(Command::new("curl").args([
        "--silent",
        "--noproxy",
        "*",
        "--write-out",
        "%{http_code}",
        &url,
    ]))
}

/// Runs each check until it has the expected exit code. A check is a server, the arguments of
/// `check_patroni`, and that code.
fn wait_for_checks(
    cluster: &mut Cluster<'_>,
    program: &Path,
    checks: &[(u64, &str, i32)],
) -> Result<(), String> {
    checks.iter().try_for_each(|(node, words, code)| {
        tools::wait_for_value(cluster, words, &Some(*code), || {
            let mut command = Command::new(program);
            command.env_clear().arg(format!("--endpoints=http://{}:{HTTP_PORT}", host(*node)));
            let output = command.args(words.split(' ')).output();
            output.map(|it| it.status.code()).map_err(|error| error.to_string())
        })
    })
}

/// The checks must pass on a healthy cluster, and notice changed settings, a pause and a failover.
/// No path may show a secret.
pub(super) fn paths(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let Some([program]) = tools::find_or_skip(cluster, ["../python/bin/check_patroni"]) else {
        return Ok(());
    };
    let all @ [a, b, c] = config::bootstrap_configurable(cluster)?;
    // The first check saves a hash of `/config` in this file; later ones compare with it.
    let config =
        &*format!("cluster_config_has_changed --state-file={}/hash", cluster.folder.display());
    let timeline = &*format!("node_tl_has_changed --timeline={}", cluster.timeline(a)?);
    // These are Nagios ranges of good values: `3:3` is exactly three, and `2:` at least two.
    let count = "cluster_node_count --critical=3:3 --healthy-critical=3:";
    let replicas = "cluster_has_replica --critical=2: --sync-critical=2: --max-lag=16MB";
    // OK means "no alarm". So `cluster_is_in_maintenance` is OK while there is no pause. pgraft
    // always reports 4.0.0 as Patroni's version.
    let healthy = [
        (a, &*format!("{config} --save"), OK),
        (b, "cluster_has_leader", OK),
        (b, replicas, OK),
        (b, "cluster_has_scheduled_action", OK),
        (b, "cluster_is_in_maintenance", OK),
        (b, count, OK),
        (b, "node_is_alive", OK),
        (a, "node_is_leader", OK),
        (a, "node_is_pending_restart", OK),
        (a, "node_is_primary", OK),
        (b, "node_is_replica --is-sync", OK),
        (b, "node_patroni_version --patroni-version=4.0.0", OK),
        (b, timeline, OK),
    ];
    wait_for_checks(cluster, &program, &healthy)?;
    // `shared_buffers` makes a restart pending. "sesame" stands for a secret in the other three.
    set_config(
        cluster,
        a,
        "shared_buffers=20MB|app.key=sesame|archive_command=true sesame|pg_ident=#sesame",
    )?;
    require_any_of(&http_get(b, "/config")?, &[r#""shared_buffers":"20MB""#])?;
    for path in ["/config", "/patroni", "/cluster", "/history", "/metrics", "/health"] {
        require(!http_get(a, path)?.contains("sesame"), &format!("{path} shows a secret"))?;
    }
    wait_for_checks(
        cluster,
        &program,
        &[
            (b, config, CRITICAL),
            (a, "node_is_pending_restart", CRITICAL),
            (b, "node_is_primary", CRITICAL),
        ],
    )?;
    // The pause is Patroni's maintenance mode. It keeps the cluster without a primary after the
    // kill.
    cluster.pgraft(a, "failover pause")?;
    let since_us = cluster.kill(&[a]);
    wait_for_checks(
        cluster,
        &program,
        &[(b, "cluster_is_in_maintenance", CRITICAL), (b, "cluster_has_leader", CRITICAL)],
    )?;
    cluster.wait_until("failover is resumed", |it| it.pgraft(c, "failover resume").is_ok())?;
    let new = cluster.wait_for_new_primary(since_us, a)?;
    wait_for_checks(
        cluster,
        &program,
        &[
            (b, count, CRITICAL),
            (b, replicas, CRITICAL),
            (b, timeline, CRITICAL),
            (new, "node_is_leader", OK),
        ],
    )?;

    cluster.heal_and_start_all()?;
    cluster.make_primary(a)?;
    check_history(cluster, all, new)
}

/// The history must list the failover to `new` and the switchover back, also after a restart.
fn check_history(
    cluster: &mut Cluster<'_>,
    all @ [a, _, c]: [u64; 3],
    new: u64,
) -> Result<(), String> {
    cluster.sql(a, "CREATE EXTENSION pgraft")?;
    // The epoch counts appointments of a primary: 1 is the bootstrap, 2 the failover, and 3 the
    // switchover. The restart below adds later ones.
    let history = "SELECT string_agg(concat_ws(' ', old_primary, new_primary, reason), ',') \
        FROM pgraft.failover_history WHERE epoch < 4 AND pause > '0' AND position > '0/0' \
        AND time BETWEEN now() - interval '1 hour' AND now()";
    let expected = format!("n{a} n{new} failover,n{new} n{a} switchover");
    cluster.wait_for_sql(a, history, &expected)?;
    cluster.kill(&all);
    cluster.heal_and_start_all()?;
    cluster.wait_for_sql(c, history, &expected)?;
    // The reason is followed by a timestamp, whose year begins with 20.
    require_any_of(&http_get(c, "/history")?, &[r#","switchover","20"#])?;
    require_any_of(&cluster.pgraft(c, "failover history")?, &["switchover"])
}
