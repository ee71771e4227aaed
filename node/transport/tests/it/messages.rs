//! Tests of messages between two nodes while the network fails. Time is simulated, so waiting takes
//! no real time.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use pgraft_replica::{Entry, EntryKind, Index, Message, MessageKind, NodeId, Term};
use pgraft_transport::{ConnectionRefusal, Local, NetworkEvent, Peer};
use tokio::time::{Instant, sleep};

use crate::memory::Memory;
use crate::node::{Node, append, heartbeat, id, incarnation, local, pair_in_memory, peer, until};

fn unreachable_events(events: &[NetworkEvent], node: NodeId) -> usize {
    let lost = |event: &&NetworkEvent| matches!(event, NetworkEvent::Unreachable(n) if *n == node);
    events.iter().filter(lost).count()
}

fn refusal(event: NetworkEvent) -> Option<(NodeId, ConnectionRefusal)> {
    match event {
        NetworkEvent::RefusedBy { peer, why } => Some((peer, why)),
        _ => None,
    }
}

/// Node 1 is connected to node 2, and has no waiting events.
async fn connected_pair() -> (Memory, Node<Memory>, Node<Memory>) {
    let (net, mut one, two) = pair_in_memory().await;
    one.connected(2).await;
    one.drain_events();
    (net, one, two)
}

fn with_entry(index: u64, bytes: usize) -> Message {
    let mut message = append(1, 2, index);
    let data = Bytes::from(vec![u8::try_from(index % 251).unwrap(); bytes]);
    let (index, term) = (Index(index), Term(1));
    message.entries = vec![Entry { index, term, kind: EntryKind::Normal, data }];
    message
}

#[tokio::test(start_paused = true)]
async fn messages_arrive_whole_and_in_order() {
    let (_net, one, mut two) = pair_in_memory().await;
    one.connected(2).await;
    let sizes = [0, 1, 1000, 100_000, 2 << 20];
    for (index, size) in (1..).zip(sizes) {
        one.transport.send(with_entry(index, size));
    }
    for (index, size) in (1..).zip(sizes) {
        assert_eq!(two.received().await, with_entry(index, size));
    }
    let status = &one.transport.status()[0];
    assert_eq!((status.sent_messages, status.queued_messages, status.dropped_messages), (5, 0, 0));
    assert_eq!(status.incarnation, Some(incarnation(2)));
    until("a ping", || one.transport.status()[0].round_trip.is_some()).await;
}

#[tokio::test(start_paused = true)]
async fn a_cut_connection_is_reported_once_and_made_again() {
    let (net, mut one, mut two) = connected_pair().await;
    net.cables(&two.address).iter().for_each(|cable| cable.cut());
    assert_eq!(one.unreachable().await, id(2));
    one.connected(2).await;
    sleep(Duration::from_secs(5)).await;
    assert_eq!(unreachable_events(&one.drain_events(), id(2)), 0);
    one.transport.send(append(1, 2, 9));
    assert_eq!(two.received().await.index, Index(9));
    assert!(one.transport.status()[0].connects >= 2);
}

#[tokio::test(start_paused = true)]
async fn a_peer_that_is_gone_is_known_within_one_reconnect() {
    let (net, mut one, two) = connected_pair().await;
    net.unplug(&two.address, true);
    net.cables(&two.address).iter().for_each(|cable| cable.cut());
    let since = Instant::now();
    assert_eq!(one.unreachable().await, id(2));
    assert!(since.elapsed() < Duration::from_millis(20), "reported after {:?}", since.elapsed());
    // Nothing was lost since the report, so there must be no second one.
    let attempts = net.attempts();
    sleep(Duration::from_secs(10)).await;
    assert_eq!(unreachable_events(&one.drain_events(), id(2)), 0);
    let attempts = net.attempts() - attempts;
    assert!((20..=60).contains(&attempts), "{attempts} attempts in 10 s");
    // The next message is lost, so there must be a new report.
    one.transport.send(append(1, 2, 1));
    assert_eq!(one.unreachable().await, id(2));
    assert_eq!(one.transport.status()[0].dropped_messages, 1);
    assert!(one.transport.status()[0].last_error.is_some());
    net.unplug(&two.address, false);
    one.connected(2).await;
}

#[tokio::test(start_paused = true)]
async fn a_silent_peer_is_noticed() {
    let (net, mut one, two) = connected_pair().await;
    net.cables(&two.address).iter().for_each(|cable| cable.freeze());
    let since = Instant::now();
    assert_eq!(one.unreachable().await, id(2));
    let silence = local(1).timing.silence;
    assert!(since.elapsed() <= silence * 5 / 4, "reported after {:?}", since.elapsed());
    one.connected(2).await;
}

/// Two megabytes at 100 KB/s take ten times as long as the timeout of a silent connection.
#[tokio::test(start_paused = true)]
async fn a_slow_connection_does_not_time_out() {
    let (net, mut one, mut two) = connected_pair().await;
    net.cables(&two.address).iter().for_each(|cable| cable.slow(100));
    let since = Instant::now();
    one.transport.send(with_entry(1, 2 << 20));
    assert_eq!(two.received().await, with_entry(1, 2 << 20));
    assert!(since.elapsed() >= local(1).timing.silence * 5, "only {:?}", since.elapsed());
    assert_eq!(unreachable_events(&one.drain_events(), id(2)), 0);
}

#[tokio::test(start_paused = true)]
async fn a_full_queue_drops_messages_and_reports_it_once() {
    let (net, mut one, mut two) = connected_pair().await;
    net.cables(&two.address).iter().for_each(|cable| cable.freeze());
    for index in 0..20_000 {
        one.transport.send(append(1, 2, index));
    }
    assert_eq!(one.unreachable().await, id(2));
    sleep(Duration::from_millis(100)).await;
    assert_eq!(unreachable_events(&one.drain_events(), id(2)), 0);
    let status = &one.transport.status()[0];
    assert!(status.dropped_messages > 0, "{status:?}");
    assert!(status.queued_messages <= 4096 && status.queued_bytes <= 8 << 20, "{status:?}");
    // The frozen connection times out. After that, a new connection must work.
    one.unreachable().await;
    one.connected(2).await;
    two.drain_events();
    one.transport.send(heartbeat(1, 2, 7));
    assert_eq!(two.received().await, heartbeat(1, 2, 7));
}

#[tokio::test(start_paused = true)]
async fn a_slow_driver_holds_back_and_bounds_memory() {
    let (_net, one, mut two) = pair_in_memory().await;
    one.connected(2).await;
    // The driver of `two` takes no events. Its queue holds 1024 events, and the other messages stay
    // in the queue of the sender.
    for _ in 0..100 {
        for index in 0..100 {
            one.transport.send(with_entry(index, 1000));
        }
        sleep(Duration::from_millis(1)).await;
    }
    let status = &one.transport.status()[0];
    assert!(status.queued_messages > 1000 && status.queued_messages <= 4096, "{status:?}");
    assert!(two.drain_events().len() <= 1024);
}

/// A flipped bit must close the connection, and must never produce a wrong message.
#[tokio::test(start_paused = true)]
async fn a_damaged_frame_closes_the_connection() {
    let (net, mut one, mut two) = pair_in_memory().await;
    one.connected(2).await;
    let mut received = 0;
    for round in 0..64_u64 {
        one.connected(2).await;
        two.drain_events();
        net.cables(&two.address).last().unwrap().flip(round * 13);
        one.transport.send(append(1, 2, round));
        one.unreachable().await;
        for event in two.drain_events() {
            if let NetworkEvent::Received(message) = event {
                assert_eq!(message, append(1, 2, round), "a forged message");
                received += 1;
            }
        }
    }
    // The flipped bit sometimes hits a ping instead of the message, but only rarely.
    assert!(received < 32, "{received} of 64 messages met no damage");
}

#[tokio::test(start_paused = true)]
async fn a_peer_that_restarts_is_found_again() {
    let (net, mut one, two) = connected_pair().await;
    two.transport.shutdown().await;
    assert_eq!(one.unreachable().await, id(2));
    let (address, peers) = (two.address.clone(), BTreeMap::from([(id(1), peer("one:1", 1))]));
    drop(two);
    let mut two = Node::start(&net, &address, local(2)).await;
    two.transport.set_peers(peers);
    one.connected(2).await;
    one.transport.send(append(1, 2, 3));
    assert_eq!(two.received().await.index, Index(3));
}

#[tokio::test(start_paused = true)]
async fn a_new_incarnation_is_refused_until_the_membership_lists_it() {
    let (net, mut one, two) = pair_in_memory().await;
    one.connected(2).await;
    two.transport.shutdown().await;
    one.unreachable().await;
    let address = two.address.clone();
    drop(two);
    let mut new_incarnation = local(2);
    new_incarnation.incarnation = 0xdead;
    let mut two = Node::start(&net, &address, new_incarnation).await;
    two.transport.set_peers(BTreeMap::from([(id(1), peer("one:1", 1))]));

    // Both directions must fail: node 1 refuses the new incarnation, and does not accept its
    // answer.
    assert_eq!(two.until(refusal).await, (id(1), ConnectionRefusal::Incarnation));
    let wrong = || {
        let status = &one.transport.status()[0];
        let why = status.last_error.as_deref().unwrap_or_default();
        !status.connected && why.contains("incarnation")
    };
    until("the old node sees a wrong incarnation", wrong).await;

    let Peer { address, .. } = peer(&address, 2);
    let member = Peer { address, incarnation: 0xdead, name: String::new() };
    one.transport.set_peers(BTreeMap::from([(id(2), member)]));
    one.connected(2).await;
    two.connected(1).await;
    one.transport.send(append(1, 2, 4));
    assert_eq!(two.received().await.index, Index(4));
}

#[tokio::test(start_paused = true)]
async fn learning_an_incarnation_keeps_the_connection() {
    let (_net, one, two) = pair_in_memory().await;
    let any = Peer { incarnation: 0, ..peer(&two.address, 2) };
    one.transport.set_peers(BTreeMap::from([(id(2), any)]));
    one.connected(2).await;
    let connects = one.transport.status()[0].connects;
    one.transport.set_peers(BTreeMap::from([(id(2), peer(&two.address, 2))]));
    sleep(Duration::from_secs(1)).await;
    let status = &one.transport.status()[0];
    assert_eq!((status.connected, status.connects), (true, connects));
}

#[tokio::test(start_paused = true)]
async fn a_removed_node_is_told_on_its_open_connection_and_later() {
    let (net, mut one, mut two) = pair_in_memory().await;
    one.connected(2).await;
    two.connected(1).await;
    one.transport.set_removed(BTreeSet::from([id(2)]));
    let since = Instant::now();
    assert_eq!(two.until(refusal).await, (id(1), ConnectionRefusal::Removed));
    assert!(since.elapsed() < Duration::from_millis(20), "reported after {:?}", since.elapsed());
    // Reported only once, although the node keeps trying to connect.
    sleep(Duration::from_secs(5)).await;
    assert!(!two.drain_events().into_iter().any(|event| refusal(event).is_some()));
    // A node that was down when it was removed learns this at its next start.
    two.transport.shutdown().await;
    let mut again = Node::start(&net, "two:again", local(2)).await;
    again.transport.set_peers(BTreeMap::from([(id(1), peer(&one.address, 1))]));
    assert_eq!(again.until(refusal).await, (id(1), ConnectionRefusal::Removed));
    one.drain_events();
}

#[tokio::test(start_paused = true)]
async fn an_unknown_node_is_accepted_once_it_is_a_member() {
    let net = Memory::default();
    let mut one = Node::start(&net, "one:1", local(1)).await;
    let mut two = Node::start(&net, "two:2", local(2)).await;
    two.transport.set_peers(BTreeMap::from([(id(1), peer("one:1", 1))]));
    two.transport.send(append(2, 1, 1));
    assert_eq!(two.until(refusal).await, (id(1), ConnectionRefusal::UnknownNode));
    let unknown_node = one.until(|event| match event {
        NetworkEvent::UnknownNode(who) => Some(who),
        _ => None,
    });
    assert_eq!(unknown_node.await, id(2));
    one.transport.set_peers(BTreeMap::from([(id(2), peer("two:2", 2))]));
    two.connected(1).await;
    two.transport.send(append(2, 1, 2));
    assert_eq!(one.received().await.index, Index(2));
}

#[tokio::test(start_paused = true)]
async fn a_moved_peer_is_redialled_and_a_former_one_disconnected() {
    let (net, one, two) = pair_in_memory().await;
    one.connected(2).await;
    two.transport.shutdown().await;
    let mut moved = Node::start(&net, "two:moved", local(2)).await;
    moved.transport.set_peers(BTreeMap::from([(id(1), peer("one:1", 1))]));
    one.transport.set_peers(BTreeMap::from([(id(2), peer("two:moved", 2))]));
    one.connected(2).await;
    one.transport.send(append(1, 2, 5));
    assert_eq!(moved.received().await.index, Index(5));
    one.transport.set_peers(BTreeMap::new());
    assert!(one.transport.status().is_empty());
    one.transport.send(append(1, 2, 6));
    until("the tasks of the former peer end", || one.transport.tasks() <= 3).await;
}

#[tokio::test(start_paused = true)]
async fn a_snapshot_message_without_data_is_not_sent_and_not_forgotten() {
    let (_net, mut one, _two) = connected_pair().await;
    one.transport.send(Message::new(MessageKind::Snapshot, id(1), id(2), Term(1)));
    assert_eq!(one.unreachable().await, id(2));
}

#[tokio::test(start_paused = true)]
async fn nothing_stays_behind_after_shutdown_or_drop() {
    let (_net, mut one, mut two) = pair_in_memory().await;
    one.connected(2).await;
    two.connected(1).await;
    assert!(one.transport.tasks() >= 5);
    one.transport.shutdown().await;
    assert_eq!(one.transport.tasks(), 0);

    // Dropping the last handle is enough. The event channel then closes, because it has no sender.
    let another = two.transport.clone();
    drop(two.transport);
    assert!(another.tasks() > 0);
    drop(another);
    while two.events.recv().await.is_some() {}
    drop(one.transport);
    while one.events.recv().await.is_some() {}
    let alive = tokio::runtime::Handle::current().metrics().num_alive_tasks();
    assert_eq!(alive, 0, "tasks are left");
}

/// All random numbers come from the seed, so two runs with the same seed connect at the same times.
#[test]
fn the_same_seed_dials_at_the_same_times() {
    let run = |seed: u64| {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_time()
            .start_paused(true)
            .build()
            .unwrap();
        runtime.block_on(async {
            let begin = Instant::now();
            let net = Memory::default();
            let node = Node::start(&net, "one:1", Local { seed, ..local(1) }).await;
            let nobody = |node| (id(node), peer("nobody:1", node));
            node.transport.set_peers(BTreeMap::from([nobody(2), nobody(3)]));
            sleep(Duration::from_secs(5)).await;
            node.transport.shutdown().await;
            let times = net.attempt_times();
            times.into_iter().map(|time| time - begin).collect::<Vec<_>>()
        })
    };
    let times = run(5);
    assert!(times.len() > 20, "{times:?}");
    assert_eq!(times, run(5));
    assert_ne!(times, run(6));
}
