//! A slot that the next primary lacks is dropped on all servers. So before each switchover, whoever
//! has asked for it, the primary serves on until its successor has the operator's slots.

use std::fmt;

use pgraft_failover::{Lsn, ServerId};
use pgraft_run_types::control::{Role, Server as Status};

/// How long the primary waits without progress. If it must stop, progress does not count.
pub const PATIENCE_MS: u64 = 30_000;
/// A new physical slot reaches each standby in this time.
const DUPLICATE_MS: u64 = 3_000;

/// The slots of the primary that a standby does not have.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Lack {
    /// The physical ones.
    pub physical: Vec<String>,
    /// The logical ones with the option `failover`.
    pub logical: Vec<String>,
}

impl Lack {
    /// `None` if the standby has all, or does not say which it has.
    pub fn between(primary: &Status, standby: &Status) -> Option<Lack> {
        let rest = |all: &[String], own: &[String]| {
            Vec::from_iter(all.iter().filter(|it| !own.contains(it)).cloned())
        };
        let originals = primary.failover_slots.as_deref().unwrap_or_default();
        let logical = rest(originals, standby.failover_slots.as_ref()?);
        let physical = rest(&primary.slots, &standby.slots);
        (physical.len() + logical.len() > 0).then_some(Lack { physical, logical })
    }

    /// The same for the primary among `servers`.
    pub fn of(standby: &Status, servers: &[Status]) -> Option<Lack> {
        let primaries = servers.iter().filter(|it| it.role == Role::Primary);
        Lack::between(primaries.max_by_key(|it| it.timeline)?, standby)
    }

    /// Whether it can last on a standby that works.
    pub fn needs_reader(&self) -> bool {
        !self.logical.is_empty()
    }
}

/// The names and the remedy, to follow the word "lacks".
impl fmt::Display for Lack {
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
pub enum Motive {
    /// A command has chosen the successor.
    Command,
    /// It lacks the accepted rules for clients, and any intact voter will do.
    Rules,
    /// Its program must end, with or without a switchover.
    Stop,
}

/// What the primary has just seen.
#[derive(Clone, Copy, Debug)]
pub struct Sight<'a> {
    /// Why it hands over.
    pub motive: Motive,
    /// Its own slots and position.
    pub own: &'a Status,
    /// The status of the successor.
    pub successor: &'a Status,
    /// That of the other voters which could take over.
    pub others: &'a [Status],
    /// The position that the slowest reader of the lacking logical slots has confirmed, or 0.
    pub read: Lsn,
}

/// What the primary does next.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// It hands over.
    Go,
    /// It serves on, and looks again.
    Wait(Lack),
    /// It asks for a switchover to this server instead.
    Choose(ServerId),
    /// It withdraws the request.
    Withdraw(Lack),
    /// It warns, and hands over.
    Lose(Lack),
}

/// The wait for one successor.
#[derive(Debug)]
pub struct HandOver {
    patience_ms: u64,
    /// The end of the WAL at the first look. Progress beyond it brings no copy closer.
    end: Option<Lsn>,
    read: Lsn,
    replayed: Lsn,
    progress_ms: u64,
}

impl HandOver {
    /// Begins a wait that ends after this time without progress.
    pub fn new(patience_ms: u64) -> HandOver {
        HandOver {
            patience_ms,
            end: None,
            read: Lsn::INVALID,
            replayed: Lsn::INVALID,
            progress_ms: 0,
        }
    }

    /// Judges what the primary sees at this age of the wait.
    pub fn judge(&mut self, sight: Sight<'_>, age_ms: u64) -> Verdict {
        let Sight { motive, own, successor, others, read } = sight;
        let Some(lack) = Lack::between(own, successor) else { return Verdict::Go };
        let end = *self.end.get_or_insert(own.position.unwrap_or(Lsn::INVALID));
        let replayed = successor.replayed.unwrap_or(Lsn::INVALID);
        for (best, now) in [(&mut self.read, read), (&mut self.replayed, replayed)] {
            if now.min(end) > *best && motive != Motive::Stop {
                (*best, self.progress_ms) = (now, age_ms);
            }
        }
        let may_choose = motive != Motive::Command && age_ms >= DUPLICATE_MS;
        let able = others.iter().filter(|it| it.fit && Lack::between(own, it).is_none());
        match able.max_by_key(|it| it.replayed) {
            Some(other) if may_choose => Verdict::Choose(other.id),
            _ if age_ms < self.progress_ms + self.patience_ms => Verdict::Wait(lack),
            _ if motive == Motive::Stop => Verdict::Lose(lack),
            _ => Verdict::Withdraw(lack),
        }
    }
}
