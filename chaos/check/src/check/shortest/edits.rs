//! The ways to make a log simpler. Each gives the candidates for one place in the log.

use std::collections::BTreeSet;

use pgraft_judge::inputs::START_MS;

use crate::run::{EntryKind, Step};

pub(super) type Edit = fn(&[Step], usize) -> Vec<Vec<Step>>;

/// The cheapest come first. None changes an entry before its place.
pub(super) const EDITS: [Edit; 6] =
    [fewer_entries, fewer_requests, one_renumbered, earlier, two_fewer, two_renumbered];

/// The edits with many candidates are for logs up to this length.
const SHORT: usize = 30;

fn without(steps: &[Step], from: usize, count: usize) -> Vec<Step> {
    [&steps[..from], &steps[from + count..]].concat()
}

/// Moves the entries from `from` on to an earlier time.
fn shifted(mut steps: Vec<Step>, from: usize, by_ms: u64) -> Vec<Step> {
    steps[from..].iter_mut().for_each(|it| it.turn.time_ms -= by_ms);
    steps
}

fn gap_ms(steps: &[Step], place: usize) -> u64 {
    steps[place].turn.time_ms - steps[..place].last().map_or(START_MS, |it| it.turn.time_ms)
}

/// Without a run of entries; also without the time that a single one took.
fn fewer_entries(steps: &[Step], place: usize) -> Vec<Vec<Step>> {
    let counts = std::iter::successors(Some((steps.len() - place) / 2), |it| Some(it / 2));
    let counts = counts.take_while(|it| *it > 1).chain([1]);
    let mut all = Vec::from_iter(counts.map(|count| without(steps, place, count)));
    let gap = gap_ms(steps, place);
    all.extend((gap > 0).then(|| shifted(without(steps, place, 1), place, gap)));
    all
}

fn fewer_requests(steps: &[Step], place: usize) -> Vec<Vec<Step>> {
    let requests = steps[place].kind.commands().iter().chain(&steps[place].queries);
    let edited = requests.map(|removed| {
        let mut steps = steps.to_vec();
        steps[place].queries.retain(|it| it.id != removed.id);
        if let EntryKind::Commands(commands) = &mut steps[place].kind {
            commands.retain(|it| it.id != removed.id);
        }
        steps
    });
    edited.collect()
}

/// Without two requests that belong together, such as a lock and its release.
fn two_fewer(steps: &[Step], place: usize) -> Vec<Vec<Step>> {
    let mut all = Vec::new();
    for fewer in fewer_requests(steps, place).iter().filter(|_| steps.len() <= SHORT) {
        for other in place..steps.len() {
            match fewer[other].kind {
                EntryKind::Commands(_) => all.extend(fewer_requests(fewer, other)),
                _ => all.push(without(fewer, other, 1)),
            }
        }
    }
    all
}

fn one_renumbered(steps: &[Step], place: usize) -> Vec<Vec<Step>> {
    fewer_requests(steps, place).iter().flat_map(|it| renumbered(it, place)).collect()
}

fn two_renumbered(steps: &[Step], place: usize) -> Vec<Vec<Step>> {
    two_fewer(steps, place).iter().flat_map(|it| renumbered(it, place)).collect()
}

/// With a number of the last commands lowered by one, in all commands from `place` on. A command
/// for job 7 needs six other jobs only as long as it names that number.
fn renumbered(steps: &[Step], place: usize) -> Vec<Vec<Step>> {
    let last = steps[place..].iter().flat_map(|it| it.kind.commands()).rev().take(2);
    let named = last.flat_map(|it| pieces(&it.operation.payload)).filter_map(number);
    let commands = steps.iter().flat_map(|it| it.kind.commands()).count() as u64;
    let ids = BTreeSet::from_iter(named.filter(|it| (2..=commands + 1).contains(it)));
    let edited = ids.into_iter().map(|id| {
        let (mut steps, lower) = (steps.to_vec(), (id - 1).to_string().into_bytes());
        for step in &mut steps[place..] {
            let EntryKind::Commands(commands) = &mut step.kind else { continue };
            for payload in commands.iter_mut().map(|it| &mut it.operation.payload) {
                let new =
                    pieces(payload).map(|it| if number(it) == Some(id) { &lower[..] } else { it });
                *payload = Vec::from_iter(new).concat();
            }
        }
        steps
    });
    edited.collect()
}

/// Splits a command into runs of digits and of other bytes.
fn pieces(payload: &[u8]) -> impl Iterator<Item = &[u8]> {
    payload.chunk_by(|one, next| one.is_ascii_digit() == next.is_ascii_digit())
}

fn number(piece: &[u8]) -> Option<u64> {
    str::from_utf8(piece).ok()?.parse().ok()
}

/// With a shorter pause before an entry: none, or a round one.
fn earlier(steps: &[Step], place: usize) -> Vec<Vec<Step>> {
    let gap = gap_ms(steps, place);
    let Some(digits) = gap.checked_ilog10() else { return Vec::new() };
    let round = (0..=digits).flat_map(|it| [1, 2, 5].map(|first: u64| first * 10_u64.pow(it)));
    let gaps = [0].into_iter().chain(round).filter(|it| *it < gap);
    gaps.map(|it| shifted(steps.to_vec(), place, gap - it)).collect()
}
