//! The events that the driver receives from the transport.

pub(crate) mod inbox;
pub(crate) mod reports;

use bytes::Bytes;
use pgraft_replica::{Message, NodeId};
use pgraft_tls::Certificate;
use tokio::sync::{mpsc, oneshot};

use crate::wire::handshake::ConnectionRefusal;

/// An event for the driver.
#[derive(Debug)]
pub enum NetworkEvent {
    /// A message from a member. Sender and receiver are verified, the content is not.
    Received(Message),
    /// Messages to this node were lost, because its connection broke or its queue is full.
    Unreachable(NodeId),
    /// A request from a member. If `reply` is dropped, the caller gets [`crate::RpcError::Lost`] at
    /// once. `reply` is closed when the deadline of the caller has passed.
    Rpc {
        /// The member that sent the request.
        from: NodeId,
        /// The request.
        body: Bytes,
        /// Sends the reply.
        reply: oneshot::Sender<Bytes>,
    },
    /// A member wants to send a snapshot. Answer with a channel for its parts, or with `None` to
    /// decline.
    SnapshotBegin {
        /// The sender.
        from: NodeId,
        /// The Raft message of kind `Snapshot` with the metadata. Pass it to the replica after the
        /// snapshot is installed.
        message: Message,
        /// Takes the answer. It must arrive within [`crate::Timing::snapshot_idle`].
        sink: oneshot::Sender<Option<mpsc::Sender<SnapshotPart>>>,
    },
    /// A member refuses connections of this node. Reported once per change of the reason.
    RefusedBy {
        /// The member that refuses.
        peer: NodeId,
        /// The reason. [`ConnectionRefusal::Removed`] comes only from a node with the same cluster
        /// id and genesis.
        why: ConnectionRefusal,
    },
    /// A node with the same cluster id and genesis connected, but it is not in the directory. It is
    /// either a new member that this node does not know yet, or not a member. May be reported
    /// repeatedly.
    UnknownNode(NodeId),
    /// A node that is not a member asks for the genesis. It has presented the correct token.
    Join {
        /// The request. The transport does not interpret it.
        request: Bytes,
        /// The certificate of the node, if the connection is encrypted.
        certificate: Option<Box<Certificate>>,
        /// Sends the answer, or the reason why the request is declined.
        reply: oneshot::Sender<Result<Bytes, String>>,
    },
}

/// A part of a received snapshot, as passed to the driver. If the channel closes before `End`, the
/// snapshot is incomplete and must be discarded.
#[derive(Debug)]
pub enum SnapshotPart {
    /// The next chunk, in order.
    Chunk(Bytes),
    /// The last part. The reply is `Ok` once the snapshot is installed, otherwise the error.
    End(oneshot::Sender<Result<(), String>>),
}
