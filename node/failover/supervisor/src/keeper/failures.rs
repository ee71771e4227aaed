//! Records a server's failures for the log, the status, and the operator's commands that wait for a
//! result. After a failed job (one step of the work on PostgreSQL or its files), it stops
//! PostgreSQL, and begins again with exponential backoff. Failures of background work are only
//! logged and shown.

use std::collections::BTreeMap;

use pgraft_failover::{Command, SettingsCommand, TaskResult};

use super::job::{Job, StopMode};
use super::persistent_state::PendingRequest;
use super::{Keeper, Timestamped};

/// The longest pause between two attempts. An attempt that lasts longer resets the backoff.
const BACKOFF_MS_MAX: u64 = 5_000;
/// The pause is this time, doubled for each earlier failure in a row.
const BACKOFF_BASE_MS: u64 = 125;
const DOUBLINGS_MAX: u32 = 8;
/// A requested restart is given up after this many failures. Its last start has the old settings.
const ATTEMPTS_MAX: u32 = 3;
/// How long the status shows a failure of work that is not repeated.
const SHOWN_MS: u64 = 15_000;
/// The name of the step from the start of PostgreSQL to the end of its first replay.
pub(super) const START_STEP: &str = "the start";

#[derive(Debug)]
struct FailedStep {
    step: &'static str,
    text: String,
}

#[derive(Debug, Default)]
pub(super) struct Failures {
    /// The first and the last failure whose steps have not succeeded since.
    unresolved: Vec<FailedStep>,
    /// The last failure of each kind of background work.
    background: BTreeMap<&'static str, Timestamped<String>>,
    /// The number of failed steps in this process.
    pub(super) count: u64,
    /// The message of the last failed step.
    pub(super) last: String,
    /// The number of attempts in a row that have ended early.
    in_a_row: u32,
    /// When the last attempt was due to begin.
    began_ms: u64,
    /// The number of failures since PostgreSQL last started.
    pub(super) since_start: u32,
    /// The number of failures since this server last caught up or began to take commits.
    since_work: u32,
}

impl Failures {
    /// The messages that the status shows now.
    pub(super) fn texts(&self, now_ms: u64) -> impl Iterator<Item = &str> {
        let background = self.background.values().filter(move |it| now_ms < it.at_ms + SHOWN_MS);
        self.unresolved.iter().map(|it| &*it.text).chain(background.map(|it| &*it.value))
    }

    pub(super) fn resolve(&mut self, step: &str) {
        self.unresolved.retain(|failed| failed.step != step);
    }

    /// Forgets all failures, because the server now works in its role.
    pub(super) fn resolve_all(&mut self) {
        self.since_work = 0;
        self.unresolved.clear();
        self.forget_background_work();
    }

    /// Called when a role or a process has ended. A failure that lasts is reported again.
    pub(super) fn forget_background_work(&mut self) {
        self.background.clear();
    }
}

impl Keeper {
    /// Logs a failure unless it is known, and shows it until its step succeeds.
    pub(super) fn record_failure(&mut self, step: &'static str, why: &str) {
        let text = format!("{step} has failed: {why}");
        let unresolved = &mut self.failures.unresolved;
        if !unresolved.iter().any(|known| known.text == text) {
            unresolved.retain(|failed| failed.step != step);
            // The oldest failure stays, and the new one replaces the last.
            unresolved.truncate(1);
            unresolved.push(FailedStep { step, text: text.clone() });
            self.log_warning(text.clone());
        }
        self.failures.count += 1;
        self.failures.last = text;
    }

    /// Records the result of background work. A repeated failure is logged only once.
    pub(super) fn on_work_result(&mut self, work: &'static str, result: Result<(), String>) {
        let before = self.failures.background.remove(work);
        let Err(why) = result else { return };
        let text = format!("{work} has failed: {why}");
        if before.is_none_or(|known| known.value != text) {
            self.log_warning(text.clone());
        }
        self.failures.background.insert(work, self.timestamped(text));
    }

    /// Gives up all present work, and begins anew after a pause.
    pub(super) fn fail_and_start_again(&mut self, step: &'static str, why: &str) -> Job {
        self.record_failure(step, why);
        self.rollout.on_failed_run(&format!("PostgreSQL does not start: {why}"));
        // A failure ends a `release`, whereas a `reinit` stays pending.
        if self.persistent.latest.pending_request == Some(PendingRequest::Release) {
            self.persistent.latest.pending_request = None;
        }
        // If this was a planned restart of the primary, its standbys may now fail over.
        self.tenure.keeps_standbys_waiting = false;
        self.failures.since_start += 1;
        self.failures.since_work += 1;
        if self.failures.since_work >= ATTEMPTS_MAX {
            self.give_up_restart(&self.failures.last.clone());
        }
        // A server that cannot start need not be idle before it begins a pending `reinit`.
        // But a rewind or base backup that is under way (`resync.kind`) is not interrupted.
        self.resync.reinit_may_interrupt = self.resync.kind.is_none();
        self.start_again_after_backoff()
    }

    /// Stops PostgreSQL, and schedules the first job of the next attempt after the backoff.
    pub(super) fn start_again_after_backoff(&mut self) -> Job {
        self.start_again(StopMode::Fast);
        let Failures { in_a_row, began_ms, .. } = &mut self.failures;
        if self.now_ms > *began_ms + BACKOFF_MS_MAX {
            *in_a_row = 0;
        }
        let pause_ms =
            if *in_a_row == 0 { 0 } else { BACKOFF_BASE_MS << (*in_a_row).min(DOUBLINGS_MAX) };
        *in_a_row += 1;
        *began_ms = self.now_ms + pause_ms.min(BACKOFF_MS_MAX);
        self.jobs.due_ms = *began_ms;
        Job::InspectPgdata
    }

    /// If the failover state machine has asked this server to restart or to try new settings,
    /// reports that this task has failed. The operator's command then stops waiting.
    pub(super) fn give_up_restart(&mut self, why: &str) {
        let task_server = self.settings.task.as_ref().map(|task| task.server);
        if let Some(server) = task_server.filter(|server| Some(*server) == self.id) {
            let verdict = TaskResult::Bad(format!("on {}, {why}", self.setup.name));
            let command =
                SettingsCommand::Finish { job: self.settings.task_number, server, verdict };
            self.orders.commands.push(Command::Order(command));
        }
    }
}
