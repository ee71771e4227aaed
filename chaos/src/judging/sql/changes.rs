//! Compares notifications and the pages of `pgraft_kv_history` with the changes of the store.

use std::collections::BTreeMap;

use pgraft_judge::Verdict;
use pgraft_kv::{Event, EventKind};

use crate::clients::sql::{Change, Seen};
use crate::judging::etcd::changes::Changes;

/// Checks that each watch gets its changes in order and without a gap. A change may arrive again.
/// `None`: there are no notifications.
pub(super) fn check_notifications(seen: &[(u64, Seen)], all: &Changes) -> Option<Verdict> {
    // For each session: all changes that it can get, and how many of them it has got.
    let mut watches: BTreeMap<u64, (Vec<Change>, usize)> = BTreeMap::new();
    for (session, seen) in seen {
        let Seen::Notified { prefix, since, changes } = seen else { continue };
        let new = || (expected(all, prefix, *since).collect(), 0);
        let (right, count) = watches.entry(*session).or_insert_with(new);
        for change in changes {
            let next = right.get(*count);
            if next == Some(change) {
                *count += 1;
            } else if !right[..*count].contains(change) {
                let says = format!("session {session} got {change:?} instead of {next:?}");
                return Some(Verdict::fail(says, Vec::new()));
            }
        }
    }
    let count: usize = watches.values().map(|(_, count)| count).sum();
    let says = format!("{count} changes in {} watches, without a gap", watches.len());
    (count > 0).then(|| Verdict::pass(says))
}

/// Checks that each page has the next changes, and ends with a whole revision. `None`: there are no
/// pages.
pub(super) fn check_pages(seen: &[(u64, Seen)], all: &Changes) -> Option<Verdict> {
    let mut pages = 0;
    for (_, seen) in seen {
        let Seen::Page { prefix, since, changes } = seen else { continue };
        let Some((last, ..)) = changes.last() else { continue };
        let right = expected(all, prefix, *since).take_while(|(revision, ..)| revision <= last);
        let right: Vec<Change> = right.collect();
        if right != *changes {
            let (has, of) = (changes.len(), right.len());
            let says =
                format!("{has} rows for the {of} changes of {prefix} from {since} to {last}");
            let window = vec![format!("returned: {changes:?}"), format!("expected: {right:?}")];
            return Some(Verdict::fail(says, Vec::new()).with_window(window));
        }
        pages += 1;
    }
    (pages > 0).then(|| Verdict::pass(format!("{pages} pages of whole revisions")))
}

/// The changes of the keys with a prefix, from a revision on.
fn expected(all: &Changes, prefix: &str, since: i64) -> impl Iterator<Item = Change> {
    let events = all.events[all.from(since)..].iter();
    events.filter(|event| event.kv.key.starts_with(prefix.as_bytes())).map(change)
}

fn change(event: &Event) -> Change {
    let operation = match event.kind {
        EventKind::Put => "put",
        EventKind::Delete => "delete",
    };
    let key = String::from_utf8_lossy(&event.kv.key).into_owned();
    (event.kv.mod_revision, operation.to_owned(), key)
}

#[cfg(test)]
mod tests {
    use pgraft_judge::Rank;

    use super::*;

    /// The changes of `b/` have the revisions 2, 4, 4 and 6.
    fn store() -> Changes {
        let mut all = Changes::of_test(&["b/1=1", "r=1", "b/2=1", "b/3=1", "b/1"]);
        all.events[3].kv.mod_revision = 4;
        all
    }

    fn pick(numbers: &[usize]) -> Vec<Change> {
        numbers.iter().map(|number| change(&store().events[*number])).collect()
    }

    #[test]
    fn canary_a_lost_or_foreign_notification_is_found() {
        let rank = |parts: &[&[usize]]| {
            let part = |numbers: &&[usize]| {
                (1, Seen::Notified { prefix: "b/".to_owned(), since: 3, changes: pick(numbers) })
            };
            check_notifications(&parts.iter().map(part).collect::<Vec<_>>(), &store()).unwrap().rank
        };
        assert_eq!(rank(&[&[2, 3], &[2, 3, 4]]), Rank::Pass);
        assert_eq!(rank(&[&[2], &[4]]), Rank::Fail);
        assert_eq!(rank(&[&[3, 2]]), Rank::Fail);
        assert_eq!(rank(&[&[0, 2]]), Rank::Fail, "before since");
        assert_eq!(rank(&[&[1, 2]]), Rank::Fail, "another prefix");
    }

    #[test]
    fn canary_a_cut_revision_and_a_gap_are_found() {
        let rank = |numbers: &[usize]| {
            let page = Seen::Page { prefix: "b/".to_owned(), since: 1, changes: pick(numbers) };
            check_pages(&[(1, page)], &store()).unwrap().rank
        };
        assert_eq!(rank(&[0, 2, 3]), Rank::Pass);
        assert_eq!(rank(&[0, 2]), Rank::Fail);
        assert_eq!(rank(&[2, 3]), Rank::Fail);
    }
}
