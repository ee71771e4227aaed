//! Searches for an order of the writes to registers that explains all reads. The problem is
//! NP-complete, but the order of time is usually almost right.
//!
//! Where the schedule contradicts a read, the search chooses which of two writes is first. If both
//! choices close a cycle, it takes back the latest choice on these cycles, and keeps all others
//! (dynamic backtracking). The vertices are those of `cycles`.

use std::collections::{BTreeSet, HashMap};

use pgraft_judge::{Rank, Verdict};

use super::dependencies::{Dependencies, Kind};
use super::schedule::{FIXED, Schedule};
use super::versions::Versions;
use super::{Demands, Level, Order, failure};

const STEPS_MIN: usize = 50_000_000;
const STEPS_PER_WRITE: usize = 200;
/// A choice stays in memory, so it counts as this number of steps.
const STEPS_PER_CHOICE: usize = 50;
const SHOWN_MAX: usize = 50;

/// Two writes of one key, the earlier one first.
type Choice = [u32; 2];

/// Why a choice is impossible: the numbers of other choices, and the transactions of the cycles.
#[derive(Clone, Default)]
struct Obstacle {
    choices: BTreeSet<u32>,
    transactions: BTreeSet<u32>,
}

struct Search<'a> {
    versions: &'a Versions<'a>,
    readers: &'a [Vec<u32>],
    /// The distance from the vertex of a snapshot to that of its commit. 0 if they are the same.
    to_commit: u32,
    schedule: Schedule,
    /// Each is one group of arcs.
    choices: Vec<Choice>,
    taken_back: HashMap<Choice, Obstacle>,
}

/// The graph must have no cycle that the level forbids. `readers` are those of each write.
pub(super) fn search(
    versions: &Versions<'_>,
    mut graph: Dependencies<'_>,
    readers: &[Vec<u32>],
    demands: &Demands<'_>,
    claim: &str,
) -> Verdict {
    // Real time rules out most wrong choices at once. Most databases keep it, at least among their
    // writers, so it is tried first also if it is not demanded.
    let demanded = graph.edges.len();
    for has_readers in [true, false].into_iter().filter(|_| demands.order() < Some(Order::RealTime))
    {
        graph.add_real_time(|it| has_readers || it.writes());
        match attempt(versions, &graph, readers, demands.level, claim) {
            Some(verdict) if verdict.rank == Rank::Pass => return verdict,
            _ => graph.edges.truncate(demanded),
        }
    }
    attempt(versions, &graph, readers, demands.level, claim).expect("the graph has no cycle")
}

/// `None` if the graph itself has a cycle.
fn attempt(
    versions: &Versions<'_>,
    graph: &Dependencies<'_>,
    readers: &[Vec<u32>],
    level: Level,
    claim: &str,
) -> Option<Verdict> {
    let to_commit = if level == Level::RepeatableRead { graph.nodes() as u32 } else { 0 };
    let schedule = first_schedule(versions, graph, to_commit)?;
    let (choices, taken_back) = (vec![[FIXED; 2]], HashMap::new());
    let mut search = Search { versions, readers, to_commit, schedule, choices, taken_back };
    let mut keys = Vec::from_iter(versions.keys.values().map(|it| it.unread.clone()));
    let limit = STEPS_MIN + STEPS_PER_WRITE * readers.len();
    loop {
        let before = search.choices.len();
        for writes in &mut keys {
            writes.sort_by_key(|it| search.schedule.places[search.commit(*it) as usize]);
            for pair in writes.windows(2) {
                let mut open = vec![[pair[0], pair[1]]];
                while let Some(pair) = open.pop() {
                    if search.schedule.steps > limit {
                        return Some(Verdict::unknown(format!(
                            "no cycle was found, but the search for an order of the writes stopped \
                             at its limit of {limit} steps; try --order real-time, or record less"
                        )));
                    }
                    let Err(mut obstacle) = search.decide(pair) else { continue };
                    let Some(latest) = obstacle.choices.pop_last() else {
                        return Some(explain(versions, claim, pair, &obstacle));
                    };
                    let choice = search.choices[latest as usize];
                    search.schedule.is_active[latest as usize] = false;
                    search.taken_back.insert(choice, obstacle);
                    open.extend([pair, choice]);
                }
            }
        }
        if search.choices.len() == before {
            let says = format!("{claim}: an order of the writes explains all reads");
            return Some(Verdict::pass(says));
        }
    }
}

fn first_schedule(
    versions: &Versions<'_>,
    graph: &Dependencies<'_>,
    to_commit: u32,
) -> Option<Schedule> {
    let all = &versions.history.transactions;
    let commit = |node| if graph.is_hub(node) { node } else { node + to_commit };
    let arcs = graph.edges.iter().map(|it| match it.kind {
        Kind::ReadWrite => [it.from, commit(it.to)],
        _ => [commit(it.from), it.to],
    });
    let commits = if to_commit > 0 { all.len() } else { 0 };
    let own = (0..commits as u32).map(|it| [it, it + to_commit]);
    Schedule::new(graph.nodes() + commits, arcs.chain(own), |vertex| {
        match all.get(vertex.checked_sub(to_commit).unwrap_or(vertex) as usize) {
            Some(it) if versions.history.reading.without_invocation.is_some() => it.ended.position,
            Some(it) if vertex >= to_commit && it.is_committed() && it.writes() => {
                it.ended.position
            }
            Some(it) => it.began.position,
            None => 0,
        }
    })
}

impl<'a> Search<'a> {
    fn commit(&self, write: u32) -> u32 {
        self.versions.append(write).writer + self.to_commit
    }

    /// The second writer sees the first one, and the readers of the first miss the second.
    fn arcs(&self, [first, second]: Choice) -> impl Iterator<Item = [u32; 2]> + use<'a> {
        let (writer, commit) = (self.versions.append(second).writer, self.commit(second));
        let readers = self.readers[first as usize].iter().filter(move |it| **it != writer);
        [[self.commit(first), writer]].into_iter().chain(readers.map(move |it| [*it, commit]))
    }

    fn known_obstacle(&self, choice: Choice) -> Option<&Obstacle> {
        let is_active = |number: &u32| self.schedule.is_active[*number as usize];
        self.taken_back.get(&choice).filter(|it| it.choices.iter().all(is_active))
    }

    /// Makes the schedule agree with one order of two writes.
    fn decide(&mut self, [one, other]: Choice) -> Result<(), Obstacle> {
        self.schedule.steps += 1;
        let place = |vertex: u32| self.schedule.places[vertex as usize];
        let distance = |[from, to]: [u32; 2]| place(from).saturating_sub(place(to));
        // The choice that moves transactions less far is more often right.
        let mut options =
            [[one, other], [other, one]].map(|it| (self.arcs(it).map(distance).max(), it));
        options.sort_unstable();
        if options[0].0 == Some(0) && self.known_obstacle(options[0].1).is_none() {
            return Ok(());
        }
        let Err(mut both) = self.choose(options[0].1) else { return Ok(()) };
        let Err(second) = self.choose(options[1].1) else { return Ok(()) };
        both.choices.extend(second.choices);
        both.transactions.extend(second.transactions);
        self.schedule.steps += both.choices.len() + both.transactions.len();
        Err(both)
    }

    fn choose(&mut self, choice: Choice) -> Result<(), Obstacle> {
        let number = self.choices.len() as u32;
        self.choices.push(choice);
        self.schedule.is_active.push(true);
        self.schedule.steps += STEPS_PER_CHOICE + self.readers[choice[0] as usize].len();
        if let Some(obstacle) = self.known_obstacle(choice) {
            return Err(obstacle.clone());
        }
        for arc in self.arcs(choice) {
            let Err(cycle) = self.schedule.add(arc, number) else { continue };
            self.schedule.is_active[number as usize] = false;
            let choices = cycle.iter().map(|it| it.1).filter(|it| ![FIXED, number].contains(it));
            let transactions = (cycle.iter().map(|it| it.0).chain(arc))
                .map(|vertex| vertex.checked_sub(self.to_commit).unwrap_or(vertex))
                .chain(choice.map(|it| self.versions.append(it).writer))
                .filter(|node| (*node as usize) < self.versions.took_effect.len());
            return Err(Obstacle {
                choices: choices.collect(),
                transactions: transactions.collect(),
            });
        }
        Ok(())
    }
}

fn explain(versions: &Versions<'_>, claim: &str, pair: Choice, obstacle: &Obstacle) -> Verdict {
    let (count, [one, other]) = (obstacle.transactions.len(), pair.map(|it| versions.show(it)));
    let places = Vec::from_iter(obstacle.transactions.iter().copied().take(SHOWN_MAX));
    let says = format!("not {claim}: no order of the writes explains {count} transactions");
    let mut verdict = failure(versions.history, says, &places);
    verdict.window.push(format!("they form a cycle whether {one} or {other} was written first"));
    verdict
}
