//! A plan lists every fault of one run as data. It is drawn from the seed before the run starts, so
//! it can be saved, read, reduced, and replayed even after the code has changed.
//!
//! A plan numbers nodes by their *place*. The first nodes have the places 1 to n, and each
//! [`Fault::AddNode`] uses the next number. A node that replaces another one keeps the place but
//! gets a new id in the cluster. A fault on a place without a node does nothing.
//!
//! [`draw`] draws plans. `sim` and `real` carry them out.

pub mod budget;
pub mod draw;
mod file;
mod text;

use serde::{Deserialize, Serialize};

pub use file::{PlanError, RunCase};

/// Time that a fault waits for its n-th call ([`Fault::CrashAt`], [`Fault::DiskError`],
/// [`Fault::Misdirect`]), in milliseconds. After this time the fault is cancelled.
pub const ARMED_MS: u64 = 4_000;

/// The faults and the load of one run.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Plan {
    /// The faults, sorted by start time.
    pub steps: Vec<Step>,
    /// Maximum number of operations per client in the safety phase.
    pub operations: u64,
    /// Number of clients.
    pub clients: u64,
    /// Length of the safety phase, the phase with faults, in simulated milliseconds.
    pub safety_ms: u64,
}

/// One fault with its time.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Step {
    /// Start time, in simulated milliseconds since the start of the workload.
    pub at_ms: u64,
    /// Duration in simulated milliseconds; 0 for a fault without duration.
    pub for_ms: u64,
    /// The fault.
    pub fault: Fault,
}

/// The node that a fault hits. It is determined when the fault starts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Target {
    /// The node at this place.
    Node(u64),
    /// The leader with the highest term.
    Leader,
    /// The running node with the lowest place that is not the leader.
    Follower,
}

/// A fault, or an operation of an administrator.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Fault {
    /// Drops all bytes from the first to the second node of each pair. `shape` names the kind of
    /// partition: symmetric, one-way, ring or bridge.
    Cut { shape: String, pairs: Vec<(u64, u64)> },
    /// Cuts all links of the target in both directions.
    Isolate { target: Target },
    /// On all links, loses, duplicates or reorders frames, or flips one bit in them. Each number is
    /// a share of all frames, per mille.
    Noise { lose: u32, duplicate: u32, reorder: u32, corrupt: u32 },
    /// Delays each frame on all links by a random time up to `ms_max`.
    Delay { ms_max: u64 },
    /// Delays each frame from one node to another by `ms`.
    SlowLink { from: u64, to: u64, ms: u64 },
    /// Kills the process, which starts again after `for_ms`. With `power`, the computer loses power
    /// too: unsynced writes are lost, partly kept, reordered or torn.
    Crash { target: Target, power: bool },
    /// Kills the process at the `after`-th `point` from now on (0 = the next one). It starts again
    /// `for_ms` later.
    CrashAt { target: Target, point: Point, after: u64, power: bool },
    /// Kills all nodes at once.
    CrashAll { power: bool },
    /// Stops the node gracefully and starts it again after `for_ms`.
    Restart { target: Target },
    /// The node does not run until the fault ends. Its clocks stop as well if the fault has an even
    /// number in the plan (like a suspended virtual machine), and continue otherwise (like
    /// SIGSTOP).
    Pause { target: Target },
    /// The node loses its disk. After `for_ms`, a new member replaces it.
    Wipe { target: Target },
    /// Kills the process. The node comes back after `for_ms` with an older copy of its disk. It
    /// must refuse to start or do no harm; after that it is replaced.
    OldDisk { target: Target },
    /// An accident that involves all three nodes of a cluster. Afterwards, an excluded node joins
    /// anew.
    Accident { kind: AccidentKind },
    /// The disk reports syncs as done without doing them. It does them when the fault ends.
    LyingSync { target: Target },
    /// The `after`-th write or sync from now on (0 = the next one) fails once with EIO. The node
    /// must stop by itself; it starts again after `for_ms`.
    DiskError { target: Target, on_sync: bool, after: u64 },
    /// Every write that needs more space fails until the fault ends.
    DiskFull { target: Target },
    /// Each job of the disk takes a random time up to `ms_max`.
    SlowDisk { target: Target, ms_max: u64 },
    /// The `after`-th write from now on (0 = the next one) goes to a wrong place in the same file.
    /// The process is killed with this write and comes back after `for_ms`. If it then refuses to
    /// start, it is replaced.
    Misdirect { target: Target, after: u64 },
    /// Kills the process and flips one bit of state.db (`state`) or raft.db. The node comes back
    /// after `for_ms`. If it then refuses to start, it is replaced.
    BitFlip { target: Target, state: bool, byte_permille: u32, bit: u8 },
    /// The wall clock jumps by `ms`.
    ClockJump { target: Target, ms: i64 },
    /// All clocks of the node run faster or slower by this share, per mille.
    ClockSkew { target: Target, permille: i32 },
    /// A new node joins the cluster.
    AddNode,
    /// A member is removed from the cluster.
    RemoveNode { target: Target },
    /// Leadership is transferred to this node.
    Transfer { to: u64 },
    /// All clients send their requests to this node only.
    Hammer { target: Target },
    /// Upgrades or rolls back the module of `kv`. With `force`, it is enough that a majority of the
    /// nodes is ready.
    Upgrade { to: UpgradeTo, force: bool },
    /// Stops the node gracefully and starts it after `for_ms` with another build of the program,
    /// which has a different built-in `kv` module than the cluster runs. The next such fault on
    /// this node switches back to the first build.
    OtherBuild { target: Target },
    /// Like `BitFlip`, but the bit is in an entry of the log.
    RotEntry { target: Target },
    /// Disturbs the cluster whenever it passes this point.
    At(NamedPoint),
}

/// Moments that are too short for a fault at a random time to hit them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum NamedPoint {
    /// The leader sends a read index. It arrives `ms` late, and the next entries twice as late.
    LateReadIndex { ms: u64 },
    /// A node forwards a command during a migration. A copy arrives `ms` later.
    LateCopy { ms: u64 },
    /// A node forwards a change of a state machine. It arrives between two requests for a session.
    SessionsAroundChange,
    /// A client would change a lease, which sets the timer of `kv` anew. The command is left out.
    IdleTimer,
}

/// Accidents in which disks lose data, and a node can still notice that.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum AccidentKind {
    /// A follower is rolled back, ends, and is started again. Then the leader fails, and a follower
    /// that has missed the same writes returns.
    RolledBack,
    /// Both followers start with empty disks and their first settings. Then the leader fails.
    Emptied,
    /// A follower that was rolled back elects a leader that lacks a committed entry. Then the old
    /// leader returns.
    OtherHistory,
}

/// The module that an upgrade installs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum UpgradeTo {
    /// The same module with different bytes.
    Again,
    /// A module with the next schema; the migration takes several steps.
    Next,
    /// A module whose migration fails before its end.
    #[serde(rename = "torn")]
    FailingMigration,
    /// The previous module. If a migration is running, it is cancelled.
    Back,
}

/// The points at which a process can be killed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Point {
    /// During a call that changes the disk, for example in the middle of a commit.
    Disk,
    /// After a step of the replica, before its first effect is carried out.
    Step,
    /// Between two effects: after a frame was handed to the network.
    Frame,
    /// Between two jobs of a worker (log writer, applier, reader, checkpointer).
    Job,
}

impl Fault {
    /// The target, if the fault hits exactly one node.
    pub fn target(&self) -> Option<Target> {
        match self {
            Fault::Isolate { target }
            | Fault::Crash { target, .. }
            | Fault::CrashAt { target, .. }
            | Fault::Restart { target }
            | Fault::Pause { target }
            | Fault::Wipe { target }
            | Fault::OldDisk { target }
            | Fault::LyingSync { target }
            | Fault::DiskError { target, .. }
            | Fault::DiskFull { target }
            | Fault::SlowDisk { target, .. }
            | Fault::Misdirect { target, .. }
            | Fault::BitFlip { target, .. }
            | Fault::ClockJump { target, .. }
            | Fault::ClockSkew { target, .. }
            | Fault::RemoveNode { target }
            | Fault::OtherBuild { target }
            | Fault::RotEntry { target }
            | Fault::Hammer { target } => Some(*target),
            Fault::Transfer { to } => Some(Target::Node(*to)),
            Fault::Cut { .. }
            | Fault::Noise { .. }
            | Fault::Delay { .. }
            | Fault::SlowLink { .. }
            | Fault::CrashAll { .. }
            | Fault::Upgrade { .. }
            | Fault::Accident { .. }
            | Fault::At(_)
            | Fault::AddNode => None,
        }
    }

    /// Whether the fault waits for its n-th call, for at most [`ARMED_MS`].
    pub fn waits(&self) -> bool {
        matches!(self, Fault::CrashAt { .. } | Fault::DiskError { .. } | Fault::Misdirect { .. })
    }
}

impl Step {
    /// The latest time at which the fault can end, in simulated milliseconds since the start of the
    /// workload.
    pub fn ends_ms(&self) -> u64 {
        let armed_ms = if self.fault.waits() { ARMED_MS } else { 0 };
        self.at_ms.saturating_add(armed_ms).saturating_add(self.for_ms)
    }
}

impl Target {
    /// Whether two targets can be the same node.
    pub fn may_be_same_node(self, other: Target) -> bool {
        match (self, other) {
            (Target::Node(one), Target::Node(another)) => one == another,
            // The leader can change, so `Leader` and `Follower` can mean any node.
            _ => true,
        }
    }
}
