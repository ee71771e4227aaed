//! Prometheus watches a cluster with the files in docs/monitoring. In each situation, exactly the
//! expected alerts fire. Only the times in the rules are shortened.
//!
//! The queries of the Grafana dashboard must return the expected values, too. The *gate* is the
//! proxy in `pgraft run` that carries all replication. A *blank* server may lack commits, so it
//! does not count until it has caught up. The role `copy` is an asynchronous standby; a *voter*
//! counts for commits and can be promoted. `failover abandon` makes one server a primary on its
//! own, outside of the cluster. In the code, `a` is the primary at the start, and `b` and `c` are
//! its standbys.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::path::Path;
use std::process::Command;
use std::time::UNIX_EPOCH;

use pgraft_run_types::status::Role;
use pgraft_servers::network::host;
use pgraft_servers::{Process, run};
use serde_json::Value;

use super::tools::{self, TOOLS_HOST};
use super::{bootstrap_three, primary_and_standbys, require};
use crate::cluster::{CALM_FAILOVER_AFTER, Cluster, GATE, HTTP_PORT, links_between};
use crate::testbed::at;
use crate::timelines::file_names;

const RULES: &str = "docs/monitoring/alerts.yaml";
/// The scrape jobs. The first reads the Raft node's `client_address`, and the second the health
/// checks' `http_address`. Alerts about failover fire for both, those about Raft for the first.
const JOBS: [&str; 2] = ["pgraft", "http"];
/// The alerts about Raft nodes that are judged, too. The others depend on the computer, or on the
/// leader.
const RAFT_ALERTS: [&str; 3] = ["NodeDown", "MajorityDown", "NoLeader"];
/// In the place of a server, for an alert about the whole cluster.
const WHOLE_CLUSTER: u64 = 0;

fn start_prometheus(cluster: &Cluster<'_>, program: &Path) -> Result<Process, String> {
    let rules = tools::document(RULES)?.replace("offset 10m", "offset 15s");
    let lines = rules.lines().map(|line| match line.split_once(" for: ") {
        Some((indent, _)) => format!("{indent} for: 3s\n"),
        None => format!("{line}\n"),
    });
    tools::write(cluster, "alerts.yaml", &lines.collect::<String>())?;
    let targets = [1, 2, 3].map(|node| format!("'{}:{HTTP_PORT}'", host(node))).join(", ");
    // This text goes before `rule_files:` in the manual's example. It adds TLS to the example's
    // job, and then the second job and short intervals.
    let more = format!(
        "    scheme: https\n    tls_config: {{insecure_skip_verify: true}}\n  \
         - {{job_name: http, static_configs: [{{targets: [{targets}]}}]}}\n\
         global: {{scrape_interval: 2s, evaluation_interval: 1s}}\nrule_files:"
    );
    let settings = tools::example("scrape_configs")?.replace("rule_files:", &more);
    let file = format!("--config.file={}", tools::write(cluster, "prometheus.yaml", &settings)?);
    let data = format!("--storage.tsdb.path={}/metrics", cluster.folder.display());
    tools::start(cluster, TOOLS_HOST, program, &[&file, &data])
}

/// Calls the API of Prometheus.
fn ask_prometheus(path: &str, query: &str) -> Result<Value, String> {
    let mut curl = Command::new("curl");
    curl.args(["--silent", "--show-error", "--noproxy", "*", "--max-time", "30", "--get"]);
    curl.args(["--data-urlencode", &format!("query={query}")]);
    let text = run(curl.arg(format!("http://{}:9090/api/v1/{path}", host(TOOLS_HOST))))?;
    let answer = serde_json::from_str::<Value>(&text).ok().filter(|it| it["status"] == "success");
    answer.map(|mut it| it["data"].take()).ok_or(text)
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or("")
}

/// The judged alerts that fire, each with its job and the address of its server.
fn firing() -> Result<BTreeSet<String>, String> {
    let mut found = BTreeSet::new();
    for group in items(&ask_prometheus("rules", "")?["groups"]) {
        for rule in items(&group["rules"]) {
            require(rule["health"] == "ok", &format!("this rule does not work: {rule}"))?;
            let name = text(&rule["name"]).trim_start_matches("Pgraft");
            let is_judged = group["name"] == "pgraft-failover" || RAFT_ALERTS.contains(&name);
            for alert in items(&rule["alerts"]).filter(|it| is_judged && it["state"] == "firing") {
                let summary = text(&alert["annotations"]["summary"]);
                let labels = &alert["labels"];
                // A missing label leaves a gap in the summary, and a broken template leaves
                // `<error`.
                let has_gap = ["  ", " .", "<error"].iter().any(|gap| summary.contains(gap));
                require(!has_gap, &format!("{name} has a broken summary: {summary}"))?;
                // An alert that aggregates servers can lack these labels.
                let job = labels["job"].as_str().unwrap_or(JOBS[0]);
                let address = text(&labels["instance"]).split(':').next().unwrap_or("");
                found.insert(format!("{name} {job} {address}"));
            }
        }
    }
    Ok(found)
}

/// The first values of the queries of a panel, for each job. Fails if a query has no data.
fn panel_values(panel: &Value) -> Result<Vec<String>, String> {
    let queries = JOBS.iter().flat_map(|job| {
        items(&panel["targets"]).map(move |target| text(&target["expr"]).replace("$job", job))
    });
    let values = queries.map(|query| {
        let answer =
            ask_prometheus("query", &query.replace("$__range", "1h").replace("$__interval", "1s"))?;
        // A sample is a pair of a time and a value.
        let value = answer["result"][0]["value"][1].as_str();
        value.map(str::to_owned).ok_or(format!("no data for {query}"))
    });
    values.collect()
}

/// Compares the alerts and the dashboard with what the scenario expects.
struct Observer {
    dashboard: Value,
    /// The alerts that have fired as expected.
    seen: BTreeSet<&'static str>,
}

impl Observer {
    /// Waits until exactly these alerts fire, for these servers.
    fn wait_for_alerts(
        &mut self,
        cluster: &mut Cluster<'_>,
        alerts: &[(&'static str, u64)],
    ) -> Result<(), String> {
        let mut expected = BTreeSet::new();
        for &(name, node) in alerts {
            let address = if node == WHOLE_CLUSTER { String::new() } else { host(node) };
            let jobs = if RAFT_ALERTS.contains(&name) { &JOBS[..1] } else { &JOBS[..] };
            expected.extend(jobs.iter().map(|job| format!("{name} {job} {address}")));
            self.seen.insert(name);
        }
        cluster.record_event(&format!("expect the alerts {alerts:?}"));
        tools::wait_for_value(cluster, "the expected alerts fire", &expected, firing)
    }

    /// Waits until the panel with this title shows a number.
    fn wait_for_panel(
        &self,
        cluster: &mut Cluster<'_>,
        title: &str,
        number: i64,
    ) -> Result<(), String> {
        let panel = items(&self.dashboard["panels"]).find(|panel| panel["title"] == title);
        let panel = panel.ok_or(format!("the dashboard has no panel \"{title}\""))?;
        tools::wait_for_value(cluster, title, &vec![number.to_string(); JOBS.len()], || {
            panel_values(panel)
        })
    }

    /// Ends all faults. Then no alert fires, and each panel has data.
    fn heal_and_expect_no_alert(&mut self, cluster: &mut Cluster<'_>) -> Result<[u64; 3], String> {
        let primary = cluster.heal_and_start_all()?;
        // Commits need one of the two standbys, so the other is spare.
        self.wait_for_panel(cluster, "Spare standbys", 1)?;
        self.wait_for_alerts(cluster, &[])?;
        // There is no value to compare: this waits until no query fails.
        tools::wait_for_value(cluster, "each panel has data", &(), || {
            items(&self.dashboard["panels"]).try_for_each(|panel| panel_values(panel).map(drop))
        })?;
        Ok(primary_and_standbys(cluster, primary))
    }
}

/// Causes each alert of the failover's rules, and fails if one is left out.
pub(super) fn alerts(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let Some([prometheus, _]) = tools::find_or_skip(cluster, ["prometheus", "curl"]) else {
        return Ok(());
    };
    cluster.failover_after = Some(CALM_FAILOVER_AFTER);
    for node in cluster.servers() {
        let member = cluster.member(node);
        member.flags.push(format!("--client-address={}:2379", host(node)));
        member.settings.extend(["archive_mode=on", "archive_command=test ! -e ../no-archive"]);
    }
    let _prometheus = start_prometheus(cluster, &prometheus)?;
    bootstrap_three(cluster)?;
    cluster.slow_clients_down();
    let dashboard = tools::document("docs/monitoring/grafana-failover.json")?;
    let dashboard = serde_json::from_str(&dashboard).map_err(|error| error.to_string())?;
    let mut observer = Observer { dashboard, seen: BTreeSet::new() };
    observer.heal_and_expect_no_alert(cluster)?;
    // This is longer than the time after which a rule fires.
    cluster.require_for_seconds(6, "no alert fires", |_| {
        firing().is_ok_and(|found| found.is_empty())
    })?;
    for situations in [cause_primary_alerts, cause_standby_alerts, cause_quorum_alerts] {
        situations(cluster, &mut observer)?;
    }
    let rules = tools::document(RULES)?;
    let (_, rules) = rules.split_once("name: pgraft-failover").unwrap_or_default();
    let mut names = rules.lines().filter_map(|line| Some(line.split_once("alert: Pgraft")?.1));
    let untested = names.find(|name| !observer.seen.contains(name));
    require(untested.is_none(), &format!("this scenario does not cause {untested:?}"))?;
    cluster.add_to_report(format!("{} alerts fired", observer.seen.len()));
    Ok(())
}

/// Pauses failover, lets the archiver fail, and switches the primary.
fn cause_primary_alerts(cluster: &mut Cluster<'_>, observer: &mut Observer) -> Result<(), String> {
    let a = cluster.wait_until_stable()?;
    cluster.pgraft(a, "failover pause")?;
    observer.wait_for_alerts(cluster, &[("FailoverPaused", WHOLE_CLUSTER)])?;
    // The panel shows whether failover is paused.
    observer.wait_for_panel(cluster, "Automatic failover", 1)?;
    cluster.pgraft(a, "failover resume")?;

    let obstacle = cluster.members[&a].home.join("no-archive");
    fs::write(&obstacle, "").map_err(at(&obstacle))?;
    cluster.wait_for_commits(1)?;
    let segment = cluster.sql(a, "SELECT pg_walfile_name(pg_switch_wal())")?;
    let marks = cluster.wal_dir(a).join("archive_status");
    let mark = format!("{segment}.ready");
    cluster
        .wait_until("a segment waits for the archiver", |_| file_names(&marks).contains(&mark))?;
    // Backdate the `.ready` file, so that the segment seems to have waited for a long time.
    let mark = marks.join(mark);
    File::open(&mark).and_then(|it| it.set_modified(UNIX_EPOCH)).map_err(at(&mark))?;
    observer.wait_for_alerts(cluster, &[("ArchiveBehind", a)])?;
    fs::remove_file(&obstacle).map_err(at(&obstacle))?;
    // The archiver tries again when the next segment is complete.
    cluster.wait_for_commits(1)?;
    cluster.sql(a, "SELECT pg_switch_wal()")?;
    observer.heal_and_expect_no_alert(cluster)?;

    cluster.pgraft(a, "failover switch")?;
    observer.wait_for_alerts(cluster, &[("PrimaryChanged", WHOLE_CLUSTER)])?;
    // The epoch counts the choices of a primary. The bootstrap's is no change of the primary.
    let appointments = i64::try_from(cluster.overview_on(a).epoch.0).unwrap_or(0);
    observer.wait_for_panel(cluster, "New primaries in this period", appointments - 1)
}

/// Gives a standby the files that report lost WAL, cuts it off, lets it lag, and makes it blank.
fn cause_standby_alerts(cluster: &mut Cluster<'_>, observer: &mut Observer) -> Result<(), String> {
    let [a, _, c] = observer.heal_and_expect_no_alert(cluster)?;
    // The folder stands for confirmed WAL that a rewind has removed. `archive-gap` names a file
    // that the archive may lack. Each causes its alert until the operator removes it.
    cluster.shell(c, "cd ../node/run; mkdir removed-wal-1; echo 00000002.history > archive-gap")?;
    observer.wait_for_alerts(cluster, &[("CommitsRemoved", c), ("ArchiveLeadsElsewhere", c)])?;
    cluster.shell(c, "cd ../node/run; rm -r removed-wal-1 archive-gap")?;
    cluster.cut_links(links_between(&[a], &[c]), GATE)?;
    observer.wait_for_alerts(cluster, &[("StandbyDetached", c)])?;
    observer.wait_for_panel(cluster, "Spare standbys", 0)?;

    let [a, _, c] = observer.heal_and_expect_no_alert(cluster)?;
    tools::make_lagging(cluster, a, c)?;
    observer.wait_for_alerts(cluster, &[("StandbyBehind", c)])?;
    tools::make_blank(cluster, c)?;
    observer.wait_for_alerts(cluster, &[("StandbyBehind", c), ("ServerUnfit", c)])?;
    observer.wait_for_panel(cluster, "Blank or unfit servers", 1)
}

/// Leaves the primary without a synchronous standby, and then without a majority.
fn cause_quorum_alerts(cluster: &mut Cluster<'_>, observer: &mut Observer) -> Result<(), String> {
    let [a, b, c] = observer.heal_and_expect_no_alert(cluster)?;
    // With only two voters, the primary continues alone when the other one fails.
    cluster.pgraft(a, &format!("failover role n{c} copy"))?;
    cluster.wait_until("there are two voters", |it| !it.status_of(c).membership.voter)?;
    cluster.kill(&[b]);
    observer.wait_for_alerts(cluster, &[("NodeDown", b), ("CommitsOnOneDisk", a)])?;
    observer.wait_for_panel(cluster, "Servers that do not answer", 1)?;
    cluster.pgraft(a, &format!("failover role n{c} voter"))?;

    let [a, b, c] = observer.heal_and_expect_no_alert(cluster)?;
    cluster.stop_clients();
    cluster.kill(&[b, c]);
    let of_nodes =
        [("NodeDown", b), ("NodeDown", c), ("MajorityDown", WHOLE_CLUSTER), ("NoLeader", a)];
    observer.wait_for_alerts(
        cluster,
        &[&of_nodes[..], &[("QuorumLost", a), ("NoPrimary", WHOLE_CLUSTER)]].concat(),
    )?;
    // One standby is needed, and none is left.
    observer.wait_for_panel(cluster, "Spare standbys", -1)?;
    // An abandoned server takes commits, and follows nobody.
    cluster.pgraft(a, "failover abandon")?;
    cluster.wait_for_role(a, Role::Abandoned)?;
    observer.wait_for_alerts(cluster, &of_nodes)?;
    observer.wait_for_panel(cluster, "Primary", 1)?;
    // The final checks must ignore the servers that `a` has left behind.
    cluster.kill_and_forget(b);
    cluster.kill_and_forget(c);
    Ok(())
}
