//! The specification of the store: the content of log, hard state and machine state after each
//! operation, and the content that a start may find after a crash. A few numbers and a list of
//! terms are enough, because the data of an entry is derived from its index and term.

use std::fmt;
use std::ops::RangeInclusive;

/// Operations of the driver on the stores.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) enum Op {
    /// Appends one entry and sets the commit index to the entry before it.
    Append,
    /// Appends two entries without a hard state.
    Extend,
    /// Replaces all uncommitted entries by one entry of a new leader.
    Overwrite,
    /// Writes only a hard state, with a new term and a vote.
    Vote,
    /// Writes only a hard state that commits the whole log.
    Commit,
    /// Applies all committed entries in one transaction, without a sync.
    Apply,
    /// Makes the state durable and allows the log to be truncated up to there.
    Checkpoint,
    /// Truncates the log as far as allowed.
    Idle,
    /// Replaces the log and the state by a snapshot from a peer.
    Install,
    /// The process ends and another one starts. The computer keeps running.
    Restart,
}

impl Op {
    pub(super) const ALL: [Op; 10] = [
        Op::Append,
        Op::Extend,
        Op::Overwrite,
        Op::Vote,
        Op::Commit,
        Op::Apply,
        Op::Checkpoint,
        Op::Idle,
        Op::Install,
        Op::Restart,
    ];

    /// Whether the operation writes to the log. Such an operation also truncates the log.
    pub(super) fn writes_log(self) -> bool {
        matches!(self, Op::Append | Op::Extend | Op::Overwrite | Op::Vote | Op::Commit | Op::Idle)
    }
}

/// The expected content of the store.
#[derive(Clone, PartialEq, Eq, Hash)]
pub(super) struct Spec {
    pub(super) term: u64,
    /// Id of the node that got the vote; 0 means none.
    pub(super) vote: u64,
    pub(super) commit: u64,
    /// The term of every entry since the first, including truncated entries and those of a
    /// snapshot.
    pub(super) history: Vec<u64>,
    /// Number of the state.db file to which the log refers.
    pub(super) generation: u64,
    /// Lower bound for the index of the last truncated entry.
    pub(super) truncated_min: u64,
    /// Upper bound for the index of the last truncated entry: the requested truncation.
    pub(super) truncated_max: u64,
    /// The state has applied at least the entries up to this index, even after a power loss.
    pub(super) durable: u64,
    /// The state has applied the entries up to this index while the process runs.
    pub(super) applied: u64,
}

/// The content that a start found, or that a running process reads.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Found {
    /// The values that the store reports only when it is opened.
    pub(super) log: Option<FoundLog>,
    /// Index and term of the entries in the log. Their data was already compared.
    pub(super) tail: Vec<(u64, u64)>,
    /// Index and term of the last applied entry. The rows and the configuration were already
    /// compared.
    pub(super) applied: (u64, u64),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct FoundLog {
    pub(super) term: u64,
    pub(super) vote: u64,
    pub(super) commit: u64,
    pub(super) generation: u64,
    pub(super) truncated: (u64, u64),
}

impl Spec {
    /// A new node that has voted once and has no entries.
    pub(super) fn new() -> Spec {
        Spec {
            term: 1,
            vote: 1,
            commit: 0,
            history: Vec::new(),
            generation: 0,
            truncated_min: 0,
            truncated_max: 0,
            durable: 0,
            applied: 0,
        }
    }

    pub(super) fn last(&self) -> u64 {
        self.history.len() as u64
    }

    /// The term of an entry; 0 if there is no entry at `index`.
    pub(super) fn term_at(&self, index: u64) -> u64 {
        let place = index.checked_sub(1).and_then(|place| self.history.get(place as usize));
        place.copied().unwrap_or(0)
    }

    /// The specification after `op` succeeded.
    pub(super) fn after(&self, op: Op) -> Spec {
        let mut next = self.clone();
        match op {
            Op::Append => {
                next.commit = self.last();
                next.history.push(self.term);
            }
            Op::Extend => next.history.extend([self.term; 2]),
            Op::Overwrite => {
                (next.term, next.vote) = (self.term + 1, 0);
                next.history.truncate(self.commit as usize);
                next.history.push(next.term);
            }
            Op::Vote => (next.term, next.vote) = (self.term + 1, 2),
            Op::Commit => next.commit = self.last(),
            Op::Apply => next.applied = self.commit,
            Op::Checkpoint => {
                next.durable = self.applied;
                next.truncated_max = self.truncated_max.max(self.applied);
            }
            Op::Idle => {}
            Op::Install => {
                let index = self.commit + 2;
                next.history.truncate(self.commit as usize);
                next.history.extend([self.term; 2]);
                (next.commit, next.applied, next.durable) = (index, index, index);
                (next.truncated_min, next.truncated_max) = (index, index);
                next.generation += 1;
            }
            // The applied index that the store reports at its start must be durable. The store
            // forgets a requested truncation.
            Op::Restart => (next.durable, next.truncated_max) = (self.applied, self.truncated_min),
        }
        if op.writes_log() {
            next.truncated_min = next.truncated_min.max(next.truncated_max.min(next.commit));
        }
        next
    }

    /// Whether `op` is possible now, within the bounds of the model.
    pub(super) fn allows(&self, op: Op, entries_max: u64, term_max: u64) -> bool {
        let last = self.last();
        match op {
            Op::Append => last < entries_max,
            Op::Extend => last + 1 < entries_max,
            Op::Overwrite => last > self.commit && self.term < term_max,
            Op::Vote => self.term < term_max,
            Op::Commit => last > self.commit,
            Op::Apply => self.commit > self.applied,
            Op::Checkpoint => self.applied > self.durable,
            Op::Idle => self.truncated_max.min(self.commit) > self.truncated_min,
            Op::Install => self.generation == 0 && self.commit + 2 <= entries_max,
            Op::Restart => true,
        }
    }

    /// Checks that `found` is allowed, and returns a specification with the values that were found.
    pub(super) fn check(&self, found: &Found) -> Result<Spec, String> {
        let truncated = match &found.log {
            Some(log) => {
                self.check_log(log)?;
                log.truncated.0
            }
            None => self.truncated_min,
        };
        let expected: Vec<(u64, u64)> =
            (truncated + 1..=self.last()).map(|index| (index, self.term_at(index))).collect();
        if found.tail != expected {
            return Err(format!("entries {:?} instead of {expected:?}", found.tail));
        }
        let (applied, term) = found.applied;
        let allowed: RangeInclusive<u64> = match &found.log {
            Some(_) => self.durable..=self.applied,
            None => self.applied..=self.applied,
        };
        if !allowed.contains(&applied) {
            return Err(format!("the state has applied {applied}, allowed is {allowed:?}"));
        }
        if applied < truncated {
            return Err(format!("the log begins after {truncated}, the state has only {applied}"));
        }
        if term != self.term_at(applied) {
            return Err(format!("applied {applied} with term {term}"));
        }
        if found.log.is_none() {
            return Ok(self.clone());
        }
        let (truncated_min, truncated_max) = (truncated, truncated);
        Ok(Spec { truncated_min, truncated_max, durable: applied, applied, ..self.clone() })
    }

    fn check_log(&self, log: &FoundLog) -> Result<(), String> {
        let FoundLog { term, vote, commit, generation, truncated } = *log;
        if (term, vote, commit) != (self.term, self.vote, self.commit) {
            return Err(format!("hard state t{term} v{vote} c{commit} instead of {self:?}"));
        }
        if generation != self.generation {
            return Err(format!("generation {generation} instead of {}", self.generation));
        }
        let (index, truncated_term) = truncated;
        let allowed = self.truncated_min..=self.truncated_max;
        if !allowed.contains(&index) || truncated_term != self.term_at(index) {
            return Err(format!(
                "truncated at {index} in term {truncated_term} instead of {self:?}"
            ));
        }
        Ok(())
    }
}

impl fmt::Debug for Spec {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Spec { term, vote, commit, history, generation, durable, applied, .. } = self;
        let truncated = self.truncated_min..=self.truncated_max;
        write!(
            f,
            "t{term} v{vote} c{commit} log {history:?} truncated {truncated:?} applied \
             {durable}..={applied} gen {generation}"
        )
    }
}
