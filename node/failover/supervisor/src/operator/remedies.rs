//! What an operator can do if the servers that answer cannot continue by themselves. The server
//! with the most WAL comes first, then the backup, and then an older database.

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
    /// For the status.
    pub text: String,
    /// The commands that the text names, each with its server, the best first. They are for servers
    /// that are gone for good. An empty target stands for the last one.
    pub remedies: Vec<(ServerId, Request)>,
}

impl Advice {
    pub(super) fn wait(text: impl Into<String>) -> Advice {
        Advice { text: text.into(), remedies: Vec::new() }
    }

    pub(super) fn run(words: &str, on: ServerId, request: Request) -> Advice {
        Advice { text: format!("see `pgraft failover {words}`"), remedies: vec![(on, request)] }
    }

    pub(super) fn after(self, cause: &str) -> Advice {
        Advice { text: format!("{cause} {}", self.text), ..self }
    }

    fn before(self, remark: &str) -> Advice {
        Advice { text: self.text + remark, ..self }
    }

    fn there(self, it: &ServerStatus) -> Advice {
        Advice { text: format!("{} on {}", self.text, it.name), ..self }
    }

    pub(super) fn or(mut self, other: Option<Advice>) -> Advice {
        if let Some(Advice { text, remedies }) = other {
            self.text += &format!(", or else {text}");
            self.remedies.extend(remedies);
        }
        self
    }
}

pub(super) fn take_over(it: &ServerStatus) -> Advice {
    Advice::run("take-over", it.id, Request::TakeOver { lose_commits: true }).there(it)
}

pub(super) fn abandon(it: &ServerStatus) -> Advice {
    Advice::run("abandon", it.id, Request::Abandon).there(it)
}

/// The database of a delayed standby, or of a server that a take-over has closed.
fn last_database(facts: &Facts) -> Option<Advice> {
    let all = facts.answering().filter(|it| it.health.consistent);
    all.max_by_key(|it| (it.wal.timeline, it.wal.flush_lsn)).map(abandon)
}

/// A server that a take-over has closed can have more commits than the archive, or far fewer. The
/// status does not read the archive, so the operator must compare them.
fn closed_database(facts: &Facts) -> Option<Advice> {
    let closed = facts.further_than(&ServerStatus::default())?;
    let (mut advice, end) = (abandon(closed), closed.wal.flush_lsn?);
    advice.text += &format!(", which loses less if the archive ends before {end}");
    Some(advice)
}

pub(super) fn without_take_over(facts: &Facts) -> Advice {
    last_database(facts).unwrap_or_else(|| Advice::wait(BY_HAND))
}

pub(super) fn without_majority(facts: &Facts) -> Advice {
    let cluster = &facts.cluster;
    match facts.furthest() {
        Some(it) if cluster.sites.is_unsupported => abandon(it),
        Some(it) if let Some(closed) = facts.further_than(it) => {
            abandon(closed).or(Some(take_over(it)))
        }
        // A take-over needs the keys of a node.
        Some(it) if it.membership.replaced || facts.nodes.is_empty() => {
            take_over(it).or(Some(abandon(it)))
        }
        Some(it) if cluster.sites.moving.is_some() || cluster.is_remote_standby(it.id) => {
            take_over(it)
        }
        Some(it) => {
            take_over(it).before("; to leave pgraft instead, see `pgraft failover abandon`")
        }
        None => kept_database(facts).unwrap_or_else(|| without_take_over(facts)),
    }
}

/// For servers that have lost their majority while they changed their database.
fn kept_database(facts: &Facts) -> Option<Advice> {
    let era = facts.kept_era()?;
    let advice = take_over(facts.keeping(era).max_by_key(|it| it.id == facts.own)?);
    let advice = match era.number == facts.cluster.eras.current.number {
        true => advice,
        false => advice.before(", which returns to the previous database"),
    };
    // A closed or delayed server can have the present one.
    let present = facts.answering().filter(|it| it.health.consistent && facts.is_current(it));
    Some(match present.max_by_key(|it| (it.wal.timeline, it.wal.flush_lsn)) {
        Some(it) => abandon(it).or(Some(advice)),
        None => advice.or(last_database(facts)),
    })
}

fn of_era(facts: &Facts, flag: &str, request: impl Fn(bool) -> EraRequest) -> Advice {
    let of_upgrade = is_of_upgrade(facts) == Some(true);
    Advice::run(
        &format!("{} {flag}", command(of_upgrade)),
        facts.own,
        Request::Era(request(of_upgrade)),
    )
}

fn cancel(facts: &Facts) -> Advice {
    of_era(facts, "--cancel", |of_upgrade| EraRequest::Cancel { of_upgrade })
}

/// The way back to the former database, if a server has kept it.
fn way_back(facts: &Facts) -> Option<Advice> {
    let (eras, former) = (&facts.cluster.eras, facts.cluster.eras.former.as_ref()?);
    facts.answering().find(|it| it.eras.kept.contains(&former.era.number))?;
    Some(match former.era.number < eras.current.number {
        true => of_era(facts, "--undo", |of_upgrade| EraRequest::Undo {
            of_upgrade,
            lose_commits: true,
            check: false,
        }),
        false => cancel(facts),
    })
}

/// Lets the new database of an operation open, if necessary without standbys.
pub(super) fn go_on(facts: &Facts, it: &Operation) -> Advice {
    let (alone, check, bindir) = (!facts.has_standbys_for(it.server), false, it.era.bindir.clone());
    let (flag, request) = match it.kind {
        OperationKind::Upgrade { .. } => (
            format!("--bindir {bindir}"),
            EraRequest::Upgrade { bindir, alone, check, rehearsal: false },
        ),
        _ => (
            "--accept".to_owned(),
            EraRequest::Accept { alone, check, lose_commits: !can_stop_primary(facts) },
        ),
    };
    of_era(facts, &(flag + if alone { " --alone" } else { "" }), |_| request.clone())
}

pub(super) fn with_majority(facts: &Facts) -> Advice {
    let (cluster, operation) = (&facts.cluster, facts.cluster.eras.operation.as_ref());
    let restores = |it: &Operation| {
        matches!(it.kind, OperationKind::Restore { .. }) && facts.takes_part(it.server)
    };
    match (operation, facts.furthest()) {
        (Some(it), _) if it.stage == OperationStage::StopPrimary && restores(it) => {
            go_on(facts, it)
        }
        (Some(it), _)
            if it.stage == OperationStage::AwaitingQuorum
                && let Some(advice) = way_back(facts) =>
        {
            advice
        }
        (_, Some(ServerStatus { id, name, .. })) if cluster.rule.voters.contains(id) => {
            let request = Request::Force { name: name.clone(), lose_commits: true };
            Advice::run(&format!("force {name}"), facts.own, request)
        }
        (_, Some(it)) => take_over(it),
        (Some(it), None) if it.stage < OperationStage::AwaitingQuorum && restores(it) => {
            go_on(facts, it)
        }
        (Some(it), None) if it.stage < OperationStage::AwaitingQuorum => cancel(facts),
        (_, None) => {
            let able =
                facts.answering().filter(|it| facts.takes_part(it.id) && !it.eras.left_behind);
            let on = able.max_by_key(|it| (it.health.consistent, !cluster.copies.contains(&it.id)));
            let name = facts.name(on.map_or(facts.own, |it| it.id));
            let words = format!("restore --to TIME --on {name}");
            let request = EraRequest::Restore { to: String::new(), on: Some(name), from: None };
            let restore = Advice::run(&words, facts.own, Request::Era(request));
            match closed_database(facts) {
                None => restore.or(way_back(facts)).or(last_database(facts)),
                closed => restore.or(closed).or(way_back(facts)),
            }
        }
    }
}
