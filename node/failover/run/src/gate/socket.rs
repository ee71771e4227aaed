//! A Unix socket between the gate (the replication proxy) and PostgreSQL, for the streams on which
//! commits wait.
//!
//! Linux reports free room each time the other side reads. Tokio's socket always listens for these
//! reports, so each message that the gate writes would wake the gate again, and take the core from
//! the reader. This socket listens for them only while it is full.

use std::io::{self, ErrorKind, Read};
use std::os::unix::net::UnixStream;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use socket2::SockRef;
use tokio::io::unix::AsyncFd;
use tokio::io::{AsyncRead, AsyncWrite, Interest, ReadBuf};

pub(super) struct Reader(AsyncFd<UnixStream>);

pub(super) struct Writer {
    socket: UnixStream,
    /// The registration for write readiness, which exists only while the socket is full.
    full: Option<AsyncFd<UnixStream>>,
}

pub(super) fn split(stream: tokio::net::UnixStream) -> io::Result<(Reader, Writer)> {
    let socket = stream.into_std()?;
    let reader = register(&socket, Interest::READABLE)?;
    Ok((Reader(reader), Writer { socket, full: None }))
}

#[expect(unsafe_code, reason = "tokio has no safe way to wait for only one direction")]
fn register(socket: &UnixStream, interest: Interest) -> io::Result<AsyncFd<UnixStream>> {
    let duplicate = socket.try_clone()?;
    // SAFETY: the result owns the new descriptor, which nothing closes or replaces.
    Ok(unsafe { AsyncFd::register_with_interest(duplicate, interest) }?)
}

impl AsyncRead for Reader {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        loop {
            let mut readiness = ready!(self.0.poll_read_ready(context))?;
            let room = buffer.initialize_unfilled();
            let Ok(length) = readiness.try_io(|it| it.get_ref().read(room)) else { continue };
            let length = length?;
            // After a short read, the socket is empty.
            if (1..room.len()).contains(&length) {
                readiness.clear_ready();
            }
            buffer.advance(length);
            return Poll::Ready(Ok(()));
        }
    }
}

impl AsyncWrite for Writer {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        loop {
            let sent = SockRef::from(&self.socket).send_with_flags(bytes, libc::MSG_NOSIGNAL);
            if !sent.as_ref().is_err_and(|error| error.kind() == ErrorKind::WouldBlock) {
                self.full = None;
                return Poll::Ready(sent);
            }
            let full = match self.full.take() {
                Some(full) => full,
                None => register(&self.socket, Interest::WRITABLE)?,
            };
            ready!(self.full.insert(full).poll_write_ready(context))?.clear_ready();
        }
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(self.socket.shutdown(std::net::Shutdown::Write))
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    #[tokio::test]
    async fn a_full_socket_waits_for_its_reader_and_notices_its_end() {
        let (near, far) = tokio::net::UnixStream::pair().unwrap();
        let (mut answers, mut writer) = split(near).unwrap();
        let (mut far_reader, mut far_writer) = split(far).unwrap();
        // The far side reads only half of these 4 MB, answers, and closes, so the write must fail.
        let sent = Vec::from_iter((0..=250).cycle().take(4 << 20));
        let read = async move {
            let mut received = vec![0; 2 << 20];
            far_reader.read_exact(&mut received).await.unwrap();
            far_writer.write_all(b"last").await.unwrap();
            received
        };
        let (written, received) = tokio::join!(writer.write_all(&sent), read);
        assert!(written.is_err() && sent.starts_with(&received));
        let mut last = Vec::new();
        let _can_be_reset = answers.read_to_end(&mut last).await;
        assert_eq!(last, b"last");
    }
}
