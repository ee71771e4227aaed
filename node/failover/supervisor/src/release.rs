//! When a data directory may be given back to the operator: it must have every commit, and no other
//! server may ever take one.

use std::collections::BTreeSet;

use pgraft_failover::{Cluster, Command, Epoch, Position, QuorumRule, Statement};

/// The command after which the stopped primary of `epoch` is released; `None` if it is too late.
///
/// It makes this server the only voter, so no other one can be appointed, not even with `force`.
/// A pause would not do, because a standby may not have seen it yet.
pub fn last_command(cluster: &Cluster, epoch: Epoch) -> Option<Command> {
    let (from, ticket) = (cluster.primary, cluster.ticket(cluster.primary));
    let statement = Statement::Quorum(QuorumRule::majority(BTreeSet::from([from])));
    (cluster.epoch == epoch).then_some(Command::State { from, ticket, statement })
}

/// Whether a standby whose WAL has this end may be released. The last record of the released
/// primary begins at `last_record`.
pub fn has_all(end: Position, last_record: Position) -> bool {
    end > last_record
}
