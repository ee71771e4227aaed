//! Bugs that the canary models plant, to prove that the model checker finds them. Each breaks one
//! rule of the protocol. They are in the modelled I/O, because the supervisor (one server's part of
//! the protocol) and the failover state machine are always the real ones.
//!
//! A standby *leaves* a silent primary: it closes its gate (replication proxy), and sends the
//! machine a *statement* with the end of its WAL. A *ticket* makes a statement valid only once. A
//! *copy* is an asynchronous standby. An era is one database of the cluster; a restore or a major
//! upgrade begins the next. A *founder* is the first primary of a cluster or an era.

/// A planted bug.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum PlantedBug {
    /// A statement takes effect although its ticket is used up.
    TicketIgnored,
    /// A restored server does not notice that it has forgotten commits.
    NeverBlank,
    /// A server takes a damaged record for the end of its WAL.
    DamageIsEnd,
    /// A server with damaged WAL fetches only the WAL of the primary, and keeps its tables.
    TablesKept,
    /// After a power cut, a server with damaged WAL counts with its outdated flush position.
    OldNoteTrusted,
    /// A restored primary continues as the primary.
    PrimaryContinues,
    /// A founder that has lost its disk does not ask the others whether there is a cluster.
    FoundedAgain,
    /// A new quorum rule takes effect before the acknowledged commits satisfy it.
    RuleChangedAtOnce,
    /// The position is read before the gate is closed.
    ReadBeforeClosing,
    /// The machine appoints the server that is behind.
    SecondBest,
    /// The machine appoints when one voter too few has left.
    TooFewLeft,
    /// A promoted server takes the timeline after its own, as PostgreSQL does.
    OwnTimeline,
    /// The primary makes no checkpoint after its promotion, so `pg_rewind` does nothing.
    NoCheckpoint,
    /// A client can cancel the wait of its commit, which is then acknowledged.
    CancelAllowed,
    /// The lease is longer than the silence after which a standby leaves.
    LongLease,
    /// A server serves clients as soon as it has started.
    OpenAtStart,
    /// A standby serves clients as soon as it follows a primary.
    OpenWhenFollowing,
    /// A standby reports WAL as replayed when it is flushed.
    ReplayAssumed,
    /// A primary that starts again forgets that it has given read leases.
    LoanForgotten,
    /// A primary resigns while a standby has a read lease.
    ResignedWithLoan,
    /// A primary gives a read index although its own lease has ended.
    IndexWithoutLease,
    /// A copy with fresh reads gets WAL before the quorum.
    CopyAhead,
    /// The primary goes on after its database has been upgraded.
    SealBeforeStop,
    /// After an undo, the files that the new version has used count as the old database.
    LinkedFilesCount,
    /// The founder of an era opens before a standby has its database.
    FounderOpensAlone,
    /// A server that cannot start leaves while leases can still depend on it.
    BrokenLeavesAtOnce,
    /// The copies at another site still have their votes in Raft.
    FarNodesVote,
    /// The machine treats a planned move to another site as a plain switchover.
    MoveForgotten,
    /// A take-over, by which one site replaces a lost one, skips no timeline numbers.
    NoGap,
    /// After a take-over, any majority of the voters can appoint a primary.
    FurthestNotAwaited,
    /// A server rejoins with a timeline whose number the other site has used, too.
    RivalTimelineKept,
}
