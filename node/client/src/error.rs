//! The errors of a client.

use std::io;
use std::path::PathBuf;

use pgraft_client_types::{HostCode, Rejection};

use crate::rpc::{Failure, FailureKind, FrameError};

/// Reason why a call has no result.
#[derive(Debug, thiserror::Error)]
pub enum ClientError {
    /// The connection to the socket failed.
    #[error("connect to {path}: {source} (is the node running, and is this its socket?)")]
    Connect {
        /// Path of the socket.
        path: PathBuf,
        /// The error of the operating system.
        source: io::Error,
    },
    /// The connection broke. The command may have been carried out.
    #[error("the node closed the connection before it answered: {0}")]
    Broken(#[from] io::Error),
    /// The response is not valid.
    #[error(transparent)]
    Frame(#[from] FrameError),
    /// The node does not know the operation. The connection can still be used.
    #[error(
        "the node is too old for this request, which needs version {needed} of the socket \
         protocol; upgrade pgraft on the node and restart it"
    )]
    Unsupported {
        /// The version that added the operation.
        needed: u32,
    },
    /// The node could not carry out the request. Only typed calls return this error.
    #[error(transparent)]
    Failed(#[from] Failure),
    /// The machine rejected the request. Only typed calls return this error.
    #[error(transparent)]
    Rejected(#[from] Rejection),
}

impl ClientError {
    /// Whether a write may have taken effect, or may still do so. If not, it is safe to repeat it.
    pub fn is_outcome_unknown(&self) -> bool {
        match self {
            ClientError::Broken(_) | ClientError::Frame(_) => true,
            ClientError::Failed(failure) => failure.kind == FailureKind::Unknown,
            ClientError::Rejected(rejection) => matches!(
                rejection.host_code(),
                Some(HostCode::SessionExpired | HostCode::ReplyNotKept)
            ),
            ClientError::Connect { .. } | ClientError::Unsupported { .. } => false,
        }
    }
}
