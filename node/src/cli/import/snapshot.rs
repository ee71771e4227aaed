//! Reads the keys, leases, users and roles in a snapshot of etcd.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;

use pgraft_etcd::proto::mvccpb::KeyValue;
use prost::Message;

use super::bolt::{self, Bolt, damaged};
use super::source::{Source, Summary};
use crate::Error;

/// Length of a revision: its number, `_`, and the number within it. A deletion has one more byte.
const REVISION_BYTES: usize = 17;

pub(super) struct Snapshot {
    name: String,
    bolt: Bolt,
    summary: Summary,
    /// The position and the length of the newest pair of each key.
    pairs: BTreeMap<Box<[u8]>, (u64, usize)>,
}

#[derive(Message)]
struct Lease {
    #[prost(int64, tag = "1")]
    id: i64,
    #[prost(int64, tag = "2")]
    ttl: i64,
}

fn decode<T: Message + Default>(bytes: &[u8]) -> io::Result<T> {
    T::decode(bytes).map_err(|error| damaged(&error.to_string()))
}

fn revision(bytes: &[u8]) -> io::Result<i64> {
    bytes.first_chunk().copied().map(i64::from_be_bytes).ok_or_else(|| damaged("a revision"))
}

impl Snapshot {
    /// `name` stands for the file in messages.
    pub(super) fn read(name: &str, file: io::Result<File>) -> Result<Snapshot, Error> {
        let read = file.and_then(|file| Snapshot::index(name, file));
        read.map_err(|error| Error::Other(format!("{name}: {error}")))
    }

    fn index(name: &str, file: File) -> io::Result<Snapshot> {
        let bolt = Bolt::open(file.try_clone()?)?;
        if !bolt::check_sum(&file)? {
            eprintln!("{name} has no checksum. Unless its etcd was stopped, it can lack changes.");
        }
        let (mut summary, mut pairs) =
            (Summary { revision: 1, ..Summary::default() }, BTreeMap::new());
        bolt.each("key", |entry| {
            summary.revision = revision(entry.key)?;
            let key = decode::<KeyValue>(entry.value)?.key.into_boxed_slice();
            match entry.key.len() {
                REVISION_BYTES => pairs.insert(key, (entry.at, entry.value.len())),
                _ => pairs.remove(&key),
            };
            Ok(())
        })?;
        // A compaction can have deleted the last change.
        bolt.each("meta", |entry| {
            if entry.key.ends_with(b"CompactRev") {
                summary.revision = summary.revision.max(revision(entry.value)?);
            }
            Ok(())
        })?;
        bolt.each("lease", |entry| {
            decode(entry.value).map(|Lease { id, ttl }| _ = summary.leases.insert(id, ttl))
        })?;
        bolt.each("authUsers", |entry| decode(entry.value).map(|it| summary.users.push(it)))?;
        bolt.each("authRoles", |entry| decode(entry.value).map(|it| summary.roles.push(it)))?;
        bolt.each("auth", |entry| {
            summary.is_auth_enabled |= entry.key == b"authEnabled" && entry.value == [1];
            Ok(())
        })?;
        Ok(Snapshot { name: name.to_owned(), bolt, summary, pairs })
    }
}

impl Source for Snapshot {
    fn summary(&self) -> &Summary {
        &self.summary
    }

    fn each_pair(&self, visit: &mut dyn FnMut(KeyValue) -> Result<(), Error>) -> Result<(), Error> {
        for (at, length) in self.pairs.values() {
            let pair = self.bolt.read(*at, *length).and_then(|bytes| decode(&bytes));
            visit(pair.map_err(|error| Error::Other(format!("{}: {error}", self.name)))?)?;
        }
        Ok(())
    }
}
