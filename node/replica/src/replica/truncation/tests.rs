//! One test per truncation rule.

use bytes::Bytes;

use super::*;
use crate::replica::snapshots::Snapshots;
use crate::{Entry, EntryKind, NodeId, SnapshotMeta, Term};

/// A log of `count` entries with `bytes` bytes each.
fn log(count: u64, bytes: usize) -> LogView {
    let data = Bytes::from(vec![0; bytes]);
    let entry = |index| Entry {
        index: Index(index),
        term: Term(1),
        kind: EntryKind::Normal,
        data: data.clone(),
    };
    let mut log = LogView::new((Index::ZERO, Term(0)), Vec::new(), Vec::new(), Index::ZERO);
    log.append(&(1..=count).map(entry).collect::<Vec<Entry>>());
    log
}

fn truncated_to(
    log: &LogView,
    durable: Index,
    peers: &[PeerView],
    sending: Option<Index>,
) -> Option<Index> {
    target(&LogRetention::default(), log, durable, peers, sending)
}

fn peer(match_index: u64, active: bool) -> PeerView {
    PeerView {
        id: NodeId::new(2).expect("not 0"),
        match_index: Index(match_index),
        next_index: Index(match_index + 1),
        state: PeerState::Replicate,
        active,
        pending_snapshot: None,
    }
}

#[test]
fn truncation_never_passes_the_durable_state() {
    let log = log(7_000, 8 << 10);
    assert_eq!(truncated_to(&log, Index::ZERO, &[], None), None);
    assert_eq!(truncated_to(&log, Index(6_500), &[], None), Some(Index(1_500)));
    assert_eq!(truncated_to(&log, Index(5_100), &[], None), None, "too few entries to drop");
}

#[test]
fn small_entries_are_kept_by_bytes() {
    // 20,000 entries of 1 KiB are about 20 MiB, of which 16 MiB are kept.
    let log = log(20_000, 1 << 10);
    let target = truncated_to(&log, Index(20_000), &[], None).expect("4 MiB can be dropped");
    assert!((3_500..=3_616).contains(&target.0), "{target}");
}

#[test]
fn living_follower_holds_the_log_up_to_the_cap() {
    let log = log(7_000, 8 << 10);
    let durable = Index(7_000);
    assert_eq!(truncated_to(&log, durable, &[peer(6_000, true)], None), Some(Index(1_000)));
    assert_eq!(truncated_to(&log, durable, &[peer(1_000, true)], None), None);
    assert_eq!(truncated_to(&log, durable, &[peer(1_000, false)], None), Some(Index(2_000)));
    assert_eq!(truncated_to(&log, durable, &[], Some(Index(1_000))), None, "a snapshot is pinned");
}

#[test]
fn beyond_the_cap_no_follower_delays_truncation() {
    // The log has 80 MiB, 16 MiB more than allowed.
    let log = log(10_240, 8 << 10);
    let target = truncated_to(&log, Index(10_240), &[peer(100, true)], None).expect("over the cap");
    assert!((2_030..=2_048).contains(&target.0), "{target}");
}

#[test]
fn follower_that_receives_a_snapshot_needs_the_log_from_there() {
    let log = log(10_000, 4 << 10);
    let mut peer = peer(0, true);
    peer.state = PeerState::Snapshot;
    peer.pending_snapshot = Some(Index(9_000));
    let target = truncated_to(&log, Index(10_000), &[peer], None).expect("the log is truncated");
    assert_eq!(target, Index(4_000));
}

/// Without the log after the snapshot, the follower would need another one, again and again.
#[test]
fn log_after_a_snapshot_stays_beyond_the_cap() {
    // The log has 80 MiB, 16 MiB more than allowed.
    let log = log(10_240, 8 << 10);
    let (durable, snapshot) = (Index(10_240), Index(1_000));
    assert_eq!(truncated_to(&log, durable, &[], Some(snapshot)), Some(snapshot));
}

#[test]
fn log_after_a_snapshot_has_a_limit_too() {
    // 1200 MiB, of which 1 GiB is kept.
    let log = log(1_200, 1 << 20);
    assert_eq!(truncated_to(&log, Index(1_200), &[], Some(Index(100))), Some(Index(176)));
}

#[test]
fn follower_holds_the_log_until_it_has_caught_up_after_its_snapshot() {
    let to = NodeId::new(2).expect("not 0");
    let meta = SnapshotMeta { index: Index(1_000), ..SnapshotMeta::default() };
    let mut snapshots = Snapshots::default();
    assert!(snapshots.request(to, 0));
    snapshots.progressed(to, &meta, 0);
    assert_eq!(snapshots.oldest(&[]), Some(Index(1_000)));
    snapshots.ended(to, true, 0);
    let near = Index(2_000);
    for (match_index, needed) in [(0, 1_000), (1_000, 1_000), (1_500, 1_500)] {
        let peers = [peer(match_index, true)];
        snapshots.forget_caught_up(&peers, near);
        assert_eq!(snapshots.oldest(&peers), Some(Index(needed)));
    }
    assert_eq!(snapshots.oldest(&[peer(1_500, false)]), None, "the follower is inactive");
    snapshots.forget_caught_up(&[peer(2_000, true)], near);
    assert_eq!(snapshots.oldest(&[peer(1_500, true)]), None, "it had caught up");
}
