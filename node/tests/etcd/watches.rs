//! The service `Watch` over gRPC: what clients can rely on.

use pgraft_etcd::proto::etcdserverpb::watch_client::WatchClient;
use pgraft_etcd::proto::etcdserverpb::watch_request::RequestUnion;
use pgraft_etcd::proto::etcdserverpb::{
    CompactionRequest, WatchCancelRequest, WatchCreateRequest, WatchProgressRequest, WatchRequest,
    WatchResponse,
};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;

use crate::service::{Service, put, run};

/// A stream of watches.
struct Watches {
    requests: mpsc::Sender<WatchRequest>,
    responses: Streaming<WatchResponse>,
}

impl Watches {
    async fn open(service: &Service, at: usize) -> Watches {
        let (requests, receiver) = mpsc::channel(16);
        let mut client = WatchClient::new(service.channel(at).await);
        let responses = client.watch(ReceiverStream::new(receiver)).await.unwrap().into_inner();
        Watches { requests, responses }
    }

    async fn ask(&self, request: RequestUnion) {
        self.requests.send(WatchRequest { request_union: Some(request) }).await.unwrap();
    }

    async fn create(&mut self, request: WatchCreateRequest) -> WatchResponse {
        self.ask(RequestUnion::CreateRequest(request)).await;
        let response = self.next().await;
        assert!(response.created, "{response:?}");
        response
    }

    async fn next(&mut self) -> WatchResponse {
        let next = tokio::time::timeout(crate::cluster::WAIT_TIMEOUT, self.responses.message());
        next.await.unwrap().unwrap().unwrap()
    }
}

fn all(prefix: &str, start_revision: i64) -> WatchCreateRequest {
    let (key, range_end) = pgraft_kv::prefix_range(prefix.as_bytes());
    WatchCreateRequest { key, range_end, start_revision, ..WatchCreateRequest::default() }
}

fn revisions(response: &WatchResponse) -> Vec<i64> {
    response.events.iter().map(|event| event.kv.as_ref().unwrap().mod_revision).collect()
}

#[test]
fn a_watch_sends_the_history_and_then_each_change_once() {
    let service = Service::start();
    run(async {
        let mut kv = service.kv(0).await;
        for value in 0..5 {
            kv.put(put("a", &value.to_string())).await.unwrap();
        }
        let mut watches = Watches::open(&service, 1).await;
        watches.create(WatchCreateRequest { prev_kv: true, ..all("a", 3) }).await;
        let (mut seen, mut values) = (Vec::new(), Vec::new());
        for value in 5..8 {
            kv.put(put("a", &value.to_string())).await.unwrap();
        }
        while seen.last() != Some(&9) {
            let response = watches.next().await;
            seen.extend(revisions(&response));
            values.extend(response.events.into_iter().map(|it| it.prev_kv.unwrap().value));
        }
        assert_eq!(seen, (3..=9).collect::<Vec<i64>>());
        let before: Vec<Vec<u8>> = (0..7).map(|value| value.to_string().into_bytes()).collect();
        assert_eq!(values, before);
    });
}

#[test]
fn progress_comes_after_all_changes_before_it() {
    let service = Service::start();
    run(async {
        let (mut kv, mut watches) = (service.kv(0).await, Watches::open(&service, 0).await);
        watches.create(all("a", 0)).await;
        let header = kv.put(put("a", "1")).await.unwrap().into_inner().header.unwrap();
        let other = kv.put(put("b", "1")).await.unwrap().into_inner().header.unwrap();
        let mut seen = Vec::new();
        loop {
            watches.ask(RequestUnion::ProgressRequest(WatchProgressRequest {})).await;
            let response = watches.next().await;
            seen.extend(revisions(&response));
            if response.watch_id == -1 && response.header.unwrap().revision >= other.revision {
                break;
            }
        }
        assert_eq!(seen, [header.revision]);
    });
}

#[test]
fn a_watch_below_the_compaction_ends_with_its_revision() {
    let service = Service::start();
    run(async {
        let mut kv = service.kv(0).await;
        for value in 0..5 {
            kv.put(put("a", &value.to_string())).await.unwrap();
        }
        kv.compact(CompactionRequest { revision: 4, physical: true }).await.unwrap();
        let mut watches = Watches::open(&service, 0).await;
        let id = watches.create(all("a", 2)).await.watch_id;
        let end = watches.next().await;
        assert_eq!((end.watch_id, end.canceled, end.compact_revision), (id, true, 4));
        watches.create(all("a", 4)).await;
        assert_eq!(revisions(&watches.next().await), [4, 5, 6]);
    });
}

#[test]
fn ids_filters_and_cancellation_work() {
    let service = Service::start();
    run(async {
        let (mut kv, mut watches) = (service.kv(0).await, Watches::open(&service, 0).await);
        let no_puts = WatchCreateRequest { filters: vec![0], watch_id: 7, ..all("a", 0) };
        assert_eq!(watches.create(no_puts.clone()).await.watch_id, 7);
        let twice = watches.create(no_puts).await;
        assert_eq!((twice.watch_id, twice.canceled), (-1, true));
        assert!(twice.cancel_reason.contains("duplicate watch ID"));
        let every = watches.create(all("a", 0)).await.watch_id;
        kv.put(put("a", "1")).await.unwrap();
        assert_eq!(watches.next().await.watch_id, every);
        watches.ask(RequestUnion::CancelRequest(WatchCancelRequest { watch_id: every })).await;
        let cancelled = watches.next().await;
        assert_eq!((cancelled.watch_id, cancelled.canceled), (every, true));
        kv.delete_range(pgraft_etcd::proto::etcdserverpb::DeleteRangeRequest {
            key: b"a".into(),
            ..Default::default()
        })
        .await
        .unwrap();
        let deleted = watches.next().await;
        assert_eq!((deleted.watch_id, deleted.events[0].r#type), (7, 1));
    });
}
