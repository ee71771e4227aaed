//! Explains why no server takes commits, for `pgraft failover status` and for refused commands. The
//! advice names a command that can lose commits only if the servers that are alive cannot continue.
//! A server that is slow, or whose gate (its replication proxy) only accepts the connection, counts
//! as alive.
//!
//! The *nodes* are the members of the Raft cluster; with a majority, they run the failover state
//! machine. It appoints a primary when enough voters (the primary and its synchronous standbys)
//! have sent a *leave report* with the end of their WAL. The report of a *blank* server, which may
//! have lost commits, does not count. In a *take-over*, the operator lets the surviving servers
//! form a new Raft cluster.
//!
//! `Advice::wait` is only a text, whereas a *remedy* recommends a command. `with_cause` puts a text
//! in front, so the texts that end in a comma continue like this: "start the missing servers; if
//! they are gone for good, see `pgraft failover force n2`".
//!
//! A server that has sent no status has the role `Unknown`. It `listens` if its gate has at least
//! accepted the connection. It is `open` if it serves clients, `complete` if its data directory
//! needs nothing from a primary, and *fit* if it can be appointed. Its `note` says what is wrong.

use pgraft_failover::{Epoch, Fitness, OperationStage, ServerId};
use pgraft_run_types::control::Request;
use pgraft_run_types::status::{Role, ServerStatus};

use super::facts::Facts;
use super::remedies::{self, Advice};

const NO_MAJORITY: &str = "this node reaches no majority of the nodes";
const IF_GONE: &str = "start the missing servers; if they are gone for good,";
const ALL_RUN: &str = "all servers run, so correct the errors in their notes, and mount any \
                       missing disk; if their data is lost,";
const CUT_OFF: &str = "the site of the primary does not answer; it may still serve behind a failed \
                       line. If it is lost,";

/// Says why no server takes commits, and what the operator can do. Returns `None` while a server
/// takes commits, except on a server that a take-over has left out and that does not serve itself.
pub fn advice(facts: &Facts) -> Option<Advice> {
    let own = facts.status(facts.own_id);
    let serves = |it: &ServerStatus| it.open && matches!(it.role, Role::Primary | Role::Abandoned);
    // `replaced` means that this server has not joined the Raft cluster of a take-over.
    if own.membership.replaced && !serves(&own) {
        return Some(during_take_over(facts, &own));
    }
    if facts.servers.iter().any(serves) {
        return None;
    }
    let is_founded = facts.cluster.epoch != Epoch(0);
    Some(if !facts.has_leader {
        without_majority(facts)
    } else if is_founded {
        with_majority(facts)
    } else if own.note.is_empty() {
        Advice::wait("the cluster is not founded yet")
    } else {
        Advice::wait(format!("the cluster is not founded yet; {}", own.note))
    })
}

/// Warns if the primary takes commits although the nodes have no majority.
pub fn advice_for_nodes(facts: &Facts) -> Option<Advice> {
    if facts.serving_primary().is_none() || !facts.lacks_majority() {
        return None;
    }
    let cause = format!("keys and failover do not work, because {NO_MAJORITY}; {IF_GONE}");
    Some(remedy_unless_starting(facts, remedies::without_majority).with_cause(&cause))
}

/// If the primary has not answered this server, describes the evidence that it still runs.
fn sign_of_life(facts: &Facts) -> Option<String> {
    let ServerStatus { name, note, listens, role, .. } = facts.status(facts.cluster.primary);
    let has_answered = role != Role::Unknown;
    if has_answered {
        return None;
    }
    // A standby reports a lag only while it gets the primary's heartbeats.
    let connected_standby =
        facts.servers.iter().find(|it| it.role == Role::Standby && it.wal.lag_bytes.is_some());
    let sign = connected_standby.map(|it| format!("{} heard from it a moment ago", it.name));
    let sign = sign.or_else(|| listens.then(|| "its gate listens".to_owned()))?;
    Some(format!(
        "{name} may be serving, because {sign}, but from here {note}; try again, or ask for the \
         status on {name}"
    ))
}

/// Whether the primary is at another site, of which no server answers.
fn is_primary_site_silent(facts: &Facts) -> bool {
    facts.cluster.is_at_other_site(facts.own_id)
        && facts.answering().all(|it| facts.cluster.is_at_other_site(it.id))
}

/// Says which site can continue if the network between the sites fails during a *move*, a planned
/// change of the primary's site. The cases are:
///
/// - This site has the Raft majority, but the primary, with all commits, is at the silent site.
/// - This is the new site, and has no Raft majority. It cannot know whether the change of the
///   voters has taken effect, so it refers to the status at the old site.
/// - Otherwise, the missing servers are treated as in any other outage.
fn unfinished_move_text(facts: &Facts) -> String {
    let cluster = &facts.cluster;
    let former_voter = cluster.sites.moving.as_ref().and_then(|it| it.former.first());
    let old = cluster.site_of(*former_voter.unwrap_or(&cluster.primary));
    if facts.has_leader && is_primary_site_silent(facts) {
        format!(
            "this site takes no commits, and only site {} has all of them. If that site takes none \
   either, `pgraft failover take-over` there loses none. If that site is lost,",
            cluster.site_of(cluster.primary)
        )
    } else if !facts.has_leader && old != cluster.site_of(facts.own_id) {
        format!(
            "a move is unfinished, and site {old} continues by itself if it can; see the status \
   there. If it says that only this site has all commits, or if site {old} is lost,"
        )
    } else {
        format!("a move between the sites is unfinished; {IF_GONE}")
    }
}

/// Returns the remedy that `choose` selects. But it advises to wait while a server starts, because
/// that server can turn out to have the most WAL.
fn remedy_unless_starting(facts: &Facts, choose: impl Fn(&Facts) -> Advice) -> Advice {
    // A server reports no `flush_lsn` until it has replayed its WAL.
    let is_starting = |it: &&ServerStatus| {
        (it.running || (it.health.complete && facts.has_leader))
            && it.wal.flush_lsn.is_none()
            && !it.health.failing
            && it.delay.is_none()
    };
    match facts.answering().find(is_starting) {
        Some(it) => Advice::wait(format!("look again when {} has read its WAL", it.name)),
        None => choose(facts),
    }
}

/// The advice on a server whose node has not joined the Raft cluster of the last take-over.
fn during_take_over(facts: &Facts, own: &ServerStatus) -> Advice {
    let mut admitted = facts.cluster.sites.generation.admitted.iter().map(|id| facts.status(*id));
    let silent =
        facts.names(admitted.clone().filter(|it| it.role == Role::Unknown).map(|it| it.id));
    // The admitted servers may join the new cluster. It can still come up if one of them bootstraps
    // it (`founds`), may be alive, or has joined.
    if admitted.any(|it| it.membership.founds || it.listens || facts.takes_part(it.id)) {
        return Advice::wait(&own.note);
    }
    let cause = match facts.cluster.sites.generation.admitted.contains(&own.id) {
        true => format!("{}; the take-over waits for {silent}; {IF_GONE}", own.note),
        false => format!("{}. Only if the new cluster is lost with all its servers,", own.note),
    };
    remedy_unless_starting(facts, remedies::without_majority).with_cause(&cause)
}

/// The advice on a server whose node reaches no Raft leader.
fn without_majority(facts: &Facts) -> Advice {
    let nodes = Vec::from_iter(facts.nodes.iter().filter(|it| it.has_vote).map(|it| it.id));
    // `nodes` is empty if the own node does not answer. Each server then counts as voting.
    let voting = facts.servers.iter().filter(|it| nodes.is_empty() || nodes.contains(&it.id));
    let answering =
        voting.clone().filter(|it| it.role != Role::Unknown && !it.membership.replaced).count();
    let rescue =
        |cause: &str| remedy_unless_starting(facts, remedies::without_majority).with_cause(cause);
    // The first four cases can be resolved without a loss, so only the others get a remedy.
    let why = match facts.servers.iter().find(|it| it.listens) {
        _ if let Some(sign) = sign_of_life(facts) => {
            format!("{sign}. If it has lost its files, stop it, and look here again")
        }
        Some(ServerStatus { name, note, .. }) => {
            format!("{name} runs, but {note}; repair it, or stop it")
        }
        None if answering * 2 > nodes.len().max(voting.count()) => {
            "enough servers run, so see `pgraft status` and their logs".to_owned()
        }
        None if facts.cluster.epoch == Epoch(0) => "start the other servers".to_owned(),
        None if facts.cluster.sites.moving.is_some() => {
            return rescue(&format!("{NO_MAJORITY}; {}", unfinished_move_text(facts)));
        }
        None if facts.cluster.is_remote_standby(facts.own_id) => return rescue(CUT_OFF),
        None => return rescue(&format!("no primary serves, and {NO_MAJORITY}; {IF_GONE}")),
    };
    Advice::wait(format!("{NO_MAJORITY}; {why}"))
}

/// The advice if the Raft cluster works, but the appointed primary takes no commits.
fn with_majority(facts: &Facts) -> Advice {
    let cluster = &facts.cluster;
    let primary = facts.status(facts.cluster.primary);
    let ServerStatus { name, note, .. } = &primary;
    // A restore or a major upgrade is switching the database, so the outage is planned.
    let is_changing = matches!(
        cluster.eras.stage(),
        Some(OperationStage::StopPrimary | OperationStage::AwaitingQuorum)
    );
    let is_blank = cluster.leave_report(primary.id).is_some_and(|it| it.fitness == Fitness::Blank);
    let has_recent_heartbeat =
        facts.last_pulse.is_some_and(|pulse| pulse.age_ms < cluster.failover_after_ms.into());
    Advice::wait(match primary.role {
        Role::Primary if primary.health.lacks_standbys => return awaiting_standbys(facts, name),
        _ if is_changing && facts.takes_part(primary.id) && !is_blank => {
            "the cluster changes its database; wait, or see `--cancel` and `--undo`".to_owned()
        }
        Role::Released => format!("{name} is released; found a new cluster to continue"),
        Role::Promoting if note.is_empty() => format!("{name} is being promoted"),
        Role::Promoting => format!("{name} is being promoted: {note}"),
        Role::Primary => format!("{name} is closed: {note}"),
        _ if let Some(sign) = sign_of_life(facts) => sign,
        Role::Unknown if has_recent_heartbeat => {
            format!("{name} has not answered in time, but was alive a moment ago; try again")
        }
        _ if cluster.paused && cluster.leave_report(primary.id).is_none() => {
            let cause = format!("{name} does not serve, and failover is paused;");
            return Advice::run("resume", facts.own_id, Request::Resume).with_cause(&cause);
        }
        _ => return why_no_appointment(facts).with_cause(&format!("{name} does not serve, and")),
    })
}

/// The advice for a primary that refuses clients, because too few standbys answer.
fn awaiting_standbys(facts: &Facts, name: &str) -> Advice {
    let cluster = &facts.cluster;
    let cause = match cluster.rule.standbys {
        0 => format!("{name} is closed until its standbys answer"),
        needed => format!("{name} is closed until {needed} of its standbys answer"),
    };
    // `wanted_voters` have the role of a voter. A remedy is needed only if one of them is gone, and
    // the rest are too few for a quorum.
    let mut wanted = cluster.wanted_voters.iter().map(|id| facts.status(*id));
    let gone = wanted.find(|it| !facts.takes_part(it.id) && !it.listens);
    let Some(ServerStatus { name, .. }) = gone else { return Advice::wait(cause) };
    if facts.has_standbys_for(cluster.primary) {
        return Advice::wait(cause);
    }
    let remedy = match &cluster.eras.operation {
        // A restored or upgraded database can be opened without standbys.
        Some(operation) if operation.stage == OperationStage::AwaitingQuorum => {
            remedies::continue_operation(facts, operation)
        }
        // No commit waits for a server with the role `copy`, an asynchronous standby.
        _ => Advice::run(
            &format!("role {name} copy"),
            facts.own_id,
            Request::Role { name, is_voter: false },
        ),
    };
    remedy.with_cause(&format!("{cause}; {IF_GONE}"))
}

/// Explains why the state machine has appointed no new primary. For example: "an appointment needs
/// the positions of 2 voters: n1 has not stated one, n2 has stated it, n3 is blank". To state a
/// position is to send the leave report.
fn why_no_appointment(facts: &Facts) -> Advice {
    let cluster = &facts.cluster;
    let if_alive = |id| {
        facts.servers.iter().find(|it| it.id == id && (it.role != Role::Unknown || it.listens))
    };
    let voters = &cluster.rule.voters;
    // A commit is on the primary and on `needed` standbys, so any `voters - needed` reports include
    // a server that has it. With 0, only the primary is sure to have all commits.
    let needed = cluster.rule.standbys;
    let describe = |id: &ServerId| {
        let what = match cluster.leave_report(*id).map(|left| left.fitness) {
            None => "has not stated one",
            Some(Fitness::Fit) => "has stated it",
            Some(Fitness::Unfit) => "has stated it, but is not fit",
            Some(Fitness::Blank) => "is blank",
        };
        let note =
            if_alive(*id).filter(|it| !it.note.is_empty()).map(|it| format!(" ({})", it.note));
        format!("{} {what}{}", facts.name(*id), note.unwrap_or_default())
    };
    let whose = match needed {
        // A take-over has chosen this primary, which is not appointed yet.
        0 if cluster.sites.replaced.is_some() => {
            "its own position, because it has the most WAL".to_owned()
        }
        0 => "its own position, because it has taken commits alone".to_owned(),
        _ => format!("the positions of {} voters", voters.len() - needed),
    };
    let is_changing =
        |it: &ServerStatus| it.eras.current.is_some_and(|era| era != cluster.eras.current.number);
    // A server that still changes to the cluster's database (era) may not be blank in that one.
    let may_count =
        |id: &ServerId| if_alive(*id).is_some_and(|it| !it.health.blank || is_changing(it));
    let are_enough = match needed {
        0 => may_count(&cluster.primary),
        _ => voters.iter().filter(|id| may_count(id)).count() >= voters.len() - needed,
    };
    // Waiting helps only if a report can still change: it is missing, or its sender may yet become
    // fit. A server with complete data is unfit only for a time, or until it is repaired.
    let can_improve = |id: ServerId| {
        let can_be_fit = if_alive(id).is_some_and(|it| it.health.complete || it.listens);
        cluster.leave_report(id).is_none_or(|left| left.fitness != Fitness::Fit && can_be_fit)
    };
    let can_appoint_later = are_enough && voters.iter().any(|id| may_count(id) && can_improve(*id));
    let advice = match can_appoint_later {
        true => Advice::wait("enough servers run, so wait, or see their notes"),
        false if cluster.sites.moving.is_some() || is_primary_site_silent(facts) => {
            remedy_unless_starting(facts, remedies::with_majority)
                .with_cause(&unfinished_move_text(facts))
        }
        false if facts.answering().count() == facts.servers.len() => {
            remedy_unless_starting(facts, remedies::with_majority).with_cause(ALL_RUN)
        }
        false => remedy_unless_starting(facts, remedies::with_majority).with_cause(IF_GONE),
    };
    let statements = Vec::from_iter(voters.iter().map(describe)).join(", ");
    advice.with_cause(&format!("an appointment needs {whose}: {statements};"))
}
