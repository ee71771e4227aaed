//! Decides whether dependencies have a forbidden cycle, and looks for the shortest one.
//!
//! Snapshot isolation allows a cycle only if two `ReadWrite` edges follow each other. For this
//! level, a transaction has two vertices: its snapshot, and after it its commit. `ReadWrite` leads
//! from a snapshot to a commit, and any other edge from a commit to a snapshot. So exactly the
//! forbidden cycles remain, and the strongly connected components decide every level.

use std::collections::{HashMap, VecDeque};

use petgraph::algo::kosaraju_scc;
use petgraph::graph::{DiGraph, EdgeIndex, NodeIndex};
use petgraph::visit::EdgeRef as _;

use super::dependencies::{Dependencies, Edge, Kind};

/// The search for a shorter cycle follows this number of edges, and some more for each edge.
const STEPS_MIN: usize = 2_000_000;
const STEPS_PER_EDGE: usize = 4;

pub(super) struct Graph<'a> {
    dependencies: &'a Dependencies<'a>,
    edges: &'a [Edge],
    /// A vertex has the number of its node. The first edges are `edges`.
    graph: DiGraph<u32, ()>,
    /// For each vertex: the number of its component, or 0 if it is on no cycle.
    components: Vec<u32>,
}

impl<'a> Graph<'a> {
    pub(super) fn new(
        dependencies: &'a Dependencies<'a>,
        edges: &'a [Edge],
        has_snapshots: bool,
    ) -> Graph<'a> {
        let (mut graph, absent) = (DiGraph::new(), NodeIndex::end());
        let mut vertices = vec![[absent; 2]; dependencies.nodes()];
        for edge in edges {
            let misses = edge.kind == Kind::ReadWrite;
            let [from, to] = [(edge.from, !misses), (edge.to, misses)].map(|(node, is_commit)| {
                let is_second = is_commit && has_snapshots && !dependencies.is_hub(node);
                let vertex = &mut vertices[node as usize][usize::from(is_second)];
                if *vertex == absent {
                    *vertex = graph.add_node(node);
                }
                *vertex
            });
            graph.add_edge(from, to, ());
        }
        for [snapshot, commit] in vertices.into_iter().filter(|it| !it.contains(&absent)) {
            graph.add_edge(snapshot, commit, ());
        }
        let mut components = vec![0; graph.node_count()];
        // petgraph's other algorithm, that of Tarjan, is recursive and would overflow the stack.
        for (number, members) in (1..).zip(kosaraju_scc(&graph)).filter(|it| it.1.len() > 1) {
            members.iter().for_each(|vertex| components[vertex.index()] = number);
        }
        Graph { dependencies, edges, graph, components }
    }

    fn are_on_a_cycle(&self, one: NodeIndex, other: NodeIndex) -> bool {
        let component = self.components[one.index()];
        component != 0 && component == self.components[other.index()]
    }

    pub(super) fn edges_on_cycles(&self) -> Vec<Edge> {
        let both = self.edges.iter().zip(self.graph.raw_edges());
        both.filter(|(_, it)| self.are_on_a_cycle(it.source(), it.target()))
            .map(|it| *it.0)
            .collect()
    }

    /// The edges that lead to the transactions of a cycle, and whether no cycle is shorter.
    pub(super) fn shortest_cycle(&self) -> Option<(Vec<Edge>, bool)> {
        let mut starts = (self.graph.node_indices())
            .filter(|it| {
                self.are_on_a_cycle(*it, *it) && !self.dependencies.is_hub(self.graph[*it])
            })
            .peekable();
        let mut best = self.cycle_through(*starts.peek()?, u32::MAX, usize::MAX, &mut 0)?;
        let mut steps = 0;
        for start in starts {
            if best.len() <= 2 {
                break;
            }
            if steps > STEPS_MIN + STEPS_PER_EDGE * self.edges.len() {
                return Some((best, false));
            }
            // Each cycle is found from its latest transaction, so the search stays near it.
            let shorter = self.cycle_through(start, self.graph[start], best.len(), &mut steps);
            best = shorter.unwrap_or(best);
        }
        Some((best, true))
    }

    /// The edge, if it leads to another transaction and so makes a path longer.
    fn counted(&self, edge: EdgeIndex) -> Option<Edge> {
        self.edges.get(edge.index()).copied().filter(|it| !self.dependencies.is_hub(it.to))
    }

    /// A breadth-first search for a cycle with fewer transactions than `limit`.
    fn cycle_through(
        &self,
        start: NodeIndex,
        rank_max: u32,
        limit: usize,
        steps: &mut usize,
    ) -> Option<Vec<Edge>> {
        let mut reached: HashMap<NodeIndex, (usize, EdgeIndex)> = HashMap::new();
        let mut queue = VecDeque::from([(start, 0)]);
        while let Some((vertex, length)) = queue.pop_front().filter(|it| it.0 != start || it.1 == 0)
        {
            for edge in self.graph.edges(vertex) {
                *steps += 1;
                let (to, counts) = (edge.target(), self.counted(edge.id()).is_some());
                let length = length + usize::from(counts);
                if self.are_on_a_cycle(start, to)
                    && self.dependencies.rank(self.graph[to]) <= rank_max
                    && length < reached.get(&to).map_or(limit, |it| it.0)
                {
                    reached.insert(to, (length, edge.id()));
                    match counts {
                        true => queue.push_back((to, length)),
                        false => queue.push_front((to, length)),
                    }
                }
            }
        }
        let (mut cycle, mut vertex) = (Vec::new(), start);
        while vertex != start || cycle.is_empty() {
            let edge = reached.get(&vertex)?.1;
            cycle.extend(self.counted(edge));
            vertex = self.graph.raw_edges()[edge.index()].source();
        }
        cycle.reverse();
        Some(cycle)
    }
}
