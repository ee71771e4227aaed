//! Decides which version of the cluster's PostgreSQL settings one server uses. The *driver* does
//! the I/O: it carries out each [`RolloutAction`], and reports starts and failures.
//!
//! The failover state machine runs one *task* at a time: it tells a server to restart, or to give
//! the `newest` version a *trial* before it is *accepted* for all. Its `version_for` is the newest
//! version for a server that the trial has reached, and otherwise the accepted one.
//!
//! An accepted version can still fail here, for example without a library. So each server verifies
//! each version, and stores two to roll back to: `good` after a failed verification, and `started`
//! after failed starts. A version on trial is never stored.

use std::collections::BTreeSet;

use pgraft_failover::{ServerId, SettingsCommand, SettingsState, TaskResult};

/// After this many failed starts, an older version is tried. One failure can have another cause.
const FAILED_STARTS_MAX: u32 = 2;
/// How long the server of a task may be silent.
const SILENCE_MS_MAX: u32 = 5_000;
/// How long a task may take on one server.
const TASK_MS_MAX: u32 = 15 * 60_000;

/// The accepted versions that the driver keeps on disk, with their settings.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StoredVersions {
    /// The last one that has worked here.
    pub good: u64,
    /// The last good one with which PostgreSQL has started.
    pub started: u64,
}

/// What the driver does while PostgreSQL runs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RolloutAction {
    /// Write this version, reload, check the server, and call [`Rollout::on_verified`].
    Verify(u64),
    /// Write this version, and reload.
    RollBack(u64),
    /// Restart PostgreSQL if the cluster can spare it.
    Restart,
    /// Store this, and set [`Rollout::stored`].
    Store(StoredVersions),
    /// Send this command.
    Report(SettingsCommand),
}

/// A successful start of PostgreSQL.
#[derive(Clone, Copy, Debug)]
struct Started {
    version: u64,
    /// The machine's task number at that time. A restart with a higher number is still to be done.
    task_number: u64,
}

/// The outcome of [`RolloutAction::Verify`].
#[derive(Clone, Debug)]
struct Verification {
    version: u64,
    result: TaskResult,
    /// Whether the version changes a setting that only a restart can test.
    needs_start: bool,
}

/// A version with which PostgreSQL has not started.
#[derive(Clone, Debug)]
struct FailedStart {
    version: u64,
    error: String,
}

/// A task that this server cannot do.
#[derive(Clone, Debug)]
struct FailedTask {
    task_number: u64,
    error: String,
}

/// What one process `pgraft run` knows about the versions on its server.
#[derive(Clone, Debug, Default)]
pub struct Rollout {
    /// What is on disk.
    pub stored: StoredVersions,
    /// The version in PostgreSQL's files.
    pub written: u64,
    running: Option<Started>,
    is_starting: bool,
    verification: Option<Verification>,
    /// The number of failed starts since the last successful one.
    failed_starts: u32,
    /// The version that has just failed to start twice. It becomes `unstartable` if the next start,
    /// with the older version `stored.started`, succeeds.
    suspect: Option<FailedStart>,
    /// The error of the last failed start with `stored.started`. A suspect that has failed with the
    /// same error is not blamed, because that error does not depend on the version.
    fallback_error: Option<String>,
    /// The version with which PostgreSQL has not started, although it has with an older one.
    unstartable: Option<FailedStart>,
    failed_task: Option<FailedTask>,
    /// The versions whose authentication rules differ from those of the good one.
    with_new_rules: BTreeSet<u64>,
    /// The last accepted version that has failed here, if it is in `with_new_rules`.
    missed_rules: Option<u64>,
}

impl Rollout {
    /// Begins with the versions that the process finds on disk at its start.
    pub fn new(stored: StoredVersions) -> Rollout {
        Rollout { stored, written: stored.good, ..Rollout::default() }
    }

    /// Why this version has failed here.
    pub fn failure(&self, version: u64) -> Option<&str> {
        let unstartable = self.unstartable.as_ref().filter(|start| start.version == version);
        self.verification_failure(version).or(unstartable.map(|start| start.error.as_str()))
    }

    /// Whether an accepted version with new authentication rules has failed here, so that the old
    /// rules may admit the wrong clients. It stays true while that version is verified again.
    pub fn lacks_auth_rules(&self) -> bool {
        self.missed_rules.is_some_and(|missed| missed > self.stored.good)
    }

    /// Records that this version changes the authentication rules, such as `pg_hba.conf`.
    pub(crate) fn on_new_rules(&mut self, version: u64) {
        self.with_new_rules.retain(|it| *it > self.stored.good);
        self.with_new_rules.insert(version);
    }

    /// Updates [`Self::lacks_auth_rules`] after a verification or a start.
    pub(crate) fn update_missed_rules(&mut self, settings: &SettingsState) {
        if self.failure(settings.accepted).is_some() {
            self.missed_rules = self.with_new_rules.get(&settings.accepted).copied();
        }
    }

    fn verification_failure(&self, version: u64) -> Option<&str> {
        let verification = self.verification.as_ref()?;
        match &verification.result {
            TaskResult::Bad(why) if verification.version == version => Some(why),
            _ => None,
        }
    }

    /// The version that belongs into PostgreSQL's files. An accepted version is wanted even if a
    /// start with it has failed, so that a reload applies as much of it as it can.
    fn wanted_version(&self, settings: &SettingsState, id: ServerId) -> u64 {
        let version = settings.version_for(id);
        let is_on_trial = version != settings.accepted;
        let failure =
            if is_on_trial { self.failure(version) } else { self.verification_failure(version) };
        // After its start, the local Raft node can still show an older version than the good one.
        if failure.is_some() { self.stored.good } else { version.max(self.stored.good) }
    }

    /// The version for the next start. If the older one fails, too, the newer one is tried again.
    pub fn version_for_start(&self, settings: &SettingsState, id: ServerId) -> u64 {
        if self.falls_back() { self.stored.started } else { self.wanted_version(settings, id) }
    }

    /// Whether the last start has failed.
    pub fn has_failed_start(&self) -> bool {
        self.failed_starts > 0
    }

    /// Whether the next start uses the last version with which PostgreSQL has started.
    fn falls_back(&self) -> bool {
        // The starts repeat in a cycle: twice the wanted version, then once the older one.
        self.failed_starts % (FAILED_STARTS_MAX + 1) == FAILED_STARTS_MAX
    }

    /// A start with this version begins.
    pub fn on_starting(&mut self, version: u64) {
        self.written = version;
        self.running = None;
        self.is_starting = true;
    }

    /// PostgreSQL has replayed its WAL, so the start has succeeded.
    pub fn on_replayed(&mut self, settings: &SettingsState) {
        if !self.is_starting {
            return;
        }
        let written = self.written;
        let fallback_error = self.fallback_error.take();
        // The suspect is to blame, unless the older version has failed with the same error.
        let guilty = self.suspect.take().filter(|it| Some(&it.error) != fallback_error.as_ref());
        // The version that has just started loses its earlier verdicts.
        self.unstartable = guilty.or(self.unstartable.take()).filter(|it| it.version != written);
        self.verification.take_if(|it| it.version == written);
        self.running = Some(Started { version: written, task_number: settings.task_number });
        self.is_starting = false;
        self.failed_starts = 0;
        self.update_missed_rules(settings);
    }

    /// PostgreSQL has ended with this error. It counts only during a start.
    pub fn on_failed_run(&mut self, why: &str) {
        if self.is_starting {
            self.is_starting = false;
            self.failed_starts += 1;
            if self.written == self.stored.started {
                // Even the version that has started before fails, so the cause lies elsewhere.
                self.suspect = None;
                self.fallback_error = Some(why.to_owned());
            } else if self.falls_back() {
                self.suspect = Some(FailedStart { version: self.written, error: why.to_owned() });
            }
        }
    }

    /// Whether a server that has just started should start again, for a version that it has missed.
    pub fn is_outdated(&self, settings: &SettingsState) -> bool {
        // Until a failed trial has ended, each start uses the good version, so another start would
        // not bring the accepted one.
        let awaits_end_of_trial =
            settings.is_trial_running() && self.failure(settings.newest).is_some();
        settings.accepted > self.written
            && self.failure(settings.accepted).is_none()
            && !awaits_end_of_trial
    }

    /// [`RolloutAction::Verify`] is done.
    pub fn on_verified(&mut self, version: u64, verdict: TaskResult, needs_start: bool) {
        self.verification = Some(Verification { version, result: verdict, needs_start });
    }

    /// An action has failed. The task ends, so that nobody waits for this server.
    pub fn on_action_failed(&mut self, settings: &SettingsState, why: &str) {
        self.failed_task =
            Some(FailedTask { task_number: settings.task_number, error: why.to_owned() });
    }

    /// Forgets the last verification, because the operator may have removed the cause of a failure.
    pub fn retry(&mut self) {
        self.verification = None;
    }

    /// The next action. The server writes the wanted version, stores it if it is accepted, and then
    /// does its part in the task. A primary never restarts for a trial.
    pub fn next_action(
        &self,
        settings: &SettingsState,
        id: ServerId,
        is_primary: bool,
    ) -> Option<RolloutAction> {
        let Started { version: running, task_number: task_at_start } = self.running?;
        let wanted = self.wanted_version(settings, id);
        let verification = self.verification.as_ref().filter(|it| it.version == wanted);
        let is_own_task = settings.task.as_ref().is_some_and(|task| task.server == id);
        let report = |verdict| {
            RolloutAction::Report(SettingsCommand::Finish {
                job: settings.task_number,
                server: id,
                verdict,
            })
        };
        let is_current =
            |task: &&FailedTask| is_own_task && task.task_number == settings.task_number;
        if let Some(FailedTask { error, .. }) = self.failed_task.as_ref().filter(is_current) {
            return Some(report(failed(self.failure(settings.version_for(id)).unwrap_or(error))));
        } else if wanted != self.stored.good && (verification.is_none() || self.written != wanted) {
            return Some(RolloutAction::Verify(wanted));
        } else if self.written != wanted {
            return Some(RolloutAction::RollBack(wanted));
        }
        // The files have the wanted version, and it works. Record that, unless it is on trial.
        let good = if wanted == settings.accepted { wanted } else { self.stored.good };
        let started = if running == good { good } else { self.stored.started };
        if self.stored != (StoredVersions { good, started }) {
            return Some(RolloutAction::Store(StoredVersions { good, started }));
        }
        if !is_own_task {
            return None;
        }
        // This server has the task. It first restarts if that is due, and then reports the verdict.
        let (verdict, restarts) = match (self.failure(settings.version_for(id)), verification) {
            // The task is a restart. It is still due if PostgreSQL started before the task began.
            (why, _) if !settings.is_trial_running() => {
                (why.map_or(TaskResult::Good, failed), task_at_start < settings.task_number)
            }
            // The trial has failed. A standby that has started with that version restarts without
            // it.
            (Some(why), _) => (failed(why), running == settings.newest && !is_primary),
            // The trial's reload has worked. A standby also tests a start, if a setting needs one.
            (None, Some(Verification { result, needs_start, .. })) => {
                (result.clone(), *needs_start && running != wanted && !is_primary)
            }
            (None, None) => return None,
        };
        Some(if restarts { RolloutAction::Restart } else { report(verdict) })
    }
}

fn failed(why: &str) -> TaskResult {
    TaskResult::Bad(why.to_owned())
}

/// On the primary: ends a task whose server cannot end it.
#[derive(Clone, Copy, Debug, Default)]
pub struct TaskWatchdog {
    task_number: u64,
    server: ServerId,
    silent_ms: u32,
    age_ms: u32,
}

impl TaskWatchdog {
    /// Counts time in which the task's server has answered or not. Returns the command that fails
    /// the task when a limit is passed.
    pub fn on_elapsed(
        &mut self,
        settings: &SettingsState,
        ms: u32,
        answers: bool,
    ) -> Option<SettingsCommand> {
        let task_number = settings.task_number;
        let server = settings.task.as_ref()?.server;
        let is_same_task = self.task_number == task_number && self.server == server;
        let before = if is_same_task { *self } else { TaskWatchdog::default() };
        // An answer does not reset the silence, because a `pgraft run` that is killed after each
        // start answers in between.
        let silent_ms = before.silent_ms.saturating_add(if answers { 0 } else { ms });
        let age_ms = before.age_ms.saturating_add(ms);
        *self = TaskWatchdog { task_number, server, silent_ms, age_ms };
        let verdict = failed(match silent_ms > SILENCE_MS_MAX {
            true => "the server does not answer; start it, and try again",
            false if self.age_ms > TASK_MS_MAX => "the server has not come back; see its log",
            false => return None,
        });
        Some(SettingsCommand::Finish { job: task_number, server, verdict })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn accepted_rules_are_missing_from_their_failure_until_a_version_works() {
        // Version 2 fails. That matters only if it is accepted, and is the one with the new rules.
        for (accepted, with_rules, lacks) in [(2, 2, true), (1, 2, false), (2, 1, false)] {
            let mut rollout = Rollout::default();
            rollout.on_new_rules(with_rules);
            rollout.on_verified(2, failed("a file is missing"), false);
            rollout.update_missed_rules(&SettingsState {
                accepted,
                newest: 2,
                ..SettingsState::default()
            });
            rollout.retry();
            rollout.update_missed_rules(&SettingsState {
                accepted: 3,
                newest: 3,
                ..SettingsState::default()
            });
            assert_eq!(rollout.lacks_auth_rules(), lacks);
            rollout.stored.good = 3;
            assert!(!rollout.lacks_auth_rules());
        }
    }

    #[test]
    fn a_tester_that_has_missed_a_version_does_not_restart_for_ever_after_a_failed_trial() {
        let trial = Some(pgraft_failover::SettingsTask { server: 1, testers: vec![1] });
        let settings =
            SettingsState { accepted: 1, newest: 2, task: trial, ..SettingsState::default() };
        let mut rollout = Rollout::default();
        rollout.on_verified(2, failed("a file is missing"), false);
        rollout.on_starting(rollout.version_for_start(&settings, 1));
        rollout.on_replayed(&settings);
        assert!(
            settings.is_trial_running() && rollout.written == 0 && !rollout.is_outdated(&settings)
        );
        assert!(rollout.is_outdated(&SettingsState { task: None, ..settings }));
    }

    #[test]
    fn a_version_is_blamed_only_if_an_older_one_starts_where_it_does_not() {
        let settings = SettingsState { accepted: 1, newest: 1, ..SettingsState::default() };
        // After 2, 5 and 8 failures, the older version starts. But in the last two cases it has
        // failed before with the same error, which clears version 1.
        for failures in 0..10 {
            let mut rollout = Rollout::new(StoredVersions { good: 1, started: 0 });
            for _ in 0..failures {
                rollout.on_starting(rollout.version_for_start(&settings, 1));
                rollout.on_failed_run("wrong permissions");
                assert_eq!(rollout.failure(1), None);
            }
            rollout.on_starting(rollout.version_for_start(&settings, 1));
            rollout.on_replayed(&settings);
            assert_eq!(rollout.failure(1).is_some(), failures == FAILED_STARTS_MAX);
        }
    }
}
