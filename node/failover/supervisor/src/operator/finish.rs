//! Plans `--finish` of a restore or a major upgrade. Until then, the servers keep the databases
//! that the cluster had before, each under the number of its *era*; `--finish` deletes them.
//!
//! A kept database can have the only copy of its last WAL (its *tail*). So the servers first
//! archive that WAL, and the command needs `--lose-commits` if the archive may still lack some.

use std::cmp::Reverse;

use pgraft_failover::{Era, EraChange, ServerId, WalTail};

use super::ending::check_command;
use super::facts::{Facts, Inquiry};
use super::goal::Goal;
use super::plans::{Loss, Plan, Planned, refuse};
use super::questions::Answers;

/// `of_upgrade` is true for `upgrade --finish`, and false for `restore --finish`.
pub(super) fn plan(facts: &Facts, of_upgrade: bool, lose_commits: bool) -> Planned {
    let eras = &facts.cluster.eras;
    let goal = Goal::Finished(facts.cluster.eras.last_operation);
    facts.check_idle()?;
    if !eras.kept.is_empty() {
        check_command(facts, of_upgrade, "--finish")?;
    }
    if facts.serving_primary().is_none() {
        return refuse(
            "nothing is deleted while no server takes commits; see `pgraft failover status`",
        );
    } else if eras.kept.is_empty() && eras.failure.is_none() {
        return Ok(Plan::with_report("the servers keep no other database", goal));
    }
    facts.check_working()?;
    let mut plan = Plan { steps: vec![facts.era_step(EraChange::Finish)], goal, ..Plan::default() };
    // An older release reports no era, and cannot answer. A replaced server was left out of the
    // cluster by a take-over.
    let able = facts
        .answering()
        .filter(|it| it.eras.current.is_some() && !it.membership.replaced)
        .map(|it| it.id);
    let all = facts.ask(able, Inquiry::WalTails)?;
    for era in &eras.kept {
        plan.add_loss(Loss::UnarchivedWal, archive_rest(facts, *era, &all)?);
    }
    // The loss of the undo is the purpose of the command, so it needs no flag.
    let is_accepted = lose_commits || plan.losses.is_empty();
    plan.add_loss(Loss::Undo, "the servers delete their other databases".to_owned());
    plan.refuse_unless(is_accepted)
}

/// Lets the servers archive the last WAL of an era, and returns a warning if the archive may still
/// lack some. `all` has each server's tails: where the WAL ends, and how far it is archived.
///
/// `facts.ask` with `ArchiveRest` makes a server archive, and gives its answer. That harms nothing,
/// so it happens during the planning, even if the command is then refused.
fn archive_rest(facts: &Facts, era: Era, all: &Answers<'_>) -> Planned<Option<String>> {
    // Merge what the failover state machine knows of the era's end with the servers' tails.
    // `ending.tail` then has the furthest end, and the furthest archived LSN, that anyone reports.
    let mut ending =
        facts.cluster.discards.end_of_era(era).map(|(_, end)| end.clone()).unwrap_or_default();
    let holders = all.iter().filter_map(|(id, it)| Some((*id, *it.wal_tails.get(&era)?)));
    let mut holders = Vec::<(ServerId, WalTail)>::from_iter(holders);
    holders.sort_by_key(|(_, tail)| Reverse(tail.end));
    holders.iter().for_each(|(id, tail)| ending.add_report(*id, *tail));
    // Find the members that have not answered. A removed node keeps only its name.
    let is_removed =
        |id| facts.node_names.contains_key(&id) && facts.nodes.iter().all(|it| it.id != id);
    let members = facts.cluster.members.keys().copied().filter(|id| !is_removed(*id));
    let is_silent = |id: &ServerId| all.get(id).is_none_or(|it| !it.problems.is_empty());
    let silent = facts.names(members.filter(is_silent));
    let WalTail { end, is_whole, .. } = ending.tail;
    let mut why = facts.problems(all);
    // A silent server could have more commits, unless the reports include a member of every
    // possible commit quorum (`is_whole`). With `archive_mode = always`, it could also have
    // unarchived segments that only it knows of.
    let is_end_certain =
        silent.is_empty() || (is_whole && all.values().all(|it| !it.archives_always));
    // With `archive_mode = always`, a server knows only its own backlog, so each archives that. The
    // last, partial segment (`with_last`) is left to the next loop.
    for (id, tail) in holders.iter().filter(|(id, _)| all[id].archives_always) {
        let inquiry = Inquiry::ArchiveRest {
            era,
            from: tail.archived.unwrap_or(tail.end.lsn),
            with_last: false,
        };
        if let Some(why) = facts.problems(&facts.ask([*id], inquiry)?).pop() {
            return Ok(Some(format!("the archive lacks WAL of the kept database {era}; {why}")));
        }
    }
    // The servers on the last timeline try in turn, until none has more than the archive.
    for (id, tail) in holders.iter().filter(|(_, it)| it.end.timeline == end.timeline) {
        let Some(from) = ending.tail.archived.filter(|from| *from < tail.end.lsn) else { break };
        // The last segment is not full. Only its longest version may be archived, because a
        // shorter one would take its name.
        let with_last = is_end_certain && tail.end == end;
        let answer = facts.ask([*id], Inquiry::ArchiveRest { era, from, with_last })?;
        if let Some(tail) = answer[id].wal_tails.get(&era) {
            ending.add_report(*id, *tail);
        }
        why.extend(facts.problems(&answer));
    }
    // `uses_pgbackrest` is `None` on a server that does not archive at all.
    let has_no_archive = all.values().all(|it| it.uses_pgbackrest.is_none());
    let lack = match ending.tail.archived {
        Some(from) if from < end.lsn => {
            format!("lacks the WAL from {} to {}", from, end.lsn)
        }
        _ if is_end_certain || has_no_archive => return Ok(None),
        _ => "can lack the last WAL".to_owned(),
    };
    // The warning names only the first problem.
    why.truncate(1);
    if !silent.is_empty() {
        why.push(format!("first start or upgrade {silent}, if you can"));
    }
    let what = format!(
        "the archive {lack} of the kept database {era}, so no restore can get these commits"
    );
    Ok(Some(why.iter().fold(what, |all, it| format!("{all}; {it}"))))
}
