//! Selects one of the PostgreSQL servers that are attached to this node. Only there can
//! `pgraft_is_leader()` be true; otherwise it would be true on all of them at the same time.

use std::sync::{Mutex, MutexGuard, PoisonError};

/// The number of the selected server.
pub(super) struct MainServer(Mutex<Option<u64>>);

/// A server is the main server until its claim is dropped.
pub(super) struct Claim<'a>(&'a MainServer);

impl MainServer {
    /// The server in which an embedded node runs is always its main server. It has the number 0.
    pub(super) fn new(is_embedded: bool) -> MainServer {
        MainServer(Mutex::new(is_embedded.then_some(0)))
    }

    /// Selects the server, unless one is selected already.
    pub(super) fn claim(&self, server: u64) -> Option<Claim<'_>> {
        let mut current = self.lock();
        if current.is_some() {
            return None;
        }
        *current = Some(server);
        Some(Claim(self))
    }

    pub(super) fn current(&self) -> Option<u64> {
        *self.lock()
    }

    fn lock(&self) -> MutexGuard<'_, Option<u64>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for Claim<'_> {
    fn drop(&mut self) {
        *self.0.lock() = None;
    }
}
