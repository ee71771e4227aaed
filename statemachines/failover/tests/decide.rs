//! Tests which server the failover state machine appoints as the primary, and which commands it
//! refuses. The models `failover-*` test the whole protocol.
//!
//! A server *leaves* a lost primary by stating where its WAL ends. It is *unfit* if it cannot be
//! promoted, and *blank* if it may have lost commits. A *copy* is an asynchronous standby. A *move*
//! is a planned change to another site, and a *take-over* is one after a disaster.
//!
//! A *voter* counts for commits. `wanted_voters` are those that the operator has asked for, and
//! `rule.voters` those that the primary has put in force. The *furthest* server has the most WAL,
//! by timeline and then by LSN. The *successor* is the target of a requested switchover, and
//! `Switch { to: None }` withdraws that request. The *epoch* grows with each appointment.
#![allow(clippy::unwrap_used, reason = "a refused command fails the test")]

use pgraft_failover::Fitness::{Blank, Fit, Unfit};
use pgraft_failover::*;

fn founding(timeline: Timeline, failover_after_ms: u32) -> Command {
    let wanted_voters = [1, 2, 3].into();
    Command::Found { founder: 1, run: 10, system: 7, timeline, wanted_voters, failover_after_ms }
}

/// Sends a server's statement with its current ticket, by which the machine tells it from late
/// ones.
fn state(cluster: &Cluster, from: ServerId, statement: Statement) -> Result<Cluster, Refusal> {
    decide(Some(cluster.clone()), Command::State { from, ticket: cluster.ticket(from), statement })
}

/// Server 1 is the primary of epoch 1, on timeline 2. A commit needs it and `standbys` others, so
/// `voters - standbys` must leave for an appointment, which begins the next epoch.
fn cluster(voters: u64, standbys: usize) -> Cluster {
    let rule = QuorumRule { voters: (1..=voters).collect(), standbys };
    state(&decide(None, founding(Timeline(1), 2_000)).unwrap(), 1, Statement::Quorum(rule)).unwrap()
}

/// The statement of a server that leaves with this end of its WAL. `run` identifies a start of the
/// server, and an appointment copies it into the cluster. Here it is the LSN, so that a test can
/// tell whose statement was copied.
fn leave(timeline: u32, lsn: u64, fitness: Fitness) -> Statement {
    Statement::Leave(LeaveReport {
        position: Position { timeline: Timeline(timeline), lsn: Lsn(lsn) },
        fitness,
        run: lsn,
    })
}

/// The server that is appointed when these servers have left, each with its timeline and LSN.
fn appointed(mut cluster: Cluster, leaves: &[(ServerId, u32, u64, Fitness)]) -> Option<ServerId> {
    for (from, timeline, lsn, fitness) in leaves {
        assert_eq!(cluster.epoch, Epoch(1), "appointed before server {from} left");
        cluster = state(&cluster, *from, leave(*timeline, *lsn, *fitness)).unwrap();
    }
    (cluster.epoch == Epoch(2)).then_some(cluster.primary)
}

#[test]
fn the_furthest_is_appointed_when_enough_voters_have_left() {
    assert_eq!(appointed(cluster(3, 1), &[(2, 2, 5, Fit)]), None);
    assert_eq!(appointed(cluster(3, 1), &[(2, 2, 5, Fit), (3, 2, 6, Fit)]), Some(3));
    assert_eq!(appointed(cluster(3, 1), &[(2, 2, 5, Fit), (3, 1, 9, Fit)]), Some(2));
    assert_eq!(appointed(cluster(2, 1), &[(2, 2, 5, Fit)]), Some(2));
    let three = [(2, 2, 5, Fit), (3, 2, 7, Fit), (4, 2, 6, Fit)];
    assert_eq!(appointed(cluster(5, 2), &three), Some(3));
}

#[test]
fn copies_and_blank_servers_do_not_count() {
    assert_eq!(appointed(cluster(3, 1), &[(2, 2, 5, Fit), (4, 2, 6, Fit)]), None);
    assert_eq!(appointed(cluster(3, 1), &[(2, 2, 5, Fit), (3, 2, 4, Blank)]), None);
}

#[test]
fn an_unfit_server_counts_but_is_never_appointed() {
    assert_eq!(appointed(cluster(3, 1), &[(2, 2, 5, Unfit), (3, 2, 5, Fit)]), Some(3));
    // The unfit server 2 has more WAL than server 3, so the machine waits for a fit one with as
    // much.
    let further = [(2, 2, 6, Unfit), (3, 2, 5, Fit), (1, 2, 6, Fit)];
    assert_eq!(appointed(cluster(3, 1), &further), Some(1));
}

#[test]
fn without_standbys_the_primary_must_leave() {
    assert_eq!(appointed(cluster(2, 0), &[(2, 2, 5, Fit), (1, 2, 6, Fit)]), Some(1));
    assert_eq!(appointed(cluster(2, 0), &[(2, 2, 5, Fit), (1, 2, 4, Blank)]), None);
}

#[test]
fn a_tie_goes_to_the_preferred_server_and_then_to_the_primary() {
    let tie = [(3, 2, 5, Fit), (1, 2, 5, Fit)];
    assert_eq!(appointed(cluster(3, 1), &tie), Some(1));
    let preferring = || decide(Some(cluster(3, 1)), Command::Prefer(Some(3))).unwrap();
    assert_eq!(appointed(preferring(), &tie), Some(3));
    assert_eq!(appointed(preferring(), &[(3, 2, 4, Fit), (1, 2, 5, Fit)]), Some(1));
}

#[test]
fn a_late_statement_is_refused() {
    let before = cluster(3, 1);
    let late = Command::State { from: 2, ticket: before.ticket(2), statement: leave(2, 5, Fit) };
    let following = state(&before, 2, Statement::Follow).unwrap();
    assert!(matches!(decide(Some(following), late.clone()), Err(Refusal::Stale { .. })));
    let next = state(&state(&before, 1, leave(2, 5, Fit)).unwrap(), 3, leave(2, 6, Fit)).unwrap();
    assert_eq!(
        (next.epoch, next.timeline, next.run, &next.rule),
        (Epoch(2), Timeline(3), 6, &before.rule)
    );
    assert!(matches!(decide(Some(next), late), Err(Refusal::Stale { .. })));
}

#[test]
fn only_a_voter_that_has_left_with_data_can_be_forced() {
    let force = |statement, id| {
        decide(Some(state(&cluster(3, 1), id, statement).unwrap()), Command::Force(id))
    };
    assert_eq!(force(leave(2, 5, Blank), 2).unwrap().primary, 2);
    assert_eq!(force(Statement::Follow, 2), Err(Refusal::CannotBeForced(2)));
    // Position 0 means that the server has no data.
    assert_eq!(force(leave(0, 0, Blank), 2), Err(Refusal::CannotBeForced(2)));
    assert_eq!(force(leave(2, 5, Fit), 4), Err(Refusal::CannotBeForced(4)));
}

#[test]
fn impossible_commands_are_refused() {
    let three = cluster(3, 1);
    let quorum = |voters: &[u64], standbys| {
        Statement::Quorum(QuorumRule { voters: voters.iter().copied().collect(), standbys })
    };
    assert_eq!(decide(None, Command::Pause(true)), Err(Refusal::NotFounded));
    assert_eq!(decide(None, founding(Timeline(1), 10)), Err(Refusal::FailoverAfter(10)));
    assert!(matches!(decide(None, founding(Timeline::MAX, 2_000)), Err(Refusal::Timeline { .. })));
    let again = decide(Some(three.clone()), founding(Timeline(1), 2_000));
    assert_eq!(again, Err(Refusal::Founded { system: 7 }));
    assert_eq!(decide(Some(three.clone()), Command::MakeCopy(1)), Err(Refusal::IsPrimary(1)));
    assert_eq!(state(&three, 1, Statement::Follow), Err(Refusal::IsPrimary(1)));
    assert_eq!(
        state(&three, 2, leave(3, 5, Fit)),
        Err(Refusal::Timeline { timeline: Timeline(3), max: Timeline(2) })
    );
    // A rule must come from the primary, include it, and need no more standbys than it has.
    assert_eq!(state(&three, 2, quorum(&[1, 2], 1)), Err(Refusal::Rule(2)));
    assert_eq!(state(&three, 1, quorum(&[2, 3], 1)), Err(Refusal::Rule(1)));
    assert_eq!(state(&three, 1, quorum(&[1, 2], 2)), Err(Refusal::Rule(1)));
    // The limits are 7 voters and 64 servers.
    let grown = (4..=8).try_fold(three.clone(), |it, id| decide(Some(it), Command::MakeVoter(id)));
    assert_eq!(grown, Err(Refusal::TooManyVoters(8)));
    let crowded = (2..=65).try_fold(three, |it, id| state(&it, id, Statement::Follow));
    assert_eq!(crowded, Err(Refusal::TooManyServers));
}

/// The cluster after these commands, which must all succeed.
fn after(cluster: Cluster, commands: impl IntoIterator<Item = Command>) -> Cluster {
    commands.into_iter().fold(cluster, |cluster, command| decide(Some(cluster), command).unwrap())
}

fn register(id: ServerId, failover_after_ms: u32) -> Command {
    Command::Register(id, Member { name: format!("n{id}"), gate: String::new(), failover_after_ms })
}

#[test]
fn the_successor_wins_a_tie_in_one_epoch() {
    let switch = |epoch, to| Command::Switch { epoch, to: Some(to) };
    let switching =
        after(cluster(3, 1), [Command::Prefer(Some(2)), switch(Epoch(1), 3), register(3, 5_000)]);
    assert_eq!(appointed(switching.clone(), &[(3, 2, 4, Fit), (2, 2, 5, Fit)]), Some(2));
    let next =
        state(&state(&switching, 2, leave(2, 5, Fit)).unwrap(), 3, leave(2, 5, Fit)).unwrap();
    assert_eq!((next.primary, next.successor, next.failover_after_ms), (3, None, 5_000));
    assert_eq!(decide(Some(next), switch(Epoch(1), 2)), Err(Refusal::PrimaryChanged));
    for other in [1, 4] {
        assert_eq!(
            decide(Some(cluster(3, 1)), switch(Epoch(1), other)),
            Err(Refusal::Successor(other))
        );
    }
}

#[test]
fn only_a_registered_server_that_is_no_copy_enlists() {
    // With `Enlist`, a server that has caught up asks to be a voter. Server 6 is not registered.
    let commands = [register(4, 2_000), register(5, 2_000), Command::MakeCopy(5)];
    let grown = after(after(cluster(3, 1), commands), [4, 5, 6].map(Command::Enlist));
    assert_eq!(grown.wanted_voters, [1, 2, 3, 4].into());
    let shrunk = after(grown, [Command::Forget(4), Command::Enlist(4)]);
    assert_eq!(shrunk.wanted_voters, [1, 2, 3].into());
    assert_eq!(decide(Some(shrunk), Command::Forget(1)), Err(Refusal::IsPrimary(1)));
}

#[test]
fn other_machines_cannot_send_commands() {
    let mut host = pgraft_sdk::native::Host::<Failover>::new();
    host.init(b"").unwrap();
    let found = Encoding::Compact.encode(&founding(Timeline(1), 2_000));
    host.set_principal("sys:machine/mine");
    // 113 is the code of `Refusal::FromMachine`.
    assert_eq!(host.apply(1, &found).unwrap_err().code, 113);
    host.set_principal("pgraft run");
    host.apply(2, &found).unwrap();
}

/// Server 1 was appointed for timeline 2, but its WAL still ends on timeline 1.
#[test]
fn a_server_whose_promotion_has_failed_loses_the_tie() {
    let preferring = after(cluster(3, 1), [Command::Prefer(Some(1))]);
    assert_eq!(appointed(preferring, &[(1, 1, 5, Fit), (3, 1, 5, Fit)]), Some(3));
}

/// An era is one database of the cluster. A restore leads from era 0 to a new one, and an undo
/// back. Each passes through stages, needs the primary to stop, and ends when it passes `Open`.
#[test]
fn an_undo_can_be_taken_back_only_while_it_runs() {
    let step =
        |it: Cluster, step| decide(Some(it.clone()), Command::Era(it.eras.last_operation, step));
    let begin = |it: Cluster, kind| {
        // The operator's commands skip one number, which is reserved for take-overs.
        let (era, present) = (
            EraInfo { number: it.eras.last_operation + 2, ..EraInfo::default() },
            it.eras.current.clone(),
        );
        step(it, EraChange::Begin { era, kind, server: 1, is_alone: true, present })
    };
    let pass = |it, stage| step(it, EraChange::StageDone(stage, String::new())).unwrap();
    // The primary stops by leaving, which switches the cluster to the other era.
    let stop = |it: Cluster| state(&it, 1, leave(0, 0, Blank)).unwrap();
    let undo = |it| begin(it, OperationKind::Undo(UndoLoss::Commits)).map(stop);
    let restore = begin(
        cluster(3, 1),
        OperationKind::Restore { target: RecoveryTarget::Lsn(Lsn(1)), from: None },
    );
    let early =
        [OperationStage::Preparing, OperationStage::Ready, OperationStage::Accepted].into_iter();
    let restored = pass(
        pass(stop(early.fold(restore.unwrap(), pass)), OperationStage::AwaitingQuorum),
        OperationStage::Open,
    );

    let undone = undo(restored.clone()).unwrap();
    assert_eq!((undone.eras.current.number, undone.rule.standbys), (Era(0), 1));
    // A second undo is refused once the first has ended. Before that, it returns to the restore.
    assert_eq!(undo(pass(undone.clone(), OperationStage::Open)), Err(Refusal::Busy));
    let back = pass(undo(undone).unwrap(), OperationStage::Open);
    assert_eq!(back.rule, restored.rule);
    assert_eq!(Eras { last_operation: restored.eras.last_operation, ..*back.eras }, *restored.eras);
}

/// The servers 1 to 3 are the voters in the east, and 4 to 6 are copies in the west.
fn two_sites() -> Cluster {
    let join = |id| {
        let site = if id <= 3 { "east" } else { "west" }.to_owned();
        let place = SiteChange::Place(id, Place { site, zone: String::new() });
        [Command::Site(place), register(id, 2_000), Command::Site(SiteChange::JoinAsCopy(id))]
    };
    after(cluster(3, 1), (1..=6).flat_map(join))
}

fn move_to(cluster: &Cluster, successor: ServerId) -> Result<Cluster, Refusal> {
    let (epoch, voters) = (cluster.epoch, cluster.voters_at(cluster.site_of(successor)));
    decide(Some(cluster.clone()), Command::Site(SiteChange::Move { epoch, successor, voters }))
}

/// The primary makes the voters that the operator wants the ones that count for commits.
fn adopt_voters(cluster: &Cluster) -> Cluster {
    let rule = QuorumRule::majority(cluster.wanted_voters.clone());
    state(cluster, cluster.primary, Statement::Quorum(rule)).unwrap()
}

/// These servers leave, each at its LSN. If they are enough, the furthest becomes the primary.
fn elect(cluster: Cluster, leaves: &[(ServerId, u64)]) -> Cluster {
    leaves.iter().fold(cluster, |it, (id, lsn)| state(&it, *id, leave(2, *lsn, Fit)).unwrap())
}

#[test]
fn a_tie_goes_to_the_site_of_the_primary() {
    let stretched =
        adopt_voters(&after(two_sites(), [Command::MakeVoter(5), Command::MakeVoter(6)]));
    // Server 6 in the west becomes the primary. In the next tie, only server 5 is at its site.
    let west = elect(stretched, &[(2, 5), (3, 5), (6, 6)]);
    assert_eq!(elect(west, &[(2, 7), (3, 7), (5, 7)]).primary, 5);
}

#[test]
fn a_move_there_and_back_keeps_the_copies_and_the_delays() {
    let home = adopt_voters(&after(two_sites(), [Command::MakeCopy(3), Command::Delay(6, 1_000)]));
    let asked = adopt_voters(&move_to(&home, 4).unwrap());
    // During a move, only the successor joins the voters, and no role may change.
    assert_eq!(asked.rule.voters, [1, 2, 4].into());
    for command in [Command::MakeVoter(5), Command::MakeCopy(2), Command::Delay(5, 1)] {
        assert_eq!(decide(Some(asked.clone()), command), Err(Refusal::Busy));
    }
    let west = adopt_voters(&elect(asked, &[(2, 5), (4, 5)]));
    assert_eq!((west.primary, &west.rule.voters, &west.sites.moving), (4, &[4, 5].into(), &None));
    // Server 3 was a copy before the move, so it cannot be the target of the move back.
    assert_eq!(move_to(&west, 3), Err(Refusal::Successor(3)));
    let back = adopt_voters(&elect(adopt_voters(&move_to(&west, 2).unwrap()), &[(5, 6), (2, 6)]));
    assert_eq!((back.primary, back.rule, back.copies), (2, home.rule, home.copies));
    let change = SiteChange::Move { epoch: west.epoch, successor: 6, voters: [6].into() };
    assert_eq!(decide(Some(west), Command::Site(change)), Err(Refusal::IsDelayed(6)));
}

#[test]
fn the_wanted_voters_are_at_the_site_of_the_primary_however_a_move_ends() {
    let (east, west) = (two_sites().wanted_voters, two_sites().copies);
    let asked = adopt_voters(&move_to(&two_sites(), 4).unwrap());
    let withdrawn = after(asked.clone(), [Command::Switch { epoch: Epoch(1), to: None }]);
    let switched = elect(asked.clone(), &[(2, 5), (4, 5)]);
    // A failover leads back to the east before server 4 has completed the move.
    let failed = elect(switched.clone(), &[(2, 6), (3, 6)]);
    for (cluster, expected) in [
        // Server 2 has more WAL than the successor 4, so the move fails.
        (elect(asked, &[(4, 5), (2, 6)]), &east),
        // After a withdrawal, server 4 no longer wins a tie.
        (elect(withdrawn.clone(), &[(4, 5), (2, 5)]), &east),
        // But it is a voter until the rule changes. If it is appointed for having the most WAL, the
        // withdrawn or failed move goes on.
        (elect(withdrawn, &[(4, 6), (2, 5)]), &west),
        (elect(failed.clone(), &[(4, 8), (3, 7)]), &west),
        (failed, &east),
        (switched.clone(), &west),
    ] {
        assert_eq!(&cluster.wanted_voters, expected);
        assert!(
            expected.contains(&cluster.primary) && adopt_voters(&cluster).sites.moving.is_none()
        );
    }
    // After the switch, a change of a role ends the move.
    let overruled = after(switched, [Command::MakeCopy(6)]);
    assert_eq!((overruled.wanted_voters, overruled.sites.moving), ([4, 5].into(), None));
}

#[test]
fn a_failover_to_a_voter_at_the_other_site_resumes_no_failed_move() {
    let stretched =
        adopt_voters(&after(two_sites(), [Command::MakeVoter(5), Command::MakeVoter(6)]));
    for successor in [4, 5] {
        let asked = move_to(&stretched, successor).unwrap();
        let withdrawn =
            adopt_voters(&after(asked, [Command::Switch { epoch: Epoch(1), to: None }]));
        let later = elect(withdrawn, &[(2, 5), (3, 5), (5, 6)]);
        assert_eq!((later.primary, &later.wanted_voters), (5, &stretched.wanted_voters));
    }
}

#[test]
fn a_server_that_enlists_during_a_move_neither_stays_a_copy_nor_holds_the_move_up() {
    let asked = adopt_voters(&move_to(&two_sites(), 4).unwrap());
    let enlist = || [register(7, 2_000), Command::Enlist(7)];
    let withdrawn =
        after(after(asked.clone(), enlist()), [Command::Switch { epoch: Epoch(1), to: None }]);
    assert_eq!(after(withdrawn, enlist()).wanted_voters, [1, 2, 3, 7].into());
    let west = adopt_voters(&after(elect(asked, &[(2, 5), (4, 5)]), enlist()));
    assert_eq!((west.rule.voters, west.sites.moving), ((4..=7).collect(), None));
}

/// The west takes over, and skips 100 timelines. Server 5 has the most WAL.
fn take_over(id: u64) -> Command {
    let take_overs = vec![TakeOver {
        id,
        site: "west".into(),
        system: 7,
        timeline: Timeline(102),
        lsn: Lsn::INVALID,
    }];
    let [admitted, present, voters] = [(); 3].map(|()| (4..=6).collect());
    let generation = Generation { take_overs, admitted };
    Command::Site(SiteChange::TakeOver { generation, furthest: 5, present, voters })
}

#[test]
fn no_primary_after_a_take_over_lacks_wal_of_the_furthest_copy() {
    let begun = after(move_to(&two_sites(), 4).unwrap(), [take_over(9)]);
    assert_eq!((&begun.copies, &begun.sites.moving), (&[1, 2, 3].into(), &None));
    // Two of the three voters have left, but nobody is appointed without server 5.
    let waiting = elect(begun, &[(4, 5), (6, 5)]);
    // Neither a repeated take-over nor an earlier rival changes anything.
    assert_eq!(after(waiting.clone(), [take_over(9), take_over(8)]), waiting);
    assert_eq!(state(&waiting, 5, leave(2, 6, Unfit)).unwrap().epoch, waiting.epoch);
    let first = elect(waiting, &[(5, 6)]);
    assert!(first.primary == 5 && first.timeline > Timeline(102) && first.sites.replaced.is_none());
    // Until server 5 has stated a new quorum rule, the other two cannot replace it.
    assert_eq!(elect(first.clone(), &[(4, 5), (6, 5)]).epoch, first.epoch);
    assert_eq!(elect(adopt_voters(&first), &[(4, 6), (6, 6)]).primary, 4);
}

#[test]
fn an_older_fork_needs_two_servers_that_agree() {
    use pgraft_failover::{Fork, Member};
    let (wanted_voters, failover_after_ms) = ([0].into(), 1_000);
    let found = Command::Found {
        founder: 0,
        run: 1,
        system: 1,
        timeline: Timeline(8),
        wanted_voters,
        failover_after_ms,
    };
    let member = Member { name: String::new(), gate: String::new(), failover_after_ms };
    let (rule, members) =
        (QuorumRule::majority([0, 1, 2].into()), [0, 1, 2].map(|id| (id, member.clone())));
    let cluster = Cluster { rule, members: members.into(), ..decide(None, found).unwrap() };
    let at = |lsn| Position { timeline: Timeline(1), lsn: Lsn(lsn) };
    // Each case has a timeline, the claims about it, and the LSN of its fork that the machine then
    // knows. A claim is a server and the LSN at which it says that the timeline has forked. Server
    // 0 is the primary of timeline 9, so its word suffices for that one. An agreed fork is final.
    for (timeline, claims, known) in [
        (9, &[(0, 5)][..], Some(5)),
        (9, &[(1, 5)], None),
        (8, &[(0, 5), (0, 5), (1, 6)], None),
        (8, &[(0, 5), (1, 6), (2, 6), (1, 5)], Some(6)),
    ] {
        let mut fork = Fork::default();
        claims
            .iter()
            .for_each(|(from, lsn)| fork.claim(&cluster, *from, (Timeline(timeline), at(*lsn))));
        let history =
            Fork::history(Timeline(timeline), |it| (it.0 == timeline).then(|| fork.clone()));
        assert_eq!(history, Vec::from_iter(known.map(at)), "{claims:?}");
    }
}
