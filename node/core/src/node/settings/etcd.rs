//! The settings that only the flags of `pgraft etcd` have.

pub use pgraft_etcd::{Options, Port};

use crate::node::address::Address;

/// The settings of a node that stands in for etcd. As in etcd, it needs the token of its cluster
/// only to found it, and its member takes the name of the node.
#[derive(Clone, Debug, Default)]
pub struct EtcdSettings {
    /// The settings of the API.
    pub api: Options,
    /// Replaces `client_address`.
    pub listeners: Vec<Listener>,
    /// The URLs that clients are told, separated by commas. If empty, they come from the settings.
    pub client_urls: String,
}

/// An address at which the node serves clients of etcd.
#[derive(Clone, Debug)]
pub struct Listener {
    /// The address.
    pub address: Address,
    /// Its connections are not encrypted, even if the node has certificates.
    pub is_plain: bool,
    /// What it serves.
    pub port: Port,
}
