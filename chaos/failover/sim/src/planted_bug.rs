//! Bugs that tests plant to prove that the simulation finds them. They are in the simulated I/O,
//! because the keeper (the decisions of one server, without I/O) and the failover state machine are
//! always the real ones.
//!
//! A standby *leaves* a silent primary: it closes its gate (replication proxy), and sends the
//! machine a *statement* with the end of its WAL. A *ticket* makes a statement valid only once. A
//! *founder* bootstraps a cluster. In a take-over, the surviving servers found a new Raft cluster
//! without a lost majority.

use pgraft_supervisor::keeper::PostgresEvent;

/// A bug that the simulation must find.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PlantedBug {
    /// A statement takes effect although its ticket is used up.
    TicketIgnored,
    /// The machine appoints when one voter too few has left.
    TooFewLeft,
    /// A restored server does not notice that it has forgotten commits.
    NeverBlank,
    /// A founder does not look at the marker in its data directory.
    SettingsAreConsent,
    /// The file of `abandon` outlives the founding.
    ConsentKept,
    /// A server without files founds at once.
    NoListening,
    /// A running node ignores the calls of its former cluster.
    CallsIgnored,
    /// A node forgets that an operator has begun its cluster.
    OriginForgotten,
    /// A founder does not ask what the other first members have.
    WalNotCompared,
    /// A server takes a damaged record for the end of its WAL.
    DamageIsEnd,
    /// A new process ignores the flush watermark, and knows only the older position in its
    /// persistent state.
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
    /// A read index counts for the reads that began after its question.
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
    /// No start lies between the creation of a missing folder and the copy.
    FolderOnlyByCopy,
    /// A shutdown that waits for a frozen process counts as slow.
    ShutdownAlwaysWrites,
    /// A closed primary does not ask the voters for their timelines.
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
    /// No standby tells a primary with a defect that it could take over.
    NeverIntact,
    /// After an undo, the files that the new version has used count as the old database.
    LinkedFilesCount,
    /// A new server at another site becomes a voter.
    FarServersVote,
    /// A server that hears of a take-over ends as it does after SIGTERM.
    ReplacedEndsCleanly,
    /// A replaced site begins its next timeline above all that the archive has.
    OldSitePasses,
    /// A new primary archives no history file but its own.
    NoPlaceholders,
    /// Nobody is told of a file that is given up.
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
    /// The answer to a question counts for any plan.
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
