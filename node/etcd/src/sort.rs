//! Sorts the pairs of a range that was read in several parts.

use pgraft_kv as kv;

/// Sorts pairs that are ordered by key. Equal ones stay ordered by key.
pub(crate) fn sort(pairs: &mut [kv::KeyValue], target: kv::SortTarget, order: kv::SortOrder) {
    let descending = order == kv::SortOrder::Descend;
    pairs.sort_by(|one, other| {
        let order = match target {
            kv::SortTarget::Key => one.key.cmp(&other.key),
            kv::SortTarget::Version => one.version.cmp(&other.version),
            kv::SortTarget::Create => one.create_revision.cmp(&other.create_revision),
            kv::SortTarget::Mod => one.mod_revision.cmp(&other.mod_revision),
            kv::SortTarget::Value => one.value.cmp(&other.value),
        };
        if descending { order.reverse() } else { order }
    });
}
