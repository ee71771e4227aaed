//! Jepsen's `long-fork`: each key is written once, and a read has all keys of one group. Of two
//! reads of a group, one must have all values of the other.

use std::collections::{BTreeMap, HashMap};

use crate::check::{Findings, ORIGINS, Violations};
use crate::history::{History, Outcome};

/// Judges a history.
///
/// # Errors
/// If a key is written twice, or the reads do not divide the keys into groups.
pub fn check(history: &History) -> Result<Findings, String> {
    let at = |place: u32| &history.transactions[place as usize];
    let refuse = |one, other, what: &str, key| {
        let (one, other, key) = (at(one).number, at(other).number, history.atoms.show(key));
        Err(format!("T{one} and T{other} {what} key {key}; this needs --model rw-register"))
    };
    let mut writes = HashMap::new();
    for (place, it) in history.places().filter(|it| it.1.outcome != Outcome::Aborted) {
        for (key, value) in it.appends() {
            if let Some((other, _)) = writes.insert(key, (place, value)) {
                return refuse(other, place, "both write", key);
            }
        }
    }
    let values = |place| {
        BTreeMap::from_iter(at(place).reads().map(|(key, list)| (key, history.lists.last(list))))
    };
    let (mut first_readers, mut reads) = (HashMap::new(), Vec::new());
    let [mut forks, mut origins]: [Violations; 2] = Default::default();
    for (place, _) in history.places() {
        let (own, mut group) = (values(place), None);
        if at(place).reads().any(|(key, list)| own[&key] != history.lists.last(list)) {
            forks.add("changed value", &[place], || "two reads of one key differ".into());
        }
        for (&key, &value) in &own {
            let (first, size) = *first_readers.entry(key).or_insert((place, own.len()));
            let group = *group.get_or_insert(first);
            if size != own.len() || group != first {
                return refuse(first.min(group), place, "read different groups, one with", key);
            }
            if value.is_some() && value != writes.get(&key).map(|it| it.1) {
                let why = || format!("no write gave key {} this value", history.atoms.show(key));
                origins.add("invented or aborted value", &[place], why);
            }
        }
        reads.extend(group.map(|group| (group, own.values().flatten().count(), place)));
    }
    reads.sort_unstable();
    let mut has_evidence = false;
    for pair in reads.windows(2).filter(|it| it[0].0 == it[1].0) {
        let places = [pair[0].2, pair[1].2];
        let [fewer, more] = places.map(values);
        has_evidence |= pair[1].1 > 0 && more.len() > 1;
        if fewer.iter().any(|(key, value)| value.is_some() && more[key] != *value) {
            forks.add("long fork", &places, || "each read has a value that the other lacks".into());
        }
    }
    let says = format!("{} reads agree on the order of the writes in their group", reads.len());
    let mut findings = Findings::of(vec![
        ("order", forks.verdict(history, says)),
        (ORIGINS, origins.verdict(history, "each value was written".to_owned())),
    ]);
    findings.require(has_evidence, "no group with several keys and a value was read twice");
    Ok(findings)
}
