//! Requests between nodes, in addition to Raft messages. For example, a follower forwards a command
//! to the leader, or asks the leader for a read index.

use bytes::Bytes;
use pgraft_host::{Command, Outcome, Rejection};
use pgraft_replica::{Index, NodeId, Refusal, Term};

use crate::rpc::{FrameError, Reader, Writer};

/// A request to another node, in most cases to the leader.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PeerRequest {
    /// Write this encoded [`pgraft_host::Command`] to the log.
    Propose(Bytes),
    /// Get the index that must be applied before a linearizable read.
    ReadIndex,
    /// Transfer leadership; `None` lets the leader select the next one.
    Transfer(Option<NodeId>),
    /// Load the module with this SHA-256.
    Prepare([u8; 32]),
    /// Send a snapshot to the asking node, which has lost its state.
    State,
    /// Get the status report as JSON.
    Status,
    /// Get the URL at which the node serves clients of etcd.
    ClientUrl,
    /// Ask whether the node can apply entries of version 2. An older node refuses the request.
    KnowsVersion2,
    /// Like `ReadIndex`, and confirms that the sender is in this term. An older node refuses it.
    ReadIndexIn(Term),
    /// Get the time that a new log entry would have. An older node refuses the request.
    LogTime,
}

/// The answer to a [`PeerRequest`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PeerReply {
    /// The command was applied at this index, with this outcome.
    Applied(Index, Outcome),
    /// A linearizable read is possible once this index is applied.
    ReadAt(Index),
    /// The request was carried out.
    Done,
    /// The module is loaded. Contains the node's wasmtime configuration, which must be the same on
    /// all nodes.
    Prepared(String),
    /// The node's state does not contain all bytes of the module yet.
    Missing,
    /// The module cannot run on this node, for this reason.
    Unrunnable(String),
    /// The request was certainly not carried out, for this reason. It may be repeated.
    Refused(String),
    /// The status report as JSON.
    Status(String),
    /// The URL for clients of etcd; empty if the node does not serve them.
    ClientUrl(String),
    /// The time that a new log entry would have, in Unix milliseconds.
    LogTime(u64),
}

impl PeerRequest {
    /// The bytes of the request.
    pub fn encode(&self) -> Bytes {
        let mut out = Writer::body();
        match self {
            PeerRequest::Propose(command) => {
                out.u8(0);
                out.bytes(command);
            }
            PeerRequest::ReadIndex => out.u8(1),
            PeerRequest::Transfer(to) => {
                out.u8(2);
                out.u64(to.map_or(0, NodeId::get));
            }
            PeerRequest::State => out.u8(3),
            PeerRequest::Prepare(sha256) => {
                out.u8(4);
                out.bytes(sha256);
            }
            PeerRequest::Status => out.u8(5),
            PeerRequest::ClientUrl => out.u8(6),
            PeerRequest::KnowsVersion2 => out.u8(7),
            PeerRequest::ReadIndexIn(term) => {
                out.u8(8);
                out.u64(term.0);
            }
            PeerRequest::LogTime => out.u8(9),
        }
        out.into_body().into()
    }

    /// Reads a request.
    ///
    /// # Errors
    /// If it is malformed or unknown.
    pub fn decode(bytes: &Bytes) -> Result<PeerRequest, FrameError> {
        let mut body = Reader(bytes);
        let request = match body.u8()? {
            0 => PeerRequest::Propose(bytes.slice_ref(body.bytes()?)),
            1 => PeerRequest::ReadIndex,
            2 => PeerRequest::Transfer(NodeId::new(body.u64()?)),
            3 => PeerRequest::State,
            4 => PeerRequest::Prepare(
                body.bytes()?.try_into().map_err(|_| FrameError::Malformed("length of a hash"))?,
            ),
            5 => PeerRequest::Status,
            6 => PeerRequest::ClientUrl,
            7 => PeerRequest::KnowsVersion2,
            8 => PeerRequest::ReadIndexIn(Term(body.u64()?)),
            9 => PeerRequest::LogTime,
            _ => return Err(FrameError::Malformed("unknown request of a node")),
        };
        body.end()?;
        Ok(request)
    }
}

/// The command in an encoded [`PeerRequest::Propose`]. `None` for other requests, and for the
/// commands of the leader's duties: a node can forward only the commands of clients.
pub(crate) fn forwarded_command(request: &Bytes) -> Option<Bytes> {
    let Ok(PeerRequest::Propose(command)) = PeerRequest::decode(request) else { return None };
    let decoded = Command::decode(&command);
    matches!(decoded, Ok(Command::Machine { .. } | Command::OpenSession)).then_some(command)
}

/// Explains a refusal to a client or to another node.
pub(crate) fn refusal_text(refusal: Refusal) -> String {
    match refusal {
        Refusal::NotLeader(_) => "not the leader".to_owned(),
        Refusal::Overwritten => "another leader took over".to_owned(),
        Refusal::Busy => "too much is in flight".to_owned(),
        Refusal::TooLarge(size, limit) => {
            format!("command is {size} bytes long, at most {limit} are allowed")
        }
        Refusal::NoQuorum => "no quorum".to_owned(),
        Refusal::Transfer(why) => why,
        Refusal::ConfChange(why) => why.to_string(),
    }
}

impl PeerReply {
    pub(crate) fn refused(refusal: Refusal) -> PeerReply {
        PeerReply::Refused(refusal_text(refusal))
    }

    pub(crate) fn encode(&self) -> Bytes {
        let mut out = Writer::body();
        match self {
            PeerReply::Applied(index, Ok(reply)) => {
                out.u8(0);
                out.u64(index.0);
                out.bytes(reply);
            }
            PeerReply::Applied(index, Err(Rejection { code, message })) => {
                out.u8(1);
                out.u64(index.0);
                out.u32(*code);
                out.bytes(message.as_bytes());
            }
            PeerReply::ReadAt(index) => {
                out.u8(2);
                out.u64(index.0);
            }
            PeerReply::Done => out.u8(3),
            PeerReply::Refused(why) => {
                out.u8(4);
                out.bytes(why.as_bytes());
            }
            PeerReply::Prepared(engine) => {
                out.u8(5);
                out.bytes(engine.as_bytes());
            }
            PeerReply::Missing => out.u8(6),
            PeerReply::Unrunnable(why) => {
                out.u8(7);
                out.bytes(why.as_bytes());
            }
            PeerReply::Status(report) => {
                out.u8(8);
                out.bytes(report.as_bytes());
            }
            PeerReply::ClientUrl(url) => {
                out.u8(9);
                out.bytes(url.as_bytes());
            }
            PeerReply::LogTime(time_ms) => {
                out.u8(10);
                out.u64(*time_ms);
            }
        }
        out.into_body().into()
    }

    /// Reads a reply.
    ///
    /// # Errors
    /// If it is malformed or unknown.
    pub fn decode(bytes: &[u8]) -> Result<PeerReply, FrameError> {
        let mut body = Reader(bytes);
        let reply = match body.u8()? {
            0 => PeerReply::Applied(Index(body.u64()?), Ok(body.bytes()?.to_vec())),
            1 => PeerReply::Applied(
                Index(body.u64()?),
                Err(Rejection { code: body.u32()?, message: body.string()? }),
            ),
            2 => PeerReply::ReadAt(Index(body.u64()?)),
            3 => PeerReply::Done,
            4 => PeerReply::Refused(body.string()?),
            5 => PeerReply::Prepared(body.string()?),
            6 => PeerReply::Missing,
            7 => PeerReply::Unrunnable(body.string()?),
            8 => PeerReply::Status(body.string()?),
            9 => PeerReply::ClientUrl(body.string()?),
            10 => PeerReply::LogTime(body.u64()?),
            _ => return Err(FrameError::Malformed("unknown answer of a node")),
        };
        body.end()?;
        Ok(reply)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_directions_survive_the_round_trip() {
        let requests = [
            PeerRequest::Propose(Bytes::from_static(b"x")),
            PeerRequest::ReadIndex,
            PeerRequest::ReadIndexIn(Term(3)),
            PeerRequest::Transfer(NodeId::new(2)),
            PeerRequest::State,
            PeerRequest::Prepare([7; 32]),
            PeerRequest::Status,
            PeerRequest::ClientUrl,
            PeerRequest::KnowsVersion2,
            PeerRequest::LogTime,
        ];
        for request in requests {
            assert_eq!(PeerRequest::decode(&request.encode()).unwrap(), request);
        }
        let rejection = Rejection { code: 101, message: "no".to_owned() };
        let replies = [
            PeerReply::Applied(Index(3), Ok(vec![1])),
            PeerReply::Applied(Index(3), Err(rejection)),
            PeerReply::ReadAt(Index(4)),
            PeerReply::Done,
            PeerReply::Refused("busy".to_owned()),
            PeerReply::Prepared("engine".to_owned()),
            PeerReply::Missing,
            PeerReply::Unrunnable("not WASM".to_owned()),
            PeerReply::Status("{}".to_owned()),
            PeerReply::ClientUrl("http://a:1".to_owned()),
            PeerReply::LogTime(5),
        ];
        for reply in replies {
            assert_eq!(PeerReply::decode(&reply.encode()).unwrap(), reply);
        }
    }
}
