//! The graph in which an edge says that one transaction comes before another.
//!
//! The first nodes are the transactions. The others are *hubs*, which connect many transactions
//! with many others by a linear number of edges.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use super::versions::Versions;
use crate::atoms::Atom;
use crate::history::{Step, Transaction};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    /// The second has appended after the first.
    WriteWrite,
    /// The second has read an append of the first.
    WriteRead,
    /// The first has missed an append of the second.
    ReadWrite,
    Session,
    RealTime,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Edge {
    pub(super) from: u32,
    pub(super) to: u32,
    pub(super) kind: Kind,
    /// The append that proves an edge of the first three kinds, if it leads to a transaction.
    pub(super) append: u32,
}

pub(super) struct Dependencies<'a> {
    versions: &'a Versions<'a>,
    pub(super) edges: Vec<Edge>,
    /// For each hub: no earlier transaction than this one can be reached from it.
    hubs: Vec<u32>,
    /// Two transactions that have read the same list and then appended to it, in an unknown order.
    pub(super) lost_update: Option<(Atom, [u32; 2])>,
}

impl<'a> Dependencies<'a> {
    /// The graph with the edges between the writers.
    pub(super) fn of_writes(versions: &'a Versions<'a>) -> Self {
        let mut graph = Self { versions, edges: Vec::new(), hubs: Vec::new(), lost_update: None };
        for key in versions.keys.values() {
            let order = key.order.iter().flatten();
            let last = order.clone().next_back();
            let unread = key.unread.iter().filter_map(|unread| Some((last?, unread)));
            for (first, second) in order.clone().zip(order.skip(1)).chain(unread) {
                let [from, to] = [first, second].map(|it| versions.append(*it).writer);
                graph.add(from, to, Kind::WriteWrite, *second);
            }
        }
        graph
    }

    pub(super) fn nodes(&self) -> usize {
        self.versions.took_effect.len() + self.hubs.len()
    }

    pub(super) fn is_hub(&self, node: u32) -> bool {
        node as usize >= self.versions.took_effect.len()
    }

    /// The transaction itself, or the first one to which a hub can lead.
    pub(super) fn rank(&self, node: u32) -> u32 {
        let hub = (node as usize).checked_sub(self.versions.took_effect.len());
        hub.map_or(node, |hub| self.hubs[hub])
    }

    fn add_hub(&mut self, rank: u32) -> u32 {
        self.hubs.push(rank);
        self.nodes() as u32 - 1
    }

    pub(super) fn add(&mut self, from: u32, to: u32, kind: Kind, append: u32) {
        let counts = |node: u32| self.is_hub(node) || self.versions.took_effect[node as usize];
        if from != to && counts(from) && counts(to) {
            self.edges.push(Edge { from, to, kind, append });
        }
    }

    /// Adds what all transactions have read, and what some of them have missed.
    pub(super) fn add_reads(&mut self, has_snapshot: impl Fn(&Transaction) -> bool) {
        let versions = self.versions;
        let mut before_unread: BTreeMap<Atom, Vec<u32>> = BTreeMap::new();
        for (reader, transaction) in versions.transactions().filter(|(_, it)| it.is_committed()) {
            // A read after an own append says no more than the place of that append.
            let mut written = BTreeSet::new();
            for step in &transaction.steps {
                if let Step::Append(name, _) = *step {
                    written.insert(name);
                }
                let Step::Read(name, Some(list)) = *step else { continue };
                if written.contains(&name) || !versions.agrees(list) {
                    continue;
                }
                if let Some(last) = versions.last_append[list as usize] {
                    self.add(versions.append(last).writer, reader, Kind::WriteRead, last);
                }
                let key = &versions.keys[&name];
                match key.order.get(versions.agreeing[list as usize] as usize) {
                    _ if !has_snapshot(transaction) => {}
                    Some(&Some(next)) => {
                        self.add(reader, versions.append(next).writer, Kind::ReadWrite, next);
                    }
                    None if !key.unread.is_empty() => {
                        before_unread.entry(name).or_default().push(reader);
                    }
                    _ => {}
                }
            }
        }
        before_unread.into_iter().for_each(|(name, readers)| self.add_unread(name, readers));
    }

    /// The readers of the longest list come before all appends that nobody has read.
    pub(super) fn add_unread(&mut self, name: Atom, mut readers: Vec<u32>) {
        let versions = self.versions;
        let unread = versions.keys[&name].unread.iter();
        let writers = BTreeMap::from_iter(unread.map(|it| (versions.append(*it).writer, *it)));
        readers.dedup();
        let (updaters, others): (Vec<u32>, _) =
            readers.iter().partition(|it| writers.contains_key(it));
        let hub = self.add_hub(0);
        others.into_iter().for_each(|reader| self.add(reader, hub, Kind::ReadWrite, 0));
        // Through the hub, an updater would come before itself. Two are enough for a cycle.
        for from in updaters.iter().copied().take(2).chain([hub]) {
            writers.iter().for_each(|(to, append)| self.add(from, *to, Kind::ReadWrite, *append));
        }
        if let [one, other, ..] = updaters[..] {
            self.lost_update.get_or_insert((name, [one, other]));
        }
    }

    /// Nothing has to come after a transaction with an unknown outcome, here and in real time.
    pub(super) fn add_sessions(&mut self, counts: impl Fn(&Transaction) -> bool) {
        let mut last = HashMap::new();
        for (place, transaction) in self.versions.transactions().filter(|(_, it)| counts(it)) {
            if let Some(before) = last.get(&transaction.session) {
                self.add(*before, place, Kind::Session, 0);
            }
            if transaction.is_committed() {
                last.insert(transaction.session, place);
            }
        }
    }

    /// Time is a chain of hubs. Ends lead to it, and it leads to begins.
    pub(super) fn add_real_time(&mut self, counts: impl Fn(&Transaction) -> bool) {
        let versions = self.versions;
        let all = || versions.transactions().filter(|(_, it)| counts(it));
        let committed = all().filter(|(_, it)| it.is_committed());
        let mut ends = Vec::from_iter(committed.map(|(place, it)| (it.ended.position, place)));
        ends.sort_unstable();
        let (mut ends, mut now) = (&ends[..], None);
        for (place, transaction) in all() {
            let count = ends.iter().take_while(|it| it.0 < transaction.began.position).count();
            if count > 0 {
                let hub = self.add_hub(place);
                for from in ends[..count].iter().map(|it| it.1).chain(now.replace(hub)) {
                    self.add(from, hub, Kind::RealTime, 0);
                }
                ends = &ends[count..];
            }
            if let Some(hub) = now {
                self.add(hub, place, Kind::RealTime, 0);
            }
        }
    }
}
