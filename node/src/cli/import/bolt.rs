//! Reads a file of bbolt, the database in which etcd keeps its data: trees, called buckets.

use std::fs::File;
use std::io::{self, Read, Seek};
use std::os::unix::fs::FileExt;

use sha2::{Digest, Sha256};

const MAGIC: u64 = 0xed0c_daed;
/// Sizes in bytes: the beginning of a page or of a bucket, and an entry in the table of a page.
const HEADER: usize = 16;
const BRANCH: u64 = 1;
const LEAF: u64 = 2;

pub(super) struct Bolt {
    file: File,
    page_bytes: u64,
    pages: u64,
    root: u64,
}

/// A key and its value, and the position of the value in the file.
pub(super) struct Entry<'a> {
    pub(super) key: &'a [u8],
    pub(super) value: &'a [u8],
    pub(super) at: u64,
}

pub(super) fn damaged(what: &str) -> io::Error {
    io::Error::other(format!("the file is damaged ({what}); save the snapshot again"))
}

fn slice(bytes: &[u8], at: usize, length: usize) -> io::Result<&[u8]> {
    bytes.get(at..at + length).ok_or_else(|| damaged("a page is too short"))
}

fn number(bytes: &[u8], at: usize, length: usize) -> io::Result<u64> {
    Ok(slice(bytes, at, length)?.iter().rev().fold(0, |sum, byte| sum << 8 | u64::from(*byte)))
}

/// Whether a file with this beginning is one of bbolt.
pub(super) fn begins(bytes: &[u8]) -> bool {
    number(bytes, HEADER, 4).is_ok_and(|magic| magic == MAGIC)
}

/// Compares the SHA-256 that `etcdctl snapshot save` appends. Returns whether there is one.
pub(super) fn check_sum(mut file: &File) -> io::Result<bool> {
    let length = file.metadata()?.len();
    if length % 512 != 32 {
        return Ok(false);
    }
    file.rewind()?;
    let (mut sum, mut content, mut part) =
        (Sha256::new(), file.take(length - 32), vec![0; 1 << 20]);
    while let read @ 1.. = content.read(&mut part)? {
        sum.update(&part[..read]);
    }
    file.read_exact_at(&mut part[..32], length - 32)?;
    if sum.finalize()[..] == part[..32] { Ok(true) } else { Err(damaged("wrong checksum")) }
}

impl Bolt {
    pub(super) fn open(file: File) -> io::Result<Bolt> {
        let mut bolt = Bolt { file, page_bytes: 0, pages: 0, root: 0 };
        let first = bolt.read(0, 80).ok().filter(|first| begins(first));
        let other = "this is no snapshot of etcd; one of pgraft is for `pgraft snapshot restore`";
        let first = first.ok_or_else(|| io::Error::other(other))?;
        bolt.page_bytes = number(&first, 24, 4)?;
        // The first two pages describe the last two transactions.
        let is_whole = |meta: &Vec<u8>| {
            let step = |sum: u64, byte: &u8| (sum ^ u64::from(*byte)).wrapping_mul(0x100_0000_01b3);
            number(meta, 72, 8).ok()
                == Some(meta[HEADER..72].iter().fold(0xcbf2_9ce4_8422_2325, step))
        };
        let second = bolt.read(bolt.page_bytes, 80).map_err(|_| damaged("it ends early"))?;
        let metas = [first, second].into_iter().filter(is_whole);
        let meta = metas.max_by_key(|meta| number(meta, 64, 8).ok());
        let meta = meta.ok_or_else(|| damaged("its first pages"))?;
        (bolt.root, bolt.pages) = (number(&meta, 32, 8)?, number(&meta, 56, 8)?);
        if bolt.file.metadata()?.len() < bolt.pages.saturating_mul(bolt.page_bytes) {
            return Err(damaged("it ends early"));
        }
        Ok(bolt)
    }

    pub(super) fn read(&self, at: u64, length: usize) -> io::Result<Vec<u8>> {
        let mut bytes = vec![0; length];
        self.file.read_exact_at(&mut bytes, at).map(|()| bytes)
    }

    /// Passes on the entries of a bucket, in the order of their keys. A missing bucket is empty.
    pub(super) fn each(
        &self,
        bucket: &str,
        mut visit: impl FnMut(Entry<'_>) -> io::Result<()>,
    ) -> io::Result<()> {
        let mut found = None;
        self.walk(self.root, &mut |entry| {
            if entry.key == bucket.as_bytes() {
                found = Some((entry.value.to_vec(), entry.at));
            }
            Ok(())
        })?;
        let Some((value, at)) = found else { return Ok(()) };
        match number(&value, 0, 8)? {
            // A small bucket contains its only page.
            0 => leaf(value.get(HEADER..).unwrap_or_default(), at + HEADER as u64, &mut visit),
            root => self.walk(root, &mut visit),
        }
    }

    fn walk(
        &self,
        root: u64,
        visit: &mut dyn FnMut(Entry<'_>) -> io::Result<()>,
    ) -> io::Result<()> {
        let (mut waiting, mut left) = (vec![root], self.pages);
        while let Some(id) = waiting.pop() {
            let at = id.min(self.pages) * self.page_bytes;
            let length = number(&self.read(at, HEADER)?, 12, 4)? + 1;
            left = left.checked_sub(length).ok_or_else(|| damaged("its pages form no tree"))?;
            let page = self.read(at, (length * self.page_bytes) as usize)?;
            if number(&page, 8, 2)? != BRANCH {
                leaf(&page, at, visit)?;
                continue;
            }
            for entry in (1..=number(&page, 10, 2)? as usize).rev() {
                waiting.push(number(&page, entry * HEADER + 8, 8)?);
            }
        }
        Ok(())
    }
}

fn leaf(
    page: &[u8],
    at: u64,
    visit: &mut dyn FnMut(Entry<'_>) -> io::Result<()>,
) -> io::Result<()> {
    if number(page, 8, 2)? != LEAF {
        return Err(damaged("a page of another kind"));
    }
    for entry in (1..=number(page, 10, 2)? as usize).map(|entry| entry * HEADER) {
        let field = |offset| number(page, entry + offset, 4).map(|it| it as usize);
        let key = slice(page, entry + field(4)?, field(8)?)?;
        let start = entry + field(4)? + key.len();
        visit(Entry { key, value: slice(page, start, field(12)?)?, at: at + start as u64 })?;
    }
    Ok(())
}
