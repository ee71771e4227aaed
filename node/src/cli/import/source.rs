//! What an import reads, from a file or from a server.

use std::collections::BTreeMap;

use pgraft_etcd::proto::authpb::{Permission, UserAddOptions};
use pgraft_etcd::proto::mvccpb::KeyValue;

use crate::Error;

/// The data of etcd at one revision.
pub(super) trait Source {
    /// Everything except the pairs.
    fn summary(&self) -> &Summary;

    /// Passes on all pairs, in the order of their keys.
    fn each_pair(&self, visit: &mut dyn FnMut(KeyValue) -> Result<(), Error>) -> Result<(), Error>;
}

#[derive(Default)]
pub(super) struct Summary {
    pub(super) revision: i64,
    /// The granted seconds of each lease.
    pub(super) leases: BTreeMap<i64, i64>,
    pub(super) users: Vec<User>,
    pub(super) roles: Vec<Role>,
    pub(super) is_auth_enabled: bool,
}

/// A user, as etcd stores it.
#[derive(prost::Message)]
pub(super) struct User {
    #[prost(string, tag = "1")]
    pub(super) name: String,
    /// A hash of bcrypt.
    #[prost(string, tag = "2")]
    pub(super) password: String,
    #[prost(string, repeated, tag = "3")]
    pub(super) roles: Vec<String>,
    #[prost(message, optional, tag = "4")]
    pub(super) options: Option<UserAddOptions>,
}

/// A role, as etcd stores it.
#[derive(prost::Message)]
pub(super) struct Role {
    #[prost(string, tag = "1")]
    pub(super) name: String,
    #[prost(message, repeated, tag = "2")]
    pub(super) permissions: Vec<Permission>,
}
