//! Decides whether an operator's command has reached its [`Goal`]. After the command's steps, the
//! caller repeatedly gathers the status of all servers, and calls [`GoalWatch::check`]. Only these
//! facts count, and never the reply to a step.
//!
//! An *operation* is a restore, a major upgrade or an undo, and an *era* is the database that
//! results from it. A server is *replaced* if the survivors of a disaster have formed a new Raft
//! cluster (a *take-over*), which it has not joined.

use std::collections::BTreeSet;

use pgraft_failover::ServerId;
use pgraft_run_types::delay;
use pgraft_run_types::eras::CommandProgress;
use pgraft_run_types::status::{Role, ServerStatus};

use super::advice::advice;
use super::arrival;
use super::facts::{Facts, failure_reason};
use super::goal::{Goal, RESULT_MS, SITE_MS};
use super::successors::{successor, switchover_obstacle};
use crate::votes;

/// How long `rejoin` waits for a server's first sign of life.
const UNHEARD_MS: u64 = SITE_MS / 10;
/// With this count of earlier failures, [`failure_reason`] quotes only the note in the status.
const IGNORE_FAILURES: u64 = u64::MAX;

enum GoalState {
    Reached(String),
    /// The command waits. If the time runs out, it fails with this text.
    Pending(String),
    /// The main effect is reached, and the command waits for the rest. If the time runs out, it
    /// succeeds with this text, which names what remains.
    Incomplete(String),
    Failed(String),
}

/// The wait for one goal.
#[derive(Clone, Debug)]
pub struct GoalWatch {
    goal: Goal,
    /// The age of the wait when a switchover, a base backup or a rewind was last seen. The time
    /// limit counts from then.
    busy_ms: u64,
    /// The servers that have shown a sign of life.
    heard: BTreeSet<ServerId>,
}

impl GoalWatch {
    /// Begins the wait.
    pub fn new(goal: Goal) -> GoalWatch {
        GoalWatch { goal, busy_ms: 0, heard: BTreeSet::new() }
    }

    /// Judges the facts at this age of the wait. They must be newer than the last step.
    pub fn check(&mut self, facts: &Facts, age_ms: u64) -> CommandProgress {
        let cluster = &facts.cluster;
        let resyncs = |it: &ServerStatus| {
            matches!(it.role, Role::Copying | Role::Rewinding) && !it.health.failing
        };
        if facts.primary().is_some()
            && (cluster.successor.is_some() || facts.servers.iter().any(resyncs))
        {
            self.busy_ms = age_ms;
        }
        // A silent server has the role `Unknown`. If it `listens`, it has accepted the connection.
        let alive = facts.servers.iter().filter(|it| it.role != Role::Unknown || it.listens);
        self.heard.extend(alive.map(|it| it.id));
        let state = match self.goal {
            Goal::StepsDone => return CommandProgress::default(),
            Goal::TakenOver(id) => taken_over(facts, id),
            // A replaced server sees only the old cluster, so it can observe no other goal.
            _ if facts.status(facts.own_id).membership.replaced => {
                GoalState::Failed(facts.status(facts.own_id).note)
            }
            Goal::Restored(operation) | Goal::Finished(operation) | Goal::Era { operation, .. }
                if operation != cluster.eras.last_operation =>
            {
                GoalState::Failed("another command has replaced this operation".to_owned())
            }
            Goal::Restored(era) => return arrival::progress(facts, era),
            Goal::Era { era, .. } => return arrival::progress_with_step(facts, era),
            Goal::Finished(_) => return arrival::finish_progress(facts),
            Goal::OperationIdle => return arrival::progress(facts, cluster.eras.current.number),
            Goal::Serves(id) => serves_as_primary(facts, id),
            Goal::HandedOver(id) if id == cluster.primary => {
                let why =
                    successor(facts, None).ok().and_then(|it| switchover_obstacle(facts, it.id));
                let why = why.unwrap_or_else(|| "try again".to_owned());
                GoalState::Pending(format!("{} has not handed over; {why}", facts.name(id)))
            }
            Goal::HandedOver(_) => primary_serves(facts),
            Goal::Site(ref site) => at_site(facts, site),
            Goal::Rejoined(ref ids) => self.rejoined(facts, ids, age_ms),
            Goal::NoVoter(id) => no_voter(facts, id),
            Goal::Removed(id) if !facts.has_leader || facts.nodes.iter().any(|it| it.id == id) => {
                GoalState::Pending(format!(
                    "the node of {} is still a member; keep it running, and see \
                     `pgraft member list`",
                    facts.name(id)
                ))
            }
            Goal::Removed(id) => GoalState::Reached(format!("{} is removed", facts.name(id))),
            Goal::Delayed(id, ms) => delayed(facts, id, ms),
        };
        let (text, is_running, has_failed) = match state {
            GoalState::Reached(text) => (text, false, false),
            GoalState::Incomplete(text) => (text, age_ms < SITE_MS, false),
            GoalState::Pending(text) if age_ms < self.busy_ms + RESULT_MS => (text, true, false),
            GoalState::Pending(text) | GoalState::Failed(text) => (text, false, true),
        };
        let is_about_primary = matches!(self.goal, Goal::TakenOver(_) | Goal::Site(_));
        let name = is_about_primary.then(|| facts.name(cluster.primary));
        let failure = has_failed.then(|| text.clone());
        CommandProgress {
            number: cluster.eras.last_operation,
            lines: vec![text],
            step: None,
            is_running,
            failure,
            name,
        }
    }

    /// The goal is reached when each of these servers has caught up, or seems to be down.
    fn rejoined(&self, facts: &Facts, ids: &BTreeSet<ServerId>, age_ms: u64) -> GoalState {
        let mut servers = facts.servers.iter().filter(|it| ids.contains(&it.id));
        let is_back = |it: &ServerStatus| it.works() && !it.is_behind(&facts.servers);
        let line = |it: &ServerStatus| match it.role {
            _ if is_back(it) => format!("{} is back, and has caught up", it.name),
            Role::Unknown => format!("{} joins as soon as it is reached", it.name),
            _ if it.note.is_empty() => format!("{} is admitted, and goes on joining", it.name),
            _ => format!("{} is admitted, and goes on joining: {}", it.name, it.note),
        };
        let text = Vec::from_iter(servers.clone().map(line)).join("\n");
        // A server does not answer while it starts again, so it counts as down only if it has not
        // been heard at all for a while.
        let is_gone = |it: &ServerStatus| !self.heard.contains(&it.id) && age_ms > UNHEARD_MS;
        match servers.all(|it| is_back(it) || is_gone(it)) {
            true => GoalState::Reached(text),
            false => GoalState::Incomplete(text),
        }
    }
}

/// The goal is reached when the appointed primary takes commits.
fn primary_serves(facts: &Facts) -> GoalState {
    let name = facts.name(facts.cluster.primary);
    if arrival::settled_primary(facts).is_some() {
        return GoalState::Reached(format!("{name} is the primary"));
    }
    let why = advice(facts).map_or_else(
        || failure_reason(&facts.status(facts.cluster.primary), IGNORE_FAILURES),
        |it| it.text,
    );
    GoalState::Pending(format!("{name} is chosen, but takes no commits yet; {why}"))
}

/// The goal is reached when this server is the primary, and takes commits.
fn serves_as_primary(facts: &Facts, id: ServerId) -> GoalState {
    let cluster = &facts.cluster;
    let it = facts.status(id);
    let name = &it.name;
    let primary = facts.name(cluster.primary);
    let why =
        switchover_obstacle(facts, id).unwrap_or_else(|| failure_reason(&it, it.health.failures));
    if cluster.primary == id {
        primary_serves(facts)
    } else if cluster.successor == Some(id) {
        GoalState::Pending(format!("{name} has not taken over yet; {why}"))
    } else {
        GoalState::Failed(format!("{name} has not taken over; {primary} is the primary; {why}"))
    }
}

/// The goal is reached when this server has joined the take-over `id`, and a primary serves.
fn taken_over(facts: &Facts, id: u64) -> GoalState {
    let own = facts.status(facts.own_id);
    match facts.cluster.sites.generation.take_overs.iter().any(|it| it.id == id) {
        true if !own.membership.replaced => primary_serves(facts),
        _ => GoalState::Pending(advice(facts).map_or(own.note, |it| it.text)),
    }
}

/// The goal is reached when the primary, the voters and the Raft votes are at this site, and the
/// connection pools have resumed.
fn at_site(facts: &Facts, site: &str) -> GoalState {
    let cluster = &facts.cluster;
    let name = facts.name(facts.cluster.primary);
    if cluster.site_of(cluster.primary) != site {
        return GoalState::Failed(format!("a failover has ended the move; {name} is the primary"));
    } else if facts.serving_primary().is_none() {
        return primary_serves(facts);
    }
    let voters = facts.names(cluster.rule.voters.iter().copied());
    let mut text = format!("{name} at site {site} is the primary\nvoters: {voters}");
    let failed = facts.answering().filter(|it| it.pool.waits || it.pool.failure.is_some());
    let failed = facts.names(failed.map(|it| it.id));
    if !failed.is_empty() {
        text += &format!("\nswitchover_command has not succeeded on {failed}; see the logs");
    }
    let voting = BTreeSet::from_iter(facts.nodes.iter().filter(|it| it.has_vote).map(|it| it.id));
    let have_votes_moved = !voting.is_empty() && voting == votes::wanted(cluster, &facts.nodes);
    // `rule.voters` count for commits now, and `wanted_voters` are about to.
    let mut all_voters = cluster.rule.voters.iter().chain(&cluster.wanted_voters);
    let has_remote_voter = all_voters.any(|id| cluster.is_at_other_site(*id));
    if has_remote_voter || !have_votes_moved {
        return GoalState::Incomplete(format!(
            "{text}\nthe other site still has votes; they move when all servers at site {site} run"
        ));
    }
    if facts.answering().any(|it| it.pool.waits) {
        GoalState::Incomplete(text)
    } else {
        GoalState::Reached(text)
    }
}

/// The goal is reached when this server no longer counts for commits.
fn no_voter(facts: &Facts, id: ServerId) -> GoalState {
    let name = facts.name(id);
    if facts.cluster.primary == id {
        return GoalState::Failed(format!("{name} has become the primary; run this command again"));
    } else if !facts.cluster.rule.voters.contains(&id) {
        return GoalState::Reached(format!("{name} is a copy"));
    }
    GoalState::Pending(format!(
        "{name} is not removed: it counts for commits until a majority of the other voters has \
         all of them; start these and run this command again, or keep it with `pgraft failover \
         role {name} voter`"
    ))
}

/// The goal is reached when this server replays with a delay of `ms`.
fn delayed(facts: &Facts, id: ServerId, ms: u64) -> GoalState {
    let server @ ServerStatus { name, .. } = &facts.status(id);
    // `replayed_us` is the time of the last replayed commit, and 0 until the server knows it.
    if ms == 0 && server.delay.is_none() {
        return GoalState::Reached(format!("{name} is a copy without a delay"));
    } else if server.open && server.delay.is_some_and(|it| it.ms == ms && it.replayed_us > 0) {
        return GoalState::Reached(format!(
            "{name} is a copy with a delay of {}",
            delay::delay_text(ms)
        ));
    }
    let why = match facts.cluster.rule.voters.contains(&id) {
        true => "it stays a voter until enough other voters are near".to_owned(),
        false => failure_reason(server, server.health.failures),
    };
    GoalState::Pending(format!("the delay is registered, but {name} is not ready: {why}"))
}
