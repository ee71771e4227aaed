//! Causes one fault, and checks what must hold for any cause:
//!
//! 1. No file of the user is lost. The usual checkers look for lost commits at the end.
//! 2. While the fault lasts, the other servers take commits if they can.
//! 3. The status names the step and its error, and a command that waits for the step ends with it.

use std::fmt;
use std::time::Duration;

use pgraft_run_types::control::Role;

use super::super::require;
use super::operations::{Going, Operation, Victim};
use crate::cluster::Cluster;

/// Twice the time that the manual states, because the computer can be busy.
const LIMIT: Duration = Duration::from_secs(60);
/// How long a point is awaited after the end of its operation.
const LATE_US: u64 = 3_000_000;
/// After this time, the status has named a step that hangs, or the server has given it up.
const SHOWN_US: u64 = 5_000_000;
const ERROR: &str = "a test has made this step fail";
const HANGS: &str = "s on the step";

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

/// The pause of the writers, or the broken rule.
type Finding = Result<u64, String>;

/// Also returns how often the fault has struck, or `None` if it has not. An error means
/// that the cluster cannot be used any more.
pub(super) fn run(
    cluster: &mut Cluster<'_>,
    case: &Case,
) -> Result<Option<(Finding, usize)>, String> {
    let mut going = case.operation.prepare(cluster)?;
    let node = going.server(case.victim);
    let began_us = cluster.event(&format!("on n{node}: {case}"));
    let logged =
        Vec::from_iter(cluster.servers().into_iter().map(|it| (it, cluster.log_bytes(it))));
    let passes = case.pass..=if case.lasts { usize::MAX } else { case.pass };
    cluster.arm(node, &case.point, &format!("{:?}", case.kind).to_lowercase(), passes)?;
    going.begin(cluster)?;
    let mut over_us = None;
    going.wait(cluster, LIMIT, |it, going| {
        let now_us = it.journal.now_us();
        over_us = over_us.or(going.is_over(it).then_some(now_us));
        it.strikes(node) > 0 || over_us.is_some_and(|us| now_us > us + LATE_US)
    });
    let finding = (cluster.strikes(node) > 0).then(|| {
        is_reported(cluster, &mut going, case, &logged)?;
        command_ends(cluster, &mut going, case)?;
        let since_us = cluster.journal.now_us();
        let commits = |it: &Cluster<'_>| !it.journal.commits_since(since_us).is_empty();
        let holds =
            going.wait(cluster, LIMIT, |it, going| commits(it) || !going.can_spare(it, node));
        require(holds, "no server takes commits")?;
        let pause_us = cluster.journal.longest_pause_us(began_us, cluster.journal.now_us());
        Ok(if commits(cluster) && case.operation != Operation::Bootstrap { pause_us } else { 0 })
    });
    let finding = finding.map(|it| it.map_err(|why: String| format!("{why}\n{}", cluster.state())));
    cluster.disarm(node);
    // A last kill may be on its way.
    going.wait(cluster, Duration::from_millis(100), |_, _| false);
    going.finish(cluster)?;
    // A server logs the next case's failure only if the step has succeeded since this one.
    let limit = Duration::from_micros(SHOWN_US);
    going.wait(cluster, limit, |it, _| !it.own(node).note.contains(ERROR));
    going.clean_up(cluster)?;
    Ok(finding.map(|it| (it, cluster.strikes(node))))
}

/// A failure must always be in a log. It must be in the status, too, unless the server has got past
/// it or has ended with it.
fn is_reported(
    cluster: &mut Cluster<'_>,
    going: &mut Going,
    case: &Case,
    logged: &[(u64, usize)],
) -> Result<(), String> {
    let (node, struck_us) = (going.server(case.victim), cluster.journal.now_us());
    let work = case.point.split(": ").next().unwrap_or_default();
    let names_it =
        |text: &str| text.split_once("has failed: ").is_some_and(|it| it.1.contains(ERROR));
    let is_shown = going.wait(cluster, LIMIT / 2, |it, going| {
        let is_past = |us| it.journal.now_us() > struck_us + us && going.is_over(it);
        match case.kind {
            Kind::Kill => !case.lasts || it.strikes(node) > 1 || is_past(SHOWN_US / 2),
            Kind::Hang => {
                it.own(node).note.contains(&format!("{work} has spent")) || is_past(SHOWN_US)
            }
            Kind::Fail
                if !logged.iter().any(|(node, from)| it.log(*node, *from).contains(ERROR)) =>
            {
                false
            }
            Kind::Fail if !case.lasts || it.own(node).role == Role::Unknown => true,
            Kind::Fail if it.strikes(node) == 1 => is_past(SHOWN_US / 2),
            Kind::Fail => {
                logged.iter().any(|(node, _)| names_it(&it.own(*node).note)) || is_past(SHOWN_US)
            }
        }
    });
    // A killed process reports nothing. The wait has only given the kill time to strike again.
    require(is_shown || case.kind == Kind::Kill, "the status or the log does not name the step")
}

/// A statement, such as a checkpoint, can take minutes without a fault.
fn command_ends(cluster: &mut Cluster<'_>, going: &mut Going, case: &Case) -> Result<(), String> {
    if case.kind == Kind::Hang && (!case.lasts || case.point.contains(": send ")) {
        return Ok(());
    }
    require(going.wait(cluster, LIMIT, |_, it| it.answer().is_some()), "the command does not end")?;
    let Some(Err(message)) = going.answer() else { return Ok(()) };
    let words = match case.kind {
        Kind::Fail => ERROR,
        Kind::Hang => HANGS,
        Kind::Kill => "",
    };
    require(message.contains(words), &format!("the command does not name the step: {message}"))
}
