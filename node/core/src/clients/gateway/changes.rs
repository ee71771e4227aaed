//! Changes of the machines (install, upgrade, roll back, remove, limits), and the list of machines.
//!
//! A change is written to the log like any other command, but only after every voter (with `force`:
//! a majority) has loaded its module and a trial run on a snapshot succeeded. So these voters need
//! no compiler when they apply the change, and no machine gets a module that cannot run.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use pgraft_host::{
    Change, HostCode, Listed, MACHINES, Outcome, Rehearsal, Rejection, Sha256Bytes, hex,
};
use pgraft_replica::{Index, NodeId};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout_at};

use super::{Gateway, in_time, stopping};
use crate::clients::rpc::{Answer, Failure, FailureKind};
use crate::consensus::DriverRequest;
use crate::consensus::peer_rpc::{PeerReply, PeerRequest};
use crate::machines::failover;
use crate::machines::module_loader::{Readiness, short};

/// Pause before a voter that is not ready is asked again.
const RETRY: Duration = Duration::from_millis(100);
/// How long a voter may be unreachable or fail before the change is given up.
const FAILING_MAX: Duration = Duration::from_secs(10);

/// Options of a change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ChangeOptions {
    /// Only report what the change would do.
    pub(crate) dry_run: bool,
    /// Only a majority of the voters must be ready, not all.
    pub(crate) force: bool,
}

impl Gateway {
    /// Carries out a change of the machines for a client.
    pub(crate) async fn change(
        &self,
        principal: &str,
        change: Change,
        options: ChangeOptions,
        deadline: Instant,
    ) -> Result<Answer, Failure> {
        if let Change::Migrate { .. } = change {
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
        let module = self.module_of(&change, deadline).await?;
        if let Some(sha256) = module
            && let Err(rejection) = self.make_ready(&sha256, options, deadline).await?
        {
            return Ok(answer(Index::ZERO, Err(rejection)));
        }
        if options.dry_run || module.is_some() {
            match in_time(deadline, self.readers().rehearse(change.clone())).await? {
                Ok(rehearsal) if options.dry_run => return Ok(Answer::Json(report(&rehearsal))),
                Ok(_) => {}
                Err(rejection) => return Ok(answer(Index::ZERO, Err(rejection))),
            }
        }
        let payload = Bytes::from(change.encode());
        let (index, outcome) = self.command(MACHINES, principal, payload, deadline).await?;
        Ok(answer(index, outcome))
    }

    /// The module that a machine would run after the change.
    async fn module_of(
        &self,
        change: &Change,
        deadline: Instant,
    ) -> Result<Option<Sha256Bytes>, Failure> {
        match change {
            Change::Install { sha256, .. } | Change::Upgrade { sha256, .. } => Ok(Some(*sha256)),
            Change::Rollback { machine, .. } => {
                self.wait_until_readable(deadline).await?;
                let machines = in_time(deadline, self.readers().machines()).await?;
                let row = machines.into_iter().find(|listed| listed.name == *machine);
                // This node may have started after the previous module last ran, so it may not be
                // loaded.
                Ok(row.and_then(|listed| listed.row.previous).map(|previous| previous.sha256))
            }
            _ => Ok(None),
        }
    }

    /// Waits until the voters have loaded a module.
    async fn make_ready(
        &self,
        sha256: &Sha256Bytes,
        options: ChangeOptions,
        deadline: Instant,
    ) -> Result<Result<(), Rejection>, Failure> {
        let Some((id, readiness)) = self.unready(*sha256, options, deadline).await? else {
            return Ok(Ok(()));
        };
        let module = short(sha256);
        match readiness {
            Readiness::Refused(why) => {
                let text = format!("module {module} cannot be run: {why}");
                Ok(Err(Rejection::with_message(HostCode::BadModule, text)))
            }
            Readiness::NotHere => {
                let text = format!("module {module} is not uploaded completely; upload it again");
                Ok(Err(Rejection::with_message(HostCode::ModuleMissing, text)))
            }
            Readiness::Failed(why) => {
                let message = format!("node {id} is not ready to run module {module}: {why}");
                let hint = "All voters must be ready; a majority is enough with force.";
                Err(Failure::new(FailureKind::NotReady, message).hint(hint))
            }
            Readiness::Ready => unreachable!("it is among the unready"),
        }
    }

    /// Returns a node that is not ready, or `None` if all required nodes are. The voters are
    /// required, and also this node, which runs the change on a snapshot first. Nodes are asked
    /// until they are ready, the module is refused, or the time is up.
    async fn unready(
        &self,
        sha256: Sha256Bytes,
        options: ChangeOptions,
        deadline: Instant,
    ) -> Result<Option<(NodeId, Readiness)>, Failure> {
        let answer = self.ask(|reply| DriverRequest::Voters { reply }).await;
        let (own, voters) = answer.ok_or_else(stopping)?;
        // Loading continues after the deadline, so a later attempt can succeed.
        let pending = Readiness::Failed("it did not answer in time; try again later".to_owned());
        let mut unready: BTreeMap<NodeId, Readiness> =
            voters.iter().chain([&own]).map(|node| (*node, pending.clone())).collect();
        let mut asking = JoinSet::new();
        for node in unready.keys().copied() {
            let gateway = self.clone();
            asking.spawn(async move {
                let until_ready = gateway.until_ready(node, node == own, sha256, deadline);
                (node, until_ready.await)
            });
        }
        while let Ok(Some(readiness)) = timeout_at(deadline, asking.join_next()).await {
            let (node, readiness) = readiness.map_err(|_| stopping())?;
            match readiness {
                Readiness::Ready => unready.remove(&node),
                // A refused module is a better error message than a node that has not answered yet.
                Readiness::Refused(_) => return Ok(Some((node, readiness))),
                _ => unready.insert(node, readiness),
            };
            let missing = voters.iter().filter(|voter| unready.contains_key(voter)).count();
            if options.force && 2 * missing < voters.len() && !unready.contains_key(&own) {
                return Ok(None);
            }
        }
        Ok(unready.pop_first())
    }

    /// Asks one node repeatedly until it is ready, refuses the module, or is given up.
    async fn until_ready(
        &self,
        node: NodeId,
        own: bool,
        sha256: Sha256Bytes,
        deadline: Instant,
    ) -> Readiness {
        let mut failing_since = None;
        let mut readiness = Readiness::Failed("it was not asked in time; try again".to_owned());
        while Instant::now() + RETRY < deadline {
            readiness = if own {
                self.prepare(&sha256).await
            } else {
                match self.call(node, &PeerRequest::Prepare(sha256), deadline).await {
                    Ok(PeerReply::Prepared(engine)) => same_engine(&engine),
                    Ok(PeerReply::Unrunnable(why)) => Readiness::Refused(why),
                    Ok(PeerReply::Missing) => Readiness::NotHere,
                    Ok(PeerReply::Refused(why)) => Readiness::Failed(why),
                    Ok(_) => Readiness::Failed("it answered something else".to_owned()),
                    Err(error) => Readiness::Failed(error.to_string()),
                }
            };
            let now = Instant::now();
            let since = match readiness {
                Readiness::Ready | Readiness::Refused(_) => break,
                Readiness::NotHere => *failing_since.insert(now),
                Readiness::Failed(_) => *failing_since.get_or_insert(now),
            };
            if now.duration_since(since) > FAILING_MAX {
                break;
            }
            sleep(RETRY).await;
        }
        readiness
    }

    /// Loads a module on this node.
    async fn prepare(&self, sha256: &Sha256Bytes) -> Readiness {
        match self.readers().generation().await {
            Ok(generation) => self.loader().prepare_on_thread(*sha256, generation).await,
            Err(failure) => Readiness::Failed(failure.to_string()),
        }
    }

    /// Answers a peer that asks whether this node can run a module.
    pub(crate) async fn serve_prepare(&self, sha256: &Sha256Bytes) -> PeerReply {
        match self.prepare(sha256).await {
            Readiness::Ready => PeerReply::Prepared(pgraft_host::engine_fingerprint()),
            Readiness::NotHere => PeerReply::Missing,
            Readiness::Refused(why) => PeerReply::Unrunnable(why),
            Readiness::Failed(why) => PeerReply::Refused(why),
        }
    }

    /// Lists all machines, as JSON.
    pub(crate) async fn list(&self, stale: bool, deadline: Instant) -> Result<Answer, Failure> {
        if !stale {
            self.wait_until_readable(deadline).await?;
        }
        let machines = in_time(deadline, self.readers().machines()).await?;
        let machines: Vec<serde_json::Value> = machines.iter().map(listed).collect();
        Ok(Answer::Json(serde_json::Value::from(machines).to_string()))
    }

    /// Reads the stored events of a machine.
    pub(crate) async fn events(
        &self,
        machine: String,
        since: u64,
        limit: u32,
        deadline: Instant,
    ) -> Result<Answer, Failure> {
        self.wait_until_readable(deadline).await?;
        Ok(match in_time(deadline, self.readers().events(machine, since, limit)).await? {
            Some(events) => Answer::Events(events),
            None => answer(Index::ZERO, Err(Rejection::host(HostCode::UnknownMachine))),
        })
    }
}

fn answer(index: Index, outcome: Outcome) -> Answer {
    Answer::Outcome { index: index.0, outcome }
}

/// A node is ready only if it has the wasmtime configuration of this node: with another one, it
/// could compute different results.
fn same_engine(theirs: &str) -> Readiness {
    let ours = pgraft_host::engine_fingerprint();
    if theirs == ours {
        return Readiness::Ready;
    }
    Readiness::Failed(format!(
        "it runs modules with {theirs:?}, this node with {ours:?}; upgrade the program everywhere"
    ))
}

/// The result of a trial run, as JSON.
fn report(rehearsal: &Rehearsal) -> String {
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
    })
    .to_string()
}

fn listed(listed: &Listed) -> serde_json::Value {
    let (row, manifest) = (&listed.row, listed.manifest.as_ref());
    let mut values = row.limits;
    let limits: serde_json::Map<String, serde_json::Value> = pgraft_host::limits::LimitName::ALL
        .into_iter()
        .map(|limit| (limit.as_str().to_owned(), (*values.value_mut(limit)).into()))
        .collect();
    serde_json::json!({
        "name": listed.name,
        "module": manifest.map(|manifest| &manifest.name),
        "version": manifest.map(|manifest| &manifest.version),
        "sha256": hex(&row.sha256),
        "schema": row.schema,
        "state": if row.migration.is_some() { "migrating" } else { "running" },
        "migrating_to": row.migration.map(|migration| hex(&migration.to)),
        "migration_step": row.migration.map(|migration| migration.step),
        "previous_sha256": row.previous.map(|previous| hex(&previous.sha256)),
        "has_copy": row.has_copy,
        "rows": listed.rows,
        "bytes": listed.bytes,
        "limits": limits,
        "keyed": manifest.map(|manifest| manifest.keyed),
        "api": manifest.map(|manifest| &manifest.api),
        "changed_index": row.changed_at.0,
        "changed_ms": row.changed_ms,
        "changed_by": row.changed_by,
        "last_failure": row.failure,
    })
}
