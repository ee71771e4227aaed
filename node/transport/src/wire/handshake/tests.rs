//! Tests of the handshake frames, and of the decision to accept a dialler.

use pgraft_random::Rng;

use super::*;
use crate::encryption_setting::EncryptionSetting;
use crate::limits::Timing;
use crate::wire::codec::tests::damage;

fn node(id: u64) -> NodeId {
    NodeId::new(id).unwrap()
}

fn local() -> Local {
    Local {
        cluster: 5,
        genesis_hash: [6; 32],
        node: node(1),
        incarnation: 77,
        token: Bytes::from_static(b"token"),
        seed: 0,
        timing: Timing::default(),
        encryption: EncryptionSetting::default(),
    }
}

fn hello() -> Hello {
    let remote = Local { node: node(2), incarnation: 88, ..local() };
    Hello::of(&remote, node(1), Purpose::Messages)
}

const MEMBER: Membership = Membership::Member { incarnation: 88 };

#[test]
fn greetings_survive_encoding_and_decoding() {
    for purpose in [Purpose::Messages, Purpose::Requests, Purpose::Snapshot] {
        let hello = Hello { purpose, ..hello() };
        assert_eq!(Hello::decode(hello.encode().into()), Ok(hello));
    }
    let welcome = Welcome { version: 1, node: node(3), incarnation: u128::MAX };
    assert_eq!(Welcome::decode(welcome.encode().into()), Ok(welcome));
    for refusal in ConnectionRefusal::all() {
        assert_eq!(ConnectionRefusal::decode(refusal.encode().into()), Ok(refusal));
    }
    let join = Join { token: Bytes::from_static(b"t"), request: Bytes::from_static(b"name") };
    assert_eq!(Join::decode(join.encode().into()), Ok(Ok(join)));
}

#[test]
fn each_difference_has_its_reason() {
    let check = |membership, hello: Hello| check_hello(&local(), membership, &hello);
    assert_eq!(check(MEMBER, hello()), Ok(1));
    assert_eq!(check(Membership::Member { incarnation: 0 }, hello()), Ok(1));
    let cases = [
        (MEMBER, Hello { version_min: 2, version_max: 9, ..hello() }, ConnectionRefusal::Version),
        (MEMBER, Hello { version_min: 0, version_max: 0, ..hello() }, ConnectionRefusal::Version),
        (MEMBER, Hello { cluster: 4, ..hello() }, ConnectionRefusal::WrongCluster),
        (MEMBER, Hello { genesis_hash: [0; 32], ..hello() }, ConnectionRefusal::WrongGenesis),
        (MEMBER, Hello { to: node(3), ..hello() }, ConnectionRefusal::NotForMe),
        (Membership::Unknown, hello(), ConnectionRefusal::UnknownNode),
        (Membership::Removed, hello(), ConnectionRefusal::Removed),
        (Membership::Member { incarnation: 99 }, hello(), ConnectionRefusal::Incarnation),
        // A node of another cluster must not learn that the id was removed here.
        (Membership::Removed, Hello { cluster: 4, ..hello() }, ConnectionRefusal::WrongCluster),
        (Membership::Removed, Hello { to: node(3), ..hello() }, ConnectionRefusal::NotForMe),
    ];
    for (membership, hello, reason) in cases {
        assert_eq!(check(membership, hello.clone()), Err(reason), "{membership:?} {hello:?}");
    }
    assert_eq!(check(MEMBER, Hello { version_min: 0, version_max: 9, ..hello() }), Ok(1));
}

#[test]
fn only_the_same_token_matches() {
    let join = |token: &'static [u8]| Join { token: token.into(), request: Bytes::new() };
    assert!(join(b"token").has_token(b"token"));
    for wrong in [&b""[..], b"toke", b"tokenn", b"Token", b"tokeN"] {
        assert!(!join(b"token").has_token(wrong), "{wrong:?}");
    }
    assert!(join(b"").has_token(b""));
}

#[test]
fn damaged_greetings_never_panic() {
    let seed = 31;
    println!("seed {seed}");
    let mut rng = Rng::new(seed);
    let join = Join { token: Bytes::from_static(b"token"), request: Bytes::from_static(b"name") };
    let welcome = Welcome { version: 1, node: node(3), incarnation: 1 };
    let refusal = ConnectionRefusal::Removed;
    let good = [hello().encode(), welcome.encode(), refusal.encode(), join.encode()];
    let mut refused = 0;
    for round in 0..20_000 {
        let mut bytes = good[round % good.len()].clone();
        damage(&mut rng, &mut bytes);
        let bytes = Bytes::from(bytes);
        refused += usize::from(match round % good.len() {
            0 => Hello::decode(bytes).is_err(),
            1 => Welcome::decode(bytes).is_err(),
            2 => ConnectionRefusal::decode(bytes).is_err(),
            _ => Join::decode(bytes).is_err(),
        });
    }
    println!("{refused} refused");
    assert!(refused > 2000);
}
