//! Tests the allowed changes of roles, and long random sequences of commands.

use pgraft_membership::{Command, Genesis, Member, Membership, Query, Reply, Role};
use pgraft_random::Rng;
use pgraft_sdk::Error;
use pgraft_sdk::native::Host;

#[test]
fn no_role_follows_itself_or_gone() {
    for role in Role::ALL {
        assert!(!role.may_become().contains(&role), "{role:?} becomes itself");
    }
    assert!(Role::Gone.may_become().is_empty());
}

/// Proves that a forbidden change of roles is detected.
#[test]
#[should_panic(expected = "illegal move Gone to Voter")]
fn canary_a_removed_member_cannot_return() {
    let _ = Role::Gone.moved_to(Role::Voter);
}

fn genesis(count: u64) -> Genesis {
    let member = |id| Member {
        id,
        name: format!("n{id}"),
        address: format!("h{id}:1"),
        role: Role::Voter,
        incarnation: 0,
    };
    Genesis { members: (1..=count).map(member).collect() }
}

#[test]
fn an_invalid_genesis_is_refused() {
    let refused = |change: fn(&mut Genesis)| {
        let mut genesis = genesis(3);
        change(&mut genesis);
        let mut host: Host<Membership> = Host::new();
        let error = host.init(&genesis.encode()).expect_err("it contradicts itself");
        assert!(host.rows().is_empty(), "nothing is created");
        error.message
    };
    assert_eq!(refused(|g| g.members.clear()), "first members: there are none");
    let learner = |g: &mut Genesis| g.members[1].role = Role::Learner;
    assert_eq!(refused(learner), "first members: member 2 is not a voter");
    assert_eq!(refused(|g| g.members[1].id = 0), "id 0 is 0, too large, or was used before");
    assert_eq!(refused(|g| g.members[1].id = 1), "id 1 is 0, too large, or was used before");
    let same_name = |g: &mut Genesis| g.members[1].name = "n1".to_owned();
    assert_eq!(refused(same_name), "member 1 has the name \"n1\"");
    let same_address = |g: &mut Genesis| g.members[1].address = "h1:1".to_owned();
    assert_eq!(refused(same_address), "member 1 has the address \"h1:1\"");
    let bad_address = |g: &mut Genesis| g.members[1].address = "h1".to_owned();
    assert_eq!(refused(bad_address), "address \"h1\" is not host:port");
}

fn members(host: &mut Host<Membership>) -> Vec<Member> {
    let answer = host.query(&Query::Members.encode()).expect("the list can always be read");
    match Reply::decode(&answer) {
        Ok(Reply::Members(members)) => members,
        other => panic!("{other:?}"),
    }
}

/// Runs one random step: a command, or the outcome of the current change.
fn step(host: &mut Host<Membership>, rng: &mut Rng) {
    let id = rng.below(12);
    let what = rng.below(6);
    let waiting = host.effects().first().map(|effect| effect.id);
    if let Some(effect) = waiting.filter(|_| what > 1) {
        let failed = rng.chance(25);
        let outcome = if failed { Err(Error::new(100, "no")) } else { Ok(Vec::new()) };
        host.effect_done(0, effect, outcome).expect("outcomes are always taken");
        return;
    }
    let command = match what {
        0 | 1 => Command::Add {
            id: if rng.coin() { id } else { 0 },
            name: format!("n{}", rng.below(12)),
            address: format!("h{}:1", rng.below(12)),
        },
        2 => Command::Remove { id },
        3 => Command::Announce { id, incarnation: u128::from(rng.below(3)) },
        _ => Command::Promote { id },
    };
    let _may_be_rejected = host.apply(0, &command.encode());
}

#[test]
fn random_commands_keep_the_member_list_valid() {
    let mut returned = 0;
    for seed in 1..=20 {
        println!("seed {seed}");
        let mut rng = Rng::new(seed);
        let mut host: Host<Membership> = Host::new();
        host.init(&genesis(3).encode()).expect("the first members are sound");
        let mut before = members(&mut host);
        let mut gone_at_the_end = 0;
        let mut used = std::collections::BTreeSet::new();
        for _ in 0..300 {
            let has_run = |it: &&Member| it.is_announced() || it.role == Role::Voter;
            used.extend(before.iter().filter(has_run).map(|it| it.id));
            step(&mut host, &mut rng);
            let after = members(&mut host);
            assert!(after.iter().any(|member| member.role == Role::Voter), "no voter left");
            for old in &before {
                let new = after.iter().find(|member| member.id == old.id).expect("rows stay");
                if (old.role, new.role) == (Role::Gone, Role::Joining) && !used.contains(&old.id) {
                    assert_eq!(new.incarnation, Member::NO_DIRECTORY);
                    returned += 1;
                    continue;
                }
                let moved = old.role != new.role;
                assert!(!moved || old.role.may_become().contains(&new.role), "{old:?} {new:?}");
                assert_eq!((&old.name, &old.address), (&new.name, &new.address), "id re-used");
                assert!(!old.is_announced() || old.incarnation == new.incarnation);
            }
            gone_at_the_end = after.iter().filter(|m| m.role == Role::Gone).count();
            before = after;
        }
        assert!(gone_at_the_end > 0, "the life was too quiet to prove anything");
    }
    assert!(returned > 0, "no id has returned");
}
