//! Stores and loads pgraft's own JSON files with a checksum, which is called the *seal*.
//!
//! The last line has the CRC-32C of all bytes before its line feed, with a tab for each bit 1 and a
//! space for each bit 0. So the file is still JSON, and a server can return to an earlier release.
//! The files of those releases have no such line.

use std::path::Path;

use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::error::{Result, fatal, retryable};

/// A line feed, and one byte for each bit of the checksum.
pub(crate) const SEAL_BYTES: usize = 33;

pub(crate) fn seal(content: &[u8]) -> Vec<u8> {
    let sum = crc32c::crc32c(content);
    let bits = (0..32).rev().map(|bit| if sum >> bit & 1 == 1 { b'\t' } else { b' ' });
    content.iter().copied().chain([b'\n']).chain(bits).collect()
}

/// The content without its checksum; `None` if that is wrong. A file without a checksum passes.
pub(crate) fn unseal(bytes: &[u8]) -> Option<&[u8]> {
    match bytes.split_last_chunk::<SEAL_BYTES>() {
        Some((content, [b'\n', bits @ ..])) if bits.iter().all(|it| b" \t".contains(it)) => {
            (seal(content) == bytes).then_some(content)
        }
        _ => Some(bytes),
    }
}

/// Reads a file of JSON. If it is damaged, the error is fatal, and ends with `remedy`.
#[track_caller]
pub(crate) fn load<T: DeserializeOwned>(path: &Path, remedy: &str) -> Result<Option<T>> {
    let Some(bytes) = super::read(path)? else { return Ok(None) };
    let why = match unseal(&bytes).map(serde_json::from_slice) {
        Some(Ok(value)) => return Ok(Some(value)),
        Some(Err(error)) => error.to_string(),
        None => "its checksum is wrong".to_owned(),
    };
    fatal(format!("{} is damaged ({why}); {remedy}", path.display()))
}

/// Writes a file for [`load`], unless it has this content.
#[track_caller]
pub(crate) fn store(path: &Path, value: &impl Serialize) -> Result<()> {
    let json =
        serde_json::to_vec(value).or_else(|it| retryable(format!("{}: {it}", path.display())));
    super::update(path, &seal(&json?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_flipped_bit_and_no_cut_gives_another_value() {
        let folder = tempfile::tempdir().unwrap();
        let (path, value) = (folder.path().join("file"), ("16MB".to_owned(), 1234_u32));
        store(&path, &value).unwrap();
        let good = std::fs::read(&path).unwrap();
        assert_eq!(serde_json::from_slice::<(String, u32)>(&good).unwrap(), value);
        let flipped = (0..good.len() * 8).map(|bit| {
            let mut bytes = good.clone();
            bytes[bit / 8] ^= 1 << (bit % 8);
            bytes
        });
        for bytes in flipped.chain((0..=good.len()).map(|length| good[..length].to_vec())) {
            std::fs::write(&path, &bytes).unwrap();
            match load(&path, "remove it") {
                Ok(found) => assert_eq!(found.as_ref(), Some(&value), "{bytes:?}"),
                Err(why) => assert!(bytes != good && why.to_string().contains("/file is damaged")),
            }
        }
    }
}
