//! The phases of a server.

/// What a server does. The status calls it the role.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Phase {
    /// Its gate is closed: it starts, or has left.
    #[default]
    Waiting,
    /// It follows the primary.
    Standby,
    /// It has been appointed.
    Promoting,
    /// It has been promoted.
    Primary,
    /// It stops PostgreSQL.
    Stopping,
    /// It removes WAL that the primary does not have.
    Rewinding,
    /// It copies the primary.
    Copying,
    /// It runs as an ordinary server.
    Abandoned,
    /// Its data directory was given back to the operator.
    Released,
}

impl Phase {
    /// Whether PostgreSQL, if it runs, is a standby or the primary of the cluster, and stays so.
    pub fn is_steady(self) -> bool {
        matches!(self, Phase::Waiting | Phase::Standby | Phase::Primary)
    }
}
