//! Elle's `rw-register`. A read shows only the last write of a key. So the graph first gets the
//! dependencies that hold in every order of the writes, and then a search looks for an order.

use std::collections::BTreeMap;

use pgraft_judge::Verdict;

use super::dependencies::{Dependencies, Kind};
use super::versions::Versions;
use super::{Demands, Findings, Level, ORIGINS, Order, Violations, isolation, write_order};
use crate::Atom;
use crate::history::{History, Outcome, Step};

/// The transactions that have read a key before they wrote it, or without writing it.
#[derive(Default)]
struct Readers {
    of_write: Vec<Vec<u32>>,
    of_nil: BTreeMap<Atom, Vec<u32>>,
}

/// Judges a history by the level and the order of the demands.
///
/// # Errors
/// If two steps write the same value to a key.
pub fn check_registers(history: &History, demands: &Demands<'_>) -> Result<Findings, String> {
    let versions = Versions::of_registers(history)?;
    let (readers, mut findings) = check_values(&versions);
    let (has_snapshots, order) = (demands.level > Level::ReadCommitted, demands.order());
    let mut graph = Dependencies::of_writes(&versions);
    for (write, readers) in (0..).zip(&readers.of_write) {
        let it = versions.append(write);
        readers.iter().for_each(|reader| graph.add(it.writer, *reader, Kind::WriteRead, write));
        // A reader that also writes the key has written the next value.
        let writes = &versions.keys[&it.key].unread;
        let mut updates = readers.iter().filter(|_| has_snapshots).filter_map(|reader| {
            let at = writes.binary_search_by_key(reader, |it| versions.append(*it).writer).ok()?;
            Some((*reader, writes[at]))
        });
        if let Some((updater, next)) = updates.next() {
            readers.iter().for_each(|reader| graph.add(*reader, updater, Kind::ReadWrite, next));
            let lost = updates.next().map(|other| (it.key, [updater, other.0]));
            graph.lost_update = graph.lost_update.or(lost);
        }
    }
    for (key, readers) in readers.of_nil {
        if has_snapshots && versions.keys.contains_key(&key) {
            graph.add_unread(key, readers);
        }
    }
    graph.add_sessions(|_| order.is_some());
    graph.add_real_time(|_| order == Some(Order::RealTime));
    let claim = isolation::claim(demands);
    if graph.lost_update.is_none() {
        findings.cycles = isolation::find(&versions, &graph, demands.level);
    }
    let verdict = match graph.lost_update {
        Some(update) => isolation::lost_update(&versions, &claim, update),
        None if !findings.cycles.is_empty() => {
            isolation::explain(&versions, &claim, &findings.cycles)
        }
        None if !has_snapshots => Verdict::pass(claim),
        None => write_order::search(&versions, graph, &readers.of_write, demands, &claim),
    };
    findings.verdicts.push(("isolation", verdict));
    Ok(findings)
}

fn check_values(versions: &Versions<'_>) -> (Readers, Findings) {
    let (history, mut count, mut readers) = (versions.history, 0, Readers::default());
    readers.of_write.resize(versions.appends.len(), Vec::new());
    let [mut wrong, mut invented]: [Violations; 2] = Default::default();
    for (reader, transaction) in history.places().filter(|it| it.1.is_committed()) {
        let mut own = BTreeMap::new();
        for step in &transaction.steps {
            if let Step::Append(key, value) = *step {
                own.insert(key, value);
            }
            let Step::Read(key, Some(list)) = *step else { continue };
            let (value, write) = (history.lists.last(list), versions.last_append[list as usize]);
            let writer = write.map_or(reader, |it| versions.append(it).writer);
            let why = || {
                format!("see what T{} read of key {}", transaction.number, history.atoms.show(key))
            };
            let mut report = |name| wrong.add(name, &[reader, writer], why);
            count += usize::from(write.is_some());
            match (own.get(&key), write) {
                (Some(own), _) if value == Some(*own) => {}
                (Some(_), _) => report("own write missed"),
                (_, None) if value.is_some() => invented.add("invented value", &[reader], why),
                (_, None) => readers.of_nil.entry(key).or_default().push(reader),
                _ if writer == reader => report("future read"),
                (_, Some(it)) if versions.writer(it).outcome == Outcome::Aborted => {
                    report("aborted read (G1a)");
                }
                (_, Some(it)) if versions.append(it).is_intermediate => {
                    report("intermediate read (G1b)");
                }
                (_, Some(it)) => readers.of_write[it as usize].push(reader),
            }
        }
    }
    readers.of_write.iter_mut().for_each(Vec::dedup);
    let mut findings = Findings::of(vec![
        ("values", wrong.verdict(history, format!("{count} reads have committed values"))),
        (ORIGINS, invented.verdict(history, "each value was written".to_owned())),
    ]);
    findings.require(count > 0, "no committed transaction has read a written value");
    (readers, findings)
}
