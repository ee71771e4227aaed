//! The parts of PostgreSQL's frontend/backend protocol that pgraft needs: logging in over a Unix
//! socket, simple queries, and the messages of streaming replication. The gate, pgraft's
//! replication proxy, forwards a stream in *pieces* as the socket delivers them, and only looks at
//! the messages in passing. The letters are the message types of PostgreSQL's manual.

use std::collections::BTreeMap;
use std::path::Path;

use pgraft_failover::{Lsn, Position, Timeline};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;

use crate::error::{AtPath, Result, fatal, retryable};
use crate::steps::{IoStep, Pace};

/// `PG_PROTOCOL(3, 0)`.
const PROTOCOL: u32 = 3 << 16;
/// Replaces the protocol's version in an `SSLRequest`.
const NEGOTIATE_SSL_CODE: u32 = 1234 << 16 | 5679;
/// The length field of a message, which counts itself.
const LENGTH_BYTES: usize = 4;
/// The type and the length of a message.
pub(crate) const FRAME_BYTES: usize = 1 + LENGTH_BYTES;
/// A column in a `RowDescription`, without a name, a table and a type.
const ANONYMOUS_COLUMN: [u8; 19] = [0; 19];
/// The length of a whole `CopyData` message with a standby status update.
const STATUS_UPDATE_BYTES: usize = 39;
/// The offsets of the LSNs in the body of that message.
const WRITE_LSN_AT: usize = 1;
const FLUSH_LSN_AT: usize = 9;
const APPLY_LSN_AT: usize = 17;
/// The longest message that is read as a whole.
const MESSAGE_BYTES_MAX: usize = 1 << 20;
/// How much of a message a [`Scanner`] keeps.
const HEAD_BYTES: usize = 128;
/// The SQLSTATEs for a role or a database that is missing or not admitted.
const FATAL_LOGIN_ERRORS: [&str; 4] = ["28", "3D", "42", "55000"];
/// What precedes the WAL in a message: its kind, two positions and a time.
pub(crate) const WAL_HEADER_BYTES: usize = 25;
/// The SQLSTATE with which a WAL sender says that a segment has been removed.
pub(crate) const UNDEFINED_FILE: &str = "58P01";
/// The message `AuthenticationOk`.
pub(crate) const AUTHENTICATION_OK: &[u8] = b"R\0\0\0\x08\0\0\0\0";

/// The parameters of a connection, such as `user` and `replication`.
pub(crate) type Parameters = BTreeMap<String, String>;

pub(crate) fn parameters(pairs: &[(&str, &str)]) -> Parameters {
    pairs.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect()
}

/// A message with its type and length.
pub(crate) fn message(kind: u8, body: &[u8]) -> Vec<u8> {
    let length = u32::try_from(body.len() + LENGTH_BYTES).expect("our messages are short");
    [&[kind][..], &length.to_be_bytes(), body].concat()
}

/// The first message of a connection has no type.
fn startup_message(body: &[u8]) -> Vec<u8> {
    message(0, body).split_off(1)
}

pub(crate) fn query_message(text: &str) -> Vec<u8> {
    message(b'Q', format!("{text}\0").as_bytes())
}

/// The answer to a query with one row of texts.
pub(crate) fn result_messages(row: &[String]) -> Vec<u8> {
    let short = "our rows are short";
    let count = u16::try_from(row.len()).expect(short).to_be_bytes();
    let columns = [&count[..], &ANONYMOUS_COLUMN.repeat(row.len())].concat();
    let mut values = count.to_vec();
    for text in row {
        values.extend(u32::try_from(text.len()).expect(short).to_be_bytes());
        values.extend(text.as_bytes());
    }
    [message(b'T', &columns), message(b'D', &values), message(b'C', b"SELECT\0")].concat()
}

/// The type and the body of the next message.
pub(crate) async fn read_message(stream: &mut (impl AsyncRead + Unpin)) -> Result<(u8, Vec<u8>)> {
    Ok((stream.read_u8().await?, read_body(stream).await?))
}

async fn read_body(stream: &mut (impl AsyncRead + Unpin)) -> Result<Vec<u8>> {
    let length = (stream.read_u32().await? as usize).wrapping_sub(LENGTH_BYTES);
    if length > MESSAGE_BYTES_MAX {
        return retryable("a message is not in PostgreSQL's protocol");
    }
    let mut body = vec![0; length];
    stream.read_exact(&mut body).await?;
    Ok(body)
}

/// Reads the first message of a client.
pub(crate) async fn read_startup(client: &mut UnixStream) -> Result<Parameters> {
    let body = read_body(client).await?;
    let texts = String::from_utf8_lossy(body.get(size_of_val(&PROTOCOL)..).unwrap_or_default());
    let texts: Vec<&str> = texts.split('\0').collect();
    let pairs = texts.chunks_exact(2).take_while(|pair| !pair[0].is_empty());
    Ok(pairs.map(|pair| (pair[0].to_owned(), pair[1].to_owned())).collect())
}

/// A connection that is ready for a query.
pub(crate) struct PgSession {
    pub(crate) stream: UnixStream,
    /// What the server has sent after [`AUTHENTICATION_OK`].
    pub(crate) greeting: Vec<u8>,
    /// The id of its process.
    pub(crate) pid: i32,
}

/// An error that PostgreSQL has reported.
pub(crate) struct PgError {
    code: String,
    pub(crate) text: String,
}

impl PgError {
    fn of(error: &[u8]) -> PgError {
        PgError { code: error_field(error, b'C'), text: error_field(error, b'M') }
    }

    /// Whether its SQLSTATE begins with one of these.
    pub(crate) fn is_in(&self, classes: &[&str]) -> bool {
        classes.iter().any(|class| self.code.starts_with(class))
    }
}

/// A result of PostgreSQL, as opposed to a failure of the connection.
pub(crate) type PgResult<T> = std::result::Result<T, PgError>;

/// Logs in as a superuser without a password. The failure is [fatal](crate::error::Error)
/// unless the server is only busy, starting or stopping.
pub(crate) async fn log_in(socket: &Path, parameters: &Parameters) -> Result<PgSession> {
    try_log_in(socket, parameters).await?.or_else(|it| retryable(it.text))
}

/// Like [`log_in`], with the details of an error that is not fatal.
pub(crate) async fn try_log_in(
    socket: &Path,
    parameters: &Parameters,
) -> Result<PgResult<PgSession>> {
    let mut stream = UnixStream::connect(socket).await.at(socket)?;
    let texts: String = parameters.iter().map(|(name, it)| format!("{name}\0{it}\0")).collect();
    let body = [&PROTOCOL.to_be_bytes(), texts.as_bytes(), b"\0"].concat();
    stream.write_all(&startup_message(&body)).await?;
    let (mut greeting, mut pid) = (Vec::new(), 0);
    loop {
        let (kind, body) = read_message(&mut stream).await?;
        // R is an authentication request (0 means "accepted"), S a parameter's value, E an error, K
        // the process id with its cancel key, and Z "ready for query".
        match (kind, &body[..]) {
            (b'R', [0, 0, 0, 0]) => continue,
            (b'R', _) => return fatal("PostgreSQL asks for a password"),
            (b'S', b"is_superuser\0off\0") => return fatal("this role is no superuser"),
            (b'E', _) if PgError::of(&body).is_in(&FATAL_LOGIN_ERRORS) => {
                return fatal(error_field(&body, b'M'));
            }
            (b'E', _) => return Ok(Err(PgError::of(&body))),
            (b'K', key) => pid = key.first_chunk().map_or(0, |it| i32::from_be_bytes(*it)),
            _ => {}
        }
        greeting.extend(message(kind, &body));
        if kind == b'Z' {
            return Ok(Ok(PgSession { stream, greeting, pid }));
        }
    }
}

/// Fails unless the postmaster takes a connection. Returns whether it has started a process for it.
pub(crate) async fn postmaster_reacts(socket: &Path) -> Result<bool> {
    let ssl_request = startup_message(&NEGOTIATE_SSL_CODE.to_be_bytes());
    let mut stream = UnixStream::connect(socket).await?;
    let _can_have_refused = stream.write_all(&ssl_request).await;
    // A new process answers yes (S) or no (N). A postmaster that cannot fork sends an error.
    Ok(matches!(stream.read_u8().await?, b'S' | b'N'))
}

/// Reads until the server is ready for a query. Returns the texts of the last row.
async fn read_result(stream: &mut UnixStream) -> Result<PgResult<Vec<String>>> {
    let mut row = Vec::new();
    loop {
        match read_message(stream).await? {
            (b'Z', _) => return Ok(Ok(row)),
            (b'E', error) => return Ok(Err(PgError::of(&error))),
            (b'D', body) => row = columns(body.get(2..).unwrap_or_default()),
            _ => {}
        }
    }
}

/// Sends a query without waiting for its answer. Until the returned step is dropped, the query
/// counts as I/O in progress, under the name of its first words.
pub(crate) async fn send_query(stream: &mut UnixStream, text: &str) -> Result<IoStep> {
    let words = Vec::from_iter(text.split_whitespace().take(4)).join(" ");
    let step = IoStep::begin(format!("send {words}").trim_end(), Pace::MayBeSlow).await?;
    stream.write_all(&query_message(text)).await?;
    Ok(step)
}

pub(crate) async fn query(stream: &mut UnixStream, text: &str) -> Result<Vec<String>> {
    try_query(stream, text).await?.or_else(|it| retryable(it.text))
}

/// After an error, the connection can only be closed.
pub(crate) async fn try_query(
    stream: &mut UnixStream,
    text: &str,
) -> Result<PgResult<Vec<String>>> {
    let _step = send_query(stream, text).await?;
    read_result(stream).await
}

/// Sends `Terminate`, without which the server would log the end of the connection.
pub(crate) async fn close(mut stream: UnixStream) {
    let _closed_already = stream.write_all(&message(b'X', b"")).await;
}

/// The values in a `DataRow`, after their count. NULL becomes an empty text.
fn columns(mut rest: &[u8]) -> Vec<String> {
    let mut texts = Vec::new();
    while let Some((length, after)) = rest.split_first_chunk() {
        let length = usize::try_from(i32::from_be_bytes(*length)).unwrap_or(0);
        let (text, after) = after.split_at(length.min(after.len()));
        texts.push(String::from_utf8_lossy(text).into_owned());
        rest = after;
    }
    texts
}

/// A field of an error message: `M` is the text, and `C` the SQLSTATE.
pub(crate) fn error_field(error: &[u8], kind: u8) -> String {
    let found = error.split(|byte| *byte == 0).find_map(|it| it.strip_prefix(&[kind]));
    String::from_utf8_lossy(found.unwrap_or_default()).into_owned()
}

/// The LSN at this offset of a message.
pub(crate) fn lsn_at(body: &[u8], at: usize) -> Option<Lsn> {
    Some(Lsn(u64::from_be_bytes(*body.get(at..)?.first_chunk()?)))
}

/// A hot standby feedback message that holds back no rows.
pub(crate) fn empty_hot_standby_feedback() -> Vec<u8> {
    // The fields are the time, and `xmin` and `catalog_xmin` with their epochs.
    let fields = [0; size_of::<u64>() + 4 * size_of::<u32>()];
    message(b'd', &[&b"h"[..], &fields].concat())
}

/// A standby status update, with 0 as its time, that asks for no reply.
pub(crate) fn status_update(flushed: Lsn, applied: Lsn) -> Vec<u8> {
    // The fields are the written, flushed and applied LSN, and the time.
    let numbers = [flushed.0, flushed.0, applied.0, 0].map(u64::to_be_bytes);
    message(b'd', &[b"r", numbers.as_flattened(), &[0]].concat())
}

/// A standby status update whose last byte asks for a reply.
pub(crate) fn status_update_with_reply_request(flushed: Lsn, applied: Lsn) -> Vec<u8> {
    let mut message = status_update(flushed, applied);
    message.pop();
    message.push(1);
    message
}

/// Finds the messages in a stream of bytes that arrives in pieces of any size.
#[derive(Default)]
pub(crate) struct Scanner {
    /// The type and length of the present message, and the beginning of its body.
    head: Vec<u8>,
    /// The bytes of its body that have not arrived.
    missing: usize,
}

impl Scanner {
    /// Calls `found` with the type and the beginning of each message that ends in this piece.
    pub(crate) fn scan(&mut self, mut piece: &[u8], mut found: impl FnMut(u8, &[u8])) {
        while !piece.is_empty() {
            let is_in_header = self.head.len() < FRAME_BYTES;
            let wanted = if is_in_header { FRAME_BYTES - self.head.len() } else { self.missing };
            let (taken, rest) = piece.split_at(wanted.min(piece.len()));
            piece = rest;
            self.head.extend_from_slice(&taken[..taken.len().min(HEAD_BYTES - self.head.len())]);
            let Some(([kind, length @ ..], body)) = self.head.split_first_chunk::<FRAME_BYTES>()
            else {
                return;
            };
            self.missing = match is_in_header {
                true => (u32::from_be_bytes(*length) as usize).saturating_sub(LENGTH_BYTES),
                false => self.missing - taken.len(),
            };
            if self.missing == 0 {
                found(*kind, body);
                self.head.clear();
            }
        }
    }
}

/// The command `START_REPLICATION` of a WAL receiver.
pub(crate) struct StreamRequest<'a> {
    command: &'a str,
    pub(crate) start: Position,
}

impl<'a> StreamRequest<'a> {
    /// Finds the command in a piece. It fills one exactly, because a receiver writes the message at
    /// once, and only after the previous answer.
    pub(crate) fn in_piece(piece: &'a [u8]) -> Option<StreamRequest<'a>> {
        StreamRequest::parse(piece.strip_prefix(b"Q")?.get(LENGTH_BYTES..)?)
    }

    pub(crate) fn parse(body: &'a [u8]) -> Option<StreamRequest<'a>> {
        let text = str::from_utf8(body.strip_suffix(b"\0")?).ok()?;
        let (rest, timeline) = text.rsplit_once(" TIMELINE ")?;
        let (command, lsn) = rest.rsplit_once(' ')?;
        let start = Position { timeline: timeline.parse().ok()?, lsn: Lsn::parse(lsn)? };
        Some(StreamRequest { command, start })
    }

    pub(crate) fn starting_at(&self, lsn: Lsn) -> Vec<u8> {
        let text = format!("{} {} TIMELINE {}\0", self.command, lsn, self.start.timeline);
        message(b'Q', text.as_bytes())
    }
}

/// What a standby reports about the timeline that it has asked for.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct StandbyStatusUpdate {
    pub(crate) timeline: Timeline,
    pub(crate) flushed: Lsn,
    pub(crate) applied: Lsn,
    /// Whether it has written more. It then reports again when that is flushed.
    pub(crate) has_more: bool,
    /// Whether the piece consists of whole reports that ask for no reply.
    pub(crate) is_alone: bool,
}

/// Reads what a WAL receiver sends.
#[derive(Default)]
pub(crate) struct ReceiverScanner {
    scanner: Scanner,
    timeline: Timeline,
}

impl ReceiverScanner {
    /// The last report in this piece.
    pub(crate) fn scan(&mut self, piece: &[u8]) -> Option<StandbyStatusUpdate> {
        let is_report = |message: &[u8]| {
            const LENGTH: u8 = STATUS_UPDATE_BYTES as u8 - 1;
            const NO_REPLY: u8 = 0;
            matches!(message, [b'd', 0, 0, 0, LENGTH, b'r', .., NO_REPLY])
                && message.len() == STATUS_UPDATE_BYTES
        };
        let is_alone =
            self.scanner.head.is_empty() && piece.chunks(STATUS_UPDATE_BYTES).all(is_report);
        let mut last = None;
        self.scanner.scan(piece, |kind, body| match (kind, body) {
            // A status update names no timeline, so that of the last `START_REPLICATION` is kept.
            // After any other query, it is 0 for "none".
            (b'Q', text) => {
                self.timeline =
                    StreamRequest::parse(text).map_or(Timeline(0), |it| it.start.timeline);
            }
            (b'd', [b'r', ..]) => {
                if let (Some(flushed), Some(applied)) =
                    (lsn_at(body, FLUSH_LSN_AT), lsn_at(body, APPLY_LSN_AT))
                {
                    let timeline = self.timeline;
                    let has_more = lsn_at(body, WRITE_LSN_AT).is_some_and(|it| it > flushed);
                    last = Some(StandbyStatusUpdate {
                        timeline,
                        flushed,
                        applied,
                        has_more,
                        is_alone,
                    });
                }
            }
            _ => {}
        });
        last
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_whole_reports_are_alone() {
        let (report, mut receiver) = (status_update(Lsn(5), Lsn(4)), ReceiverScanner::default());
        let mut is_alone = |piece: &[u8]| receiver.scan(piece).map(|it| it.is_alone);
        assert_eq!(is_alone(&report.repeat(2)), Some(true));
        assert_eq!(is_alone(&[report.clone(), message(b'c', b"")].concat()), Some(false));
        assert_eq!(is_alone(&[&report, &report[..9]].concat()), Some(false));
        assert_eq!(is_alone(&[&report[9..], &report].concat()), Some(false));
    }

    #[test]
    fn reports_have_the_timeline_of_their_stream_however_the_bytes_are_cut() {
        let start = |n| message(b'Q', format!("START_REPLICATION 0/0 TIMELINE {n}\0").as_bytes());
        // The long message contains the bytes of a report, which must not count.
        let long =
            message(b'd', &[b"h".to_vec(), status_update(Lsn(9), Lsn(9)).repeat(20)].concat());
        let end = message(b'c', b"");
        let parts = [
            start(2),
            status_update(Lsn(5), Lsn(4)),
            long,
            end,
            start(3),
            status_update(Lsn(8), Lsn(5)),
        ];
        let expected = [(2, 5, 4), (3, 8, 5)];
        for size in 1..60 {
            let (mut receiver, bytes) = (ReceiverScanner::default(), parts.concat());
            let found = bytes.chunks(size).filter_map(|piece| receiver.scan(piece));
            let found: Vec<_> =
                found.map(|it| (it.timeline.0, it.flushed.0, it.applied.0)).collect();
            assert_eq!(found, expected, "pieces of {size} bytes");
        }
    }
}
