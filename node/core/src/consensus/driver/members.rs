//! The member list: reads it from the membership machine, passes it to the transport, and checks
//! nodes that want to join.

use bytes::Bytes;
use pgraft_membership::{Member, Query, Role as MemberRole};
use pgraft_replica::{Index, Input, NodeId};
use pgraft_tls::Certificate;
use pgraft_transport::{ConnectionRefusal, Timing, reused_id};
use tokio::sync::oneshot;
use tokio::time::{Duration, Instant};

use super::Driver;
use crate::consensus::DriverEvent;
use crate::consensus::log_writer::LogJob;
use crate::machines::probes::members_despite;
use crate::machines::{MEMBERSHIP, NODE};
use crate::node::finding::Finding;
use crate::node::genesis::Genesis;
use crate::node::join_protocol::{JoinRequest, Welcome, address_book};
use crate::state::readers::Readers;

/// Attempts to read the member list, and the pause between two attempts.
const MEMBER_READS_MAX: u32 = 20;
const MEMBER_READ_PAUSE: Duration = Duration::from_millis(100);

impl Driver {
    /// Answers a node that wants to join. The answer contains the genesis, the node id and the
    /// addresses of the peers.
    pub(super) fn on_join(
        &self,
        request: &Bytes,
        certificate: Option<&Certificate>,
        reply: oneshot::Sender<Result<Bytes, String>>,
    ) {
        let answer = match JoinRequest::decode(request) {
            Err(error) => Err(error.to_string()),
            Ok(request) => match request.replaces.clone() {
                None if request.address.is_empty() && self.knows(&request) => {
                    return self.confirm_removal(reply);
                }
                None => self.admit(&request),
                // Otherwise any node could remove any member that is down.
                Some(name)
                    if certificate.is_some_and(|it| !it.is_of_member(&name, &request.address)) =>
                {
                    Err(format!("the certificate of the node does not contain its name {name}"))
                }
                // The transport of `pgraft etcd` has not checked it.
                Some(_) if !self.has_token(&request.token) => {
                    Err("initial_cluster_token is not that of the cluster".to_owned())
                }
                Some(name) => {
                    let (gateway, genesis) =
                        (self.parts.gateway.clone(), self.parts.genesis.clone());
                    let certificate = certificate.cloned();
                    tokio::spawn(async move {
                        let JoinRequest { address, incarnation, .. } = request;
                        let replaced = gateway
                            .replace_member(&name, &address, incarnation, certificate.as_ref())
                            .await;
                        let welcome = replaced.map(|(id, all)| Welcome::new(&genesis, id, &all));
                        let _gone = reply.send(welcome.map(|welcome| welcome.encode()));
                    });
                    return;
                }
            },
        };
        let _gone = reply.send(answer);
    }

    fn has_token(&self, token: &str) -> bool {
        Genesis::decode(&self.parts.genesis).is_ok_and(|it| it.token == token)
    }

    /// Whether the request is from a node of this cluster. `pgraft etcd` may lack the token.
    fn knows(&self, request: &JoinRequest) -> bool {
        let is_it = |it: &Member| it.is_announced() && it.incarnation == request.incarnation;
        self.parts.members.iter().any(is_it) || self.has_token(&request.token)
    }

    /// Sends the remaining members to a node whose client waits for the removal of that node.
    fn confirm_removal(&self, reply: oneshot::Sender<Result<Bytes, String>>) {
        let (gateway, deadline) =
            (self.parts.gateway.clone(), Instant::now() + Timing::default().join);
        tokio::spawn(async move {
            let members = gateway.members_after_removal(deadline).await;
            let welcome = members.map(|all| Welcome::new(&Bytes::new(), 0, &all).encode());
            let _gone = reply.send(welcome.ok_or_else(|| "the removal is not complete".to_owned()));
        });
    }

    fn admit(&self, request: &JoinRequest) -> Result<Bytes, String> {
        let members = &self.parts.members;
        let welcome = |id| Welcome::new(&self.parts.genesis, id, members).encode();
        // A removed node that has lost its state does not know the members. It gets their
        // addresses, and they refuse its connections with the reason that it was removed.
        let removed = members.iter().find(|member| {
            member.role == MemberRole::Gone
                && member.is_announced()
                && member.incarnation == request.incarnation
        });
        if let Some(member) = removed {
            return Ok(welcome(member.id));
        }
        // `pgraft etcd` needs no flag with its address when it starts again.
        let present = || members.iter().filter(|member| member.role != MemberRole::Gone);
        let known = present().find(|it| it.incarnation == request.incarnation && it.is_announced());
        let known = known.or_else(|| present().find(|member| member.address == request.address));
        let Some(member) = known else {
            return Err(format!(
                "{} is not the address of a member; add it first",
                request.address
            ));
        };
        // Only a node without files gets a reused id.
        if member.incarnation == Member::NO_DIRECTORY && request.incarnation == 0 {
            return Ok(welcome(member.id));
        }
        // A voter that has lost its disk is refused, because it could vote twice in one term.
        let new = matches!(member.role, MemberRole::Joining | MemberRole::Learner);
        let same = member.incarnation == request.incarnation && request.incarnation != 0;
        // A founding member that starts late has created its raft.db from its settings.
        let fresh = member.incarnation == 0 && (new || request.incarnation != 0);
        // This node cannot tell a first member that has never run from one that has lost its disk
        // before this node learnt of it.
        if !fresh && member.incarnation == 0 {
            return Err(format!(
                "node {} at {} is a voter already; if it is a first member that has never run, \
                 start it with initial_cluster_state = 'new'; if its folder is lost, run `pgraft \
                 member rejoin` on it",
                member.id, member.address
            ));
        }
        if !same && !fresh {
            return Err(format!(
                "node {} at {} has another data directory; if it is lost, run `pgraft member \
                 rejoin` on this server",
                member.id, member.address
            ));
        }
        Ok(welcome(member.id))
    }

    /// Reads the member list in the background. The result arrives as an event.
    pub(super) fn read_member_list(&self) {
        let (readers, events) = (self.parts.readers.clone(), self.parts.events.clone());
        tokio::spawn(async move {
            let mut error = String::new();
            for _ in 0..MEMBER_READS_MAX {
                match read_members(&readers, Query::Members).await {
                    Ok((index, members)) => {
                        let held = held_learners(&readers, &members).await;
                        let _ended = events.send(DriverEvent::Members { index, members, held });
                        return;
                    }
                    Err(why) => error = why,
                }
                tokio::time::sleep(MEMBER_READ_PAUSE).await;
            }
            let why = format!("the member list could not be read: {error}");
            let _ended = events.send(DriverEvent::Failed(why));
        });
    }

    /// Passes the members to the transport, which connects to no other nodes, and stores their
    /// addresses. Ends this node if its id belongs to another data directory.
    pub(super) fn update_peers(&mut self) {
        let me = self.parts.replica.view().id;
        let mut members = self.parts.members.clone();
        // A reported member that is missing in this node's member list, or that has taken an unused
        // id, was added by an entry that this node has not applied yet.
        for reported in &self.reported_members {
            match members.iter_mut().find(|known| known.id == reported.id) {
                None => members.push(reported.clone()),
                Some(known)
                    if !known.is_announced() && reused_id::is_marked(reported.incarnation) =>
                {
                    known.clone_from(reported);
                }
                Some(_) => {}
            }
        }
        let (peers, removed) = address_book(&members, me);
        let addresses = peers.values().map(|peer| peer.address.clone()).collect();
        self.parts.log.submit(LogJob::StoreMembers(addresses));
        if self.members_at > Index::ZERO {
            let present = members.into_iter().filter(|member| member.role != MemberRole::Gone);
            self.parts.transport.set_addresses(present.map(|member| member.address).collect());
        }
        self.parts.transport.set_peers(peers);
        self.parts.transport.set_removed(removed);
        let own = self.parts.members.iter().find(|member| member.id == me.get());
        let known = own.map_or(0, |member| member.incarnation);
        if known != 0 && known != self.parts.incarnation {
            self.exclude(Finding::id_taken(me));
        }
    }

    pub(super) fn on_refused_by(&mut self, peer: NodeId, why: &ConnectionRefusal) {
        match why {
            // The peer may mean the earlier member with this id.
            ConnectionRefusal::Removed if reused_id::is_marked(self.parts.incarnation) => {
                self.request_member_list();
            }
            // An empty directory begins with the id that the member had when the cluster was
            // founded. The member may have joined anew since.
            ConnectionRefusal::Removed if self.has_just_founded() => {
                self.exclude(Finding::refused_by(peer));
            }
            ConnectionRefusal::Removed => self.step(Input::RemovedByPeers),
            // This refusal is fatal only while the member list does not contain this data
            // directory. Once it does, the mistake is on the side of `peer`, which may belong to an
            // earlier cluster.
            ConnectionRefusal::Incarnation if !self.is_announced() => {
                self.exclude(Finding::refused_by(peer));
            }
            other => {
                let node = self.name_of(peer);
                tracing::warn!(node, why = %other, "peer refuses connections from this node");
            }
        }
    }

    /// Uses the member list that another node sent because this node is joining or has fallen
    /// behind. The list in this node's own state has priority.
    pub(super) fn on_welcomed(&mut self, members: Vec<Member>) {
        // This node cannot answer a leader whose new address it does not know, so it does not
        // receive the log entry with this address.
        let unreachable = self.unreachable_leader().map(NodeId::get);
        for member in &members {
            let mut known = self.parts.members.iter_mut();
            let Some(known) = known.find(|one| one.id == member.id) else { continue };
            if self.members_at == Index::ZERO {
                known.incarnation = member.incarnation;
            }
            if self.members_at == Index::ZERO || unreachable == Some(member.id) {
                known.address.clone_from(&member.address);
            }
        }
        self.reported_members = members;
        self.update_peers();
    }

    /// The leader, if this node has no connection to it.
    pub(super) fn unreachable_leader(&self) -> Option<NodeId> {
        let leader = self.parts.leadership.borrow().leader?;
        let peers = self.parts.transport.status();
        peers.iter().any(|peer| peer.node == leader && !peer.connected).then_some(leader)
    }

    /// Whether this node has created its files from its settings, and has applied nothing.
    fn has_just_founded(&self) -> bool {
        let view = self.parts.replica.view();
        view.applied == Index::ZERO && view.voters.contains(&view.id)
    }

    /// Whether this node's member list contains its data directory.
    fn is_announced(&self) -> bool {
        let (me, incarnation) = (self.parts.replica.view().id.get(), self.parts.incarnation);
        self.parts.members.iter().any(|one| one.id == me && one.incarnation == incarnation)
    }

    /// Called when this node has refused the connection of an unknown node, or cannot connect to
    /// the leader. The unknown node may be the leader, or the leader may have a new address. Then
    /// this node cannot receive the log entry with this change, so it asks the known members for
    /// the current list.
    pub(super) fn request_member_list(&self) {
        let me = self.parts.replica.view().id;
        let (peers, _) = address_book(&self.parts.members, me);
        let addresses = peers.into_values().map(|peer| peer.address).collect();
        self.parts.member_list_requests.send_replace(addresses);
    }
}

/// The ids of the learners that only a client may promote. An older module refuses the query.
async fn held_learners(readers: &Readers, members: &[Member]) -> Vec<u64> {
    if members.iter().all(|member| member.role != MemberRole::Learner) {
        return Vec::new();
    }
    let held = read_members(readers, Query::Learners).await.unwrap_or_default().1;
    held.iter().map(|member| member.id).collect()
}

/// Returns a list of members and the index at which it was read.
async fn read_members(readers: &Readers, query: Query) -> Result<(Index, Vec<Member>), String> {
    let answer = readers.query(MEMBERSHIP.to_owned(), NODE.to_owned(), query.encode()).await;
    let answer = answer.map_err(|failure| failure.to_string())?;
    let why = match answer.outcome.map(|reply| pgraft_membership::Reply::decode(&reply)) {
        Ok(Ok(pgraft_membership::Reply::Members(members))) => return Ok((answer.index, members)),
        Ok(other) => format!("{other:?}"),
        Err(rejection) => rejection.message,
    };
    if query != Query::Members {
        return Err(why);
    }
    readers.ask(|querier| members_despite(why, querier)).await.map_err(|it| it.to_string())?
}
