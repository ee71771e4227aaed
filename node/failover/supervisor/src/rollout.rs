//! Which version of the cluster's settings one server uses, and its part in a job.
//!
//! A version that has passed its trial can still fail here, for example without a library. So each
//! server proves each version, and keeps two to return to. A version on trial is never stored.

use std::collections::BTreeSet;

use pgraft_failover::{ServerId, SettingsCommand, SettingsState, TaskResult};

/// One failed start can have another cause.
const STARTS_MAX: u32 = 2;
/// How long the server of a job may be silent, and how long the job may take.
const SILENCE_MS_MAX: u32 = 5_000;
const JOB_MS_MAX: u32 = 15 * 60_000;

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
    /// Send this order.
    Report(SettingsCommand),
}

/// The state of one process `pgraft run`.
#[derive(Clone, Debug, Default)]
pub struct Rollout {
    /// What is on disk.
    pub stored: StoredVersions,
    /// The version in PostgreSQL's files.
    pub written: u64,
    /// The version with which PostgreSQL has started, and the number of jobs at that time.
    running: Option<(u64, u64)>,
    is_starting: bool,
    /// The last proof: its version, its result, and whether only a start can complete it.
    proof: Option<(u64, TaskResult, bool)>,
    failed_starts: u32,
    /// The version of the last failed starts and their message, until an older version is tried.
    suspect: Option<(u64, String)>,
    /// The message of the last failed start with that older version.
    other_cause: Option<String>,
    /// The version with which it has not started although an older one has, and why.
    unstartable: Option<(u64, String)>,
    /// The job that it cannot do, and why.
    obstacle: Option<(u64, String)>,
    /// The versions whose rules for clients differ from those of the good one.
    with_new_rules: BTreeSet<u64>,
    /// The last accepted version that has failed here, if it is one of these.
    missed_rules: Option<u64>,
}

impl Rollout {
    /// At the start of the process.
    pub fn new(stored: StoredVersions) -> Rollout {
        Rollout { stored, written: stored.good, ..Rollout::default() }
    }

    /// Why this version has failed here.
    pub fn failure(&self, version: u64) -> Option<&str> {
        let unstartable = self.unstartable.as_ref().filter(|(of, _)| *of == version);
        self.disproof(version).or(unstartable.map(|(_, why)| why.as_str()))
    }

    /// Whether the rules for clients are outdated by a failure. A new attempt does not end this.
    pub fn lacks_rules(&self) -> bool {
        self.missed_rules > Some(self.stored.good)
    }

    pub(crate) fn on_new_rules(&mut self, version: u64) {
        self.with_new_rules.retain(|it| *it > self.stored.good);
        self.with_new_rules.insert(version);
    }

    /// After a proof or a start.
    pub(crate) fn judge_rules(&mut self, plan: &SettingsState) {
        if self.failure(plan.accepted).is_some() {
            self.missed_rules = self.with_new_rules.get(&plan.accepted).copied();
        }
    }

    fn disproof(&self, version: u64) -> Option<&str> {
        match &self.proof {
            Some((of, TaskResult::Bad(why), _)) if *of == version => Some(why),
            _ => None,
        }
    }

    /// What a reload can do of an accepted version is done even if a start has failed.
    fn wanted(&self, plan: &SettingsState, id: ServerId) -> u64 {
        let on_trial = Some(plan.version_for(id)).filter(|it| *it != plan.accepted);
        let version = on_trial.unwrap_or(plan.accepted);
        let has_failed = self.disproof(version).or(on_trial.and_then(|it| self.failure(it)));
        // The node can be behind after its start.
        if has_failed.is_some() { self.stored.good } else { version.max(self.stored.good) }
    }

    /// The version for the next start. If the older one fails, too, the newer one is tried again.
    pub fn for_start(&self, plan: &SettingsState, id: ServerId) -> u64 {
        if self.falls_back() { self.stored.started } else { self.wanted(plan, id) }
    }

    /// Whether the last start has failed.
    pub fn has_failed_start(&self) -> bool {
        self.failed_starts > 0
    }

    fn falls_back(&self) -> bool {
        self.failed_starts % (STARTS_MAX + 1) == STARTS_MAX
    }

    /// A start with this version begins.
    pub fn on_starting(&mut self, version: u64) {
        (self.written, self.running, self.is_starting) = (version, None, true);
    }

    /// PostgreSQL has replayed its WAL.
    pub fn on_replayed(&mut self, plan: &SettingsState) {
        if !self.is_starting {
            return;
        }
        let written = self.written;
        let other_cause = self.other_cause.take();
        let guilty = self.suspect.take().filter(|(_, why)| Some(why) != other_cause.as_ref());
        self.unstartable = guilty.or(self.unstartable.take()).filter(|(of, _)| *of != written);
        self.proof.take_if(|(of, ..)| *of == written);
        (self.running, self.is_starting) = (Some((written, plan.task_number)), false);
        self.failed_starts = 0;
        self.judge_rules(plan);
    }

    /// A run has ended with this failure.
    pub fn on_failed_run(&mut self, why: &str) {
        if std::mem::take(&mut self.is_starting) {
            self.failed_starts += 1;
            if self.written == self.stored.started {
                (self.suspect, self.other_cause) = (None, Some(why.to_owned()));
            } else if self.falls_back() {
                self.suspect = Some((self.written, why.to_owned()));
            }
        }
    }

    /// Whether a server that has just started should start again, for a version that it has missed.
    pub fn is_outdated(&self, plan: &SettingsState) -> bool {
        // Until a failed trial has ended, each start uses the last good version.
        let is_held = plan.is_trying() && self.failure(plan.newest).is_some();
        plan.accepted > self.written && self.failure(plan.accepted).is_none() && !is_held
    }

    /// [`RolloutAction::Verify`] is done.
    pub fn on_verified(&mut self, version: u64, verdict: TaskResult, needs_start: bool) {
        self.proof = Some((version, verdict, needs_start));
    }

    /// A step has failed. The job ends, so that nobody waits for this server.
    pub fn on_obstacle(&mut self, plan: &SettingsState, why: &str) {
        self.obstacle = Some((plan.task_number, why.to_owned()));
    }

    /// The operator may have removed the cause of a failed proof.
    pub fn retry(&mut self) {
        self.proof = None;
    }

    /// What is to be done now.
    pub fn next(
        &self,
        plan: &SettingsState,
        id: ServerId,
        is_primary: bool,
    ) -> Option<RolloutAction> {
        let ((running, jobs_at_start), wanted) = (self.running?, self.wanted(plan, id));
        let proof = self.proof.as_ref().filter(|(of, ..)| *of == wanted);
        let is_turn = plan.task.as_ref().is_some_and(|job| job.server == id);
        let report = |verdict| {
            RolloutAction::Report(SettingsCommand::Finish {
                job: plan.task_number,
                server: id,
                verdict,
            })
        };
        if let Some((_, why)) =
            self.obstacle.as_ref().filter(|it| is_turn && it.0 == plan.task_number)
        {
            return Some(report(bad(self.failure(plan.version_for(id)).unwrap_or(why))));
        } else if wanted != self.stored.good && (proof.is_none() || self.written != wanted) {
            return Some(RolloutAction::Verify(wanted));
        } else if self.written != wanted {
            return Some(RolloutAction::RollBack(wanted));
        }
        let good = if wanted == plan.accepted { wanted } else { self.stored.good };
        let started = if running == good { good } else { self.stored.started };
        if self.stored != (StoredVersions { good, started }) {
            return Some(RolloutAction::Store(StoredVersions { good, started }));
        }
        let (verdict, restarts) = match (self.failure(plan.version_for(id)), proof) {
            _ if !is_turn => return None,
            (why, _) if !plan.is_trying() => {
                (why.map_or(TaskResult::Good, bad), jobs_at_start < plan.task_number)
            }
            (Some(why), _) => (bad(why), running == plan.newest && !is_primary),
            (None, Some((_, verdict, needs_start))) => {
                (verdict.clone(), *needs_start && running != wanted && !is_primary)
            }
            (None, None) => return None,
        };
        Some(if restarts { RolloutAction::Restart } else { report(verdict) })
    }
}

fn bad(why: &str) -> TaskResult {
    TaskResult::Bad(why.to_owned())
}

/// On the primary: ends a job whose server cannot end it.
#[derive(Clone, Copy, Debug, Default)]
pub struct TaskWatchdog {
    turn: (u64, ServerId),
    silent_ms: u32,
    age_ms: u32,
}

impl TaskWatchdog {
    /// Time has passed, in which the server of the job has answered or not.
    pub fn on_elapsed(
        &mut self,
        plan: &SettingsState,
        ms: u32,
        answers: bool,
    ) -> Option<SettingsCommand> {
        let turn @ (job, server) = (plan.task_number, plan.task.as_ref()?.server);
        let before = if self.turn == turn { *self } else { TaskWatchdog::default() };
        // The times add up, because a program that is killed at each start answers in between.
        let silent_ms = before.silent_ms.saturating_add(if answers { 0 } else { ms });
        *self = TaskWatchdog { turn, silent_ms, age_ms: before.age_ms.saturating_add(ms) };
        let verdict = bad(match silent_ms > SILENCE_MS_MAX {
            true => "the server does not answer; start it, and try again",
            false if self.age_ms > JOB_MS_MAX => "the server has not come back; see its log",
            false => return None,
        });
        Some(SettingsCommand::Finish { job, server, verdict })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn accepted_rules_are_missing_from_their_failure_until_a_version_works() {
        for (accepted, with_rules, lacks) in [(2, 2, true), (1, 2, false), (2, 1, false)] {
            let mut rollout = Rollout::default();
            rollout.on_new_rules(with_rules);
            rollout.on_verified(2, bad("a file is missing"), false);
            rollout.judge_rules(&SettingsState { accepted, newest: 2, ..SettingsState::default() });
            rollout.retry();
            rollout.judge_rules(&SettingsState {
                accepted: 3,
                newest: 3,
                ..SettingsState::default()
            });
            assert_eq!(rollout.lacks_rules(), lacks);
            rollout.stored.good = 3;
            assert!(!rollout.lacks_rules());
        }
    }

    #[test]
    fn a_tester_that_has_missed_a_version_does_not_restart_for_ever_after_a_failed_trial() {
        let job = Some(pgraft_failover::SettingsTask { server: 1, testers: vec![1] });
        let plan = SettingsState { accepted: 1, newest: 2, task: job, ..SettingsState::default() };
        let mut rollout = Rollout::default();
        rollout.on_verified(2, bad("a file is missing"), false);
        rollout.on_starting(rollout.for_start(&plan, 1));
        rollout.on_replayed(&plan);
        assert!(plan.is_trying() && rollout.written == 0 && !rollout.is_outdated(&plan));
        assert!(rollout.is_outdated(&SettingsState { task: None, ..plan }));
    }

    #[test]
    fn a_version_is_blamed_only_if_an_older_one_starts_where_it_does_not() {
        let plan = SettingsState { accepted: 1, newest: 1, ..SettingsState::default() };
        for failures in 0..10 {
            let mut rollout = Rollout::new(StoredVersions { good: 1, started: 0 });
            for _ in 0..failures {
                rollout.on_starting(rollout.for_start(&plan, 1));
                rollout.on_failed_run("wrong permissions");
                assert_eq!(rollout.failure(1), None);
            }
            rollout.on_starting(rollout.for_start(&plan, 1));
            rollout.on_replayed(&plan);
            assert_eq!(rollout.failure(1).is_some(), failures == STARTS_MAX);
        }
    }
}
