//! The checkers that judge a scenario after its end: no acknowledged commit is lost, only one
//! primary answers at a time, all servers have equal tables, and nothing has crashed.
//!
//! They do no I/O. The *history* is the list of the clients' operations that a primary has
//! answered. A *canary* test plants a fault that a checker must find.

use std::collections::{BTreeMap, BTreeSet};

use pgraft_judge::{Rank, Verdict};
use pgraft_servers::writer;
pub(crate) use pgraft_transactions::check::DURABILITY;

use crate::journal::{Answered, Kind};
use crate::timelines::Histories;

/// The name and the verdict of each checker.
pub(crate) type Verdicts = Vec<(&'static str, Verdict)>;

/// The name of the checker that finds configuration files that a power cut has changed.
pub(crate) const FILES: &str = "files";
/// A verdict names at most this number of operations.
const NAMED_MAX: usize = 20;

fn commits(history: &[Answered]) -> impl Iterator<Item = &Answered> {
    history.iter().filter(|it| matches!(it.kind, Kind::Row | Kind::Write | Kind::TwoPhases))
}

/// Fails if there are `wrong` operations, and is unknown if none was checked.
fn verdict(checked: usize, wrong: &[&Answered], problem: &str) -> Verdict {
    match wrong.first() {
        Some(Answered { number, server, timeline, .. }) => {
            let first = format!("the first is {number}, of n{server} on timeline {timeline}");
            let named = wrong.iter().take(NAMED_MAX).map(|it| it.number).collect();
            Verdict::fail(format!("{} of {checked} {problem}; {first}", wrong.len()), named)
        }
        None if checked == 0 => Verdict::unknown("the history has no operation to check"),
        None => Verdict::pass(format!("0 of {checked} {problem}")),
    }
}

/// Each acknowledged row is among the `rows` of the last primary.
pub(crate) fn durability(history: &[Answered], rows: &BTreeSet<u64>) -> Verdict {
    let inserts = history.iter().filter(|it| it.kind == Kind::Row);
    let lost = writer::lost(inserts.clone(), |it| rows.contains(&it.number));
    verdict(inserts.count(), &lost, "acknowledged rows are missing or damaged")
}

/// Each later timeline contains the LSN of each acknowledged commit.
pub(crate) fn succession(history: &[Answered], histories: &Histories) -> Verdict {
    // The lowest LSN at which a later timeline forks from this one. It is 0 if a later timeline
    // does not descend from this one.
    let earliest_end = |timeline: u32| {
        // A history lists the ancestors with their ends. That of a skipped timeline is empty.
        let later = histories.range(timeline + 1..).filter(|(_, it)| !it.is_empty());
        let ends = later.map(|(_, ancestors)| {
            let own = ancestors.iter().find(|(ancestor, _)| *ancestor == timeline);
            own.map_or(0, |(_, end_lsn)| *end_lsn)
        });
        // Without a later timeline, nothing is cut off.
        ends.min().unwrap_or(u64::MAX)
    };
    let mut ends = BTreeMap::new();
    let is_cut_off = |commit: &&Answered| {
        // `commit.lsn` was read before the commit's record, so a fork exactly there loses it.
        commit.lsn >= *ends.entry(commit.timeline).or_insert_with(|| earliest_end(commit.timeline))
    };
    let lost: Vec<_> = commits(history).filter(is_cut_off).collect();
    verdict(commits(history).count(), &lost, "commits are not in a later primary's WAL")
}

/// After a server has acknowledged a commit, no new operation is answered on an earlier timeline,
/// or by another server on the same timeline. `history` is in the order of the answers.
pub(crate) fn one_primary(history: &[Answered]) -> Verdict {
    // The first commit of each timeline, in the order of both time and timelines.
    let mut first_commits: Vec<&Answered> = Vec::new();
    for commit in commits(history) {
        if first_commits.last().is_none_or(|last| last.timeline < commit.timeline) {
            first_commits.push(commit);
        }
    }
    let is_late = |it: &&Answered| {
        // Two entries suffice: that of the operation's own timeline, and that of the next one,
        // which is the earliest commit of all later timelines.
        let from = first_commits.partition_point(|first| first.timeline < it.timeline);
        first_commits[from..].iter().take(2).any(|first| {
            let was_replaced = first.timeline > it.timeline && first.ended_us < it.began_us;
            let shares_timeline = first.timeline == it.timeline && first.server != it.server;
            was_replaced || shares_timeline
        })
    };
    let late: Vec<_> = history.iter().filter(is_late).collect();
    verdict(history.len(), &late, "operations were answered by a former or second primary")
}

/// All servers have the same digests of their tables.
pub(crate) fn equal_tables(digests: &[(u64, String)]) -> Verdict {
    match digests.windows(2).find(|pair| pair[0].1 != pair[1].1) {
        Some([(one, first), (other, second)]) => {
            Verdict::fail(format!("n{one} has {first}, but n{other} has {second}"), Vec::new())
        }
        _ if digests.iter().all(|it| it.1.is_empty()) => Verdict::unknown("there are no tables"),
        _ => Verdict::pass(format!("equal on {} servers", digests.len())),
    }
}

/// No line of a log shows a crash or a violated invariant. A killed process has not crashed.
pub(crate) fn no_crashes(log: &str) -> Verdict {
    const SIGNS: [&str; 5] =
        ["an invariant is violated", "PANIC:", "panicked at", "by signal 11", "by signal 6"];
    match log.lines().find(|line| SIGNS.iter().any(|sign| line.contains(sign))) {
        Some(line) => Verdict::fail(line, Vec::new()),
        None => Verdict::pass("none in the logs"),
    }
}

/// The verdicts about a scenario with a planted loss, which `checker` must find.
pub(crate) fn expect_failure(verdicts: Verdicts, checker: &'static str) -> Verdicts {
    let verdict = match verdicts.iter().find(|(name, _)| *name == checker) {
        Some((_, it)) if it.rank == Rank::Fail => Verdict::pass(format!("found: {}", it.says)),
        Some((_, it)) => Verdict::fail(format!("the planted loss is missed: {}", it.says), vec![]),
        // The checker has not run, because the scenario has failed earlier or was skipped.
        None if verdicts.iter().any(|(_, it)| it.rank != Rank::Pass) => return verdicts,
        None if verdicts.is_empty() => return verdicts,
        None => Verdict::fail("the planted loss is missed", vec![]),
    };
    vec![(checker, verdict)]
}

#[cfg(test)]
mod tests {
    use super::*;

    /// n1 is followed by n2. Its last commit is acknowledged late, which is allowed.
    fn history() -> Vec<Answered> {
        // Number, kind, server, begin and end. n1 writes timeline 2, and n2 timeline 4.
        let operations = [
            (1, Kind::Row, 1, 0, 10),
            (2, Kind::Read, 1, 11, 12),
            (4, Kind::Row, 2, 30, 40),
            (3, Kind::Row, 1, 13, 50),
            (5, Kind::Read, 2, 60, 70),
        ];
        let operations = operations.map(|(number, kind, server, began_us, ended_us)| {
            let timeline = 2 * server as u32;
            let lsn = 100 * number;
            Answered { number, kind, server, began_us, ended_us, timeline, lsn }
        });
        operations.into()
    }

    /// Timeline 3 is skipped. The last commit on timeline 2 is number 3, at the LSN 300.
    fn histories(end_of_second: u64) -> Histories {
        [(2, vec![(1, 50)]), (3, vec![]), (4, vec![(1, 50), (2, end_of_second)])].into()
    }

    fn failed(verdict: Verdict) -> Vec<u64> {
        assert_eq!(verdict.rank, Rank::Fail, "{verdict:?}");
        verdict.operations
    }

    #[test]
    fn a_correct_history_passes_and_an_empty_one_does_not() {
        for (history, rank) in [(history(), Rank::Pass), (Vec::new(), Rank::Unknown)] {
            assert_eq!(durability(&history, &[1, 3, 4, 9].into()).rank, rank);
            assert_eq!(succession(&history, &histories(350)).rank, rank);
            assert_eq!(one_primary(&history).rank, rank);
        }
    }

    #[test]
    fn canary_a_lost_commit_is_found() {
        assert_eq!(failed(durability(&history(), &[1, 4].into())), [3]);
        assert_eq!(failed(succession(&history(), &histories(300))), [3]);
        assert_eq!(failed(succession(&history(), &[(4, vec![(1, 50)])].into())), [1, 3]);
    }

    #[test]
    fn canary_a_second_primary_is_found() {
        let changed = |place: usize, change: fn(&mut Answered)| {
            let mut history = history();
            change(&mut history[place]);
            history
        };
        // n1 answers a write, and then a read, that began after n2's first commit at 40. In the
        // third case, it writes on n2's timeline.
        assert_eq!(failed(one_primary(&changed(3, |it| it.began_us = 41))), [3]);
        assert_eq!(failed(one_primary(&changed(4, |it| (it.server, it.timeline) = (1, 2)))), [5]);
        assert_eq!(failed(one_primary(&changed(3, |it| it.timeline = 4))), [3]);
    }

    #[test]
    fn canary_other_tables_and_crashes_are_found() {
        let rank = |digests: [&str; 3]| {
            equal_tables(&(1..).zip(digests.map(str::to_owned)).collect::<Vec<_>>()).rank
        };
        assert_eq!(rank(["a", "a", "a"]), Rank::Pass);
        assert_eq!(rank(["a", "a", "b"]), Rank::Fail);
        assert_eq!(rank(["", "", ""]), Rank::Unknown);
        assert_eq!(no_crashes("was terminated by signal 9: Killed").rank, Rank::Pass);
        assert_eq!(no_crashes("the rewind has failed: an invariant is violated").rank, Rank::Fail);
        assert_eq!(no_crashes("ready\nwas terminated by signal 11: Segm").rank, Rank::Fail);
    }

    #[test]
    fn a_planted_loss_must_be_found_by_its_checker() {
        let rank = |name, verdict| expect_failure(vec![(name, verdict)], DURABILITY)[0].1.rank;
        assert_eq!(rank(DURABILITY, Verdict::fail("", vec![])), Rank::Pass);
        assert_eq!(rank(DURABILITY, Verdict::pass("")), Rank::Fail);
        assert_eq!(rank("tables", Verdict::pass("")), Rank::Fail);
        assert_eq!(rank("scenario", Verdict::fail("", vec![])), Rank::Fail);
    }
}
