//! Imported pairs keep their revisions, and never replace the work of a client.

use pgraft_kv::*;
use pgraft_sdk::native::Host;

fn pair(key: &str, mod_revision: i64) -> KeyValue {
    KeyValue {
        key: key.into(),
        create_revision: 2,
        mod_revision,
        version: 3,
        ..KeyValue::default()
    }
}

fn replace(pairs: &[KeyValue]) -> Vec<u8> {
    Import::Replace { key: vec![0], range_end: vec![0], pairs: pairs.to_vec() }.encode()
}

fn begin(revision: i64) -> Vec<u8> {
    Import::Begin { revision }.encode()
}

fn all(host: &mut Host<Kv>) -> RangeReply {
    match Reply::decode(
        &host.query(&Query::Range(RangeRequest::prefix(b"")).encode()).expect("a reply"),
    ) {
        Ok(Reply::Range(range)) => range,
        other => panic!("{other:?}"),
    }
}

#[test]
fn a_later_import_replaces_an_earlier_one_until_a_client_writes() {
    let mut host: Host<Kv> = Host::new();
    let refusal = |outcome: pgraft_sdk::Outcome| outcome.unwrap_err().code;
    assert_eq!(refusal(host.apply(0, &replace(&[]))), Rejection::InvalidImport.code());
    host.apply(0, &Command::Put(Put::new("a", "")).encode()).unwrap();
    assert_eq!(refusal(host.apply(0, &begin(100))), Rejection::HasKeys.code());
    host.apply(0, &Command::DeleteRange(DeleteRange::key("a")).encode()).unwrap();

    host.apply(0, &begin(100)).unwrap();
    for wrong in [[pair("b", 5), pair("a", 5)], [pair("a", 5), pair("b", 101)]] {
        assert_eq!(refusal(host.apply(0, &replace(&wrong))), Rejection::InvalidImport.code());
    }
    host.apply(0, &replace(&[pair("a", 50), pair("b", 50)])).unwrap();
    host.apply(0, &begin(200)).unwrap();
    let ended = KeyValue { lease: 7, ..pair("d", 9) };
    host.apply(0, &replace(&[pair("b", 200), pair("c", 7), ended])).unwrap();
    assert_eq!(
        (all(&mut host).revision, all(&mut host).kvs),
        (201, vec![pair("b", 200), pair("c", 7)])
    );

    host.apply(0, &Command::Put(Put::new("c", "new")).encode()).unwrap();
    host.apply(0, &replace(&[pair("c", 7)])).unwrap();
    host.apply(0, &Command::Compact { revision: 202 }.encode()).unwrap();
    assert_eq!(
        all(&mut host).kvs,
        [KeyValue { version: 4, value: "new".into(), ..pair("c", 202) }]
    );
    assert_eq!(refusal(host.apply(0, &begin(300))), Rejection::HasKeys.code());
}
