//! The result of a simulated run: the violated properties, the counts of notable events, and a
//! trace. Tests also read from it which jobs (steps of a server, such as a rewind) and decisions
//! the run has reached.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

/// What must hold in every run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Property {
    /// Every later primary has each acknowledged commit.
    NoLoss,
    /// A second cluster acknowledges commits only after a command has announced it, or until the
    /// first contact of a founder without files.
    OneCluster,
    /// No timeline has two contents.
    OneContent,
    /// No two servers hold a lease at the same true time.
    OneLease,
    /// A server that holds a lease or a read lease shows each acknowledged commit.
    NoStaleRead,
    /// A bad version of the settings is never stored, and reaches only the server that tries it.
    NoBadSettings,
    /// A data directory is not copied if a rewind would work, and none has been made.
    NoNeedlessCopy,
    /// No mixture of two servers is started, no job changes files that are in use, and neither data
    /// that have worked nor a server's own files are deleted.
    WholeFiles,
    /// While one voter has a lasting fault, the others take commits.
    OthersTakeOver,
    /// While the other site is cut off, the primary's site survives the loss of a server.
    HomeSuffices,
    /// A server that hears of a take-over closes at once, and begins no job but a stop.
    ReplacedCloses,
    /// After the loss of the primary, a server with a defect opens only if no voter is intact.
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
    /// Only an operator deletes an accepted database, or commits that the archive lacks.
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
    /// A primary that is dead or hangs is replaced within a second after its time is over.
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
    /// Another server than the last primary was appointed, without a request.
    Takeover,
    /// The requested successor was appointed.
    Switchover,
    /// The voters, or the number of needed standbys, have changed.
    RuleChange,
    /// The primary of two voters continues alone.
    Alone,
    /// A statement came too late and was refused.
    StaleStatement,
    /// A server has copied the primary.
    Copy,
    /// A server was rewound.
    Rewind,
    /// A server was restored from an older copy, or lost its disk.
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
    /// The primary was released.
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
    /// Something has disturbed a busy day.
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
    /// The places in the source of the refusals that were reached.
    pub refusals: BTreeSet<(&'static str, u32)>,
    /// Each kind of command with each kind of step and of loss that its plans had.
    pub plans: BTreeSet<String>,
    /// The faults, commands and jobs with their times, one in each line.
    pub trace: String,
}
