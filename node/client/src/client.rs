//! A blocking connection to a node's Unix socket. `client/calls.rs` has the typed calls.

mod calls;

use std::net::Shutdown;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::Duration;

pub use crate::error::ClientError;
use crate::exchange;
use crate::rpc::{Answer, Op, Request};

/// A connection to a node. It handles one request at a time.
#[derive(Debug)]
pub struct Client {
    stream: UnixStream,
    deadline: Duration,
    last_id: u64,
    principal: String,
}

impl Client {
    /// Connects to the socket at `path`. `deadline` is the time limit for each request.
    ///
    /// # Errors
    /// When no node listens at `path`.
    pub fn connect(path: &Path, deadline: Duration) -> Result<Client, ClientError> {
        let failed = |source| ClientError::Connect { path: path.to_owned(), source };
        let stream = crate::socket::connect(path, deadline).map_err(failed)?;
        // The node reports a missed deadline itself, so the client waits one second longer than the
        // deadline.
        let wait = Some(deadline + Duration::from_secs(1));
        stream.set_read_timeout(wait).map_err(failed)?;
        stream.set_write_timeout(wait).map_err(failed)?;
        let principal = std::env::var("USER").unwrap_or_default();
        Ok(Client { stream, deadline, last_id: 0, principal })
    }

    /// Sends a request and waits for the answer. After an [`Answer::Chunk`], call
    /// [`Client::next_answer`] until it returns an answer that is not a chunk.
    ///
    /// # Errors
    /// When the node does not know the operation. Also when the connection broke or the answer is
    /// malformed; all later calls then fail, too.
    pub fn ask(&mut self, op: Op) -> Result<Answer, ClientError> {
        let deadline_ms = u32::try_from(self.deadline.as_millis()).unwrap_or(u32::MAX);
        self.last_id += 1;
        let principal = self.principal.clone();
        let request = Request { id: self.last_id, deadline_ms, principal, op };
        exchange::call_blocking(&self.stream, &request).inspect_err(|error| self.close_after(error))
    }

    /// Waits for the next answer to the last request.
    ///
    /// # Errors
    /// As [`Client::ask`].
    pub fn next_answer(&mut self) -> Result<Answer, ClientError> {
        exchange::next_blocking(&self.stream, self.last_id)
            .inspect_err(|error| self.close_after(error))
    }

    fn close_after(&self, error: &ClientError) {
        if !matches!(error, ClientError::Unsupported { .. }) {
            let _closed_already = self.stream.shutdown(Shutdown::Both);
        }
    }
}
