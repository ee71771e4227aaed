//! Reads descriptions and rows of machines from the node.

use std::cell::Cell;
use std::collections::VecDeque;

use pgraft_client::pages::Span;
use pgraft_client::rpc::Op;
use pgraft_host::limits::Limits;
use pgraft_host::{Column, Layout};

use crate::client::{Session, call_node, outcome};
use crate::sql_error::SqlError;

/// Ranges in one request.
const RANGES_MAX: usize = 256;

/// The key and the value of a row.
pub(super) type Row = (Vec<u8>, Vec<u8>);

/// The state of all machines at the time of its first request.
#[derive(Default)]
pub(crate) struct Snapshot {
    /// Missing after a failed request, whose answer could still arrive.
    session: Cell<Option<Session>>,
    is_open: Cell<bool>,
}

impl Snapshot {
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
        let mut session = match self.session.take() {
            Some(session) => session,
            None if !self.is_open.get() => Session::open()?,
            None => return Err(SqlError::protocol("an earlier read of this statement has failed")),
        };
        let answer = session.call(op)?;
        self.session.set(Some(session));
        self.is_open.set(true);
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
