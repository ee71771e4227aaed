//! Creates the raft.db of a new data directory, with the identity of the node.

use pgraft_replica::NodeId;
use pgraft_store::{Disk, Identity, LogStore};

use crate::chain;
use crate::node::genesis::Genesis;

/// The number that identifies a new data directory.
pub(crate) fn new_incarnation(random: impl Fn() -> Result<u64, String>) -> Result<u128, String> {
    Ok(u128::from(random()?) << 64 | u128::from(random()?))
}

/// Creates raft.db.
pub(crate) fn create(
    disk: &Disk,
    genesis: &Genesis,
    id: u64,
    incarnation: u128,
) -> Result<(), String> {
    let identity = identity(genesis, id, incarnation)?;
    LogStore::create(disk, &identity, &genesis.encode()).map_err(|fault| chain(&fault))
}

pub(crate) fn identity(genesis: &Genesis, id: u64, incarnation: u128) -> Result<Identity, String> {
    let node = NodeId::new(id).ok_or("node id 0 is not allowed")?;
    Ok(Identity { cluster: genesis.cluster(), genesis_hash: genesis.hash(), node, incarnation })
}
