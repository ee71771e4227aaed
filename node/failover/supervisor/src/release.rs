//! The safety conditions of `pgraft failover release`, which gives a data directory back to the
//! operator, to be run without pgraft. The directory must have every commit, and no other server of
//! the cluster may ever become the primary.

use std::collections::BTreeSet;

use pgraft_failover::{Cluster, Command, Epoch, Position, QuorumRule, Statement};

/// The command to the failover state machine after which the stopped primary is released. `None` if
/// the `epoch` of that primary is over, because a primary has been appointed since.
///
/// It makes this server the only voter, so no other one can be appointed, not even with `force`. To
/// pause the failover would not do, because a standby may not have seen the pause yet.
pub fn last_command(cluster: &Cluster, epoch: Epoch) -> Option<Command> {
    let from = cluster.primary;
    // The machine accepts a statement only with the current ticket, so a late one has no effect.
    let ticket = cluster.ticket(from);
    let statement = Statement::Quorum(QuorumRule::majority(BTreeSet::from([from])));
    (cluster.epoch == epoch).then_some(Command::State { from, ticket, statement })
}

/// Whether a standby whose WAL has this end may be released. The last record of the released
/// primary begins at `last_record`.
pub fn has_all_wal(end: Position, last_record: Position) -> bool {
    end > last_record
}
