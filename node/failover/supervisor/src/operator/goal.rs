//! The states of the cluster that an operator's command waits for before it reports a success.
//!
//! An *operation* is a restore, a major upgrade or an undo, and an *era* is the time in which the
//! cluster uses one database. An era has the number of the operation that has created its database,
//! so both have the type [`Era`].

use std::collections::BTreeSet;

use pgraft_failover::{Era, ServerId};
use serde::{Deserialize, Serialize};

/// How long a command waits for its result while no server is busy with it.
pub(super) const RESULT_MS: u64 = 30_000;
/// How long a command waits for the servers of a whole site.
pub(super) const SITE_MS: u64 = 60_000;

/// What must be observed before a command reports a success.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Goal {
    /// The command waits only for its steps, each of which ends when its effect is stored.
    #[default]
    #[serde(rename = "steps")]
    StepsDone,
    /// The restored database of this operation can be read.
    Restored(Era),
    /// An operation has ended, and the servers work with the database of this era.
    #[expect(missing_docs, reason = "both are numbers of operations")]
    Era { operation: Era, era: Era },
    /// After this operation, the servers have only one database.
    Finished(Era),
    /// The last operation has ended or waits for the operator, with any database.
    #[serde(rename = "rest")]
    OperationIdle,
    /// This server takes commits.
    Serves(ServerId),
    /// Another server than this one takes commits.
    #[serde(rename = "replaced")]
    HandedOver(ServerId),
    /// A server takes commits after the take-over with this id.
    TakenOver(u64),
    /// The primary, its synchronous standbys and the voting Raft nodes are at this site.
    Site(String),
    /// These servers, which a take-over had left out, are standbys again and have caught up.
    Rejoined(BTreeSet<ServerId>),
    /// This server does not count for commits.
    NoVoter(ServerId),
    /// This node is no member.
    Removed(ServerId),
    /// This server replays with this delay, in milliseconds.
    Delayed(ServerId, u64),
}
