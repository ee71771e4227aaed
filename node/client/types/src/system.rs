//! The system machines: the names that the cluster uses itself.

/// The machine that stores the member list.
pub const MEMBERSHIP: &str = "membership";
/// The key-value store.
pub const KV: &str = "kv";
/// The machine that stores the users and roles of etcd's API.
pub const AUTH: &str = "auth";
/// The machine that appoints the primary of PostgreSQL. Its module is named `failover`, a name that
/// users may have given to a machine of their own.
pub const FAILOVER: &str = "pgraft-failover";
/// The machine that exists while the alarm NOSPACE is active.
pub const NO_SPACE: &str = "alarm-nospace";
/// The receiver of commands that install, upgrade and remove machines.
pub const MACHINES: &str = "machines";

/// How a system machine gets into a cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Origin {
    /// Every cluster has it from the start, and it cannot be removed. All nodes must agree on these
    /// machines, so a later version cannot add one.
    Genesis {
        /// The id of the machine. Snapshots contain it.
        id: u32,
    },
    /// A node installs it when it is first needed.
    OnDemand,
    /// It has no module: the node carries out its commands.
    Host,
}

/// All system machines.
pub const ALL: [(&str, Origin); 6] = [
    (MEMBERSHIP, Origin::Genesis { id: 1 }),
    (KV, Origin::Genesis { id: 2 }),
    (AUTH, Origin::OnDemand),
    (FAILOVER, Origin::OnDemand),
    (NO_SPACE, Origin::OnDemand),
    (MACHINES, Origin::Host),
];

/// The origin of a system machine; `None` for a machine of a user.
pub fn origin(name: &str) -> Option<Origin> {
    ALL.iter().find(|(known, _)| *known == name).map(|(_, origin)| *origin)
}

/// Whether the cluster uses this name itself.
pub fn is_system(name: &str) -> bool {
    origin(name).is_some()
}

/// The id of a machine that every cluster has from the start.
pub fn genesis_id(name: &str) -> Option<u32> {
    match origin(name)? {
        Origin::Genesis { id } => Some(id),
        Origin::OnDemand | Origin::Host => None,
    }
}
