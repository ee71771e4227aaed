//! The errors that clients get: etcd's codes and texts, which clients compare.
//!
//! Every error that may go away by itself has the code `Unavailable` (14). Clients then try another
//! node. With any other code, Patroni assumes that it has lost its lock.

use pgraft_kv::{CodecError, Rejection, Reply};
use tonic::{Code, Status};

use crate::node::{Failure, FailureKind, Refused};

/// Code of the host: a reply or another part of the request is too large.
pub(crate) const HOST_QUOTA: u32 = 6;
/// Codes of the host for a request that reads too much at once: out of fuel, out of memory, and a
/// reply that is too large.
pub(crate) const TOO_MUCH: [u32; 3] = [2, 3, HOST_QUOTA];
/// Codes of the host for temporary errors: the machine is being migrated, or has used up its share
/// of computing time.
const HOST_TEMPORARY: [u32; 2] = [8, 17];
/// The text if there is no leader. Go's client ends a watch that gets it.
pub(crate) const NO_LEADER: &str = "etcdserver: no leader";
/// Codes from here on are from the state machine, lower ones from the host.
const MACHINE_CODES: u32 = 100;

/// The status for a failure of the node.
pub fn failed(failure: Failure) -> Status {
    match failure.kind {
        FailureKind::NoLeader => no_leader(),
        FailureKind::TimedOut => Status::unavailable("etcdserver: request timed out"),
        FailureKind::Unavailable => Status::unavailable(failure.message),
        FailureKind::Busy => Status::unavailable("etcdserver: too many requests"),
        FailureKind::Refused => Status::invalid_argument(failure.message),
    }
}

/// There is no leader.
pub(crate) fn no_leader() -> Status {
    Status::unavailable(NO_LEADER)
}

/// The node has ended.
pub(crate) fn stopped() -> Status {
    Status::unavailable("etcdserver: server stopped")
}

/// A refusal by the state machine `kv` or by the host.
pub(crate) fn refused(refused: Refused) -> Status {
    let code = match refused.code {
        code if HOST_TEMPORARY.contains(&code) => Code::Unavailable,
        HOST_QUOTA => Code::ResourceExhausted,
        code if code < MACHINE_CODES => Code::Internal,
        code => kv_code(code),
    };
    Status::new(code, refused.message)
}

fn kv_code(code: u32) -> Code {
    const OUT_OF_RANGE: [u32; 3] = [
        Rejection::Compacted.code(),
        Rejection::FutureRevision.code(),
        Rejection::LeaseTtlTooLarge.code(),
    ];
    match code {
        code if OUT_OF_RANGE.contains(&code) => Code::OutOfRange,
        code if code == Rejection::LeaseNotFound.code() => Code::NotFound,
        code if code == Rejection::LeaseExists.code() => Code::FailedPrecondition,
        _ => Code::InvalidArgument,
    }
}

/// The state machine's reply cannot be read. Another version of the module may be installed.
pub(crate) fn unreadable(error: &CodecError) -> Status {
    Status::internal(format!("the state machine kv sent an unexpected reply: {error}"))
}

/// The error for a reply that does not belong to the request. This is a bug of the module.
pub(crate) fn unexpected(reply: &Reply) -> Status {
    tracing::error!(?reply, "unexpected reply of the state machine kv");
    Status::internal("the state machine kv sent the reply to another request")
}
