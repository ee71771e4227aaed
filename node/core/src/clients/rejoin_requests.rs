//! Passes a client's request to join anew to the starting node (`node/rejoin.rs`).

use pgraft_client::rpc::{Answer, Failure, FailureKind};
use tokio::sync::{mpsc, oneshot};

/// A client's request to join anew.
pub(crate) struct Request {
    /// How long the client waits; 0 uses the setting `request_timeout`.
    pub(crate) deadline_ms: u32,
    pub(crate) reply: oneshot::Sender<Answer>,
}

/// Passes the requests of clients to a node that waits for them.
#[derive(Clone)]
pub(crate) struct Requests(pub(crate) mpsc::Sender<Request>);

impl Requests {
    /// Lets the node join anew, and returns the answer for the client.
    pub(crate) async fn send(&self, deadline_ms: u32) -> Answer {
        let (reply, answer) = oneshot::channel();
        let answer = match self.0.try_send(Request { deadline_ms, reply }) {
            Ok(()) => answer.await.ok(),
            Err(_full_or_closed) => None,
        };
        answer.unwrap_or_else(|| {
            let failure =
                Failure::new(FailureKind::Busy, "the node is already joining, or has ended");
            Answer::Failed(failure.hint("See its status and its log."))
        })
    }
}
