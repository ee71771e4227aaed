//! The reasons why a connection ends or cannot be opened.

use std::io;
use std::time::Duration;

use pgraft_replica::NodeId;

use crate::wire::codec::CodecError;
use crate::wire::frame::FrameError;
use crate::wire::handshake::ConnectionRefusal;

/// Why a connection ended or could not be opened.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ConnectionError {
    #[error("not a member")]
    NoSuchPeer,
    #[error("connect to {address}: {source}")]
    Connect { address: String, source: io::Error },
    #[error("write to the connection: {0}")]
    Write(io::Error),
    #[error("{what} took longer than {after:?}")]
    TimedOut { what: &'static str, after: Duration },
    #[error("closed by the other side")]
    Closed,
    #[error(transparent)]
    Frame(#[from] FrameError),
    #[error(transparent)]
    Codec(#[from] CodecError),
    #[error("protocol violation: {0}")]
    Protocol(&'static str),
    #[error("refused by the other side: {0}")]
    Refused(ConnectionRefusal),
    #[error("refused: {0}")]
    WeRefuse(ConnectionRefusal),
    #[error("node {found} answered in place of node {wanted}")]
    WrongNode { wanted: NodeId, found: NodeId },
    #[error("incarnation {found:#034x} answered in place of {wanted:#034x}")]
    WrongIncarnation { wanted: u128, found: u128 },
    #[error("the member's address or incarnation changed")]
    PeerChanged,
    #[error("{0}")]
    Certificate(String),
    #[error(
        "its certificate is for {found:?}, but the member is named {wanted:?}; issue a certificate \
         with this name, correct the member's address, or remove the member and add it with the \
         name in its certificate"
    )]
    WrongCertificate { found: String, wanted: String },
    #[error("it does not answer to encryption; give the other node a certificate too")]
    NoTls,
    #[error("the other node encrypts its connections; give this node a certificate too")]
    TlsWithoutCertificate,
    #[error("certificates or encryption settings were changed")]
    Renewed,
    #[error("a newer connection took its place")]
    Replaced,
    #[error("it was not used for a while")]
    Unused,
    #[error("the node is stopping")]
    Stopping,
}

impl ConnectionError {
    /// Whether encryption may have caused this error, so that an attempt without it could succeed.
    pub(crate) fn may_be_caused_by_encryption(&self) -> bool {
        !matches!(
            self,
            ConnectionError::NoSuchPeer
                | ConnectionError::Connect { .. }
                | ConnectionError::TimedOut { .. }
                | ConnectionError::Refused(_)
                | ConnectionError::WrongNode { .. }
                | ConnectionError::WrongIncarnation { .. }
                | ConnectionError::Stopping
        )
    }

    /// Whether an open connection ended because the other node has stopped or cannot be reached.
    pub(crate) fn is_lost(&self) -> bool {
        matches!(
            self,
            ConnectionError::Write(_)
                | ConnectionError::TimedOut { .. }
                | ConnectionError::Closed
                | ConnectionError::Frame(_)
        )
    }

    /// Whether an operator should look at this error. Crashes, restarts and network failures are
    /// normal.
    pub(crate) fn is_suspicious(&self) -> bool {
        match self {
            ConnectionError::Frame(FrameError::Io(_) | FrameError::Truncated) => false,
            ConnectionError::Frame(_)
            | ConnectionError::Codec(_)
            | ConnectionError::Protocol(_)
            | ConnectionError::Refused(_)
            | ConnectionError::WeRefuse(_)
            | ConnectionError::Certificate(_)
            | ConnectionError::WrongCertificate { .. }
            | ConnectionError::NoTls
            | ConnectionError::TlsWithoutCertificate
            | ConnectionError::WrongNode { .. }
            | ConnectionError::WrongIncarnation { .. } => true,
            ConnectionError::NoSuchPeer
            | ConnectionError::Connect { .. }
            | ConnectionError::Write(_)
            | ConnectionError::TimedOut { .. }
            | ConnectionError::Closed
            | ConnectionError::PeerChanged
            | ConnectionError::Renewed
            | ConnectionError::Replaced
            | ConnectionError::Unused
            | ConnectionError::Stopping => false,
        }
    }
}
