//! Keeps file descriptors free for the node's own files and for its connections to other nodes.
//!
//! The system gives each new file or connection the lowest free number, and the limit of open files
//! is a limit for this number. So the highest numbers stay free for the node if it closes each new
//! connection of a client that gets one of them.

use std::future::Future;
use std::io;
use std::os::fd::AsRawFd;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use rustix::process::{Resource, getrlimit};

use crate::environment::clock;

/// Descriptors that no client gets: for connections with other nodes, including those without a
/// handshake, and for the databases of all reading threads and of snapshots.
const RESERVE_MAX: u64 = 256;
/// A low limit reduces the reserve. This many descriptors are never part of it.
const UNRESERVED_MIN: u64 = 64;
/// Descriptors that clients of the socket get, but clients of etcd do not.
const SOCKET_RESERVE_MAX: u64 = 1024;
/// Pause after a connection could not be accepted.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);
/// Minimum time between two warnings.
const WARNING_EVERY_NS: u64 = 10_000_000_000;

/// A kind of clients.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Clients {
    /// Clients of etcd's API.
    Etcd,
    /// SQL sessions and the program `pgraft`. They can still connect if clients of etcd cannot.
    Socket,
}

impl Clients {
    /// The lowest number that these clients do not get, with this limit of open files.
    fn first_reserved(self, limit: u64) -> u64 {
        let for_clients = limit - (limit.saturating_sub(UNRESERVED_MIN) / 3 * 2).min(RESERVE_MAX);
        match self {
            Clients::Socket => for_clients,
            Clients::Etcd => for_clients - (for_clients / 8).min(SOCKET_RESERVE_MAX),
        }
    }

    /// Calls `accept` until it returns a connection that leaves the reserve free.
    pub(crate) async fn accept<S: AsRawFd, A, F>(self, accept: impl Fn() -> F) -> S
    where
        F: Future<Output = io::Result<(S, A)>>,
    {
        loop {
            let error = match accept().await {
                Ok((stream, _address)) => {
                    let limit = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
                    if u64::from(stream.as_raw_fd().unsigned_abs()) < self.first_reserved(limit) {
                        return stream;
                    }
                    self.warn(&format!(
                        "too many connections of clients are open; close some, or raise the limit \
                         of {limit} open files"
                    ));
                    continue;
                }
                Err(error) => error,
            };
            self.warn(&error.to_string());
            tokio::time::sleep(ACCEPT_PAUSE).await;
        }
    }

    fn warn(self, why: &str) {
        static NEXT_WARNING_NS: AtomicU64 = AtomicU64::new(0);
        let now_ns = clock::boottime_ns();
        if now_ns >= NEXT_WARNING_NS.load(Ordering::Relaxed) {
            NEXT_WARNING_NS.store(now_ns + WARNING_EVERY_NS, Ordering::Relaxed);
            tracing::warn!(clients = ?self, "a new connection was not accepted: {why}");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_reserve_grows_with_the_limit_up_to_its_maximum() {
        let both = |limit| [Clients::Etcd, Clients::Socket].map(|it| it.first_reserved(limit));
        assert_eq!(both(0), [0, 0]);
        assert_eq!(both(256), [112, 128]);
        assert_eq!(both(1024), [672, 768]);
        assert_eq!(both(65_536), [64_256, 65_280]);
        assert_eq!(both(u64::MAX)[1], u64::MAX - RESERVE_MAX);
    }
}
