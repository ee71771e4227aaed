//! Tests that a value comes out as it went in, or is refused.

#![allow(clippy::unwrap_used, reason = "a panic is how a test fails")]

use std::collections::{BTreeMap, HashMap};

use pgraft_sdk::native::Sandbox;
use pgraft_sdk::typed::{
    Caller, Context, Encoding, Error, Item, Machine, decode_reply, send_command, wake_at,
};
use serde::{Deserialize, Serialize};

macro_rules! types {
    ($($item:item)*) => { $(#[derive(Debug, PartialEq, Serialize, Deserialize)] $item)* };
}

types! {
    struct Sparse { #[serde(default, skip_serializing_if = "Option::is_none")] note: Option<u8> }
    #[serde(untagged)]
    enum Untagged { Number(u8) }
    enum Gap { #[serde(skip)] _Unused, Second, Third }
    struct Short { paid: u64 }
    struct Long { paid: u64, #[serde(default)] note: String }
    enum Order { Put(f64), Take(Option<Option<u8>>) }
}

struct Values;

impl Machine for Values {
    const NAME: &'static str = "values";
    type Config = ();
    type Command = String;
    type Reply = f64;
    type Query = [f64; 1];
    type Answer = f64;
    type Error = Error;

    fn apply(_: &Context, _: &Caller, command: String) -> Result<f64, Error> {
        match &*command {
            "sparse" => Item::new(1).put(&vec![Sparse { note: None }]),
            "untagged" => Item::new(1).put(&Untagged::Number(1)),
            "gap" => Item::new(1).put(&Gap::Second),
            "nan" => return Ok(f64::NAN),
            "zero" => wake_at(Some(0)),
            "send" => {
                for order in [Order::Put(1.5), Order::Put(f64::NAN), Order::Take(Some(None))] {
                    send_command("other", &order);
                }
                send_command("other", &BTreeMap::from([((1, 2), 3)]));
                send_command("other", &7);
            }
            _ => {
                Item::<HashMap<_, _>>::new(2)
                    .put(&(0..50).map(|n| (n, Order::Take(None))).collect());
                Item::new(1).put(&Short { paid: 300 });
                assert_eq!(Item::new(1).get(), Some(Long { paid: 300, note: String::new() }));
            }
        }
        Ok(0.0)
    }

    fn query(_: &Context, [number]: [f64; 1]) -> Result<f64, Error> {
        Ok(number)
    }
}

fn after(command: &str) -> Result<Sandbox<Values>, Error> {
    let mut sandbox = Sandbox::new(()).unwrap();
    sandbox.apply_json(&format!("{command:?}")).map(|_| sandbox)
}

#[test]
fn what_would_not_come_back_is_refused() {
    for (command, says) in [
        ("sparse", "\"note\" is left out"),
        ("untagged", "untagged"),
        ("gap", "another value"),
        ("nan", "JSON has no NaN"),
    ] {
        let why = match std::panic::catch_unwind(|| after(command).err().unwrap().message) {
            Ok(message) => message,
            Err(panic) => panic
                .downcast::<String>()
                .map_or_else(|other| other.downcast::<&str>().unwrap().to_string(), |text| *text),
        };
        assert!(why.contains(says), "{command}: {why}");
    }
}

#[test]
fn a_new_last_field_gets_its_default() {
    assert!(after("longer").is_ok());
}

#[test]
fn a_timer_for_the_time_zero_runs() {
    assert_eq!(after("zero").unwrap().advance(1), 1);
}

#[test]
fn floats_keep_their_last_digit() {
    let mut sandbox = Sandbox::<Values>::new(()).unwrap();
    for number in (1..500).map(|n| (f64::from(n) + 0.5).sqrt() * 41.7) {
        assert_eq!(sandbox.query_json(&format!("[{number}]")).unwrap().parse(), Ok(number));
    }
}

#[test]
fn a_sent_command_has_names_unless_json_would_change_it() {
    let sent = after("send").unwrap().sent_commands();
    assert_eq!(sent[0].2, br#"{"Put":1.5}"#);
    assert!(sent[1..].iter().all(|(_, _, bytes)| Encoding::of(bytes) == Ok(Encoding::Compact)));
    for encoding in [Encoding::Json, Encoding::Compact] {
        assert_eq!(decode_reply(&Ok(encoding.encode(&9))), Ok(9));
    }
}
