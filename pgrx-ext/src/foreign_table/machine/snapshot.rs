//! Reads descriptions and rows of machines from the node.

use std::cell::Cell;
use std::collections::VecDeque;
use std::os::unix::net::UnixStream;
use std::rc::Rc;

use pgrx::prelude::*;

use pgraft_client::pages::Span;
use pgraft_client::rpc::{Answer, Op};
use pgraft_host::limits::Limits;
use pgraft_host::{Column, Layout};

use crate::client::{Session, call_node, outcome, tell_node};
use crate::pages::ReadPoint;
use crate::sql_error::SqlError;

/// Ranges in one request.
const RANGES_MAX: usize = 256;

/// The key and the value of a row.
pub(super) type Row = (Vec<u8>, Vec<u8>);

/// The state of all machines at the time of the first request with its [`ReadPoint`].
#[derive(Default)]
pub(crate) struct Snapshot {
    point: Rc<ReadPoint>,
    /// Missing after a failed request, whose answer could still arrive.
    session: Cell<Option<Session>>,
    keeper: Cell<Option<UnixStream>>,
}

impl Snapshot {
    pub(crate) fn at(point: Rc<ReadPoint>) -> Snapshot {
        Snapshot { point, session: Cell::new(None), keeper: Cell::new(None) }
    }

    /// Lets the snapshot last although nobody reads it. This does not open it, wait or fail.
    pub(crate) fn keep(&self) {
        let new = || tell_node(Op::ShareSnapshot { id: self.point.snapshot_id(), keep: true });
        self.keeper.set(self.keeper.take().or_else(new));
    }

    pub(crate) fn stop_keeping(&self) {
        self.keeper.set(None);
    }

    /// Joins a snapshot that only parallel workers have read, because a cursor can need it again.
    pub(crate) fn take_from_workers(&self) {
        if self.point.is_snapshot_open() {
            self.session.set(self.take_session().ok());
        }
    }

    fn take_session(&self) -> Result<Session, SqlError> {
        if let Some(session) = self.session.take() {
            return Ok(session);
        }
        let (was_open, mut session) = (self.point.is_snapshot_open(), Session::open()?);
        let op = Op::ShareSnapshot { id: self.point.snapshot_id(), keep: false };
        let is_open = match session.call(op) {
            // SAFETY: a plain variable of PostgreSQL. An older node can serve the leader alone.
            Err(why) if why.is_unsupported() && unsafe { pg_sys::ParallelWorkerNumber } < 0 => {
                false
            }
            answer => outcome(answer?, SqlError::rejection)?.1 == [1],
        };
        if was_open && !is_open {
            return Err(SqlError::new(
                PgSqlErrorCode::ERRCODE_CANNOT_CONNECT_NOW,
                "the snapshot of the machines has ended with a connection to the node",
            )
            .hint("Run the statement again."));
        }
        Ok(session)
    }

    pub(super) fn layout(&self, machine: &str) -> Result<Layout, SqlError> {
        let op = Op::Tables { machine: machine.to_owned(), stale: false };
        Ok(description(&self.ask(machine, op)?)?.1)
    }

    /// Reads the next rows, and removes their keys from `spans`.
    pub(super) fn page(
        &self,
        machine: &str,
        spans: &mut VecDeque<Span>,
    ) -> Result<Vec<Row>, SqlError> {
        // The default is also the maximum, so further bytes change no comparison with a key.
        let cut =
            |key: &[u8]| key[..key.len().min(Limits::DEFAULT.key_bytes as usize + 1)].to_vec();
        let range = |it: &Span| [cut(&it.start), cut(it.end.as_deref().unwrap_or_default())];
        let ranges = spans.iter().take(RANGES_MAX).map(range).collect();
        let reply = self.ask(machine, Op::Scan { machine: machine.to_owned(), ranges })?;
        let (complete, rows) = page(&reply).ok_or_else(|| SqlError::protocol("no rows"))?;
        spans.drain(..complete);
        if let (Some(span), Some((last, _))) = (spans.front_mut(), rows.last())
            && span.start <= *last
        {
            span.start = [last, &[0][..]].concat();
        }
        Ok(rows)
    }

    fn ask(&self, machine: &str, op: Op) -> Result<Vec<u8>, SqlError> {
        let mut session = self.take_session()?;
        let answer = session.call(op)?;
        self.session.set(Some(session));
        if matches!(answer, Answer::Outcome { .. }) {
            self.point.note_snapshot_is_open();
        }
        Ok(outcome(answer, |why| SqlError::machine_rejection(machine, why))?.1)
    }
}

/// The number of the rows of the machine and the columns of the table, for the planner.
pub(super) fn estimate(
    machine: &str,
    columns: impl Fn(&Layout) -> Result<Vec<Column>, SqlError>,
) -> Result<(u64, Vec<Column>), SqlError> {
    let op = |stale| Op::Tables { machine: machine.to_owned(), stale };
    let found = |reply: Vec<u8>| {
        let (rows, layout) = description(&reply)?;
        Ok((rows, columns(&layout)?))
    };
    let local = outcome(call_node(op(true))?, SqlError::rejection).and_then(|it| found(it.1));
    // This node may not have applied the last change of the machine yet.
    local.or_else(|_| found(Snapshot::default().ask(machine, op(false))?))
}

fn description(reply: &[u8]) -> Result<(u64, Layout), SqlError> {
    let (rows, text) = reply.split_first_chunk().ok_or_else(|| SqlError::protocol("no tables"))?;
    let layout = Layout::parse(&String::from_utf8_lossy(text)).map_err(SqlError::protocol)?;
    Ok((u64::from_le_bytes(*rows), layout))
}

fn page(mut rest: &[u8]) -> Option<(usize, Vec<Row>)> {
    let number =
        |rest: &mut &[u8]| Some(u32::from_le_bytes(*rest.split_off(..4)?.first_chunk()?) as usize);
    let (complete, mut rows) = (number(&mut rest)?, Vec::new());
    while !rest.is_empty() {
        let (key, value) = (number(&mut rest)?, number(&mut rest)?);
        rows.push((rest.split_off(..key)?.to_vec(), rest.split_off(..value)?.to_vec()));
    }
    Some((complete, rows))
}
