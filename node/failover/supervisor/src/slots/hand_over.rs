//! Decides whether a switchover must wait for replication slots. Standbys keep duplicates of the
//! primary's slots, and a slot that the next primary lacks is dropped on all servers. So before
//! each switchover, the primary goes on serving until its successor has the operator's slots. If
//! that takes too long, it chooses another successor, gives the switchover up, or accepts the loss.

use std::fmt;

use pgraft_failover::{Lsn, ServerId};
use pgraft_run_types::status::{Role, ServerStatus};

/// How long the primary waits without progress. If it must stop, progress does not count.
pub const SLOT_WAIT_MS: u64 = 30_000;
/// A new physical slot reaches each standby in this time.
const DUPLICATE_MS: u64 = 3_000;

/// The slots of the primary that a standby does not have.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MissingSlots {
    /// The physical ones.
    pub physical: Vec<String>,
    /// The logical ones with the option `failover`.
    pub logical: Vec<String>,
}

impl MissingSlots {
    /// `None` if the standby has all, or does not say which it has.
    pub fn between(primary: &ServerStatus, standby: &ServerStatus) -> Option<MissingSlots> {
        let difference = |all: &[String], own: &[String]| {
            Vec::from_iter(all.iter().filter(|it| !own.contains(it)).cloned())
        };
        let originals = primary.slots.failover.as_deref().unwrap_or_default();
        let logical = difference(originals, standby.slots.failover.as_ref()?);
        let physical = difference(&primary.slots.physical, &standby.slots.physical);
        (physical.len() + logical.len() > 0).then_some(MissingSlots { physical, logical })
    }

    /// What `standby` lacks of the slots of the newest primary among `servers`.
    pub fn of(standby: &ServerStatus, servers: &[ServerStatus]) -> Option<MissingSlots> {
        let primaries = servers.iter().filter(|it| it.role == Role::Primary);
        MissingSlots::between(primaries.max_by_key(|it| it.wal.timeline)?, standby)
    }

    /// Whether a logical slot is missing. PostgreSQL copies such a slot only while it is read, so
    /// even a healthy standby can lack it for long.
    pub fn needs_reader(&self) -> bool {
        !self.logical.is_empty()
    }
}

/// The names and the remedy, to follow the word "lacks".
impl fmt::Display for MissingSlots {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (kind, names, remedy) = match self.needs_reader() {
            true => ("logical", &self.logical, "let the reader consume its changes"),
            false => ("physical", &self.physical, "see the standby's log"),
        };
        let (plural, names) = (if names.len() > 1 { "s" } else { "" }, names.join(", "));
        write!(f, "the {kind} slot{plural} {names} ({remedy}, or drop the slot on the primary)")
    }
}

/// Why a primary hands over.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SwitchoverReason {
    /// A command has chosen the successor.
    Command,
    /// The primary could not apply the cluster's authentication rules. Any healthy standby will do.
    AuthRules,
    /// `pgraft run` must end, with or without a switchover.
    Stop,
}

/// What the primary has just seen.
#[derive(Clone, Copy, Debug)]
pub struct SuccessorView<'a> {
    /// Why it hands over.
    pub reason: SwitchoverReason,
    /// Its own slots and position.
    pub own: &'a ServerStatus,
    /// The status of the successor.
    pub successor: &'a ServerStatus,
    /// The status of each other synchronous standby that could become the primary.
    pub others: &'a [ServerStatus],
    /// The position that the slowest reader of the lacking logical slots has confirmed, or 0.
    pub confirmed_flush_lsn: Lsn,
}

/// What the primary does next.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum HandOverDecision {
    /// It hands over.
    Go,
    /// It serves on, and looks again.
    Wait(MissingSlots),
    /// It asks for a switchover to this server instead.
    Choose(ServerId),
    /// It withdraws the request.
    Withdraw(MissingSlots),
    /// It warns, and hands over.
    Lose(MissingSlots),
}

/// The wait for one successor.
#[derive(Debug)]
pub struct SlotWait {
    patience_ms: u64,
    /// The end of the WAL when the wait began. Progress beyond it does not help to copy a slot.
    end: Option<Lsn>,
    /// The furthest [`SuccessorView::confirmed_flush_lsn`] so far.
    read: Lsn,
    /// The furthest replay of the successor so far.
    replayed: Lsn,
    /// The age of the wait when one of these two last advanced.
    progress_ms: u64,
}

impl SlotWait {
    /// Begins a wait that ends after this time without progress.
    pub fn new(patience_ms: u64) -> SlotWait {
        SlotWait {
            patience_ms,
            end: None,
            read: Lsn::INVALID,
            replayed: Lsn::INVALID,
            progress_ms: 0,
        }
    }

    /// Judges what the primary sees at this age of the wait.
    pub fn decide(&mut self, view: SuccessorView<'_>, age_ms: u64) -> HandOverDecision {
        let SuccessorView { reason, own, successor, others, confirmed_flush_lsn: read } = view;
        let Some(missing) = MissingSlots::between(own, successor) else {
            return HandOverDecision::Go;
        };
        let end = *self.end.get_or_insert(own.wal.flush_lsn.unwrap_or(Lsn::INVALID));
        let replayed = successor.wal.replay_lsn.unwrap_or(Lsn::INVALID);
        // A logical slot is copied when its reader and the replay are far enough. Progress of
        // either restarts the time limit, unless `pgraft run` must stop.
        for (best, now) in [(&mut self.read, read), (&mut self.replayed, replayed)] {
            if now.min(end) > *best && reason != SwitchoverReason::Stop {
                *best = now;
                self.progress_ms = age_ms;
            }
        }
        // An operator's choice is never replaced, and a new slot gets the time to arrive.
        let may_choose = reason != SwitchoverReason::Command && age_ms >= DUPLICATE_MS;
        let alternatives =
            others.iter().filter(|it| it.health.fit && MissingSlots::between(own, it).is_none());
        match alternatives.max_by_key(|it| it.wal.replay_lsn) {
            Some(other) if may_choose => HandOverDecision::Choose(other.id),
            _ if age_ms < self.progress_ms + self.patience_ms => HandOverDecision::Wait(missing),
            _ if reason == SwitchoverReason::Stop => HandOverDecision::Lose(missing),
            _ => HandOverDecision::Withdraw(missing),
        }
    }
}
