//! Causes one fault, and checks what must hold for any cause:
//!
//! 1. No file of the user is lost. The usual checkers look for lost commits at the end.
//! 2. While the fault lasts, the other servers take commits if they can.
//! 3. The status names the step and its error, and a command that waits for the step ends with it.
//!
//! The scenarios `steps` and `all-steps` call this for each case. The fault *strikes* one server,
//! the *victim*, during an operation such as a switchover. A *fault point* is a named I/O step of
//! `pgraft run` at which a development build can inject a fault.

use std::fmt;
use std::time::Duration;

use pgraft_run_types::status::Role;
use pgraft_servers::stalls;

use super::super::require;
use super::operations::{Operation, OperationRun, Victim};
use crate::cluster::Cluster;

/// Twice the time that the manual states, because the computer can be busy.
const LIMIT: Duration = Duration::from_secs(60);
/// How long a point is awaited after the end of its operation.
const LATE_US: u64 = 3_000_000;
/// After this time, the status has named a step that hangs, or the server has given it up.
const SHOWN_US: u64 = 5_000_000;
const INJECTED_ERROR: &str = "a test has made this step fail";
/// A part of the message that tells how many seconds a step has taken.
const HANG_MESSAGE: &str = "s on the step";

/// Whether the step returns an error, blocks, or kills `pgraft run`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    Fail,
    Hang,
    Kill,
}

#[derive(Clone)]
pub(super) struct Case {
    pub(super) point: String,
    pub(super) operation: Operation,
    pub(super) victim: Victim,
    /// The fault strikes at this pass of the point, and at all later ones if it `lasts`.
    pub(super) pass: usize,
    pub(super) kind: Kind,
    pub(super) lasts: bool,
}

impl fmt::Display for Case {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Case { point, operation, victim, pass, kind, lasts } = self;
        let when = if *lasts { "from" } else { "at" };
        write!(f, "{kind:?} {when} pass {pass} of \"{point}\" ({operation:?}, {victim:?})")
    }
}

/// The pause of the writers in microseconds, or the broken rule.
type Finding = Result<u64, String>;

/// Runs the operation of a case with its fault. Returns the finding and how often the fault has
/// struck, or `None` if it has not. An error means that the cluster cannot be used any more.
pub(super) fn run(
    cluster: &mut Cluster<'_>,
    case: &Case,
) -> Result<Option<(Finding, usize)>, String> {
    let mut running = case.operation.prepare(cluster)?;
    let node = running.server(case.victim);
    let began_us = cluster.record_event(&format!("on n{node}: {case}"));
    let logged =
        Vec::from_iter(cluster.servers().into_iter().map(|it| (it, cluster.log_bytes(it))));
    let passes = case.pass..=if case.lasts { usize::MAX } else { case.pass };
    cluster.inject_fault(node, &case.point, &format!("{:?}", case.kind).to_lowercase(), passes)?;
    running.begin(cluster)?;
    // Wait until the fault strikes, or the operation has ended without it.
    let mut over_us = None;
    running.wait(cluster, LIMIT, |it, running| {
        let now_us = it.journal.now_us();
        if running.is_over(it) && over_us.is_none() {
            over_us = Some(now_us);
        }
        it.fault_hits(node) > 0 || over_us.is_some_and(|us| now_us > us + LATE_US)
    });
    // Check rules 3 and 2 while the fault is in place. `clean_up` checks rule 1.
    let finding = (cluster.fault_hits(node) > 0).then(|| {
        require_report(cluster, &mut running, case, &logged)?;
        require_end_of_command(cluster, &mut running, case)?;
        let since_us = cluster.journal.now_us();
        let commits = |it: &Cluster<'_>| !it.journal.commits_since(since_us).is_empty();
        let holds =
            running.wait(cluster, LIMIT, |it, running| commits(it) || !running.can_spare(it, node));
        holds
            .then_some(())
            .ok_or_else(|| format!("no server takes commits{}", stalls::note(LIMIT)))?;
        let pause_us = cluster.journal.longest_pause_us(began_us, cluster.journal.now_us());
        // The pause counts as 0 if no commit was possible, or if the test had deleted the cluster.
        Ok(if commits(cluster) && case.operation != Operation::Bootstrap { pause_us } else { 0 })
    });
    let finding = finding
        .map(|it| it.map_err(|why: String| format!("{why}\n{}", cluster.describe_servers())));
    cluster.remove_fault(node);
    // A last kill may be on its way.
    running.wait(cluster, Duration::from_millis(100), |_, _| false);
    running.finish(cluster)?;
    // A server logs the next case's failure only if the step has succeeded since this one.
    let limit = Duration::from_micros(SHOWN_US);
    running.wait(cluster, limit, |it, _| !it.status_of(node).note.contains(INJECTED_ERROR));
    running.clean_up(cluster)?;
    Ok(finding.map(|it| (it, cluster.fault_hits(node))))
}

/// A failure must always be in a log. It must be in the status, too, unless the server has got past
/// it or has ended with it. `logged` has each server with the length of its log before the case.
fn require_report(
    cluster: &mut Cluster<'_>,
    running: &mut OperationRun,
    case: &Case,
    logged: &[(u64, usize)],
) -> Result<(), String> {
    let node = running.server(case.victim);
    let struck_us = cluster.journal.now_us();
    // The name of a point begins with the work to which its step belongs.
    let work = case.point.split(": ").next().unwrap_or_default();
    let names_it = |text: &str| {
        text.split_once("has failed: ").is_some_and(|(_, error)| error.contains(INJECTED_ERROR))
    };
    let is_shown = running.wait(cluster, LIMIT / 2, |it, running| {
        // The server has got past the step: this time has passed, and the operation is over.
        let is_past = |us| it.journal.now_us() > struck_us + us && running.is_over(it);
        match case.kind {
            Kind::Kill => !case.lasts || it.fault_hits(node) > 1 || is_past(SHOWN_US / 2),
            Kind::Hang => {
                it.status_of(node).note.contains(&format!("{work} has spent")) || is_past(SHOWN_US)
            }
            Kind::Fail => {
                let is_logged = logged
                    .iter()
                    .any(|(node, from)| it.log_since(*node, *from).contains(INJECTED_ERROR));
                if !is_logged {
                    return false;
                }
                // The role is unknown if `pgraft run` does not answer, as when it has ended.
                if !case.lasts || it.status_of(node).role == Role::Unknown {
                    return true;
                }
                // A step that was not tried again need not stay in the status.
                if it.fault_hits(node) == 1 {
                    return is_past(SHOWN_US / 2);
                }
                logged.iter().any(|(node, _)| names_it(&it.status_of(*node).note))
                    || is_past(SHOWN_US)
            }
        }
    });
    // A killed process reports nothing. The wait has only given the kill time to strike again.
    require(is_shown || case.kind == Kind::Kill, "the status or the log does not name the step")
}

/// The operator's command must end, and its error must name the fault. A hang is exempt if it does
/// not last, or if it is in an SQL statement, which can take minutes without a fault.
fn require_end_of_command(
    cluster: &mut Cluster<'_>,
    running: &mut OperationRun,
    case: &Case,
) -> Result<(), String> {
    if case.kind == Kind::Hang && (!case.lasts || case.point.contains(": send ")) {
        return Ok(());
    }
    require(
        running.wait(cluster, LIMIT, |_, it| it.answer().is_some()),
        "the command does not end",
    )?;
    let Some(Err(message)) = running.answer() else { return Ok(()) };
    let words = match case.kind {
        Kind::Fail => INJECTED_ERROR,
        Kind::Hang => HANG_MESSAGE,
        // A killed process cannot name the step, so any error will do.
        Kind::Kill => "",
    };
    require(message.contains(words), &format!("the command does not name the step: {message}"))
}
