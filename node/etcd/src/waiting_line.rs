//! The keys behind locks and elections, as etcd and its clients use them.
//!
//! Each client that wants a lock writes a key with the name of the lock as prefix, and with its own
//! lease. The key with the lowest create revision has the lock. The others wait until the keys
//! before theirs are deleted.

use pgraft_kv as kv;
use tokio_stream::StreamExt;
use tonic::Status;

use crate::access::Caller;
use crate::api::Api;
use crate::proto::etcdserverpb::watch_create_request::FilterType;
use crate::proto::etcdserverpb::watch_request::RequestUnion;
use crate::proto::etcdserverpb::{WatchCreateRequest, WatchRequest};
use crate::status::unexpected;

/// Time to live of the lease that a caller without a lease gets, in seconds.
const LEASE_SECONDS: i64 = 60;

/// A key in the line.
#[derive(Clone, Debug)]
pub(crate) struct Place {
    /// All keys of the line begin with this.
    prefix: Vec<u8>,
    pub(crate) key: Vec<u8>,
    /// The create revision of the key.
    pub(crate) revision: i64,
    pub(crate) lease: i64,
    /// Whether this request wrote the key. Otherwise, an earlier request of the client did, and the
    /// client may have the lock already.
    is_new: bool,
}

impl Api {
    /// Writes a key at the end of the line, or finds the one that this lease has there already.
    pub(crate) async fn join_line(
        &self,
        user: &str,
        name: &[u8],
        lease: i64,
        value: Vec<u8>,
    ) -> Result<Place, Status> {
        let lease = if lease == 0 { self.new_lease(user).await? } else { lease };
        let prefix = [name, b"/"].concat();
        let key = [&prefix[..], format!("{lease:x}").as_bytes()].concat();
        let put = kv::Put { lease, ..kv::Put::new(key.clone(), value) };
        let txn = kv::Txn {
            compare: vec![is_created_at(&key, 0)],
            success: vec![kv::Op::Put(put)],
            failure: vec![kv::Op::Range(kv::RangeRequest::key(key.clone()))],
        };
        let (revision, is_new) = match self.command(user, &kv::Command::Txn(txn)).await? {
            kv::Reply::Txn(reply) => match reply.responses.first() {
                Some(kv::Reply::Put { revision, .. }) => (*revision, true),
                Some(kv::Reply::Range(found)) if !found.kvs.is_empty() => {
                    (found.kvs[0].create_revision, false)
                }
                _ => return Err(unexpected(&kv::Reply::Txn(reply))),
            },
            other => return Err(unexpected(&other)),
        };
        Ok(Place { prefix, key, revision, lease, is_new })
    }

    async fn new_lease(&self, user: &str) -> Result<i64, Status> {
        let grant = kv::Command::LeaseGrant { id: 0, ttl: LEASE_SECONDS };
        match self.command(user, &grant).await? {
            kv::Reply::LeaseGrant { id, .. } => Ok(id),
            other => Err(unexpected(&other)),
        }
    }

    /// Waits until this place is the first one. Returns the revision of the store at which the
    /// place was found to be the first.
    ///
    /// # Errors
    /// When the key was deleted, for example because its lease has ended.
    pub(crate) async fn wait_for_turn(
        &self,
        user: &str,
        caller: &Caller,
        place: &Place,
    ) -> Result<i64, Status> {
        loop {
            let line = kv::RangeRequest {
                max_create_revision: place.revision,
                keys_only: true,
                sort_order: kv::SortOrder::Descend,
                sort_target: kv::SortTarget::Create,
                limit: 2,
                ..kv::RangeRequest::prefix(&place.prefix)
            };
            let line = self.read(user, line, false).await?;
            match &line.kvs[..] {
                [own] if own.key == place.key => return Ok(line.revision),
                [own, before] if own.key == place.key => {
                    let gone = [&place.key, &before.key];
                    self.wait_until_deleted(caller, place, gone, line.revision + 1).await?;
                }
                _ => {
                    return Err(Status::failed_precondition(
                        "etcdserver: requested lease not found",
                    ));
                }
            }
        }
    }

    /// Waits until one of these keys of the line is deleted.
    async fn wait_until_deleted(
        &self,
        caller: &Caller,
        place: &Place,
        keys: [&Vec<u8>; 2],
        start_revision: i64,
    ) -> Result<(), Status> {
        let (key, range_end) = kv::prefix_range(&place.prefix);
        let filters = vec![FilterType::Noput as i32];
        let create =
            WatchCreateRequest { key, range_end, start_revision, filters, ..Default::default() };
        let request = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
        let mut responses =
            self.open_watch(caller.clone(), true, tokio_stream::iter([Ok(request)]));
        while let Some(response) = responses.next().await {
            let response = response?;
            if response.canceled {
                // The history was compacted, or the caller may not read the keys.
                let reason = response.cancel_reason;
                return if reason.is_empty() {
                    Ok(())
                } else {
                    Err(Status::permission_denied(reason))
                };
            }
            let mut deleted = response.events.iter().filter_map(|event| event.kv.as_ref());
            if deleted.any(|pair| keys.contains(&&pair.key)) {
                return Ok(());
            }
        }
        Err(Status::unavailable("etcdserver: server stopped"))
    }

    /// Deletes the key of a place, if it is still the same.
    pub(crate) async fn leave_line(
        &self,
        user: &str,
        key: &[u8],
        revision: i64,
    ) -> Result<i64, Status> {
        let txn = kv::Txn {
            compare: vec![is_created_at(key, revision)],
            success: vec![kv::Op::DeleteRange(kv::DeleteRange::key(key))],
            failure: Vec::new(),
        };
        match self.command(user, &kv::Command::Txn(txn)).await? {
            kv::Reply::Txn(reply) => Ok(reply.revision),
            other => Err(unexpected(&other)),
        }
    }

    /// Runs `wait` so that the key of the place is deleted if it fails, or if the client goes away
    /// meanwhile.
    pub(crate) async fn in_line<T: Send + 'static>(
        &self,
        user: String,
        place: Place,
        wait: impl Future<Output = Result<T, Status>> + Send + 'static,
    ) -> Result<T, Status> {
        let (sender, receiver) = tokio::sync::oneshot::channel();
        let api = self.clone();
        tokio::spawn(async move {
            let mut sender = sender;
            let result = tokio::select! {
                biased;
                result = wait => result,
                () = sender.closed() => Err(Status::cancelled("the client has gone")),
            };
            let leave = async || {
                if place.is_new {
                    let _expires_with_its_lease =
                        api.leave_line(&user, &place.key, place.revision).await;
                }
            };
            if result.is_err() {
                // Delete the key before answering: the client may then try again with the same
                // lease.
                leave().await;
                let _gone = sender.send(result);
            } else if sender.send(result).is_err() {
                leave().await;
            }
        });
        receiver.await.map_err(|_| Status::unavailable("etcdserver: server stopped"))?
    }
}

/// The condition that a key has this create revision; 0 means that it does not exist.
pub(crate) fn is_created_at(key: &[u8], revision: i64) -> kv::Compare {
    kv::Compare {
        key: key.to_vec(),
        range_end: Vec::new(),
        result: kv::CompareResult::Equal,
        target: kv::CompareTarget::Create(revision),
    }
}
