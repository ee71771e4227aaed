//! Describes Rust types with the SDK, and then shows and compares their rows.

#![allow(clippy::unwrap_used, reason = "a panic is how a test fails")]

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::num::NonZeroU32;
use std::sync::Arc;
use std::time::Duration;

use pgraft_layout::{Comparison, Layout, Lines};
use pgraft_sdk::typed::{Encoding, Item, Key, Table, describe};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

macro_rules! types {
    ($($item:item)*) => { $(#[derive(Serialize, Deserialize)] $item)* };
}

fn layout(tables: &[String]) -> Layout {
    Layout::parse(&describe::<()>(tables, &[])).unwrap()
}

fn item<V: Serialize + DeserializeOwned>() -> Layout {
    layout(&[Item::<V>::new(1).describe("rows::ROWS")])
}

fn stored(value: &impl Serialize) -> Vec<u8> {
    Encoding::Compact.encode(value).split_off(1)
}

fn line(layout: Layout, key: &[u8], value: &[u8]) -> String {
    let mut out = Vec::new();
    Lines::new(Some(Arc::new(layout)), None).unwrap().write(key, value, &mut out);
    String::from_utf8(out).unwrap()
}

#[track_caller]
fn assert_shown<V: Serialize + DeserializeOwned>(value: &impl Serialize, json: &str) {
    let expected = format!("{{\"table\":\"rows\",\"key\":null,\"value\":{json}}}\n");
    assert_eq!(line(item::<V>(), &[1], &stored(value)), expected);
}

#[track_caller]
fn assert_like_serde<V: Serialize + DeserializeOwned>(value: V) {
    assert_shown::<V>(&value, &serde_json::to_string(&value).unwrap());
}

/// The refusal when a row is read with the type `New`, or an empty text.
fn verdict<Old, New>(row: &impl Serialize) -> String
where
    Old: Serialize + DeserializeOwned,
    New: Serialize + DeserializeOwned,
{
    let (old, new) = (item::<Old>(), item::<New>());
    Comparison::new(Some(&old), &new).kept_row(&[1], &stored(row)).err().unwrap_or_default()
}

types! {
    enum State { Open, Paid(u32), Split(i8, char), Held { by: Option<String> } }
    struct Wrapper<T> { inner: T }
    enum Sum { Add(Box<Sum>, Box<Sum>), Many(Vec<Sum>), Number(i64) }
    struct Tree(Vec<Tree>);
    #[serde(try_from = "String")]
    struct Code(String);
    struct Checked { code: Code, pair: (NonZeroU32, bool), #[serde(skip)] _cache: u8, last: u8 }
    struct Account { paid: u64, owed: u64 }
    struct Sorted { owed: u64, paid: u64 }
    struct Renamed { #[serde(alias = "paid")] settled: u64, owed: u64 }
    struct Replaced { settled: u64, owed: u64 }
    struct Longer { paid: u64, owed: u64, #[serde(default = "seven")] fee: u8 }
    struct Cheaper { paid: u64, owed: u64, #[serde(default)] fee: u8 }
    struct Demanding { paid: u64, owed: u64, fee: Option<u8> }
    enum Two { Open, Paid }
    enum Three { Open, #[serde(alias = "Paid")] Settled, Refunded }
    enum Shifted { Draft, Open, Paid }
    struct Node { next: Vec<Node> }
    struct LongerNode { next: Vec<LongerNode>, #[serde(default)] size: u8 }
}

fn seven() -> u8 {
    7
}

impl TryFrom<String> for Code {
    type Error = &'static str;

    fn try_from(text: String) -> Result<Code, &'static str> {
        if text.starts_with("X-") { Ok(Code(text)) } else { Err("no code") }
    }
}

#[test]
fn values_are_shown_as_serde_shows_them() {
    assert_like_serde((u128::MAX, i128::MIN, u64::MAX, i64::MIN, -1_i16, 200_u8, -128_i8, ()));
    assert_like_serde((0.1_f32, 1e300, -0.0, "a\0\"\\\n😀".to_owned(), [7_u8; 32]));
    let held = State::Held { by: Some(String::new()) };
    assert_like_serde(vec![State::Open, State::Paid(300), State::Split(-3, 'é'), held]);
    assert_like_serde(Wrapper {
        inner: Wrapper { inner: (Wrapper { inner: 1 }, Some(Two::Paid)) },
    });
    let many = Sum::Many(vec![Sum::Number(-5)]);
    assert_like_serde(Sum::Add(Box::new(Sum::Number(1)), Box::new(many)));
    assert_like_serde(Tree(vec![Tree(vec![Tree(Vec::new())]), Tree(Vec::new())]));
    assert_like_serde(BTreeMap::from([(1, Ok(Duration::new(1, 2))), (2, Err(3..4))]));
    let (code, pair) = (Code("X-1".into()), (NonZeroU32::MAX, true));
    assert_like_serde(Checked { code, pair, _cache: 0, last: 9 });
    assert_like_serde((Renamed { settled: 1, owed: 2 }, Some(Three::Settled), Three::Refunded));
}

#[test]
fn values_that_json_lacks_are_shown_in_another_form() {
    assert_shown::<[f64; 2]>(&[f64::NAN, f64::NEG_INFINITY], r#"["NaN","-Infinity"]"#);
    assert_shown::<BTreeMap<(u8, u8), u8>>(&vec![[1_u8, 2, 3]], r#"{"[1,2]":3}"#);
    assert_shown::<IpAddr>(&IpAddr::from([127, 0, 0, 1]), r#"{"V4":[127,0,0,1]}"#);
    assert_shown::<(Code, u8)>(&("X-", 1_u8), r#"{"hex":"02582d01"}"#);
    assert_shown::<Longer>(&Account { paid: 1, owed: 2 }, r#"{"paid":1,"owed":2,"fee":7}"#);
}

#[test]
fn keys_are_shown() {
    fn shown<K: Key>(key: K) -> String {
        let mut bytes = vec![1];
        key.write_key(&mut bytes);
        line(layout(&[Table::<K, ()>::new(1).describe("T")]), &bytes, &[])
    }
    let line = shown((-2_i32, "a\0b".to_owned(), Some(u128::MAX), ([1_u8], vec![0_u8], true)));
    let key = format!(r#"[-2,"a\u0000b",{},[{{"hex":"01"}},{{"hex":"00"}},true]]"#, u128::MAX);
    assert!(line.contains(&key), "{line}");
}

#[test]
fn harmless_changes_are_accepted() {
    let account = Account { paid: 100, owed: 5 };
    assert_eq!(verdict::<Account, Longer>(&account), "");
    assert_eq!(verdict::<Longer, Account>(&account), "");
    assert_eq!(verdict::<Longer, Cheaper>(&(&account, 1_u8)), "");
    assert_eq!(verdict::<Account, Renamed>(&account), "");
    assert_eq!(verdict::<Renamed, Account>(&account), "");
    assert_eq!(verdict::<Vec<Two>, Vec<Three>>(&vec![Two::Paid]), "");
    assert_eq!(verdict::<Three, Two>(&Three::Settled), "");
    assert_eq!(verdict::<u32, u64>(&u32::MAX), "");
    assert_eq!(verdict::<u64, u16>(&65_535_u64), "");
}

#[test]
fn harmful_changes_are_refused_with_the_table_and_the_field() {
    let account = Account { paid: 100, owed: 5 };
    for (refusal, says) in [
        (verdict::<Account, Sorted>(&account), r#""paid" of value would be read as "owed""#),
        (verdict::<Account, Replaced>(&account), r#"alias = "paid""#),
        (verdict::<Account, Demanding>(&account), r#""fee" lacks #[serde(default)]"#),
        (verdict::<Longer, Cheaper>(&account), r#"default of the field "fee""#),
        (verdict::<Longer, Account>(&(&account, 1_u8)), r#"lacks the field "fee""#),
        (verdict::<Vec<Account>, Vec<Longer>>(&vec![&account]), r#"field "fee""#),
        (verdict::<Node, LongerNode>(&0_u8), r#"field "size""#),
        (verdict::<Two, Shifted>(&Two::Open), r#""Open" of value would be read as "Draft""#),
        (verdict::<Three, Two>(&Three::Refunded), r#"lacks the variant "Refunded""#),
        (verdict::<Wrapper<u64>, Wrapper<i64>>(&2_u64), "value.inner is stored as u64"),
        (verdict::<u8, u16>(&1_u8), "would be read as u16"),
        (verdict::<u64, u16>(&65_536_u64), "would be read as u16"),
    ] {
        assert!(refusal.contains(says) && refusal.contains("table \"rows\""), "{says}: {refusal}");
    }
}

#[test]
fn rows_stay_in_their_table() {
    let table = |name, number| Table::<u8, u8>::new(number).describe(name);
    let old = layout(&[table("A", 1), table("B", 2)]);
    let verdict = |new: &[String], number| {
        Comparison::new(Some(&old), &layout(new)).kept_row(&[number, 0], &[0])
    };
    assert_eq!(verdict(&[table("RENAMED", 1), table("C", 3)], 1), Ok(()));
    assert!(verdict(&[table("B", 2)], 1).unwrap_err().contains("nothing would read"));
    assert!(verdict(&[table("A", 2), table("B", 1)], 1).unwrap_err().contains("looks for them"));
    assert!(verdict(&[table("C", 3)], 3).unwrap_err().contains("stored already"));
    let signed = Table::<i8, u8>::new(1).describe("A");
    assert!(verdict(&[signed], 1).unwrap_err().contains("key is stored as u8"));
    let twice = Layout::parse(&describe::<()>(&[table("A", 1), table("B", 1)], &[]));
    assert!(twice.unwrap_err().contains("share rows"));
}

#[test]
fn old_tables_and_commands_are_compared() {
    let old = describe::<Two>(&[Item::<Account>::new(1).describe("A")], &[]);
    let new = describe::<Shifted>(&[], &[Item::<Sorted>::new(1).describe("OLD")]);
    let (old, new) = (Layout::parse(&old).unwrap(), Layout::parse(&new).unwrap());
    let comparison = Comparison::new(Some(&old), &new);
    assert!(comparison.misread_by_conversion().next().unwrap().1.contains("\"paid\""));
    assert!(comparison.misread_command().unwrap().contains("\"Draft\""));
}

#[test]
#[should_panic = "value.inner could never be read"]
fn a_type_that_postcard_cannot_read_has_no_description() {
    item::<Wrapper<serde_json::Value>>();
}

#[test]
fn no_description_exhausts_the_stack_or_the_memory() {
    for format in [r#"{"recursive":0}"#, r#"{"recursive":9}"#, r#"{"list":"unit"}"#, "\"json\""] {
        let text = format!(r#"{{"tables":[{{"name":"t","key":"raw","value":{format}}}]}}"#);
        let line = line(Layout::parse(&text).unwrap(), &[], &[255, 255, 255, 255, 15]);
        assert!(line.contains(r#"{"hex":"ffffffff0f"},"error":"#), "{line}");
    }
}
