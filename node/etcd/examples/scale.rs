//! The client of `scripts/bench-etcd` for large data and many clients. Prints the seconds.
//!
//! `scale ADDRESS fill|page|watchers|leases COUNT [BYTES]`

use std::error::Error;

use pgraft_etcd::proto::etcdserverpb::kv_client::KvClient;
use pgraft_etcd::proto::etcdserverpb::lease_client::LeaseClient;
use pgraft_etcd::proto::etcdserverpb::watch_client::WatchClient;
use pgraft_etcd::proto::etcdserverpb::watch_request::RequestUnion;
use pgraft_etcd::proto::etcdserverpb::{
    LeaseGrantRequest, LeaseKeepAliveRequest, PutRequest, RangeRequest, RequestOp, TxnRequest,
    WatchCreateRequest, WatchRequest, request_op,
};
use tokio::task::JoinSet;
use tokio::time::Instant;
use tokio_stream::StreamExt;
use tonic::transport::Channel;

type Result<T = ()> = std::result::Result<T, Box<dyn Error + Send + Sync>>;

/// Connections over which the watchers and the leases are spread.
const CLIENTS: usize = 100;
const PAGE_KEYS: i64 = 1000;
/// How often each watched key is written, and each lease is renewed.
const ROUNDS: usize = 3;

fn main() -> Result {
    let words: Vec<String> = std::env::args().collect();
    let [_, address, operation, count, rest @ ..] = &words[..] else {
        return Err("usage: scale ADDRESS fill|page|watchers|leases COUNT [BYTES]".into());
    };
    let (count, bytes) = (count.parse()?, rest.first().map_or(Ok(0), |it| it.parse())?);
    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
        let mut channels = Vec::new();
        for _ in 0..CLIENTS {
            channels.push(Channel::from_shared(format!("http://{address}"))?.connect().await?);
        }
        let (began, mut tasks) = (Instant::now(), JoinSet::new());
        for (client, channel) in channels.into_iter().enumerate() {
            let own = count * client / CLIENTS..count * (client + 1) / CLIENTS;
            match &**operation {
                "fill" if client < 4 => {
                    tasks.spawn(fill(channel, count * client / 4..count * (client + 1) / 4, bytes))
                }
                "page" if client == 0 => tasks.spawn(page(channel, count)),
                "watchers" => tasks.spawn(watchers(channel, own)),
                "leases" => tasks.spawn(leases(channel, own.len())),
                _ => continue,
            };
        }
        tasks.join_all().await.into_iter().collect::<Result>()?;
        println!("{:.2}", began.elapsed().as_secs_f64());
        Ok(())
    })
}

fn put(number: usize, bytes: usize) -> PutRequest {
    let key = format!("/registry/things/{number:010}").into();
    PutRequest { key, value: vec![b'v'; bytes], ..PutRequest::default() }
}

async fn fill(channel: Channel, numbers: std::ops::Range<usize>, bytes: usize) -> Result {
    let mut kv = KvClient::new(channel);
    for part in Vec::from_iter(numbers).chunks(100) {
        let op = |it: &usize| RequestOp {
            request: Some(request_op::Request::RequestPut(put(*it, bytes))),
        };
        kv.txn(TxnRequest { success: part.iter().map(op).collect(), ..Default::default() }).await?;
    }
    Ok(())
}

/// Lists all keys as Kubernetes does.
async fn page(channel: Channel, count: usize) -> Result {
    let (mut kv, mut found) = (KvClient::new(channel), 0);
    let (key, range_end) = ("/registry/".into(), "/registry0".into());
    let mut request = RangeRequest { key, range_end, limit: PAGE_KEYS, ..Default::default() };
    loop {
        let page = kv.range(request.clone()).await?.into_inner();
        if page.count as usize != count - found {
            return Err(format!("{} keys remain after {found} of {count}", page.count).into());
        }
        found += page.kvs.len();
        let Some(last) = page.kvs.last().filter(|_| page.more) else { return Ok(()) };
        request.key = [&last.key[..], &[0]].concat();
        if request.revision == 0 {
            request.revision = page.header.map_or(0, |header| header.revision);
        }
    }
}

/// Watches each key, writes it, and waits for the event.
async fn watchers(channel: Channel, numbers: std::ops::Range<usize>) -> Result {
    let create = |number| WatchCreateRequest { key: put(number, 0).key, ..Default::default() };
    let requests = numbers.clone().map(move |it| WatchRequest {
        request_union: Some(RequestUnion::CreateRequest(create(it))),
    });
    let requests = tokio_stream::iter(requests).chain(tokio_stream::pending());
    let mut responses = WatchClient::new(channel.clone()).watch(requests).await?.into_inner();
    for _ in numbers.clone() {
        responses.message().await?.filter(|it| it.created).ok_or("no watcher")?;
    }
    let mut kv = KvClient::new(channel);
    for number in (0..ROUNDS).flat_map(|_| numbers.clone()) {
        kv.put(put(number, 100)).await?;
        responses.message().await?.filter(|it| it.events.len() == 1).ok_or("no event")?;
    }
    Ok(())
}

/// Creates leases, and renews them over one stream.
async fn leases(channel: Channel, count: usize) -> Result {
    let (mut leases, mut ids) = (LeaseClient::new(channel), Vec::new());
    for _ in 0..count {
        ids.push(leases.lease_grant(LeaseGrantRequest { id: 0, ttl: 600 }).await?.get_ref().id);
    }
    let requests = ids.repeat(ROUNDS).into_iter().map(|id| LeaseKeepAliveRequest { id });
    let requests = tokio_stream::iter(requests).chain(tokio_stream::pending());
    let mut responses = leases.lease_keep_alive(requests).await?.into_inner();
    for _ in 0..count * ROUNDS {
        responses.message().await?.filter(|it| it.ttl > 0).ok_or("a lease has ended")?;
    }
    Ok(())
}
