//! The phases of a server, and the moves between them.

use Phase::{
    Abandoned, Copying, Primary, Promoting, Released, Rewinding, Standby, Stopping, Waiting,
};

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

const MOVES: [(Phase, &[Phase]); 9] = [
    (Waiting, &[Standby, Promoting, Stopping, Rewinding, Copying, Abandoned, Released]),
    (Standby, &[Waiting]),
    (Promoting, &[Primary, Stopping]),
    (Primary, &[Stopping, Waiting]),
    (Stopping, &[Waiting]),
    (Rewinding, &[Waiting]),
    (Copying, &[Waiting]),
    (Abandoned, &[Stopping]),
    (Released, &[Waiting]),
];

impl Phase {
    /// Moves on.
    ///
    /// # Panics
    /// If there is no such move.
    pub fn enter(&mut self, next: Phase) {
        let is_listed = MOVES.iter().any(|(from, to)| from == self && to.contains(&next));
        assert!(is_listed || *self == next, "a server cannot go from {self:?} to {next:?}");
        *self = next;
    }

    /// Whether PostgreSQL, if it runs, is a standby or the primary of the cluster, and stays so.
    pub fn is_steady(self) -> bool {
        matches!(self, Waiting | Standby | Primary)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_manual_has_the_diagram_of_the_moves() {
        let line = |(from, to)| format!("{:9} ─▶ {to:?}\n", format!("{from:?}"));
        let diagram = MOVES.map(line).concat().replace(['[', ']'], "").to_lowercase();
        assert!(include_str!("../../../../docs/INTERNALS.md").contains(&diagram), "{diagram}");
    }
}
