//! `pgraft import`: copies the keys of an etcd cluster.

use clap::Args;
use pgraft_etcd::proto::etcdserverpb::RangeRequest as EtcdRange;
use pgraft_etcd::proto::etcdserverpb::kv_client::KvClient;
use pgraft_etcd::proto::mvccpb::KeyValue;
use pgraft_kv::{
    Command, KEY_BYTES_MAX, Op, Put, RangeRequest, Reply, Txn, VALUE_BYTES_MAX, prefix_range,
};
use tonic::transport::{Channel, Endpoint};

use super::show::text;
use super::{Connection, Error, kv};

/// Keys that are read from etcd at once.
const PAGE_KEYS: i64 = 100;
/// Largest response of etcd: a page of values with the largest size.
const RESPONSE_BYTES_MAX: usize = 256 << 20;
/// Size of the keys and values that are written at once, in bytes.
const BATCH_BYTES_MAX: usize = VALUE_BYTES_MAX;

#[derive(Debug, Args)]
pub(super) struct Arguments {
    /// Address of a member of the etcd cluster, for example http://10.0.0.1:2379.
    #[arg(long)]
    from: String,
}

pub(super) fn run(connection: &Connection, arguments: &Arguments) -> Result<(), Error> {
    // The client has no TLS, and would send plain text to such a URL.
    let scheme = arguments.from.split_once("://").map(|(scheme, _)| scheme);
    if scheme.is_some_and(|scheme| !scheme.eq_ignore_ascii_case("http")) {
        return Err(Error::Other(format!(
            "{}: pgraft import cannot encrypt; let etcd also listen at a URL with http://, on \
             127.0.0.1, and use that",
            arguments.from
        )));
    }
    check_empty(connection)?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.map_err(|error| Error::Other(error.to_string()))?;
    let (copied, skipped) = runtime.block_on(copy(connection, &arguments.from))?;
    println!("copied keys: {copied}");
    if skipped > 0 {
        println!(
            "left out keys with a lease: {skipped}. The holders of the leases write them again."
        );
    }
    Ok(())
}

/// Fails if the cluster has keys: they could be overwritten, or be mistaken for keys of etcd.
fn check_empty(connection: &Connection) -> Result<(), Error> {
    let all = RangeRequest { count_only: true, ..RangeRequest::prefix(b"") };
    match kv::read(connection, all, false)? {
        Reply::Range(range) if range.count == 0 => Ok(()),
        Reply::Range(range) => Err(Error::Other(format!(
            "the cluster has {} keys already; delete them, or import into a new cluster",
            range.count
        ))),
        other => Err(Error::Other(format!("unexpected reply {other:?}"))),
    }
}

/// Copies all keys at one revision. Returns the number of copied and of skipped keys.
async fn copy(connection: &Connection, from: &str) -> Result<(usize, usize), Error> {
    let url = if from.contains("://") { from.to_owned() } else { format!("http://{from}") };
    let endpoint = Endpoint::from_shared(url).map_err(|error| Error::Other(error.to_string()))?;
    let channel = endpoint.connect().await;
    let channel = channel.map_err(|error| Error::Other(format!("{from}: {error}")))?;
    let mut etcd = KvClient::new(channel).max_decoding_message_size(RESPONSE_BYTES_MAX);
    // All pairs are checked first, so that a key that is too long does not stop the import halfway.
    let revision = read(&mut etcd, from, 0, |pairs| pairs.iter().try_for_each(check_pair)).await?;
    let (mut copied, mut skipped) = (0, 0);
    let write_some = |pairs: Vec<KeyValue>| {
        let (pairs, leased): (Vec<_>, Vec<_>) = pairs.into_iter().partition(|pair| pair.lease == 0);
        copied += pairs.len();
        skipped += leased.len();
        write(connection, pairs.into_iter().map(|pair| Put::new(pair.key, pair.value)))
    };
    read(&mut etcd, from, revision, write_some).await?;
    Ok((copied, skipped))
}

/// Reads all keys at a revision, by default the current one, and passes them on in parts. Returns
/// the revision.
async fn read(
    etcd: &mut KvClient<Channel>,
    from: &str,
    revision: i64,
    mut pass_on: impl FnMut(Vec<KeyValue>) -> Result<(), Error>,
) -> Result<i64, Error> {
    let (key, range_end) = prefix_range(b"");
    let mut page = EtcdRange { key, range_end, revision, limit: PAGE_KEYS, ..EtcdRange::default() };
    loop {
        let response = etcd.range(page.clone()).await;
        let response =
            response.map_err(|status| Error::Other(format!("{from}: {}", status.message())))?;
        let response = response.into_inner();
        if page.revision == 0 {
            page.revision = response.header.map_or(0, |header| header.revision);
        }
        let last = response.kvs.last().map(|pair| pair.key.clone());
        pass_on(response.kvs)?;
        match last.filter(|_| response.more) {
            Some(last) => page.key = [&last[..], &[0]].concat(),
            None => return Ok(page.revision),
        }
    }
}

fn check_pair(pair: &KeyValue) -> Result<(), Error> {
    if pair.lease == 0 && pgraft_etcd::is_sql_key(&pair.key) {
        return Err(Error::Other(format!(
            "nothing was copied: the key \"{}\" would become a grant or a lock of SQL; delete it \
             in etcd",
            text(&pair.key)
        )));
    }
    let (key, value) = (pair.key.len(), pair.value.len());
    if pair.lease != 0 || (key <= KEY_BYTES_MAX && value <= VALUE_BYTES_MAX) {
        return Ok(());
    }
    Err(Error::Other(format!(
        "nothing was copied: the key \"{}\" has {key} bytes and its value {value}; at most \
         {KEY_BYTES_MAX} and {VALUE_BYTES_MAX} are allowed",
        text(&pair.key)
    )))
}

/// Writes pairs in as few transactions as possible.
fn write(connection: &Connection, puts: impl Iterator<Item = Put>) -> Result<(), Error> {
    let (mut batch, mut bytes) = (Vec::new(), 0);
    for put in puts {
        let size = put.key.len() + put.value.len();
        if !batch.is_empty() && bytes + size > BATCH_BYTES_MAX {
            send(connection, std::mem::take(&mut batch))?;
            bytes = 0;
        }
        bytes += size;
        batch.push(Op::Put(put));
    }
    if batch.is_empty() { Ok(()) } else { send(connection, batch) }
}

fn send(connection: &Connection, success: Vec<Op>) -> Result<(), Error> {
    let txn = Txn { success, ..Txn::default() };
    kv::change(connection, &Command::Txn(txn)).map(|_| ())
}
