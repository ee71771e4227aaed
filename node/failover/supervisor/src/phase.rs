//! The phases through which a PostgreSQL server passes while `pgraft run` manages it.

/// What a server does. The status calls it the role.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Phase {
    /// It takes part in no replication: it starts, or has lost the primary and waits for the next.
    #[default]
    Waiting,
    /// It follows the primary.
    Standby,
    /// It has been chosen as the primary, and PostgreSQL ends its recovery.
    Promoting,
    /// It has been promoted.
    Primary,
    /// It stops PostgreSQL.
    Stopping,
    /// It removes WAL that the primary does not have.
    Rewinding,
    /// It replaces its data directory with a base backup.
    Copying,
    /// An operator has given the cluster up, and this server runs alone, as an ordinary PostgreSQL.
    Abandoned,
    /// Its data directory was given back to the operator, to be run without pgraft.
    Released,
}

impl Phase {
    /// Whether PostgreSQL, if it runs, is a standby or the primary of the cluster, and stays so.
    pub fn is_steady(self) -> bool {
        matches!(self, Phase::Waiting | Phase::Standby | Phase::Primary)
    }
}
