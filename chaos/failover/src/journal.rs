//! Records what happens in a scenario: the clients' operations, the faults and the roles.
//!
//! All client threads share one journal. Scenarios read it to wait for commits and to measure
//! pauses; the checkers and the report read it at the end.

use std::sync::{Mutex, MutexGuard, PoisonError};

use pgraft_judge::history::{Call, Done, Ended, EventKind, HistoryEvent, Invoke, Reply};
use pgraft_sql_chaos::workload::Workload;
use pgraft_transactions::check::Level;

/// What a client asks for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Kind {
    /// Insert the row that has the number of the operation.
    Row,
    /// Append to lists.
    Write,
    /// Only read lists.
    Read,
    /// Prepare a transaction, or commit a prepared one.
    TwoPhases,
    /// Fetch a number of the sequence, in a transaction that stores nothing.
    Number,
}

/// An operation of a client on a primary. It is created before it is sent, but the journal stores
/// it only once it is answered. Times are microseconds since the scenario began.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Answered {
    pub(crate) number: u64,
    pub(crate) kind: Kind,
    pub(crate) server: u64,
    pub(crate) began_us: u64,
    pub(crate) ended_us: u64,
    /// The timeline of the server.
    pub(crate) timeline: u32,
    /// A position in its WAL that is not after the commit.
    pub(crate) lsn: u64,
}

impl Answered {
    /// An operation that is about to be sent. Its end, timeline and LSN are filled in with the
    /// answer.
    pub(crate) fn begun(number: u64, kind: Kind, server: u64, began_us: u64) -> Answered {
        Answered { number, kind, server, began_us, ended_us: began_us, timeline: 0, lsn: 0 }
    }

    fn is_write(&self) -> bool {
        matches!(self.kind, Kind::Row | Kind::Write)
    }
}

#[derive(Default)]
struct Records {
    events: Vec<HistoryEvent>,
    /// In the order of the answers.
    answered: Vec<Answered>,
}

pub(crate) struct Journal {
    /// Generates transactions that append to and read lists of numbers, from which a checker infers
    /// their order. It keeps their history and the clock.
    pub(crate) workload: Workload,
    records: Mutex<Records>,
}

impl Journal {
    pub(crate) fn new() -> Journal {
        Journal {
            workload: Workload::new("public", Level::Serializable),
            records: Mutex::default(),
        }
    }

    pub(crate) fn now_us(&self) -> u64 {
        self.workload.recorder.now_us()
    }

    fn records(&self) -> MutexGuard<'_, Records> {
        self.records.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records an event at the present time.
    pub(crate) fn note(&self, kind: EventKind) {
        let mut records = self.records();
        records.events.push(HistoryEvent { at_us: self.now_us(), kind });
    }

    /// Records an insert before it is sent. The caller completes the result for `end`.
    pub(crate) fn begin_row(&self, client: u64, server: u64) -> Answered {
        let mut records = self.records();
        let number = self.workload.recorder.new_number();
        let at_us = self.now_us();
        let call = Call::Command;
        let says = format!("insert row {number}");
        // The history has the format of calls to state machines. An insert counts as a command, and
        // needs no principal, payload, key or facts.
        let invoke = Invoke {
            op: number,
            client,
            node: server,
            machine: "PostgreSQL".to_owned(),
            principal: String::new(),
            call,
            payload: Vec::new(),
            key: None,
            says,
            facts: Vec::new(),
        };
        records.events.push(HistoryEvent { at_us, kind: EventKind::Invoke(invoke) });
        Answered::begun(number, Kind::Row, server, at_us)
    }

    /// Records an answer.
    pub(crate) fn end(&self, answered: Answered) {
        // In the history, the LSN takes the place of the index in the Raft log.
        let Answered { number: op, timeline, lsn: index, .. } = answered;
        let mut records = self.records();
        let at_us = self.now_us();
        // Only inserts have an `Invoke` event, from `begin_row`, that this answer completes.
        if answered.kind == Kind::Row {
            let says = format!("on timeline {timeline}");
            let reply = Reply::Accepted(Vec::new());
            let done = Done { op, index, reply, says, facts: Vec::new() };
            records.events.push(HistoryEvent { at_us, kind: EventKind::Ok(done) });
        }
        records.answered.push(Answered { ended_us: at_us, ..answered });
    }

    /// Records that an operation got no answer, or an error.
    pub(crate) fn give_up(&self, op: u64, why: String) {
        self.note(EventKind::Unknown(Ended { op, why }));
    }

    /// The operations that were answered at this time or later.
    pub(crate) fn answered_since(&self, us: u64) -> Vec<Answered> {
        let answered = &self.records().answered;
        answered[answered.partition_point(|it| it.ended_us < us)..].to_vec()
    }

    /// The writes that began at this time or later, and were acknowledged.
    pub(crate) fn commits_since(&self, us: u64) -> Vec<Answered> {
        let mut answered = self.answered_since(us);
        answered.retain(|it| it.is_write() && it.began_us >= us);
        answered
    }

    /// The write that was acknowledged last.
    pub(crate) fn last_commit(&self) -> Option<Answered> {
        self.records().answered.iter().rev().find(|it| it.is_write()).copied()
    }

    /// The longest time without an acknowledged write, between `from_us` and the later `to_us`.
    pub(crate) fn longest_pause_us(&self, from_us: u64, to_us: u64) -> u64 {
        let writes = self.answered_since(from_us).into_iter().filter(|it| it.is_write());
        let ends = writes.map(|it| it.ended_us).filter(|us| *us < to_us);
        let times: Vec<u64> = [from_us].into_iter().chain(ends).chain([to_us]).collect();
        times.windows(2).map(|pair| pair[1] - pair[0]).max().unwrap_or(0)
    }

    pub(crate) fn events(&self) -> Vec<HistoryEvent> {
        self.records().events.clone()
    }
}
