//! Judges the isolation level by the cycles that it forbids, and puts them into words.

use pgraft_judge::Verdict;

use super::cycles::Graph;
use super::dependencies::{Dependencies, Edge, Kind};
use super::versions::Versions;
use super::{Demands, Level, Order, failure};
use crate::Atom;

/// Of a longer cycle, the verdict explains only this number of links.
const EXPLAINED_MAX: usize = 50;
/// With more edges on cycles, only the shortest cycle is reported, and no other kinds.
const NARROWED_EDGES_MAX: usize = 1_000_000;

/// Transactions of which each comes before the next, and the last before the first.
#[derive(Clone, Debug)]
pub struct Cycle {
    /// `G0`, `G1c`, `G-single`, `G-nonadjacent` or `G2`.
    pub kind: &'static str,
    /// The order that it needs.
    pub order: Option<Order>,
    /// Its transactions.
    pub links: Vec<Link>,
    /// Whether the search for a shorter cycle was complete.
    pub is_shortest: bool,
}

/// A transaction of a cycle.
#[derive(Clone, Debug)]
pub struct Link {
    /// Its place in the history.
    pub place: usize,
    /// The kind of the dependency that leads to the next one.
    pub label: &'static str,
    /// A sentence about that dependency.
    pub reason: String,
}

impl Cycle {
    /// The kind with the order, and its common name.
    pub fn name(&self) -> String {
        let common = match (self.kind, self.order) {
            ("G0", _) => "writes out of order",
            ("G1c", _) => "read from a later transaction",
            ("G-single", None) => "read skew or lost update",
            ("G-single", _) => "old read",
            ("G2", _) => "write skew",
            _ => "long fork",
        };
        format!("{}{} ({common})", self.kind, in_words(self.order))
    }
}

fn in_words(order: Option<Order>) -> &'static str {
    match order {
        None => "",
        Some(Order::Sessions) => " with the order of sessions",
        Some(Order::RealTime) => " with the order of real time",
    }
}

/// The cycles to look for. Each class includes those before it.
#[derive(Clone, Copy, PartialEq, PartialOrd)]
enum Class {
    Writes,
    Reads,
    Snapshots,
    All,
}

/// The first class and order whose cycles can have this edge.
fn needs(edge: &Edge) -> (Class, Option<Order>) {
    match edge.kind {
        Kind::WriteWrite => (Class::Writes, None),
        Kind::WriteRead => (Class::Reads, None),
        Kind::ReadWrite => (Class::Snapshots, None),
        Kind::Session => (Class::Writes, Some(Order::Sessions)),
        Kind::RealTime => (Class::Writes, Some(Order::RealTime)),
    }
}

pub(super) fn check(versions: &Versions<'_>, demands: &Demands<'_>) -> (Verdict, Vec<Cycle>) {
    let (level, order) = (demands.level, demands.order());
    let mut graph = Dependencies::of_writes(versions);
    graph.add_reads(|it| level > Level::ReadCommitted && demands.covers(it));
    graph.add_sessions(|it| order.is_some() && demands.covers(it));
    graph.add_real_time(|it| order == Some(Order::RealTime) && demands.covers(it));
    let (mut cycles, update) = (find(versions, &graph, level), graph.lost_update);
    let mut claim = claim(demands);
    if cycles.is_empty() && versions.transactions().any(|(_, it)| !demands.covers(it)) {
        // A standby shows commits in the order of the WAL, and the primary in a slightly different
        // one. So the snapshots of the two are not compared.
        graph = Dependencies::of_writes(versions);
        graph.add_reads(|it| it.is_on_standby);
        graph.add_sessions(|_| order.is_some());
        cycles = find(versions, &graph, Level::Serializable);
        if !cycles.is_empty() {
            "one order of commits on the standbys".clone_into(&mut claim);
        }
    }
    let unordered = versions.keys.values().map(|it| it.unread.len()).filter(|count| *count > 1);
    let verdict = match (update, unordered.sum::<usize>()) {
        _ if !cycles.is_empty() => explain(versions, &claim, &cycles),
        (Some(update), _) => lost_update(versions, &claim, update),
        (None, count @ 1..) if level == Level::RepeatableRead => Verdict::pass(format!(
            "{claim}; the orders of {count} appends that nobody has read were not tried"
        )),
        (None, _) => Verdict::pass(claim),
    };
    (verdict, cycles)
}

pub(super) fn claim(demands: &Demands<'_>) -> String {
    format!("{}{}", demands.level, in_words(demands.order))
}

pub(super) fn lost_update(versions: &Versions<'_>, claim: &str, it: (Atom, [u32; 2])) -> Verdict {
    let key = versions.history.atoms.show(it.0);
    let what = format!("two transactions read the same state of key {key} and changed it");
    failure(versions.history, format!("not {claim}: lost update, {what}"), &it.1)
}

/// Narrows the graph class by class and order by order, and takes the shortest cycle of each.
pub(super) fn find(versions: &Versions<'_>, all: &Dependencies<'_>, level: Level) -> Vec<Cycle> {
    let widest = if level == Level::RepeatableRead { Class::Snapshots } else { Class::All };
    let whole = Graph::new(all, &all.edges, widest == Class::Snapshots);
    let (mut on_cycles, mut cycles) = (whole.edges_on_cycles(), Vec::new());
    if on_cycles.len() > NARROWED_EDGES_MAX {
        return Vec::from_iter(whole.shortest_cycle().map(|it| describe(versions, it.0, it.1)));
    }
    drop(whole);
    for order in [Some(Order::RealTime), Some(Order::Sessions), None] {
        on_cycles.retain(|edge| needs(edge).1 <= order);
        if on_cycles.iter().all(|edge| needs(edge).1 != order) {
            continue;
        }
        let mut edges = on_cycles.clone();
        let classes = [Class::All, Class::Snapshots, Class::Reads, Class::Writes];
        for class in classes.into_iter().filter(|class| *class <= widest) {
            edges.retain(|edge| needs(edge).0 <= class);
            let graph = Graph::new(all, &edges, class == Class::Snapshots);
            let Some((cycle, is_shortest)) = graph.shortest_cycle() else { break };
            cycles.push(describe(versions, cycle, is_shortest));
            edges = graph.edges_on_cycles();
        }
    }
    cycles.sort_by_key(|it| (it.kind, it.order, it.links.len()));
    cycles.dedup_by(|it, kept| it.kind == kept.kind && it.links.len() >= kept.links.len());
    cycles.sort_by_key(|it| (it.links.len(), it.order));
    cycles
}

fn describe(versions: &Versions<'_>, edges: Vec<Edge>, is_shortest: bool) -> Cycle {
    let pairs = || edges.iter().zip(edges.iter().cycle().skip(1));
    let misses = |edge: &Edge| edge.kind == Kind::ReadWrite;
    let kind = match edges.iter().filter(|it| misses(it)).count() {
        0 if edges.iter().any(|it| it.kind == Kind::WriteRead) => "G1c",
        0 => "G0",
        1 => "G-single",
        _ if pairs().any(|(one, next)| misses(one) && misses(next)) => "G2",
        _ => "G-nonadjacent",
    };
    let mut links = Vec::from_iter(pairs().map(|(before, edge)| {
        let [a, b] = [before.to, edge.to].map(|it| format!("T{}", versions.transaction(it).number));
        let value = || versions.show(edge.append);
        let (label, why) = match edge.kind {
            Kind::WriteWrite => ("write-write", format!("{b} put {} after {a}'s", value())),
            Kind::WriteRead => ("write-read", format!("{b} read {}, from {a}", value())),
            Kind::ReadWrite => ("read-write", format!("{a} missed {}, from {b}", value())),
            Kind::Session => ("session", "one session ran them in this order".to_owned()),
            Kind::RealTime => ("real time", format!("{a} ended before {b} began")),
        };
        Link { place: before.to as usize, label, reason: format!("{a} is before {b}: {why}") }
    }));
    let earliest = (0..links.len()).min_by_key(|at| links[*at].place).unwrap_or(0);
    links.rotate_left(earliest);
    Cycle { kind, order: edges.iter().filter_map(|it| needs(it).1).max(), links, is_shortest }
}

pub(super) fn explain(versions: &Versions<'_>, claim: &str, cycles: &[Cycle]) -> Verdict {
    let names = Vec::from_iter(cycles.iter().map(Cycle::name)).join(", ");
    let (cycle, count) = (&cycles[0], cycles[0].links.len());
    let links = &cycle.links[..count.min(EXPLAINED_MAX)];
    let places = Vec::from_iter(links.iter().map(|it| it.place as u32));
    let mut verdict = failure(versions.history, format!("not {claim}: {names}"), &places);
    verdict.window.extend(links.iter().map(|it| it.reason.clone()));
    if count > EXPLAINED_MAX {
        verdict.window.push(format!("and so on; the cycle has {count} transactions"));
    }
    if cycles.iter().any(|it| !it.is_shortest) {
        verdict.window.push("the search for a shorter cycle stopped at its limit".to_owned());
    }
    verdict
}
