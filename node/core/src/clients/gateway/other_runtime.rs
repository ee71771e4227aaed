//! Requests from other threads. Reads run on the caller's thread, and end if the caller gives up.
//! All other requests run on the runtime of the node, because they must not be interrupted.

use std::future::Future;
use std::sync::{Arc, OnceLock};

use tokio::runtime::Handle;
use tokio::sync::{mpsc, oneshot};

use super::Gateway;
use crate::rpc::{Answer, Op, Request};

/// The gateway, for callers on another runtime. All clones must be used on the same one.
#[derive(Clone)]
pub(crate) struct RemoteGateway {
    gateway: Gateway,
    /// The same gateway with its own ReadIndex rounds, which run on the caller's thread.
    for_reads: Gateway,
    runtime: Handle,
    /// The queues to the node's thread and back. They are created at the first request.
    queues: Arc<OnceLock<(Queue, Queue)>>,
}

/// Functions that another thread calls.
type Queue = mpsc::UnboundedSender<Box<dyn FnOnce() + Send>>;

/// Creates a queue that passes its functions on in batches, because it is expensive to wake a
/// thread. The functions are collected on the runtime `from`, and called on `to`.
fn queue(from: &Handle, to: Handle) -> Queue {
    let (queue, mut waiting): (Queue, _) = mpsc::unbounded_channel();
    from.spawn(async move {
        let mut batch = Vec::new();
        while waiting.recv_many(&mut batch, usize::MAX).await > 0 {
            let batch = std::mem::take(&mut batch);
            to.spawn(async move { batch.into_iter().for_each(|function| function()) });
        }
    });
    queue
}

impl RemoteGateway {
    /// Creates a handle for other threads.
    ///
    /// # Panics
    /// Outside of the node's runtime.
    pub(crate) fn new(gateway: Gateway) -> RemoteGateway {
        let readers = gateway.readers.for_other_thread();
        let for_reads = Gateway { rounds: Arc::default(), readers, ..gateway.clone() };
        RemoteGateway { gateway, for_reads, runtime: Handle::current(), queues: Arc::default() }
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
        let (to_node, to_caller) = self.queues.get_or_init(|| {
            let caller = Handle::current();
            (queue(&caller, self.runtime.clone()), queue(&self.runtime, caller))
        });
        let (gateway, to_caller) = (self.gateway.clone(), to_caller.clone());
        let (reply, answer) = oneshot::channel();
        let begin = move || {
            tokio::spawn(async move {
                let answer = gateway.handle(request).await;
                let _node_ended = to_caller.send(Box::new(move || _ = reply.send(answer)));
            });
        };
        to_node.send(Box::new(begin)).ok()?;
        answer.await.ok()
    }
}
