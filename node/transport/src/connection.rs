//! Opens outbound connections.

pub(crate) mod backoff;

use std::sync::PoisonError;
use std::time::Duration;

use pgraft_replica::NodeId;
use pgraft_tls::{Certificate, Tls};
use pgraft_watch as watch;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, ReadHalf, WriteHalf};
use tokio::time::{Instant, Interval, MissedTickBehavior, interval, sleep, timeout};

use crate::connection_error::ConnectionError;
use crate::directory::{Directory, Peer};
use crate::encryption::{self, MaybeEncrypted, check_name};
use crate::encryption_setting::Encryption;
use crate::limits::{
    ENCRYPTION_RETRY, FRAME_BYTES_MAX, GREETING_BYTES_MAX, PROGRESS_BYTES_MIN, REFUSAL_TIMEOUT,
};
use crate::net::Net;
use crate::net::any_net::Stream;
use crate::shared::Shared;
use crate::stranger::Introduction;
use crate::wire::frame::{self, Frame, FrameKind, FrameReader};
use crate::wire::handshake::{ConnectionRefusal, HANDSHAKE_VERSION, Hello, Purpose, Welcome};

/// An outbound connection after a successful handshake.
pub(crate) struct Connection {
    pub(crate) reader: FrameReader<ReadHalf<Box<dyn Stream>>>,
    pub(crate) writer: WriteHalf<Box<dyn Stream>>,
    pub(crate) version: u16,
    pub(crate) dialled: Dialled,
}

/// The node at the other end of an outbound connection.
pub(crate) struct Dialled {
    node: NodeId,
    peer: Peer,
    pub(crate) incarnation: u128,
    pub(crate) certificate: Option<Certificate>,
    /// Reports changes of the encryption setting since the connection was opened.
    encryption: watch::Receiver<Encryption>,
}

/// Connects to a member and performs the handshake. Reports a refusal to the driver.
///
/// If encryption is optional and an encrypted connection fails, tries again without encryption.
pub(crate) async fn dial<N: Net>(
    shared: &Shared<N>,
    node: NodeId,
    purpose: Purpose,
) -> Result<Connection, ConnectionError> {
    let changes = shared.local.encryption.changes();
    let encryption = changes.borrow().clone();
    let mut opened = open(shared, node, purpose, encryption.tls(), changes.clone()).await;
    if let (Encryption::Optional(_), Err(error)) = (&encryption, &opened)
        && error.may_be_caused_by_encryption()
    {
        let why = error.to_string();
        opened = open(shared, node, purpose, None, changes).await;
        if opened.is_ok() {
            shared.warnings.warn(Some(node), "", &format!("connected without encryption: {why}"));
        }
    }
    match opened {
        Ok(connection) => {
            shared.reports.connected(node);
            Ok(connection)
        }
        Err(error) => {
            if let ConnectionError::Refused(why) = &error {
                shared.reports.refused(node, *why);
            }
            Err(error)
        }
    }
}

/// Connects to a member, and encrypts the connection if `tls` is given.
async fn open<N: Net>(
    shared: &Shared<N>,
    node: NodeId,
    purpose: Purpose,
    tls: Option<&Tls>,
    encryption: watch::Receiver<Encryption>,
) -> Result<Connection, ConnectionError> {
    let peer = shared.directory.peer(node).ok_or(ConnectionError::NoSuchPeer)?;
    let times = &shared.local.timing;
    let connect = within(times.connect, "connecting", shared.net.connect(&peer.address));
    let stream = connect.await?.map_err(|source| {
        let address = peer.address.clone();
        ConnectionError::Connect { address, source }
    })?;
    let greet = async {
        let MaybeEncrypted { stream, certificate } = encryption::connect(tls, stream).await?;
        let dialled = Dialled { node, peer, incarnation: 0, certificate, encryption };
        greet(shared, purpose, stream, dialled).await
    };
    within(times.handshake, "the handshake", greet).await?.map_err(encryption::explain_tls_error)
}

async fn greet<N: Net>(
    shared: &Shared<N>,
    purpose: Purpose,
    stream: Box<dyn Stream>,
    mut dialled: Dialled,
) -> Result<Connection, ConnectionError> {
    let node = dialled.node;
    check_name(dialled.certificate.as_ref(), Some(&dialled.peer))?;
    let (read, mut writer) = tokio::io::split(stream);
    let hello = Hello::of(&shared.local, node, purpose).encode();
    write_frame(&mut writer, FrameKind::Hello, HANDSHAKE_VERSION, &hello).await?;
    let mut reader = FrameReader::new(read, HANDSHAKE_VERSION, GREETING_BYTES_MAX);
    let answer = reader.next().await?.ok_or(ConnectionError::Closed)?;
    let welcome = match answer.kind {
        FrameKind::Welcome => Welcome::decode(answer.body)?,
        FrameKind::Refused => {
            let why = ConnectionRefusal::decode(answer.body)?;
            if Introduction::follows(why) {
                let Peer { name, incarnation, .. } = dialled.peer;
                let addresses =
                    shared.addresses.lock().unwrap_or_else(PoisonError::into_inner).clone();
                let body = Introduction { name, incarnation, addresses }.encode();
                let kind = FrameKind::Introduction;
                let _closed = write_frame(&mut writer, kind, HANDSHAKE_VERSION, &body).await;
            }
            return Err(ConnectionError::Refused(why));
        }
        _ => return Err(ConnectionError::Protocol("the answer to a greeting is something else")),
    };
    if !(hello_versions().contains(&welcome.version)) {
        return Err(ConnectionError::Protocol("agreed on a version that was not offered"));
    }
    if welcome.node != node {
        return Err(ConnectionError::WrongNode { wanted: node, found: welcome.node });
    }
    dialled.incarnation = welcome.incarnation;
    check_incarnation(&dialled.peer, welcome.incarnation)?;
    reader.agree(welcome.version, FRAME_BYTES_MAX);
    Ok(Connection { reader, writer, version: welcome.version, dialled })
}

fn hello_versions() -> std::ops::RangeInclusive<u16> {
    crate::limits::PROTOCOL_VERSION..=crate::limits::PROTOCOL_VERSION
}

fn check_incarnation(peer: &Peer, found: u128) -> Result<(), ConnectionError> {
    if peer.incarnation == 0 || peer.incarnation == found {
        Ok(())
    } else {
        Err(ConnectionError::WrongIncarnation { wanted: peer.incarnation, found })
    }
}

/// Waits until the connection must be replaced, because the member, the encryption settings or the
/// other node have changed.
pub(crate) async fn peer_changed<N: Net>(shared: &Shared<N>, dialled: Dialled) -> ConnectionError {
    let mut settings = dialled.encryption.clone();
    tokio::select! {
        biased;
        error = member_changed(&shared.directory, &dialled) => error,
        error = encryption::changed(&mut settings) => error,
        () = can_be_encrypted(shared, &dialled) => ConnectionError::Renewed,
    }
}

/// Waits until the member is removed, or its address, incarnation or name differs from that of the
/// connected node.
async fn member_changed(directory: &Directory, dialled: &Dialled) -> ConnectionError {
    let mut changes = directory.changes();
    loop {
        let Some(peer) = directory.peer(dialled.node) else { return ConnectionError::NoSuchPeer };
        if peer.address != dialled.peer.address
            || check_incarnation(&peer, dialled.incarnation).is_err()
        {
            return ConnectionError::PeerChanged;
        }
        if let Err(error) = check_name(dialled.certificate.as_ref(), Some(&peer)) {
            return error;
        }
        if changes.changed().await.is_err() {
            return ConnectionError::Stopping;
        }
    }
}

/// If encryption is optional and this connection is not encrypted, waits until the other node can
/// encrypt. It may have got its certificate just after we tried.
async fn can_be_encrypted<N: Net>(shared: &Shared<N>, dialled: &Dialled) {
    let setting = dialled.encryption.borrow().clone();
    let (Encryption::Optional(tls), None) = (&setting, &dialled.certificate) else {
        return std::future::pending().await;
    };
    loop {
        sleep(ENCRYPTION_RETRY).await;
        let connect = async {
            let stream = shared.net.connect(&dialled.peer.address).await.ok()?;
            let (mut stream, certificate) = tls.connect(stream).await.ok()?;
            check_name(Some(&certificate), Some(&dialled.peer)).ok()?;
            // With TLS 1.3, a refusal of our certificate appears only at the first read. A node
            // that accepts it sends nothing, because it waits for our greeting.
            timeout(REFUSAL_TIMEOUT, stream.read_u8()).await.is_err().then_some(())
        };
        if let Ok(Some(_)) = timeout(shared.local.timing.handshake, connect).await {
            return;
        }
    }
}

/// Runs `step` with a timeout. The error contains the name `what`.
pub(crate) async fn within<T>(
    after: Duration,
    what: &'static str,
    step: impl Future<Output = T>,
) -> Result<T, ConnectionError> {
    timeout(after, step).await.map_err(|_| ConnectionError::TimedOut { what, after })
}

/// Writes one small frame. The caller must set a timeout.
pub(crate) async fn write_frame(
    writer: &mut (impl AsyncWrite + Unpin),
    kind: FrameKind,
    version: u16,
    body: &[u8],
) -> Result<(), ConnectionError> {
    let mut buffer = Vec::with_capacity(frame::HEADER_BYTES + body.len());
    frame::append(&mut buffer, kind, version, body);
    writer.write_all(&buffer).await.map_err(ConnectionError::Write)?;
    writer.flush().await.map_err(ConnectionError::Write)
}

/// Writes complete frames. The timeout applies to each write, so a slow connection may continue as
/// long as it accepts data.
pub(crate) async fn write_frames(
    writer: &mut (impl AsyncWrite + Unpin),
    frames: &[u8],
    limit: Duration,
) -> Result<(), ConnectionError> {
    let mut rest = frames;
    while !rest.is_empty() {
        let written = within(limit, "a write", writer.write(rest)).await?;
        match written.map_err(ConnectionError::Write)? {
            0 => return Err(ConnectionError::Closed),
            written => rest = &rest[written..],
        }
    }
    within(limit, "a write", writer.flush()).await?.map_err(ConnectionError::Write)
}

/// Reads the next frame. Fails if the connection ends, or if neither a frame nor
/// [`PROGRESS_BYTES_MIN`] bytes arrive within `limit`. Cancel safe.
pub(crate) async fn read_frame<S>(
    reader: &mut FrameReader<ReadHalf<S>>,
    limit: Duration,
) -> Result<Frame, ConnectionError>
where
    S: AsyncRead + Unpin,
{
    loop {
        let before = reader.received();
        match timeout(limit, reader.next()).await {
            Ok(frame) => return frame?.ok_or(ConnectionError::Closed),
            // A large frame on a slow connection. A few bytes are not enough progress: if a length
            // was damaged, pings alone could fill the missing frame for days.
            Err(_) if reader.received() - before >= PROGRESS_BYTES_MIN => {}
            Err(_) => return Err(ConnectionError::TimedOut { what: "silence", after: limit }),
        }
    }
}

/// Runs `work`, which may take long. Meanwhile sends empty pongs, so that the dialler does not
/// consider the connection dead.
pub(crate) async fn with_keepalive<T>(
    writer: &mut (impl AsyncWrite + Unpin),
    version: u16,
    silence: Duration,
    work: impl Future<Output = T>,
) -> Result<T, ConnectionError> {
    tokio::pin!(work);
    loop {
        tokio::select! {
            biased;
            done = &mut work => return Ok(done),
            () = keepalive_due(silence) => {
                let keepalive = write_frame(writer, FrameKind::Pong, version, &[]);
                within(silence, "a write", keepalive).await??;
            }
        }
    }
}

/// Waits until a silent listener must send an empty pong. On an idle connection this is never
/// necessary, because the listener answers a ping after each quarter of `silence`.
pub(crate) async fn keepalive_due(silence: Duration) {
    sleep(silence / 3).await;
}

/// Appends a ping. It contains the time since `since` in microseconds, to measure the round trip.
pub(crate) fn append_ping(buffer: &mut Vec<u8>, version: u16, since: Instant) {
    let now = u64::try_from(since.elapsed().as_micros()).unwrap_or(u64::MAX);
    frame::append(buffer, FrameKind::Ping, version, &now.to_le_bytes());
}

/// Returns an interval with four ticks per `silence`, the time after which a connection is
/// considered dead. The first tick comes after a quarter of it.
pub(crate) fn keepalive_interval(silence: Duration) -> Interval {
    let mut keepalives = interval(silence / 4);
    keepalives.set_missed_tick_behavior(MissedTickBehavior::Delay);
    keepalives.reset();
    keepalives
}
