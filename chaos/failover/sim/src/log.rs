//! One host stands for the Raft log of all nodes. It applies the servers' commands with the real
//! failover state machine, which appoints the primary, and sends each new state to the servers.
//!
//! An epoch is one appointment. An era is one database of the cluster; a restore or a major upgrade
//! begins the next.

use std::rc::Rc;

use pgraft_failover::{
    Appointment, AppointmentReason, Cluster, Command, ForkReport, OperationKind, Refusal, ServerId,
    Statement, decide,
};
use pgraft_supervisor::keeper::JobId;

use crate::host::Process;
use crate::network::{LOG, MachineState, Message};
use crate::outcome::{Event, Property};
use crate::planted_bug::PlantedBug;
use crate::world::World;

/// A state that a server has missed is sent again after this time.
const REPEAT_MS: u64 = 250;
/// The longest time for which a late log holds back a command.
const DELAY_MS_MAX: u64 = 4_000;

#[derive(Default)]
pub(crate) struct Log {
    /// Commands, and the times at which they take effect.
    pending: Vec<(u64, Command)>,
    /// The index of the state that was last sent to all servers.
    announced_index: u64,
    announced_ms: u64,
    last_take_over: LastTakeOver,
}

/// In a take-over, survivors found a new Raft cluster, so pending commands are lost.
#[derive(Default, PartialEq, Eq)]
struct LastTakeOver {
    number: usize,
    id: u64,
}

impl Process for Log {
    fn tick(&mut self, world: &mut World, inbox: Vec<(ServerId, Message)>) {
        let now_ms = world.now_ms;
        let (number, id) = world.generation_rank();
        let last_take_over = LastTakeOver { number, id };
        if self.last_take_over != last_take_over {
            self.last_take_over = last_take_over;
            self.pending.clear();
        }
        for (from, message) in inbox {
            if !world.reaches_log(from) {
                continue;
            }
            match message {
                Message::Command(command) => {
                    let delay_ms = if world.is_log_late { world.draw(0..=DELAY_MS_MAX) } else { 0 };
                    self.pending.push((now_ms + delay_ms, command));
                }
                Message::Read(job) => send_state(world, from, Some(job)),
                other => unreachable!("{other:?} is for a server"),
            }
        }
        for (_, command) in self.pending.extract_if(.., |(due_ms, _)| *due_ms <= now_ms) {
            apply(world, command);
        }
        if self.announced_index < world.machine.index || self.announced_ms + REPEAT_MS <= now_ms {
            self.announced_index = world.machine.index;
            self.announced_ms = now_ms;
            world.ids().for_each(|to| send_state(world, to, None));
        }
    }
}

fn send_state(world: &mut World, to: ServerId, job: Option<JobId>) {
    if world.reaches_log(to) {
        world.mail.send(LOG, to, Message::State { state: world.machine.clone(), job });
    }
}

/// Lets a command take effect now.
pub(crate) fn apply(world: &mut World, command: Command) {
    let before = world.machine.cluster.clone();
    // PostgreSQL's settings are kept beside the `Cluster`, and an `Order` changes them.
    let mut settings = world.machine.settings.clone();
    if let Command::Order(order) = &command {
        // This log sends no answers, so nobody learns of a refusal.
        let _refused = settings.apply(order);
    }
    if let (Command::Forks(report), Some(cluster)) = (&command, &before) {
        record_forks(world, cluster, report);
    }
    match decide_with_bug(world.bug, before.as_deref().cloned(), command.clone()) {
        Ok(after) if before.as_deref() == Some(&after) && settings == world.machine.settings => {}
        Ok(after) => {
            world.trace(format_args!("the log applies {command:?}"));
            world.note_appointment(&command, &after);
            if let Some(before) = before {
                if after.eras.current.number != before.eras.current.number {
                    on_era_change(world, &before, &after);
                }
                count_changes(world, &before, &after);
                if before.epoch != after.epoch {
                    settings.on_appointment(before.primary, after.primary);
                }
            }
            // In a trial, one server tries new settings before the others get them.
            if world.machine.settings.is_trial_running() && !settings.is_trial_running() {
                world.count(if settings.failure.is_some() {
                    Event::TakenBack
                } else {
                    Event::Accepted
                });
            }
            world.machine = MachineState {
                settings,
                index: world.machine.index + 1,
                cluster: Some(Rc::new(after)),
            };
        }
        Err(Refusal::Stale { .. }) => world.count(Event::StaleStatement),
        Err(refusal) => world.trace(format_args!("the log refuses {command:?}: {refusal}")),
    }
}

/// Stores a server's report of where each timeline has forked, beside the `Cluster`.
fn record_forks(world: &mut World, cluster: &Cluster, report: &ForkReport) {
    for &(timeline, parent_end) in &report.forks {
        let fork = world.forks.entry((report.era, timeline)).or_default();
        fork.claim(cluster, report.from, (timeline, parent_end));
    }
}

fn on_era_change(world: &mut World, before: &Cluster, after: &Cluster) {
    world.change_era(before, after);
    let is_new = after.eras.current.number > before.eras.current.number;
    world.count(if is_new { Event::NewEra } else { Event::Undo });
    check_slow_restore_is_kept(world, before, after);
    let is_upgrade = after.eras.current.major > before.eras.current.major;
    let reason = if !is_new {
        AppointmentReason::Undo
    } else if is_upgrade {
        AppointmentReason::Upgrade
    } else {
        AppointmentReason::Restore
    };
    world.era_appointments.push(Appointment { reason, ..Appointment::default() });
}

/// A successful restore is still under way when its era begins. So a change of the era that also
/// ends the restore gives it up. A long replay (`is_slow`) is no reason for that.
fn check_slow_restore_is_kept(world: &mut World, before: &Cluster, after: &Cluster) {
    let Some(operation) = &before.eras.operation else { return };
    let is_restore = matches!(operation.kind, OperationKind::Restore { .. });
    let is_given_up = after.eras.operation.is_none();
    if is_restore && is_given_up && is_only_slow(world, operation.server) {
        world.violate(Property::GoalHolds, "a restore is given up during its replay");
    }
}

fn is_only_slow(world: &World, id: ServerId) -> bool {
    let server = world.server(id);
    let is_healthy = world.runs(id) && server.status.running && !server.status.health.failing;
    is_healthy && !world.has_faults && server.is_slow
}

/// Counts switchovers, ordinary failovers (`Event::Takeover`) and changes of the commit quorum.
fn count_changes(world: &mut World, before: &Cluster, after: &Cluster) {
    if after.epoch > before.epoch {
        world.trace(format_args!("server {} is appointed in epoch {}", after.primary, after.epoch));
        if before.successor == Some(after.primary) {
            world.count(Event::Switchover);
        } else if before.primary != after.primary {
            world.count(Event::Takeover);
        }
    }
    if after.rule != before.rule {
        world.count(Event::RuleChange);
        // `standbys` is the number of standbys that must confirm a commit.
        if after.rule.voters.len() == 2 && after.rule.standbys == 0 {
            world.count(Event::Alone);
        }
    }
}

/// Runs the real machine. A planted bug falsifies its input.
fn decide_with_bug(
    bug: Option<PlantedBug>,
    mut before: Option<Cluster>,
    mut command: Command,
) -> Result<Cluster, Refusal> {
    let mut extra_standbys = 0;
    if let (Command::State { from, ticket, statement }, Some(cluster)) = (&mut command, &mut before)
    {
        match (bug, statement) {
            // A ticket makes a server's statement valid only once. The bug renews a used one.
            (Some(PlantedBug::TicketIgnored), _) => ticket.number = cluster.ticket(*from).number,
            // If each commit seems to be on one more standby, the machine appoints after one voter
            // fewer has left the old primary.
            (Some(PlantedBug::TooFewLeft), Statement::Leave(_)) => extra_standbys = 1,
            _ => {}
        }
        cluster.rule.standbys += extra_standbys;
    }
    let mut after = decide(before, command)?;
    after.rule.standbys -= extra_standbys;
    Ok(after)
}
