//! Asks the other nodes whether they can apply a change of the machines.

use std::collections::BTreeMap;
use std::time::Duration;

use pgraft_host::{HostCode, Rejection, Sha256Bytes};
use pgraft_membership::{Member, Role};
use pgraft_replica::NodeId;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout_at};

use super::{Gateway, stopping};
use crate::consensus::DriverRequest;
use crate::consensus::peer_rpc::{PeerReply, PeerRequest};
use crate::machines::module_loader::{Readiness, short};
use crate::rpc::{Failure, FailureKind};

/// Pause before a voter that is not ready is asked again.
const RETRY: Duration = Duration::from_millis(100);
/// How long a voter may be unreachable or fail before the change is given up.
const FAILING_MAX: Duration = Duration::from_secs(10);

impl Gateway {
    /// A member that says that it would stop at an entry of version 2.
    pub(super) async fn older_member(&self) -> Option<NodeId> {
        for peer in self.shared.transport.status().into_iter().filter(|peer| peer.connected) {
            let until = Instant::now() + self.shared.election_wait;
            let reply = self.call(peer.node, &PeerRequest::KnowsVersion2, until).await;
            if matches!(reply, Ok(PeerReply::Refused(_))) {
                return Some(peer.node);
            }
        }
        None
    }

    /// Fails unless each member shows now that it runs release 1.3 or later. No answer is stored,
    /// because a node can return to its earlier release.
    pub(super) async fn require_release_1_3(&self, deadline: Instant) -> Result<(), Failure> {
        let answer = self.ask(|reply| DriverRequest::Voters { reply }).await;
        let (own, _) = answer.ok_or_else(stopping)?;
        let members = self.members_after_change(Instant::now(), deadline).await?;
        for Member { id, name, .. } in members.iter().filter(|it| it.role != Role::Gone) {
            let Some(node) = NodeId::new(*id).filter(|node| *node != own) else { continue };
            let until = deadline.min(Instant::now() + self.shared.election_wait);
            // Earlier releases do not know this request.
            let (problem, hint) = match self.call(node, &PeerRequest::LogTime, until).await {
                Ok(PeerReply::LogTime(_)) => continue,
                Ok(_) => ("runs an earlier release", "Upgrade pgraft there first."),
                Err(_) => ("does not answer", "Start it, or remove it from the cluster."),
            };
            let message = format!("all members need pgraft 1.3 for this, but {name} {problem}");
            return Err(Failure::new(FailureKind::NotReady, message).hint(hint));
        }
        Ok(())
    }

    /// Waits until the voters have loaded a module.
    pub(super) async fn make_ready(
        &self,
        sha256: &Sha256Bytes,
        force: bool,
        deadline: Instant,
    ) -> Result<Result<(), Rejection>, Failure> {
        let Some((id, readiness)) = self.unready(*sha256, force, deadline).await? else {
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
        force: bool,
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
            if force && 2 * missing < voters.len() && !unready.contains_key(&own) {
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
