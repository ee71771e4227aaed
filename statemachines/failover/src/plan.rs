//! Which version of the settings is valid, and which server may restart. Only one *job* runs at a
//! time, so two operators cannot take two servers away.

use serde::{Deserialize, Serialize};

use crate::api::{SERVERS_MAX, ServerId};
use crate::order::{Order, SETTINGS_BYTES_MAX, Verdict};
use crate::refusal::Refusal;

/// A restart, or the trial of the newest version.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Job {
    /// The server whose turn it is.
    pub server: ServerId,
    /// All servers that can try the version. Empty for a restart.
    pub testers: Vec<ServerId>,
}

/// The state of the settings and the jobs. Version 0 has no settings.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Plan {
    /// The version for all servers.
    pub accepted: u64,
    /// The last version that was proposed.
    pub newest: u64,
    /// The number of jobs and appointments so far. It identifies the present job.
    pub jobs: u64,
    /// The job that runs.
    pub job: Option<Job>,
    /// Why the last finished job has failed.
    pub failure: Option<String>,
}

impl Plan {
    /// The version that a server must use.
    pub fn version_for(&self, id: ServerId) -> u64 {
        let Some(Job { server, testers }) = &self.job else { return self.accepted };
        let mut so_far = testers.iter().rev().skip_while(|it| *it != server);
        if so_far.any(|it| *it == id) { self.newest } else { self.accepted }
    }

    /// Whether the newest version is being tried.
    pub fn is_trying(&self) -> bool {
        self.job.as_ref().is_some_and(|job| !job.testers.is_empty())
    }

    /// Carries out an order.
    ///
    /// # Errors
    /// If it is refused. The plan is then unchanged.
    pub fn apply(&mut self, order: &Order) -> Result<(), Refusal> {
        match order {
            Order::Propose { after, settings, testers, .. } => {
                let bytes = settings.iter().map(|(name, value)| name.len() + value.len()).sum();
                if bytes > SETTINGS_BYTES_MAX {
                    return Err(Refusal::TooLarge(bytes));
                } else if testers.len() > SERVERS_MAX {
                    return Err(Refusal::TooManyServers);
                }
                let job = testers.first().map(|it| Job { server: *it, testers: testers.clone() });
                self.begin(*after, job)?;
                self.newest += 1;
                if testers.is_empty() {
                    (self.accepted, self.failure) = (self.newest, None);
                }
            }
            Order::Restart { after, server } => {
                self.begin(*after, Some(Job { server: *server, testers: Vec::new() }))?;
            }
            Order::Finish { job, server, verdict } => {
                if *job == self.jobs && self.job.as_ref().is_some_and(|it| it.server == *server) {
                    self.finish(verdict);
                }
            }
            Order::Opened { .. } => {}
        }
        Ok(())
    }

    /// An appointment ends the job, because its server may now be the primary, or be needed by it.
    pub fn on_appointment(&mut self, former: ServerId, primary: ServerId) {
        let is_back = |job: &Job| job.testers.is_empty() && [former, primary] == [job.server; 2];
        match self.job.as_ref().is_some_and(is_back) {
            true => self.finish(&Verdict::Good),
            false => self.finish(&Verdict::Bad(Refusal::PrimaryChanged.to_string())),
        }
        // An order on its way has chosen its servers by their former roles.
        self.jobs += 1;
    }

    fn begin(&mut self, after: u64, job: Option<Job>) -> Result<(), Refusal> {
        if self.job.is_some() || after != self.jobs {
            return Err(Refusal::Busy);
        }
        (self.jobs, self.job) = (after + 1, job);
        Ok(())
    }

    fn finish(&mut self, verdict: &Verdict) {
        let Some(Job { server, testers }) = self.job.take() else { return };
        match (verdict, testers.iter().skip_while(|it| **it != server).nth(1).copied()) {
            (Verdict::Bad(why), _) => self.failure = Some(why.clone()),
            (Verdict::Overruled, Some(server)) => self.job = Some(Job { server, testers }),
            _ if testers.is_empty() => self.failure = None,
            _ => (self.accepted, self.failure) = (self.newest, None),
        }
    }
}
