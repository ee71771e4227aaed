//! Checks a server's timeline history file, which has no checksum, against the *forks* that the
//! failover state machine has recorded: the places at which timelines have left their parents. The
//! server repairs a wrong file, and reports the forks that the machine lacks.
//!
//! A *history* is the lines of such a file: the end of each earlier timeline, oldest first.

use pgraft_failover::{FORKS_MAX, Position, Timeline};

/// Whether a history reaches back to the first timeline.
pub fn is_complete(history: &[Position]) -> bool {
    history.first().is_some_and(|first| first.timeline == Timeline(1))
}

/// Whether these lines could be the history of the timeline.
pub fn is_valid(history: &[Position], timeline: Timeline) -> bool {
    history.last().is_some_and(|parent| parent.timeline < timeline)
        && history.is_sorted_by(|one, next| one.timeline < next.timeline)
}

/// The history that must replace the `found` one, if any. `known` are the last lines, as the
/// machine has them. Unless the server got the timeline `from_cluster`, a valid file can belong to
/// another branch, and stays.
pub fn corrected(
    timeline: Timeline,
    found: &[Position],
    known: &[Position],
    from_cluster: bool,
) -> Option<Vec<Position>> {
    let oldest = known.first()?.timeline;
    let older = found.iter().take_while(|end| end.timeline < oldest);
    let corrected = Vec::from_iter(older.chain(known).copied());
    let is_valid = is_valid(found, timeline);
    // A missing or garbled file is replaced only if the whole history can be put together.
    let may_replace = if is_valid { from_cluster } else { is_complete(&corrected) };
    (may_replace && corrected != found).then_some(corrected)
}

/// The newest forks of the `found` history that the machine does not know yet, each as a timeline
/// and the end of its parent. A history that contradicts the `known` lines gives none.
pub fn unreported_forks(
    timeline: Timeline,
    found: &[Position],
    known: &[Position],
) -> Vec<(Timeline, Position)> {
    if !found.ends_with(known) || !is_valid(found, timeline) {
        return Vec::new();
    }
    // The timeline that begins at the end of a line is named in the next line.
    let children = found.iter().skip(1).map(|end| end.timeline).chain([timeline]);
    let forks = Vec::from_iter(children.zip(found.iter().copied()));
    forks.into_iter().rev().skip(known.len()).take(FORKS_MAX).collect()
}

#[cfg(test)]
mod tests {
    use pgraft_failover::Lsn;

    use super::*;

    fn ends(pairs: &[(u32, u64)]) -> Vec<Position> {
        pairs
            .iter()
            .map(|&(timeline, lsn)| Position { timeline: Timeline(timeline), lsn: Lsn(lsn) })
            .collect()
    }

    #[test]
    fn only_known_forks_replace_a_file_and_never_that_of_another_branch() {
        // Timeline 4 has left timeline 3 at LSN 8. On the other branch, it has at LSN 9.
        let right = ends(&[(1, 5), (3, 8)]);
        let other = ends(&[(1, 5), (3, 9)]);
        for (found, known, from_cluster, is_replaced) in [
            (&right[..], &right[..], true, false),
            (&[], &right, false, true),
            (&right[..1], &right, true, true),
            (&other, &right[1..], true, true),
            (&other, &right, false, false),
            (&other, &[], true, false),
            (&[], &right[1..], true, false),
        ] {
            let expected = is_replaced.then(|| right.clone());
            assert_eq!(
                corrected(Timeline(4), found, known, from_cluster),
                expected,
                "{found:?}, {known:?}"
            );
        }
    }

    #[test]
    fn a_server_reports_only_what_continues_the_known_forks() {
        let found = ends(&[(1, 5), (3, 8)]);
        assert_eq!(
            unreported_forks(Timeline(4), &found, &[]),
            [(Timeline(4), found[1]), (Timeline(3), found[0])]
        );
        assert_eq!(unreported_forks(Timeline(4), &found, &found[1..]), [(Timeline(3), found[0])]);
        assert_eq!(unreported_forks(Timeline(4), &found, &ends(&[(3, 9)])), []);
    }
}
