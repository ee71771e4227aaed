//! The content of the status page as JSON. The texts about the state of the cluster are made here,
//! where tests can compare them.

use pgraft_run_types::status::Overview;
use serde::Serialize;

use crate::failover;
use crate::gathered::Gathered;
use crate::history::{SAMPLE_EVERY, SAMPLES_MAX, Sample};
use crate::problems::{self, Evidence, Problem};
use crate::report::{Machine, Member, Report};

/// The content of the page.
#[derive(Debug, Serialize)]
pub(crate) struct Status {
    /// Name of this node.
    name: String,
    version: &'static str,
    health: Health,
    headline: &'static str,
    /// A sentence about the number of members.
    summary: String,
    problems: Vec<Problem>,
    term: Option<u64>,
    leader: Option<String>,
    members: Vec<MemberStatus>,
    /// The PostgreSQL servers, with `pgraft run`.
    #[serde(skip_serializing_if = "Option::is_none")]
    failover: Option<Overview>,
    machines: Vec<Machine>,
    node: NodeFacts,
    samples: Vec<Sample>,
    sample_seconds: u64,
    samples_max: usize,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
enum Health {
    Good,
    Warning,
    Critical,
    /// The node is starting, or does not answer.
    Unknown,
}

#[derive(Debug, PartialEq, Eq, Serialize)]
struct MemberStatus {
    name: String,
    address: String,
    /// For the symbol: `leader`, `follower`, `other` or `unreachable`.
    kind: &'static str,
    /// The state in words.
    state: &'static str,
    /// The page is from this member.
    here: bool,
    lag: Option<u64>,
}

/// Facts about this node.
#[derive(Debug, Serialize)]
struct NodeFacts {
    started: Option<f64>,
    memory_bytes: Option<u64>,
    log_bytes: Option<u64>,
    state_bytes: Option<u64>,
    free_bytes: Option<u64>,
    /// Which connections between the nodes are encrypted, in words.
    encryption: Option<&'static str>,
    certificate_expires: Option<i64>,
}

impl Status {
    /// `leader` is the report of the leader, if another node leads and answers.
    pub(crate) fn of(gathered: Gathered, leader: Option<Report>, samples: Vec<Sample>) -> Status {
        let Gathered { name, report, machines, files, process, failover, .. } = gathered;
        let node = NodeFacts {
            started: process.map(|process| process.started),
            memory_bytes: process.map(|process| process.resident_bytes),
            log_bytes: files.map(|files| files.log_bytes),
            state_bytes: files.map(|files| files.state_bytes),
            free_bytes: files.map(|files| files.free_bytes),
            encryption: report.as_ref().map(encryption),
            certificate_expires: report.as_ref().and_then(Report::certificate_expires),
        };
        let mut status = Status {
            name,
            version: env!("CARGO_PKG_VERSION"),
            health: Health::Unknown,
            headline: "This node is starting",
            summary: "It answers clients when it has opened its files and found the other members."
                .to_owned(),
            problems: Vec::new(),
            term: None,
            leader: None,
            members: Vec::new(),
            failover,
            machines,
            node,
            samples,
            sample_seconds: SAMPLE_EVERY.as_secs(),
            samples_max: SAMPLES_MAX,
        };
        if let Some(own) = report {
            let cluster = leader.as_ref().unwrap_or(&own);
            let (machines, samples) = (&status.machines, &status.samples);
            let evidence = Evidence { cluster, own: &own, machines, files, samples };
            status.problems = problems::find(evidence);
            status.problems.extend(status.failover.iter().flat_map(failover::warnings));
            (status.health, status.headline) = health(&status.problems);
            status.summary = summary(cluster);
            status.term = Some(own.term);
            status.leader = cluster.name_of(own.leader_id).map(str::to_owned);
            status.members =
                cluster.current_members().map(|one| member(one, cluster, own.node_id)).collect();
        }
        if let Some(outage) = status.failover.as_ref().and_then(failover::outage) {
            status.problems.insert(0, outage);
            (status.health, status.headline) = (Health::Critical, "PostgreSQL takes no commits");
        }
        status
    }
}

fn health(problems: &[Problem]) -> (Health, &'static str) {
    match problems {
        [] => (Health::Good, "The cluster works"),
        [first, ..] if first.critical => (Health::Critical, "Changes fail on this node"),
        _ => (Health::Warning, "The cluster works, but needs attention"),
    }
}

fn summary(cluster: &Report) -> String {
    let voters = cluster.voters().count();
    let reached = cluster.voters().filter(|one| cluster.can_reach(one)).count();
    let majority = voters / 2 + 1;
    if voters == 1 {
        return "It has one member. With three members, it continues when one fails.".to_owned();
    }
    format!("{reached} of {voters} members can be reached. Changes need at least {majority}.")
}

fn encryption(report: &Report) -> &'static str {
    match report.encryption.as_str() {
        "required" => "encrypted",
        "optional" => "encrypted where possible",
        _ => "not encrypted",
    }
}

fn member(member: &Member, cluster: &Report, here: u64) -> MemberStatus {
    let (kind, state) = match member.role.as_str() {
        _ if !cluster.can_reach(member) => ("unreachable", "Cannot be reached"),
        _ if member.id == cluster.leader_id => ("leader", "Leader"),
        "joining" => ("other", "Joining"),
        "voter" if cluster.leader_id == 0 => ("other", "Waiting for a leader"),
        "learner" | "promoting" => ("other", "Joining, has no vote yet"),
        "leaving" => ("other", "Leaving"),
        _ => ("follower", "Follower"),
    };
    MemberStatus {
        name: member.name.clone(),
        address: member.address.clone(),
        kind,
        state,
        here: member.id == here,
        lag: cluster.lag(member),
    }
}
