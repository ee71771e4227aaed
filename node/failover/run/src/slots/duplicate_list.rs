//! Stores which of the operator's slots on this server are *duplicates* of the primary's slots.
//!
//! Nothing else tells a duplicate from a slot that the operator has created on a standby. A
//! forgotten duplicate keeps WAL for ever, and a slot that is wrongly taken for one is dropped. So
//! the list is stored in two files, and the first one with a right checksum counts.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use pgraft_run_types::control::FOLDER;
use pgraft_supervisor::slots;

use crate::error::Result;
use crate::files;

/// The first file is never the older one: it is written first, and releases up to 1.2.0 write only
/// that.
fn paths(data_dir: &Path) -> [PathBuf; 2] {
    ["slots", "slots.copy"].map(|name| data_dir.join(FOLDER).join(name))
}

/// What the two files say.
pub(crate) struct DuplicateList {
    /// A list with a wrong checksum names no slot, so none is dropped because of it.
    pub(crate) names: BTreeSet<String>,
    /// A list without a checksum is from release 1.1.0 or earlier, or has been cut short.
    has_checksum: bool,
    files_differ: bool,
}

impl DuplicateList {
    pub(crate) fn read(data_dir: &Path) -> Result<DuplicateList> {
        let [first, copy] = paths(data_dir).map(|path| files::read(&path));
        let (first, copy) = (first.map(Option::unwrap_or_default), copy.ok().flatten());
        let list = Self::parse(first.as_deref().unwrap_or_default(), &copy.unwrap_or_default());
        // An unreadable file is an error only if the other one cannot replace it.
        if list.has_checksum { Ok(list) } else { first.map(|_| list) }
    }

    pub(super) fn write(data_dir: &Path, names: BTreeSet<String>) -> Result<()> {
        let content = files::seal(Vec::from_iter(names).join("\n").as_bytes());
        paths(data_dir).iter().try_for_each(|path| files::update(path, &content))
    }

    fn parse(first: &[u8], copy: &[u8]) -> DuplicateList {
        let verified = [first, copy]
            .into_iter()
            .find_map(|bytes| files::unseal(bytes).filter(|content| content.len() < bytes.len()));
        let content = verified.or_else(|| files::unseal(first)).unwrap_or_default();
        let names = String::from_utf8_lossy(content).lines().map(str::to_owned).collect();
        DuplicateList { names, has_checksum: verified.is_some(), files_differ: first != copy }
    }

    /// The slots to create. Part of a name would give a slot that keeps WAL for no reader.
    pub(super) fn missing(&self, existing: &[String]) -> Vec<String> {
        if self.has_checksum { slots::missing(&self.names, existing) } else { Vec::new() }
    }

    /// Whether to write the same names again, so that both files have them with a checksum. A list
    /// without one must first prove that its names are whole.
    pub(super) fn needs_rewrite(&self, exists: impl Fn(&String) -> bool) -> bool {
        if self.has_checksum {
            self.files_differ
        } else {
            !self.names.is_empty() && self.names.iter().all(exists)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_cut_and_no_flipped_bit_in_one_file_changes_the_names() {
        let whole = files::seal(b"backup\nreader");
        assert!(!DuplicateList::parse(&whole, &whole).needs_rewrite(|_| true));
        let flipped = (0..whole.len() * 8).map(|bit| {
            let mut bytes = whole.clone();
            bytes[bit / 8] ^= 1 << (bit % 8);
            bytes
        });
        for bad in flipped.chain((0..whole.len()).map(|length| whole[..length].to_vec())) {
            for list in [DuplicateList::parse(&bad, &whole), DuplicateList::parse(&whole, &bad)] {
                assert_eq!(list.missing(&[]), ["backup", "reader"], "{bad:?}");
                assert!(list.needs_rewrite(|_| false), "{bad:?}");
            }
        }
    }

    #[test]
    fn an_outdated_copy_is_replaced() {
        let list = DuplicateList::parse(&files::seal(b""), &files::seal(b"dropped"));
        assert!(list.names.is_empty() && list.needs_rewrite(|_| true));
    }

    #[test]
    fn a_single_file_that_is_cut_short_creates_no_slot() {
        let whole = files::seal(b"backup\nreader");
        assert_eq!(DuplicateList::parse(&whole, b"").missing(&["backup".to_owned()]), ["reader"]);
        for length in 0..whole.len() {
            let created = DuplicateList::parse(&whole[..length], b"").missing(&[]);
            assert!(created.is_empty(), "{length} bytes create {created:?}");
        }
    }

    #[test]
    fn the_file_of_an_earlier_release_is_copied_if_its_names_are_whole() {
        let is_copied =
            |bytes: &[u8]| DuplicateList::parse(bytes, b"").needs_rewrite(|it| it == "reader");
        assert!(is_copied(b"reader") && is_copied(&files::seal(b"lost")));
        assert!(!is_copied(b"read") && !is_copied(b""));
    }
}
