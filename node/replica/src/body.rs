//! The body of a normal log entry: a batch of commands, and the time and random number that the
//! leader chose for them.
//!
//! Layout, little endian: version u8, time_ms u64, entropy u64, count u32, then for each
//! command its length u32 and its bytes. The empty entry that a new leader appends first has no
//! body.

use bytes::{Buf, BufMut, Bytes, BytesMut};

/// A decoded body.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Body {
    /// Unix time in milliseconds on the leader when it proposed the entry. Never earlier than the
    /// times that this leader has used or seen in the log before.
    pub time_ms: u64,
    /// Random number chosen by the leader. The seeds of the machines derive from it.
    pub entropy: u64,
    /// The commands, in order.
    pub commands: Vec<Bytes>,
}

const VERSION: u8 = 1;
/// The version of a body with a command whose first byte is this number. A program that knows only
/// version 1 would reject such a command while others apply it. At the body it stops instead.
const NEWER_VERSION: u8 = 2;

/// Why a body cannot be decoded.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BodyError {
    /// Written by a newer version of the program.
    #[error(
        "the log entry has format version {0}, but this program supports only versions 1 and 2; \
         upgrade this node"
    )]
    Version(u8),
    /// The data is cut short or too long.
    #[error("the log entry is malformed at byte {0}")]
    Malformed(usize),
}

impl Body {
    /// Encodes the body for the log.
    pub fn encode(&self) -> Bytes {
        let size: usize = self.commands.iter().map(|command| 4 + command.len()).sum();
        let mut out = BytesMut::with_capacity(21 + size);
        let is_newer = self.commands.iter().any(|command| command.first() == Some(&NEWER_VERSION));
        out.put_u8(if is_newer { NEWER_VERSION } else { VERSION });
        out.put_u64_le(self.time_ms);
        out.put_u64_le(self.entropy);
        out.put_u32_le(u32::try_from(self.commands.len()).expect("PACK_COMMANDS_MAX fits"));
        for command in &self.commands {
            out.put_u32_le(u32::try_from(command.len()).expect("COMMAND_BYTES_MAX fits"));
            out.put_slice(command);
        }
        out.freeze()
    }

    /// Decodes the bytes written by [`Body::encode`]. The commands share the memory of `data`.
    ///
    /// # Errors
    /// When the version is unknown or the lengths do not match the data.
    pub fn decode(mut data: Bytes) -> Result<Body, BodyError> {
        let total = data.len();
        let at = |data: &Bytes| BodyError::Malformed(total - data.len());
        if data.len() < 21 {
            return Err(at(&data));
        }
        let version = data.get_u8();
        if ![VERSION, NEWER_VERSION].contains(&version) {
            return Err(BodyError::Version(version));
        }
        let (time_ms, entropy, count) = (data.get_u64_le(), data.get_u64_le(), data.get_u32_le());
        let mut commands = Vec::new();
        for _ in 0..count {
            if data.len() < 4 {
                return Err(at(&data));
            }
            let length = data.get_u32_le() as usize;
            if data.len() < length {
                return Err(at(&data));
            }
            commands.push(data.split_to(length));
        }
        if data.is_empty() { Ok(Body { time_ms, entropy, commands }) } else { Err(at(&data)) }
    }
}

/// Reads only the time stamp of an encoded body; `None` if `data` is not a body.
pub(crate) fn time_ms(data: &[u8]) -> Option<u64> {
    let (version, rest) = data.split_first()?;
    let time = rest.first_chunk::<8>()?;
    [VERSION, NEWER_VERSION].contains(version).then(|| u64::from_le_bytes(*time))
}

#[cfg(test)]
mod tests;
