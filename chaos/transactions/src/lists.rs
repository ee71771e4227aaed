//! The lists that were read, as one tree for each key. Lists share their common beginning, so the
//! memory for a read does not depend on its length.

use std::collections::HashMap;
use std::iter::successors;

use crate::atoms::Atom;

/// A list of one key. Equal lists have the same number, which is above that of their beginnings.
pub type List = u32;

#[derive(Clone, Copy)]
pub(crate) struct Node {
    pub(crate) key: Atom,
    /// The last value, and the list without it. They mean nothing if the list is empty.
    pub(crate) value: Atom,
    pub(crate) parent: List,
    pub(crate) length: u32,
    first_child: Option<List>,
}

/// All lists of a history.
#[derive(Clone, Default)]
pub struct Lists {
    pub(crate) nodes: Vec<Node>,
    empty: HashMap<Atom, List>,
    /// A correct history has none.
    other_children: HashMap<(List, Atom), List>,
}

impl Lists {
    /// The list of this key with these values.
    pub fn add(&mut self, key: Atom, values: impl IntoIterator<Item = Atom>) -> List {
        let new = self.nodes.len() as List;
        let empty = *self.empty.entry(key).or_insert(new);
        if empty == new {
            self.nodes.push(Node { key, value: 0, parent: new, length: 0, first_child: None });
        }
        values.into_iter().fold(empty, |list, value| self.child(list, value))
    }

    fn child(&mut self, parent: List, value: Atom) -> List {
        let (new, Node { key, length, .. }) = (self.nodes.len() as List, self.node(parent));
        let mut child = *self.nodes[parent as usize].first_child.get_or_insert(new);
        if child != new && self.node(child).value != value {
            child = *self.other_children.entry((parent, value)).or_insert(new);
        }
        if child == new {
            self.nodes.push(Node { key, value, parent, length: length + 1, first_child: None });
        }
        child
    }

    pub(crate) fn node(&self, list: List) -> Node {
        self.nodes[list as usize]
    }

    /// The list and its beginnings, from the longest to that with one value.
    pub(crate) fn beginnings(&self, list: List) -> impl Iterator<Item = List> {
        successors(Some(list), |it| Some(self.node(*it).parent))
            .take(self.node(list).length as usize)
    }

    /// The last value, unless the list is empty.
    pub(crate) fn last(&self, list: List) -> Option<Atom> {
        Some(self.node(list)).filter(|it| it.length > 0).map(|it| it.value)
    }

    /// The values, from the first to the last.
    pub fn values(&self, list: List) -> Vec<Atom> {
        let mut values: Vec<Atom> = self.beginnings(list).map(|it| self.node(it).value).collect();
        values.reverse();
        values
    }
}
