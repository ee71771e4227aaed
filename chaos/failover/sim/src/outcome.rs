//! The result of a simulated run: the violated properties, the counts of notable events, and a
//! trace. Tests also read from it which jobs (steps of a server, such as a rewind) and decisions
//! the run has reached.
//!
//! The *voters* are the primary and its synchronous standbys. A *lease* lets the primary serve
//! clients, and a *read lease* lets a standby answer reads that must not be stale. A *copy* is a
//! base backup that replaces a data directory. In a *take-over*, the operator lets the survivors of
//! a lost majority found a new Raft cluster, which *replaces* the other servers.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

/// What must hold in every run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Property {
    /// Every later primary has each acknowledged commit.
    NoLoss,
    /// A server bootstraps a second cluster only if an operator's command has announced that, or if
    /// it has lost its files and cannot know of the first. In the latter case, it must stop
    /// committing once the first cluster reaches it.
    OneCluster,
    /// No timeline has two contents.
    OneContent,
    /// No two servers hold a lease at the same true time.
    OneLease,
    /// A server that holds a lease or a read lease shows each acknowledged commit.
    NoStaleRead,
    /// A bad version of the settings is never stored, and reaches only the server that tries it.
    NoBadSettings,
    /// A data directory is not replaced by a copy while a rewind would suffice.
    NoNeedlessCopy,
    /// PostgreSQL never starts on a mixture of two servers' files, and no job changes files that
    /// are in use. Neither a database that has worked nor a server's own configuration is deleted.
    WholeFiles,
    /// While one voter has a lasting fault, the others take commits.
    OthersTakeOver,
    /// While the other site is cut off, the primary's site survives the loss of a server.
    HomeSuffices,
    /// A server that hears of a take-over closes at once, and begins no job but a stop.
    ReplacedCloses,
    /// After the loss of the primary, a server with a defect, such as a missing library, succeeds
    /// it only if all remaining voters have one.
    IntactFirst,
    /// When the faults end, a primary takes commits and all servers and pools follow it.
    Progress,
    /// Without faults, a rolling restart gives all servers the new limits, and no standby ever has
    /// lower ones than its primary.
    RollingRestart,
    /// A subscriber, and a subscription of the cluster, skip nothing.
    SubscriberRight,
    /// The primary has each slot of the operator, with its WAL. Only a failure, or a stop that has
    /// warned, loses a logical one.
    SlotsFollow,
    /// Within the limits for slots, a change of the primary costs an absent standby no copy.
    AbsentCatchesUp,
    /// No server keeps WAL that all servers and readers have, not even with an earlier release.
    WalReleased,
    /// A recovery to `latest` reaches the primary's timeline, unless the status says why not. It
    /// never follows a replaced site.
    ArchiveLeads,
    /// The WAL that a primary fetches for the archive does not fill its disk.
    InheritedWalFits,
    /// A command does no more than the plan that the operator has seen.
    Consent,
    /// Only an operator deletes a restored database that was accepted, or a former database with
    /// commits that the archive lacks.
    KeptUntilFinish,
    /// A restore finds each acknowledged commit that the archive or a running server has.
    RestoreComplete,
    /// A command ends, and its goal holds if it reports a success.
    GoalHolds,
    /// An operator who follows the status gets a primary, with all commits that could be saved.
    AdviceWorks,
    /// A disturbance of three quarters of `failover_after` causes no failover, restart or copy.
    ShortIsHarmless,
    /// A working primary is given up only for a server that can do better, and commits continue
    /// within two seconds after a disturbance.
    PrimaryKept,
    /// A planned change waits for the standbys while the primary still serves, or is refused.
    ChecksFirst,
    /// No server is stopped or copied while it progresses or waits for its disk, unless it is a
    /// primary that working servers can replace.
    SlowIsNotStuck,
    /// A primary that is dead or hangs is replaced within `failover_after` and one second, plus the
    /// time that it needs to notice a hang.
    FastFailover,
    /// A replaced primary ends its idle sessions, and one that reaches its quorum does not.
    SessionsEnd,
    /// No code panics.
    NoPanic,
}

impl fmt::Display for Property {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Property::NoLoss => "no acknowledged commit is lost",
            Property::OneCluster => "one database has one cluster",
            Property::OneContent => "no timeline has two contents",
            Property::OneLease => "no two servers hold a lease at the same time",
            Property::NoStaleRead => "no read is stale",
            Property::NoBadSettings => "bad settings reach only one server",
            Property::NoNeedlessCopy => "no copy replaces a rewind that would work",
            Property::WholeFiles => "no file is lost or mixed",
            Property::OthersTakeOver => "a lasting fault of one server stops no commits",
            Property::HomeSuffices => "a far site is not needed at home",
            Property::ReplacedCloses => "a replaced server closes at once",
            Property::IntactFirst => "an intact server is preferred",
            Property::Progress => "the cluster recovers when the faults end",
            Property::RollingRestart => "a rolling restart changes the limits in the right order",
            Property::SubscriberRight => "a subscriber is right or stopped",
            Property::SlotsFollow => "the slots follow the primary",
            Property::AbsentCatchesUp => "an absent standby needs no copy",
            Property::WalReleased => "no slot keeps WAL for ever",
            Property::ArchiveLeads => "the archive leads to the primary",
            Property::InheritedWalFits => "inherited WAL fills no disk",
            Property::Consent => "a command does what was shown",
            Property::KeptUntilFinish => "only an operator deletes a kept database",
            Property::RestoreComplete => "a restore finds each commit that exists",
            Property::GoalHolds => "after a success, the goal holds",
            Property::AdviceWorks => "the advice of the status leads to a primary",
            Property::ShortIsHarmless => "a short disturbance ends no session",
            Property::PrimaryKept => "a working primary is given up only for a better one",
            Property::ChecksFirst => "a planned change checks first",
            Property::SlowIsNotStuck => "slow is not stuck",
            Property::FastFailover => "a dead or hung primary is replaced in time",
            Property::SessionsEnd => "idle sessions end with their primary",
            Property::NoPanic => "no code panics",
        })
    }
}

/// Something that must happen in some runs, or the simulation tests too little.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Event {
    /// A primary has acknowledged more of its WAL.
    Acknowledgement,
    /// An automatic failover has made another server the primary. This is not the operator's
    /// take-over.
    Takeover,
    /// The requested successor was appointed.
    Switchover,
    /// The voters, or the number of needed standbys, have changed.
    RuleChange,
    /// The primary of two voters continues alone.
    Alone,
    /// A server's report to the failover state machine came too late, and was refused.
    StaleStatement,
    /// A server has copied the primary.
    Copy,
    /// A server was rewound.
    Rewind,
    /// One server was set back to a backup, or lost its disk. A restore of the whole cluster is
    /// `NewEra`.
    Restore,
    /// The WAL of a server was damaged.
    Damage,
    /// A version of the settings has passed its trial.
    Accepted,
    /// A version of the settings has failed its trial.
    TakenBack,
    /// A standby has got a read lease after a time without one.
    Fresh,
    /// A server has paused its pool.
    PoolPause,
    /// A rolling restart was repeated after the faults, and has succeeded.
    RollingRestart,
    /// A program has ended after SIGTERM.
    End,
    /// `pgraft failover release` has given the primary's data directory back to the operator.
    Release,
    /// The primary has abandoned the cluster.
    Abandon,
    /// The cluster was restored or upgraded.
    NewEra,
    /// The cluster has returned to its former database.
    Undo,
    /// A voter has got a fault that stays.
    LastingFault,
    /// A cluster with two sites has survived a cut, and has moved there and back.
    Drill,
    /// Something has disturbed a busy day (a run in which replay, disks and links take time).
    Disturbance,
    /// The simulated operator has sent a command.
    Command,
    /// So many disks were lost that the cluster rightly waits for an operator.
    OperatorNeeded,
}

impl Event {
    /// Each event, and its name in the plural.
    pub const ALL: [(Event, &'static str); 25] = [
        (Event::Acknowledgement, "acknowledgements"),
        (Event::Takeover, "takeovers"),
        (Event::Switchover, "switchovers"),
        (Event::RuleChange, "changes of the rule"),
        (Event::Alone, "primaries that continued alone"),
        (Event::StaleStatement, "late statements"),
        (Event::Copy, "copies"),
        (Event::Rewind, "rewinds"),
        (Event::Restore, "restores"),
        (Event::Damage, "servers with damaged WAL"),
        (Event::Accepted, "accepted settings"),
        (Event::TakenBack, "rejected settings"),
        (Event::Fresh, "read leases"),
        (Event::PoolPause, "paused pools"),
        (Event::RollingRestart, "rolling restarts"),
        (Event::End, "planned ends"),
        (Event::Release, "releases"),
        (Event::Abandon, "abandoned clusters"),
        (Event::NewEra, "restored or upgraded clusters"),
        (Event::Undo, "returns to a former database"),
        (Event::LastingFault, "lasting faults"),
        (Event::Drill, "drills with two sites"),
        (Event::Disturbance, "disturbances of a busy day"),
        (Event::Command, "commands of the operator"),
        (Event::OperatorNeeded, "runs that lost too many disks to recover"),
    ];
}

/// The result of a run.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Outcome {
    /// The first violation of each property. The run has passed if there is none.
    pub violations: BTreeMap<Property, String>,
    /// How often each event has happened.
    pub events: BTreeMap<Event, u64>,
    /// The names of the jobs that have begun, in order.
    pub jobs: Vec<String>,
    /// The names of each two jobs that have followed each other on a server.
    pub rows: BTreeSet<(String, String)>,
    /// The file and line of each refusal of an operator's command that the run has reached.
    pub refusals: BTreeSet<(&'static str, u32)>,
    /// The decisions that the run has reached. For example, "Force Commits" says that a plan for
    /// the command `force` has announced a loss of commits.
    pub plans: BTreeSet<String>,
    /// The faults, commands and jobs with their times, one in each line.
    pub trace: String,
}
