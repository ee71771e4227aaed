//! The list of the driver's models: small scopes that are searched completely up to a depth, random
//! walks through large scopes, and one canary for each planted bug.

use pgraft_replica::ConfChangeKind::{AddLearner, AddVoter, Remove};

use super::cluster::Cluster;
use super::planted_bug::PlantedBug;
use super::properties::{Marks, Rule};
use super::scope::{Scope, id};
use crate::bounds::Bounds;
use crate::report::Expected;
use crate::search::{ListedModel, listed};

/// A model in the list. `$scope` is a function of the number of nodes.
macro_rules! model {
    ($name:literal, $about:literal, $bounds:expr, $expected:expr, $scope:expr) => {
        listed!($name, $about, $bounds, $expected, |bounds| Cluster::new($scope(size(bounds))))
    };
}

/// A canary: a scope with a planted bug, and the property that the bug must violate.
macro_rules! canary {
    ($name:literal, $about:literal, $bounds:expr, $rule:ident, $bug:ident, $scope:expr) => {
        model!($name, $about, $bounds, Expected::Refuted(Rule::$rule.name()), |size| Scope {
            bug: Some(PlantedBug::$bug),
            required_marks: &[],
            ..$scope(size)
        })
    };
}

fn size(bounds: &Bounds) -> u8 {
    u8::try_from(bounds.size.clamp(1, 5)).expect("it is at most 5")
}

/// All models of the driver.
pub fn models() -> Vec<ListedModel> {
    [small(), deep(), found(), canaries(), with_leases(), with_cache()].concat()
}

/// Models that are searched completely up to a depth.
fn small() -> Vec<ListedModel> {
    vec![
        model!(
            "driver-elections",
            "elections from the first start, one crash, writes that complete later",
            Bounds::to_depth(3, 10),
            Expected::Holds,
            elections
        ),
        model!(
            "driver-log",
            "two commands, a crash and a second term over logs that differ",
            Bounds::to_depth(3, 8),
            Expected::Holds,
            log
        ),
        model!(
            "driver-reads",
            "a read and a command while leadership changes",
            Bounds::to_depth(3, 9),
            Expected::Holds,
            reads
        ),
        model!(
            "driver-transfer",
            "leadership is handed over, with a command in flight",
            Bounds::to_depth(3, 10),
            Expected::Holds,
            transfer
        ),
        model!(
            "driver-repeats",
            "a client repeats its command after a crash, with another leader too",
            Bounds::to_depth(3, 8),
            Expected::Holds,
            repeats
        ),
        model!(
            "driver-snapshots",
            "a follower falls behind what the leader truncates, and starts from a snapshot",
            Bounds::to_depth(3, 10),
            Expected::Holds,
            snapshots
        ),
        model!(
            "driver-members",
            "two voters are removed one after the other, with a crash",
            Bounds::to_depth(3, 10),
            Expected::Holds,
            removals
        ),
        model!(
            "driver-joint",
            "a voter is replaced by a learner through a joint configuration, with a crash",
            Bounds::to_depth(3, 9),
            Expected::Holds,
            joint
        ),
    ]
}

fn deep() -> Vec<ListedModel> {
    vec![
        model!(
            "driver-terms",
            "leaders of many terms over entries that none of them commits (Raft paper, figure 8)",
            Bounds::walks(3, 80, 100_000, 1),
            Expected::Holds,
            terms
        ),
        model!(
            "driver-walks",
            "everything, deep: random walks",
            Bounds::walks(4, 200, 60_000, 1),
            Expected::Holds,
            everything
        ),
    ]
}

/// Reads without a round. The timers of the replicas still end at any moment, so these models cover
/// all election timeouts. A node that takes no step while the clocks advance is frozen.
fn with_leases() -> Vec<ListedModel> {
    macro_rules! old_read {
        ($name:literal $about:literal $bug:ident) => {
            canary!($name, $about, Bounds::to_depth(3, 12), LinearizableReads, $bug, leases)
        };
    }
    vec![
        model!(
            "driver-leases",
            "reads without a round, with a transfer, a restart and a node of an older release",
            Bounds::to_depth(3, 12),
            Expected::Holds,
            leases
        ),
        model!(
            "driver-lease-walks",
            "reads without a round, with all events, also changes of members: random walks",
            Bounds::walks(4, 200, 30_000, 1),
            Expected::Holds,
            lease_walks
        ),
        old_read!("driver-canary-promise-forgotten" "a restarted node forgets its promise"
            PromiseForgotten),
        old_read!("driver-canary-promise-candidate" "a node votes for itself during its promise"
            PromiseAllowsCandidacy),
        old_read!("driver-canary-lease-transfer" "a leader keeps its lease during a transfer"
            LeaseKeptInTransfer),
        old_read!("driver-canary-lease-clock" "the clock of a frozen leader stands still"
            LeaderClockStops),
        old_read!("driver-canary-follower-term" "a follower of a later term confirms a leader"
            FollowerTermIgnored),
    ]
}

/// The same reads, from the cache in shared memory.
fn with_cache() -> Vec<ListedModel> {
    macro_rules! old_read {
        ($name:literal $about:literal $bug:ident $size:literal $scope:ident) => {
            canary!($name, $about, Bounds::to_depth($size, 12), LinearizableReads, $bug, $scope)
        };
    }
    vec![
        model!(
            "driver-lease-cache",
            "backends read the cache, with a transfer, a restart and a frozen node",
            Bounds::to_depth(3, 10),
            Expected::Holds,
            cache
        ),
        model!(
            "driver-lease-cache-writes",
            "backends read the cache of a sole voter, which applies late and restarts",
            Bounds::to_depth(1, 12),
            Expected::Holds,
            cache_with_writes
        ),
        model!(
            "driver-lease-cache-walks",
            "backends read the cache, with all events: random walks",
            Bounds::walks(4, 200, 15_000, 1),
            Expected::Holds,
            |size| Scope { shares_cache: true, ..lease_walks(size) }
        ),
        old_read!("driver-canary-cache-transfer" "the cache keeps its lease during a transfer"
            LeaseKeptInTransfer 3 cache),
        old_read!("driver-canary-cache-commit" "the cache does not get the commit index"
            CacheLacksCommit 1 cache_with_writes),
        old_read!("driver-canary-cache-write" "the cache does not get the written keys"
            CacheLacksWrite 1 cache_with_writes),
        old_read!("driver-canary-cache-restart" "the cache of a killed node is still used"
            CacheOutlivesNode 1 cache_with_writes),
    ]
}

fn cache(size: u8) -> Scope {
    Scope { shares_cache: true, ..leases(size) }
}

fn cache_with_writes(size: u8) -> Scope {
    Scope {
        nodes_with_leases: size,
        proposals: 2,
        applies_at_once: false,
        required_marks: &[Marks::READ_SERVED, Marks::ENTRY_COMMITTED, Marks::RESTARTED],
        ..cache(size)
    }
}

fn lease_walks(size: u8) -> Scope {
    Scope {
        nodes_with_leases: size,
        clock_steps: 12,
        reads: 40,
        required_marks: &[Marks::READ_SERVED, Marks::TRANSFERRED, Marks::CONF_CHANGED],
        ..everything(size)
    }
}

fn leases(size: u8) -> Scope {
    Scope {
        nodes_with_leases: size - 1,
        clock_steps: 1,
        in_flight_max: 3,
        proposals: 0,
        leader_ticks: 0,
        transfers: 1,
        crashes: 1,
        required_marks: &[Marks::READ_SERVED, Marks::TRANSFERRED, Marks::RESTARTED],
        ..reads(size)
    }
}

/// Only the events of figure 8 in the Raft paper: an entry of an earlier term is committed together
/// with an entry of a later term, or it is overwritten.
fn terms(size: u8) -> Scope {
    Scope {
        in_flight_max: 8,
        proposals: 1,
        leader_ticks: 2,
        writes_at_once: true,
        walks: true,
        required_marks: &[Marks::ENTRY_COMMITTED, Marks::OVERWRITTEN],
        ..Scope::with_leader(size, 5)
    }
}

/// Scopes in which the model found bugs of the replica, which are fixed. Each search goes deeper
/// than the shortest path to its bug, which had 9 actions.
fn found() -> Vec<ListedModel> {
    vec![
        model!(
            "driver-found-install",
            "found: an election while a snapshot was being written panicked in raft-rs",
            Bounds::to_depth(3, 11),
            Expected::Holds,
            |size| Scope {
                term_max: 2,
                required_marks: &[Marks::TRUNCATED, Marks::SNAPSHOT_INSTALLED],
                ..quick_snapshots(size)
            }
        ),
        model!(
            "driver-found-conf",
            "found: a change that a snapshot overtook was applied to the later configuration",
            Bounds::to_depth(3, 13),
            Expected::Holds,
            overtaking
        ),
    ]
}

fn elections(size: u8) -> Scope {
    Scope {
        in_flight_max: 4,
        crashes: 1,
        required_marks: &[Marks::RESTARTED, Marks::WRITE_KEPT, Marks::WRITE_LOST],
        ..Scope::elections(size, 1)
    }
}

fn log(size: u8) -> Scope {
    Scope {
        proposals: 2,
        crashes: 1,
        required_marks: &[Marks::ENTRY_COMMITTED, Marks::LEADER_CRASHED],
        ..Scope::with_leader(size, 2)
    }
}

/// Like [`log`], but writes are durable at once.
fn quick_log(size: u8) -> Scope {
    Scope { writes_at_once: true, in_flight_max: 4, ..log(size) }
}

fn reads(size: u8) -> Scope {
    Scope {
        in_flight_max: 4,
        proposals: 1,
        reads: 1,
        leader_ticks: 1,
        writes_at_once: true,
        required_marks: &[Marks::READ_SERVED],
        ..Scope::with_leader(size, 2)
    }
}

fn transfer(size: u8) -> Scope {
    Scope {
        in_flight_max: 4,
        proposals: 1,
        transfers: 1,
        writes_at_once: true,
        required_marks: &[Marks::TRANSFERRED, Marks::ENTRY_COMMITTED],
        ..Scope::with_leader(size, 1)
    }
}

/// A client proposes a command again after a crash, possibly to another leader.
fn repeats(size: u8) -> Scope {
    Scope {
        in_flight_max: 4,
        proposals: 1,
        repeats: 1,
        crashes: 1,
        checkpoints: true,
        writes_at_once: true,
        required_marks: &[Marks::REPEAT_IGNORED, Marks::STATE_LOST],
        ..Scope::with_leader(size, 2)
    }
}

fn snapshots(size: u8) -> Scope {
    Scope {
        crashes: 1,
        required_marks: &[Marks::TRUNCATED, Marks::SNAPSHOT_INSTALLED],
        ..quick_snapshots(size)
    }
}

/// Only the events that lead to a snapshot.
fn quick_snapshots(size: u8) -> Scope {
    Scope {
        in_flight_max: 3,
        proposals: 2,
        truncates: true,
        checkpoints: true,
        writes_at_once: true,
        leader_silent: false,
        ..Scope::with_leader(size, 1)
    }
}

/// A follower has not yet applied a configuration change when the leader truncates the entry.
fn overtaking(size: u8) -> Scope {
    let newcomer = id(size + 1);
    Scope {
        node_3_behind: true,
        changes: vec![vec![(AddLearner, newcomer)], vec![(Remove, newcomer)]],
        leader_ticks: 2,
        crashes: 1,
        required_marks: &[Marks::SNAPSHOT_INSTALLED, Marks::CONF_CHANGED],
        ..quick_snapshots(size)
    }
}

fn removals(size: u8) -> Scope {
    Scope {
        in_flight_max: 4,
        changes: vec![vec![(Remove, id(3))], vec![(Remove, id(2))]],
        crashes: 1,
        required_marks: &[Marks::CONF_CHANGED],
        ..Scope::with_leader(size, 2)
    }
}

fn joint(size: u8) -> Scope {
    Scope {
        size: size + 1,
        in_flight_max: 5,
        changes: vec![
            vec![(AddLearner, id(size + 1))],
            vec![(AddVoter, id(size + 1)), (Remove, id(size))],
        ],
        crashes: 1,
        leader_ticks: 2,
        writes_at_once: true,
        required_marks: &[Marks::CONF_CHANGED, Marks::JOINT_ENTERED, Marks::JOINT_CRASHED],
        ..Scope::with_leader(size, 1)
    }
}

fn everything(size: u8) -> Scope {
    Scope {
        size,
        in_flight_max: 12,
        proposals: 6,
        repeats: 3,
        reads: 4,
        changes: vec![
            vec![(AddLearner, id(4))],
            vec![(AddVoter, id(4)), (Remove, id(3))],
            vec![(AddLearner, id(3))],
            vec![(AddVoter, id(3))],
        ],
        transfers: 2,
        crashes: 4,
        duplicates: 6,
        leader_ticks: 40,
        suspensions: 1,
        breaks: 3,
        truncates: true,
        checkpoints: true,
        applies_at_once: false,
        walks: true,
        required_marks: EVERYTHING,
        ..Scope::with_leader(size - 1, 6)
    }
}

/// Events that random walks reach within a few seconds.
const EVERYTHING: &[Marks] = &[
    Marks::ENTRY_COMMITTED,
    Marks::RESTARTED,
    Marks::LEADER_CRASHED,
    Marks::JOINT_ENTERED,
    Marks::JOINT_LEFT,
    Marks::WRITE_KEPT,
    Marks::WRITE_LOST,
    Marks::STATE_LOST,
    Marks::SNAPSHOT_INSTALLED,
    Marks::READ_SERVED,
    Marks::HANDED_OVER,
    Marks::TRANSFERRED,
    Marks::REPEAT_IGNORED,
    Marks::CONF_CHANGED,
    Marks::OVERWRITTEN,
    Marks::TRUNCATED,
    Marks::REJECTED,
];

/// Scopes in which many different sequences of inputs lead to the same state.
#[cfg(test)]
pub(super) fn fidelity_scopes() -> Vec<(&'static str, Scope)> {
    vec![
        ("elections", elections(3)),
        ("log", log(3)),
        ("reads", Scope { leader_ticks: 3, ..reads(3) }),
        ("transfer", transfer(3)),
        ("snapshots", snapshots(3)),
        ("members", removals(3)),
        ("joint", joint(3)),
        ("everything", everything(4)),
    ]
}

fn canaries() -> Vec<ListedModel> {
    let all = Bounds::everything(3);
    macro_rules! canaries {
        ($($name:literal $about:literal $rule:ident $bug:ident $scope:expr;)*) => {
            vec![$(canary!($name, $about, all.clone(), $rule, $bug, $scope)),*]
        };
    }
    canaries!(
        "driver-canary-vote-lost" "a crash takes the vote along"
            ElectionSafety VoteLost
            |n| Scope { writes_at_once: true, ..elections(n) };
        "driver-canary-voted-early" "a vote leaves before it is durable"
            ElectionSafety VotedEarly
            |n| Scope { in_flight_max: 2, leader_silent: false, ..elections(n) };
        "driver-canary-votes-for-all" "a node votes for everybody who asks"
            ElectionSafety VotesForAll
            |n| Scope { writes_at_once: true, crashes: 0, ..elections(n) };
        "driver-canary-confirmed-early" "a write is confirmed before it is durable"
            StartsAgain ConfirmedBeforeDurable
            |n| Scope { proposals: 1, in_flight_max: 3, ..log(n) };
        "driver-canary-acknowledged-early" "entries are acknowledged before they are durable"
            LeaderCompleteness AcknowledgedEarly
            |n| Scope { proposals: 1, in_flight_max: 2, leader_silent: false, ..log(n) };
        "driver-canary-tail-lost" "the disk loses a synced entry at a crash"
            LeaderCompleteness TailLost
            |n| Scope { proposals: 1, ..quick_log(n) };
        "driver-canary-applied-twice" "the applied index is not in the machine's transaction"
            StateMachineSafety AppliedTwice
            |n| Scope { checkpoints: true, ..quick_log(n) };
        "driver-canary-snapshot-sessions" "a snapshot does not carry the session table"
            ExactlyOnce SnapshotWithoutSessions
            |n| Scope { proposals: 1, repeats: 1, ..quick_snapshots(n) };
        "driver-canary-sessions-lost" "a crash takes the session table along"
            ExactlyOnce SessionsLost
            |n| Scope { term_max: 1, leader_silent: false, ..repeats(n) };
        "driver-canary-snapshot-conf" "a snapshot is installed without its configuration"
            MembershipSafety SnapshotWithoutConf
            |n| Scope {
                in_flight_max: 2, changes: vec![vec![(Remove, id(2))]], ..quick_snapshots(n)
            };
        "driver-canary-conf-not-written" "a change is applied, its configuration not written"
            MembershipSafety ConfNotWrittenWithApplied removals;
        "driver-canary-conf-early" "votes are counted by a change that is not committed"
            MembershipSafety ConfBeforeCommit removals;
        "driver-canary-commit-not-written" "the commit index is not written with the entries"
            MembershipSafety CommitNotWritten
            |n| Scope {
                writes_at_once: true, checkpoints: true, leader_silent: false, term_max: 1,
                ..removals(n)
            };
        "driver-canary-read-alone" "a leader answers reads without asking a quorum"
            LinearizableReads ReadWithoutQuorum reads;
        "driver-canary-truncated" "the log is truncated above what is durable"
            StartsAgain TruncatedAboveDurable
            |n| Scope { proposals: 1, ..snapshots(n) };
        "driver-canary-refused" "what is in flight is refused when leadership is lost"
            ExactlyOnce RefusedInFlight
            |n| Scope { proposals: 1, crashes: 0, ..quick_log(n) };
        "driver-canary-answered-twice" "a client is told twice"
            ExactlyOnce AnsweredTwice quick_log;
        "driver-canary-damaged" "a command is damaged on its way"
            LogMatching EntryDamaged quick_log;
        "driver-canary-applied-ahead" "more is reported as applied than was given out"
            Consistent AppliedAhead
            |n| Scope { node_1_leads: false, ..quick_log(n) };
        "driver-canary-takes-back" "a leader takes back its last entry"
            LeaderAppendOnly LeaderRemovesEntry
            |n| Scope { leader_ticks: 1, breaks: 1, ..quick_log(n) };
    )
}
