//! Chooses the command that the status recommends if the servers that answer cannot continue by
//! themselves. To lose least, it prefers the server with the most WAL, then a restore from the
//! backup, and then the database of a former *era* (from before a restore or a major upgrade).
//!
//! `force` promotes a voter, and needs a majority of the Raft nodes. `take-over` forms a new Raft
//! cluster from the survivors, and *closes* the servers that it leaves out. `abandon` makes one
//! server an ordinary PostgreSQL server, outside of the cluster.
//!
//! `facts.furthest()` is the server with the most WAL among those that may be promoted, which
//! closed servers and delayed standbys may not. `facts.further_than` includes closed servers. A
//! server is `consistent`, or *readable*, if its PostgreSQL runs and has reached a consistent
//! state. `a.or(b)` recommends both commands, with `a` as the first choice.

use pgraft_failover::{Operation, OperationKind, OperationStage, ServerId};
use pgraft_run_types::control::Request;
use pgraft_run_types::eras::EraRequest;
use pgraft_run_types::status::ServerStatus;

use super::discard::can_stop_primary;
use super::facts::Facts;
use super::progress::{command, is_of_upgrade};

const BY_HAND: &str = "no server that answers has a usable database, so set up a new cluster from \
                       a backup or from a kept database";

/// Why no server takes commits.
#[derive(Clone, Debug, Default)]
pub struct Advice {
    /// The cause and the remedy, as the status shows them.
    pub text: String,
    /// The commands that the text names, the best first.
    /// They apply if the missing servers are gone for good. An empty target of a restore stands for
    /// the latest possible one.
    pub remedies: Vec<Remedy>,
}

/// A command that the operator is advised to run.
#[derive(Clone, Debug, PartialEq)]
pub struct Remedy {
    /// The server on which to run it.
    pub on: ServerId,
    /// What the command sends.
    pub request: Request,
}

impl Advice {
    /// Advice that recommends no command.
    pub(super) fn wait(text: impl Into<String>) -> Advice {
        Advice { text: text.into(), remedies: Vec::new() }
    }

    /// Advice to run `pgraft failover` with these words, which sends `request` to the server `on`.
    pub(super) fn run(words: &str, on: ServerId, request: Request) -> Advice {
        Advice {
            text: format!("see `pgraft failover {words}`"),
            remedies: vec![Remedy { on, request }],
        }
    }

    pub(super) fn with_cause(self, cause: &str) -> Advice {
        Advice { text: format!("{cause} {}", self.text), ..self }
    }

    fn with_remark(self, remark: &str) -> Advice {
        Advice { text: self.text + remark, ..self }
    }

    fn on_server(self, server: &ServerStatus) -> Advice {
        Advice { text: format!("{} on {}", self.text, server.name), ..self }
    }

    /// Appends a second choice.
    pub(super) fn or(mut self, other: Option<Advice>) -> Advice {
        if let Some(Advice { text, remedies }) = other {
            self.text += &format!(", or else {text}");
            self.remedies.extend(remedies);
        }
        self
    }
}

pub(super) fn take_over(server: &ServerStatus) -> Advice {
    Advice::run("take-over", server.id, Request::TakeOver { lose_commits: true }).on_server(server)
}

pub(super) fn abandon(server: &ServerStatus) -> Advice {
    Advice::run("abandon", server.id, Request::Abandon).on_server(server)
}

/// The last resort: `abandon` on the readable server with the most WAL, even if it is a delayed
/// standby or a take-over has closed it.
fn abandon_furthest(facts: &Facts) -> Option<Advice> {
    let all = facts.answering().filter(|it| it.health.consistent);
    all.max_by_key(|it| (it.wal.timeline, it.wal.flush_lsn)).map(abandon)
}

/// Advises `abandon` on the closed server with the most WAL, as an alternative to a restore. That
/// server can have more commits than the archive, or far fewer. The status does not read the
/// archive, so the operator must compare them.
fn abandon_closed(facts: &Facts) -> Option<Advice> {
    // The caller has found no server that may be promoted, so any with WAL is a closed one.
    let without_wal = ServerStatus::default();
    let closed = facts.further_than(&without_wal)?;
    let mut advice = abandon(closed);
    let end = closed.wal.flush_lsn?;
    advice.text += &format!(", which loses less if the archive ends before {end}");
    Some(advice)
}

/// The remedy if a take-over is impossible.
pub(super) fn without_take_over(facts: &Facts) -> Advice {
    abandon_furthest(facts).unwrap_or_else(|| Advice::wait(BY_HAND))
}

/// The remedy if the Raft nodes have no majority.
pub(super) fn without_majority(facts: &Facts) -> Advice {
    let cluster = &facts.cluster;
    match facts.furthest() {
        // The failover state machine is too old for a take-over.
        Some(server) if cluster.sites.is_unsupported => abandon(server),
        // `furthest` leaves out closed servers. Only `abandon` can save their further WAL.
        Some(server) if let Some(closed) = facts.further_than(server) => {
            abandon(closed).or(Some(take_over(server)))
        }
        // A take-over needs the data of a Raft node. It may be unavailable if the server has not
        // joined the last take-over's cluster, or if the own node does not answer (no `nodes`).
        Some(server) if server.membership.replaced || facts.nodes.is_empty() => {
            take_over(server).or(Some(abandon(server)))
        }
        // The last two cases for a server differ only in the text. During a move between sites, or
        // for a standby at another site, it does not mention `abandon`.
        Some(server) if cluster.sites.moving.is_some() || cluster.is_remote_standby(server.id) => {
            take_over(server)
        }
        Some(server) => take_over(server)
            .with_remark("; to leave pgraft instead, see `pgraft failover abandon`"),
        None => take_over_with_kept(facts).unwrap_or_else(|| without_take_over(facts)),
    }
}

/// The remedy if the majority was lost in the middle of a restore or an upgrade, and the survivors
/// have only a stopped (*kept*) database. A take-over can start that one.
fn take_over_with_kept(facts: &Facts) -> Option<Advice> {
    let era = facts.kept_era()?;
    // Of the servers that keep that database, this one is preferred.
    let advice = take_over(facts.servers_keeping(era).max_by_key(|it| it.id == facts.own_id)?);
    let advice = match era.number == facts.cluster.eras.current.number {
        true => advice,
        false => advice.with_remark(", which returns to the previous database"),
    };
    // A closed or delayed server may still run the current era's database. A take-over cannot use
    // it, so `abandon` on that server is the first choice.
    let present =
        facts.answering().filter(|it| it.health.consistent && facts.is_in_current_era(it));
    Some(match present.max_by_key(|it| (it.wal.timeline, it.wal.flush_lsn)) {
        Some(it) => abandon(it).or(Some(advice)),
        None => advice.or(abandon_furthest(facts)),
    })
}

/// Advice to run `restore` or `upgrade`, whichever ran last, with this flag. The argument of
/// `request` is true for `upgrade`.
fn operation_command(facts: &Facts, flag: &str, request: impl Fn(bool) -> EraRequest) -> Advice {
    let of_upgrade = is_of_upgrade(facts) == Some(true);
    Advice::run(
        &format!("{} {flag}", command(of_upgrade)),
        facts.own_id,
        Request::Era(request(of_upgrade)),
    )
}

fn cancel(facts: &Facts) -> Advice {
    operation_command(facts, "--cancel", |of_upgrade| EraRequest::Cancel { of_upgrade })
}

/// Advice to return to the former database, if a server has kept it.
fn return_to_former(facts: &Facts) -> Option<Advice> {
    let eras = &facts.cluster.eras;
    let former = facts.cluster.eras.former.as_ref()?;
    if !facts.answering().any(|it| it.eras.kept.contains(&former.era.number)) {
        return None;
    }
    // A former era with a higher number was left by an undo, which `--cancel` reverses.
    Some(match former.era.number < eras.current.number {
        true => operation_command(facts, "--undo", |of_upgrade| EraRequest::Undo {
            of_upgrade,
            lose_commits: true,
            check: false,
        }),
        false => cancel(facts),
    })
}

/// Advises to repeat the command of a waiting restore or upgrade, with the flags that let it go on.
/// `--alone` lets the new database take commits without standbys. `lose_commits` lets a restore go
/// on although nobody can confirm that the old primary has stopped.
pub(super) fn continue_operation(facts: &Facts, operation: &Operation) -> Advice {
    let alone = !facts.has_standbys_for(operation.server);
    let check = false;
    let bindir = operation.era.bindir.clone();
    let (flag, request) = match operation.kind {
        OperationKind::Upgrade { .. } => (
            format!("--bindir {bindir}"),
            EraRequest::Upgrade { bindir, alone, check, rehearsal: false },
        ),
        _ => (
            "--accept".to_owned(),
            EraRequest::Accept { alone, check, lose_commits: !can_stop_primary(facts) },
        ),
    };
    operation_command(facts, &(flag + if alone { " --alone" } else { "" }), |_| request.clone())
}

/// The remedy if the Raft nodes have a majority, but too few voters are left for a failover.
pub(super) fn with_majority(facts: &Facts) -> Advice {
    let cluster = &facts.cluster;
    let operation = facts.cluster.eras.operation.as_ref();
    let restores = |it: &Operation| {
        matches!(it.kind, OperationKind::Restore { .. }) && facts.takes_part(it.server)
    };
    // An operation (a restore or an upgrade) replaces the database when `AwaitingQuorum` begins. In
    // that stage the new database has no commits yet, so a return to the former is preferred.
    match (operation, facts.furthest()) {
        // An accepted restore waits only for the old primary, whose database it replaces anyway.
        (Some(it), _) if it.stage == OperationStage::StopPrimary && restores(it) => {
            continue_operation(facts, it)
        }
        (Some(it), _)
            if it.stage == OperationStage::AwaitingQuorum
                && let Some(advice) = return_to_former(facts) =>
        {
            advice
        }
        // A server has the database. `force` can promote only a voter.
        (_, Some(ServerStatus { id, name, .. })) if cluster.rule.voters.contains(id) => {
            let request = Request::Force { name: name.clone(), lose_commits: true };
            Advice::run(&format!("force {name}"), facts.own_id, request)
        }
        (_, Some(it)) => take_over(it),
        // No server has the database, so only a restore helps. One that has begun is continued. Any
        // other operation must be canceled first.
        (Some(it), None) if it.stage < OperationStage::AwaitingQuorum && restores(it) => {
            continue_operation(facts, it)
        }
        (Some(it), None) if it.stage < OperationStage::AwaitingQuorum => cancel(facts),
        (_, None) => {
            // Restore on a readable server if possible, and then rather not on an asynchronous
            // standby (`copies`). A delayed standby with a former database is `left_behind`.
            let able =
                facts.answering().filter(|it| facts.takes_part(it.id) && !it.eras.left_behind);
            let on = able.max_by_key(|it| (it.health.consistent, !cluster.copies.contains(&it.id)));
            let name = facts.name(on.map_or(facts.own_id, |it| it.id));
            let words = format!("restore --to TIME --on {name}");
            let request = EraRequest::Restore { to: String::new(), on: Some(name), from: None };
            let restore = Advice::run(&words, facts.own_id, Request::Era(request));
            match abandon_closed(facts) {
                None => restore.or(return_to_former(facts)).or(abandon_furthest(facts)),
                closed => restore.or(closed).or(return_to_former(facts)),
            }
        }
    }
}
