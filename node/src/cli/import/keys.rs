//! Writes the keys and leases of etcd.

use std::collections::BTreeMap;

use pgraft_etcd::proto::mvccpb;
use pgraft_kv::{
    Command, Import, KEY_BYTES_MAX, KeyValue, Op, Put, RangeRequest, Rejection, Reply, TXN_OPS_MAX,
    Txn, VALUE_BYTES_MAX,
};

use super::progress::Progress;
use super::source::Source;
use crate::show::text;
use crate::{Connection, Error, kv};

/// Size of the pairs that are written at once, and what each counts besides its key and value.
const BATCH_BYTES_MAX: usize = 1 << 20;
const PAIR_BYTES: usize = 256;

/// What was written.
pub(super) struct Written {
    pub(super) keys: u64,
    /// `None` with a module `kv` that cannot import: the keys have new revisions, and those with a
    /// lease are left out.
    pub(super) leases: Option<usize>,
    pub(super) left_out: u64,
}

struct Writer<'a> {
    connection: &'a Connection,
    /// The leases that are not created yet. They are created late, because their time runs.
    leases: BTreeMap<i64, i64>,
    is_plain: bool,
    /// The first key of the range that `batch` replaces.
    start: Vec<u8>,
    batch: Vec<KeyValue>,
    bytes: usize,
}

/// Calls `prepare` when nothing speaks against the import, before the first key is written.
pub(super) fn write(
    connection: &Connection,
    source: &dyn Source,
    prepare: impl FnOnce() -> Result<(), Error>,
) -> Result<Written, Error> {
    let mut total = 0_u64;
    // All pairs are checked first, so that a key that is too long does not stop the import halfway.
    source.each_pair(&mut |pair| check(&pair).map(|()| total += 1))?;
    let is_plain = begin(connection, source.summary().revision)?;
    prepare()?;
    let leases = if is_plain { BTreeMap::new() } else { source.summary().leases.clone() };
    let mut written = Written { keys: 0, leases: (!is_plain).then_some(leases.len()), left_out: 0 };
    let mut writer =
        Writer { connection, leases, is_plain, start: vec![0], batch: Vec::new(), bytes: 0 };
    let mut progress = Progress::begin();
    source.each_pair(&mut |pair| {
        progress.show(format_args!("copied {} of {total} keys", written.keys));
        if pair.lease != 0 && (is_plain || !source.summary().leases.contains_key(&pair.lease)) {
            written.left_out += 1;
            return Ok(());
        }
        written.keys += 1;
        writer.add(pair)
    })?;
    writer.flush(vec![0])?;
    writer.leases.iter().try_for_each(|(id, ttl)| grant(connection, *id, *ttl))?;
    Ok(written)
}

fn check(pair: &mvccpb::KeyValue) -> Result<(), Error> {
    let (key, value) = (pair.key.len(), pair.value.len());
    let why = if pgraft_etcd::is_sql_key(&pair.key) {
        "would become a grant or a lock of SQL".to_owned()
    } else if key > KEY_BYTES_MAX || value > VALUE_BYTES_MAX {
        format!(
            "has {key} bytes and its value {value}, but at most {KEY_BYTES_MAX} and \
             {VALUE_BYTES_MAX} are allowed"
        )
    } else {
        return Ok(());
    };
    let key = text(&pair.key);
    Err(Error::Other(format!("nothing was copied: the key \"{key}\" {why}; delete it in etcd")))
}

fn send(connection: &Connection, import: &Import) -> Result<(), Error> {
    let (machine, payload) = (kv::MACHINE.to_owned(), import.encode());
    connection.ask_machine(pgraft_node::rpc::Op::Command { machine, payload }).map(drop)
}

/// Returns whether the module is too old for imports. Fails if clients have written keys: these
/// could be overwritten, or be mistaken for keys of etcd.
fn begin(connection: &Connection, revision: i64) -> Result<bool, Error> {
    let is_old = match send(connection, &Import::Begin { revision }) {
        Err(Error::Rejected { code, .. }) if code == Rejection::TABLE[0].0 => true,
        Err(error) if kv::is_refused(&error, Rejection::HasKeys) => false,
        begun => return begun.map(|()| false),
    };
    let all = RangeRequest { count_only: true, ..RangeRequest::prefix(b"") };
    match kv::read(connection, all, false)? {
        Reply::Range(range) if is_old && range.count == 0 => Ok(true),
        Reply::Range(range) => Err(Error::Other(format!(
            "the cluster has {} keys already; delete them, or import into a new cluster",
            range.count
        ))),
        other => Err(kv::unexpected(&other)),
    }
}

/// Creates a lease, or renews that of an earlier attempt.
fn grant(connection: &Connection, id: i64, ttl: i64) -> Result<(), Error> {
    match kv::change(connection, &Command::LeaseGrant { id, ttl }) {
        Err(error) if kv::is_refused(&error, Rejection::LeaseExists) => {
            match kv::change(connection, &Command::LeaseKeepAlive { id })? {
                Reply::LeaseKeepAlive { ttl: 0, .. } => {
                    kv::change(connection, &Command::LeaseGrant { id, ttl }).map(drop)
                }
                _ => Ok(()),
            }
        }
        granted => granted.map(drop),
    }
}

impl Writer<'_> {
    fn add(&mut self, pair: mvccpb::KeyValue) -> Result<(), Error> {
        let mvccpb::KeyValue { key, create_revision, mod_revision, version, value, lease } = pair;
        let bytes = key.len() + value.len() + PAIR_BYTES;
        let is_full = self.is_plain && self.batch.len() == TXN_OPS_MAX;
        if is_full || (self.bytes > 0 && self.bytes + bytes > BATCH_BYTES_MAX) {
            self.flush(key.clone())?;
        }
        self.bytes += bytes;
        self.batch.push(KeyValue { key, create_revision, mod_revision, version, lease, value });
        Ok(())
    }

    /// Writes the pairs before the key `end`.
    fn flush(&mut self, end: Vec<u8>) -> Result<(), Error> {
        let (pairs, key) =
            (std::mem::take(&mut self.batch), std::mem::replace(&mut self.start, end));
        self.bytes = 0;
        if self.is_plain {
            let success = pairs.into_iter().map(|it| Op::Put(Put::new(it.key, it.value))).collect();
            return kv::change(self.connection, &Command::Txn(Txn { success, ..Txn::default() }))
                .map(drop);
        }
        for (id, ttl) in pairs.iter().filter_map(|pair| self.leases.remove_entry(&pair.lease)) {
            grant(self.connection, id, ttl)?;
        }
        send(self.connection, &Import::Replace { key, range_end: self.start.clone(), pairs })
    }
}
