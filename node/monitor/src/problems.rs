//! Finds what an administrator should look at, and says what to do about it. The alert rules for
//! Prometheus in docs/monitoring are about the same problems.

use serde::Serialize;

use crate::history::Sample;
use crate::report::{Machine, Report};
use crate::system::Files;

/// A follower that lacks more log entries than this may need a snapshot.
const LAG_ENTRIES_MAX: u64 = 5000;
/// A kept copy of twice this size is no problem.
const COPY_BYTES_MIN: u64 = 32 << 20;
/// Smallest free space on the disk that is no problem.
const FREE_BYTES_MIN: u64 = 1 << 30;
/// Longest time of a write to the disk that is no problem. It equals the default interval of
/// heartbeats.
const DISK_SECONDS_MAX: f64 = 0.1;
/// Number of recent samples that are checked: one minute. The disk is slow if more than half of
/// them are slow.
const DISK_SAMPLES: usize = 12;
/// A certificate that expires in fewer days is a problem.
const CERTIFICATE_DAYS_MIN: i64 = 14;
const DAY_SECONDS: i64 = 86_400;

/// Something that an administrator should look at.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub(crate) struct Problem {
    /// Clients get errors until the problem is solved.
    pub(crate) critical: bool,
    pub(crate) what: String,
    pub(crate) action: String,
}

/// The data that the rules check.
#[derive(Clone, Copy)]
pub(crate) struct Evidence<'a> {
    /// The report of the leader; that of this node if the leader does not answer.
    pub(crate) cluster: &'a Report,
    /// The report of this node.
    pub(crate) own: &'a Report,
    pub(crate) machines: &'a [Machine],
    pub(crate) files: Option<Files>,
    pub(crate) samples: &'a [Sample],
}

/// All problems, the critical ones first.
pub(crate) fn find(evidence: Evidence<'_>) -> Vec<Problem> {
    let rules = [
        unreachable,
        no_space,
        follower_behind,
        disk_full,
        disk_slow,
        certificate,
        upgrade_failed,
        timer_failed,
        copy_grows,
    ];
    let mut found: Vec<Problem> = rules.iter().filter_map(|rule| rule(evidence)).collect();
    found.sort_by_key(|problem| !problem.critical);
    found
}

fn warning(what: String, action: impl Into<String>) -> Option<Problem> {
    Some(Problem { critical: false, what, action: action.into() })
}

/// There is no leader, or a member with a vote cannot be reached.
fn unreachable(Evidence { cluster, own, .. }: Evidence<'_>) -> Option<Problem> {
    let missing: Vec<&str> = cluster
        .voters()
        .filter(|one| !cluster.can_reach(one))
        .map(|one| one.name.as_str())
        .collect();
    let names = listed(&missing);
    if own.leader_id == 0 {
        let what = "This node knows no leader, so changes and current reads fail.".to_owned();
        let action = if missing.is_empty() {
            "Wait a few seconds for the election. If it does not end, see the logs of the nodes."
                .to_owned()
        } else {
            format!("Start {names}, or repair the network between the members.")
        };
        return Some(Problem { critical: true, what, action });
    }
    if missing.is_empty() {
        return None;
    }
    let voters = cluster.voters().count();
    let may_fail = (voters - missing.len()).saturating_sub(voters / 2 + 1);
    let then = match may_fail {
        0 => "If one more member fails, changes stop.",
        _ => "The cluster can lose further members.",
    };
    warning(
        format!("{names} cannot be reached. {then}"),
        format!(
            "Start {names}, or repair the network. If a server is lost, remove the member and add \
             a new one."
        ),
    )
}

/// The alarm NOSPACE is active.
fn no_space(Evidence { own, .. }: Evidence<'_>) -> Option<Problem> {
    let what = "The data are larger than quota_backend_bytes, so no keys can be written.";
    let action = "Delete keys and compact the history, or raise the quota. Then run `etcdctl alarm \
                  disarm` or `pgraft machine remove alarm-nospace`.";
    let problem = || Problem { critical: true, what: what.to_owned(), action: action.to_owned() };
    own.no_space.then(problem)
}

/// A follower lacks many log entries.
fn follower_behind(Evidence { cluster, .. }: Evidence<'_>) -> Option<Problem> {
    let lag = |one| cluster.lag(one).filter(|lag| *lag > LAG_ENTRIES_MAX && cluster.can_reach(one));
    let (member, lag) = cluster.current_members().find_map(|one| Some((one, lag(one)?)))?;
    warning(
        format!("{} is {lag} log entries behind the leader.", member.name),
        "It catches up by itself. If the number grows, its disk or its network is too slow.",
    )
}

fn disk_full(Evidence { files, .. }: Evidence<'_>) -> Option<Problem> {
    let free = files?.free_bytes;
    let what = format!("The disk of this node has only {} MB of free space.", free / 1_000_000);
    let action = "Delete other files on this disk, or enlarge it. A node with a full disk confirms \
                  no changes.";
    if free < FREE_BYTES_MIN { warning(what, action) } else { None }
}

fn disk_slow(Evidence { samples, .. }: Evidence<'_>) -> Option<Problem> {
    let last = samples.iter().rev().take(DISK_SAMPLES);
    let slow: Vec<f64> =
        last.filter_map(|one| one.disk_p99).filter(|p99| *p99 > DISK_SECONDS_MAX).collect();
    let worst = slow.iter().copied().fold(0.0, f64::max) * 1000.0;
    if slow.len() <= DISK_SAMPLES / 2 {
        return None;
    }
    warning(
        format!("The disk of this node is slow: some writes take {worst:.0} ms."),
        "Put the data directory on a faster disk, or find out which program uses this one.",
    )
}

fn certificate(Evidence { own, .. }: Evidence<'_>) -> Option<Problem> {
    let now = i64::try_from(own.now_ms / 1000).ok()?;
    let days = (own.certificate_expires()? - now).div_euclid(DAY_SECONDS);
    let action = "Run `pgraft cert renew`, and copy the certificate to this node.";
    if days < 0 {
        warning("The certificate of this node has expired.".to_owned(), action)
    } else if days < CERTIFICATE_DAYS_MIN {
        warning(format!("The certificate of this node expires in {days} days."), action)
    } else {
        None
    }
}

fn upgrade_failed(Evidence { machines, .. }: Evidence<'_>) -> Option<Problem> {
    let failed = machines.iter().find(|machine| !machine.last_failure.is_empty())?;
    warning(
        format!("The last upgrade of the machine {} failed: {}", failed.name, failed.last_failure),
        "The machine still runs its old version. Correct the module, and upgrade again.",
    )
}

fn timer_failed(Evidence { machines, .. }: Evidence<'_>) -> Option<Problem> {
    let failed = machines.iter().find(|machine| machine.timer_failed_ms.is_some())?;
    warning(
        format!("The timer of the machine {} has failed.", failed.name),
        "`pgraft machine show` has the reason. Remove it, and run `pgraft machine wake`.",
    )
}

fn copy_grows(Evidence { machines, .. }: Evidence<'_>) -> Option<Problem> {
    let large = machines.iter().find(|it| it.copy_bytes > 2 * it.bytes.max(COPY_BYTES_MIN))?;
    warning(
        format!("The copy that an upgrade of {} has kept is larger than its data.", large.name),
        "If the new version works, run `pgraft machine drop-copy`.",
    )
}

/// Names as a part of a sentence: `node1, node2 and node3`.
pub(crate) fn listed(names: &[&str]) -> String {
    match names {
        [] => String::new(),
        [one] => (*one).to_owned(),
        [first @ .., last] => format!("{} and {last}", first.join(", ")),
    }
}

#[cfg(test)]
mod tests {
    use pgraft_client::status::State;

    use super::*;
    use crate::report::Member;

    /// The report of node 1, which leads nodes 2 to `voters`.
    fn leader(voters: u64) -> Report {
        let member = |id: u64| Member {
            id,
            name: format!("node{id}"),
            role: "voter".to_owned(),
            match_index: Some(10_000),
            connected: (id != 1).then_some(true),
            ..Member::default()
        };
        Report {
            node_id: 1,
            leader_id: 1,
            state: State::Leader,
            last_index: 10_000,
            now_ms: 100 * 86_400_000,
            members: (1..=voters).map(member).collect(),
            ..Report::default()
        }
    }

    fn found(report: &Report) -> Vec<Problem> {
        let (machines, samples) = (&[], &[]);
        find(Evidence { cluster: report, own: report, machines, files: None, samples })
    }

    /// The only problem, as text.
    fn problem_text(report: &Report) -> String {
        let [problem] = &found(report)[..] else { panic!("{:?}", found(report)) };
        format!("{} {} {}", problem.critical, problem.what, problem.action)
    }

    #[test]
    fn a_healthy_cluster_has_no_problems() {
        assert_eq!(found(&leader(3)), []);
        assert_eq!(found(&leader(1)), []);
    }

    #[test]
    fn the_text_says_how_many_members_may_still_fail() {
        let mut report = leader(3);
        report.members[2].connected = Some(false);
        assert!(problem_text(&report).starts_with(
            "false node3 cannot be reached. If one more member fails, changes stop. Start node3"
        ));
        let mut report = leader(5);
        report.members[2].connected = Some(false);
        assert!(problem_text(&report).contains("The cluster can lose further members."));
        report.members[1].connected = Some(false);
        assert!(problem_text(&report).contains("node2 and node3 cannot be reached. If one more"));
    }

    #[test]
    fn a_removed_member_is_not_reported_as_unreachable() {
        let mut report = leader(4);
        report.members[3] = Member { role: "gone".to_owned(), ..report.members[3].clone() };
        report.members[3].connected = None;
        assert_eq!(found(&report), []);
    }

    #[test]
    fn without_a_leader_the_node_does_not_work() {
        let mut report = Report { leader_id: 0, state: State::Candidate, ..leader(3) };
        assert!(problem_text(&report).contains("Wait a few seconds for the election."));
        report.members[1].connected = Some(false);
        report.members[2].connected = Some(false);
        assert!(problem_text(&report).starts_with("true This node knows no leader"));
        assert!(problem_text(&report).contains("Start node2 and node3, or"));
    }

    #[test]
    fn an_exceeded_quota_is_found() {
        let report = Report { no_space: true, ..leader(3) };
        assert!(
            problem_text(&report).starts_with("true The data are larger than quota_backend_bytes")
        );
    }

    #[test]
    fn a_slow_follower_is_found() {
        let mut report = leader(3);
        report.members[1].match_index = Some(9_000);
        assert_eq!(found(&report), []);
        report.members[1].match_index = Some(1);
        assert!(problem_text(&report).contains("node2 is 9999 log entries behind the leader."));
    }

    #[test]
    fn certificates_are_renewed_in_time() {
        let expires = |day: i64| day * DAY_SECONDS;
        assert_eq!(found(&Report { certificate_expires: expires(115), ..leader(3) }), []);
        let soon = Report { certificate_expires: expires(113), ..leader(3) };
        assert!(problem_text(&soon).contains("expires in 13 days"));
        let late = Report { certificate_expires: expires(99), ..leader(3) };
        assert!(problem_text(&late).contains("The certificate of this node has expired."));
    }

    #[test]
    fn a_full_or_slow_disk_and_a_failed_upgrade_are_found() {
        let report = leader(3);
        let files = Some(Files { free_bytes: 5_000_000, ..Files::default() });
        let slow = Sample { disk_p99: Some(0.25), ..Sample::default() };
        let (last_failure, name) = ("no memory".to_owned(), "bank".to_owned());
        let machines = &[Machine { name, last_failure, ..Machine::default() }];
        let evidence =
            Evidence { cluster: &report, own: &report, machines, files, samples: &[slow; 20] };
        let found = find(evidence);
        let found: Vec<&str> = found.iter().map(|problem| problem.what.as_str()).collect();
        assert_eq!(
            found,
            [
                "The disk of this node has only 5 MB of free space.",
                "The disk of this node is slow: some writes take 250 ms.",
                "The last upgrade of the machine bank failed: no memory",
            ]
        );
        assert_eq!(find(Evidence { samples: &[slow; 3], ..evidence }).len(), 2);
    }
}
