//! Duties of the leader that no client requests: it performs the effects that machines have
//! requested, tells `kv` that a term has begun, wakes machines, runs migrations, promotes learners
//! that have caught up, and writes digests to the log.
//!
//! Every duty is a normal proposal, and a later leader proposes it again if it is still necessary.
//! So a duty is not lost when the leader fails.

use bytes::Bytes;
use pgraft_host::{Change, Command, Effect, MACHINES, Rejection};
use pgraft_membership::{ConfRequest, ConfRequestKind, Member, Role};
use pgraft_replica::limits::PROMOTE_LAG_ENTRIES_MAX;
use pgraft_replica::{
    ConfChange, ConfChangeKind, Index, Input, NodeId, Proposal, Refusal, Term, Ticket, View,
};

use super::{Driver, Lifecycle, Waiter};
use crate::machines::{KV, MEMBERSHIP, NODE, new_term};
use crate::state::ApplierReport;

/// Error code that tells a machine that its effect cannot be performed.
const IMPOSSIBLE: u32 = 1;
/// Log entries between two digest checks.
const DIGEST_EVERY_ENTRIES: u64 = 4096;

/// A proposal that the leader should make now.
#[derive(Clone, Debug, PartialEq)]
enum Duty {
    /// Commands for the log.
    Propose(Vec<Command>),
    /// Commands that machines have sent. Each gets a log entry, and so a random seed, of its own:
    /// such a command has no session by which its receiver could tell it from an equal one.
    Deliver(Vec<Command>),
    /// A configuration change that the membership machine has requested.
    Reconfigure(ConfChange),
}

/// Number of kinds of duties.
const KINDS: usize = 6;

/// Remembers which duties were proposed last.
#[derive(Debug, Default)]
pub(super) struct Duties {
    /// The duty that is in progress.
    pub(super) in_flight: Option<Ticket>,
    /// The learners that only a client may promote; `None` until they were read.
    pub(super) held: Option<Vec<u64>>,
    last_digest: Index,
    last_kind: usize,
    /// The last check for duties was skipped, because one was in progress.
    is_check_due: bool,
    /// The last term whose beginning `kv` does not have to be told any more.
    begun: Term,
}

impl Duties {
    /// Returns the next duty, if there is one. Call it only while no other duty is in progress.
    fn next(
        &mut self,
        view: &View,
        members: &[Member],
        report: &ApplierReport,
        now_ms: u64,
    ) -> Option<Duty> {
        if report.term == view.term
            && std::mem::replace(&mut self.begun, view.term) != view.term
            && report.wakes.iter().any(|(machine, _)| machine == KV)
        {
            return Some(begin_term(view.term));
        }
        // The kinds take turns: a machine can ask for wake-ups without end, and a configuration
        // change may be refused for a long time.
        (1..=KINDS).find_map(|step| {
            let kind = (self.last_kind + step) % KINDS;
            let duty = match kind {
                0 => report.outbox.iter().find_map(|(_, effect)| conf_change(effect)),
                1 => wake(report, now_ms),
                2 => migration(report).map(|step| Duty::Propose(vec![step])),
                3 => deliver_commands(report, now_ms),
                4 => promotion(view, members, self.held.as_deref().unwrap_or_default()),
                _ => self.digest(report),
            }?;
            self.last_kind = kind;
            Some(duty)
        })
    }

    /// A refused duty may have been the beginning of the term, which is harmless to repeat.
    pub(super) fn on_refused(&mut self, why: &Refusal) {
        if *why == Refusal::Busy {
            self.begun = Term::default();
        }
    }

    fn digest(&mut self, report: &ApplierReport) -> Option<Duty> {
        let (index, digests) = &report.digests;
        if *index == Index::ZERO || self.last_digest.distance_to(*index) < DIGEST_EVERY_ENTRIES {
            return None;
        }
        self.last_digest = *index;
        let digests = digests.clone();
        Some(Duty::Propose(vec![Command::Digest { index: *index, digests }]))
    }
}

impl Driver {
    /// Proposes the next duty, if this node is the leader and no other duty is in progress.
    pub(super) fn do_duties(&mut self) {
        self.duties.is_check_due = self.duties.in_flight.is_some();
        if !self.may_begin_duty() {
            return;
        }
        if self.duties.held.is_none() {
            let learners = self.parts.members.iter().filter(|member| member.role == Role::Learner);
            if !self.duties.held.insert(learners.map(|member| member.id).collect()).is_empty() {
                self.read_member_list();
            }
        }
        let view = self.parts.replica.view();
        let now_ms = self.log_now_ms();
        let duty = self.duties.next(&view, &self.parts.members, &self.parts.report, now_ms);
        let Some(duty) = duty else { return };
        match duty {
            Duty::Propose(commands) => {
                // `in_flight` refers to the last command, so the next duty waits until all
                // commands are done.
                commands.iter().for_each(|command| self.propose_duty(command));
            }
            Duty::Deliver(commands) => {
                for command in commands {
                    let ticket = self.begin_duty();
                    self.step(Input::Propose(vec![Proposal { ticket, command: command.encode() }]));
                    // No command may overtake one that was refused.
                    if self.duties.in_flight.is_none() {
                        break;
                    }
                }
            }
            Duty::Reconfigure(change) => {
                // A voter that never answers could leave the cluster without a majority.
                if let Some(id) = unready_voter(&view, &change) {
                    return self.give_up_change(&format!("node {id} has not caught up yet"));
                }
                let ticket = self.begin_duty();
                self.step(Input::ProposeConf { ticket, change });
            }
        }
    }

    /// Proposes the next step of a migration as soon as the last one is applied, because the
    /// machine refuses requests until the end. The other duties keep their turns.
    pub(super) fn continue_migration(&mut self) {
        let Some(step) = migration(&self.parts.report) else { return };
        if self.duties.is_check_due {
            self.do_duties();
        } else if self.may_begin_duty() {
            self.propose_duty(&step);
        }
    }

    fn may_begin_duty(&self) -> bool {
        self.leads() && self.duties.in_flight.is_none() && self.lifecycle == Lifecycle::Running
    }

    fn begin_duty(&mut self) -> Ticket {
        let ticket = self.wait(Waiter::Duty);
        self.duties.in_flight = Some(ticket);
        ticket
    }

    fn propose_duty(&mut self, command: &Command) {
        let ticket = self.begin_duty();
        self.proposals.push(Proposal { ticket, command: command.encode() });
    }

    pub(super) fn on_duty_done(&mut self, ticket: Ticket) {
        if self.duties.in_flight == Some(ticket) {
            self.duties.in_flight = None;
        }
    }

    /// Tells the membership machine that its configuration change can never be carried out, so that
    /// it can accept another one.
    pub(super) fn give_up_change(&mut self, why: &str) {
        if let Some(command) = impossible(&self.parts.report, why) {
            tracing::warn!(why, "a change of the members was given up");
            self.propose_duty(&command);
        }
    }
}

fn begin_term(term: Term) -> Duty {
    Duty::Propose(new_term::commands(term).map(|command| system_command(KV, command)).into())
}

fn migration(report: &ApplierReport) -> Option<Command> {
    let (machine, step) = report.next_migration.clone()?;
    let change = Change::Migrate { machine, step };
    Some(system_command(MACHINES, change.encode()))
}

/// Delivers the commands that machines send to other machines.
fn deliver_commands(report: &ApplierReport, now_ms: u64) -> Option<Duty> {
    let commands =
        report.outbox.iter().filter(|(from_ms, effect)| effect.is_command() && *from_ms <= now_ms);
    let perform = |(_, effect): &(u64, Effect)| {
        let (machine, id) = (effect.machine_name.clone(), effect.id);
        match report.refusals.get(&(effect.machine, id)).cloned() {
            Some(rejection) => Command::EffectDone { machine, id, outcome: Err(rejection) },
            None => Command::Perform { machine, id },
        }
    };
    let perform: Vec<Command> = commands.map(perform).collect();
    (!perform.is_empty()).then_some(Duty::Deliver(perform))
}

/// Wakes the machines whose requested time has come. `now_ms` is the timestamp of an entry created
/// now.
fn wake(report: &ApplierReport, now_ms: u64) -> Option<Duty> {
    let due = report.wakes.iter().filter(|(_, at_ms)| *at_ms <= now_ms);
    let wake = |(machine, _): &(String, u64)| Command::Wake { machine: machine.clone() };
    let wake: Vec<Command> = due.map(wake).collect();
    (!wake.is_empty()).then_some(Duty::Propose(wake))
}

/// The command that tells the membership machine that its configuration change can never be carried
/// out.
fn impossible(report: &ApplierReport, why: &str) -> Option<Command> {
    let mut effects = report.outbox.iter().map(|(_, effect)| effect);
    let effect = effects.find(|effect| conf_change(effect).is_some())?;
    let rejection = Rejection { code: IMPOSSIBLE, message: why.to_owned() };
    let (machine, id) = (effect.machine_name.clone(), effect.id);
    Some(Command::EffectDone { machine, id, outcome: Err(rejection) })
}

/// The configuration change that an effect requests. Its context contains the machine and the
/// effect's id, so that the result can be reported to the machine.
fn conf_change(effect: &Effect) -> Option<Duty> {
    if effect.kind != "conf-change" {
        return None;
    }
    let request = ConfRequest::decode(&effect.payload).ok()?;
    let change = |(kind, id): &(ConfRequestKind, u64)| {
        let kind = match kind {
            ConfRequestKind::AddVoter => ConfChangeKind::AddVoter,
            ConfRequestKind::AddLearner => ConfChangeKind::AddLearner,
            ConfRequestKind::Remove => ConfChangeKind::Remove,
        };
        Some((kind, NodeId::new(*id)?))
    };
    let changes = request.changes.iter().map(change).collect::<Option<Vec<_>>>()?;
    let mut context = effect.machine.to_le_bytes().to_vec();
    context.extend_from_slice(&effect.id.to_le_bytes());
    Some(Duty::Reconfigure(ConfChange { changes, context: context.into() }))
}

/// Promotes a learner that has caught up.
fn promotion(view: &View, members: &[Member], held: &[u64]) -> Option<Duty> {
    let mut learners = members.iter().filter(|member| member.role == Role::Learner);
    let learner =
        learners.find(|member| is_ready(view, member.id) && !held.contains(&member.id))?;
    let promote = pgraft_membership::Command::Promote { id: learner.id };
    Some(Duty::Propose(vec![system_command(MEMBERSHIP, promote.encode())]))
}

/// The first node that `change` would make a voter although it has not caught up.
fn unready_voter(view: &View, change: &ConfChange) -> Option<NodeId> {
    let voters = change.changes.iter().filter(|(kind, _)| *kind == ConfChangeKind::AddVoter);
    voters.map(|(_, id)| *id).find(|id| !is_ready(view, id.get()))
}

/// Whether a node is connected and has almost all of the log.
fn is_ready(view: &View, id: u64) -> bool {
    let peer = view.peers.iter().find(|peer| peer.id.get() == id);
    peer.is_some_and(|peer| {
        peer.active
            && peer.pending_snapshot.is_none()
            && peer.match_index > Index::ZERO
            && peer.match_index.distance_to(view.last_index) <= PROMOTE_LAG_ENTRIES_MAX
    })
}

/// A command from the node itself, not from a client.
fn system_command(machine: &str, payload: impl Into<Bytes>) -> Command {
    Command::Machine {
        machine: machine.to_owned(),
        principal: NODE.to_owned(),
        session: 0,
        seq: 0,
        acked_below: 0,
        payload: payload.into(),
    }
}

#[cfg(test)]
mod tests {
    use pgraft_replica::{PeerState, PeerView};

    use super::*;

    fn view() -> View {
        let id = NodeId::new(1).unwrap();
        View {
            id,
            role: pgraft_replica::Role::Leader,
            term: Term(1),
            leader: Some(id),
            committed: Index::ZERO,
            applied: Index::ZERO,
            last_index: Index::ZERO,
            first_index: Index(1),
            voters: [id].into(),
            learners: [].into(),
            peers: Vec::new(),
            joint: false,
            installing: false,
            transferring: false,
            elections_started: 0,
            messages_sent: 0,
            heartbeats_sent: 0,
            messages_dropped: 0,
            last_dropped: None,
        }
    }

    #[test]
    fn a_machine_that_always_wants_to_be_woken_delays_nothing() {
        let wakes = vec![("busy".to_owned(), 1), ("other".to_owned(), 5), ("later".to_owned(), 9)];
        let next_migration = Some(("old".to_owned(), 0));
        let report = ApplierReport { wakes, next_migration, ..ApplierReport::default() };
        let mut duties = Duties::default();
        let mut next = || duties.next(&view(), &[], &report, 5).unwrap();
        let wake = |machine: &str| Command::Wake { machine: machine.to_owned() };
        let woken = Duty::Propose(vec![wake("busy"), wake("other")]);
        assert_eq!(next(), woken);
        assert_ne!(next(), woken, "the migration has its turn");
        assert_eq!(next(), woken);
    }

    #[test]
    fn kv_is_told_of_a_new_term_once_if_it_has_leases() {
        let mut report = ApplierReport { wakes: vec![(KV.to_owned(), 9)], ..Default::default() };
        let mut duties = Duties::default();
        assert_eq!(duties.next(&view(), &[], &report, 5), None, "earlier entries are not applied");
        report.term = Term(1);
        assert_eq!(duties.next(&view(), &[], &report, 5), Some(begin_term(Term(1))));
        assert_eq!(duties.next(&view(), &[], &report, 5), None);
        duties.on_refused(&Refusal::Busy);
        assert_eq!(duties.next(&view(), &[], &report, 5), Some(begin_term(Term(1))));
        report.wakes.clear();
        assert_eq!(Duties::default().next(&view(), &[], &report, 5), None);
    }

    #[test]
    fn only_a_node_that_has_caught_up_becomes_a_voter() {
        let id = NodeId::new(2).unwrap();
        let changes = vec![(ConfChangeKind::AddVoter, id)];
        let change = ConfChange { changes, context: Bytes::new() };
        let mut view = view();
        view.last_index = Index(9);
        assert_eq!(unready_voter(&view, &change), Some(id));
        view.peers = vec![PeerView {
            id,
            match_index: Index::ZERO,
            next_index: Index(1),
            state: PeerState::Probe,
            active: true,
            pending_snapshot: None,
        }];
        assert_eq!(unready_voter(&view, &change), Some(id), "it has never started");
        view.peers[0].match_index = Index(9);
        assert_eq!(unready_voter(&view, &change), None);
    }
}
