//! One test for each known problem of raft-rs 0.7 that the replica must avoid.

use std::collections::BTreeSet;

use bytes::Bytes;
use pgraft_replica::ConfChangeKind::{AddLearner, AddVoter, Remove};
use pgraft_replica::limits::{SNAPSHOT_PAUSE_MS_MAX, SNAPSHOT_STALL_MS, TICK_MS};
use pgraft_replica::{
    DropReason, Index, Input, Message, MessageKind, PeerState, Proposal, Refusal, Role, Stop, Term,
};

use crate::cluster::{Cluster, ELECTION_TICKS, RequestOutcome, id, is_candidacy, is_from};

fn involves_none_of(numbers: &'static [u64]) -> impl Fn(&Message) -> bool {
    move |message| !numbers.contains(&message.from.get()) && !numbers.contains(&message.to.get())
}

#[test]
fn leader_asked_to_remove_itself_hands_over_first() {
    let mut cluster = Cluster::with_leader(1, 3);
    let ticket = cluster.change(1, &[(Remove, 1)]);
    let refusal = cluster.assert_refused(ticket);
    assert!(
        matches!(&refusal, Refusal::Transfer(why) if why.contains("being transferred")),
        "{refusal:?}"
    );
    cluster.settle();
    let leader = cluster.leader().expect("there is a new leader");
    assert_ne!(leader, 1);
    cluster.commit_change(leader, &[(Remove, 1)]);
    cluster.run(10);
    assert_eq!(cluster.node(1).stop, Some(Stop::Removed), "it hears of the commit and stops");
    cluster.commit(leader, b"goes on");
}

/// A leader must also transfer leadership before it becomes a learner, even in a joint change.
#[test]
fn leader_asked_to_demote_itself_hands_over_first() {
    let mut cluster = Cluster::with_leader(1, 3);
    let ticket = cluster.change(1, &[(AddLearner, 1), (AddLearner, 4)]);
    assert!(matches!(cluster.assert_refused(ticket), Refusal::Transfer(_)));
    cluster.settle();
    assert_ne!(cluster.leader(), Some(1));
}

/// A node can become leader with its own removal already in the log. It must stop when it applies
/// the removal; otherwise raft-rs panics because it no longer finds the node's own progress.
#[test]
fn leader_that_inherits_its_own_removal_stops() {
    let mut cluster = Cluster::with_leader(2, 3);
    cluster.change(1, &[(Remove, 2)]);
    cluster.persist(1, usize::MAX);
    cluster.deliver(|_| true);
    cluster.persist(2, usize::MAX);
    cluster.persist(3, usize::MAX);
    cluster.net.clear();
    cluster.crash(1, 0, true);
    // Drop the vote requests of node 3, so that only node 2 can win.
    for _ in 0..3 * ELECTION_TICKS {
        cluster.tick(2);
        cluster.tick(3);
        cluster.persist(2, usize::MAX);
        cluster.persist(3, usize::MAX);
        cluster.deliver(|message| {
            let asks = is_candidacy(message) && is_from(message, 3);
            message.kind != MessageKind::Append && !asks
        });
        if cluster.view(2).role == Role::Leader {
            break;
        }
    }
    assert_eq!(cluster.view(2).role, Role::Leader);
    cluster.net.clear();
    for _ in 0..10 {
        cluster.tick(2);
        cluster.propose(2, b"more");
        cluster.persist(3, usize::MAX);
        cluster.deliver(|_| true);
    }
    cluster.persist(2, 1);
    cluster.settle();
    assert_eq!(cluster.node(2).stop, Some(Stop::Removed));
    cluster.start(1);
    cluster.run_where(4 * ELECTION_TICKS, &[1, 3], |_| true);
    let leader = cluster.await_leader(&[1, 3], &BTreeSet::new());
    cluster.commit(leader, b"goes on");
}

/// If a context were reused, late responses to the first read could confirm the second (etcd
/// #20418).
#[test]
fn read_contexts_are_never_used_twice() {
    let mut cluster = Cluster::with_leader(3, 3);
    let mut seen: BTreeSet<Bytes> = BTreeSet::new();
    for _ in 0..3 {
        cluster.read(1);
        // Long enough for several retries. Each retry must have a new context.
        for _ in 0..ELECTION_TICKS / 2 {
            cluster.tick(1);
            let contexts = cluster.net.iter().map(|message| message.context.clone());
            let fresh: BTreeSet<Bytes> = contexts.filter(|context| !context.is_empty()).collect();
            seen.extend(fresh);
            cluster.net.clear();
        }
        cluster.crash(1, 0, true);
        cluster.start(1);
        cluster.elect(1);
    }
    assert!(seen.len() >= 6, "expected retries, saw {} contexts", seen.len());
    assert!(seen.iter().all(|context| context.len() == 16));
}

/// Delayed heartbeat responses must not confirm a later read on a leader that has been replaced.
#[test]
fn delayed_answers_do_not_confirm_a_later_read() {
    let mut cluster = Cluster::with_leader(4, 3);
    let first = cluster.read(1);
    cluster.deliver(|message| message.kind == MessageKind::Heartbeat);
    let delayed = std::mem::take(&mut cluster.net);
    assert_eq!(delayed.len(), 2, "both followers answered");
    let cut = BTreeSet::from([1]);
    let leader = cluster.await_leader(&[2, 3], &cut);
    let ticket = cluster.propose(leader, b"newer");
    cluster.settle_where(involves_none_of(&[1]));
    cluster.assert_applied(ticket);
    let later = cluster.read(1);
    cluster.net.clear();
    for message in delayed {
        cluster.arrive(message);
    }
    assert!(matches!(cluster.outcome_of(first), Some(RequestOutcome::Read(_))), "it began before");
    assert_eq!(cluster.outcome_of(later), None, "a stale read");
    cluster.run_where(2 * ELECTION_TICKS, &[1], |_| false);
    assert!(matches!(cluster.assert_refused(later), Refusal::NotLeader(_) | Refusal::NoQuorum));
}

#[test]
fn read_before_the_first_commit_of_a_term_waits() {
    let mut cluster = Cluster::new(5, 3);
    while cluster.view(1).role != Role::Leader {
        cluster.tick(1);
        cluster.settle_where(|message| message.kind != MessageKind::Append);
    }
    let ticket = cluster.read(1);
    cluster.settle_where(|message| message.kind != MessageKind::Append);
    assert_eq!(cluster.outcome_of(ticket), None, "it does not know what is committed");
    cluster.run(10);
    assert!(matches!(cluster.outcome_of(ticket), Some(RequestOutcome::Read(Index(1)))));
}

#[test]
fn reads_are_refused_at_step_down() {
    let mut cluster = Cluster::with_leader(6, 3);
    let tickets: Vec<_> = (0..10).map(|_| cluster.read(1)).collect();
    cluster.run_where(ELECTION_TICKS, &[1], |_| false);
    assert_eq!(cluster.view(1).role, Role::Follower, "check-quorum");
    for ticket in tickets {
        let refusal = cluster.assert_refused(ticket);
        assert!(matches!(refusal, Refusal::NotLeader(None) | Refusal::NoQuorum), "{refusal:?}");
    }
}

#[test]
fn second_conf_change_is_refused_while_one_is_pending() {
    let mut cluster = Cluster::with_leader(7, 3);
    let first = cluster.change(1, &[(AddLearner, 4)]);
    let second = cluster.change(1, &[(AddLearner, 5)]);
    assert_eq!(cluster.assert_refused(second), Refusal::Busy);
    cluster.settle();
    cluster.assert_applied(first);
    cluster.commit_change(1, &[(AddLearner, 5)]);
    assert_eq!(cluster.view(1).learners, BTreeSet::from([id(4), id(5)]));
}

#[test]
fn commit_beyond_the_log_stops_the_node() {
    let mut cluster = Cluster::with_leader(8, 3);
    let last = cluster.view(2).last_index;
    let mut heartbeat = Message::new(MessageKind::Heartbeat, id(1), id(2), Term(1));
    heartbeat.commit = Index(1000);
    cluster.arrive(heartbeat);
    assert_eq!(cluster.node(2).stop, Some(Stop::LogLost { commit: Index(1000), last }));
    // A heartbeat of an older term must not stop the node.
    let mut stale = Message::new(MessageKind::Heartbeat, id(1), id(3), Term(1));
    stale.commit = Index(1000);
    cluster.step(3, Input::Received(Message::new(MessageKind::Vote, id(2), id(3), Term(9))));
    cluster.run_where(2 * ELECTION_TICKS, &[3], |_| false);
    cluster.step(3, Input::Received(Message::new(MessageKind::Vote, id(2), id(3), Term(9))));
    assert_eq!(cluster.view(3).term, Term(9));
    cluster.arrive(stale);
    assert_eq!(cluster.node(3).stop, None);
}

/// A node restarts with an empty disk. The leader still knows which entries the node had.
#[test]
fn node_with_a_lost_disk_stops() {
    let mut cluster = Cluster::with_leader(9, 3);
    cluster.propose(1, b"a");
    cluster.settle();
    cluster.crash(3, 0, true);
    cluster.join(3);
    cluster.run(10);
    let stop = cluster.node(3).stop.clone();
    assert!(matches!(stop, Some(Stop::LogLost { last: Index(0), .. })), "{stop:?}");
}

#[test]
fn proposals_never_cross_the_wire() {
    let mut cluster = Cluster::with_leader(10, 3);
    let ticket = cluster.propose(2, b"a");
    assert_eq!(cluster.assert_refused(ticket), Refusal::NotLeader(Some(id(1))));
    assert!(cluster.net.is_empty(), "a follower forwards nothing: {:?}", cluster.net);
    cluster.step(1, Input::Propose(Vec::new()));
    assert!(cluster.net.is_empty(), "and a leader proposes nothing without commands");
}

#[test]
fn reads_never_cross_the_wire() {
    let mut cluster = Cluster::with_leader(11, 3);
    let ticket = cluster.read(2);
    assert_eq!(cluster.assert_refused(ticket), Refusal::NotLeader(Some(id(1))));
    cluster.step(1, Input::Read(Vec::new()));
    assert!(cluster.net.is_empty(), "{:?}", cluster.net);
}

#[test]
fn followers_cannot_move_leadership() {
    let mut cluster = Cluster::with_leader(12, 3);
    let ticket = cluster.transfer(2, Some(2));
    assert_eq!(cluster.assert_refused(ticket), Refusal::NotLeader(Some(id(1))));
    cluster.settle();
    assert_eq!(cluster.leader(), Some(1));
}

#[test]
fn timeout_now_counts_only_from_the_leader() {
    let mut cluster = Cluster::with_leader(13, 3);
    let term = cluster.view(2).term;
    cluster.arrive(Message::new(MessageKind::TimeoutNow, id(3), id(2), term));
    cluster.arrive(Message::new(MessageKind::TimeoutNow, id(3), id(2), Term(term.0 + 1)));
    assert_eq!((cluster.view(2).role, cluster.view(2).term), (Role::Follower, term));
    assert_eq!(cluster.view(2).last_dropped, Some((id(3), DropReason::NotOurLeader)));
    cluster.arrive(Message::new(MessageKind::TimeoutNow, id(1), id(2), term));
    assert_eq!(cluster.view(2).role, Role::Candidate);
}

#[test]
fn lost_snapshot_is_sent_again() {
    let mut cluster = cluster_that_needs_a_snapshot();
    // The snapshot message is lost, and nobody reports the loss.
    cluster.run_where(100, &[1, 2, 3], |message| message.kind != MessageKind::Snapshot);
    let peer = cluster.view(1).peers.into_iter().find(|peer| peer.id == id(3));
    assert_eq!(peer.map(|peer| peer.state), Some(PeerState::Snapshot));
    let stall_ticks = u32::try_from(SNAPSHOT_STALL_MS / TICK_MS).expect("it fits");
    cluster.run(stall_ticks);
    assert_eq!(cluster.view(3).applied, cluster.view(1).applied);
    cluster.check_logs();
}

#[test]
fn failed_snapshot_is_repeated_after_growing_pauses() {
    let mut cluster = cluster_that_needs_a_snapshot();
    let second = u32::try_from(1_000 / TICK_MS).expect("it fits");
    let before = cluster.trace.len();
    for _ in 0..10 * second {
        cluster.run_where(1, &[1, 2, 3], |message| message.kind != MessageKind::Snapshot);
        let peer = cluster.view(1).peers.into_iter().find(|peer| peer.id == id(3));
        if peer.is_some_and(|peer| peer.state == PeerState::Snapshot) {
            cluster.step(1, Input::SnapshotSent { to: id(3), delivered: false });
        }
    }
    let count = cluster.trace[before..].matches("n1 pins a snapshot for n3").count();
    assert!((4..=10).contains(&count), "{count} snapshots in ten seconds");
    let pause = u32::try_from(SNAPSHOT_PAUSE_MS_MAX / TICK_MS).expect("it fits");
    cluster.run(pause + second);
    assert_eq!(cluster.view(3).applied, cluster.view(1).applied);
    cluster.check_logs();
}

#[test]
fn leadership_can_be_handed_over_while_a_node_receives_a_snapshot() {
    let mut cluster = cluster_that_needs_a_snapshot();
    let is_other = |message: &Message| message.kind != MessageKind::Snapshot;
    cluster.run_where(100, &[1, 2, 3], is_other);
    let peer = cluster.view(1).peers.into_iter().find(|peer| peer.id == id(3));
    assert_eq!(peer.map(|peer| peer.state), Some(PeerState::Snapshot));
    let ticket = cluster.transfer(1, Some(2));
    cluster.settle_where(is_other);
    assert_eq!(cluster.leader(), Some(2));
    assert_eq!(cluster.outcome_of(ticket), None, "the role change answers it");
}

/// Returns a cluster in which node 3 needs entries that the others have truncated.
fn cluster_that_needs_a_snapshot() -> Cluster {
    let mut cluster = Cluster::with_leader(14, 3);
    cluster.crash(3, 0, true);
    for _ in 0..10 {
        cluster.propose(1, b"a");
        cluster.settle();
    }
    truncate_everywhere(&mut cluster, &[1, 2]);
    cluster.start(3);
    cluster
}

/// Restarts the nodes with all applied entries truncated, and makes node 1 leader again.
fn truncate_everywhere(cluster: &mut Cluster, numbers: &[u64]) {
    for number in numbers {
        cluster.checkpoint(*number);
        cluster.crash(*number, 0, true);
        let applied = cluster.node(*number).disk.durable.applied;
        cluster.node(*number).disk.truncate(applied);
        cluster.start(*number);
    }
    cluster.elect(1);
}

#[test]
fn joint_configuration_is_left_without_waiting_for_anything() {
    let mut cluster = Cluster::with_leader(15, 3);
    cluster.join(4);
    cluster.join(5);
    let ticket = cluster.change(1, &[(AddLearner, 4), (AddLearner, 5)]);
    // This must work without a tick.
    cluster.settle();
    cluster.assert_applied(ticket);
    for number in 1..=5 {
        assert!(!cluster.view(number).joint, "node {number} is still joint");
    }
    assert_eq!(cluster.view(5).learners, BTreeSet::from([id(4), id(5)]));
}

/// In the C extension, the cluster accepted ten writes per second.
#[test]
fn commands_proposed_together_share_entries_and_messages() {
    let mut cluster = Cluster::with_leader(16, 3);
    let last = cluster.view(1).last_index;
    let proposals: Vec<Proposal> = (0..600)
        .map(|_| Proposal { ticket: cluster.ticket(), command: Bytes::from_static(b"command") })
        .collect();
    let tickets: Vec<_> = proposals.iter().map(|proposal| proposal.ticket).collect();
    cluster.step(1, Input::Propose(proposals));
    assert_eq!(cluster.view(1).last_index, Index(last.0 + 3), "256 commands per entry");
    assert_eq!(cluster.net.len(), 2, "one message per follower");
    cluster.settle();
    for ticket in tickets {
        cluster.assert_applied(ticket);
    }
}

#[test]
fn sole_voter_does_not_campaign_before_its_log_is_durable() {
    let mut cluster = Cluster::with_leader(17, 1);
    cluster.propose(1, b"a");
    assert_eq!(cluster.node(1).writes.len(), 1);
    // A message from a leader with a higher term deposes the node while its write is not durable.
    let term = cluster.view(1).term;
    cluster.arrive(Message::new(MessageKind::Heartbeat, id(9), id(1), Term(term.0 + 5)));
    assert_eq!(cluster.view(1).role, Role::Follower);
    cluster.tick_times(1, 3 * ELECTION_TICKS);
    assert_eq!(cluster.view(1).role, Role::Follower, "it waits for its disk");
    cluster.persist(1, usize::MAX);
    cluster.elect(1);
    cluster.commit(1, b"b");
}

/// raft-rs sends the messages of a leader at once, and a sole voter becomes leader before its new
/// term is durable.
#[test]
fn sole_voter_with_a_learner_says_nothing_in_a_term_that_is_not_durable() {
    let mut cluster = Cluster::with_leader(18, 1);
    cluster.join(2);
    cluster.change(1, &[(AddLearner, 2)]);
    cluster.settle();
    cluster.run(10);
    assert_eq!(cluster.view(2).applied, cluster.view(1).applied);
    cluster.crash(1, 0, true);
    cluster.start(1);
    while cluster.view(1).role != Role::Leader {
        cluster.tick(1);
    }
    cluster.propose(1, b"a");
    assert!(cluster.net.is_empty(), "{:?}", cluster.net);
    // After a crash, the node becomes leader of the same term again and proposes a different entry.
    let term = cluster.view(1).term;
    cluster.crash(1, 0, true);
    cluster.start(1);
    while cluster.view(1).role != Role::Leader {
        cluster.tick(1);
    }
    assert_eq!(cluster.view(1).term, term);
    cluster.propose(1, b"b");
    cluster.settle();
    cluster.run(10);
    assert_eq!(cluster.view(2).applied, cluster.view(1).applied);
}

#[test]
fn conf_changes_take_effect_before_the_applied_index() {
    let mut cluster = Cluster::with_leader(19, 3);
    let ticket = cluster.change(1, &[(AddVoter, 4), (AddVoter, 5)]);
    for _ in 0..5 {
        cluster.propose(1, b"behind it");
    }
    cluster.join(4);
    cluster.join(5);
    // The change and the entries after it are applied in one batch.
    cluster.settle();
    cluster.assert_applied(ticket);
    assert!(!cluster.view(1).joint);
    assert_eq!(cluster.view(1).voters.len(), 5);
    cluster.run(10);
    cluster.commit_change(1, &[(AddLearner, 5)]);
}

#[test]
fn every_proposal_beyond_the_limit_is_refused() {
    let mut cluster = Cluster::with_leader(20, 3);
    let command = vec![7; 1 << 20];
    let tickets: Vec<_> = (0..20).map(|_| cluster.propose(1, &command)).collect();
    let refused = |cluster: &Cluster, ticket| {
        matches!(cluster.outcome_of(ticket), Some(RequestOutcome::Refused(Refusal::Busy)))
    };
    let busy = tickets.iter().filter(|ticket| refused(&cluster, **ticket)).count();
    assert_eq!(busy, 13, "8 MiB may be uncommitted");
    cluster.settle();
    for ticket in &tickets {
        assert!(cluster.outcome_of(*ticket).is_some(), "request {} vanished", ticket.0);
    }
    cluster.commit(1, &command);
}

#[test]
fn removed_node_does_not_disturb() {
    let mut cluster = Cluster::with_leader(21, 3);
    // Node 3 is not informed of its removal.
    let ticket = cluster.change(1, &[(Remove, 3)]);
    cluster.settle_where(involves_none_of(&[3]));
    cluster.assert_applied(ticket);
    let term = cluster.view(1).term;
    cluster.run(10 * ELECTION_TICKS);
    assert_eq!((cluster.leader(), cluster.view(1).term), (Some(1), term));
    assert_eq!(cluster.view(3).role, Role::PreCandidate);
    assert_eq!(cluster.view(3).term, term);
    cluster.step(3, Input::RemovedByPeers);
    assert_eq!(cluster.node(3).stop, Some(Stop::Removed));
}

/// With `batch_append`, raft-rs would merge all entries that a slow follower needs into one
/// message, which could exceed the size limit of the transport.
#[test]
fn a_follower_far_behind_gets_messages_of_the_usual_size() {
    let mut cluster = Cluster::with_leader(1, 3);
    let command = vec![7; 100 << 10];
    let mut last = None;
    for _ in 0..60 {
        last = Some(cluster.propose(1, &command));
        cluster.settle_where(involves_none_of(&[3]));
    }
    cluster.assert_applied(last.expect("a command was proposed"));
    let largest = std::cell::Cell::new(0);
    cluster.run_where(3 * ELECTION_TICKS, &[1, 2, 3], |message| {
        let bytes = message.entries.iter().map(|entry| entry.data.len()).sum::<usize>();
        largest.set(largest.get().max(bytes));
        true
    });
    assert_eq!(cluster.view(3).applied, cluster.view(1).applied);
    let most = pgraft_replica::limits::APPEND_BYTES_MAX as usize;
    assert!((command.len()..=most).contains(&largest.get()), "{} bytes", largest.get());
}

/// After a broken connection, raft-rs probes a follower until it acknowledges an append. An idle
/// leader sends no append, so the follower would never count as caught up.
#[test]
fn idle_leader_hands_over_to_a_follower_that_has_reconnected() {
    let mut cluster = Cluster::with_leader(1, 3);
    cluster.step(1, Input::Unreachable(id(2)));
    let early = cluster.transfer(1, Some(2));
    assert!(matches!(cluster.assert_refused(early), Refusal::Transfer(_)));
    cluster.run(ELECTION_TICKS);
    cluster.transfer(1, Some(2));
    cluster.settle();
    assert_eq!(cluster.leader(), Some(2));
}
