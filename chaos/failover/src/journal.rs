//! Records what happens in a scenario: the clients' operations, the faults and the roles.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Instant;

use pgraft_judge::history::{Call, Done, Ended, EventKind, HistoryEvent, Invoke, Reply};

/// What a client asks for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Kind {
    /// Insert the row that has the number of the operation.
    Write,
    /// Look for this row, which was acknowledged before.
    Read(u64),
    /// Like `Write`, in a transaction that is only prepared.
    Prepare,
    /// Commit the prepared transaction of this row.
    Finish(u64),
    /// Fetch a number of the sequence, in a transaction that stores nothing. The answer has it.
    Number(u64),
}

/// An operation that a server has answered. Times are microseconds since the scenario began.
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
    /// Whether the row exists.
    pub(crate) found: bool,
}

#[derive(Default)]
struct Records {
    events: Vec<HistoryEvent>,
    /// In the order of the answers.
    answered: Vec<Answered>,
    operations: u64,
}

pub(crate) struct Journal {
    start: Instant,
    records: Mutex<Records>,
}

impl Journal {
    pub(crate) fn new() -> Journal {
        Journal { start: Instant::now(), records: Mutex::default() }
    }

    pub(crate) fn now_us(&self) -> u64 {
        u64::try_from(self.start.elapsed().as_micros()).unwrap_or(u64::MAX)
    }

    fn records(&self) -> MutexGuard<'_, Records> {
        self.records.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn note(&self, kind: EventKind) {
        let mut records = self.records();
        records.events.push(HistoryEvent { at_us: self.now_us(), kind });
    }

    /// Records an operation before it is sent. The caller completes the result for `end`.
    pub(crate) fn begin(&self, client: u64, server: u64, kind: Kind) -> Answered {
        let mut records = self.records();
        records.operations += 1;
        let (number, at_us) = (records.operations, self.now_us());
        let (call, says) = match kind {
            Kind::Write => (Call::Command, format!("insert row {number}")),
            Kind::Read(row) => (Call::Query, format!("look for row {row}")),
            Kind::Prepare => (Call::Command, format!("prepare row {number}")),
            Kind::Finish(row) => (Call::Command, format!("commit the prepared row {row}")),
            Kind::Number(_) => (Call::Command, "fetch a number".to_owned()),
        };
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
        let (began_us, ended_us) = (at_us, at_us);
        Answered { number, kind, server, began_us, ended_us, timeline: 0, lsn: 0, found: false }
    }

    /// Records an answer.
    pub(crate) fn end(&self, answered: Answered) {
        let Answered { number: op, timeline, lsn: index, found, .. } = answered;
        let says = format!("{} on timeline {timeline}", if found { "exists" } else { "missing" });
        let done = Done { op, index, reply: Reply::Accepted(Vec::new()), says, facts: Vec::new() };
        let mut records = self.records();
        let at_us = self.now_us();
        records.events.push(HistoryEvent { at_us, kind: EventKind::Ok(done) });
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
        answered.retain(|it| it.kind == Kind::Write && it.began_us >= us);
        answered
    }

    /// The write that was acknowledged last.
    pub(crate) fn last_commit(&self) -> Option<Answered> {
        self.records().answered.iter().rev().find(|it| it.kind == Kind::Write).copied()
    }

    /// The longest time between two moments in which no write was acknowledged.
    pub(crate) fn longest_pause_us(&self, from_us: u64, to_us: u64) -> u64 {
        let writes = self.answered_since(from_us).into_iter().filter(|it| it.kind == Kind::Write);
        let ends = writes.map(|it| it.ended_us).filter(|us| *us < to_us);
        let times: Vec<u64> = [from_us].into_iter().chain(ends).chain([to_us]).collect();
        times.windows(2).map(|pair| pair[1] - pair[0]).max().unwrap_or(0)
    }

    pub(crate) fn events(&self) -> Vec<HistoryEvent> {
        self.records().events.clone()
    }
}
