//! Changes of the members. The membership machine makes one change at a time and rejects a second
//! one, so a request waits here until the previous change is complete. `completion.rs` waits for
//! its own result.

mod completion;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use pgraft_failover::Cluster;
use pgraft_host::{HostCode, Outcome};
use pgraft_membership::{Command, Member, Query, Rejection, Reply, Role};
use pgraft_replica::{Index, NodeId};
use pgraft_tls::Certificate;
use pgraft_transport::reused_id;
use tokio::time::{Instant, sleep, timeout_at};

use super::{Gateway, RETRY_MS, in_time, stopping};
use crate::consensus::DriverRequest;
use crate::machines::{FAILOVER, MEMBERSHIP, NODE, failover};
use crate::rpc::{Failure, FailureKind};

/// Rejection by the membership machine: another change is in progress.
const BUSY: u32 = Rejection::Busy(0, Role::Joining).code();
/// A request stops waiting this long before its deadline, so that the machine can still say why it
/// rejects the change.
const ANSWER_TIME: Duration = Duration::from_millis(300);
/// Time in which the replacement of a member must begin, and time for all its steps. The second is
/// long, because a member that was removed must also be added again.
const REPLACE_BEGIN_TIME: Duration = Duration::from_secs(3);
const REPLACE_TIME: Duration = Duration::from_secs(60);

impl Gateway {
    /// Sends a client's command to the membership machine, when no other change is in progress.
    /// A removal, promotion or demotion returns when it is complete.
    pub(super) async fn change_members(
        &self,
        principal: &str,
        payload: Bytes,
        deadline: Instant,
    ) -> Result<(Index, Outcome), Failure> {
        let until = deadline - ANSWER_TIME;
        let command = Command::decode(&payload);
        let answering = Arc::clone(&self.shared.answering).read_owned().await;
        let (own, _) =
            self.ask(|reply| DriverRequest::Voters { reply }).await.ok_or_else(stopping)?;
        let (members, accepted) = loop {
            let members = self.members_after_change(until, deadline).await?;
            match command {
                Ok(Command::Remove { id }) => {
                    let is_it = |one: &&Member| one.id == id && one.role != Role::Gone;
                    if let Some(member) = members.iter().find(is_it)
                        && let Some(cluster) = self.failover_cluster(deadline).await?
                    {
                        failover::check_removal(&cluster, member)?;
                    }
                    self.check_removal(id).await?;
                }
                Ok(Command::Demote { id }) => self.check_removal(id).await?,
                Ok(Command::Promote { id }) => self.check_promotion(id)?,
                _ => {}
            }
            match self.command(MEMBERSHIP, principal, payload.clone(), deadline).await? {
                (_, Err(rejection)) if rejection.code == BUSY && Instant::now() < until => {}
                rejected @ (_, Err(_)) => return Ok(rejected),
                accepted => break (members, accepted),
            }
        };
        match (command, members.iter().find(|it| it.id == own.get())) {
            (Ok(Command::Remove { id }), Some(own)) if id == own.id => {
                self.await_own_removal(own, &members, answering, deadline).await?;
            }
            (Ok(Command::Remove { id }), _) => self.await_role(id, Role::Gone, deadline).await?,
            (Ok(Command::Promote { id }), _) => self.await_role(id, Role::Voter, deadline).await?,
            (Ok(Command::Demote { id }), _) => self.await_role(id, Role::Learner, deadline).await?,
            _ => {}
        }
        Ok(accepted)
    }

    /// Replaces the member `name` by a new one with the same name and address, whose data directory
    /// has this incarnation. Returns its id and all members. Several nodes may do this at the same
    /// time.
    ///
    /// A member that was added and has never run needs no replacement. As at a first start, the
    /// node at its address becomes this member, if the `certificate` allows it that name.
    ///
    /// # Errors
    /// A message for the node that wants to join anew.
    pub(crate) async fn replace_member(
        &self,
        name: &str,
        address: &str,
        incarnation: u128,
        certificate: Option<&Certificate>,
    ) -> Result<(u64, Vec<Member>), String> {
        let (begin_by, deadline) =
            (Instant::now() + REPLACE_BEGIN_TIME, Instant::now() + REPLACE_TIME);
        let is_done =
            |one: &Member| [incarnation, reused_id::mark(incarnation)].contains(&one.incarnation);
        let is_vacant = |one: &Member| one.role == Role::Learner && !one.is_announced();
        let may_take = |one: &&Member| {
            one.address == address
                && (is_vacant(one) || is_done(one))
                && certificate.is_none_or(|it| it.is_of_member(&one.name, address))
        };
        let named = |members: &[Member]| {
            let present = || members.iter().filter(|one| one.role != Role::Gone);
            present().find(|one| one.name == name).or_else(|| present().find(may_take)).cloned()
        };
        let members = self.members_after_change(begin_by, begin_by).await;
        let members = members.map_err(|failure| failure.message)?;
        // A node cannot add itself, so that a removed member stays removed.
        let old = named(&members).ok_or_else(|| not_a_member(name, address, &members))?;
        if old.address != address {
            return Err(format!("member {name} has the address {}, not {address}", old.address));
        }
        if is_done(&old) {
            return Ok((old.id, members));
        }
        self.check_replacement(&old).await?;
        let stays_learner = self.is_permanent_learner(&old).await.map_err(|it| it.message)?;
        while Instant::now() < deadline {
            if let Ok(members) = self.members_after_change(deadline, deadline).await {
                let command = match named(&members) {
                    Some(new) if is_done(&new) => return Ok((new.id, members)),
                    Some(new) if is_vacant(&new) => {
                        let incarnation = match new.incarnation {
                            Member::NO_DIRECTORY => reused_id::mark(incarnation),
                            _ => incarnation,
                        };
                        Command::Announce { id: new.id, incarnation }
                    }
                    Some(Member { id, .. }) if id == old.id => {
                        self.check_replacement(&old).await?;
                        Command::Remove { id }
                    }
                    Some(other) => return Err(format!("{name} is now member {}", other.id)),
                    None if stays_learner => {
                        Command::AddLearner { name: name.into(), address: address.into() }
                    }
                    None => Command::Add { id: 0, name: name.into(), address: address.into() },
                };
                // The next member list shows whether the command took effect.
                let sent = self.command(MEMBERSHIP, NODE, command.encode().into(), deadline).await;
                if matches!(sent, Ok((_, Ok(_)))) {
                    continue;
                }
            }
            sleep(Duration::from_millis(10 * RETRY_MS)).await;
        }
        Err(format!("member {name} was not replaced in time"))
    }

    /// Whether only a client may give this member a vote. An old module has no such members.
    async fn is_permanent_learner(&self, member: &Member) -> Result<bool, Failure> {
        if member.role != Role::Learner {
            return Ok(false);
        }
        let query = Query::Learners.encode();
        let answer = self.readers.query(MEMBERSHIP.to_owned(), NODE.to_owned(), query).await?;
        let reply = answer.outcome.ok().and_then(|reply| Reply::decode(&reply).ok());
        Ok(matches!(reply, Some(Reply::Members(all)) if all.iter().any(|it| it.id == member.id)))
    }

    /// Gives this node's member the name of the node.
    pub(crate) async fn take_name(self, id: u64, name: String) {
        let rename = Bytes::from(Command::Rename { id, name: name.clone() }.encode());
        loop {
            let deadline = Instant::now() + REPLACE_BEGIN_TIME;
            let members = self.members_after_change(deadline, deadline).await.unwrap_or_default();
            match members.iter().find(|member| member.id == id) {
                Some(own) if own.name == name => return,
                Some(own) => {
                    let renamed = self.command(MEMBERSHIP, NODE, rename.clone(), deadline).await;
                    if let Ok((_, Err(why))) = renamed {
                        return tracing::warn!(
                            why = why.message,
                            "the member keeps the name {}",
                            own.name
                        );
                    }
                }
                None => {}
            }
            sleep(Duration::from_millis(10 * RETRY_MS)).await;
        }
    }

    /// Refuses to replace a member that is running: the asking node is then a copy of it.
    async fn check_replacement(&self, old: &Member) -> Result<(), String> {
        let voters = self.ask(|reply| DriverRequest::Voters { reply }).await;
        let (own, _) = voters.ok_or_else(|| stopping().message)?;
        let peers = self.shared.transport.status();
        if own.get() == old.id || peers.iter().any(|it| it.node.get() == old.id && it.connected) {
            let Member { name, address, .. } = old;
            return Err(format!(
                "member {name} is running at {address}; give this node its own name and address"
            ));
        }
        self.check_removal(old.id).await.map_err(|failure| failure.message)
    }

    /// The current member list, as soon as no change is in progress, or at the time `until`.
    pub(crate) async fn members_after_change(
        &self,
        until: Instant,
        deadline: Instant,
    ) -> Result<Vec<Member>, Failure> {
        self.members_when(|members| !members.iter().any(is_changing), until, deadline).await
    }

    /// The current member list, as soon as `holds` is true for it, or at the time `until`.
    async fn members_when(
        &self,
        holds: impl Fn(&[Member]) -> bool,
        until: Instant,
        deadline: Instant,
    ) -> Result<Vec<Member>, Failure> {
        self.wait_until_readable(deadline).await?;
        loop {
            let query = Query::Members.encode();
            let answer = self.readers.query(MEMBERSHIP.to_owned(), NODE.to_owned(), query);
            let answer = in_time(deadline, answer).await?;
            let reply = answer.outcome.as_deref().ok().and_then(|reply| Reply::decode(reply).ok());
            // The machine answers no query while it is being upgraded. Its rejection of the command
            // then explains this.
            let members =
                if let Some(Reply::Members(members)) = reply { members } else { Vec::new() };
            if holds(&members) {
                return Ok(members);
            }
            match timeout_at(until, self.readers.wait_until_applied(answer.index.next())).await {
                Ok(Some(_)) => {}
                Ok(None) => return Err(stopping()),
                Err(_elapsed) => return Ok(members),
            }
        }
    }

    /// The state of the servers of `pgraft run` on this node; `None` if there are none.
    pub(crate) async fn failover_cluster(
        &self,
        deadline: Instant,
    ) -> Result<Option<Cluster>, Failure> {
        let query = serde_json::json!(pgraft_failover::Query::Cluster).to_string().into_bytes();
        let answer = self.readers.query(FAILOVER.to_owned(), NODE.to_owned(), query);
        let cluster = match in_time(deadline, answer).await?.outcome {
            Ok(reply) => serde_json::from_slice(&reply).map_err(|error| error.to_string()),
            Err(why) if why.host_code() == Some(HostCode::UnknownMachine) => Ok(None),
            Err(why) => Err(why.message),
        };
        cluster.map_err(|why| {
            let message = format!("the voters of the machine \"{FAILOVER}\" are unknown: {why}");
            Failure::new(FailureKind::NotReady, message).hint("Nothing was changed. Try again.")
        })
    }

    /// Refuses to promote a member that this node does not reach. The leader also checks that the
    /// member has caught up.
    fn check_promotion(&self, id: u64) -> Result<(), Failure> {
        let peers = self.shared.transport.status();
        if !peers.iter().any(|peer| peer.node.get() == id && !peer.connected) {
            return Ok(());
        }
        let message = format!("member {id} cannot be promoted: this node does not reach it");
        Err(Failure::new(FailureKind::BadRequest, message)
            .hint("Start it. It is promoted automatically when it has caught up."))
    }

    /// Refuses to remove a voter unless this node reaches a majority of the other voters. Without a
    /// majority, the cluster would stop.
    async fn check_removal(&self, removed: u64) -> Result<(), Failure> {
        let voters = self.ask(|reply| DriverRequest::Voters { reply }).await;
        let (own, mut voters) = voters.ok_or_else(stopping)?;
        let was_voter = NodeId::new(removed).is_some_and(|id| voters.remove(&id));
        let peers = self.shared.transport.status();
        let is_reached = |id: &&NodeId| {
            **id == own || peers.iter().any(|peer| peer.node == **id && peer.connected)
        };
        let (reached, left) = (voters.iter().filter(is_reached).count(), voters.len());
        if !was_voter || reached * 2 > left || left == 0 {
            return Ok(());
        }
        let message = format!(
            "member {removed} cannot be removed: this node reaches only {reached} of the {left} \
             other voters, so the cluster would stop"
        );
        Err(Failure::new(FailureKind::BadRequest, message)
            .hint("Start the others, or remove them first."))
    }
}

fn is_changing(member: &Member) -> bool {
    matches!(member.role, Role::Joining | Role::Promoting | Role::Leaving)
}

/// Tells a node that wants to join anew how it can become a member.
fn not_a_member(name: &str, address: &str, members: &[Member]) -> String {
    let add = format!("`pgraft member add {name} {address}` on a member");
    match members.iter().find(|one| one.role != Role::Gone && one.address == address) {
        Some(Member { id, name: other, .. }) => format!(
            "the member at {address} is named {other}, not {name}; to replace it, run `pgraft \
             member remove {id}` and {add}"
        ),
        None => format!("{name} is not a member; run {add}"),
    }
}
