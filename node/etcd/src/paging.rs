//! Reads ranges whose number of keys is known, without counting them again.

use pgraft_kv as kv;
use tonic::Status;

use crate::api::Api;
use crate::counts::revision_of;
use crate::kv_queries::query_kv;

/// Whether a request asks for the first pairs of a range, in the order of their keys.
pub(crate) fn is_plain(range: &kv::RangeRequest) -> bool {
    let filters = [
        range.min_mod_revision,
        range.max_mod_revision,
        range.min_create_revision,
        range.max_create_revision,
    ];
    !range.range_end.is_empty()
        && !range.count_only
        && filters == [0; 4]
        && range.sort_target == kv::SortTarget::Key
        && range.sort_order != kv::SortOrder::Descend
}

impl Api {
    /// Answers a request whose number of keys is known.
    pub(crate) async fn read_next_page(
        &self,
        user: &str,
        request: &kv::RangeRequest,
        stale: bool,
    ) -> Result<Option<kv::RangeReply>, Status> {
        let Some((revision, count)) = self.counts.find(request) else { return Ok(None) };
        let read = self.read_pages(user, request, count, stale).await?;
        Ok(read.filter(|read| revision_of(request, read.revision) == revision))
    }

    /// Reads a range that has `count` keys. `None` if it is not plain, or if the module refuses.
    pub(crate) async fn read_pages(
        &self,
        user: &str,
        request: &kv::RangeRequest,
        count: i64,
        mut stale: bool,
    ) -> Result<Option<kv::RangeReply>, Status> {
        if !is_plain(request) {
            return Ok(None);
        }
        let wanted = if request.limit > 0 { request.limit.min(count) } else { count };
        let mut reply = kv::RangeReply { count, more: wanted < count, ..Default::default() };
        let (mut next, mut revision) = (Some(request.key.clone()), request.revision);
        while let Some(key) = next {
            let (ranges, keys_only) = (vec![(key, request.range_end.clone())], request.keys_only);
            let limit = wanted - reply.kvs.len() as i64;
            let query = kv::Query::Page(kv::PageRequest { ranges, revision, limit, keys_only });
            let Ok(kv::Reply::Page(page)) = query_kv(&*self.node, user, &query, stale).await?
            else {
                return Ok(None);
            };
            if reply.revision == 0 {
                (reply.revision, revision) = (page.revision, revision_of(request, page.revision));
            }
            next = page.next.filter(|_| (page.kvs.len() as i64) < limit);
            reply.kvs.extend(page.kvs);
            stale = true;
        }
        Ok(Some(reply))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::lazy_node::{LazyNode, Log, api};

    #[tokio::test]
    async fn only_the_first_page_counts_unless_the_keys_have_changed() {
        let node = Arc::new(LazyNode::new(&Log::default()));
        let api = api(&node, Some(Arc::new(crate::AllowAll)));
        let put = |key: &str| node.append("kv", kv::Command::Put(kv::Put::new(key, "")).encode());
        (0..10).for_each(|number| drop(put(&format!("k{number}")).unwrap()));
        let page = async |key: &str, revision| {
            let all = kv::RangeRequest::prefix(b"k");
            let request = kv::RangeRequest { key: key.into(), limit: 4, revision, ..all };
            node.state().queries.clear();
            let reply = api.read("", request, false).await.unwrap();
            let is_range = |it: &Vec<u8>| matches!(kv::Query::decode(it), Ok(kv::Query::Range(_)));
            (reply.kvs.len(), reply.count, reply.more, node.state().queries.iter().any(is_range))
        };
        assert_eq!(page("k", 0).await, (4, 10, true, true));
        assert_eq!(page("k3\0", 0).await, (4, 6, true, false));
        put("kz").unwrap();
        assert_eq!(page("k7\0", 11).await, (2, 2, false, false));
        assert_eq!(page("k7\0", 0).await, (3, 3, false, true));
    }
}
