//! Planted bugs in the modelled driver, disk and network. For each bug, the model must report a
//! violation of the property that covers it.
//!
//! The replica itself is always the shipped one, without planted bugs.

/// A planted bug.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum PlantedBug {
    /// A crash erases the vote.
    VoteLost,
    /// A write is confirmed before it is durable.
    ConfirmedBeforeDurable,
    /// A follower acknowledges entries when it receives them, before they are durable.
    AcknowledgedEarly,
    /// A follower sends its vote before the vote is durable.
    VotedEarly,
    /// A crash erases the last entry, although it was synced.
    TailLost,
    /// The applied index is not stored in the machine's transaction, so entries are applied again.
    AppliedTwice,
    /// A snapshot does not carry the session table.
    SnapshotWithoutSessions,
    /// A crash erases the session table.
    SessionsLost,
    /// A snapshot is installed without its configuration.
    SnapshotWithoutConf,
    /// An applied configuration change is not written to state.db.
    ConfNotWrittenWithApplied,
    /// After a restart, a node counts votes by all changes in its log, including uncommitted ones.
    ConfBeforeCommit,
    /// The commit index is not written with the hard state.
    CommitNotWritten,
    /// A leader answers reads without asking a quorum whether it still leads.
    ReadWithoutQuorum,
    /// The log is truncated up to the applied index, although state.db is not durable up to there.
    TruncatedAboveDurable,
    /// A leader that loses leadership refuses requests whose entries may still be committed.
    RefusedInFlight,
    /// A client gets two replies to one command.
    AnsweredTwice,
    /// A command is changed on its way to a follower, and the follower does not verify the
    /// checksum.
    EntryDamaged,
    /// A leader that steps down removes its last entry.
    LeaderRemovesEntry,
    /// The driver reports one more entry as applied than it was given.
    AppliedAhead,
    /// A node votes for every candidate.
    VotesForAll,
    /// A restarted node votes although it has promised not to.
    PromiseForgotten,
    /// A node that has given a promise votes for itself.
    PromiseAllowsCandidacy,
    /// A leader keeps its lease when it asks another node to take over.
    LeaseKeptInTransfer,
    /// A leader's clock stands still while the others' clocks run.
    LeaderClockStops,
    /// A follower confirms a leader although it is in a later term.
    FollowerTermIgnored,
    /// The shared cache learns of an entry only when it is applied.
    CacheLacksCommit,
    /// The shared cache does not learn that a key was written.
    CacheLacksWrite,
    /// A backend uses the cache of a killed node until its lease ends.
    CacheOutlivesNode,
}
