//! Prometheus watches a cluster with the files in docs/monitoring. In each situation, exactly the
//! expected alerts fire. Only the times in the rules are shortened.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::path::Path;
use std::process::Command;
use std::time::UNIX_EPOCH;

use pgraft_run_types::control::Role;
use pgraft_servers::network::host;
use pgraft_servers::{Process, run};
use serde_json::Value;

use super::tools::{self, OUTPOST};
use super::{begin_three, require, roles};
use crate::cluster::{CALM_FAILOVER_AFTER, Cluster, GATE, HTTP_PORT, pairs};
use crate::site::at;
use crate::timelines::names;

const RULES: &str = "docs/monitoring/alerts.yaml";
/// The first job reads `client_address`, and the second one `http_address`.
const JOBS: [&str; 2] = ["pgraft", "http"];
/// The rules for nodes that are judged, too. The others depend on the computer, or on the leader.
const OF_NODES: [&str; 3] = ["NodeDown", "MajorityDown", "NoLeader"];
/// In the place of a server, for an alert about the whole cluster.
const ALL: u64 = 0;

fn start(cluster: &Cluster<'_>, program: &Path) -> Result<Process, String> {
    let rules = tools::document(RULES)?.replace("offset 10m", "offset 15s");
    let lines = rules.lines().map(|line| match line.split_once(" for: ") {
        Some((indent, _)) => format!("{indent} for: 3s\n"),
        None => format!("{line}\n"),
    });
    tools::write(cluster, "alerts.yaml", &lines.collect::<String>())?;
    let targets = [1, 2, 3].map(|node| format!("'{}:{HTTP_PORT}'", host(node))).join(", ");
    let more = format!(
        "    scheme: https\n    tls_config: {{insecure_skip_verify: true}}\n  \
         - {{job_name: http, static_configs: [{{targets: [{targets}]}}]}}\n\
         global: {{scrape_interval: 2s, evaluation_interval: 1s}}\nrule_files:"
    );
    let settings = tools::example("scrape_configs")?.replace("rule_files:", &more);
    let file = format!("--config.file={}", tools::write(cluster, "prometheus.yaml", &settings)?);
    let data = format!("--storage.tsdb.path={}/metrics", cluster.folder.display());
    tools::start(cluster, OUTPOST, program, &[&file, &data])
}

/// Calls the API of Prometheus.
fn ask(path: &str, query: &str) -> Result<Value, String> {
    let mut curl = Command::new("curl");
    curl.args(["--silent", "--show-error", "--noproxy", "*", "--max-time", "30", "--get"]);
    curl.args(["--data-urlencode", &format!("query={query}")]);
    let text = run(curl.arg(format!("http://{}:9090/api/v1/{path}", host(OUTPOST))))?;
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
    for group in items(&ask("rules", "")?["groups"]) {
        for rule in items(&group["rules"]) {
            require(rule["health"] == "ok", &format!("this rule does not work: {rule}"))?;
            let name = text(&rule["name"]).trim_start_matches("Pgraft");
            let is_judged = group["name"] == "pgraft-failover" || OF_NODES.contains(&name);
            for alert in items(&rule["alerts"]).filter(|it| is_judged && it["state"] == "firing") {
                let (summary, labels) = (text(&alert["annotations"]["summary"]), &alert["labels"]);
                let has_gap = ["  ", " .", "<error"].iter().any(|gap| summary.contains(gap));
                require(!has_gap, &format!("{name} has a broken summary: {summary}"))?;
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
        let answer = ask("query", &query.replace("$__range", "1h").replace("$__interval", "1s"))?;
        let value = answer["result"][0]["value"][1].as_str();
        value.map(str::to_owned).ok_or(format!("no data for {query}"))
    });
    values.collect()
}

struct Watch {
    dashboard: Value,
    /// The alerts that have fired as expected.
    seen: BTreeSet<&'static str>,
}

impl Watch {
    /// Waits until exactly these alerts fire, for these servers.
    fn alerts(
        &mut self,
        cluster: &mut Cluster<'_>,
        alerts: &[(&'static str, u64)],
    ) -> Result<(), String> {
        let mut expected = BTreeSet::new();
        for &(name, node) in alerts {
            let address = if node == ALL { String::new() } else { host(node) };
            let jobs = if OF_NODES.contains(&name) { &JOBS[..1] } else { &JOBS[..] };
            expected.extend(jobs.iter().map(|job| format!("{name} {job} {address}")));
            self.seen.insert(name);
        }
        cluster.event(&format!("expect the alerts {alerts:?}"));
        tools::expect(cluster, "the expected alerts fire", &expected, firing)
    }

    /// Waits until the panel with this title shows a number.
    fn shows(&self, cluster: &mut Cluster<'_>, title: &str, number: i64) -> Result<(), String> {
        let panel = items(&self.dashboard["panels"]).find(|panel| panel["title"] == title);
        let panel = panel.ok_or(format!("the dashboard has no panel \"{title}\""))?;
        tools::expect(cluster, title, &vec![number.to_string(); JOBS.len()], || panel_values(panel))
    }

    /// Ends all faults. Then no alert fires, and each panel has data.
    fn calm(&mut self, cluster: &mut Cluster<'_>) -> Result<[u64; 3], String> {
        let primary = cluster.recover()?;
        self.shows(cluster, "Spare standbys", 1)?;
        self.alerts(cluster, &[])?;
        tools::expect(cluster, "each panel has data", &(), || {
            items(&self.dashboard["panels"]).try_for_each(|panel| panel_values(panel).map(drop))
        })?;
        Ok(roles(cluster, primary))
    }
}

pub(super) fn alerts(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let Some([prometheus, _]) = tools::find(cluster, ["prometheus", "curl"]) else {
        return Ok(());
    };
    cluster.failover_after = Some(CALM_FAILOVER_AFTER);
    for node in cluster.servers() {
        let member = cluster.member(node);
        member.flags.push(format!("--client-address={}:2379", host(node)));
        member.settings.extend(["archive_mode=on", "archive_command=test ! -e ../no-archive"]);
    }
    let _prometheus = start(cluster, &prometheus)?;
    begin_three(cluster)?;
    cluster.slow_clients_down();
    let dashboard = tools::document("docs/monitoring/grafana-failover.json")?;
    let dashboard = serde_json::from_str(&dashboard).map_err(|error| error.to_string())?;
    let mut watch = Watch { dashboard, seen: BTreeSet::new() };
    watch.calm(cluster)?;
    // This is longer than the time after which a rule fires.
    cluster.during(6, "no alert fires", |_| firing().is_ok_and(|found| found.is_empty()))?;
    for situations in [of_the_primary, of_a_standby, of_the_quorum] {
        situations(cluster, &mut watch)?;
    }
    let rules = tools::document(RULES)?;
    let (_, rules) = rules.split_once("name: pgraft-failover").unwrap_or_default();
    let mut names = rules.lines().filter_map(|line| Some(line.split_once("alert: Pgraft")?.1));
    let untested = names.find(|name| !watch.seen.contains(name));
    require(untested.is_none(), &format!("this scenario does not cause {untested:?}"))?;
    cluster.note(format!("{} alerts fired", watch.seen.len()));
    Ok(())
}

fn of_the_primary(cluster: &mut Cluster<'_>, watch: &mut Watch) -> Result<(), String> {
    let a = cluster.settle()?;
    cluster.pgraft(a, "failover pause")?;
    watch.alerts(cluster, &[("FailoverPaused", ALL)])?;
    watch.shows(cluster, "Automatic failover", 1)?;
    cluster.pgraft(a, "failover resume")?;

    let obstacle = cluster.members[&a].home.join("no-archive");
    fs::write(&obstacle, "").map_err(at(&obstacle))?;
    cluster.commit(1)?;
    let segment = cluster.sql(a, "SELECT pg_walfile_name(pg_switch_wal())")?;
    let marks = cluster.wal(a).join("archive_status");
    let mark = format!("{segment}.ready");
    cluster.until("a segment waits for the archiver", |_| names(&marks).contains(&mark))?;
    // It has waited for a long time.
    let mark = marks.join(mark);
    File::open(&mark).and_then(|it| it.set_modified(UNIX_EPOCH)).map_err(at(&mark))?;
    watch.alerts(cluster, &[("ArchiveBehind", a)])?;
    fs::remove_file(&obstacle).map_err(at(&obstacle))?;
    // The archiver tries again when the next segment is complete.
    cluster.commit(1)?;
    cluster.sql(a, "SELECT pg_switch_wal()")?;
    watch.calm(cluster)?;

    cluster.pgraft(a, "failover switch")?;
    watch.alerts(cluster, &[("PrimaryChanged", ALL)])?;
    let appointments = i64::try_from(cluster.view(a).epoch).unwrap_or(0);
    watch.shows(cluster, "New primaries in this period", appointments - 1)
}

fn of_a_standby(cluster: &mut Cluster<'_>, watch: &mut Watch) -> Result<(), String> {
    let [a, _, c] = watch.calm(cluster)?;
    cluster.shell(c, "cd ../node/run; mkdir removed-wal-1; echo 00000002.history > archive-gap")?;
    watch.alerts(cluster, &[("CommitsRemoved", c), ("ArchiveLeadsElsewhere", c)])?;
    cluster.shell(c, "cd ../node/run; rm -r removed-wal-1 archive-gap")?;
    cluster.cut(pairs(&[a], &[c]), GATE)?;
    watch.alerts(cluster, &[("StandbyDetached", c)])?;
    watch.shows(cluster, "Spare standbys", 0)?;

    let [a, _, c] = watch.calm(cluster)?;
    tools::hold_back(cluster, a, c)?;
    watch.alerts(cluster, &[("StandbyBehind", c)])?;
    tools::make_blank(cluster, c)?;
    watch.alerts(cluster, &[("StandbyBehind", c), ("ServerUnfit", c)])?;
    watch.shows(cluster, "Blank or unfit servers", 1)
}

fn of_the_quorum(cluster: &mut Cluster<'_>, watch: &mut Watch) -> Result<(), String> {
    let [a, b, c] = watch.calm(cluster)?;
    cluster.pgraft(a, &format!("failover role n{c} copy"))?;
    cluster.until("there are two voters", |it| !it.own(c).voter)?;
    cluster.kill(&[b]);
    watch.alerts(cluster, &[("NodeDown", b), ("CommitsOnOneDisk", a)])?;
    watch.shows(cluster, "Servers that do not answer", 1)?;
    cluster.pgraft(a, &format!("failover role n{c} voter"))?;

    let [a, b, c] = watch.calm(cluster)?;
    cluster.stop_clients();
    cluster.kill(&[b, c]);
    let of_nodes = [("NodeDown", b), ("NodeDown", c), ("MajorityDown", ALL), ("NoLeader", a)];
    watch.alerts(cluster, &[&of_nodes[..], &[("QuorumLost", a), ("NoPrimary", ALL)]].concat())?;
    watch.shows(cluster, "Spare standbys", -1)?;
    // An abandoned server takes commits, and follows nobody.
    cluster.pgraft(a, "failover abandon")?;
    cluster.wait_for_role(a, Role::Abandoned)?;
    watch.alerts(cluster, &of_nodes)?;
    watch.shows(cluster, "Primary", 1)?;
    cluster.discard(b);
    cluster.discard(c);
    Ok(())
}
