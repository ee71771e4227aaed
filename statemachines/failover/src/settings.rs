//! The part of the failover state machine that decides which version of the cluster's PostgreSQL
//! settings is valid, and which server may restart.
//!
//! A proposed version first has a *trial* on one server, the *tester*, and is accepted for all if
//! it works there. If the tester overrides a changed setting locally, the next one tries, too. A
//! trial or a restart is a *task*. Only one runs at a time, so two operators cannot stop two
//! servers.

use serde::{Deserialize, Serialize};

use crate::api::{SERVERS_MAX, ServerId};
use crate::refusal::Refusal;
use crate::settings_command::{SETTINGS_BYTES_MAX, SettingsCommand, TaskResult};

/// A restart, or the trial of the newest version.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct SettingsTask {
    /// The server that must now restart, or try the version.
    pub server: ServerId,
    /// All servers that can try the version. Empty for a restart.
    pub testers: Vec<ServerId>,
}

/// The state of the settings and the tasks. Version 0 has no settings.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct SettingsState {
    /// The version for all servers.
    pub accepted: u64,
    /// The last version that was proposed.
    pub newest: u64,
    /// Counts the tasks and the changes of the primary. It identifies the present task.
    #[serde(rename = "jobs")]
    pub task_number: u64,
    /// The task that runs.
    #[serde(rename = "job")]
    pub task: Option<SettingsTask>,
    /// Why the last finished task has failed.
    pub failure: Option<String>,
}

impl SettingsState {
    /// The version that a server must use: the newest if the trial has reached this server, and
    /// otherwise the accepted one.
    pub fn version_for(&self, id: ServerId) -> u64 {
        let Some(SettingsTask { server, testers }) = &self.task else { return self.accepted };
        // These are the present tester and all before it. A restart has no testers.
        let mut testers_so_far = testers.iter().rev().skip_while(|it| *it != server);
        if testers_so_far.any(|it| *it == id) { self.newest } else { self.accepted }
    }

    /// Whether the newest version is being tried.
    pub fn is_trial_running(&self) -> bool {
        self.task.as_ref().is_some_and(|task| !task.testers.is_empty())
    }

    /// Applies a command.
    ///
    /// # Errors
    /// If the command is refused. The state is then unchanged.
    pub fn apply(&mut self, command: &SettingsCommand) -> Result<(), Refusal> {
        match command {
            SettingsCommand::Propose { after, settings, testers, .. } => {
                let bytes = settings.iter().map(|(name, value)| name.len() + value.len()).sum();
                if bytes > SETTINGS_BYTES_MAX {
                    return Err(Refusal::TooLarge(bytes));
                } else if testers.len() > SERVERS_MAX {
                    return Err(Refusal::TooManyServers);
                }
                let task = testers
                    .first()
                    .map(|first| SettingsTask { server: *first, testers: testers.clone() });
                self.begin(*after, task)?;
                self.newest += 1;
                if testers.is_empty() {
                    (self.accepted, self.failure) = (self.newest, None);
                }
            }
            SettingsCommand::Restart { after, server } => {
                self.begin(*after, Some(SettingsTask { server: *server, testers: Vec::new() }))?;
            }
            SettingsCommand::Finish { job, server, verdict } => {
                if *job == self.task_number
                    && self.task.as_ref().is_some_and(|it| it.server == *server)
                {
                    self.finish(verdict);
                }
            }
            // Only the history records this report of a new primary.
            SettingsCommand::Opened { .. } => {}
        }
        Ok(())
    }

    /// Ends the task when a primary is appointed, because the task's server may now be the primary,
    /// or be needed by it. Only a primary that was to restart and is appointed again has succeeded.
    pub fn on_appointment(&mut self, former: ServerId, primary: ServerId) {
        let has_restarted = self.task.as_ref().is_some_and(|task| {
            let is_restart = task.testers.is_empty();
            is_restart && task.server == former && task.server == primary
        });
        if has_restarted {
            self.finish(&TaskResult::Good);
        } else {
            self.finish(&TaskResult::Bad(Refusal::PrimaryChanged.to_string()));
        }
        // This voids commands on their way, which have chosen their servers by the former roles.
        self.task_number += 1;
    }

    /// Begins a task, unless one runs, or the task number `after` of the sender is outdated.
    fn begin(&mut self, after: u64, task: Option<SettingsTask>) -> Result<(), Refusal> {
        if self.task.is_some() || after != self.task_number {
            return Err(Refusal::Busy);
        }
        (self.task_number, self.task) = (after + 1, task);
        Ok(())
    }

    /// Ends the task with its server's result, or passes the trial on to the next tester.
    fn finish(&mut self, verdict: &TaskResult) {
        let Some(SettingsTask { server, testers }) = self.task.take() else { return };
        let next_tester = testers.iter().skip_while(|id| **id != server).nth(1).copied();
        match (verdict, next_tester) {
            (TaskResult::Bad(why), _) => self.failure = Some(why.clone()),
            (TaskResult::Overruled, Some(server)) => {
                self.task = Some(SettingsTask { server, testers })
            }
            // A restart has succeeded.
            _ if testers.is_empty() => self.failure = None,
            // The trial has succeeded, or even the last tester overrides a changed setting.
            _ => (self.accepted, self.failure) = (self.newest, None),
        }
    }
}
