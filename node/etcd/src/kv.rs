//! The service `KV`.

use std::time::Duration;

use pgraft_kv as kv;
use tonic::{Code, Request, Response, Status};

use crate::access::Access;
use crate::api::{Api, Way, answer};
use crate::convert;
use crate::kv_queries::query_kv;
use crate::node::Refused;
use crate::paging;
use crate::proto::etcdserverpb::kv_server::Kv;
use crate::proto::etcdserverpb::{
    CompactionRequest, CompactionResponse, DeleteRangeRequest, DeleteRangeResponse, PutRequest,
    PutResponse, RangeRequest, RangeResponse, TxnRequest, TxnResponse, request_op,
};
use crate::sort::sort;
use crate::sql_keys::{join_ranges, split_range};
use crate::status::{TOO_MUCH, refused, unexpected};

/// Number of pairs in the first part of a large range.
const FIRST_PART_PAIRS: i64 = 1024;
/// Shortest and longest pause between two checks whether a compaction is finished.
const COMPACTION_PAUSE_MIN: Duration = Duration::from_millis(20);
const COMPACTION_PAUSE_MAX: Duration = Duration::from_secs(2);

#[tonic::async_trait]
impl Kv for Api {
    async fn range(
        &self,
        request: Request<RangeRequest>,
    ) -> Result<Response<RangeResponse>, Status> {
        let user = self.allow(&request, &Access::range(request.get_ref())).await?;
        let request = request.into_inner();
        let stale = request.serializable;
        let reply = self.read(&user, convert::range(request)?, stale).await?;
        let header = self.header(reply.revision);
        answer(RangeResponse { header, ..convert::range_response(reply) })
    }

    async fn put(&self, request: Request<PutRequest>) -> Result<Response<PutResponse>, Status> {
        let user = self.allow(&request, &Access::put(request.get_ref())).await?;
        self.options.check_size(request.get_ref())?;
        let command = kv::Command::Put(convert::put(request.into_inner()));
        match self.command(&user, &command).await? {
            kv::Reply::Put { revision, prev_kv } => {
                let header = self.header(revision);
                answer(PutResponse { header, ..convert::put_response(revision, prev_kv) })
            }
            other => Err(unexpected(&other)),
        }
    }

    async fn delete_range(
        &self,
        request: Request<DeleteRangeRequest>,
    ) -> Result<Response<DeleteRangeResponse>, Status> {
        let user = self.allow(&request, &Access::delete(request.get_ref())).await?;
        let command = kv::Command::DeleteRange(convert::delete(request.into_inner()));
        match self.carry_out(&user, &command, Way::Log).await? {
            kv::Reply::DeleteRange { revision, deleted, prev_kvs } => {
                let response = convert::delete_response(revision, deleted, prev_kvs);
                answer(DeleteRangeResponse { header: self.header(revision), ..response })
            }
            other => Err(unexpected(&other)),
        }
    }

    async fn txn(&self, request: Request<TxnRequest>) -> Result<Response<TxnResponse>, Status> {
        self.options.check_ops(request.get_ref())?;
        let reads = Reads::of(request.get_ref());
        let access = match (Access::txn(request.get_ref()), reads) {
            (Access::Keys(keys), Some(Reads { stale: true })) => Access::StaleKeys(keys),
            (access, _) => access,
        };
        let user = self.allow(&request, &access).await?;
        self.options.check_size(request.get_ref())?;
        let command = kv::Command::Txn(convert::txn(request.into_inner())?);
        let way = reads.map_or(Way::Log, |Reads { stale }| Way::Read { stale });
        match self.carry_out(&user, &command, way).await? {
            kv::Reply::Txn(reply) => {
                let header = self.header(reply.revision);
                answer(TxnResponse { header, ..convert::txn_response(reply) })
            }
            other => Err(unexpected(&other)),
        }
    }

    async fn compact(
        &self,
        request: Request<CompactionRequest>,
    ) -> Result<Response<CompactionResponse>, Status> {
        let user = self.allow(&request, &Access::Root).await?;
        let CompactionRequest { revision, physical } = request.into_inner();
        match self.command(&user, &kv::Command::Compact { revision }).await? {
            kv::Reply::Compact { revision } => {
                if physical {
                    self.wait_until_compacted().await?;
                }
                answer(CompactionResponse { header: self.header(revision) })
            }
            other => Err(unexpected(&other)),
        }
    }
}

/// A transaction that only reads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Reads {
    /// All its ranges are serializable.
    stale: bool,
}

impl Reads {
    /// `None` if the transaction can write.
    fn of(txn: &TxnRequest) -> Option<Reads> {
        let mut ranges = Vec::new();
        collect_ranges(txn, &mut ranges)?;
        let stale = !ranges.is_empty() && ranges.iter().all(|range| range.serializable);
        Some(Reads { stale })
    }
}

fn collect_ranges<'t>(txn: &'t TxnRequest, ranges: &mut Vec<&'t RangeRequest>) -> Option<()> {
    txn.success.iter().chain(&txn.failure).try_for_each(|op| match &op.request {
        Some(request_op::Request::RequestRange(range)) => {
            ranges.push(range);
            Some(())
        }
        Some(request_op::Request::RequestTxn(txn)) => collect_ranges(txn, ranges),
        _ => None,
    })
}

impl Api {
    /// Reads a range without the keys of SQL.
    pub(crate) async fn read(
        &self,
        user: &str,
        range: kv::RangeRequest,
        stale: bool,
    ) -> Result<kv::RangeReply, Status> {
        let Some(parts) = split_range(&range)? else {
            return self.read_stored(user, range, stale).await;
        };
        'again: loop {
            let first = self.read_stored(user, parts[0].clone(), stale).await?;
            let (now, is_current) = (first.revision, range.revision <= 0);
            let mut replies = vec![first];
            for part in &parts[1..] {
                let revision = if is_current { now } else { range.revision };
                let part = kv::RangeRequest { revision, ..part.clone() };
                match self.read_stored(user, part, true).await {
                    // The revision of the first part was compacted meanwhile.
                    Err(status) if is_current && status.code() == Code::OutOfRange => {
                        continue 'again;
                    }
                    reply => replies.push(reply?),
                }
            }
            return Ok(join_ranges(&range, now, replies));
        }
    }

    /// Reads a range, including the keys of SQL. If it does not fit into one reply of the state
    /// machine, it is read in parts, all at the same revision.
    pub(crate) async fn read_stored(
        &self,
        user: &str,
        request: kv::RangeRequest,
        stale: bool,
    ) -> Result<kv::RangeReply, Status> {
        if !paging::is_plain(&request) {
            return self.read_counting(user, request, stale).await;
        }
        let reply = match self.read_next_page(user, &request, stale).await? {
            Some(reply) => reply,
            None => self.read_counting(user, request.clone(), stale).await?,
        };
        self.counts.remember(&request, &reply);
        Ok(reply)
    }

    async fn read_counting(
        &self,
        user: &str,
        request: kv::RangeRequest,
        stale: bool,
    ) -> Result<kv::RangeReply, Status> {
        match self.try_read(user, request.clone(), stale).await? {
            Ok(reply) => return Ok(reply),
            Err(refusal) if TOO_MUCH.contains(&refusal.code) && !request.count_only => {}
            Err(refusal) => return Err(refused(refusal)),
        }
        let compacted = kv::Rejection::Compacted.code();
        loop {
            match self.read_in_parts(user, &request, stale).await? {
                Ok(reply) => return Ok(reply),
                // The current revision was compacted during the read. Start again at a newer one.
                Err(refusal) if refusal.code == compacted && request.revision <= 0 => {}
                Err(refusal) => return Err(refused(refusal)),
            }
        }
    }

    async fn try_read(
        &self,
        user: &str,
        request: kv::RangeRequest,
        stale: bool,
    ) -> Result<Result<kv::RangeReply, Refused>, Status> {
        match query_kv(&*self.node, user, &kv::Query::Range(request), stale).await? {
            Ok(kv::Reply::Range(reply)) => Ok(Ok(reply)),
            Ok(other) => Err(unexpected(&other)),
            Err(refusal) => Ok(Err(refusal)),
        }
    }

    async fn read_in_parts(
        &self,
        user: &str,
        request: &kv::RangeRequest,
        stale: bool,
    ) -> Result<Result<kv::RangeReply, Refused>, Status> {
        let count = kv::RangeRequest { count_only: true, ..request.clone() };
        let mut whole = self.try_read(user, count, stale).await?.map_err(refused)?;
        let revision = if request.revision > 0 { request.revision } else { whole.revision };
        let fixed = kv::RangeRequest { revision, ..request.clone() };
        if let Some(read) = self.read_pages(user, &fixed, whole.count, true).await? {
            return Ok(Ok(kv::RangeReply { revision: whole.revision, ..read }));
        }
        let by_key = request.sort_target == kv::SortTarget::Key
            && request.sort_order != kv::SortOrder::Descend;
        let wanted = usize::try_from(request.limit).ok().filter(|limit| *limit > 0);
        let mut parts = Parts::new(kv::RangeRequest {
            revision,
            sort_order: kv::SortOrder::None,
            sort_target: kv::SortTarget::Key,
            // Without values, the pairs could not be sorted by them.
            keys_only: request.keys_only && request.sort_target != kv::SortTarget::Value,
            ..request.clone()
        });
        let has_enough = |found: usize| by_key && wanted.is_some_and(|wanted| found > wanted);
        while parts.has_more && !has_enough(whole.kvs.len()) {
            match parts.next(self, user).await? {
                Ok(pairs) => whole.kvs.extend(pairs),
                Err(refusal) => return Ok(Err(refusal)),
            }
        }
        sort(&mut whole.kvs, request.sort_target, request.sort_order);
        if let Some(wanted) = wanted {
            whole.more = whole.kvs.len() > wanted;
            whole.kvs.truncate(wanted);
        }
        if request.keys_only {
            whole.kvs.iter_mut().for_each(|pair| pair.value.clear());
        }
        Ok(Ok(whole))
    }

    async fn wait_until_compacted(&self) -> Result<(), Status> {
        let mut pause = COMPACTION_PAUSE_MIN;
        loop {
            match self.query("", &kv::Query::Status, true).await? {
                kv::Reply::Status(status) if !status.compacting => return Ok(()),
                kv::Reply::Status(_) => tokio::time::sleep(pause).await,
                other => return Err(unexpected(&other)),
            }
            pause = (pause * 2).min(COMPACTION_PAUSE_MAX);
        }
    }
}

/// Reads a range in parts.
///
/// For each part, the state machine counts all keys up to the end of the range. So there must be
/// few parts: each one is twice as large as the one before, unless the state machine refuses it.
pub(crate) struct Parts {
    rest: kv::RangeRequest,
    pub(crate) has_more: bool,
}

impl Parts {
    /// The range must have a revision, and be sorted by key.
    pub(crate) fn new(range: kv::RangeRequest) -> Parts {
        Parts { rest: kv::RangeRequest { limit: FIRST_PART_PAIRS, ..range }, has_more: true }
    }

    /// Reads the next part.
    pub(crate) async fn next(
        &mut self,
        api: &Api,
        user: &str,
    ) -> Result<Result<Vec<kv::KeyValue>, Refused>, Status> {
        let mut was_refused = false;
        loop {
            match api.try_read(user, self.rest.clone(), true).await? {
                Ok(reply) => {
                    self.has_more = reply.more;
                    if let Some(last) = reply.kvs.last() {
                        self.rest.key = [&last.key[..], &[0]].concat();
                    }
                    if !was_refused {
                        self.rest.limit *= 2;
                    }
                    return Ok(Ok(reply.kvs));
                }
                Err(refusal) if TOO_MUCH.contains(&refusal.code) && self.rest.limit > 1 => {
                    self.rest.limit /= 2;
                    was_refused = true;
                }
                Err(refusal) => return Ok(Err(refusal)),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::access::AllowAll;
    use crate::lazy_node::{LazyNode, Log, api};
    use crate::proto::etcdserverpb::HashKvRequest;
    use crate::proto::etcdserverpb::maintenance_server::Maintenance;
    use crate::status::HOST_QUOTA;

    #[tokio::test]
    async fn the_parts_of_a_large_range_grow() {
        let node = Arc::new(LazyNode::new(&Log::default()));
        let api = api(&node, Some(Arc::new(AllowAll)));
        // 1024 + 2048 + 4096 keys, and one more.
        for number in 0..7169 {
            let put = kv::Put::new(format!("{number:04}"), "");
            node.append("kv", kv::Command::Put(put).encode()).unwrap();
        }
        let queries = || std::mem::take(&mut node.state().queries).len();
        queries();
        // Pages have no filters.
        let filtered = RangeRequest { min_mod_revision: 1, ..RangeRequest::default() };
        let all = RangeRequest { key: vec![1], range_end: vec![0], ..filtered };
        node.state().refusals = [Some(HOST_QUOTA)].into();
        let reply = api.range(Request::new(all.clone())).await.unwrap().into_inner();
        assert_eq!((reply.kvs.len(), reply.more), (7169, false));
        assert!(reply.kvs.is_sorted_by_key(|pair| pair.key.clone()));
        // The first one is refused, and the second one counts the keys.
        assert_eq!(queries(), 2 + 4);
        api.hash_kv(Request::new(HashKvRequest { revision: 0 })).await.unwrap();
        assert_eq!(queries(), 1 + 4);
        // The whole range, and then the first part, are refused.
        node.state().refusals = [Some(HOST_QUOTA), None, Some(HOST_QUOTA)].into();
        let reply = api.range(Request::new(all)).await.unwrap().into_inner();
        assert_eq!(reply.kvs.len(), 7169);
        // 512, 512, 1024, 2048 and the other keys.
        assert_eq!(queries(), 3 + 5);
    }

    #[tokio::test]
    async fn a_large_read_of_the_current_state_starts_again_after_a_compaction() {
        let node = Arc::new(LazyNode::new(&Log::default()));
        let api = api(&node, Some(Arc::new(AllowAll)));
        let put = PutRequest { key: b"a".to_vec(), ..PutRequest::default() };
        api.put(Request::new(put)).await.unwrap();
        // The whole reply is too large. The keys are counted, and then the first part is refused.
        let refusals = [Some(HOST_QUOTA), None, Some(kv::Rejection::Compacted.code())];
        let range = |revision| {
            node.state().refusals = refusals.into();
            let key = b"a".to_vec();
            api.range(Request::new(RangeRequest { key, revision, ..RangeRequest::default() }))
        };
        let reply = range(0).await.unwrap().into_inner();
        assert_eq!((reply.count, reply.kvs.len()), (1, 1));
        assert_eq!(range(2).await.unwrap_err().code(), Code::OutOfRange);
    }
}
