//! The history of the primaries, and programs that are made for Patroni's paths.

use std::path::Path;
use std::process::Command;

use pgraft_servers::network::host;
use pgraft_servers::run;

use super::config::{self, set};
use super::{require, require_words, tools};
use crate::cluster::{Cluster, HTTP_PORT};

/// The body, and the status in the last line.
pub(super) fn get(node: u64, path: &str) -> Result<String, String> {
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

/// Each check, with its server and the exit code that it must reach.
fn expect(
    cluster: &mut Cluster<'_>,
    program: &Path,
    checks: &[(u64, &str, i32)],
) -> Result<(), String> {
    checks.iter().try_for_each(|(node, words, code)| {
        tools::expect(cluster, words, &Some(*code), || {
            let mut command = Command::new(program);
            command.env_clear().arg(format!("--endpoints=http://{}:{HTTP_PORT}", host(*node)));
            let output = command.args(words.split(' ')).output();
            output.map(|it| it.status.code()).map_err(|error| error.to_string())
        })
    })
}

pub(super) fn paths(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let Some([program]) = tools::find(cluster, ["../python/bin/check_patroni"]) else {
        return Ok(());
    };
    let all @ [a, b, c] = config::begin(cluster)?;
    let config =
        &*format!("cluster_config_has_changed --state-file={}/hash", cluster.folder.display());
    let timeline = &*format!("node_tl_has_changed --timeline={}", cluster.timeline(a)?);
    let count = "cluster_node_count --critical=3:3 --healthy-critical=3:";
    let replicas = "cluster_has_replica --critical=2: --sync-critical=2: --max-lag=16MB";
    let healthy = [
        (a, &*format!("{config} --save"), 0),
        (b, "cluster_has_leader", 0),
        (b, replicas, 0),
        (b, "cluster_has_scheduled_action", 0),
        (b, "cluster_is_in_maintenance", 0),
        (b, count, 0),
        (b, "node_is_alive", 0),
        (a, "node_is_leader", 0),
        (a, "node_is_pending_restart", 0),
        (a, "node_is_primary", 0),
        (b, "node_is_replica --is-sync", 0),
        (b, "node_patroni_version --patroni-version=4.0.0", 0),
        (b, timeline, 0),
    ];
    expect(cluster, &program, &healthy)?;
    set(
        cluster,
        a,
        "shared_buffers=20MB|app.key=sesame|archive_command=true sesame|pg_ident=#sesame",
    )?;
    require_words(&get(b, "/config")?, &[r#""shared_buffers":"20MB""#])?;
    for path in ["/config", "/patroni", "/cluster", "/history", "/metrics", "/health"] {
        require(!get(a, path)?.contains("sesame"), &format!("{path} shows a secret"))?;
    }
    expect(
        cluster,
        &program,
        &[(b, config, 2), (a, "node_is_pending_restart", 2), (b, "node_is_primary", 2)],
    )?;
    cluster.pgraft(a, "failover pause")?;
    let since_us = cluster.kill(&[a]);
    expect(
        cluster,
        &program,
        &[(b, "cluster_is_in_maintenance", 2), (b, "cluster_has_leader", 2)],
    )?;
    cluster.until("failover is resumed", |it| it.pgraft(c, "failover resume").is_ok())?;
    let new = cluster.takeover(since_us, a)?;
    expect(
        cluster,
        &program,
        &[(b, count, 2), (b, replicas, 2), (b, timeline, 2), (new, "node_is_leader", 0)],
    )?;

    cluster.recover()?;
    cluster.lead(a)?;
    cluster.sql(a, "CREATE EXTENSION pgraft")?;
    let history = "SELECT string_agg(concat_ws(' ', old_primary, new_primary, reason), ',') \
        FROM pgraft.failover_history WHERE epoch < 4 AND pause > '0' AND position > '0/0' \
        AND time BETWEEN now() - interval '1 hour' AND now()";
    let expected = format!("n{a} n{new} failover,n{new} n{a} switchover");
    cluster.wait_for_sql(a, history, &expected)?;
    cluster.kill(&all);
    cluster.recover()?;
    cluster.wait_for_sql(c, history, &expected)?;
    require_words(&get(c, "/history")?, &[r#","switchover","20"#])?;
    require_words(&cluster.pgraft(c, "failover history")?, &["switchover"])
}
