//! A blocking client for a node's Unix socket. The command line and tests use it.

use std::io::{self, Read, Write};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::clients::rpc::{self, Answer, Op, Request, Response};

/// A connection to a node. It handles one request at a time.
#[derive(Debug)]
pub struct Client {
    stream: UnixStream,
    deadline: Duration,
    next_id: u64,
    principal: String,
}

/// Reason why there is no answer.
#[derive(Debug, thiserror::Error)]
pub enum ClientError {
    /// The connection to the socket failed.
    #[error("connect to {path}: {source} (is the node running, and is this its socket?)")]
    Connect {
        /// Path of the socket.
        path: PathBuf,
        /// The error of the operating system.
        source: io::Error,
    },
    /// The connection broke. The command may have been carried out.
    #[error("the node closed the connection before it answered: {0}")]
    Broken(#[from] io::Error),
    /// The response is not valid.
    #[error(transparent)]
    Frame(#[from] rpc::FrameError),
}

impl Client {
    /// Connects to the socket at `path`. `deadline` is the time limit for each request.
    ///
    /// # Errors
    /// When no node listens at `path`.
    pub fn connect(path: &Path, deadline: Duration) -> Result<Client, ClientError> {
        let failed = |source| ClientError::Connect { path: path.to_owned(), source };
        let stream = UnixStream::connect(path).map_err(failed)?;
        // The node reports a missed deadline itself, so the client waits one second longer than the
        // deadline.
        stream.set_read_timeout(Some(deadline + Duration::from_secs(1))).map_err(failed)?;
        let principal = std::env::var("USER").unwrap_or_default();
        Ok(Client { stream, deadline, next_id: 1, principal })
    }

    /// Sends a request and waits for the answer. After an [`Answer::Chunk`], call
    /// [`Client::next_answer`] until it returns an answer that is not a chunk.
    ///
    /// # Errors
    /// When the connection broke or the answer is malformed. The client cannot be used afterwards.
    pub fn ask(&mut self, op: Op) -> Result<Answer, ClientError> {
        let deadline_ms = u32::try_from(self.deadline.as_millis()).unwrap_or(u32::MAX);
        let (id, principal) = (self.next_id, self.principal.clone());
        self.next_id += 1;
        self.stream.write_all(&Request { id, deadline_ms, principal, op }.encode())?;
        self.next_answer()
    }

    /// Waits for the next answer to the last request.
    ///
    /// # Errors
    /// As [`Client::ask`].
    pub fn next_answer(&mut self) -> Result<Answer, ClientError> {
        let mut header = [0; 4];
        self.stream.read_exact(&mut header)?;
        let mut body = vec![0; rpc::body_length(header)?];
        self.stream.read_exact(&mut body)?;
        let response = Response::decode(&body)?;
        if response.id != self.next_id - 1 {
            return Err(rpc::FrameError::Malformed("answer to another request").into());
        }
        Ok(response.answer)
    }
}
