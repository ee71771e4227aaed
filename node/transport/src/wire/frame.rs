//! Frames: the units of data on a connection.
//!
//! Format: `len u32 | kind u8 | flags u8 | version u16 | crc32c u32 | body`, all little-endian.
//! `len` is the length of the body. The checksum covers the first eight bytes and the body.
//!
//! Not here: the formats of the bodies (`codec`, `handshake`, `rpc`, `snapshot`).

use std::io;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use tokio::io::{AsyncRead, AsyncReadExt};

use crate::limits::{BODY_BYTES_FIRST, FRAME_BYTES_MAX, READ_BYTES};

/// Size of a frame header.
pub const HEADER_BYTES: usize = 12;

/// The type of a frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FrameKind {
    /// First frame of a dialler. Contains its identity and the node that it wants to reach.
    Hello,
    /// The listener accepts the connection. Contains the identity of the listener.
    Welcome,
    /// The listener refuses the connection. Contains the reason. The connection ends.
    Refused,
    /// Tests the connection. Contains 8 bytes that the answer repeats.
    Ping,
    /// Answer to `Ping`. Without a body: the listener is alive but busy.
    Pong,
    /// After `Refused`: the dialler says whom it has called, and where its cluster is.
    Introduction,
    /// A Raft message.
    Message,
    /// A request to another node.
    Request,
    /// The answer to a `Request`.
    Response,
    /// Starts a snapshot. Contains the Raft message of kind `Snapshot`.
    SnapshotBegin,
    /// A chunk of a snapshot.
    SnapshotChunk,
    /// The end of a snapshot.
    SnapshotEnd,
    /// The sender aborts the snapshot.
    SnapshotAbort,
    /// The receiver reports the progress or the result of a snapshot.
    SnapshotAck,
    /// A node that is not a member yet asks for the genesis.
    Join,
    /// Answer to `Join`.
    JoinAnswer,
}

const KINDS: [(u8, FrameKind); 16] = [
    (1, FrameKind::Hello),
    (2, FrameKind::Welcome),
    (3, FrameKind::Refused),
    (4, FrameKind::Ping),
    (5, FrameKind::Pong),
    (6, FrameKind::Introduction),
    (16, FrameKind::Message),
    (32, FrameKind::Request),
    (33, FrameKind::Response),
    (48, FrameKind::SnapshotBegin),
    (49, FrameKind::SnapshotChunk),
    (50, FrameKind::SnapshotEnd),
    (51, FrameKind::SnapshotAbort),
    (52, FrameKind::SnapshotAck),
    (64, FrameKind::Join),
    (65, FrameKind::JoinAnswer),
];

impl FrameKind {
    /// The number of this kind in a frame header.
    pub fn code(self) -> u8 {
        KINDS.iter().find(|(_, kind)| *kind == self).expect("every kind is in the table").0
    }

    /// Returns `None` for an unknown number.
    pub fn from_code(code: u8) -> Option<FrameKind> {
        KINDS.iter().find(|(known, _)| *known == code).map(|(_, kind)| *kind)
    }
}

/// A received frame with a valid checksum.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Frame {
    /// The type of the frame.
    pub kind: FrameKind,
    /// The body. It does not share its memory with other frames.
    pub body: Bytes,
}

/// Why received bytes are not a valid frame. The connection cannot be used any more.
#[derive(Debug, thiserror::Error)]
pub enum FrameError {
    /// The frame is too long. No memory was allocated for it.
    #[error("frame of {len} bytes, at most {max} are allowed")]
    TooLong {
        /// Length of header and body.
        len: u64,
        /// The current limit. It is lower before the handshake.
        max: usize,
    },
    /// The frame kind is unknown.
    #[error("unknown frame kind {0}")]
    UnknownKind(u8),
    /// Flags are reserved and must be zero.
    #[error("unknown frame flags {0:#04x}")]
    UnknownFlags(u8),
    /// The frame does not have the negotiated protocol version.
    #[error("frame of protocol version {found}, agreed on {agreed}")]
    WrongVersion {
        /// Version in the frame.
        found: u16,
        /// Version negotiated in the handshake.
        agreed: u16,
    },
    /// The frame was damaged in transit.
    #[error("frame checksum is {found:#010x}, computed {computed:#010x}")]
    Checksum {
        /// Checksum in the frame.
        found: u32,
        /// Checksum computed from the received bytes.
        computed: u32,
    },
    /// The connection ended inside a frame.
    #[error("connection ended inside a frame")]
    Truncated,
    /// Reading from the socket failed.
    #[error("read from the connection")]
    Io(#[from] io::Error),
}

/// Begins a frame at the end of `out` and returns its start. Append the body next, then call
/// [`finish`].
pub fn begin(out: &mut Vec<u8>) -> usize {
    let start = out.len();
    out.extend_from_slice(&[0; HEADER_BYTES]);
    start
}

/// Writes the header of the frame that [`begin`] started at `start`.
///
/// # Panics
/// If the frame is longer than [`FRAME_BYTES_MAX`], because every receiver would refuse it. The
/// code that builds a body must check its size.
pub fn finish(out: &mut [u8], start: usize, kind: FrameKind, version: u16) {
    let header = header(kind, version, &[&out[start + HEADER_BYTES..]]);
    out[start..start + HEADER_BYTES].copy_from_slice(&header);
}

/// Appends a complete frame.
pub fn append(out: &mut Vec<u8>, kind: FrameKind, version: u16, body: &[u8]) {
    let start = begin(out);
    out.extend_from_slice(body);
    finish(out, start, kind, version);
}

/// Returns the header of a frame whose body is the concatenation of `parts`.
///
/// # Panics
/// As [`finish`].
pub fn header(kind: FrameKind, version: u16, parts: &[&[u8]]) -> [u8; HEADER_BYTES] {
    let len: usize = parts.iter().map(|part| part.len()).sum();
    assert!(len <= FRAME_BYTES_MAX - HEADER_BYTES, "frame body of {len} bytes");
    let mut header = [0; HEADER_BYTES];
    header[0..4].copy_from_slice(&u32::try_from(len).expect("limited above").to_le_bytes());
    header[4] = kind.code();
    header[6..8].copy_from_slice(&version.to_le_bytes());
    let head = crc32c::crc32c(&header[0..8]);
    let crc = parts.iter().fold(head, |crc, part| crc32c::crc32c_append(crc, part));
    header[8..12].copy_from_slice(&crc.to_le_bytes());
    header
}

/// The fields of a valid header.
#[derive(Clone, Copy, Debug)]
struct Header {
    kind: FrameKind,
    len: usize,
    crc_of_head: u32,
    crc: u32,
}

impl Header {
    /// Decodes a header, and checks everything that does not depend on the body.
    fn decode(mut bytes: &[u8], agreed: u16, max: usize) -> Result<Header, FrameError> {
        assert!(bytes.len() >= HEADER_BYTES, "{} bytes of a header", bytes.len());
        let crc_of_head = crc32c::crc32c(&bytes[0..8]);
        let len = bytes.get_u32_le();
        let total = u64::from(len) + HEADER_BYTES as u64;
        if total > max as u64 {
            return Err(FrameError::TooLong { len: total, max });
        }
        let code = bytes.get_u8();
        let kind = FrameKind::from_code(code).ok_or(FrameError::UnknownKind(code))?;
        let flags = bytes.get_u8();
        if flags != 0 {
            return Err(FrameError::UnknownFlags(flags));
        }
        let found = bytes.get_u16_le();
        if found != agreed {
            return Err(FrameError::WrongVersion { found, agreed });
        }
        let len = usize::try_from(len).expect("limited above");
        Ok(Header { kind, len, crc_of_head, crc: bytes.get_u32_le() })
    }

    fn check(&self, body: &[u8]) -> Result<(), FrameError> {
        let computed = crc32c::crc32c_append(self.crc_of_head, body);
        if computed == self.crc {
            Ok(())
        } else {
            Err(FrameError::Checksum { found: self.crc, computed })
        }
    }
}

/// Splits a byte stream into frames.
///
/// A small body is copied out of the read buffer, so that an entry kept in memory does not keep the
/// whole buffer allocated. A large body is received into its own buffer and is not copied.
#[derive(Debug)]
pub struct FrameReader<R> {
    source: R,
    buffer: BytesMut,
    /// Header and received part of a body that is too large for `buffer`.
    large: Option<(Header, BytesMut)>,
    agreed: u16,
    max: usize,
    received: u64,
}

impl<R: AsyncRead + Unpin> FrameReader<R> {
    /// Accepts frames of protocol version `agreed` with at most `max` bytes, including the header.
    pub fn new(source: R, agreed: u16, max: usize) -> FrameReader<R> {
        FrameReader { source, buffer: BytesMut::new(), large: None, agreed, max, received: 0 }
    }

    /// Sets the negotiated protocol version and the size limit for all following frames.
    pub fn agree(&mut self, version: u16, max: usize) {
        self.agreed = version;
        self.max = max;
    }

    /// Returns the next frame, or `None` if the connection ended between two frames. Cancel safe.
    ///
    /// # Errors
    /// Any [`FrameError`]. The reader must not be used after an error.
    pub async fn next(&mut self) -> Result<Option<Frame>, FrameError> {
        loop {
            if let Some(frame) = self.take_buffered()? {
                return Ok(Some(frame));
            }
            let read = match &mut self.large {
                Some((header, body)) => {
                    // Do not allocate more than has already arrived, because the length in the
                    // header may be false.
                    let wanted = header.len - body.len();
                    if body.len() == body.capacity() {
                        body.reserve(wanted.min(body.len().max(BODY_BYTES_FIRST)));
                    }
                    self.source.read_buf(&mut body.limit(wanted)).await?
                }
                None => {
                    self.buffer.reserve(READ_BYTES);
                    self.source.read_buf(&mut (&mut self.buffer).limit(READ_BYTES)).await?
                }
            };
            self.received += read as u64;
            if read == 0 {
                let between = self.large.is_none() && self.buffer.is_empty();
                return if between { Ok(None) } else { Err(FrameError::Truncated) };
            }
        }
    }

    /// Number of bytes received so far. It shows whether an incomplete frame makes progress.
    pub fn received(&self) -> u64 {
        self.received
    }

    /// Size of the allocated buffers. Tests check that it is bounded.
    pub fn capacity(&self) -> usize {
        self.buffer.capacity() + self.large.as_ref().map_or(0, |(_, body)| body.capacity())
    }

    /// Reads and discards data until the other side closes the connection. Closing earlier could
    /// reset the connection before the other side has read our last frame.
    pub async fn drain(&mut self) {
        self.large = None;
        let mut sink = [0; 4096];
        while matches!(self.source.read(&mut sink).await, Ok(read) if read > 0) {}
    }

    fn take_buffered(&mut self) -> Result<Option<Frame>, FrameError> {
        if let Some((header, body)) = &self.large {
            if body.len() < header.len {
                return Ok(None);
            }
            let (header, body) = self.large.take().expect("matched above");
            header.check(&body)?;
            return Ok(Some(Frame { kind: header.kind, body: body.freeze() }));
        }
        if self.buffer.len() < HEADER_BYTES {
            return Ok(None);
        }
        let header = Header::decode(&self.buffer, self.agreed, self.max)?;
        let total = HEADER_BYTES + header.len;
        if self.buffer.len() >= total {
            header.check(&self.buffer[HEADER_BYTES..total])?;
            let body = Bytes::copy_from_slice(&self.buffer[HEADER_BYTES..total]);
            self.buffer.advance(total);
            return Ok(Some(Frame { kind: header.kind, body }));
        }
        if total > READ_BYTES {
            let mut body = BytesMut::with_capacity(header.len.min(BODY_BYTES_FIRST));
            body.extend_from_slice(&self.buffer[HEADER_BYTES..]);
            self.buffer.clear();
            self.large = Some((header, body));
        }
        Ok(None)
    }
}

#[cfg(test)]
mod tests;
