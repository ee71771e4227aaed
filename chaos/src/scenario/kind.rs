//! The kinds of faults that a scenario can allow, and the parameters of each kind.
//! `plan::Fault` describes the effect of each fault.

use std::fmt;

use serde::Deserialize;

use super::Allowed;
use crate::seed::Range;

/// A kind of fault. A scenario file uses the same name in snake case.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Kind {
    /// Two sides that cannot reach each other.
    Partition,
    /// One side cannot send to the other, but receives from it.
    OneWay,
    /// Each node reaches only its two neighbours.
    Ring,
    /// Two sides that cannot reach each other, and one node that reaches both.
    Bridge,
    /// One node without links.
    Isolate,
    /// Lost, duplicated, reordered and damaged frames.
    Noise,
    /// Higher latency on all links.
    Delay,
    /// Higher latency in one direction of one link.
    SlowLink,
    /// A leader receives frames late and is then isolated.
    SlowAnswers,
    /// One process is killed.
    Crash,
    /// One computer loses power.
    PowerLoss,
    /// One process is killed at a certain point of its work.
    CrashAt,
    /// One computer loses power at a certain point of its work.
    PowerLossAt,
    /// All processes are killed.
    CrashAll,
    /// All computers lose power.
    PowerLossAll,
    /// A graceful stop and start.
    Restart,
    /// A process is paused.
    Pause,
    /// A node loses its disk and is replaced by a new member.
    Wipe,
    /// A node comes back with an older copy of its disk.
    OldDisk,
    /// Disks of several nodes are rolled back or emptied, in a cluster of three nodes.
    Accident,
    /// A disk reports syncs without doing them.
    LyingSync,
    /// A disk reports syncs without doing them, and then the power fails.
    LyingPowerLoss,
    /// A write returns an error.
    WriteError,
    /// A sync returns an error.
    SyncError,
    /// A disk without free space.
    DiskFull,
    /// Slow disk jobs.
    SlowDisk,
    /// A write goes to a wrong place in the file.
    Misdirect,
    /// One bit of raft.db flips.
    RotLog,
    /// One bit of state.db flips.
    RotState,
    /// The wall clock jumps.
    ClockJump,
    /// All clocks of a node run faster or slower.
    ClockSkew,
    /// A new node joins.
    AddNode,
    /// A member is removed.
    RemoveNode,
    /// Leadership is transferred.
    Transfer,
    /// All clients send their requests to one node.
    Hammer,
    /// A state machine is upgraded or rolled back.
    Upgrade,
    /// One bit in an entry of the log flips.
    RotEntry,
    /// A follower gets a read index late, and the next entries even later.
    LateReadIndex,
    /// A command is forwarded during a migration, and arrives again after it.
    LateCopy,
    /// Sessions are opened just before and after a change of a state machine.
    SessionsAroundChange,
    /// A migration fails, and no command sets the timer of `kv` for a while.
    IdleTimer,
    /// A node is restarted with another build of the program.
    OtherBuild,
}

/// The parameter that sets the size of the effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum SizeKey {
    /// The key `ms`: milliseconds.
    Ms,
    /// The key `permille`: a share.
    Permille,
    /// The key `after`: the number of calls before the effect.
    After,
}

impl Kind {
    /// The keys that a scenario file uses for this kind:
    ///
    /// - whether the fault hits one node, so that the optional key `targets` is allowed;
    /// - whether the fault has a duration, so that the key `for_ms` is required;
    /// - the required key for the size of the effect.
    const fn keys(self) -> (bool, bool, Option<SizeKey>) {
        match self {
            Kind::Partition | Kind::OneWay | Kind::Ring | Kind::Bridge => (false, true, None),
            Kind::CrashAll | Kind::PowerLossAll => (false, true, None),
            Kind::Isolate | Kind::Crash | Kind::PowerLoss | Kind::Restart => (true, true, None),
            Kind::OtherBuild => (true, true, None),
            Kind::Pause | Kind::Wipe | Kind::OldDisk | Kind::LyingSync => (true, true, None),
            Kind::LyingPowerLoss | Kind::DiskFull | Kind::Hammer => (true, true, None),
            Kind::RotLog | Kind::RotState | Kind::RotEntry => (true, true, None),
            Kind::LateReadIndex | Kind::LateCopy => (false, true, Some(SizeKey::Ms)),
            Kind::SessionsAroundChange | Kind::IdleTimer => (false, true, None),
            Kind::Noise => (false, true, Some(SizeKey::Permille)),
            Kind::Delay | Kind::SlowLink | Kind::SlowAnswers => (false, true, Some(SizeKey::Ms)),
            Kind::SlowDisk => (true, true, Some(SizeKey::Ms)),
            Kind::CrashAt | Kind::PowerLossAt => (true, true, Some(SizeKey::After)),
            Kind::WriteError | Kind::SyncError => (true, true, Some(SizeKey::After)),
            Kind::Misdirect => (true, true, Some(SizeKey::After)),
            Kind::ClockJump => (true, false, Some(SizeKey::Ms)),
            Kind::ClockSkew => (true, true, Some(SizeKey::Permille)),
            Kind::AddNode | Kind::Transfer | Kind::Upgrade | Kind::Accident => (false, false, None),
            Kind::RemoveNode => (true, false, None),
        }
    }

    /// The mark that shows that a fault of this kind has struck.
    pub const fn effect(self) -> Option<&'static str> {
        Some(match self {
            Kind::Partition | Kind::Ring | Kind::Bridge | Kind::Isolate => "links_cut",
            Kind::OneWay => "links_cut_one_way",
            Kind::Noise => "frames_spoilt",
            Kind::Delay | Kind::SlowLink | Kind::SlowAnswers => "frames_delayed",
            Kind::Crash | Kind::CrashAt | Kind::CrashAll => "node_killed",
            Kind::PowerLoss | Kind::PowerLossAt | Kind::PowerLossAll => "power_lost",
            Kind::Restart => "node_restarted",
            Kind::Pause => "node_paused",
            Kind::Wipe => "node_rejoined",
            Kind::OldDisk => "old_disk_returned",
            Kind::Accident => "accident_happened",
            Kind::LyingSync | Kind::LyingPowerLoss => "syncs_lied",
            Kind::WriteError | Kind::SyncError => "disk_call_failed",
            Kind::DiskFull => "disk_filled",
            Kind::SlowDisk => "disk_slowed",
            Kind::Misdirect => "write_misdirected",
            Kind::RotLog | Kind::RotState => "bit_flipped",
            Kind::RotEntry => "entry_damaged",
            Kind::ClockJump => "clock_jumped",
            Kind::ClockSkew => "clock_skewed",
            Kind::AddNode => "member_added",
            Kind::RemoveNode => "member_removed",
            Kind::Transfer => "leadership_transferred",
            Kind::Upgrade => "upgrade_committed",
            Kind::OtherBuild => "other_build_started",
            Kind::LateReadIndex => "read_index_overtaken",
            Kind::LateCopy => "refused_command_returned",
            Kind::SessionsAroundChange => "session_opened_after_change",
            Kind::IdleTimer => "migration_failed_back",
            Kind::Hammer => return None,
        })
    }

    /// Minimum number of nodes for this kind of fault.
    const fn nodes_min(self) -> u64 {
        match self {
            // In a ring of three, every node still reaches all others.
            Kind::Ring => 4,
            Kind::Bridge | Kind::Accident => 3,
            Kind::Partition
            | Kind::OneWay
            | Kind::SlowLink
            | Kind::SlowAnswers
            | Kind::Transfer => 2,
            _ => 1,
        }
    }

    /// The first error in the parameters of a scenario file.
    pub(super) fn invalid_parameter(self, allowed: &Allowed, nodes: u64) -> Option<String> {
        let (has_target, has_duration, size) = self.keys();
        let given = |key: &'static str, wanted: bool, range: &Option<Range>| match (wanted, range) {
            (true, None) => Some(format!("needs the key {key}")),
            (false, Some(_)) => Some(format!("has no use for the key {key}")),
            _ => None,
        };
        let keys = [
            ("for_ms", has_duration, &allowed.for_ms),
            ("ms", size == Some(SizeKey::Ms), &allowed.ms),
            ("permille", size == Some(SizeKey::Permille), &allowed.permille),
            ("after", size == Some(SizeKey::After), &allowed.after),
        ];
        let wrong = keys.into_iter().find_map(|(key, wanted, range)| given(key, wanted, range));
        wrong
            .or_else(|| {
                (!has_target && allowed.targets.is_some())
                    .then(|| "has no use for the key targets".into())
            })
            .or_else(|| {
                let is_empty = allowed.targets.as_ref().is_some_and(Vec::is_empty);
                is_empty.then(|| "has an empty list of targets".into())
            })
            .or_else(|| {
                let high = allowed.permille.map_or(0, |range| range.high);
                (high >= 1000).then(|| format!("has permille {high}, less than 1000 is allowed"))
            })
            .or_else(|| {
                let min = self.nodes_min();
                (nodes < min).then(|| format!("needs at least {min} nodes, there are {nodes}"))
            })
    }
}

impl fmt::Display for Kind {
    /// The name in a scenario file, for example `power_loss_at`.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (place, letter) in format!("{self:?}").chars().enumerate() {
            if letter.is_uppercase() && place > 0 {
                write!(f, "_")?;
            }
            write!(f, "{}", letter.to_ascii_lowercase())?;
        }
        Ok(())
    }
}
