//! Messages for joining a running cluster. A node with `initial_cluster_state = 'existing'` asks
//! the members in its settings for the genesis, its node id and the addresses of its peers.
//!
//! Every later handshake checks the genesis by its hash, and the node id by the *incarnation*, a
//! random number that identifies the node's data directory.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use pgraft_membership::{Member, Role};
use pgraft_replica::NodeId;
use pgraft_transport::Peer;

use crate::rpc::{FrameError, Reader, Writer};

/// Request of a node that wants to join.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct JoinRequest {
    /// The setting `initial_cluster_token`.
    pub(crate) token: String,
    /// The node's own address in `initial_cluster`. The member list is searched for it. Empty if
    /// the node only asks whether its removal is complete.
    pub(crate) address: String,
    /// Random number that identifies the node's data directory; 0 if raft.db does not exist yet.
    pub(crate) incarnation: u128,
    /// The node's name, if it wants to replace the member with this name (`rejoin.rs`).
    pub(crate) replaces: Option<String>,
}

/// Answer to a [`JoinRequest`] that was accepted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Welcome {
    /// The encoded genesis of the cluster.
    pub(crate) genesis: Bytes,
    /// The node id of the joining node.
    pub(crate) id: u64,
    /// The current members: id, address and incarnation.
    pub(crate) peers: Vec<(u64, String, u128)>,
}

impl JoinRequest {
    pub(crate) fn encode(&self) -> Bytes {
        let mut out = Writer::body();
        out.bytes(self.token.as_bytes());
        out.bytes(self.address.as_bytes());
        out.bytes(&self.incarnation.to_le_bytes());
        if let Some(name) = &self.replaces {
            out.bytes(name.as_bytes());
        }
        out.into_body().into()
    }

    pub(crate) fn decode(bytes: &[u8]) -> Result<JoinRequest, FrameError> {
        let mut body = Reader(bytes);
        let (token, address) = (body.string()?, body.string()?);
        let incarnation = body.bytes()?.try_into();
        let incarnation = incarnation.map_err(|_| FrameError::Malformed("incarnation"))?;
        let replaces = if body.end().is_ok() { None } else { Some(body.string()?) };
        body.end()?;
        Ok(JoinRequest { token, address, incarnation: u128::from_le_bytes(incarnation), replaces })
    }
}

impl Welcome {
    /// Creates the answer for the node with this id. It lists all members that are not removed.
    pub(crate) fn new(genesis: &Bytes, id: u64, members: &[Member]) -> Welcome {
        let present = members.iter().filter(|member| member.role != Role::Gone);
        let peer = |member: &Member| (member.id, member.address.clone(), member.incarnation);
        Welcome { genesis: genesis.clone(), id, peers: present.map(peer).collect() }
    }

    pub(crate) fn encode(&self) -> Bytes {
        let mut out = Writer::body();
        out.bytes(&self.genesis);
        out.u64(self.id);
        out.u32(u32::try_from(self.peers.len()).expect("few members"));
        for (id, address, incarnation) in &self.peers {
            out.u64(*id);
            out.bytes(address.as_bytes());
            out.bytes(&incarnation.to_le_bytes());
        }
        out.into_body().into()
    }

    pub(crate) fn decode(bytes: &[u8]) -> Result<Welcome, FrameError> {
        let mut body = Reader(bytes);
        let (genesis, id) = (Bytes::copy_from_slice(body.bytes()?), body.u64()?);
        let mut peers = Vec::new();
        for _ in 0..body.u32()? {
            let (id, address) = (body.u64()?, body.string()?);
            let incarnation = body.bytes()?.try_into();
            let incarnation = incarnation.map_err(|_| FrameError::Malformed("incarnation"))?;
            peers.push((id, address, u128::from_le_bytes(incarnation)));
        }
        body.end()?;
        Ok(Welcome { genesis, id, peers })
    }

    /// The incarnation of the joining node in the member list; `None` if the node was removed.
    pub(crate) fn incarnation(&self) -> Option<u128> {
        self.peers.iter().find(|(id, ..)| *id == self.id).map(|(.., incarnation)| *incarnation)
    }

    /// Whether the node with this id, which has asked, was removed.
    pub(crate) fn is_removal_of(&self, id: NodeId) -> bool {
        self.id == id.get() && self.incarnation().is_none()
    }

    /// Converts the peers to the first member list of the joining node.
    pub(crate) fn members(&self) -> Vec<Member> {
        let member = |(id, address, incarnation): &(u64, String, u128)| Member {
            id: *id,
            name: String::new(),
            address: address.clone(),
            role: Role::Voter,
            incarnation: *incarnation,
        };
        self.peers.iter().map(member).collect()
    }
}

/// Converts the member list for the transport: the addresses of the other members, and the ids of
/// removed members.
pub(crate) fn address_book(
    members: &[Member],
    me: NodeId,
) -> (BTreeMap<NodeId, Peer>, BTreeSet<NodeId>) {
    let (mut book, mut removed) = (BTreeMap::new(), BTreeSet::new());
    for member in members {
        let Some(id) = NodeId::new(member.id).filter(|id| *id != me) else { continue };
        if member.role == Role::Gone {
            removed.insert(id);
        } else {
            let (address, name) = (member.address.clone(), member.name.clone());
            book.insert(id, Peer { address, incarnation: member.incarnation, name });
        }
    }
    (book, removed)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_sides_survive_the_round_trip() {
        let (token, address) = ("t".to_owned(), "a:1".to_owned());
        let request = JoinRequest { token, address, incarnation: 7, replaces: None };
        assert_eq!(JoinRequest::decode(&request.encode()).unwrap(), request);
        let request = JoinRequest { replaces: Some("a".to_owned()), ..request };
        assert_eq!(JoinRequest::decode(&request.encode()).unwrap(), request);
        let welcome = Welcome {
            genesis: Bytes::from_static(b"g"),
            id: 4,
            peers: vec![(1, "a:1".to_owned(), 0), (2, "b:2".to_owned(), u128::MAX)],
        };
        assert_eq!(Welcome::decode(&welcome.encode()).unwrap(), welcome);
    }
}
