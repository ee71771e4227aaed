//! Tests the decisions for clusters at several sites: which Raft nodes vote, which losses a cluster
//! survives, and the plan of a *take-over*, in which the survivors of a disaster continue alone.
//!
//! A *voter* counts for commits, a *copy* is an asynchronous standby, and a *witness* is a Raft
//! node without PostgreSQL.
#![allow(clippy::unwrap_used, reason = "a refused command fails the test")]

use std::collections::{BTreeMap, BTreeSet};

use pgraft_failover::{
    Cluster, Command, Epoch, Era, EraChange, EraInfo, FormerEra, Lsn, Member, Operation,
    OperationKind, OperationStage, Place, Position, QuorumRule, RecoveryTarget, ServerId,
    SiteChange, TAKE_OVER_GAP, Timeline, decide,
};
use pgraft_supervisor::losses;
use pgraft_supervisor::take_over::{
    Candidate, LeftOut, Objection, Reaction, first_timeline, is_other_bootstrap, needs_base_backup,
    plan, predates_bootstrap, preparing_commands, react,
};
use pgraft_supervisor::votes::{self, RaftMember, VoteChange};

/// Each word is a node: `v` for a voter, `c` for a copy or `w` for a witness, then a letter for its
/// site and one for its zone, if it has them. Node 0 is the primary, on timeline 2.
fn cluster(layout: &str) -> Cluster {
    let (founder, run, system, timeline, failover_after_ms) = (0, 1, 7, Timeline(1), 1_000);
    let wanted_voters = BTreeSet::new();
    let found = Command::Found { founder, run, system, timeline, wanted_voters, failover_after_ms };
    let mut commands = vec![found];
    for (id, word) in (0..).zip(layout.split(' ')) {
        let [site, zone] = [1..2, 2..3].map(|at| word.get(at).unwrap_or("").to_owned());
        commands.push(Command::Site(SiteChange::Place(id, Place { site, zone })));
        let member = Member { name: String::new(), gate: format!("n{id}:1"), failover_after_ms };
        let role = if word.starts_with('v') { Command::MakeVoter } else { Command::MakeCopy };
        if !word.starts_with('w') {
            commands.extend([Command::Register(id, member), role(id)]);
        }
    }
    let it = commands.into_iter().fold(None, |it, next| Some(decide(it, next).unwrap())).unwrap();
    Cluster { rule: QuorumRule::majority(it.wanted_voters.clone()), ..it }
}

const ALL_NODES: u64 = !0;

/// In `votes` and `reached`, bit n stands for node n.
fn nodes(layout: &str, votes: u64, reached: u64) -> Vec<RaftMember> {
    let node =
        |id| RaftMember { id, has_vote: votes >> id & 1 == 1, is_reached: reached >> id & 1 == 1 };
    (0..layout.split(' ').count() as u64).map(node).collect()
}

fn has_majority(nodes: &[RaftMember]) -> bool {
    let voting = nodes.iter().filter(|it| it.has_vote);
    2 * voting.clone().filter(|it| it.is_reached).count() > voting.count()
}

/// Makes all changes, and returns the nodes that vote then.
fn settle(cluster: &Cluster, nodes: &mut [RaftMember]) -> Vec<ServerId> {
    let before = nodes.to_vec();
    for _ in 0..=nodes.len() {
        let (id, votes) = match votes::next_change(cluster, nodes) {
            Some(VoteChange::Promote(id)) => (id, true),
            Some(VoteChange::Demote(id)) => (id, false),
            None => return nodes.iter().filter(|it| it.has_vote).map(|it| it.id).collect(),
        };
        nodes.iter_mut().filter(|it| it.id == id).for_each(|it| it.has_vote = votes);
        assert!(has_majority(nodes), "from {before:?} to {nodes:?} in {cluster:?}");
    }
    panic!("the changes do not end, from {before:?} in {cluster:?}");
}

#[test]
fn the_votes_of_every_small_cluster_settle_at_home_and_keep_their_majority() {
    const KINDS: [&str; 6] = ["ve", "ce", "cw", "we", "wx", "w"];
    // The layouts are the primary and each multiset of 1 to 4 kinds, found by counting in base 6.
    let choices = (0..6_usize.pow(4)).map(|number| [1, 6, 36, 216].map(|at| number / at % 6));
    let words = choices.filter(|it| it.is_sorted()).map(|it| it.map(|at| KINDS[at]));
    let layouts = words.flat_map(|it| (1..=4).map(move |n| format!("ve {}", it[..n].join(" "))));
    for layout in BTreeSet::from_iter(layouts) {
        let (cluster, all) = (cluster(&layout), 1 << layout.split(' ').count());
        // Try all sets of voting and of reached nodes. `reached` is odd, as node 0 reaches itself.
        for (votes, reached) in (0..all).flat_map(|a| (1..all).step_by(2).map(move |b| (a, b))) {
            let mut nodes = nodes(&layout, votes, reached);
            if !has_majority(&nodes) {
                continue;
            }
            let voting = settle(&cluster, &mut nodes);
            let far = voting.iter().filter(|id| cluster.is_at_other_site(**id)).count();
            if reached == all - 1 {
                // A node at another site may vote only to break a tie between two.
                assert!(far == 0 || (far, voting.len()) == (1, 3), "{layout}: {nodes:?}");
                assert!(cluster.rule.voters.iter().all(|id| voting.contains(id)), "{layout}");
            }
        }
    }
}

#[test]
fn only_copies_and_witnesses_that_can_be_spared_lose_their_votes() {
    for (layout, expected) in [
        ("v v v c c", &[0, 1, 2, 3, 4][..]),
        ("ve ve ve c cw", &[0, 1, 2, 3]),
        ("ve ve ve ce cw cw ww", &[0, 1, 2]),
        ("ve ve cw ce", &[0, 1, 3]),
        ("ve ve wx", &[0, 1, 2]),
        ("ve vw wx", &[0, 1, 2]),
        ("ve ve w cw", &[0, 1, 2]),
        ("ve cw cw", &[0]),
    ] {
        assert_eq!(
            settle(&cluster(layout), &mut nodes(layout, ALL_NODES, ALL_NODES)),
            expected,
            "{layout}"
        );
    }
}

#[test]
fn the_status_names_the_losses_that_are_not_survived() {
    for (layout, down, expected) in [
        ("ve ve ve", None, "site e"),
        ("ve ve ve", Some(2), "any server, site e"),
        ("vea veb vec", None, "site e"),
        ("vea vea veb", None, "zone a, site e"),
        ("vea vea veb veb", None, "zone a, zone b, site e"),
        ("vea veb wec", None, "site e"),
        ("vea veb wea", None, "zone a, site e"),
        ("vea veb w", None, "zone a, zone b, site e"),
        ("vea veb", None, "any server, zone a, zone b, site e"),
        ("ve vw wx", None, ""),
        ("ve vw vx", Some(1), "any server, site e, site x"),
        ("ve ve ve cw cw cw", Some(4), "site e"),
        ("vea vea veb cwa", None, "zone a of e, site e"),
        ("ve ce ce", None, "any server, site e"),
    ] {
        let (cluster, mut nodes) = (cluster(layout), nodes(layout, ALL_NODES, ALL_NODES));
        settle(&cluster, &mut nodes);
        nodes.iter_mut().for_each(|it| it.is_reached = Some(it.id) != down);
        let working = cluster.members.keys().copied().filter(|id| Some(*id) != down).collect();
        let fatal =
            losses::survived_losses(&cluster, &nodes, &working).into_iter().filter(|(_, ok)| !ok);
        assert_eq!(Vec::from_iter(fatal.map(|(name, _)| name)).join(", "), expected, "{layout}");
    }
}

/// For each server that answers: its id, the end of its WAL (0 without data), and the last Raft
/// index that its node has applied (0 if the node is down).
fn candidates(all: &[(ServerId, u64, u64)]) -> BTreeMap<ServerId, Candidate> {
    let candidate = |&(id, lsn, applied)| {
        let end = (lsn > 0).then_some(Position { timeline: Timeline(2), lsn: Lsn(lsn) });
        (id, Candidate { end, applied, is_fit: true, is_complete: true, ..Candidate::default() })
    };
    all.iter().map(candidate).collect()
}

#[test]
fn a_take_over_uses_the_most_wal_and_the_newest_keys_of_its_site() {
    let mut cluster = cluster("ve ve ve cw cw cw cw cw");
    cluster.sites.delays.insert(6, 1_000);
    let candidates = candidates(&[(2, 9, 9), (3, 5, 8), (4, 7, 1), (5, 0, 1), (6, 8, 1)]);
    // Server 5 plans take-over 77 for the west. There, 3 has the newest Raft state, and so founds
    // the new cluster. 4 has the most WAL but for the delayed 6. `present` are the voters with
    // data.
    let it = plan(&cluster, 5, &candidates, 77).unwrap();
    let (generation, present, voters) = (it.generation, [3, 4].into(), [3, 4, 5, 7].into());
    assert_eq!((it.founder, &generation.admitted), (3, &(3..=7).collect()));
    assert_eq!(generation.take_overs[0].timeline, Timeline(2) + TAKE_OVER_GAP);
    assert_eq!(it.change, SiteChange::TakeOver { generation, furthest: 4, present, voters });
    // The silent servers of the primary's site may still commit.
    assert_eq!(plan(&cluster, 2, &candidates, 77).unwrap().generation.admitted, [2].into());
}

#[test]
fn a_take_over_is_refused_while_it_is_needless_or_impossible() {
    let cluster = cluster("ve ve ve cw cw");
    // Server 3 plans, and `change` edits the first candidate.
    let objection = |all: &[_], change: fn(&mut Candidate)| {
        let mut candidates = candidates(all);
        candidates.values_mut().take(1).for_each(change);
        plan(&cluster, 3, &candidates, 1).err()
    };
    // One or two voters answer. Two suffice for an ordinary failover, if Raft has a leader.
    let (one, two) = ([(2, 5, 1), (3, 5, 1)], [(1, 5, 1), (2, 5, 1), (3, 5, 1)]);
    assert_eq!(objection(&one, |it| it.knows_primary = true), Some(Objection::Primary(2)));
    assert_eq!(objection(&one, |it| it.has_leader = true), None);
    assert_eq!(objection(&two, |it| it.has_leader = true), Some(Objection::Failover));
    assert_eq!(objection(&two, |_| ()), None);
    assert_eq!(objection(&[(2, 5, 1), (3, 0, 1)], |_| ()), Some(Objection::NoData));
    assert_eq!(objection(&[(2, 5, 1), (3, 5, 0)], |_| ()), Some(Objection::NoNode));
}

#[test]
fn of_two_rival_take_overs_the_earlier_one_closes_and_is_copied() {
    let (cluster, candidates) = (cluster("ve cw cx"), candidates(&[(1, 5, 1), (2, 5, 1)]));
    let [earlier, mut later] =
        [1, 2].map(|id| plan(&cluster, id, &candidates, id).unwrap().generation);
    // A generation lists the take-overs, and the servers admitted after the last. `react` takes a
    // server, its generation, whether it is closed, and the generation of which it hears.
    let first = &cluster.sites.generation;
    assert_eq!(react(0, first, false, &earlier), Some(Reaction::Close));
    assert_eq!(react(1, first, false, &earlier), Some(Reaction::Join));
    assert_eq!(react(1, &earlier, false, &later), Some(Reaction::Close));
    assert_eq!(react(2, &later, false, &earlier), None);
    assert_eq!(react(1, &later, true, &later), None);
    later.admitted.insert(1);
    assert_eq!(react(1, &later, true, &later), Some(Reaction::Join));
    assert_eq!(react(1, &later, false, &later), None);

    // Only a cluster that was founded after a take-over ignores it, however old another one is.
    let timeline = later.take_overs[0].timeline + 11;
    assert!(predates_bootstrap(
        &later,
        &Cluster { timeline, epoch: Epoch(1), ..Cluster::default() }
    ));
    // Epoch and timeline grow together, so this cluster was founded on timeline 2.
    let epoch = Epoch(timeline.0.into()) - 1;
    assert!(!predates_bootstrap(&later, &Cluster { timeline, epoch, ..Cluster::default() }));
    // From this timeline on, both sides can have used the same number, so a rewind is unsafe.
    let timeline = Timeline(2) + TAKE_OVER_GAP;
    assert!(
        !needs_base_backup(first, timeline - 1, &later)
            && needs_base_backup(first, timeline, &later)
    );
    assert!(
        needs_base_backup(&earlier, timeline + 2, &later)
            && !needs_base_backup(&later, timeline, &later)
    );
}

#[test]
fn a_wait_for_all_ends_when_each_server_has_its_role() {
    let awaited = |it: &Cluster, reached, working: &[u64]| {
        losses::unready_nodes(
            it,
            &nodes("v v v", 0b111, reached),
            &working.iter().copied().collect(),
        )
    };
    for layout in ["v v v", "v v w", "v c c"] {
        assert_eq!(awaited(&cluster(layout), 0b111, &[0, 1, 2]), [0_u64; 0], "{layout}");
        assert_eq!(awaited(&cluster(layout), 0b011, &[0, 2]), [1, 2], "{layout}");
    }
    // Server 1 has yet to become a voter.
    let founded = Cluster { rule: QuorumRule::majority([0].into()), ..cluster("v v w") };
    assert_eq!(awaited(&founded, 0b111, &[0, 1]), [1]);
    // A single server needs no witness, so the others count as servers that have yet to register.
    assert_eq!(awaited(&cluster("v w w"), 0b111, &[0]), [1, 2]);
}

#[test]
fn a_cluster_from_an_older_backup_is_told_from_the_one_that_has_taken_over() {
    let at = |timeline, epoch| Cluster { timeline, epoch, ..Cluster::default() };
    // The first timeline identifies a bootstrap. It is timeline - epoch + 1, here 2.
    let taken_over = first_timeline(&at(Timeline(104), Epoch(103)));
    assert!(is_other_bootstrap(taken_over, &at(Timeline(12), Epoch(1))));
    assert!(!is_other_bootstrap(taken_over, &at(Timeline(12), Epoch(11))));
    // In doubt a server closes, so that there are never two writers.
    assert!(
        !is_other_bootstrap(None, &at(Timeline(12), Epoch(1)))
            && !is_other_bootstrap(taken_over, &at(Timeline(0), Epoch(0)))
    );
}

#[test]
fn a_server_that_was_left_out_is_still_known_after_its_removal() {
    let mut it = cluster("v v v");
    let generation = plan(&it, 0, &candidates(&[(0, 5, 1)]), 1).unwrap().generation;
    let mut of_new_server = LeftOut::default();
    of_new_server.merge(&LeftOut::of(&it.members, &generation));
    assert_eq!(of_new_server.removed(&it.members), []);
    it.members.retain(|id, _| *id == 1);
    let removed = of_new_server.removed(&it.members);
    assert_eq!(Vec::from_iter(removed.iter().map(|it| &it.member.gate)), ["n2:1"]);
}

/// An era is one database of the cluster. A restore leads from era 0 (system identifier 3) to era
/// 9, but the survivors need era 0. Era 9 must not become obsolete, which would delete it.
#[test]
fn a_take_over_returns_to_the_former_database_from_each_stage_and_keeps_the_other() {
    use OperationStage::{Accepted, AwaitingQuorum, Open, Preparing, Ready, StopPrimary};
    for stage in [Preparing, Ready, Accepted, StopPrimary, AwaitingQuorum, Open]
        .map(Some)
        .into_iter()
        .chain([None])
    {
        let (mut it, era) = (cluster("ve cw"), |number| EraInfo { number, ..EraInfo::default() });
        let (rule, kind) = (
            it.rule.clone(),
            OperationKind::Restore { target: RecoveryTarget::Lsn(Lsn(1)), from: None },
        );
        let (server, is_alone, report, objectors) = Default::default();
        it.eras.former =
            Some(FormerEra { era: era(Era(0)), system: 3, primary: 0, rule, is_linked: false });
        (it.eras.current, it.eras.last_operation) = (era(Era(9)), Era(9));
        it.eras.operation = stage.map(|stage| Operation {
            era: era(Era(9)),
            kind,
            server,
            is_alone,
            stage,
            report,
            objectors,
        });
        // The founder crashes after each command.
        for _ in 0..5 {
            if let Some(command) = preparing_commands(&it, Some(Era(0))).into_iter().next() {
                it = decide(Some(it), command).unwrap();
            }
        }
        assert_eq!((it.eras.current.number, it.system_id), (Era(0), 3), "{stage:?}");
        assert!(
            !it.eras.is_obsolete(Era(9)) && preparing_commands(&it, Some(Era(0))).is_empty(),
            "{stage:?}"
        );
    }
}

#[test]
fn a_take_over_keeps_a_restore_that_the_others_can_have_accepted() {
    let (it, era) = (cluster("ve cw"), EraInfo { number: Era(9), ..EraInfo::default() });
    let kind = OperationKind::Restore { target: RecoveryTarget::Lsn(Lsn(1)), from: None };
    let begin =
        EraChange::Begin { era, kind, server: 0, is_alone: false, present: EraInfo::default() };
    let mut it = decide(Some(it), Command::Era(Era(0), begin)).unwrap();
    let change = plan(&it, 1, &candidates(&[(1, 5, 1)]), 1).unwrap().change;
    for command in preparing_commands(&it, None).into_iter().chain([Command::Site(change)]) {
        it = decide(Some(it), command).unwrap();
    }
    assert_eq!(
        (it.eras.current.number, it.eras.stage(), it.eras.is_obsolete(Era(9))),
        (Era(0), None, false)
    );
}
