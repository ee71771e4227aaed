//! A node gets messages of a leader that has other entries than the node has committed.

use pgraft_replica::{
    DropReason, Entry, EntryKind, Index, Input, Message, MessageKind, SnapshotMeta, Stop, Term,
};

use crate::cluster::{Cluster, id};

/// Node 1 has committed the entries 1 to 3 in term 1.
fn committed() -> Cluster {
    let mut cluster = Cluster::with_leader(1, 3);
    for command in [b"a", b"b"] {
        cluster.propose(1, command);
        cluster.settle();
    }
    assert_eq!(cluster.view(1).committed, Index(3));
    cluster
}

/// Node 2 leads term 2, and has its first entry at the index 2.
fn append(commit: u64) -> Message {
    let mut message = Message::new(MessageKind::Append, id(2), id(1), Term(2));
    (message.index, message.log_term, message.commit) = (Index(1), Term(1), Index(commit));
    let data = bytes::Bytes::new();
    message.entries = vec![Entry { index: Index(2), term: Term(2), kind: EntryKind::Normal, data }];
    message
}

#[test]
fn another_committed_entry_stops_the_node() {
    let mut probe = append(3);
    (probe.index, probe.log_term, probe.entries) = (Index(2), Term(2), Vec::new());
    let mut snapshot = Message::new(MessageKind::Snapshot, id(2), id(1), Term(2));
    let conf = pgraft_replica::ConfState { voters: [1, 2, 3].map(id).into(), ..Default::default() };
    snapshot.snapshot = Some(SnapshotMeta { index: Index(2), term: Term(2), conf });
    for message in [append(2), probe, snapshot] {
        let mut cluster = committed();
        cluster.step(1, Input::Received(message));
        assert_eq!(cluster.node(1).stop, Some(Stop::OtherHistory { index: Index(2) }));
        assert!(cluster.net.is_empty(), "it acknowledges nothing: {:?}", cluster.net);
    }
}

/// The sender may be a former leader, so this is no proof of lost data.
#[test]
fn another_uncommitted_entry_is_not_acknowledged() {
    let mut cluster = committed();
    cluster.step(1, Input::Received(append(1)));
    cluster.run_waiting_work(1);
    assert_eq!(cluster.node(1).stop, None);
    assert_eq!(cluster.view(1).last_dropped, Some((id(2), DropReason::Conflict)));
    assert!(cluster.net.is_empty(), "{:?}", cluster.net);
}
