//! Finds the order of the appends to each key: that of the final read, or else of the longest one.
//! Transactions and appends are identified by their places.

use std::collections::{BTreeMap, HashMap};

use crate::atoms::Atom;
use crate::history::{History, Outcome, Step, Transaction};
use crate::lists::List;

#[derive(Clone, Copy)]
pub(super) struct Append {
    pub(super) key: Atom,
    pub(super) value: Atom,
    pub(super) writer: u32,
    /// The writer's append to this key before this one, and whether another one follows.
    pub(super) previous: Option<u32>,
    pub(super) is_intermediate: bool,
    /// Its first place in the order of the key.
    pub(super) place: Option<u32>,
}

#[derive(Default)]
pub(super) struct Key {
    /// The transaction and the list that give the order.
    pub(super) source: Option<(u32, List)>,
    pub(super) is_final: bool,
    /// The appends of this list. `None`: nobody has appended the value.
    pub(super) order: Vec<Option<u32>>,
    /// The appends that took effect after this list.
    pub(super) unread: Vec<u32>,
}

pub(super) struct Versions<'a> {
    pub(super) history: &'a History,
    pub(super) appends: Vec<Append>,
    pub(super) keys: BTreeMap<Atom, Key>,
    /// The acknowledged appends that a final read lacks.
    pub(super) lost: Vec<u32>,
    /// For each transaction: whether it was acknowledged, or has an unknown outcome and was seen.
    pub(super) took_effect: Vec<bool>,
    /// For each list: the append of its last value.
    pub(super) last_append: Vec<Option<u32>>,
    /// For each list: the length of its beginning that agrees with the order.
    pub(super) agreeing: Vec<u32>,
}

impl<'a> Versions<'a> {
    pub(super) fn of(history: &'a History) -> Result<Versions<'a>, String> {
        let mut versions = Versions::unordered(history)?;
        versions.find_orders();
        versions.find_unread();
        Ok(versions)
    }

    /// Registers show no order, so the last write of each transaction to a key counts as unread.
    pub(super) fn of_registers(history: &'a History) -> Result<Versions<'a>, String> {
        let mut versions = Versions::unordered(history)?;
        for write in versions.last_append.iter().flatten() {
            let writer = versions.append(*write).writer as usize;
            versions.took_effect[writer] = history.transactions[writer].outcome != Outcome::Aborted;
        }
        for (number, it) in (0..).zip(&versions.appends) {
            let is_visible = versions.took_effect[it.writer as usize] && !it.is_intermediate;
            versions.keys.entry(it.key).or_default().unread.extend(is_visible.then_some(number));
        }
        Ok(versions)
    }

    fn unordered(history: &'a History) -> Result<Versions<'a>, String> {
        let mut versions = Versions {
            history,
            appends: Vec::new(),
            keys: BTreeMap::new(),
            lost: Vec::new(),
            took_effect: history.transactions.iter().map(Transaction::is_committed).collect(),
            last_append: Vec::new(),
            agreeing: vec![0; history.lists.nodes.len()],
        };
        versions.find_appends()?;
        Ok(versions)
    }

    pub(super) fn lost_commits(&self) -> Vec<u32> {
        let mut writers = Vec::from_iter(self.lost.iter().map(|it| self.append(*it).writer));
        writers.dedup();
        writers
    }

    pub(super) fn transactions(&self) -> impl Iterator<Item = (u32, &'a Transaction)> + use<'a> {
        self.history.places()
    }

    pub(super) fn transaction(&self, place: u32) -> &'a Transaction {
        &self.history.transactions[place as usize]
    }

    pub(super) fn append(&self, append: u32) -> Append {
        self.appends[append as usize]
    }

    pub(super) fn writer(&self, append: u32) -> &'a Transaction {
        self.transaction(self.append(append).writer)
    }

    /// Whether the list is a beginning of the order of its key.
    pub(super) fn agrees(&self, list: List) -> bool {
        self.agreeing[list as usize] == self.history.lists.node(list).length
    }

    pub(super) fn show(&self, append: u32) -> String {
        let (Append { key, value, .. }, atoms) = (self.append(append), &self.history.atoms);
        format!("the value {} of key {}", atoms.show(value), atoms.show(key))
    }

    fn find_appends(&mut self) -> Result<(), String> {
        let mut by_value = HashMap::new();
        for (writer, transaction) in self.transactions() {
            let mut own = BTreeMap::new();
            for step in &transaction.steps {
                let Step::Append(key, value) = *step else { continue };
                let new = self.appends.len() as u32;
                if let Some(other) = by_value.insert((key, value), new) {
                    return Err(format!(
                        "T{} and T{} both {} {}; each attempt needs a new value",
                        self.writer(other).number,
                        transaction.number,
                        self.history.verb(),
                        self.show(other)
                    ));
                }
                let previous = own.insert(key, new);
                if let Some(previous) = previous {
                    self.appends[previous as usize].is_intermediate = true;
                }
                let (is_intermediate, place) = (false, None);
                self.appends.push(Append { key, value, writer, previous, is_intermediate, place });
            }
        }
        self.last_append = (self.history.lists.nodes.iter())
            .map(|it| by_value.get(&(it.key, it.value)).copied().filter(|_| it.length > 0))
            .collect();
        Ok(())
    }

    fn find_orders(&mut self) {
        let History { lists, transactions, .. } = self.history;
        for (reader, transaction) in self.transactions() {
            for (key, list) in transaction.reads() {
                let key = self.keys.entry(key).or_default();
                let best = key.source.map(|(_, it)| (key.is_final, lists.node(it).length));
                // A late crash or failover repeats the final reads, and the last ones count.
                if transaction.is_final || best < Some((false, lists.node(list).length)) {
                    (key.source, key.is_final) = (Some((reader, list)), transaction.is_final);
                }
            }
        }
        for key in self.keys.values_mut() {
            for list in key.source.iter().flat_map(|(_, list)| lists.beginnings(*list)) {
                let (length, append) = (lists.node(list).length, self.last_append[list as usize]);
                self.agreeing[list as usize] = length;
                key.order.push(append);
                if let Some(append) = append.map(|it| &mut self.appends[it as usize]) {
                    append.place = Some(length - 1);
                    let writer = append.writer as usize;
                    self.took_effect[writer] = transactions[writer].outcome != Outcome::Aborted;
                }
            }
            key.order.reverse();
        }
        for (list, node) in lists.nodes.iter().enumerate() {
            self.agreeing[list] = self.agreeing[list].max(self.agreeing[node.parent as usize]);
        }
    }

    fn find_unread(&mut self) {
        for (number, append) in (0..).zip(&self.appends) {
            if append.place.is_none() && self.took_effect[append.writer as usize] {
                let is_committed = self.writer(number).is_committed();
                let key = self.keys.entry(append.key).or_default();
                match key.is_final && is_committed {
                    true => self.lost.push(number),
                    false => key.unread.push(number),
                }
            }
        }
    }
}
