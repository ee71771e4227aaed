//! Bugs that tests plant to prove that the simulation finds them. They are in the simulated I/O,
//! because the keeper (the decisions of one server, without I/O) and the failover state machine are
//! always the real ones.
//!
//! A standby *leaves* a silent primary: it closes its gate (replication proxy), and sends the
//! machine a *statement* with the end of its WAL. A *ticket* makes a statement valid only once. A
//! *founder* bootstraps a cluster. In a take-over, the surviving servers found a new Raft cluster
//! without a lost majority.
//!
//! The *voters* are the primary and its synchronous standbys. The primary serves clients while it
//! has a *lease*, and is *closed* otherwise. A *read lease* lets a standby answer reads that must
//! not be stale. A *job* is one step of a server, such as a rewind or a *copy* (a base backup).

use pgraft_supervisor::keeper::PostgresEvent;

/// A bug that the simulation must find.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PlantedBug {
    /// A statement takes effect although its ticket is used up.
    TicketIgnored,
    /// The machine chooses a new primary although one voter too few has left the old one.
    TooFewLeft,
    /// A restored server does not notice that it has forgotten commits.
    NeverBlank,
    /// A founder ignores the marker file, which shows that its database has been in a cluster.
    SettingsAreConsent,
    /// The file with which `abandon` allows one bootstrap stays, and so allows further ones.
    ConsentKept,
    /// A server without files bootstraps at once, without waiting for an existing cluster to
    /// contact it.
    NoListening,
    /// A running Raft node ignores that its former cluster contacts it as a member.
    CallsIgnored,
    /// A node forgets that an operator has begun its cluster.
    OriginForgotten,
    /// A founder does not ask whether another server of `initial_cluster` has more WAL.
    WalNotCompared,
    /// A server takes a damaged record for the end of its WAL.
    DamageIsEnd,
    /// A new process ignores the exact record of how far the server has flushed (the watermark),
    /// and knows only the older position in its persistent state.
    OnlyNotes,
    /// No history file is compared with the machine.
    HistoryUnchecked,
    /// Nobody notices a replay that gets no further.
    NeverStarved,
    /// The files that a copy has moved aside never return.
    NoWayBack,
    /// A promoted server takes the timeline after its own, as PostgreSQL does.
    OwnTimeline,
    /// The primary makes no checkpoint after its promotion, so `pg_rewind` does nothing.
    NoCheckpoint,
    /// The lease is longer than the silence after which a standby leaves.
    LongLease,
    /// The lease is as long as that silence, which is safe only with exact clocks.
    NoMarginForClocks,
    /// In a switchover, the primary tells the standbys before it has stopped.
    HandOverEarly,
    /// A standby tries new settings only with a reload.
    NoTrialStart,
    /// A standby that was suspended takes the rest of its read lease for valid.
    SleepUnnoticed,
    /// The exit code of the command that resumes a pool is ignored.
    FailedResumeUnnoticed,
    /// A rolling restart switches over even for a lower limit.
    AlwaysSwitch,
    /// The standbys hear nothing during a slow promotion.
    SilentPromotion,
    /// A standby gives its read lease back, and goes on using it.
    ReturnedLeaseKept,
    /// A read index (the LSN that a standby must replay before a read) also counts for reads that
    /// began after the standby asked for it.
    IndexTimedAtAnswer,
    /// A standby drops a silent connection, and then makes one attempt to connect at a time.
    OneAttempt,
    /// A standby closes its gate although it still has WAL to replay.
    BacklogUnseen,
    /// A standby seems to have unreplayed WAL for ever.
    EndlessBacklog,
    /// Before a planned change, WAL that a standby has flushed counts as replayed.
    FlushedIsApplied,
    /// A server that waits for its disk counts as stuck.
    DiskWaitUnseen,
    /// A standby that fetches the start of its segment again counts as stuck.
    ArrivalUnseen,
    /// The missing folder of a tablespace is created only as part of a copy, so the standby cannot
    /// first try a restart with it.
    FolderOnlyByCopy,
    /// A shutdown that waits for a frozen process counts as slow.
    ShutdownAlwaysWrites,
    /// A closed primary does not ask the voters for their timelines, which would show that it is
    /// replaced.
    VotersNotAsked,
    /// A closed primary assumes that a silent voter is still on the primary's timeline.
    SilenceIsAnswer,
    /// A rewind that fails without a change is repeated for ever.
    EndlessRewinds,
    /// A canceled job is reported as done while its thread still runs.
    CanceledJobGoesOn,
    /// A rewind that fails makes a copy by itself.
    JobCallsAnother,
    /// A job begins before the persistent state is on disk.
    JobBeforeNotes,
    /// A fact about an earlier start of PostgreSQL counts for the present one.
    OldFactsKept,
    /// An accepted `reinit` is kept only in memory.
    RequestNotStored,
    /// No standby tells a primary with a defect, such as a missing library, that it could replace
    /// it.
    NeverIntact,
    /// After the undo of a `pg_upgrade --link`, the files that the new version has used count as
    /// the old database.
    LinkedFilesCount,
    /// A new server at another site becomes a voter.
    FarServersVote,
    /// A server that hears of a take-over ends as it does after SIGTERM.
    ReplacedEndsCleanly,
    /// A replaced site begins its next timeline above all that the archive has.
    OldSitePasses,
    /// A new primary archives no history file but its own.
    NoPlaceholders,
    /// A primary gives up a WAL file that the archive lacks, and does not report the gap.
    GapUnreported,
    /// A new primary fetches all unarchived WAL at once.
    FetchesAll,
    /// The logical slots survive a loss of commits.
    SlotsSurvive,
    /// A switchover does not ask whether the successor has the logical slots.
    LogicalSlotsIgnored,
    /// A switchover does not wait until the successor has the logical slots.
    SlotsNotAwaited,
    /// Only the primary has slots for the other servers.
    OnlyPrimaryKeepsWal,
    /// Each start removes the slots for the other servers.
    StartDropsSlots,
    /// A standby with an earlier release neither advances nor removes the slots for other servers.
    OldReleaseKeepsSlots,
    /// The primary does not list a slot whose file is damaged.
    DamagedSlotUnlisted,
    /// A server that is promoted right after a rewind does not create its slots again.
    NotedSlotsForgotten,
    /// The standbys hear of a slot's first position only at the next checkpoint.
    FirstPositionUntold,
    /// A crash of the primary loses a slot's first position, of which the standbys have heard.
    FirstPositionUnstored,
    /// After a loss of commits, the subscriptions run until they are disabled.
    SubscriptionsRun,
    /// The operator's confirmation of a command also counts for another plan than the one shown.
    ConsentForgotten,
    /// A command ends after its steps, without waiting for its goal.
    GoalUnwatched,
    /// The status does not say which databases are consistent.
    ConsistencyUnknown,
    /// Whatever listens at the address of a server counts as that server.
    AddressIsServer,
    /// Without a majority, the status does not say which other databases a server keeps.
    ShelvesUnknown,
    /// Only members are told of a take-over.
    RemovedNotTold,
    /// A failure of `archive_command` at `--finish` is ignored.
    ArchiveBelieved,
    /// A restore looks for the segment of a fork only under the name of the new timeline.
    ParentSegmentUnread,
    /// The primary does not check that an undo loses nothing.
    UndoUnchecked,
    /// Nobody asks whether the server with a restored database is alive.
    FounderNotAsked,
}

impl PlantedBug {
    /// Whether this bug keeps the event from the keeper.
    pub(crate) fn hides(self, event: &PostgresEvent) -> bool {
        matches!(
            (self, event),
            (PlantedBug::BacklogUnseen, PostgresEvent::HasUnreplayedWal(_))
                | (
                    PlantedBug::DiskWaitUnseen,
                    PostgresEvent::AwaitsDisk(_) | PostgresEvent::Blocked
                )
                | (PlantedBug::ArrivalUnseen, PostgresEvent::Advancing)
        )
    }
}
