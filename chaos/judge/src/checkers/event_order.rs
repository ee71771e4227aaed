//! Checks that each watcher receives the events of its subscription exactly once and in log order,
//! and no other events. Events of entries whose outcomes were lost are ignored.

use std::collections::BTreeMap;

use crate::history::{Emitted, EventKind, Fact, Watch, Watched};
use crate::prepared::PreparedHistory;
use crate::verdict::Verdict;

/// The events that a watcher received between one `Watch` and the next.
#[derive(Default)]
struct Subscription<'a> {
    watch: Option<&'a Watch>,
    /// Time of receipt, in microseconds, and the event.
    received: Vec<(u64, &'a Watched)>,
}

/// The subscriptions of each watcher in order, by client and machine.
type Watchers<'a> = BTreeMap<(u64, &'a str), Vec<Subscription<'a>>>;

fn watchers<'a>(history: &PreparedHistory<'a>) -> Watchers<'a> {
    let mut watchers = Watchers::new();
    for event in history.events {
        match &event.kind {
            EventKind::Watch(watch) => {
                let subscriptions = watchers.entry((watch.client, &watch.machine)).or_default();
                subscriptions.push(Subscription { watch: Some(watch), received: Vec::new() });
            }
            EventKind::Watched(watched) => {
                let watcher = (watched.client, watched.event.machine.as_str());
                let subscriptions = watchers.entry(watcher).or_default();
                if subscriptions.is_empty() {
                    subscriptions.push(Subscription::default());
                }
                let last = subscriptions.last_mut().expect("one was pushed");
                last.received.push((event.at_us, watched));
            }
            _ => {}
        }
    }
    watchers
}

/// Compares the events of every watcher with the events in the log. `None`: no watcher received an
/// event.
pub fn check(history: &PreparedHistory<'_>) -> Option<Verdict> {
    let watchers = watchers(history);
    let subscriptions = watchers.values().flatten();
    let received: usize =
        subscriptions.clone().map(|subscription| subscription.received.len()).sum();
    if received == 0 {
        return None;
    }
    if history.log.entries.is_empty() {
        return Some(Verdict::unknown("the history does not contain the committed log"));
    }
    let wrong = watchers.iter().find_map(|((client, _), subscriptions)| {
        subscriptions
            .iter()
            .find_map(|subscription| check_subscription(history, *client, subscription))
    });
    let right = || {
        let subscriptions =
            subscriptions.filter(|subscription| !subscription.received.is_empty()).count();
        Verdict::pass(format!("{subscriptions} watchers received {received} events in order"))
    };
    Some(wrong.or_else(|| check_changes_have_events(history)).unwrap_or_else(right))
}

/// Looks for changes of a store without an event: each new revision must publish at least one
/// event. This uses only the revisions that clients received and the events in the log.
fn check_changes_have_events(history: &PreparedHistory<'_>) -> Option<Verdict> {
    let mut newest: BTreeMap<&str, BTreeMap<u64, u64>> = BTreeMap::new();
    for operation in history.operations.iter().filter(|operation| operation.is_command()) {
        // A repeated command returns the revision of its first occurrence.
        let (Some(done), Some((index, _))) = (operation.done(), history.place(operation)) else {
            continue;
        };
        for fact in &done.facts {
            if let Fact::Revision { revision } = fact {
                let revisions = newest.entry(&operation.invoke.machine).or_default();
                let at_index = revisions.entry(index).or_default();
                *at_index = (*at_index).max(*revision);
            }
        }
    }
    newest.into_iter().find_map(|(machine, revisions)| {
        let places: Vec<(u64, u64)> = revisions.into_iter().collect();
        let ends = places.first().zip(places.last()).map(|(first, last)| [*first, *last]);
        let pairs = places.windows(2).map(|pair| [pair[0], pair[1]]).chain(ends);
        pairs.filter_map(|pair| check_event_count(history, machine, pair)).next()
    })
}

/// Fails if the revision grew by more than the number of published events between two log
/// positions.
fn check_event_count(
    history: &PreparedHistory<'_>,
    machine: &str,
    pair: [(u64, u64); 2],
) -> Option<Verdict> {
    let [(from, before), (to, after)] = pair;
    let entries = history.log.entries.range(from..=to);
    let whole = entries.clone().count() as u64 == to - from + 1;
    if !whole || entries.clone().any(|(_, entry)| entry.has_lost_outcomes()) {
        return None;
    }
    // All events of the first entry are counted, also those of commands that came before the
    // revision `before`.
    let events = entries.flat_map(|(_, entry)| &entry.events);
    let published = events.filter(|event| event.machine == machine).count() as u64;
    let changed = after.saturating_sub(before);
    let message = || {
        format!(
            "the revision of {machine} grew by {changed} from index {from} to {to}, but \
             {published} events were published"
        )
    };
    (changed > published).then(|| Verdict::fail(message(), Vec::new()))
}

/// Whether the history contains the events of this entry.
fn is_recorded(history: &PreparedHistory<'_>, index: u64) -> bool {
    history.log.entries.get(&index).is_some_and(|entry| !entry.has_lost_outcomes())
}

/// The events that the watcher must receive, from its start on.
fn expected<'a>(
    history: &'a PreparedHistory<'_>,
    subscription: &Subscription<'_>,
    machine: &str,
) -> Vec<(u64, &'a Emitted)> {
    let (_, first) = subscription.received[0];
    let prefix: &[u8] = subscription.watch.map_or(&[], |watch| &watch.prefix);
    let after = subscription.watch.and_then(|watch| watch.after);
    let after = after.unwrap_or(first.index.saturating_sub(1));
    let later = history.log.entries.range(after + 1..);
    let all = later.flat_map(|(index, entry)| entry.events.iter().map(move |e| (*index, e)));
    all.filter(|(_, event)| event.machine == machine && event.key.starts_with(prefix)).collect()
}

fn check_subscription(
    history: &PreparedHistory<'_>,
    client: u64,
    subscription: &Subscription<'_>,
) -> Option<Verdict> {
    let (_, first) = subscription.received.first()?;
    let expected = expected(history, subscription, &first.event.machine);
    let received = subscription.received.iter().filter(|(_, one)| is_recorded(history, one.index));
    for (number, (at_us, one)) in received.enumerate() {
        let next = expected.get(number);
        let same = |(index, event): &(u64, &Emitted)| *index == one.index && **event == one.event;
        if next.is_some_and(same) {
            continue;
        }
        let how = match expected.iter().position(same) {
            Some(place) if place < number => "again, or out of order",
            Some(_) => "with a gap before it",
            None => "that no machine published, or that it did not subscribe to",
        };
        let message = format!("watcher {client} received an event {how}, of index {}", one.index);
        let received = format!("received at {at_us} us: {}", show(one.index, &one.event));
        let expected = match next {
            Some((index, event)) => format!("expected: {}", show(*index, event)),
            None => "expected: nothing".to_owned(),
        };
        return Some(Verdict::fail(message, Vec::new()).with_window(vec![received, expected]));
    }
    None
}

fn show(index: u64, event: &Emitted) -> String {
    let key = String::from_utf8_lossy(&event.key);
    format!("index {index}, {} {key}, {} bytes", event.machine, event.payload.len())
}
