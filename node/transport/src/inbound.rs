//! The listener: accepts connections and handles their frames.
//!
//! Connections without a completed handshake are limited in number, time and bytes. A member has at
//! most one connection per purpose. A newer connection replaces the older one, because the other
//! end of the older one is probably gone.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};

use bytes::Bytes;
use pgraft_replica::{MessageKind, NodeId};
use pgraft_tls::Certificate;
use pgraft_watch as watch;
use tokio::io::{AsyncWriteExt, ReadHalf, WriteHalf};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};
use tokio::time::{sleep, timeout};

use crate::connection::{self, within, write_frame};
use crate::connection_error::ConnectionError;
use crate::directory::Membership;
use crate::encryption::{self, MaybeEncrypted};
use crate::encryption_setting::Encryption;
use crate::event::NetworkEvent;
use crate::event::inbox::InboxClosed;
use crate::limits::{
    ACCEPT_PAUSE, FRAME_BYTES_MAX, GREETING_BYTES_MAX, PENDING_HANDSHAKES_MAX, REFUSAL_TIMEOUT,
    RPC_BYTES_MAX,
};
use crate::net::Net;
use crate::net::any_net::Stream;
use crate::shared::{Shared, spawn};
use crate::stranger::{Introduction, Stranger};
use crate::wire::codec;
use crate::wire::fields::reason;
use crate::wire::frame::{Frame, FrameKind, FrameReader};
use crate::wire::handshake::{
    ConnectionRefusal, HANDSHAKE_VERSION, Hello, Join, Purpose, Welcome, check_hello,
};
use crate::{rpc, snapshot};

/// An accepted connection.
struct Accepted {
    reader: FrameReader<ReadHalf<Box<dyn Stream>>>,
    writer: WriteHalf<Box<dyn Stream>>,
    /// Certificate of the sender, if the connection is encrypted.
    certificate: Option<Certificate>,
    /// Reports changes of the encryption setting since the connection was accepted.
    encryption: watch::Receiver<Encryption>,
}

/// The open inbound connections, by member and purpose.
#[derive(Debug, Default)]
struct InboundConnections(Mutex<BTreeMap<(NodeId, Purpose), oneshot::Sender<()>>>);

impl InboundConnections {
    /// Registers a connection and closes an older one. The returned receiver completes when this
    /// connection is replaced in turn.
    fn register(&self, node: NodeId, purpose: Purpose) -> oneshot::Receiver<()> {
        let (replaced, receiver) = oneshot::channel();
        let mut open = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        // This drops the older sender, which ends the older connection.
        open.insert((node, purpose), replaced);
        // Remove closed connections, so that the map cannot grow without bound.
        open.retain(|_, replaced| !replaced.is_closed());
        receiver
    }
}

/// Accepts connections until the transport stops.
pub(crate) async fn listen<N: Net>(shared: &Arc<Shared<N>>, mut listener: N::Listener) {
    let pending_handshakes = Arc::new(Semaphore::new(PENDING_HANDSHAKES_MAX));
    let connections = Arc::new(InboundConnections::default());
    loop {
        let (stream, from) = match shared.net.accept(&mut listener).await {
            Ok(accepted) => accepted,
            Err(error) => {
                shared.warnings.warn(None, "", &error);
                sleep(ACCEPT_PAUSE).await;
                continue;
            }
        };
        let Ok(permit) = Arc::clone(&pending_handshakes).try_acquire_owned() else {
            shared.warnings.warn(None, &from, &"too many connections without a handshake");
            continue;
        };
        let (of_task, connections) = (Arc::clone(shared), Arc::clone(&connections));
        spawn(shared, async move {
            let (known, error) = handle_connection(&of_task, &connections, stream, permit).await;
            if error.is_suspicious() {
                of_task.warnings.warn(known, &from, &error);
            } else {
                tracing::debug!(from, "inbound connection ended: {error}");
            }
        });
    }
}

/// Handles one connection from its first to its last byte. Returns the node id, if the driver knows
/// it, and the reason why the connection ended.
async fn handle_connection<N: Net>(
    shared: &Shared<N>,
    connections: &InboundConnections,
    stream: N::Stream,
    permit: OwnedSemaphorePermit,
) -> (Option<NodeId>, ConnectionError) {
    let encryption = shared.local.encryption.changes();
    let setting = shared.local.encryption.get();
    // The timeout applies to the whole handshake, so a slow sender does not get more time.
    let first = async {
        let MaybeEncrypted { stream, certificate } = encryption::accept(&setting, stream).await?;
        let (read, writer) = tokio::io::split(stream);
        let reader = FrameReader::new(read, HANDSHAKE_VERSION, GREETING_BYTES_MAX);
        let mut accepted = Accepted { reader, writer, certificate, encryption };
        let frame = accepted.reader.next().await?.ok_or(ConnectionError::Closed)?;
        Ok::<_, ConnectionError>((accepted, frame))
    };
    let first = within(shared.local.timing.handshake, "the handshake", first).await;
    let (mut accepted, frame) = match first.and_then(|first| first) {
        Ok(first) => first,
        Err(error) => return (None, encryption::explain_tls_error(error)),
    };
    if let (Encryption::Required(_), None) = (&setting, &accepted.certificate) {
        refuse(&mut accepted, HANDSHAKE_VERSION, ConnectionRefusal::Unencrypted).await;
        return (None, ConnectionError::WeRefuse(ConnectionRefusal::Unencrypted));
    }
    match frame {
        Frame { kind: FrameKind::Hello, body } => match Hello::decode(body) {
            Ok(hello) => admit(shared, connections, &mut accepted, hello, permit).await,
            Err(error) => (None, error.into()),
        },
        Frame { kind: FrameKind::Join, body } => match Join::decode(body) {
            Ok(join) => (None, serve_join(shared, &mut accepted, join).await),
            Err(error) => (None, error.into()),
        },
        _ => (None, ConnectionError::Protocol("a connection begins with a greeting")),
    }
}

/// Checks a `Hello`, and serves the connection if it is accepted. Returns the node id, if the
/// driver knows it, and the reason why the connection ended.
async fn admit<N: Net>(
    shared: &Shared<N>,
    connections: &InboundConnections,
    accepted: &mut Accepted,
    hello: Hello,
    permit: OwnedSemaphorePermit,
) -> (Option<NodeId>, ConnectionError) {
    let membership = shared.directory.membership(hello.from);
    // Use only ids that the driver knows. Otherwise made-up ids could fill the memory.
    let known = (membership != Membership::Unknown).then_some(hello.from);
    let version = match check_hello(&shared.local, membership, &hello) {
        Ok(version) => version,
        Err(why) => {
            let may_be_newer = crate::reused_id::is_marked(hello.incarnation)
                && matches!(why, ConnectionRefusal::Removed | ConnectionRefusal::Incarnation);
            if why == ConnectionRefusal::UnknownNode || may_be_newer {
                // The event may be dropped if the queue is full, because the node will connect
                // again.
                let _full = shared.inbox.small().try_send(NetworkEvent::UnknownNode(hello.from));
            }
            let is_node = encryption::check_name(accepted.certificate.as_ref(), None).is_ok();
            match shared.strangers.get().filter(|_| is_node && Introduction::follows(why)) {
                None => refuse(accepted, HANDSHAKE_VERSION, why).await,
                Some(strangers) => {
                    let heard = refuse_stranger(accepted, hello, why);
                    if let Ok(Ok(stranger)) = timeout(shared.local.timing.handshake, heard).await {
                        let _calls_again = strangers.try_send(stranger);
                    }
                }
            }
            return (known, ConnectionError::WeRefuse(why));
        }
    };
    if let Err(error) = check_certificate(shared, hello.from, accepted.certificate.as_ref()) {
        refuse(accepted, HANDSHAKE_VERSION, ConnectionRefusal::WrongCertificate).await;
        return (known, error);
    }
    let (node, incarnation) = (shared.local.node, shared.local.incarnation);
    let welcome = Welcome { version, node, incarnation }.encode();
    let answer = write_frame(&mut accepted.writer, FrameKind::Welcome, HANDSHAKE_VERSION, &welcome);
    let answered = within(shared.local.timing.handshake, "the handshake", answer).await;
    if let Err(error) = answered.and_then(|done| done) {
        return (known, error);
    }
    drop(permit);
    accepted.reader.agree(version, FRAME_BYTES_MAX);
    let replaced = connections.register(hello.from, hello.purpose);
    let (certificate, mut encryption) = (accepted.certificate.clone(), accepted.encryption.clone());
    let error = tokio::select! {
        biased;
        error = serve(shared, accepted, &hello, version) => error,
        error = wait_until_refused(shared, &hello, certificate.as_ref()) => error,
        error = encryption::changed(&mut encryption) => error,
        _ = replaced => ConnectionError::Replaced,
    };
    if let ConnectionError::WeRefuse(why) = error {
        refuse(accepted, version, why).await;
    }
    (known, error)
}

async fn serve<N: Net>(
    shared: &Shared<N>,
    accepted: &mut Accepted,
    hello: &Hello,
    version: u16,
) -> ConnectionError {
    let Accepted { reader, writer, .. } = accepted;
    match hello.purpose {
        Purpose::Messages => take_messages(shared, hello.from, version, reader, writer).await,
        Purpose::Requests => rpc::serve(shared, hello.from, version, reader, writer).await,
        Purpose::Snapshot => snapshot::serve(shared, hello.from, version, reader, writer).await,
    }
}

async fn take_messages<N: Net>(
    shared: &Shared<N>,
    from: NodeId,
    version: u16,
    reader: &mut FrameReader<ReadHalf<Box<dyn Stream>>>,
    writer: &mut WriteHalf<Box<dyn Stream>>,
) -> ConnectionError {
    let silence = shared.local.timing.silence;
    loop {
        let taken = take_message(shared, from, reader);
        let taken = connection::with_keepalive(writer, version, silence, taken).await;
        let ping = match taken.and_then(|taken| taken) {
            Ok(None) => continue,
            Ok(Some(ping)) => ping,
            Err(error) => return error,
        };
        let pong = write_frame(writer, FrameKind::Pong, version, &ping);
        if let Err(error) = within(silence, "a write", pong).await.and_then(|done| done) {
            return error;
        }
    }
}

/// Handles one frame. Returns the body of a ping, which must be sent back.
async fn take_message<N: Net>(
    shared: &Shared<N>,
    from: NodeId,
    reader: &mut FrameReader<ReadHalf<Box<dyn Stream>>>,
) -> Result<Option<Bytes>, ConnectionError> {
    let frame = connection::read_frame(reader, shared.local.timing.silence * 2).await?;
    match frame.kind {
        FrameKind::Message => {
            let bytes = frame.body.len();
            *shared
                .received
                .lock()
                .unwrap_or_else(PoisonError::into_inner)
                .entry(from)
                .or_default() += bytes as u64;
            let message = codec::decode(frame.body)?;
            if message.from != from || message.to != shared.local.node {
                return Err(ConnectionError::Protocol("a message of another sender or receiver"));
            }
            if message.kind == MessageKind::Snapshot {
                return Err(ConnectionError::Protocol("a snapshot without its data"));
            }
            let queued = shared.inbox.put(NetworkEvent::Received(message), bytes).await;
            queued.map(|()| None).map_err(|InboxClosed| ConnectionError::Stopping)
        }
        FrameKind::Ping if frame.body.len() == 8 => Ok(Some(frame.body)),
        _ => Err(ConnectionError::Protocol("a dialler sends only messages here")),
    }
}

/// Waits until a connected member is no longer accepted, for example because it was removed.
async fn wait_until_refused<N: Net>(
    shared: &Shared<N>,
    hello: &Hello,
    certificate: Option<&Certificate>,
) -> ConnectionError {
    let mut changes = shared.directory.changes();
    loop {
        let membership = shared.directory.membership(hello.from);
        if let Err(why) = check_hello(&shared.local, membership, hello) {
            return ConnectionError::WeRefuse(why);
        }
        // The name may have been unknown when the connection was accepted.
        if let Err(error) = check_certificate(shared, hello.from, certificate) {
            return error;
        }
        if changes.changed().await.is_err() {
            std::future::pending::<()>().await;
        }
    }
}

fn check_certificate<N: Net>(
    shared: &Shared<N>,
    node: NodeId,
    certificate: Option<&Certificate>,
) -> Result<(), ConnectionError> {
    let peer = shared.directory.peer(node);
    encryption::check_name(certificate, peer.as_ref())
}

/// Sends the reason for a refusal, and gives the other side time to read it.
async fn refuse(accepted: &mut Accepted, version: u16, why: ConnectionRefusal) {
    let send_refusal = async {
        let body = why.encode();
        write_frame(&mut accepted.writer, FrameKind::Refused, version, &body).await?;
        accepted.writer.shutdown().await.map_err(ConnectionError::Write)?;
        accepted.reader.drain().await;
        Ok::<(), ConnectionError>(())
    };
    let _ = timeout(REFUSAL_TIMEOUT, send_refusal).await;
}

/// Sends the reason for a refusal, and reads the introduction.
async fn refuse_stranger(
    accepted: &mut Accepted,
    hello: Hello,
    why: ConnectionRefusal,
) -> Result<Stranger, ConnectionError> {
    write_frame(&mut accepted.writer, FrameKind::Refused, HANDSHAKE_VERSION, &why.encode()).await?;
    let introduction = match accepted.reader.next().await {
        Ok(Some(Frame { kind: FrameKind::Introduction, body })) => {
            Some(Introduction::decode(body)?)
        }
        Ok(Some(_)) => return Err(ConnectionError::Protocol("a frame after a refusal")),
        // An older release just drops the connection, which is an error for TLS.
        Ok(None) | Err(_) => None,
    };
    Ok(Stranger { hello, introduction })
}

/// Passes a request to join to the driver, and sends back its answer.
async fn serve_join<N: Net>(
    shared: &Shared<N>,
    accepted: &mut Accepted,
    join: Result<Join, ConnectionRefusal>,
) -> ConnectionError {
    // The name of the new node is checked when it connects as a member.
    if let Err(error) = encryption::check_name(accepted.certificate.as_ref(), None) {
        refuse(accepted, HANDSHAKE_VERSION, ConnectionRefusal::WrongCertificate).await;
        return error;
    }
    let join = match join {
        Ok(join) if shared.local.token.is_empty() || join.has_token(&shared.local.token) => join,
        refused => {
            let why = refused.err().unwrap_or(ConnectionRefusal::WrongToken);
            refuse(accepted, HANDSHAKE_VERSION, why).await;
            return ConnectionError::WeRefuse(why);
        }
    };
    let (reply, answer) = oneshot::channel();
    let bytes = join.request.len();
    let certificate = accepted.certificate.clone().map(Box::new);
    let event = NetworkEvent::Join { request: join.request, certificate, reply };
    let limit = shared.local.timing.join;
    let ask = async {
        shared.inbox.put(event, bytes).await.map_err(|InboxClosed| ConnectionError::Stopping)?;
        let answer = answer.await;
        let (status, body) = match &answer {
            Ok(Ok(body)) if body.len() <= RPC_BYTES_MAX => (0, &body[..]),
            Ok(Ok(_)) => (1, &b"the answer exceeds the size limit"[..]),
            Ok(Err(why)) => (1, reason(why).as_bytes()),
            Err(_) => (1, &b"the node gave no answer"[..]),
        };
        let body = [&[status], body].concat();
        let kind = FrameKind::JoinAnswer;
        write_frame(&mut accepted.writer, kind, HANDSHAKE_VERSION, &body).await
    };
    match within(limit, "a request to join", ask).await.and_then(|done| done) {
        Ok(()) => ConnectionError::Closed,
        Err(error) => error,
    }
}
