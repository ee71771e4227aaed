//! Compares docs/OPERATIONS.md, the dashboard and the alert rules with the exported metrics.

use std::collections::BTreeSet;
use std::path::Path;

use pgraft_run_types::delay::DelayStatus;

use crate::sample_node::{SampleNode, Server, sample_servers};

/// Metrics that Prometheus adds to each node.
const ADDED_BY_PROMETHEUS: [&str; 1] = ["up"];

fn document(path: &str) -> String {
    let docs = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs");
    std::fs::read_to_string(docs.join(path)).unwrap()
}

/// The name and the type of each exported metric.
fn exported() -> BTreeSet<(String, String)> {
    let mut overview = sample_servers();
    overview.servers[0].delay = Some(DelayStatus { ms: 60_000, held: true, replayed_us: 0 });
    let server = Server::start(SampleNode::leader()).with_servers(overview);
    let (_, text) = server.get("/metrics");
    let types = text.lines().filter_map(|line| line.strip_prefix("# TYPE "));
    types
        .map(|line| line.split_once(' ').unwrap())
        .map(|(name, kind)| (name.to_owned(), kind.to_owned()))
        .collect()
}

/// The rows of the table of metrics in docs/OPERATIONS.md: name, type, unit and meaning.
fn documented(page: &str) -> Vec<Vec<String>> {
    let (_, section) = page.split_once("\n### Metrics\n").unwrap();
    let lines = section.lines().take_while(|line| !line.starts_with('#'));
    let rows = lines.filter(|line| line.starts_with("| `"));
    rows.map(|row| {
        let cells = row.trim_matches('|').split('|');
        cells.map(|cell| cell.trim().trim_matches('`').to_owned()).collect()
    })
    .collect()
}

/// The metrics that queries use and that do not exist.
fn unknown_metrics(queries: &str) -> Vec<String> {
    let exported = exported();
    let is_known = |word: &str| {
        let of_histogram = ["_bucket", "_sum", "_count"];
        let base = of_histogram.iter().find_map(|end| word.strip_suffix(end));
        ADDED_BY_PROMETHEUS.contains(&word)
            || exported.iter().any(|(name, kind)| {
                name == word || kind == "histogram" && Some(name.as_str()) == base
            })
    };
    let words = queries.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
    let metrics = words.filter(|word| {
        ["etcd_", "pgraft_", "process_"].iter().any(|prefix| word.starts_with(prefix))
    });
    metrics.filter(|word| !is_known(word)).map(str::to_owned).collect()
}

/// All values with this key, at any depth.
fn values<'a>(json: &'a serde_json::Value, key: &str, found: &mut Vec<&'a str>) {
    match json {
        serde_json::Value::Object(fields) => {
            found.extend(fields.get(key).and_then(serde_json::Value::as_str));
            fields.values().for_each(|field| values(field, key, found));
        }
        serde_json::Value::Array(items) => items.iter().for_each(|item| values(item, key, found)),
        _ => {}
    }
}

#[test]
fn the_page_describes_all_metrics_and_no_others() {
    let rows = documented(&document("OPERATIONS.md"));
    let described: BTreeSet<(String, String)> =
        rows.iter().map(|row| (row[0].clone(), row[1].clone())).collect();
    assert_eq!(described, exported());
    assert_eq!(described.len(), rows.len(), "a metric is described twice");
    for row in rows {
        assert!(row.len() == 4 && row.iter().all(|cell| !cell.is_empty()), "{row:?}");
    }
}

#[test]
fn the_dashboard_and_the_alerts_use_metrics_that_exist() {
    for file in ["monitoring/grafana.json", "monitoring/grafana-failover.json"] {
        let dashboard = serde_json::from_str(&document(file)).unwrap();
        let mut queries = Vec::new();
        values(&dashboard, "expr", &mut queries);
        assert!(queries.len() > 10, "{queries:?}");
        assert_eq!(unknown_metrics(&queries.join("\n")), Vec::<String>::new());
    }
    let alerts = document("monitoring/alerts.yaml");
    assert_eq!(unknown_metrics(&alerts), Vec::<String>::new());
    let count = |text: &str| alerts.matches(text).count();
    let rules = count("- alert: ");
    assert!(rules > 5);
    assert_eq!([count(" summary: "), count(" description: ")], [rules, rules]);
}

#[test]
fn canary_an_unknown_metric_is_found() {
    let queries = "rate(pgraft_no_such_total[5m]) > etcd_server_has_leader_count + up";
    assert_eq!(unknown_metrics(queries), ["pgraft_no_such_total", "etcd_server_has_leader_count"]);
}

#[test]
fn metrics_can_be_searched_with_grep() {
    let (head, text) = Server::start(SampleNode::leader()).get("/metrics");
    assert!(head.to_lowercase().contains("content-type: text/plain; version=0.0.4"), "{head}");
    for line in [
        "etcd_server_is_leader 1",
        "etcd_server_proposals_applied_total 20000",
        "pgraft_follower_lag_entries{peer=\"node3\"} 14",
        "pgraft_request_duration_seconds_count{kind=\"write\"} 1",
        "pgraft_request_duration_seconds_bucket{kind=\"write\",le=\"+Inf\"} 1",
        "pgraft_peer_round_trip_seconds{peer=\"node2\"} 0.00035",
        "pgraft_peer_encrypted{peer=\"node2\"} 1",
    ] {
        assert!(text.lines().any(|one| one == line), "{line} is not in\n{text}");
    }
}

#[test]
fn the_alarm_that_refuses_writes_is_exported() {
    for active in [false, true] {
        let mut node = SampleNode::leader();
        node.0.as_mut().unwrap().status["no_space"] = active.into();
        let (_, text) = Server::start(node).get("/metrics");
        let value = u8::from(active);
        let line = format!("etcd_debugging_server_alarms{{alarm_type=\"NOSPACE\"}} {value}");
        assert!(text.lines().any(|one| one == line), "{line} is not in\n{text}");
    }
}

#[test]
fn a_starting_node_has_metrics_without_the_cluster() {
    let (_, text) = Server::start(SampleNode(None)).get("/metrics");
    assert!(text.contains("process_resident_memory_bytes ") && text.contains("pgraft_info{"));
    assert!(!text.contains("etcd_server_has_leader"), "{text}");
}
