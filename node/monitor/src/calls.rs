//! Counts the calls of gRPC, as etcd does.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex, PoisonError};

use tokio::time::Instant;

use crate::histogram::Histogram;

/// The names of the results of gRPC, by their numbers.
pub(crate) const CODES: [&str; 17] = [
    "OK",
    "Canceled",
    "Unknown",
    "InvalidArgument",
    "DeadlineExceeded",
    "NotFound",
    "AlreadyExists",
    "PermissionDenied",
    "ResourceExhausted",
    "FailedPrecondition",
    "Aborted",
    "OutOfRange",
    "Unimplemented",
    "Internal",
    "Unavailable",
    "DataLoss",
    "Unauthenticated",
];
const CANCELED: usize = 1;

/// The calls of all methods.
#[derive(Debug, Default)]
pub struct Calls {
    methods: Mutex<Vec<Arc<Method>>>,
    pub(crate) received_bytes: AtomicU64,
    pub(crate) sent_bytes: AtomicU64,
}

/// The calls of one method.
#[derive(Debug, Default)]
pub struct Method {
    /// Its kind, its service and its name.
    pub(crate) names: [&'static str; 3],
    pub(crate) started: AtomicU64,
    pub(crate) handled: [AtomicU64; CODES.len()],
    pub(crate) took: Histogram,
}

/// A running call. It ends when this is dropped.
#[derive(Debug)]
pub struct Call {
    /// The number of its result. At first it says that the client has canceled the call.
    pub code: usize,
    method: Arc<Method>,
    since: Instant,
}

impl Calls {
    /// Adds a method. `kind` is `unary`, `server_stream` or `bidi_stream`.
    pub fn add(
        &self,
        kind: &'static str,
        service: &'static str,
        name: &'static str,
    ) -> Arc<Method> {
        let method = Arc::new(Method { names: [kind, service, name], ..Method::default() });
        self.methods.lock().unwrap_or_else(PoisonError::into_inner).push(Arc::clone(&method));
        method
    }

    /// Counts bytes of a request or of a response.
    pub fn count_bytes(&self, is_response: bool, bytes: usize) {
        let sum = if is_response { &self.sent_bytes } else { &self.received_bytes };
        sum.fetch_add(bytes as u64, Relaxed);
    }

    pub(crate) fn methods(&self) -> Vec<Arc<Method>> {
        self.methods.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }
}

impl Method {
    /// Counts the beginning of a call.
    pub fn begin(self: &Arc<Method>) -> Call {
        self.started.fetch_add(1, Relaxed);
        Call { code: CANCELED, method: Arc::clone(self), since: Instant::now() }
    }
}

impl Drop for Call {
    fn drop(&mut self) {
        self.method.handled[self.code.min(CODES.len() - 1)].fetch_add(1, Relaxed);
        self.method.took.record(self.since.elapsed());
    }
}
