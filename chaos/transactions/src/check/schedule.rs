//! A topological order of a graph that gains and loses arcs. A new arc moves only vertices between
//! its ends, so its cost does not depend on the length of the history.

use std::cmp::Reverse;
use std::collections::{BinaryHeap, HashMap, VecDeque};
use std::iter::successors;

/// The group of the arcs that are never removed.
pub(super) const FIXED: u32 = 0;
const NONE: u32 = u32::MAX;

struct Arc {
    to: u32,
    group: u32,
    /// The next arc from the same vertex.
    next: u32,
}

#[derive(Default)]
pub(super) struct Schedule {
    first_arcs: Vec<u32>,
    arcs: Vec<Arc>,
    /// For each group: whether its arcs count.
    pub(super) is_active: Vec<bool>,
    order: Vec<u32>,
    /// For each vertex: its place in the order.
    pub(super) places: Vec<u32>,
    /// The work so far.
    pub(super) steps: usize,
}

impl Schedule {
    /// `None` if the arcs have a cycle. As far as they allow, the vertices are sorted by `time`.
    pub(super) fn new(
        vertices: usize,
        arcs: impl Iterator<Item = [u32; 2]>,
        time: impl Fn(u32) -> u64,
    ) -> Option<Schedule> {
        let (first_arcs, places) = (vec![NONE; vertices], vec![0; vertices]);
        let mut it = Schedule { first_arcs, places, is_active: vec![true], ..Schedule::default() };
        let mut waits = vec![0_u32; vertices];
        for arc in arcs {
            it.link(arc, FIXED);
            waits[arc[1] as usize] += 1;
        }
        let free = (0..vertices as u32).filter(|vertex| waits[*vertex as usize] == 0);
        let mut free = BinaryHeap::from_iter(free.map(|vertex| Reverse((time(vertex), vertex))));
        while let Some(Reverse((_, vertex))) = free.pop() {
            it.places[vertex as usize] = it.order.len() as u32;
            it.order.push(vertex);
            for &Arc { to, .. } in it.arcs_from(vertex) {
                waits[to as usize] -= 1;
                free.extend((waits[to as usize] == 0).then(|| Reverse((time(to), to))));
            }
        }
        (it.order.len() == vertices).then_some(it)
    }

    fn link(&mut self, [from, to]: [u32; 2], group: u32) {
        let next = std::mem::replace(&mut self.first_arcs[from as usize], self.arcs.len() as u32);
        self.arcs.push(Arc { to, group, next });
    }

    fn arcs_from(&self, vertex: u32) -> impl Iterator<Item = &Arc> {
        let first = self.arcs.get(self.first_arcs[vertex as usize] as usize);
        successors(first, |it| self.arcs.get(it.next as usize))
    }

    /// Adds an arc. If it would close a cycle, returns the start and the group of the other arcs.
    pub(super) fn add(&mut self, [from, to]: [u32; 2], group: u32) -> Result<(), Vec<(u32, u32)>> {
        let [first, last] = [to, from].map(|it| self.places[it as usize] as usize);
        if first < last {
            let (mut reached, mut queue) = (HashMap::new(), VecDeque::from([to]));
            while let Some(vertex) = queue.pop_front() {
                self.steps += self.arcs_from(vertex).count();
                for arc in self.arcs_from(vertex).filter(|it| self.is_active[it.group as usize]) {
                    let is_between = self.places[arc.to as usize] as usize <= last;
                    if is_between && !reached.contains_key(&arc.to) {
                        reached.insert(arc.to, (vertex, arc.group));
                        queue.push_back(arc.to);
                    }
                }
                if let Some(end) = reached.get(&from) {
                    return Err(successors(Some(end), |it| reached.get(&it.0)).copied().collect());
                }
            }
            self.order[first..=last].sort_by_cached_key(|it| *it == to || reached.contains_key(it));
            (first..=last).for_each(|at| self.places[self.order[at] as usize] = at as u32);
            self.steps += last - first;
        }
        self.link([from, to], group);
        Ok(())
    }
}
