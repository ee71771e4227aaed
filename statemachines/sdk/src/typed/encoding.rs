//! The two formats in which clients send commands and queries.
//!
//! | first byte | format |
//! |---|---|
//! | `{` `[` `"` | JSON text in UTF-8 |
//! | `0x01` | compact: the other bytes are encoded with postcard |
//!
//! The reply has the same format as the request. A command or query that serde writes as a plain
//! number, `true`, `false` or `null` cannot be sent as JSON, because its first byte is not in the
//! table. Replies can be any JSON value.
//!
//! Do not use the serde attributes `untagged`, `tag` and `flatten` in commands, queries, replies
//! and rows: postcard cannot decode such types.

use std::fmt;

use serde::Serialize;
use serde::de::DeserializeOwned;

use super::survey::Survey;
use crate::Error;

/// Code of the rejection of a request that cannot be decoded. Your own codes start at 101.
pub const MALFORMED: u32 = 100;

/// First byte of the compact format.
const COMPACT: u8 = 0x01;

/// Encoding of a request or reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Encoding {
    /// Byte 0x01, then postcard.
    Compact,
    /// JSON text.
    Json,
}

/// The bytes cannot be decoded as the expected type. The same bytes cause the same error on every
/// replica.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Malformed {
    why: String,
}

impl fmt::Display for Malformed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "malformed: {}", self.why)
    }
}

impl std::error::Error for Malformed {}

impl From<Malformed> for Error {
    fn from(malformed: Malformed) -> Error {
        Error::new(MALFORMED, malformed.to_string())
    }
}

impl Encoding {
    /// Detects the format of a request.
    ///
    /// # Errors
    /// If the first byte belongs to neither format.
    pub fn of(payload: &[u8]) -> Result<Encoding, Malformed> {
        match payload.first() {
            Some(&COMPACT) => Ok(Encoding::Compact),
            Some(b'{' | b'[' | b'"') => Ok(Encoding::Json),
            first => {
                let what = match first {
                    Some(byte) => format!("begins with 0x{byte:02x}"),
                    None => "is empty".to_owned(),
                };
                let expected = "expected JSON (an object, array or string) or the compact format \
                                (first byte 0x01)";
                Err(Malformed { why: format!("{expected}, but the request {what}") })
            }
        }
    }

    /// Encodes a value.
    ///
    /// # Panics
    /// If the format does not support the type. Examples: NaN or a map whose keys are not text in
    /// JSON, or a sequence of unknown length in postcard.
    pub fn encode<T: Serialize + ?Sized>(self, value: &T) -> Vec<u8> {
        match self {
            Encoding::Compact => {
                postcard::to_extend(value, vec![COMPACT]).expect("postcard supports the type")
            }
            Encoding::Json => {
                assert!(
                    !Survey::of(value).has_odd_float,
                    "JSON has no NaN and no infinity; use None or a text for such a number"
                );
                serde_json::to_vec(value).expect("JSON supports the type")
            }
        }
    }

    /// Decodes a value.
    ///
    /// # Errors
    /// If the bytes are not a value of this type, or if bytes are left at the end.
    pub fn decode<T: DeserializeOwned>(self, bytes: &[u8]) -> Result<T, Malformed> {
        match self {
            Encoding::Compact => match bytes.split_first() {
                Some((&COMPACT, rest)) => from_postcard(rest),
                _ => Err(Malformed { why: "expected the compact format".to_owned() }),
            },
            Encoding::Json => {
                serde_json::from_slice(bytes).map_err(|why| Malformed { why: why.to_string() })
            }
        }
    }
}

/// The value as JSON, unless it would come back as another one.
pub(super) fn exact_json<T: Serialize + ?Sized>(value: &T) -> Option<Vec<u8>> {
    let survey = Survey::of(value);
    serde_json::to_vec(value).ok().filter(|_| !survey.has_odd_float && !survey.has_some_null)
}

/// Decodes postcard without the leading 0x01. Rows are stored in this format.
pub(super) fn from_postcard<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, Malformed> {
    match postcard::take_from_bytes(bytes) {
        Ok((value, [])) => Ok(value),
        Ok((_, rest)) => {
            let why = format!("{} unexpected bytes after the value", rest.len());
            Err(Malformed { why })
        }
        Err(why) => Err(Malformed { why: why.to_string() }),
    }
}
