//! The acknowledged data of a run, and the check of what the next start finds.

use std::collections::BTreeMap;

use pgraft_replica::{Entry, HardState, Index};
use pgraft_store::{Meta, Opened};

/// The rows of a state, by machine and key.
pub(crate) type Rows = BTreeMap<(u32, Vec<u8>), Vec<u8>>;

/// The acknowledged log. It contains all entries from the first one on, including truncated ones.
#[derive(Clone, Debug, Default)]
pub(crate) struct Log {
    pub(crate) hard_state: HardState,
    pub(crate) generation: u64,
    /// An installed snapshot covers the entries up to this index, so the log must be truncated at
    /// least up to here.
    pub(crate) floor: u64,
    pub(crate) entries: BTreeMap<u64, Entry>,
}

/// The data found by a start.
#[derive(Debug)]
pub(crate) struct Recovered {
    pub(crate) opened: Opened,
    pub(crate) tail: Vec<Entry>,
    pub(crate) meta: Meta,
    pub(crate) rows: Rows,
}

impl Recovered {
    pub(crate) fn generation(&self) -> u64 {
        self.opened.generation
    }

    pub(crate) fn truncated(&self) -> u64 {
        self.opened.truncated.0.0
    }
}

/// The data acknowledged by a run.
#[derive(Debug, Default)]
pub(crate) struct Acknowledged {
    created: bool,
    pub(crate) log: Log,
    /// The log after the operation in progress. It may be found even though it was not
    /// acknowledged.
    under_way: Option<Log>,
    /// The highest index up to which the log was asked to truncate.
    pub(crate) truncate_to: u64,
    /// The durable index that the checkpointer reported for the generation of `log`.
    pub(crate) durable: Index,
}

impl Acknowledged {
    pub(crate) fn created(&self) -> bool {
        self.created
    }

    pub(crate) fn acknowledge_creation(&mut self) {
        self.created = true;
    }

    pub(crate) fn begin(&mut self, after: Log) {
        self.under_way = Some(after);
    }

    pub(crate) fn acknowledge(&mut self) {
        if let Some(after) = self.under_way.take() {
            if after.generation != self.log.generation {
                self.durable = Index(after.floor);
            }
            self.log = after;
        }
    }

    /// Treats the content of `found` as acknowledged, because a start has reported it.
    pub(crate) fn settle(&mut self, found: &Recovered) {
        if let Some(after) = self.under_way.take()
            && matches(&after, found).is_ok()
        {
            self.under_way = Some(after);
            self.acknowledge();
        }
        self.created = true;
        self.log.floor = self.log.floor.max(found.truncated());
    }

    /// Compares the data found by a start with the acknowledged data.
    pub(crate) fn check(&self, found: &Recovered) -> Result<(), String> {
        let acknowledged = matches(&self.log, found);
        let log = match &self.under_way {
            Some(after) if acknowledged.is_err() && matches(after, found).is_ok() => after,
            _ => {
                acknowledged?;
                &self.log
            }
        };
        self.check_state(log, found)
    }

    fn check_state(&self, log: &Log, found: &Recovered) -> Result<(), String> {
        let (applied, truncated) = (found.meta.applied, found.opened.truncated.0);
        if truncated.0 > log.floor.max(self.truncate_to) {
            return Err(format!("truncated at {truncated}, nobody asked for that"));
        }
        if applied < truncated {
            return Err(format!("truncated at {truncated}, the state has only {applied}"));
        }
        if applied > found.opened.last {
            let last = found.opened.last;
            return Err(format!("the state has applied {applied}, the log ends at {last}"));
        }
        if log.generation == self.log.generation && applied < self.durable {
            return Err(format!("the state has {applied}, {} was vouched for", self.durable));
        }
        let expected = expected_rows(&log.entries, applied.0);
        if found.rows != expected {
            return Err(format!("rows {:?} instead of {expected:?}", found.rows));
        }
        if found.meta.applied.0 > 0 && found.meta.term != log.entries[&applied.0].term {
            return Err(format!("applied term {}", found.meta.term));
        }
        Ok(())
    }
}

fn matches(log: &Log, found: &Recovered) -> Result<(), String> {
    let Recovered { opened, tail, .. } = found;
    if opened.hard_state != log.hard_state {
        let expected = log.hard_state;
        return Err(format!("hard state {:?} instead of {expected:?}", opened.hard_state));
    }
    if opened.generation != log.generation {
        let expected = log.generation;
        return Err(format!("generation {} instead of {expected}", opened.generation));
    }
    let (truncated, term) = opened.truncated;
    if truncated.0 < log.floor {
        return Err(format!("truncated at {truncated}, below {}", log.floor));
    }
    if truncated.0 > 0 && log.entries.get(&truncated.0).map(|entry| entry.term) != Some(term) {
        return Err(format!("truncated at {truncated} with term {term}"));
    }
    let expected: Vec<&Entry> =
        log.entries.range(truncated.0 + 1..).map(|(_, entry)| entry).collect();
    if tail.iter().collect::<Vec<_>>() != expected {
        return Err(format!("entries {tail:?} instead of {expected:?}"));
    }
    Ok(())
}

/// The state machine of these tests. Each entry writes one of seven rows; every fourth entry
/// deletes one.
pub(crate) fn effect(entry: &Entry) -> (Vec<u8>, Option<Vec<u8>>) {
    let index = entry.index.0;
    let key = vec![b'k', (index % 7) as u8];
    (key, (!index.is_multiple_of(4)).then(|| entry.data.to_vec()))
}

fn expected_rows(entries: &BTreeMap<u64, Entry>, applied: u64) -> Rows {
    let mut rows = Rows::new();
    for entry in entries.range(..=applied).map(|(_, entry)| entry) {
        match effect(entry) {
            (key, Some(value)) => rows.insert((1, key), value),
            (key, None) => rows.remove(&(1, key)),
        };
    }
    rows
}
