//! The network interface of the transport: byte streams to an address.
//!
//! [`Tcp`] uses tokio. Simulations and tests have other implementations. None of them encrypts:
//! see `encryption`.

pub(crate) mod any_net;
pub(crate) mod race;

use std::collections::BTreeMap;
use std::future::Future;
use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use socket2::{SockRef, TcpKeepalive};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{Instant, sleep, timeout};

use self::race::Reached;

/// A network. All futures run on the tokio runtime that started the transport.
pub trait Net: Clone + Send + Sync + 'static {
    /// A connection.
    type Stream: AsyncRead + AsyncWrite + Unpin + Send + 'static;
    /// Accepts connections.
    type Listener: Send + 'static;

    /// Connects to `host:port`. The caller must set a timeout.
    ///
    /// # Errors
    /// When the name cannot be resolved, or none of its addresses accepts the connection.
    fn connect(&self, address: &str) -> impl Future<Output = io::Result<Self::Stream>> + Send;

    /// Listens on `host:port`. Port 0 selects a free port.
    ///
    /// # Errors
    /// When the address does not belong to this computer or is in use.
    fn bind(&self, address: &str) -> impl Future<Output = io::Result<Self::Listener>> + Send;

    /// Returns the next connection, and the address of its sender for log messages. Cancel safe.
    ///
    /// # Errors
    /// When the connection was lost already or resources are missing. The listener remains usable.
    fn accept(
        &self,
        listener: &mut Self::Listener,
    ) -> impl Future<Output = io::Result<(Self::Stream, String)>> + Send;

    /// The address of the listener, with the selected port.
    ///
    /// # Errors
    /// When the operating system does not return the address.
    fn local_addr(&self, listener: &Self::Listener) -> io::Result<String>;
}

/// TCP of the operating system.
///
/// A host name is resolved on tokio's pool of blocking threads. These inherit the signal mask of
/// the thread that starts the runtime. An IP address needs no thread.
#[derive(Clone, Debug)]
pub struct Tcp {
    /// Timeout for resolving a host name. After it, the last known addresses are used. Also the
    /// time that [`Net::connect`] has for each address of the name.
    pub address_timeout: Duration,
    /// `TCP_USER_TIMEOUT`: the operating system resets the connection if sent data is not
    /// acknowledged for this long. The election timeout is a good value.
    pub user_timeout: Duration,
    /// The hosts that were resolved or dialled.
    known: Arc<Mutex<BTreeMap<String, HostName>>>,
}

#[derive(Debug, Default)]
struct HostName {
    addresses: Vec<SocketAddr>,
    is_being_resolved: bool,
    /// The first attempt to connect after the last successful one.
    unanswered_since: Option<Instant>,
}

impl Default for Tcp {
    fn default() -> Tcp {
        Tcp::new(Duration::from_secs(1))
    }
}

impl Tcp {
    /// Creates the interface with a `TCP_USER_TIMEOUT`.
    pub fn new(user_timeout: Duration) -> Tcp {
        Tcp { address_timeout: Duration::from_millis(500), user_timeout, known: Arc::default() }
    }

    fn tune(&self, stream: &TcpStream) -> io::Result<()> {
        // Each write already contains all waiting frames, so Nagle's algorithm would only add
        // delay.
        stream.set_nodelay(true)?;
        let socket = SockRef::from(stream);
        // Detect a broken connection even if nothing is being sent.
        socket.set_tcp_keepalive(&TcpKeepalive::new().with_time(Duration::from_secs(10)))?;
        #[cfg(any(target_os = "linux", target_os = "android"))]
        socket.set_tcp_user_timeout(Some(self.user_timeout))?;
        Ok(())
    }

    /// Connects to one of the `addresses` of `name`, with [overlapping attempts](crate::attempts).
    /// The caller must set a timeout.
    ///
    /// # Errors
    /// When each address has refused the connection, or cannot be reached.
    pub async fn reach(
        &self,
        name: &str,
        addresses: &[SocketAddr],
    ) -> io::Result<Reached<TcpStream>> {
        let since =
            self.with_name(name, |it| *it.unanswered_since.get_or_insert_with(Instant::now));
        let reached = race::first(addresses, since, TcpStream::connect).await?;
        self.with_name(name, |it| it.unanswered_since = None);
        Ok(reached)
    }

    /// Returns the addresses of `host:port`. While DNS fails or is slow, they are the last known.
    pub async fn resolve(&self, address: &str) -> io::Result<Vec<SocketAddr>> {
        if let Ok(literal) = address.parse() {
            return Ok(vec![literal]);
        }
        let name = address.to_owned();
        self.resolve_by(address, async { Ok(tokio::net::lookup_host(name).await?.collect()) }).await
    }

    /// Resolves a host name with `lookup`. If the first DNS server is down, this takes several
    /// seconds, which is more than the time to connect. So the lookup goes on without the caller,
    /// and the next attempt uses its result.
    async fn resolve_by(
        &self,
        name: &str,
        lookup: impl Future<Output = io::Result<Vec<SocketAddr>>> + Send + 'static,
    ) -> io::Result<Vec<SocketAddr>> {
        let (is_being_resolved, known) = self.with_name(name, |name| {
            (std::mem::replace(&mut name.is_being_resolved, true), name.addresses.clone())
        });
        let mut error = io::Error::new(io::ErrorKind::TimedOut, "DNS has not answered yet");
        if !is_being_resolved {
            let running = RunningLookup { tcp: self.clone(), name: name.to_owned() };
            let lookup = tokio::spawn(async move {
                let found = lookup.await;
                if let Ok(found) = &found {
                    running.tcp.with_name(&running.name, |name| name.addresses.clone_from(found));
                }
                found
            });
            // Leave time to connect.
            let lookup_timeout = self.address_timeout / if known.is_empty() { 1 } else { 5 };
            match timeout(lookup_timeout, lookup).await {
                Ok(Ok(Ok(found))) if !found.is_empty() => return Ok(found),
                Ok(Ok(Ok(_none))) => {
                    error = io::Error::new(io::ErrorKind::NotFound, "name has no address");
                }
                Ok(Ok(Err(failed))) => error = failed,
                Ok(Err(stopped)) => error = io::Error::other(stopped),
                Err(_elapsed) => {}
            }
        }
        if known.is_empty() { Err(error) } else { Ok(known) }
    }

    fn with_name<T>(&self, name: &str, work: impl FnOnce(&mut HostName) -> T) -> T {
        let mut known = self.known.lock().unwrap_or_else(PoisonError::into_inner);
        work(known.entry(name.to_owned()).or_default())
    }
}

/// Allows the next lookup of the name when it is dropped. This must also happen after a panic:
/// tokio panics if it cannot start a thread for the lookup.
struct RunningLookup {
    tcp: Tcp,
    name: String,
}

impl Drop for RunningLookup {
    fn drop(&mut self) {
        self.tcp.with_name(&self.name, |name| name.is_being_resolved = false);
    }
}

impl Net for Tcp {
    type Stream = TcpStream;
    type Listener = TcpListener;

    async fn connect(&self, address: &str) -> io::Result<TcpStream> {
        let addresses = self.resolve(address).await?;
        let Reached { stream, .. } = tokio::select! {
            biased;
            () = sleep(addresses.iter().map(|_| self.address_timeout).sum()) => {
                return Err(io::ErrorKind::TimedOut.into());
            }
            reached = self.reach(address, &addresses) => reached?,
        };
        self.tune(&stream)?;
        Ok(stream)
    }

    async fn bind(&self, address: &str) -> io::Result<TcpListener> {
        TcpListener::bind(address).await
    }

    async fn accept(&self, listener: &mut TcpListener) -> io::Result<(TcpStream, String)> {
        let (stream, from) = listener.accept().await?;
        // This fails only if the connection is already dead, which the next read reports.
        let _ = self.tune(&stream);
        Ok((stream, from.to_string()))
    }

    fn local_addr(&self, listener: &TcpListener) -> io::Result<String> {
        Ok(listener.local_addr()?.to_string())
    }
}

#[cfg(test)]
mod tests {
    use std::future::{pending, ready};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn known_addresses_are_used_while_dns_does_not_answer() {
        let (tcp, address) = (Tcp::default(), SocketAddr::from(([127, 0, 0, 1], 7001)));
        let late = async move {
            sleep(Duration::from_secs(5)).await;
            Ok(vec![address])
        };
        let error = tcp.resolve_by("node1:7001", late).await.unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::TimedOut);
        let second = async { unreachable!("one lookup per name is enough") };
        assert!(tcp.resolve_by("node1:7001", second).await.is_err());
        // The answer came too late for its caller, but not for the next one.
        sleep(Duration::from_secs(5)).await;
        let failed = ready(Err(io::ErrorKind::NotFound.into()));
        assert_eq!(tcp.resolve_by("node1:7001", failed).await.unwrap(), [address]);
        assert_eq!(tcp.resolve_by("node1:7001", pending()).await.unwrap(), [address]);
        let failed = ready(Err(io::ErrorKind::NotFound.into()));
        let error = tcp.resolve_by("node2:7001", failed).await.unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::NotFound);
    }

    #[tokio::test]
    async fn a_name_is_looked_up_again_after_a_panic() {
        let (tcp, address) = (Tcp::default(), SocketAddr::from(([127, 0, 0, 1], 7001)));
        let no_thread = async { panic!("OS can't spawn worker thread") };
        assert!(tcp.resolve_by("node1:7001", no_thread).await.is_err());
        let found = tcp.resolve_by("node1:7001", ready(Ok(vec![address]))).await;
        assert_eq!(found.unwrap(), [address]);
    }
}
