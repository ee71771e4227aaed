//! Tests which server is appointed, and which commands are refused. The models `failover-*` test
//! the whole protocol.
#![allow(clippy::unwrap_used, reason = "a refused command fails the test")]

use pgraft_failover::Fitness::{Blank, Fit, Unfit};
use pgraft_failover::*;

fn founding(timeline: u32, failover_after_ms: u32) -> Command {
    let wanted_voters = [1, 2, 3].into();
    Command::Found { founder: 1, run: 10, system: 7, timeline, wanted_voters, failover_after_ms }
}

fn state(cluster: &Cluster, from: ServerId, statement: Statement) -> Result<Cluster, Refusal> {
    decide(Some(cluster.clone()), Command::State { from, ticket: cluster.ticket(from), statement })
}

/// Server 1 is the primary, on timeline 2.
fn cluster(voters: u64, standbys: usize) -> Cluster {
    let rule = Rule { voters: (1..=voters).collect(), standbys };
    state(&decide(None, founding(1, 2_000)).unwrap(), 1, Statement::Quorum(rule)).unwrap()
}

fn leave(timeline: u32, lsn: u64, fitness: Fitness) -> Statement {
    Statement::Leave(Left { position: Position { timeline, lsn }, fitness, run: lsn })
}

/// The server that is appointed by the last of these statements.
fn appointed(mut cluster: Cluster, leaves: &[(ServerId, u32, u64, Fitness)]) -> Option<ServerId> {
    for (from, timeline, lsn, fitness) in leaves {
        assert_eq!(cluster.epoch, 1, "appointed before server {from} left");
        cluster = state(&cluster, *from, leave(*timeline, *lsn, *fitness)).unwrap();
    }
    (cluster.epoch == 2).then_some(cluster.primary)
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
    assert_eq!((next.epoch, next.timeline, next.run, &next.rule), (2, 3, 6, &before.rule));
    assert!(matches!(decide(Some(next), late), Err(Refusal::Stale { .. })));
}

#[test]
fn only_a_voter_that_has_left_with_data_can_be_forced() {
    let force = |statement, id| {
        decide(Some(state(&cluster(3, 1), id, statement).unwrap()), Command::Force(id))
    };
    assert_eq!(force(leave(2, 5, Blank), 2).unwrap().primary, 2);
    assert_eq!(force(Statement::Follow, 2), Err(Refusal::CannotBeForced(2)));
    assert_eq!(force(leave(0, 0, Blank), 2), Err(Refusal::CannotBeForced(2)));
    assert_eq!(force(leave(2, 5, Fit), 4), Err(Refusal::CannotBeForced(4)));
}

#[test]
fn impossible_commands_are_refused() {
    let three = cluster(3, 1);
    let quorum = |voters: &[u64], standbys| {
        Statement::Quorum(Rule { voters: voters.iter().copied().collect(), standbys })
    };
    assert_eq!(decide(None, Command::Pause(true)), Err(Refusal::NotFounded));
    assert_eq!(decide(None, founding(1, 10)), Err(Refusal::FailoverAfter(10)));
    assert!(matches!(decide(None, founding(u32::MAX, 2_000)), Err(Refusal::Timeline { .. })));
    let again = decide(Some(three.clone()), founding(1, 2_000));
    assert_eq!(again, Err(Refusal::Founded { system: 7 }));
    assert_eq!(decide(Some(three.clone()), Command::MakeCopy(1)), Err(Refusal::IsPrimary(1)));
    assert_eq!(state(&three, 1, Statement::Follow), Err(Refusal::IsPrimary(1)));
    assert_eq!(state(&three, 2, leave(3, 5, Fit)), Err(Refusal::Timeline { timeline: 3, max: 2 }));
    assert_eq!(state(&three, 2, quorum(&[1, 2], 1)), Err(Refusal::Rule(2)));
    assert_eq!(state(&three, 1, quorum(&[2, 3], 1)), Err(Refusal::Rule(1)));
    assert_eq!(state(&three, 1, quorum(&[1, 2], 2)), Err(Refusal::Rule(1)));
    let grown = (4..=8).try_fold(three.clone(), |it, id| decide(Some(it), Command::MakeVoter(id)));
    assert_eq!(grown, Err(Refusal::TooManyVoters(8)));
    let crowded = (2..=65).try_fold(three, |it, id| state(&it, id, Statement::Follow));
    assert_eq!(crowded, Err(Refusal::TooManyServers));
}

fn after(cluster: Cluster, commands: impl IntoIterator<Item = Command>) -> Cluster {
    commands.into_iter().fold(cluster, |cluster, command| decide(Some(cluster), command).unwrap())
}

fn register(id: ServerId, failover_after_ms: u32) -> Command {
    Command::Register(id, Member { name: format!("n{id}"), gate: String::new(), failover_after_ms })
}

#[test]
fn the_successor_wins_a_tie_in_one_epoch() {
    let switch = |epoch, to| Command::Switch { epoch, to: Some(to) };
    let wished = after(cluster(3, 1), [Command::Prefer(Some(2)), switch(1, 3), register(3, 5_000)]);
    assert_eq!(appointed(wished.clone(), &[(3, 2, 4, Fit), (2, 2, 5, Fit)]), Some(2));
    let next = state(&state(&wished, 2, leave(2, 5, Fit)).unwrap(), 3, leave(2, 5, Fit)).unwrap();
    assert_eq!((next.primary, next.successor, next.failover_after_ms), (3, None, 5_000));
    assert_eq!(decide(Some(next), switch(1, 2)), Err(Refusal::PrimaryChanged));
    for other in [1, 4] {
        assert_eq!(decide(Some(cluster(3, 1)), switch(1, other)), Err(Refusal::Successor(other)));
    }
}

#[test]
fn only_a_registered_server_that_is_no_copy_enlists() {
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
    let found = Encoding::Compact.encode(&founding(1, 2_000));
    host.set_principal("sys:machine/mine");
    assert_eq!(host.apply(1, &found).unwrap_err().code, 113);
    host.set_principal("pgraft run");
    host.apply(2, &found).unwrap();
}

#[test]
fn a_server_whose_promotion_has_failed_loses_the_tie() {
    let preferring = after(cluster(3, 1), [Command::Prefer(Some(1))]);
    assert_eq!(appointed(preferring, &[(1, 1, 5, Fit), (3, 1, 5, Fit)]), Some(3));
}

#[test]
fn an_undo_can_be_taken_back_only_while_it_runs() {
    let step = |it: Cluster, step| decide(Some(it.clone()), Command::Era(it.eras.last, step));
    let begin = |it: Cluster, kind| {
        let (era, present) =
            (Era { number: it.eras.last + 2, ..Era::default() }, it.eras.current.clone());
        step(it, Step::Begin { era, kind, server: 1, is_alone: true, present })
    };
    let pass = |it, stage| step(it, Step::Pass(stage, String::new())).unwrap();
    let stop = |it: Cluster| state(&it, 1, leave(0, 0, Blank)).unwrap();
    let undo = |it| begin(it, Kind::Undo(Loss::Commits)).map(stop);
    let restore = begin(cluster(3, 1), Kind::Restore { target: Target::Lsn(1), from: None });
    let due = [Stage::Preparing, Stage::Ready, Stage::Accepted].into_iter();
    let restored = pass(pass(stop(due.fold(restore.unwrap(), pass)), Stage::Closed), Stage::Open);

    let undone = undo(restored.clone()).unwrap();
    assert_eq!((undone.eras.current.number, undone.rule.standbys), (0, 1));
    assert_eq!(undo(pass(undone.clone(), Stage::Open)), Err(Refusal::Busy));
    let back = pass(undo(undone).unwrap(), Stage::Open);
    assert_eq!(back.rule, restored.rule);
    assert_eq!(Eras { last: restored.eras.last, ..*back.eras }, *restored.eras);
}
