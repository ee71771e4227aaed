//! Tests the pages of a node that `pgraft run` has started.

use pgraft_run_types::status::{Defect, DefectKind, Overview, Role};
use serde_json::Value;

use crate::page::shown_by;
use crate::sample_node::{SampleNode, Server, sample_servers};

fn serving(overview: Overview) -> Server {
    Server::start(SampleNode::leader()).with_servers(overview)
}

fn status(overview: Overview) -> Value {
    serde_json::from_str(&serving(overview).get("/status.json").1).unwrap()
}

fn failover_metrics(server: &Server) -> String {
    let (_, text) = server.get("/metrics");
    let lines = text.lines().filter_map(|line| line.strip_prefix("pgraft_failover_"));
    lines.filter(|line| !line.starts_with("defects")).collect::<Vec<_>>().join(", ")
}

#[test]
fn without_pgraft_run_nothing_is_added() {
    let server = Server::start(SampleNode::leader());
    assert_eq!(failover_metrics(&server), "");
    assert!(!server.get("/status.json").1.contains("failover"));
}

#[test]
fn the_metrics_describe_this_server() {
    assert_eq!(
        failover_metrics(&serving(sample_servers())),
        "role{role=\"primary\"} 0, role{role=\"standby\"} 1, open 1, voter 1, blank 0, fit 1, \
         paused 0, pending_restart 0, settings_failed 0, removed_wal 0, epoch 4, \
         standbys_needed 1, archive_delay_seconds 0, archive_leads_elsewhere 0, \
         lag_bytes 52000, fresh 1, \
         fresh_delay_seconds 0.5, lag_seconds 1, \
         standby_lag_bytes{standby=\"node4\",site=\"\"} 0, \
         standby_lag_seconds{standby=\"node4\",site=\"\"} 0"
    );
    let mut overview = Overview { paused: true, ..sample_servers() };
    let own = &mut overview.servers[0];
    (own.role, own.wal.lag_bytes, own.wal.lag_seconds, own.wal.standbys) =
        (Role::Copying, None, None, vec![]);
    (own.open, own.health.blank, own.health.fit) = (false, true, false);
    assert_eq!(
        failover_metrics(&serving(overview)),
        "role{role=\"primary\"} 0, role{role=\"standby\"} 0, role{role=\"copying\"} 1, open 0, \
         voter 1, blank 1, fit 0, paused 1, pending_restart 0, settings_failed 0, removed_wal 0, \
         epoch 4, standbys_needed 1, archive_delay_seconds 0, archive_leads_elsewhere 0, \
         fresh 1, fresh_delay_seconds 0.5"
    );
}

#[test]
fn defects_are_counted_by_their_kind() {
    let mut overview = sample_servers();
    overview.servers[0].health.defects =
        vec![Defect { kind: DefectKind::Slots, ..Defect::default() }];
    let (_, text) = serving(overview).get("/metrics");
    for end in ["slots\"} 1", "collation\"} 0"] {
        assert!(text.contains(&format!("pgraft_failover_defects{{kind=\"{end}")), "{text}");
    }
}

#[test]
fn the_health_includes_the_servers() {
    let good = status(sample_servers());
    assert_eq!(good["health"], "good");
    assert_eq!(good["failover"], serde_json::json!(sample_servers()));

    let mut overview = Overview { paused: true, ..sample_servers() };
    overview.servers[2].health.blank = true;
    let warned = status(overview.clone());
    assert_eq!(warned["health"], "warning");
    assert_eq!(warned["problems"][0]["what"], "node3 cannot become the primary now.");
    assert_eq!(warned["problems"][1]["what"], "Automatic failover is paused.");

    let down = status(Overview { problem: Some("node3 is blank".to_owned()), ..overview });
    assert_eq!(down["headline"], "PostgreSQL takes no commits");
    assert_eq!(down["problems"][0]["what"], "No server takes commits: node3 is blank.");
}

#[test]
fn the_page_lists_the_servers() {
    let mut overview = sample_servers();
    let third = &mut overview.servers[2];
    (third.role, third.open, third.note) = (Role::Copying, false, "<b>40 %".to_owned());
    let page = shown_by(&serving(overview), "/");
    for text in [
        "data-state=\"shown\"",
        "<section id=\"servers\" class=\"panel\">",
        "A commit needs the primary and 1 standby. Failover begins after 2.0 s of silence.",
        "Primary</td>",
        "52 kB",
        "serves no clients; &lt;b&gt;40 %",
    ] {
        assert!(page.contains(text), "{text} is not in\n{page}");
    }
}

#[test]
fn both_ports_have_the_earliest_expiry_once() {
    let mut overview = sample_servers();
    overview.servers[0].process.certificate_expires = Some(1_700_000_000);
    for text in [pgraft_monitor::failover_metrics(&overview), serving(overview).get("/metrics").1] {
        let lines = Vec::from_iter(text.lines().filter(|it| it.starts_with("pgraft_certificate")));
        assert_eq!(lines, ["pgraft_certificate_expiry_timestamp_seconds 1700000000"]);
    }
}
