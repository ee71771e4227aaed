//! Which version of the settings is valid, and which server may restart. Only one *job* runs at a
//! time, so two operators cannot take two servers away.

use serde::{Deserialize, Serialize};

use crate::api::{SERVERS_MAX, ServerId};
use crate::refusal::Refusal;
use crate::settings_command::{SETTINGS_BYTES_MAX, SettingsCommand, TaskResult};

/// A restart, or the trial of the newest version.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct SettingsTask {
    /// The server whose turn it is.
    pub server: ServerId,
    /// All servers that can try the version. Empty for a restart.
    pub testers: Vec<ServerId>,
}

/// The state of the settings and the jobs. Version 0 has no settings.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct SettingsState {
    /// The version for all servers.
    pub accepted: u64,
    /// The last version that was proposed.
    pub newest: u64,
    /// The number of jobs and appointments so far. It identifies the present job.
    #[serde(rename = "jobs")]
    pub task_number: u64,
    /// The job that runs.
    #[serde(rename = "job")]
    pub task: Option<SettingsTask>,
    /// Why the last finished job has failed.
    pub failure: Option<String>,
}

impl SettingsState {
    /// The version that a server must use.
    pub fn version_for(&self, id: ServerId) -> u64 {
        let Some(SettingsTask { server, testers }) = &self.task else { return self.accepted };
        let mut so_far = testers.iter().rev().skip_while(|it| *it != server);
        if so_far.any(|it| *it == id) { self.newest } else { self.accepted }
    }

    /// Whether the newest version is being tried.
    pub fn is_trying(&self) -> bool {
        self.task.as_ref().is_some_and(|job| !job.testers.is_empty())
    }

    /// Carries out an order.
    ///
    /// # Errors
    /// If it is refused. The plan is then unchanged.
    pub fn apply(&mut self, order: &SettingsCommand) -> Result<(), Refusal> {
        match order {
            SettingsCommand::Propose { after, settings, testers, .. } => {
                let bytes = settings.iter().map(|(name, value)| name.len() + value.len()).sum();
                if bytes > SETTINGS_BYTES_MAX {
                    return Err(Refusal::TooLarge(bytes));
                } else if testers.len() > SERVERS_MAX {
                    return Err(Refusal::TooManyServers);
                }
                let job = testers
                    .first()
                    .map(|it| SettingsTask { server: *it, testers: testers.clone() });
                self.begin(*after, job)?;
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
            SettingsCommand::Opened { .. } => {}
        }
        Ok(())
    }

    /// An appointment ends the job, because its server may now be the primary, or be needed by it.
    pub fn on_appointment(&mut self, former: ServerId, primary: ServerId) {
        let is_back =
            |job: &SettingsTask| job.testers.is_empty() && [former, primary] == [job.server; 2];
        match self.task.as_ref().is_some_and(is_back) {
            true => self.finish(&TaskResult::Good),
            false => self.finish(&TaskResult::Bad(Refusal::PrimaryChanged.to_string())),
        }
        // An order on its way has chosen its servers by their former roles.
        self.task_number += 1;
    }

    fn begin(&mut self, after: u64, job: Option<SettingsTask>) -> Result<(), Refusal> {
        if self.task.is_some() || after != self.task_number {
            return Err(Refusal::Busy);
        }
        (self.task_number, self.task) = (after + 1, job);
        Ok(())
    }

    fn finish(&mut self, verdict: &TaskResult) {
        let Some(SettingsTask { server, testers }) = self.task.take() else { return };
        match (verdict, testers.iter().skip_while(|it| **it != server).nth(1).copied()) {
            (TaskResult::Bad(why), _) => self.failure = Some(why.clone()),
            (TaskResult::Overruled, Some(server)) => {
                self.task = Some(SettingsTask { server, testers })
            }
            _ if testers.is_empty() => self.failure = None,
            _ => (self.accepted, self.failure) = (self.newest, None),
        }
    }
}
