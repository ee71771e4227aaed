//! Explains lost commits: who acknowledged them and when, what lost them, and which settings
//! allowed it.

use std::collections::{BTreeMap, BTreeSet};

use pgraft_transactions::history::{History, Moment, Transaction};
use pgraft_transactions::notes::{Note, Settings};

use crate::evidence::is_ordinary_commit;
use crate::workload::CANCELLED;

/// The commits that one event has lost.
pub(crate) struct Loss {
    pub(crate) sentences: Vec<String>,
    /// The numbers of the first and the last commit, and of the first transaction after the event.
    pub(crate) operations: Vec<u64>,
}

/// The first transaction that each former standby has answered as a primary.
pub(crate) fn promotions(history: &History) -> Vec<&Transaction> {
    let (mut roles, all) = (BTreeMap::new(), history.transactions.iter());
    let answered = all.filter(|it| is_ordinary_commit(it) || (it.is_committed() && !it.writes()));
    let is_promoted = |it: &&Transaction| {
        let is_new = !roles.is_empty() && history.faults.first().is_some_and(|f| f.at < it.began);
        roles.insert(it.server, it.is_on_standby).unwrap_or(is_new) && !it.is_on_standby
    };
    answered.filter(is_promoted).collect()
}

/// In the order of time. `lost` has places of the history, in order.
pub(crate) fn explain(history: &History, lost: &[u32]) -> Vec<Loss> {
    let (all, promotions) = (&history.transactions, promotions(history));
    let kept = (0..).zip(all).filter(|(place, it)| {
        (is_ordinary_commit(it) || (it.is_final && it.is_committed()))
            && lost.binary_search(place).is_err()
    });
    let kept = Vec::from_iter(kept.map(|it| it.1));
    let mut groups = BTreeMap::<_, (_, Vec<_>)>::new();
    for it in lost.iter().map(|place| &all[*place as usize]) {
        // WAL is lost from its end, so the next commit that is kept comes after the event.
        let next = kept.get(kept.partition_point(|kept| kept.began < acknowledged(it)));
        let Some(&next) = next.or(kept.last()) else { continue };
        let promotion = promotions.iter().rfind(|promoted| {
            promoted.server != it.server
                && promoted.began <= next.began
                && (promoted.server == next.server || promoted.began > it.began)
        });
        let after = promotion.copied().unwrap_or(next);
        let fault = history.faults.iter().rposition(|it| !it.heals && it.at < after.ended);
        let event = (fault, promotion.map(|it| it.began), it.server);
        groups.entry(event).or_insert((after, Vec::new())).1.push(it);
    }
    // The time of a prepared transaction is not exact enough to name an event of its own.
    if groups.values().any(|it| !it.1.iter().copied().all(is_prepared)) {
        groups.retain(|event, it| event.1.is_some() || !it.1.iter().copied().all(is_prepared));
    }
    Vec::from_iter(groups.into_iter().map(|((fault, ..), (after, mut commits))| {
        commits.sort_by_key(|it| acknowledged(it));
        describe(history, &commits, after, fault)
    }))
}

fn is_prepared(it: &Transaction) -> bool {
    it.remark.as_deref().is_some_and(|it| it != CANCELLED)
}

/// Of a prepared transaction, the history has only the time before `PREPARE TRANSACTION`.
fn acknowledged(it: &Transaction) -> Moment {
    if is_prepared(it) { it.began } else { it.ended }
}

fn time(history: &History, at: Moment) -> String {
    let clock = history.plan().map_or(String::new(), |plan| {
        let ms = plan.unix_ms + at.us / 1000;
        let (hour, minute, second) = (ms / 3_600_000 % 24, ms / 60_000 % 60, ms / 1000 % 60);
        format!(" ({hour:02}:{minute:02}:{second:02}.{:03} UTC)", ms % 1000)
    });
    format!("{:.2} s{clock}", at.us as f64 / 1e6)
}

fn describe(
    history: &History,
    commits: &[&Transaction],
    after: &Transaction,
    fault: Option<usize>,
) -> Loss {
    let (first, last, count) = (commits[0], commits[commits.len() - 1], commits.len());
    let (server, next) = (first.server, after.server);
    let [from, to, then] =
        [acknowledged(first), acknowledged(last), after.ended].map(|it| time(history, it));
    let mut sentences = vec![
        format!("Server {server} acknowledged {count} of the lost commits, from {from} to {to}."),
        match next == server {
            true => {
                format!("No promotion was seen: server {server} went on without them at {then}.")
            }
            false => format!(
                "Server {next} was promoted without them, and first answered as primary at {then}."
            ),
        },
    ];
    if next != server && after.ended < last.began {
        sentences
            .push(format!("Server {server} still took commits then: there were two primaries."));
    }
    let in_force = history.notes.iter().filter_map(|(at, note)| match note {
        Note::Settings(it) if it.server == server && *at < acknowledged(last) => Some((at, it)),
        _ => None,
    });
    let mut in_force = Vec::from_iter(in_force);
    in_force.drain(..in_force.partition_point(|it| *it.0 < first.began).saturating_sub(1));
    let are_cancelled = commits.iter().all(|it| it.remark.as_deref() == Some(CANCELLED));
    sentences.extend(BTreeSet::from_iter(in_force.iter().map(|(_, it)| {
        format!("Server {server} had {}. {}", show(it), cause(it, next != server, are_cancelled))
    })));
    sentences.extend(fault.map(|at| &history.faults[at]).map(|it| {
        let command = it.says.replace(char::is_control, " ");
        format!("The last fault before that began at {}: {command}", time(history, it.at))
    }));
    // A prepared transaction can stay open until the test ends.
    let short = || commits.iter().copied().filter(|it| !is_prepared(it));
    let shown = [short().next().unwrap_or(first), short().next_back().unwrap_or(last), after];
    Loss { sentences, operations: shown.map(|it| it.number).into() }
}

pub(crate) fn show(it: &Settings) -> String {
    let Settings { synchronous_commit: commit, synchronous_standby_names: names, fsync, .. } = it;
    format!("synchronous_commit = {commit}, synchronous_standby_names = '{names}', fsync = {fsync}")
}

fn cause(it: &Settings, is_promotion: bool, are_cancelled: bool) -> &'static str {
    match (is_promotion, &*it.synchronous_commit) {
        (true, _) if it.synchronous_standby_names.is_empty() => {
            "While synchronous_standby_names is empty, a commit waits for no standby."
        }
        (true, "off" | "local") => "With this synchronous_commit, a commit waits for no standby.",
        (true, _) if are_cancelled => {
            "Each of these commits was cancelled; PostgreSQL then reports success at once."
        }
        (true, _) => {
            "Commits waited for a standby. Check that the promoted one was synchronous, and that \
             it has not lost WAL."
        }
        (false, "off") => "With this synchronous_commit, a commit does not wait for the disk.",
        _ if it.fsync == "off" => "Without fsync, a crash of the computer can lose commits.",
        _ => "These settings do not allow the loss. Check the storage, and look for a restore.",
    }
}
