//! Genesis: the cluster's first members, its built-in modules, and the snapshot from which the
//! cluster was restored, if any. Every first member computes the genesis from the same settings; a
//! node that joins later receives it.
//!
//! It is not stored in the log, because a node needs it before it can run any module. Nodes compare
//! its hash in every handshake.

use pgraft_host::Bootstrap;
use pgraft_membership::{Member, Role};
use pgraft_replica::{ConfState, NodeId};
use sha2::{Digest, Sha256};

use crate::machines::{FAILOVER, MEMBERSHIP};
use crate::node::settings::InitialMember;
use crate::rpc::{FrameError, Reader, Writer};

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Genesis {
    /// The setting `initial_cluster_token`.
    pub token: String,
    /// The first members. All of them are voters.
    pub members: Vec<GenesisMember>,
    /// Name and SHA-256 of each built-in module.
    pub modules: Vec<(String, [u8; 32])>,
    /// Id of the snapshot from which the cluster was restored
    /// ([`pgraft_store::SnapshotContent::id`]). It gives the restored cluster a new cluster id, and
    /// prevents connections between members that were restored from different snapshots.
    pub snapshot: Option<u128>,
    /// Id of the take-over that has restored the snapshot. The members then keep their ids, and the
    /// machine of the failover stays.
    pub take_over: Option<u64>,
}

/// One of the first members.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct GenesisMember {
    /// The node id: the member's position in `initial_cluster`, starting at 1.
    pub id: NodeId,
    pub name: String,
    /// The address at which its peers connect to it.
    pub address: String,
}

/// Version of a genesis without a snapshot.
const VERSION: u8 = 1;
/// Version of a genesis with a snapshot, whose id is the last field.
const VERSION_WITH_SNAPSHOT: u8 = 2;
/// Version of a genesis in which the id of a take-over follows.
const VERSION_WITH_TAKE_OVER: u8 = 3;

impl Genesis {
    /// Computes the genesis from the settings, and name and hash of each built-in module.
    pub(crate) fn new<'a>(
        token: &str,
        members: &[InitialMember],
        modules: impl Iterator<Item = (&'a str, &'a [u8; 32])>,
        snapshot: Option<u128>,
    ) -> Genesis {
        let member = |initial: &InitialMember| GenesisMember {
            id: NodeId::new(initial.id).expect("ids begin at 1"),
            name: initial.name.clone(),
            address: initial.address.to_string(),
        };
        Genesis {
            token: token.to_owned(),
            members: members.iter().map(member).collect(),
            modules: modules.map(|(name, sha256)| (name.to_owned(), *sha256)).collect(),
            snapshot,
            take_over: None,
        }
    }

    /// Encodes the genesis. Equal values give equal bytes.
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut out = Writer::body();
        out.u8(match (self.snapshot, self.take_over) {
            (None, _) => VERSION,
            (Some(_), None) => VERSION_WITH_SNAPSHOT,
            (Some(_), Some(_)) => VERSION_WITH_TAKE_OVER,
        });
        out.bytes(self.token.as_bytes());
        out.u32(u32::try_from(self.members.len()).expect("few members"));
        for member in &self.members {
            out.u64(member.id.get());
            out.bytes(member.name.as_bytes());
            out.bytes(member.address.as_bytes());
        }
        out.u32(u32::try_from(self.modules.len()).expect("few modules"));
        for (name, sha256) in &self.modules {
            out.bytes(name.as_bytes());
            out.bytes(sha256);
        }
        if let Some(snapshot) = self.snapshot {
            out.bytes(&snapshot.to_le_bytes());
            if let Some(id) = self.take_over {
                out.u64(id);
            }
        }
        out.into_body()
    }

    /// Decodes the result of [`Genesis::encode`].
    ///
    /// # Errors
    /// When the bytes are malformed or have another version.
    pub(crate) fn decode(bytes: &[u8]) -> Result<Genesis, FrameError> {
        let mut body = Reader(bytes);
        let version = body.u8()?;
        if !(VERSION..=VERSION_WITH_TAKE_OVER).contains(&version) {
            return Err(FrameError::Malformed("genesis of another version"));
        }
        let token = body.string()?;
        let mut members = Vec::new();
        for _ in 0..body.u32()? {
            let id = NodeId::new(body.u64()?).ok_or(FrameError::Malformed("node id 0"))?;
            members.push(GenesisMember { id, name: body.string()?, address: body.string()? });
        }
        let mut modules = Vec::new();
        for _ in 0..body.u32()? {
            let name = body.string()?;
            let sha256 = body.bytes()?.try_into();
            modules.push((name, sha256.map_err(|_| FrameError::Malformed("hash length"))?));
        }
        let snapshot = match version {
            VERSION_WITH_SNAPSHOT | VERSION_WITH_TAKE_OVER => {
                let id = body.bytes()?.try_into();
                Some(id.map_err(|_| FrameError::Malformed("id of a snapshot"))?)
            }
            _ => None,
        };
        let take_over = (version == VERSION_WITH_TAKE_OVER).then(|| body.u64()).transpose()?;
        body.end()?;
        let snapshot = snapshot.map(u128::from_le_bytes);
        Ok(Genesis { token, members, modules, snapshot, take_over })
    }

    /// The SHA-256 of the encoded genesis. Every handshake compares it.
    pub(crate) fn hash(&self) -> [u8; 32] {
        Sha256::digest(self.encode()).into()
    }

    /// The cluster id: the first eight bytes of the hash.
    pub(crate) fn cluster(&self) -> u64 {
        let hash = self.hash();
        u64::from_le_bytes(hash[..8].try_into().expect("a sha256 has 32 bytes"))
    }

    /// The initial state of the machines. It is the same on every node.
    pub(crate) fn bootstrap(&self, config_of_others: &[u8], time_ms: u64) -> Bootstrap {
        let members = self.members.iter().map(|member| Member {
            id: member.id.get(),
            name: member.name.clone(),
            address: member.address.clone(),
            role: Role::Voter,
            incarnation: 0,
        });
        let members = pgraft_membership::Genesis { members: members.collect() };
        let config = |name: &str| match name {
            MEMBERSHIP => members.encode(),
            crate::machines::KV => Vec::new(),
            _ => config_of_others.to_vec(),
        };
        let kept = self.take_over.map(|_| (FAILOVER.to_owned(), [0; 32]));
        let machines = self.modules.iter().chain(&kept);
        Bootstrap {
            conf: ConfState {
                voters: self.members.iter().map(|member| member.id).collect(),
                ..ConfState::default()
            },
            machines: machines.map(|(name, sha)| (name.clone(), *sha, config(name))).collect(),
            time_ms,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn genesis(token: &str) -> Genesis {
        let id = NodeId::new(1).unwrap();
        let (name, address) = ("node1".to_owned(), "127.0.0.1:7001".to_owned());
        Genesis {
            token: token.to_owned(),
            members: vec![GenesisMember { id, name, address }],
            modules: vec![("kv".to_owned(), [7; 32])],
            snapshot: None,
            take_over: None,
        }
    }

    #[test]
    fn genesis_survives_the_round_trip() {
        let genesis = genesis("t");
        assert_eq!(Genesis::decode(&genesis.encode()).unwrap(), genesis);
        let restored = Genesis { snapshot: Some(7), ..genesis };
        assert_eq!(Genesis::decode(&restored.encode()).unwrap(), restored);
        let taken_over = Genesis { take_over: Some(9), ..restored };
        assert_eq!(Genesis::decode(&taken_over.encode()).unwrap(), taken_over);
    }

    #[test]
    fn another_token_or_snapshot_is_another_cluster() {
        assert_ne!(genesis("a").hash(), genesis("b").hash());
        assert_ne!(genesis("a").cluster(), genesis("b").cluster());
        let restored = |id| Genesis { snapshot: Some(id), ..genesis("a") }.cluster();
        assert_ne!(genesis("a").cluster(), restored(0));
        assert_ne!(restored(0), restored(1));
    }
}
