//! The client protocol of the Unix socket `pgraft.sock`: requests, responses and their encoding.
//!
//! A frame is a u32 length (little endian), followed by that many bytes. PostgreSQL backends and
//! the program `pgraft` use this protocol. `clients.rs` is the server, `client.rs` a client.

use std::fmt;

use pgraft_host::{KeptEvent, Outcome, Rejection};

/// Largest frame: the largest reply or event of a machine, and the other fields of the response.
pub const FRAME_BYTES_MAX: usize = (4 << 20) + (64 << 10);
/// Space for the fields around a reply, command or event, in bytes.
const ENVELOPE_BYTES: usize = 1 << 10;
const _: () = {
    use pgraft_host::limits::{EVENT_BYTES_MAX, REPLY_BYTES_MAX};
    assert!(REPLY_BYTES_MAX + ENVELOPE_BYTES <= FRAME_BYTES_MAX);
    assert!(EVENT_BYTES_MAX + ENVELOPE_BYTES <= FRAME_BYTES_MAX);
    // Nodes also forward commands and replies to each other.
    assert!(REPLY_BYTES_MAX + ENVELOPE_BYTES <= pgraft_transport::limits::RPC_BYTES_MAX);
    assert!(
        pgraft_replica::limits::COMMAND_BYTES_MAX + ENVELOPE_BYTES
            <= pgraft_transport::limits::RPC_BYTES_MAX
    );
};

/// A request of a client.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Request {
    /// Number chosen by the client. The response contains the same number.
    pub id: u64,
    /// How long the client waits, in milliseconds; 0 uses the setting `request_timeout`.
    pub deadline_ms: u32,
    /// Name of the user who sends the request. Machines can read it.
    pub principal: String,
    /// The requested operation.
    pub op: Op,
}

/// Operations that a client can request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Op {
    /// A command for a machine. It is replicated and applied exactly once.
    Command {
        /// Name of the machine.
        machine: String,
        /// The command, encoded as the machine defines it.
        payload: Vec<u8>,
    },
    /// A read-only query of a machine.
    Query {
        /// Name of the machine.
        machine: String,
        /// The query, encoded as the machine defines it.
        payload: Vec<u8>,
        /// Answer from this node's state, which may be out of date.
        stale: bool,
    },
    /// A command that changes nothing, for example a transaction that only reads. It is carried out
    /// like a query, without the log. If it would change something, it is rejected.
    Evaluate {
        /// Name of the machine.
        machine: String,
        /// The command, encoded as the machine defines it.
        payload: Vec<u8>,
        /// Answer from this node's state, which may be out of date.
        stale: bool,
    },
    /// The status of this node and its peers, as JSON.
    Status,
    /// The status of the leader and its peers, as JSON. Only the leader knows how much of the log
    /// each follower has.
    LeaderStatus,
    /// Entries of this node's Raft log, as JSON.
    Log {
        /// Index of the first entry. Deleted entries are left out.
        from: u64,
        /// Maximum number of entries.
        limit: u32,
    },
    /// Wait until this node has applied an entry above this index, or until the deadline. The
    /// answer is an outcome with the applied index.
    Wait {
        /// The index.
        above: u64,
    },
    /// A snapshot of all machines, as chunks and then [`Answer::Done`]. docs/FORMATS.md describes
    /// the chunks.
    Snapshot {
        /// Send this node's state, which may be out of date.
        stale: bool,
    },
    /// Install, upgrade, change or remove a machine.
    Change {
        /// An encoded [`pgraft_host::Change`].
        change: Vec<u8>,
        /// Only report what the change would do.
        dry_run: bool,
        /// Only a majority of the voters must be ready to run the module, not all.
        force: bool,
    },
    /// List all machines, as JSON.
    Machines {
        /// Answer from this node's state, which may be out of date.
        stale: bool,
    },
    /// Read stored events of a machine, oldest first.
    Events {
        /// Name of the machine.
        machine: String,
        /// Number of the first event to return.
        since: u64,
        /// Maximum number of events to return.
        limit: u32,
    },
    /// Transfer leadership to another node.
    Transfer {
        /// Id of the new leader; 0 lets the current leader select it.
        to: u64,
    },
}

/// The response to a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Response {
    /// The id of the request.
    pub id: u64,
    /// The answer.
    pub answer: Answer,
}

/// The result of a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Answer {
    /// The outcome of a command or query.
    Outcome {
        /// Index of the command's log entry, or the applied index at which the query read.
        index: u64,
        /// The machine's reply, or its rejection.
        outcome: Outcome,
    },
    /// A report as JSON.
    Json(String),
    /// Stored events of a machine.
    Events(Vec<KeptEvent>),
    /// The next chunk of a snapshot. Further responses with the same id follow.
    Chunk(Vec<u8>),
    /// The operation succeeded and has no result.
    Done,
    /// The node did not carry out the request, or does not know whether it was carried out.
    Failed(Failure),
}

/// Reason why a request failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Failure {
    /// The kind of failure, for programs.
    pub kind: FailureKind,
    /// A message for people, in lower case and without a full stop.
    pub message: String,
    /// A sentence that tells the user what to do. May be empty.
    pub hint: String,
}

/// Kinds of failure. Except for `Unknown`, the request has not taken effect and never will.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FailureKind {
    /// The node is starting or joining.
    NotReady,
    /// There is no known leader.
    NoLeader,
    /// The leader cannot reach a majority.
    NoQuorum,
    /// The outcome is unknown: the write may have taken effect, or may still do so.
    Unknown,
    /// The request is larger than allowed.
    TooLarge,
    /// The request is malformed or not allowed.
    BadRequest,
    /// The node is stopping.
    Stopping,
    /// A fault of this node. Its log contains details.
    Internal,
    /// Too many requests are waiting. Try again.
    Busy,
    /// A query did not finish before its deadline.
    TimedOut,
}

const KINDS: [FailureKind; 10] = [
    FailureKind::NotReady,
    FailureKind::NoLeader,
    FailureKind::NoQuorum,
    FailureKind::Unknown,
    FailureKind::TooLarge,
    FailureKind::BadRequest,
    FailureKind::Stopping,
    FailureKind::Internal,
    FailureKind::Busy,
    FailureKind::TimedOut,
];

impl Failure {
    /// Creates a failure without a hint.
    pub fn new(kind: FailureKind, message: impl Into<String>) -> Failure {
        Failure { kind, message: message.into(), hint: String::new() }
    }

    /// Adds a hint.
    pub fn hint(mut self, hint: impl Into<String>) -> Failure {
        self.hint = hint.into();
        self
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)?;
        if self.hint.is_empty() { Ok(()) } else { write!(f, " ({})", self.hint) }
    }
}

/// Reason why a frame is invalid.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FrameError {
    /// The length is over the limit.
    #[error("frame of {0} bytes, at most {FRAME_BYTES_MAX} are allowed")]
    TooLarge(usize),
    /// The body cannot be decoded.
    #[error("frame is malformed: {0}")]
    Malformed(&'static str),
}

/// Returns the length of the body, from the first four bytes of a frame.
///
/// # Errors
/// When it is over [`FRAME_BYTES_MAX`].
pub fn body_length(header: [u8; 4]) -> Result<usize, FrameError> {
    let length = u32::from_le_bytes(header) as usize;
    if length > FRAME_BYTES_MAX { Err(FrameError::TooLarge(length)) } else { Ok(length) }
}

impl Request {
    /// Encodes the request as a frame, including the length.
    pub fn encode(&self) -> Vec<u8> {
        let mut out = Writer::frame();
        out.u64(self.id);
        out.u32(self.deadline_ms);
        out.bytes(self.principal.as_bytes());
        match &self.op {
            Op::Command { machine, payload } => {
                out.u8(0);
                out.bytes(machine.as_bytes());
                out.bytes(payload);
            }
            Op::Query { machine, payload, stale } | Op::Evaluate { machine, payload, stale } => {
                out.u8(if matches!(self.op, Op::Query { .. }) { 1 } else { 11 });
                out.u8(u8::from(*stale));
                out.bytes(machine.as_bytes());
                out.bytes(payload);
            }
            Op::Status => out.u8(2),
            Op::Transfer { to } => {
                out.u8(3);
                out.u64(*to);
            }
            Op::Change { change, dry_run, force } => {
                out.u8(4);
                out.bytes(change);
                out.u8(u8::from(*dry_run));
                out.u8(u8::from(*force));
            }
            Op::Machines { stale } => {
                out.u8(5);
                out.u8(u8::from(*stale));
            }
            Op::Events { machine, since, limit } => {
                out.u8(6);
                out.bytes(machine.as_bytes());
                out.u64(*since);
                out.u32(*limit);
            }
            Op::LeaderStatus => out.u8(7),
            Op::Log { from, limit } => {
                out.u8(8);
                out.u64(*from);
                out.u32(*limit);
            }
            Op::Wait { above } => {
                out.u8(9);
                out.u64(*above);
            }
            Op::Snapshot { stale } => {
                out.u8(10);
                out.u8(u8::from(*stale));
            }
        }
        out.finish()
    }

    /// Decodes the body of a frame, without the length.
    ///
    /// # Errors
    /// When it is malformed.
    pub fn decode(body: &[u8]) -> Result<Request, FrameError> {
        let mut body = Reader(body);
        let (id, deadline_ms, principal) = (body.u64()?, body.u32()?, body.string()?);
        let op = match body.u8()? {
            0 => Op::Command { machine: body.string()?, payload: body.bytes()?.to_vec() },
            1 => Op::Query {
                stale: body.u8()? != 0,
                machine: body.string()?,
                payload: body.bytes()?.to_vec(),
            },
            2 => Op::Status,
            3 => Op::Transfer { to: body.u64()? },
            4 => Op::Change {
                change: body.bytes()?.to_vec(),
                dry_run: body.u8()? != 0,
                force: body.u8()? != 0,
            },
            5 => Op::Machines { stale: body.u8()? != 0 },
            6 => Op::Events { machine: body.string()?, since: body.u64()?, limit: body.u32()? },
            7 => Op::LeaderStatus,
            8 => Op::Log { from: body.u64()?, limit: body.u32()? },
            9 => Op::Wait { above: body.u64()? },
            10 => Op::Snapshot { stale: body.u8()? != 0 },
            11 => Op::Evaluate {
                stale: body.u8()? != 0,
                machine: body.string()?,
                payload: body.bytes()?.to_vec(),
            },
            _ => return Err(FrameError::Malformed("unknown operation")),
        };
        body.end()?;
        Ok(Request { id, deadline_ms, principal, op })
    }
}

impl Response {
    /// Encodes the response as a frame, including the length.
    pub fn encode(&self) -> Vec<u8> {
        let mut out = Writer::frame();
        out.u64(self.id);
        match &self.answer {
            Answer::Outcome { index, outcome: Ok(reply) } => {
                out.u8(0);
                out.u64(*index);
                out.bytes(reply);
            }
            Answer::Outcome { index, outcome: Err(Rejection { code, message }) } => {
                out.u8(1);
                out.u64(*index);
                out.u32(*code);
                out.bytes(message.as_bytes());
            }
            Answer::Json(text) => {
                out.u8(2);
                out.bytes(text.as_bytes());
            }
            Answer::Done => out.u8(3),
            Answer::Events(events) => {
                out.u8(5);
                out.u32(u32::try_from(events.len()).expect("a page of them"));
                for KeptEvent { number, index, topic, payload } in events {
                    out.u64(*number);
                    out.u64(*index);
                    out.bytes(topic);
                    out.bytes(payload);
                }
            }
            Answer::Chunk(chunk) => {
                out.u8(6);
                out.bytes(chunk);
            }
            Answer::Failed(Failure { kind, message, hint }) => {
                out.u8(4);
                let code = KINDS.iter().position(|known| known == kind).expect("KINDS has all");
                out.u8(u8::try_from(code).expect("few kinds"));
                out.bytes(message.as_bytes());
                out.bytes(hint.as_bytes());
            }
        }
        out.finish()
    }

    /// Decodes the body of a frame, without the length.
    ///
    /// # Errors
    /// When it is malformed.
    pub fn decode(body: &[u8]) -> Result<Response, FrameError> {
        let mut body = Reader(body);
        let id = body.u64()?;
        let answer = match body.u8()? {
            0 => Answer::Outcome { index: body.u64()?, outcome: Ok(body.bytes()?.to_vec()) },
            1 => Answer::Outcome {
                index: body.u64()?,
                outcome: Err(Rejection { code: body.u32()?, message: body.string()? }),
            },
            2 => Answer::Json(body.string()?),
            3 => Answer::Done,
            4 => {
                let kind = *KINDS
                    .get(usize::from(body.u8()?))
                    .ok_or(FrameError::Malformed("unknown kind of failure"))?;
                Answer::Failed(Failure { kind, message: body.string()?, hint: body.string()? })
            }
            5 => Answer::Events(read_events(&mut body)?),
            6 => Answer::Chunk(body.bytes()?.to_vec()),
            _ => return Err(FrameError::Malformed("unknown answer")),
        };
        body.end()?;
        Ok(Response { id, answer })
    }
}

fn read_events(body: &mut Reader<'_>) -> Result<Vec<KeptEvent>, FrameError> {
    let mut events = Vec::new();
    for _ in 0..body.u32()? {
        events.push(KeptEvent {
            number: body.u64()?,
            index: body.u64()?,
            topic: body.bytes()?.to_vec(),
            payload: body.bytes()?.to_vec(),
        });
    }
    Ok(events)
}

/// Writes fields in little-endian order.
pub(crate) struct Writer(Vec<u8>);

impl Writer {
    /// Starts a frame. Its first four bytes are reserved for the length.
    fn frame() -> Writer {
        Writer(vec![0; 4])
    }

    /// Starts a body without a length.
    pub(crate) fn body() -> Writer {
        Writer(Vec::new())
    }

    pub(crate) fn u8(&mut self, value: u8) {
        self.0.push(value);
    }

    pub(crate) fn u32(&mut self, value: u32) {
        self.0.extend_from_slice(&value.to_le_bytes());
    }

    pub(crate) fn u64(&mut self, value: u64) {
        self.0.extend_from_slice(&value.to_le_bytes());
    }

    pub(crate) fn bytes(&mut self, value: &[u8]) {
        self.u32(u32::try_from(value.len()).expect("fields are far below 4 GiB"));
        self.0.extend_from_slice(value);
    }

    pub(crate) fn into_body(self) -> Vec<u8> {
        self.0
    }

    fn finish(mut self) -> Vec<u8> {
        let length = u32::try_from(self.0.len() - 4).expect("frames are far below 4 GiB");
        self.0[..4].copy_from_slice(&length.to_le_bytes());
        self.0
    }
}

/// Reads fields in little-endian order. Checks every length before it is used.
pub(crate) struct Reader<'a>(pub(crate) &'a [u8]);

impl<'a> Reader<'a> {
    fn take(&mut self, count: usize) -> Result<&'a [u8], FrameError> {
        let (head, rest) =
            self.0.split_at_checked(count).ok_or(FrameError::Malformed("cut short"))?;
        self.0 = rest;
        Ok(head)
    }

    pub(crate) fn u8(&mut self) -> Result<u8, FrameError> {
        Ok(self.take(1)?[0])
    }

    pub(crate) fn u32(&mut self) -> Result<u32, FrameError> {
        Ok(u32::from_le_bytes(self.take(4)?.try_into().expect("four bytes taken")))
    }

    pub(crate) fn u64(&mut self) -> Result<u64, FrameError> {
        Ok(u64::from_le_bytes(self.take(8)?.try_into().expect("eight bytes taken")))
    }

    pub(crate) fn bytes(&mut self) -> Result<&'a [u8], FrameError> {
        let length = self.u32()? as usize;
        self.take(length)
    }

    pub(crate) fn string(&mut self) -> Result<String, FrameError> {
        let bytes = self.bytes()?;
        let text = std::str::from_utf8(bytes).map_err(|_| FrameError::Malformed("not UTF-8"))?;
        Ok(text.to_owned())
    }

    pub(crate) fn end(&self) -> Result<(), FrameError> {
        if self.0.is_empty() { Ok(()) } else { Err(FrameError::Malformed("bytes left over")) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn requests() -> Vec<Request> {
        let ops = [
            Op::Command { machine: "kv".to_owned(), payload: vec![1, 2, 3] },
            Op::Query { machine: "kv".to_owned(), payload: vec![], stale: true },
            Op::Status,
            Op::Transfer { to: 3 },
            Op::Change { change: vec![1, 9], dry_run: true, force: false },
            Op::Machines { stale: true },
            Op::Events { machine: "kv".to_owned(), since: 5, limit: 9 },
            Op::LeaderStatus,
            Op::Log { from: 3, limit: 2 },
            Op::Wait { above: 4 },
            Op::Snapshot { stale: true },
            Op::Evaluate { machine: "kv".to_owned(), payload: vec![4], stale: false },
        ];
        ops.into_iter()
            .map(|op| Request { id: 7, deadline_ms: 5000, principal: "alice".to_owned(), op })
            .collect()
    }

    #[test]
    fn requests_survive_the_round_trip() {
        for request in requests() {
            let frame = request.encode();
            let length = body_length(frame[..4].try_into().unwrap()).unwrap();
            assert_eq!(length, frame.len() - 4);
            assert_eq!(Request::decode(&frame[4..]).unwrap(), request);
        }
    }

    #[test]
    fn answers_survive_the_round_trip() {
        let rejection = Rejection { code: 100, message: "no".to_owned() };
        let answers = [
            Answer::Outcome { index: 9, outcome: Ok(vec![5]) },
            Answer::Outcome { index: 9, outcome: Err(rejection) },
            Answer::Json("{}".to_owned()),
            Answer::Done,
            Answer::Chunk(vec![1, 2]),
            Answer::Events(vec![KeptEvent {
                number: 4,
                index: 9,
                topic: vec![1],
                payload: vec![],
            }]),
        ];
        let failures = KINDS.map(|kind| Answer::Failed(Failure::new(kind, "x").hint("Do.")));
        for answer in answers.into_iter().chain(failures) {
            let response = Response { id: 1, answer };
            assert_eq!(Response::decode(&response.encode()[4..]).unwrap(), response);
        }
    }

    #[test]
    fn every_cut_and_every_flip_is_survived() {
        for request in requests() {
            let frame = request.encode();
            for cut in 4..frame.len() {
                assert!(Request::decode(&frame[4..cut]).is_err(), "cut at {cut} was accepted");
            }
            for at in 4..frame.len() {
                let mut flipped = frame.clone();
                flipped[at] ^= 0xff;
                let _survives = Request::decode(&flipped[4..]);
            }
        }
    }

    #[test]
    fn a_giant_length_is_refused_before_anything_is_allocated() {
        assert_eq!(body_length([0xff; 4]), Err(FrameError::TooLarge(u32::MAX as usize)));
    }
}
