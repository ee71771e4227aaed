//! Changes of the machines: install, upgrade, roll back, remove, set limits, wake.
//!
//! A change is written to the log like any other command, but only after every voter (with `force`:
//! a majority) has loaded its module and a trial run on a snapshot succeeded. So these voters need
//! no compiler when they apply the change, and no machine gets a module that cannot run.

use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use pgraft_host::{Change, HostCode, MACHINES, Registration, Rehearsal, Rejection, Sha256Bytes};
use pgraft_replica::Index;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep};

use super::{Gateway, in_time, stopping};
use crate::machines::{MEMBERSHIP, failover, probes};
use crate::rpc::{Answer, Failure, FailureKind};

/// Pause before the machine is looked at again.
const PAUSE: Duration = Duration::from_millis(100);
/// Attempts to keep a copy for a machine that is sending commands.
const COPY_ATTEMPTS: u32 = 10;

/// Options of a change.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ChangeOptions<'a> {
    /// Only report what the change would do.
    pub(crate) dry_run: bool,
    /// Only a majority of the voters must be ready, not all.
    pub(crate) force: bool,
    /// Dangers for the rows are accepted.
    pub(crate) anyway: bool,
    /// Present if the client follows the change to its end.
    pub(crate) progress: Option<&'a Progress>,
}

/// Connects a change with the client that follows it.
#[derive(Debug, Default)]
pub(crate) struct Progress {
    text: Mutex<String>,
    /// Notified when the client has gone.
    pub(crate) gone: Notify,
}

impl Progress {
    /// Replaces the text that is still to be sent, and returns it.
    pub(crate) fn replace(&self, text: String) -> String {
        std::mem::replace(&mut self.text.lock().unwrap_or_else(PoisonError::into_inner), text)
    }
}

/// The answer to a change that has not succeeded.
struct Ended(Answer);

impl From<Failure> for Ended {
    fn from(failure: Failure) -> Ended {
        Ended(Answer::Failed(failure))
    }
}

impl From<Rejection> for Ended {
    fn from(why: Rejection) -> Ended {
        Ended(Answer::Outcome { index: 0, outcome: Err(why) })
    }
}

impl Gateway {
    /// Carries out a change of the machines for a client.
    pub(crate) async fn change(
        &self,
        principal: &str,
        change: Change,
        options: ChangeOptions<'_>,
        deadline: Instant,
    ) -> Result<Answer, Failure> {
        if let Change::Migrate { .. } | Change::IfEmpty { .. } = change {
            let message = "a client cannot request a migration step; the leader does it by itself";
            return Err(Failure::new(FailureKind::BadRequest, message));
        }
        let auth = pgraft_bundle::auth();
        if let Change::Install { machine, sha256, .. } = &change
            && machine == auth.name
            && *sha256 != auth.sha256
        {
            let message = "the name \"auth\" is reserved for the users and roles of etcd's API";
            return Err(Failure::new(FailureKind::BadRequest, message).hint("Use another name."));
        }
        failover::check_change(&change)?;
        if matches!(change, Change::Wake { .. })
            && let Some(id) = self.older_member().await
        {
            let message = format!("node {id} has a version of pgraft that cannot start a timer");
            return Err(Failure::new(FailureKind::BadRequest, message).hint("Upgrade it first."));
        }
        if enables_reuse_of_ids(&change) {
            self.require_release_1_3(deadline).await?;
        }
        let (gateway, change, wait) = (self, &change, deadline - Instant::now());
        let changing = Changing { gateway, principal, change, options, deadline, wait };
        match changing.run().await {
            Err(Ended(Answer::Failed(failure))) => Err(failure),
            Ok(answer) | Err(Ended(answer)) => Ok(answer),
        }
    }
}

/// Whether the change installs this program's module `membership`. It lets a member have the id of
/// a removed one, and releases up to 1.2.0 can mistake such a member for the removed one.
fn enables_reuse_of_ids(change: &Change) -> bool {
    let Change::Upgrade { machine, sha256, .. } = change else { return false };
    machine == MEMBERSHIP
        && pgraft_bundle::modules().iter().any(|it| it.name == MEMBERSHIP && it.sha256 == *sha256)
}

struct Changing<'a> {
    gateway: &'a Gateway,
    principal: &'a str,
    change: &'a Change,
    options: ChangeOptions<'a>,
    deadline: Instant,
    /// The time from the request to its deadline.
    wait: Duration,
}

impl Changing<'_> {
    async fn run(&self) -> Result<Answer, Ended> {
        let mut trial = self.try_out().await?;
        if self.options.dry_run {
            return Ok(Answer::Json(report(&trial, None)));
        }
        if let Some(text) = trial.refusal.take() {
            return Err(Rejection::with_message(HostCode::BadModule, text).into());
        }
        let (index, reply) = self.propose_with_copy(&mut trial).await?;
        for warning in &trial.warnings {
            tracing::warn!(machine = self.name(), index = index.0, warning, "machine changed");
        }
        let Some(progress) = self.options.progress else {
            return Ok(Answer::Outcome { index: index.0, outcome: Ok(reply) });
        };
        let problem =
            self.while_client_waits(self.follow(&trial, progress)).await.map_err(|why| {
                let message =
                    format!("the change has begun, but its end is unknown: {}", why.message);
                Failure::new(FailureKind::Unknown, message).hint("See the list of machines.")
            })?;
        let outcome = match problem {
            None => return Ok(Answer::Json(report(&trial, Some(index)))),
            Some(text) => Err(Rejection::with_message(HostCode::Conflict, text)),
        };
        Ok(Answer::Outcome { index: index.0, outcome })
    }

    async fn try_out(&self) -> Result<Rehearsal, Ended> {
        let (gateway, change, options) = (self.gateway, self.change, self.options);
        let module = self.module().await?;
        if let Some(sha256) = module {
            // The way back must not depend on a node that is down.
            let force = options.force || matches!(change, Change::Rollback { .. });
            gateway.make_ready(&sha256, force, self.deadline()).await??;
        } else if !options.dry_run && !matches!(change, Change::Limit { .. }) {
            return Ok(Rehearsal::default());
        }
        gateway.wait_until_readable(self.deadline()).await?;
        if let Some(progress) = options.progress {
            progress.replace("trying the change on a copy of the rows".to_owned());
        }
        let (change, probes, anyway) = (change.clone(), probes::for_change(change), options.anyway);
        let trial = gateway.readers().ask(move |on| on.rehearse(&change, &probes, anyway));
        Ok(self.while_client_waits(trial).await??)
    }

    /// The module that the machine would run after the change.
    async fn module(&self) -> Result<Option<Sha256Bytes>, Failure> {
        Ok(match self.change {
            Change::Install { sha256, .. } | Change::Upgrade { sha256, .. } => Some(*sha256),
            // This node may have started after the previous module last ran, so it may not be
            // loaded.
            Change::Rollback { .. } => self.machine().await?.map(|row| {
                row.previous.filter(|_| row.migration.is_none()).map_or(row.sha256, |it| it.sha256)
            }),
            _ => None,
        })
    }

    /// Writes the change to the log. An upgrade that can damage rows keeps a copy of them.
    async fn propose_with_copy(&self, trial: &mut Rehearsal) -> Result<(Index, Vec<u8>), Ended> {
        let mut change = self.change.clone();
        let adds_copy = trial.needs_copy && self.name() != MEMBERSHIP;
        let (true, Change::Upgrade { keep_copy: keep @ false, .. }) = (adds_copy, &mut change)
        else {
            return self.propose(change, trial).await;
        };
        *keep = true;
        for _ in 0..COPY_ATTEMPTS {
            match self.propose(change.clone(), trial).await {
                Err(Ended(Answer::Outcome { outcome: Err(why), .. }))
                    if why == pgraft_host::has_effects() =>
                {
                    sleep(PAUSE).await;
                }
                done => {
                    let text = "a copy of the old rows is kept for a rollback with restore; it \
                                grows with each changed row until you drop it";
                    trial.warnings.push(text.to_owned());
                    return done;
                }
            }
        }
        if trial.rows_after < trial.rows_before && !self.options.anyway {
            return Err(pgraft_host::has_effects().into());
        }
        let text = "no copy of the old rows is kept, because the machine is sending commands";
        trial.warnings.push(text.to_owned());
        self.propose(self.change.clone(), trial).await
    }

    async fn propose(
        &self,
        mut change: Change,
        trial: &mut Rehearsal,
    ) -> Result<(Index, Vec<u8>), Ended> {
        if !trial.empty_tables.is_empty() && !self.options.anyway {
            if let Some(id) = self.gateway.older_member().await {
                trial.empty_tables.clear();
                trial.warnings.push(format!(
                    "node {id} has an earlier version of pgraft, so it was not checked that the \
                     changed tables have stayed empty since the trial"
                ));
            } else {
                let prefixes = trial.empty_tables.clone();
                change = Change::IfEmpty { prefixes, change: Box::new(change) };
            }
        }
        let payload = change.encode().into();
        match self.gateway.command(MACHINES, self.principal, payload, self.deadline()).await? {
            (index, Ok(reply)) => Ok((index, reply)),
            (Index(index), outcome) => Err(Ended(Answer::Outcome { index, outcome })),
        }
    }

    /// Waits for the end of the conversion. Returns what has gone wrong.
    async fn follow(&self, trial: &Rehearsal, to: &Progress) -> Result<Option<String>, Failure> {
        while let (Change::Upgrade { sha256, .. }, 1..) = (self.change, trial.steps) {
            let Some(row) = self.machine_after_election().await? else {
                return Ok(Some("the machine was removed during its conversion".to_owned()));
            };
            let step = match row.migration {
                Some(migration) if migration.to == *sha256 => migration.step,
                _ if row.sha256 == *sha256 => break,
                _ if row.failure.is_empty() => {
                    return Ok(Some("somebody has changed the module again".to_owned()));
                }
                _ => {
                    let end = "the old module continues with the old rows";
                    return Ok(Some(format!("the conversion has failed ({}); {end}", row.failure)));
                }
            };
            let bound = if trial.complete { "about" } else { "more than" };
            to.replace(format!("converting the rows: step {step} of {bound} {}", trial.steps));
            sleep(PAUSE).await;
        }
        if !trial.needs_review || self.options.anyway {
            return Ok(None);
        }
        self.machine_after_election().await?;
        to.replace("checking the rows".to_owned());
        let (name, all) = (self.name().to_owned(), !trial.complete);
        let found = self.gateway.readers().ask(move |on| on.review(&name, all)).await?;
        let how = if trial.steps > 0 { " with restore" } else { "" };
        Ok(found.map(|why| format!("the module has changed, but {why}. A rollback{how} undoes it")))
    }

    async fn machine(&self) -> Result<Option<Registration>, Failure> {
        self.gateway.wait_until_readable(self.deadline()).await?;
        let machines = in_time(self.deadline(), self.gateway.readers().machines()).await?;
        Ok(machines.into_iter().find(|it| it.name == self.name()).map(|listed| listed.row))
    }

    async fn machine_after_election(&self) -> Result<Option<Registration>, Failure> {
        let deadline = self.deadline();
        loop {
            match self.machine().await {
                Err(why) if why.kind == FailureKind::NoLeader && Instant::now() < deadline => {}
                done => return done,
            }
        }
    }

    /// Runs work that may be given up at any point, and whose time grows with the rows.
    async fn while_client_waits<T>(
        &self,
        work: impl Future<Output = Result<T, Failure>>,
    ) -> Result<T, Failure> {
        let Some(progress) = self.options.progress else {
            return in_time(self.deadline, work).await;
        };
        tokio::select! {
            biased;
            () = progress.gone.notified() => Err(stopping()),
            done = work => done,
        }
    }

    fn deadline(&self) -> Instant {
        if self.options.progress.is_some() { Instant::now() + self.wait } else { self.deadline }
    }

    fn name(&self) -> &str {
        self.change.machine().unwrap_or_default()
    }
}

/// The result of a trial run, as JSON.
fn report(rehearsal: &Rehearsal, index: Option<Index>) -> String {
    let manifest = rehearsal.manifest.as_ref();
    serde_json::json!({
        "module": manifest.map(|manifest| &manifest.name),
        "version": manifest.map(|manifest| &manifest.version),
        "schema_now": rehearsal.schema,
        "schema_then": manifest.map(|manifest| manifest.schema),
        "migration_steps": rehearsal.steps,
        "complete": rehearsal.complete,
        "fuel": rehearsal.fuel,
        "rows_written": rehearsal.rows_written,
        "bytes_written": rehearsal.bytes_written,
        "rows_read": rehearsal.rows_read,
        "objection": rehearsal.invariant_violation,
        "rows_now": rehearsal.rows_before,
        "rows_then": rehearsal.rows_after,
        "refusal": rehearsal.refusal,
        "warnings": rehearsal.warnings,
        "index": index.map(|index| index.0),
    })
    .to_string()
}
