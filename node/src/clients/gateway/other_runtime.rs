//! Requests from other threads. Reads run on the caller's thread, and end if the caller gives up.
//! All other requests run on the runtime of the node, because they must not be interrupted.

use std::future::Future;
use std::sync::Arc;

use tokio::runtime::Handle;

use super::Gateway;
use crate::clients::rpc::{Answer, Op, Request};

/// The gateway, for callers on another runtime.
#[derive(Clone)]
pub(crate) struct RemoteGateway {
    gateway: Gateway,
    /// The same gateway with its own ReadIndex rounds, which run on the caller's thread.
    for_reads: Gateway,
    runtime: Handle,
}

impl RemoteGateway {
    /// Creates a handle for other threads.
    ///
    /// # Panics
    /// Outside of the node's runtime.
    pub(crate) fn new(gateway: Gateway) -> RemoteGateway {
        let for_reads = Gateway { rounds: Arc::default(), ..gateway.clone() };
        RemoteGateway { gateway, for_reads, runtime: Handle::current() }
    }

    /// Returns the gateway. Use it only to call functions that do not wait.
    pub(crate) fn gateway(&self) -> &Gateway {
        &self.gateway
    }

    /// Does work on the node's runtime. `None` if the node has ended.
    pub(crate) async fn run<F>(&self, work: impl FnOnce(Gateway) -> F) -> Option<F::Output>
    where
        F: Future<Output: Send + 'static> + Send + 'static,
    {
        self.runtime.spawn(work(self.gateway.clone())).await.ok()
    }

    /// Carries out a request. With `deadline_ms` = 0, it waits for `request_timeout`. `None` if the
    /// node has ended.
    pub(crate) async fn handle(&self, principal: &str, deadline_ms: u32, op: Op) -> Option<Answer> {
        let request = Request { id: 0, deadline_ms, principal: principal.to_owned(), op };
        if matches!(request.op, Op::Query { .. } | Op::Evaluate { .. }) {
            return Some(self.for_reads.handle(request).await);
        }
        self.run(|gateway| async move { gateway.handle(request).await }).await
    }
}
