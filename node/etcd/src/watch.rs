//! The service `Watch`.
//!
//! One task serves all watchers of a stream. Each watcher stores the next revision that it needs.
//! The task sends the changes in the order of their revisions and waits while the client does not
//! read, so a slow client costs no memory. It looks only at the watchers that a change can concern.
//! docs/ETCD.md lists what clients can rely on.

mod watcher;

use std::collections::{BTreeMap, BTreeSet};
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tokio_stream::{Stream, StreamExt};
use tonic::{Code, Request, Response, Status, Streaming};

use crate::access::{Access, Caller, KeyRange};
use crate::api::Api;
use crate::interests::Inbox;
use crate::proto::etcdserverpb::watch_request::RequestUnion;
use crate::proto::etcdserverpb::watch_server::Watch;
use crate::proto::etcdserverpb::{WatchCreateRequest, WatchRequest, WatchResponse};
use crate::status::{NO_LEADER, no_leader, stopped};

use watcher::{Step, Watcher};

/// Responses that wait for the client. Each has at most about 1 MiB, or one revision.
const WAITING_RESPONSES_MAX: usize = 4;
/// Pause between two attempts to check a permission while there is no leader.
const LEADER_PAUSE: Duration = Duration::from_millis(200);
/// The id in responses that are not about one watcher.
const NO_WATCHER: i64 = -1;

/// The responses of a stream.
pub(crate) type Responses<T> = ReceiverStream<Result<T, Status>>;

#[tonic::async_trait]
impl Watch for Api {
    type WatchStream = Responses<WatchResponse>;

    async fn watch(
        &self,
        request: Request<Streaming<WatchRequest>>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        let (caller, needs_leader) = (Caller::of(&request), needs_leader(&request));
        Ok(Response::new(self.open_watch(caller, needs_leader, request.into_inner())))
    }
}

impl Api {
    /// Serves the watchers that `requests` creates. The responses go on when `requests` ends.
    pub(crate) fn open_watch(
        &self,
        caller: Caller,
        needs_leader: bool,
        requests: impl Stream<Item = Result<WatchRequest, Status>> + Send + 'static,
    ) -> Responses<WatchResponse> {
        let (responses, receiver) = mpsc::channel(WAITING_RESPONSES_MAX);
        let session = Session {
            api: self.clone(),
            caller,
            needs_leader,
            opened_ms: self.node.unix_ms(),
            responses: responses.clone(),
            watchers: BTreeMap::new(),
            inbox: Arc::default(),
            behind: BTreeSet::new(),
            next_id: 0,
            progress_wanted: false,
        };
        tokio::spawn(async move {
            if let Err(End::Failed(status)) = session.run(pin!(requests)).await {
                let _client_gone = responses.send(Err(status)).await;
            }
        });
        ReceiverStream::new(receiver)
    }
}

/// Reason why a stream ends.
enum End {
    /// The client has closed it.
    ClientGone,
    /// The client gets this status.
    Failed(Status),
}

impl From<Status> for End {
    fn from(status: Status) -> End {
        End::Failed(status)
    }
}

/// One stream.
struct Session {
    api: Api,
    caller: Caller,
    /// The stream must end when there is no leader.
    needs_leader: bool,
    /// When the client opened the stream, in Unix milliseconds.
    opened_ms: u64,
    responses: mpsc::Sender<Result<WatchResponse, Status>>,
    watchers: BTreeMap<i64, Watcher>,
    inbox: Arc<Inbox>,
    /// The watchers that may lack changes. The others lack only those that `inbox` announces.
    behind: BTreeSet<i64>,
    /// The id of the next watcher for which the client chooses none.
    next_id: i64,
    /// The client has asked for progress and has not got it yet.
    progress_wanted: bool,
}

impl Session {
    async fn run(
        mut self,
        mut requests: Pin<&mut impl Stream<Item = Result<WatchRequest, Status>>>,
    ) -> Result<(), End> {
        let mut news = self.api.changes.subscribe();
        let api = self.api.clone();
        let mut leader_lost = pin!(leader_lost(&api, self.needs_leader));
        let mut idle = tokio::time::interval(self.api.options.progress_interval);
        idle.reset();
        let responses = self.responses.clone();
        let mut revisions = self.api.guard.revisions();
        let (mut half_closed, mut has_ticked) = (false, false);
        let inbox = Arc::clone(&self.inbox);
        loop {
            news.borrow_and_update();
            let up_to = self.read_inbox();
            let is_behind = self.deliver(up_to).await?;
            if !is_behind {
                self.send_wanted_progress(up_to).await?;
            }
            if std::mem::take(&mut has_ticked) {
                self.send_idle_progress(up_to).await?;
            }
            tokio::select! {
                biased;
                () = responses.closed() => return Err(End::ClientGone),
                () = &mut leader_lost => return Err(no_leader().into()),
                request = requests.next(), if !half_closed => match request {
                    Some(Ok(request)) => self.on_request(request).await?,
                    Some(Err(_broken)) => return Err(End::ClientGone),
                    None => half_closed = true,
                },
                () = changed(&mut revisions) => self.cancel_forbidden().await?,
                _ = idle.tick() => has_ticked = true,
                () = std::future::ready(()), if is_behind => {}
                () = inbox.filled.notified() => {}
                new = news.changed(), if self.progress_wanted => new.map_err(|_| stopped())?,
            }
        }
    }

    /// Notes the watchers that have new changes. Returns the revision after these changes.
    fn read_inbox(&mut self) -> i64 {
        let (up_to, concerned) = self.api.changes.take_news(&self.inbox);
        for (id, revision) in concerned {
            if let Some(watcher) = self.watchers.get_mut(&id)
                && self.behind.insert(id)
            {
                watcher.next = watcher.next.max(revision);
            }
        }
        up_to
    }

    async fn send(&self, response: WatchResponse) -> Result<(), End> {
        self.responses.send(Ok(response)).await.map_err(|_| End::ClientGone)
    }

    async fn on_request(&mut self, request: WatchRequest) -> Result<(), End> {
        match request.request_union {
            Some(RequestUnion::CreateRequest(request)) => self.create(request).await,
            Some(RequestUnion::CancelRequest(request)) => {
                if self.watchers.remove(&request.watch_id).is_none() {
                    return Ok(());
                }
                let header = self.api.header(self.api.changes.next() - 1);
                let watch_id = request.watch_id;
                self.send(WatchResponse { header, watch_id, canceled: true, ..Default::default() })
                    .await
            }
            Some(RequestUnion::ProgressRequest(_)) => {
                self.progress_wanted = true;
                Ok(())
            }
            None => Ok(()),
        }
    }

    async fn create(&mut self, mut request: WatchCreateRequest) -> Result<(), End> {
        if request.key.is_empty() {
            request.key = vec![0];
        }
        let now = self.api.revision().await?;
        let (key, range_end) = (request.key.clone(), request.range_end.clone());
        // Each change is checked again before it is sent.
        let access = Access::StaleKeys(vec![KeyRange { key, range_end, write: false }]);
        while let Err(status) = self.api.guard.check(&self.caller, &access).await {
            if status.code() != Code::Unavailable {
                return self.refuse(now, go_error(&status)).await;
            }
            // End the whole stream: a client does not try again if only its watcher is refused.
            if self.needs_leader || status.message() != NO_LEADER {
                return Err(status.into());
            }
            tokio::select! {
                () = self.responses.closed() => return Err(End::ClientGone),
                () = tokio::time::sleep(LEADER_PAUSE) => {}
            }
        }
        if let Err(reason) = self.check(&request) {
            return self.refuse(now, reason.to_owned()).await;
        }
        let id = if request.watch_id == 0 { self.free_id() } else { request.watch_id };
        let header = self.api.header(now);
        let created = WatchResponse { header, watch_id: id, created: true, ..Default::default() };
        self.send(created).await?;
        let mut watcher = Watcher::new(id, request, now);
        if watcher.next < now
            && let Some(last) = watcher.check_start(&self.api).await?
        {
            return self.send(last).await;
        }
        watcher.subscribe(&self.api, &self.inbox);
        self.watchers.insert(id, watcher);
        self.behind.insert(id);
        Ok(())
    }

    /// Returns the reason if the watcher cannot be created.
    fn check(&self, request: &WatchCreateRequest) -> Result<(), &'static str> {
        let is_open = request.range_end == [0];
        if !request.range_end.is_empty() && !is_open && request.range_end <= request.key {
            return Err("mvcc: watcher range is empty");
        }
        if request.watch_id != 0 && self.watchers.contains_key(&request.watch_id) {
            return Err("mvcc: duplicate watch ID provided on the WatchStream");
        }
        if request.start_revision < 0 {
            return Err("etcdserver: mvcc: required revision has been compacted");
        }
        Ok(())
    }

    async fn refuse(&self, revision: i64, cancel_reason: String) -> Result<(), End> {
        self.send(WatchResponse {
            header: self.api.header(revision),
            watch_id: NO_WATCHER,
            created: true,
            canceled: true,
            cancel_reason,
            ..WatchResponse::default()
        })
        .await
    }

    fn free_id(&mut self) -> i64 {
        while self.watchers.contains_key(&self.next_id) {
            self.next_id += 1;
        }
        self.next_id += 1;
        self.next_id - 1
    }

    /// Sends each watcher its next changes. Returns whether one of them needs more.
    async fn deliver(&mut self, up_to: i64) -> Result<bool, End> {
        let mut cancelled = Vec::new();
        for id in std::mem::take(&mut self.behind) {
            let Some(watcher) = self.watchers.get_mut(&id).filter(|it| it.next < up_to) else {
                continue;
            };
            match watcher.step(&self.api).await? {
                Step::Changes(changes) if changes.is_empty() => {}
                Step::Changes(changes) => {
                    let last = forbidden(&self.api, &self.caller, self.opened_ms, watcher).await?;
                    if let Some(last) = last {
                        let sent = self.responses.send(Ok(last)).await;
                        sent.map_err(|_| End::ClientGone)?;
                        cancelled.push(watcher.id);
                        continue;
                    }
                    for response in watcher.responses(&self.api, &changes).await? {
                        let sent = self.responses.send(Ok(response)).await;
                        sent.map_err(|_| End::ClientGone)?;
                    }
                }
                Step::Compacted(response) => {
                    let sent = self.responses.send(Ok(response)).await;
                    sent.map_err(|_| End::ClientGone)?;
                    cancelled.push(watcher.id);
                }
            }
            if watcher.next < up_to {
                self.behind.insert(id);
            }
        }
        cancelled.iter().for_each(|id| drop(self.watchers.remove(id)));
        Ok(!self.behind.is_empty())
    }

    /// Cancels the watchers whose keys the client may not read any more.
    async fn cancel_forbidden(&mut self) -> Result<(), End> {
        let mut cancelled = Vec::new();
        for watcher in self.watchers.values() {
            let last = forbidden(&self.api, &self.caller, self.opened_ms, watcher).await?;
            if let Some(last) = last {
                self.send(last).await?;
                cancelled.push(watcher.id);
            }
        }
        cancelled.iter().for_each(|id| drop(self.watchers.remove(id)));
        Ok(())
    }

    /// Answers a request for progress: every change before `up_to` was sent. There is no answer
    /// while a watcher waits for a revision in the future.
    async fn send_wanted_progress(&mut self, up_to: i64) -> Result<(), End> {
        let is_early = || up_to == 0 || self.watchers.values().any(|watcher| watcher.next > up_to);
        if !self.progress_wanted || is_early() {
            return Ok(());
        }
        self.progress_wanted = false;
        let header = self.api.header(up_to - 1);
        self.send(WatchResponse { header, watch_id: NO_WATCHER, ..Default::default() }).await
    }

    /// Sends a progress notification to each watcher that asked for them and had no changes since
    /// the last call.
    async fn send_idle_progress(&mut self, up_to: i64) -> Result<(), End> {
        let header = self.api.header(up_to - 1);
        for watcher in self.watchers.values_mut() {
            let was_idle = std::mem::replace(&mut watcher.is_idle, true);
            let is_current = watcher.next <= up_to && !self.behind.contains(&watcher.id);
            if was_idle && watcher.wants_progress && is_current {
                let watch_id = watcher.id;
                let response = WatchResponse { header, watch_id, ..Default::default() };
                self.responses.send(Ok(response)).await.map_err(|_| End::ClientGone)?;
            }
        }
        Ok(())
    }
}

/// Whether the client wants an error when there is no leader.
pub(crate) fn needs_leader<T>(request: &Request<T>) -> bool {
    request.metadata().get("hasleader").is_some_and(|is| is == "true")
}

/// Waits until the leader is lost, or for ever if the client does not need one.
pub(crate) async fn leader_lost(api: &Api, needs_leader: bool) {
    if needs_leader { api.node.leader_lost().await } else { std::future::pending().await }
}

/// Waits until permissions have changed.
async fn changed(revisions: &mut Option<pgraft_watch::Receiver<(bool, u64)>>) {
    if let Some(revisions) = revisions
        && revisions.changed().await.is_ok()
    {
        return;
    }
    std::future::pending().await
}

/// The last response of a watcher, if the client may not read its keys any more.
async fn forbidden(
    api: &Api,
    caller: &Caller,
    opened_ms: u64,
    watcher: &Watcher,
) -> Result<Option<WatchResponse>, End> {
    match api.guard.check_again(caller, &watcher.access(), opened_ms).await {
        Ok(()) => Ok(None),
        Err(status) if status.code() == Code::Unavailable => Err(status.into()),
        Err(status) => Ok(Some(WatchResponse {
            header: api.header(api.changes.next() - 1),
            watch_id: watcher.id,
            canceled: true,
            cancel_reason: go_error(&status),
            ..WatchResponse::default()
        })),
    }
}

/// The text of an error in Go. Clients compare it.
fn go_error(status: &Status) -> String {
    format!("rpc error: code = {:?} desc = {}", status.code(), status.message())
}
