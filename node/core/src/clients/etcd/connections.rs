//! Accepts connections of clients, encrypted if the node has certificates.

use std::future::{Future, pending};
use std::io;
use std::pin::Pin;
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use pgraft_etcd::{AuthorityRepair, CertificateName, Origin, Port};
use pgraft_tls::{Tls, TlsStream};
use pgraft_transport::{AnyNet, EncryptionSetting, Net};
use socket2::{SockRef, TcpKeepalive};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;

use crate::environment::os::descriptors::Clients;
use crate::node::settings::Listener;

/// New connections that wait until the server takes them.
const WAITING_MAX: usize = 128;
/// Pause after the address could not be used.
const LISTEN_PAUSE: Duration = Duration::from_secs(5);
/// When to check a connection without traffic, and how often to repeat this without an answer.
const PROBE_AFTER: Duration = Duration::from_secs(30);
const PROBE_INTERVAL: Duration = Duration::from_secs(10);
/// How long a client may take to begin an encrypted connection.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

type Accepted = (Connection, Origin);

/// Listens at the addresses and returns the connections. If an address cannot be used, logs this
/// and tries again later, so that the node can take part in the cluster meanwhile. Without
/// `names_users`, no connection has the name in its certificate.
pub(super) fn accept(
    addresses: Vec<Listener>,
    encryption: &EncryptionSetting,
    names_users: bool,
) -> mpsc::Receiver<Accepted> {
    let (connections, receiver) = mpsc::channel(WAITING_MAX);
    for Listener { address, is_plain, port } in addresses {
        let encryption = if is_plain { EncryptionSetting::default() } else { encryption.clone() };
        tokio::spawn(accept_at(
            address.to_string(),
            port,
            encryption,
            names_users,
            connections.clone(),
        ));
    }
    receiver
}

/// Accepts connections from a simulated network.
pub(super) fn accept_from(net: AnyNet, addresses: Vec<Listener>) -> mpsc::Receiver<Accepted> {
    let (connections, receiver) = mpsc::channel(WAITING_MAX);
    for Listener { address, .. } in addresses {
        let (net, connections) = (net.clone(), connections.clone());
        tokio::spawn(async move {
            let mut listener = net.bind(&address.to_string()).await?;
            loop {
                let (stream, _) = net.accept(&mut listener).await?;
                let accepted = (Connection::new(stream, pending()), Origin::default());
                if connections.send(accepted).await.is_err() {
                    return io::Result::Ok(());
                }
            }
        });
    }
    receiver
}

async fn accept_at(
    address: String,
    port: Port,
    encryption: EncryptionSetting,
    names_users: bool,
    connections: mpsc::Sender<Accepted>,
) {
    let listener = listen(&address).await;
    match port {
        Port::Metrics => tracing::info!(address, "serving the metrics"),
        _ => tracing::info!(address, "ready to serve client requests"),
    }
    let last_refusal = Arc::new(Mutex::new(String::new()));
    loop {
        let stream = Clients::Etcd.accept(|| listener.accept()).await;
        let _only_slower = stream.set_nodelay(true);
        // Detects that the computer of a client no longer answers.
        let probes = TcpKeepalive::new().with_time(PROBE_AFTER).with_interval(PROBE_INTERVAL);
        let _only_later = SockRef::from(&stream).set_tcp_keepalive(&probes);
        let (connections, mut changes) = (connections.clone(), encryption.changes());
        let last_refusal = Arc::clone(&last_refusal);
        tokio::spawn(async move {
            let encryption = changes.borrow_and_update().clone();
            let changed = async move {
                let _changed_or_ended = changes.changed().await;
            };
            let opened = match encryption.tls() {
                Some(tls) => encrypted(tls, stream, changed).await,
                None => Ok((Connection::new(stream, changed), CertificateName(None))),
            };
            match opened {
                Ok((connection, CertificateName(name))) => {
                    let name = CertificateName(name.filter(|_| names_users));
                    let _server_ended = connections.send((connection, Origin { name, port })).await;
                }
                Err(error) => log_refusal(&error, &last_refusal),
            }
        });
    }
}

/// Warns about a certificate, unless the last warning had the same reason.
fn log_refusal(error: &io::Error, last: &Mutex<String>) {
    let mut last = last.lock().unwrap_or_else(PoisonError::into_inner);
    match pgraft_tls::explain_certificate(error).filter(|why| *why != *last) {
        Some(why) => {
            tracing::warn!("a client of etcd was refused: {why}");
            *last = why;
        }
        None => tracing::debug!(%error, "a client of etcd was refused"),
    }
}

/// Listens at the address as soon as that is possible. Logs only the first failure.
async fn listen(address: &str) -> TcpListener {
    let mut is_logged = false;
    loop {
        match TcpListener::bind(address).await {
            Ok(listener) => return listener,
            Err(error) if !is_logged => {
                is_logged = true;
                tracing::warn!(
                    address,
                    %error,
                    "cannot listen for clients of etcd; trying again. Change client_address, or \
                     set it to \"\""
                );
            }
            Err(_same) => {}
        }
        tokio::time::sleep(LISTEN_PAUSE).await;
    }
}

async fn encrypted(
    tls: &Tls,
    stream: TcpStream,
    changed: impl Future<Output = ()> + Send + 'static,
) -> io::Result<(Connection, CertificateName)> {
    let handshake = tls.acceptor(&["h2", "http/1.1"]).accept(stream);
    let stream = TlsStream::from(tokio::time::timeout(HANDSHAKE_TIMEOUT, handshake).await??);
    let name = Tls::peer_certificate(&stream).and_then(|it| it.common_name);
    Ok((Connection::new(stream, changed), CertificateName(name)))
}

/// A connection of a client, encrypted or not.
pub(super) struct Connection {
    stream: Pin<Box<dyn Stream>>,
    /// Completes when the setting for encryption has changed. `None` after that: the connection has
    /// ended.
    changed: Option<Pin<Box<dyn Future<Output = ()> + Send>>>,
    repair: AuthorityRepair,
}

trait Stream: AsyncRead + AsyncWrite + Send {}

impl<S: AsyncRead + AsyncWrite + Send> Stream for S {}

impl Connection {
    fn new(
        stream: impl Stream + 'static,
        changed: impl Future<Output = ()> + Send + 'static,
    ) -> Connection {
        Connection {
            stream: Box::pin(stream),
            changed: Some(Box::pin(changed)),
            repair: AuthorityRepair::default(),
        }
    }
}

impl AsyncRead for Connection {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let changed = self.changed.as_mut();
        if changed.is_none_or(|changed| changed.as_mut().poll(context).is_ready()) {
            self.changed = None;
            let why = "the setting for encryption has changed";
            return Poll::Ready(Err(io::Error::new(io::ErrorKind::ConnectionReset, why)));
        }
        while !self.repair.is_done() {
            let length = self.repair.ready().len().min(buffer.remaining());
            if length > 0 {
                buffer.put_slice(&self.repair.ready()[..length]);
                self.repair.consume(length);
                return Poll::Ready(Ok(()));
            }
            let mut part = [0; 8 << 10];
            let mut part = ReadBuf::new(&mut part);
            ready!(self.stream.as_mut().poll_read(context, &mut part))?;
            self.repair.receive(part.filled());
        }
        self.stream.as_mut().poll_read(context, buffer)
    }
}

impl AsyncWrite for Connection {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.stream.as_mut().poll_write(context, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.stream.as_mut().poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.stream.as_mut().poll_shutdown(context)
    }
}
