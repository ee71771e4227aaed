//! Sends a request and reads its answer. All clients use these functions.
//!
//! The stream decides how long to wait. After an error other than [`ClientError::Unsupported`], it
//! must be closed: a late answer would be taken for the answer to the next request.

use std::io::{self, Read, Write};
use std::pin::{Pin, pin};
use std::task::{Context, Poll, Waker};

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, ReadBuf};

use crate::ClientError;
use crate::rpc::{self, Answer, Failure, FailureKind, FrameError, Request, Response};

/// Sends a request and returns its first answer.
///
/// # Errors
/// When the connection breaks, the answer is malformed, or the node does not know the operation.
pub async fn call(
    stream: &mut (impl AsyncRead + AsyncWrite + Unpin),
    request: &Request,
) -> Result<Answer, ClientError> {
    let frame = request.encode();
    if frame.len() - 4 > rpc::FRAME_BYTES_MAX {
        // The node would close the connection, and the outcome would seem to be unknown.
        let message = FrameError::TooLarge(frame.len() - 4).to_string();
        return Ok(Answer::Failed(Failure::new(FailureKind::TooLarge, message)));
    }
    stream.write_all(&frame).await?;
    match (receive(stream).await?, request.op.version()) {
        // A node answers with the id 0 if it cannot decode the request.
        (Response { id: 0, answer: Answer::Failed(failure) }, needed @ 2..)
            if failure.kind == FailureKind::BadRequest =>
        {
            Err(ClientError::Unsupported { needed })
        }
        (response, _) => answer_to(request.id, response),
    }
}

/// Like [`call`], for a stream that blocks.
///
/// # Errors
/// As [`call`].
pub fn call_blocking(
    stream: impl Read + Write + Unpin,
    request: &Request,
) -> Result<Answer, ClientError> {
    finish(call(&mut Blocking(stream), request))
}

/// Reads the answer that follows an [`Answer::Chunk`] of the request `id`.
///
/// # Errors
/// As [`call`].
pub fn next_blocking(stream: impl Read + Unpin, id: u64) -> Result<Answer, ClientError> {
    answer_to(id, finish(receive(&mut Blocking(stream)))?)
}

async fn receive(stream: &mut (impl AsyncRead + Unpin)) -> Result<Response, ClientError> {
    let mut header = [0; 4];
    stream.read_exact(&mut header).await?;
    let mut body = vec![0; rpc::body_length(header)?];
    stream.read_exact(&mut body).await?;
    Ok(Response::decode(&body)?)
}

fn answer_to(id: u64, response: Response) -> Result<Answer, ClientError> {
    match response.id == id {
        true => Ok(response.answer),
        false => Err(FrameError::Malformed("answer to another request").into()),
    }
}

/// Runs a future that uses only a [`Blocking`] stream.
fn finish<T>(future: impl Future<Output = T>) -> T {
    match pin!(future).poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(result) => result,
        Poll::Pending => unreachable!("a blocking stream is always ready"),
    }
}

/// Gives a blocking stream the traits of an asynchronous one.
struct Blocking<S>(S);

fn uninterrupted<T>(mut attempt: impl FnMut() -> io::Result<T>) -> Poll<io::Result<T>> {
    loop {
        match attempt() {
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            result => return Poll::Ready(result),
        }
    }
}

impl<S: Read + Unpin> AsyncRead for Blocking<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let count = uninterrupted(|| self.0.read(buffer.initialize_unfilled()));
        count.map_ok(|count| buffer.advance(count))
    }
}

impl<S: Write + Unpin> AsyncWrite for Blocking<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        uninterrupted(|| self.0.write(bytes))
    }

    fn poll_flush(mut self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        uninterrupted(|| self.0.flush())
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.poll_flush(context)
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::net::UnixStream;

    use super::*;
    use crate::rpc::Op;

    /// The result of a call to a node that sends `bytes` and closes the connection.
    fn answered(op: Op, bytes: &[u8]) -> Result<Answer, ClientError> {
        let (client, mut node) = UnixStream::pair().unwrap();
        node.write_all(bytes).unwrap();
        node.shutdown(std::net::Shutdown::Write).unwrap();
        call_blocking(client, &Request { id: 5, deadline_ms: 0, principal: String::new(), op })
    }

    #[test]
    fn a_node_of_version_1_is_reported_as_too_old() {
        let failure =
            Failure::new(FailureKind::BadRequest, "frame is malformed: unknown operation");
        let refusal = Response { id: 0, answer: Answer::Failed(failure) }.encode();
        let error = answered(Op::Attach { server: 1 }, &refusal).unwrap_err();
        assert!(matches!(error, ClientError::Unsupported { needed: 2 }), "{error}");
        assert!(!error.is_outcome_unknown());
    }

    #[test]
    fn an_incomplete_or_foreign_answer_leaves_the_outcome_unknown() {
        let frame = Response { id: 5, answer: Answer::Done }.encode();
        assert_eq!(answered(Op::Transfer { to: 1 }, &frame).unwrap(), Answer::Done);
        let foreign = Response { id: 4, answer: Answer::Done }.encode();
        for bytes in (0..frame.len()).map(|cut| &frame[..cut]).chain([&foreign[..]]) {
            assert!(answered(Op::Transfer { to: 1 }, bytes).unwrap_err().is_outcome_unknown());
        }
    }

    #[test]
    fn a_request_that_is_too_large_is_not_sent() {
        let payload = vec![0; rpc::FRAME_BYTES_MAX];
        let answer = answered(Op::Command { machine: "kv".to_owned(), payload }, &[]).unwrap();
        assert!(matches!(answer, Answer::Failed(Failure { kind: FailureKind::TooLarge, .. })));
    }
}
