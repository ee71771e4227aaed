//! What has failed, for the status and for the commands that wait.

use std::collections::BTreeMap;

use pgraft_failover::{Command, SettingsCommand, TaskResult};

use super::Keeper;
use super::job::{Job, StopMode};
use super::persistent_state::PendingRequest;

/// The pause after failures grows up to this. A run that has lasted longer is followed by none.
const PAUSE_MS_MAX: u64 = 5_000;
/// A restart ends after so many failures. The last of these starts has the former settings.
const ATTEMPTS_MAX: u32 = 3;
/// How long the status shows a failure of work that is not repeated.
const SHOWN_MS: u64 = 15_000;
/// The step from the start of the process to the end of its first replay.
pub(super) const START: &str = "the start";

#[derive(Debug, Default)]
pub(super) struct Failures {
    /// The first and the last failure that are not overcome, each after the name of its step.
    present: Vec<(&'static str, String)>,
    /// The failures of work that is no job, with their times.
    beside: BTreeMap<&'static str, (String, u64)>,
    /// The number of the failures of jobs in this process, and the last one.
    pub(super) count: u64,
    pub(super) last: String,
    /// The number of runs in a row that have ended early, and when the last run was due.
    in_a_row: u32,
    began_ms: u64,
    /// The number of failures since PostgreSQL last started.
    pub(super) since_start: u32,
    /// The number of failures since this server last worked.
    since_work: u32,
}

impl Failures {
    pub(super) fn texts(&self, now_ms: u64) -> impl Iterator<Item = &str> {
        let beside = self.beside.values().filter(move |(_, at_ms)| now_ms < at_ms + SHOWN_MS);
        self.present.iter().map(|(_, text)| &**text).chain(beside.map(|(text, _)| &**text))
    }

    pub(super) fn overcome(&mut self, step: &str) {
        self.present.retain(|(failed, _)| *failed != step);
    }

    /// The server works in its role.
    pub(super) fn overcome_all(&mut self) {
        self.since_work = 0;
        self.present.clear();
        self.forget_other_work();
    }

    /// Its failures belong to a role or a process that has ended. Those that last come again.
    pub(super) fn forget_other_work(&mut self) {
        self.beside.clear();
    }
}

impl Keeper {
    /// Logs a failure unless it is known, and shows it until its step succeeds.
    pub(super) fn record_failure(&mut self, step: &'static str, why: &str) {
        let text = format!("{step} has failed: {why}");
        let present = &mut self.failures.present;
        if !present.iter().any(|(_, known)| *known == text) {
            present.retain(|(failed, _)| *failed != step);
            present.truncate(1);
            present.push((step, text.clone()));
            self.warn(text.clone());
        }
        (self.failures.count, self.failures.last) = (self.failures.count + 1, text);
    }

    pub(super) fn on_work_result(&mut self, work: &'static str, result: Result<(), String>) {
        let before = self.failures.beside.remove(work);
        let Err(why) = result else { return };
        let text = format!("{work} has failed: {why}");
        if before.is_none_or(|(known, _)| known != text) {
            self.warn(text.clone());
        }
        self.failures.beside.insert(work, (text, self.now_ms));
    }

    /// Gives up all present work, and begins anew after a pause.
    pub(super) fn fail(&mut self, step: &'static str, why: &str) -> Job {
        self.record_failure(step, why);
        self.rollout.on_failed_run(&format!("PostgreSQL does not start: {why}"));
        self.persistent.latest.pending_request.take_if(|wish| *wish == PendingRequest::Release);
        self.tenure.returns = false;
        self.failures.since_start += 1;
        self.failures.since_work += 1;
        if self.failures.since_work >= ATTEMPTS_MAX {
            self.give_up_restart(&self.failures.last.clone());
        }
        // A server that cannot start has nothing better to do.
        self.resync.is_urgent = self.resync.kind.is_none();
        self.start_later()
    }

    pub(super) fn start_later(&mut self) -> Job {
        self.start_again(StopMode::Fast);
        let Failures { in_a_row, began_ms, .. } = &mut self.failures;
        *in_a_row = if self.now_ms > *began_ms + PAUSE_MS_MAX { 0 } else { *in_a_row };
        let pause_ms = if *in_a_row == 0 { 0 } else { 125 << (*in_a_row).min(8) };
        (*in_a_row, *began_ms) = (*in_a_row + 1, self.now_ms + pause_ms.min(PAUSE_MS_MAX));
        self.jobs.due_ms = *began_ms;
        Job::InspectPgdata
    }

    /// Ends the restart or the trial of this server, so that the command for it does not wait.
    pub(super) fn give_up_restart(&mut self, why: &str) {
        let turn = self.settings.task.as_ref().map(|job| job.server);
        if let Some(server) = turn.filter(|server| Some(*server) == self.id) {
            let verdict = TaskResult::Bad(format!("on {}, {why}", self.setup.name));
            let order = SettingsCommand::Finish { job: self.settings.task_number, server, verdict };
            self.orders.commands.push(Command::Order(order));
        }
    }
}
