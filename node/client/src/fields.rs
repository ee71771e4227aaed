//! The fields of a frame. Nodes also use this encoding for their requests to each other.

/// Largest frame: the largest reply or event of a machine, and the other fields of the response.
pub const FRAME_BYTES_MAX: usize = (4 << 20) + (64 << 10);

/// Reason why a frame is invalid.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FrameError {
    /// The length is over the limit.
    #[error("frame of {0} bytes, at most {FRAME_BYTES_MAX} are allowed")]
    TooLarge(usize),
    /// The body cannot be decoded.
    #[error("frame is malformed: {0}")]
    Malformed(&'static str),
}

/// Writes fields in little-endian order.
pub struct Writer(Vec<u8>);

impl Writer {
    /// Starts a frame. Its first four bytes are reserved for the length.
    pub(crate) fn frame() -> Writer {
        Writer(vec![0; 4])
    }

    /// Starts a body without a length.
    pub fn body() -> Writer {
        Writer(Vec::new())
    }

    /// Appends a byte.
    pub fn u8(&mut self, value: u8) {
        self.0.push(value);
    }

    /// Appends four bytes.
    pub fn u32(&mut self, value: u32) {
        self.0.extend_from_slice(&value.to_le_bytes());
    }

    /// Appends eight bytes.
    pub fn u64(&mut self, value: u64) {
        self.0.extend_from_slice(&value.to_le_bytes());
    }

    /// Appends the length and the bytes.
    pub fn bytes(&mut self, value: &[u8]) {
        self.u32(u32::try_from(value.len()).expect("fields are far below 4 GiB"));
        self.0.extend_from_slice(value);
    }

    /// The fields that were written.
    pub fn into_body(self) -> Vec<u8> {
        self.0
    }

    pub(crate) fn finish(mut self) -> Vec<u8> {
        let length = u32::try_from(self.0.len() - 4).expect("frames are far below 4 GiB");
        self.0[..4].copy_from_slice(&length.to_le_bytes());
        self.0
    }
}

/// Reads fields in little-endian order. Checks every length before it is used.
pub struct Reader<'a>(pub &'a [u8]);

impl<'a> Reader<'a> {
    fn take(&mut self, count: usize) -> Result<&'a [u8], FrameError> {
        let (head, rest) =
            self.0.split_at_checked(count).ok_or(FrameError::Malformed("cut short"))?;
        self.0 = rest;
        Ok(head)
    }

    /// Reads a byte.
    pub fn u8(&mut self) -> Result<u8, FrameError> {
        Ok(self.take(1)?[0])
    }

    /// Reads four bytes.
    pub fn u32(&mut self) -> Result<u32, FrameError> {
        Ok(u32::from_le_bytes(self.take(4)?.try_into().expect("four bytes taken")))
    }

    /// Reads eight bytes.
    pub fn u64(&mut self) -> Result<u64, FrameError> {
        Ok(u64::from_le_bytes(self.take(8)?.try_into().expect("eight bytes taken")))
    }

    /// Reads a length, and that many bytes.
    pub fn bytes(&mut self) -> Result<&'a [u8], FrameError> {
        let length = self.u32()? as usize;
        self.take(length)
    }

    /// Reads a length, and that many bytes of UTF-8.
    pub fn string(&mut self) -> Result<String, FrameError> {
        let bytes = self.bytes()?;
        let text = std::str::from_utf8(bytes).map_err(|_| FrameError::Malformed("not UTF-8"))?;
        Ok(text.to_owned())
    }

    /// Checks that all bytes were read.
    pub fn end(&self) -> Result<(), FrameError> {
        if self.0.is_empty() { Ok(()) } else { Err(FrameError::Malformed("bytes left over")) }
    }
}
