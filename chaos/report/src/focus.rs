//! Selects the time span that the page shows first, the lane of each client in the time line and,
//! for a long history, the operations that the page contains: those near the failure. Throughput
//! and percentiles are always computed from all operations.

use std::collections::{BTreeMap, BTreeSet};

use crate::{
    html::{grouped, seconds},
    run_events::{Operation, Outcome, RunEvents},
};

/// Maximum number of operations in one page. With more, the page opens slowly and is hard to read.
pub(crate) const KEPT_MAX: usize = 20_000;
/// Maximum number of lanes that are drawn. With more, a lane would be thinner than a line of text.
pub(crate) const LANES_MAX: usize = 48;
/// Maximum number of failing operations from which distances are measured.
const POINTS_MAX: usize = 64;
/// Maximum number of time spans that the note about omitted operations lists.
const SPANS_NAMED: usize = 3;

/// The selection. Times are in microseconds since the start of the run.
pub(crate) struct Focus {
    /// Numbers of the operations that show a failure and are in the history.
    pub(crate) offending: BTreeSet<u64>,
    /// The time span that the page shows first.
    pub(crate) window_us: (u64, u64),
    /// Positions of the selected operations in `RunEvents::operations`, in order.
    pub(crate) kept: Vec<usize>,
    /// Time spans in which every operation of the drawn lanes is selected.
    pub(crate) whole_us: Vec<(u64, u64)>,
    /// Whether no operation was omitted because of its time.
    is_whole: bool,
    /// Lane of each selected operation.
    pub(crate) lane: Vec<usize>,
    /// Number of lanes that all clients together would need.
    pub(crate) lanes_all: usize,
}

impl Focus {
    /// Makes the selection.
    pub(crate) fn of(events: &RunEvents, offending: &[u64]) -> Focus {
        let wanted: BTreeSet<u64> = offending.iter().copied().collect();
        let proof: Vec<&Operation> =
            events.operations.iter().filter(|one| wanted.contains(&one.invoke.op)).collect();
        let offending: BTreeSet<u64> = proof.iter().map(|one| one.invoke.op).collect();
        let mut points: Vec<(u64, u64)> =
            proof.iter().map(|one| (one.from_us, one.to_us)).collect();
        if points.is_empty() {
            points.extend(events.violations.first().map(|(at_us, _)| (*at_us, *at_us)));
        }
        let found = !points.is_empty();
        points.truncate(POINTS_MAX);
        if points.is_empty() {
            points.push((0, 0));
        }
        let (numbers, lanes_all) = numbered(events, &offending);
        let (kept, reach_us) = nearest(events, &offending, &points, &numbers);
        let whole_us = match reach_us {
            Some(reach_us) => spans_around(events, &points, reach_us),
            None => vec![(0, events.end_us)],
        };
        let window_us = if found { widened(events, &points) } else { whole_us[0] };
        let lane = kept.iter().map(|place| numbers[*place]).collect();
        let is_whole = reach_us.is_none();
        Focus { offending, window_us, kept, whole_us, is_whole, lane, lanes_all }
    }

    /// A sentence about the omitted operations, if there are any.
    pub(crate) fn left_out(&self, events: &RunEvents) -> Option<String> {
        let (kept, all) = (self.kept.len(), events.operations.len());
        if kept == all {
            return None;
        }
        let drawn_share =
            format!("{} of {} operations are drawn", grouped(kept as u64), grouped(all as u64));
        let lanes = match self.lanes_all.saturating_sub(LANES_MAX) {
            0 => String::new(),
            more => format!(" Clients of {more} more lanes are not drawn."),
        };
        if self.is_whole {
            return Some(format!(
                "{drawn_share}.{lanes} Throughput and percentiles count all operations."
            ));
        }
        let beside = if self.offending.is_empty() { "the opening" } else { "the failure" };
        let spans = self.whole_us.iter().take(SPANS_NAMED);
        let spans: Vec<String> =
            spans.map(|(from, to)| format!("{} to {}", seconds(*from), seconds(*to))).collect();
        Some(format!(
            "{drawn_share}: those nearest to {beside}, all from {}.{lanes} \
             Throughput and percentiles count all operations.",
            spans.join(", "),
        ))
    }
}

/// The lane of each operation and the number of lanes. If not all lanes can be drawn, those with
/// failing operations come first.
fn numbered(events: &RunEvents, offending: &BTreeSet<u64>) -> (Vec<usize>, usize) {
    let of_client = assigned_lanes(&events.operations);
    let plain: Vec<usize> =
        events.operations.iter().map(|one| of_client[&one.invoke.client]).collect();
    let all = plain.iter().max().map_or(0, |last| last + 1);
    if all <= LANES_MAX {
        return (plain, all);
    }
    let is_bad = |place: usize| offending.contains(&events.operations[place].invoke.op);
    let bad: BTreeSet<usize> =
        plain.iter().enumerate().filter(|(at, _)| is_bad(*at)).map(|(_, lane)| *lane).collect();
    let mut order: Vec<usize> = (0..all).collect();
    order.sort_by_key(|lane| !bad.contains(lane));
    let mut rank = vec![0; all];
    for (place, lane) in order.into_iter().enumerate() {
        rank[lane] = place;
    }
    (plain.into_iter().map(|lane| rank[lane]).collect(), all)
}

/// A lane of the time line.
struct Lane {
    client: u64,
    /// End of the client's last operation.
    to_us: u64,
    /// Whether a new client may use the lane.
    free: bool,
}

/// The lane of each client, from 0, in the order of the clients' numbers. `operations` must be in
/// the order of their calls. After an unknown result, a client continues under a new number. The
/// new number is drawn in the same lane, so there are only as many lanes as there are clients at
/// the same time. If there are many clients, each one gives up its lane after its last operation.
fn assigned_lanes(operations: &[Operation]) -> BTreeMap<u64, usize> {
    let mut lanes: Vec<Lane> = Vec::new();
    let mut of_client: BTreeMap<u64, usize> = BTreeMap::new();
    let last = BTreeMap::from_iter(operations.iter().map(|it| (it.invoke.client, it.invoke.op)));
    for operation in operations {
        let client = operation.invoke.client;
        let number = *of_client.entry(client).or_insert_with(|| {
            let free = |lane: &Lane| lane.free && lane.to_us <= operation.from_us;
            let taken = lanes.iter().position(free).unwrap_or(lanes.len());
            if taken == lanes.len() {
                lanes.push(Lane { client, to_us: 0, free: false });
            }
            lanes[taken].client = client;
            taken
        });
        let lane = &mut lanes[number];
        if lane.client == client {
            lane.to_us = operation.to_us;
            lane.free = operation.outcome == Outcome::Unknown
                || (last.len() > LANES_MAX && last[&client] == operation.invoke.op);
        }
    }
    let mut rank = BTreeMap::new();
    for lane in of_client.values() {
        let next = rank.len();
        rank.entry(*lane).or_insert(next);
    }
    of_client.into_iter().map(|(client, lane)| (client, rank[&lane])).collect()
}

/// Positions of the selected operations, and the distance from `points` within which all operations
/// are selected (`None`: all operations are selected).
fn nearest(
    events: &RunEvents,
    offending: &BTreeSet<u64>,
    points: &[(u64, u64)],
    lanes: &[usize],
) -> (Vec<usize>, Option<u64>) {
    let drawn = (0..events.operations.len()).filter(|place| lanes[*place] < LANES_MAX);
    let far = |one: &Operation| {
        let gaps = points
            .iter()
            .map(|(from, to)| from.saturating_sub(one.to_us).max(one.from_us.saturating_sub(*to)));
        gaps.min().unwrap_or(0)
    };
    let mut order: Vec<(bool, u64, usize)> = drawn
        .map(|place| {
            let one = &events.operations[place];
            (!offending.contains(&one.invoke.op), far(one), place)
        })
        .collect();
    order.sort_unstable();
    let reach_us = order.get(KEPT_MAX).map(|(_, far_us, _)| *far_us);
    order.truncate(KEPT_MAX);
    let mut kept: Vec<usize> = order.into_iter().map(|(_, _, place)| place).collect();
    kept.sort_unstable();
    (kept, reach_us)
}

/// The time span from the first to the last of the points.
fn enclosing_span(points: &[(u64, u64)]) -> (u64, u64) {
    let from = points.iter().map(|(from, _)| *from).min().unwrap_or(0);
    (from, points.iter().map(|(_, to)| *to).max().unwrap_or(0))
}

/// The time spans in which all operations are selected: `reach_us` before and after each point.
fn spans_around(events: &RunEvents, points: &[(u64, u64)], reach_us: u64) -> Vec<(u64, u64)> {
    let mut sorted = points.to_vec();
    sorted.sort_unstable();
    let mut spans: Vec<(u64, u64)> = Vec::new();
    for (from, to) in sorted {
        let from = from.saturating_sub(reach_us);
        let to = to.saturating_add(reach_us).min(events.end_us);
        match spans.last_mut().filter(|last| from <= last.1) {
            Some(last) => last.1 = last.1.max(to),
            None => spans.push((from, to)),
        }
    }
    spans
}

/// The time span that is shown first: the failing operations, with some time before and after them.
fn widened(events: &RunEvents, points: &[(u64, u64)]) -> (u64, u64) {
    let (from, to) = enclosing_span(points);
    let answered = events.operations.iter().filter(|one| one.outcome <= Outcome::Rejected);
    let mut latencies: Vec<u64> = answered.map(|one| one.to_us - one.from_us).collect();
    latencies.sort_unstable();
    let usual = latencies.get(latencies.len() / 2).copied().unwrap_or(1_000).max(100);
    let margin = ((to - from) / 2).max(usual.saturating_mul(10));
    (from.saturating_sub(margin), to.saturating_add(margin).min(events.end_us.max(to)))
}
