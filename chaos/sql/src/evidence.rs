//! Compares the plan of a test with its history. A test that fell short of its plan cannot pass.

use std::collections::{BTreeSet, HashMap};

use pgraft_judge::Verdict;
use pgraft_transactions::history::{History, Outcome, Step, Transaction};
use pgraft_transactions::notes::{Note, Plan};

/// What was observed, or what fell short.
type Evidence = Result<String, String>;

/// Empty for a history of another program. One of an earlier version has no plan.
pub(crate) fn check(history: &History) -> Vec<(&'static str, Verdict)> {
    let mut all = Vec::new();
    if let Some(plan) = history.plan() {
        all.extend([("sessions", sessions(history, plan)), ("servers", servers(history, plan))]);
        all.extend((!plan.faults.is_empty()).then(|| ("faults", faults(history, plan))));
    } else if history.transactions.iter().all(|it| it.server == 0) {
        return Vec::new();
    }
    all.extend([("contention", contention(history)), ("recovery", recovery(history))]);
    let is_split = notes(history).any(|it| matches!(it, Note::End { has_two_primaries: true, .. }));
    Vec::from_iter(all.into_iter().map(|(name, evidence)| match evidence {
        Ok(says) => (name, Verdict::pass(says)),
        Err(why) if is_split && name == "recovery" => (name, Verdict::fail(why, Vec::new())),
        Err(why) => (name, Verdict::unknown(why)),
    }))
}

fn notes(history: &History) -> impl Iterator<Item = &Note> {
    history.notes.iter().map(|it| &it.1)
}

/// A commit with a remark was cancelled or prepared, and can succeed while all others wait.
pub(crate) fn is_ordinary_commit(it: &Transaction) -> bool {
    it.is_committed() && it.writes() && it.remark.is_none()
}

fn sessions(history: &History, plan: &Plan) -> Evidence {
    let planned = plan.sessions;
    for server in 1..=plan.servers.len() as u64 {
        let count = notes(history).filter(|it| **it == Note::Connected { server }).count();
        let error = notes(history).find_map(|it| match it {
            Note::Refused { server: own, error } if *own == server => Some(&**error),
            _ => None,
        });
        if count < planned {
            let error = error.unwrap_or("the test ended too early");
            return Err(format!("only {count} of {planned} connected to server {server}: {error}"));
        }
    }
    let last = history.transactions.iter().rfind(|it| !it.is_final);
    let (ran, seconds) = (last.map_or(0.0, |it| it.began.us as f64 / 1e6), plan.seconds);
    Ok(format!("{planned} connected to each server, and ran for {ran:.0} of {seconds} s"))
}

fn servers(history: &History, plan: &Plan) -> Evidence {
    let answered = history.transactions.iter().filter(|it| it.is_committed() && !it.is_final);
    let counts = (1..=plan.servers.len() as u64).map(|server| {
        let own = answered.clone().filter(|it| it.server == server);
        let is_back = own.clone().any(|it| Some(it.began) > history.faults.last().map(|it| it.at));
        match own.count() {
            0 => Err(format!("no transaction of the sessions has succeeded on server {server}")),
            count if is_back => Ok(format!("{count} on server {server}")),
            count => Ok(format!("{count} on server {server} (none after the last fault)")),
        }
    });
    Ok(format!("successful transactions: {}", counts.collect::<Result<Vec<_>, _>>()?.join(", ")))
}

fn faults(history: &History, plan: &Plan) -> Evidence {
    let mut ran = Vec::new();
    for note in notes(history) {
        match note {
            Note::Fault { error: Some(why), .. } => return Err(format!("{why}; see faults.log")),
            Note::Fault { place, .. } => ran.push(*place),
            _ => {}
        }
    }
    if let Some(open) = history.faults.last().filter(|it| !it.heals) {
        return Err(format!("{:?} was not healed", open.says));
    }
    if let Some((_, command)) = plan.faults.iter().enumerate().find(|it| !ran.contains(&it.0)) {
        return Err(format!("{command:?} never ran; raise --seconds, or lower --interval"));
    }
    let last = history.faults.iter().rfind(|it| !it.heals).map(|it| it.at);
    if !history.transactions.iter().any(|it| is_ordinary_commit(it) && Some(it.ended) < last) {
        return Err("no commit came before the faults; raise --interval".to_owned());
    }
    let refused = BTreeSet::from_iter(notes(history).filter_map(|it| match it {
        Note::Refused { server, .. } => Some(format!("server {server}")),
        _ => None,
    }));
    let who = Vec::from_iter(refused).join(" and ");
    let who = if who.is_empty() { "no server" } else { &who };
    Ok(format!("{} carried out; {who} became unreachable", ran.len()))
}

/// Counts the transactions on primaries that began while another one used one of their keys. One
/// of the two must have committed a change of this key. Without them, every level is serializable.
fn contention(history: &History) -> Evidence {
    // For each key: the last end of any transaction, and of a committed writer.
    let (mut ends, mut count) = (HashMap::<_, [u64; 2]>::new(), 0);
    let is_decided = |it: &&Transaction| it.outcome != Outcome::Unknown;
    let has_remark = |it: &Transaction| it.is_committed() && it.remark.is_some();
    let ordinary = history.transactions.iter().filter(is_decided).filter(|it| !has_remark(it));
    for it in ordinary.filter(|it| !it.is_on_standby && !it.is_final) {
        let keys = it.steps.iter().map(|step| match *step {
            Step::Append(key, _) => (key, it.is_committed()),
            Step::Read(key, _) => (key, false),
        });
        count += usize::from(keys.clone().any(|(key, changes)| {
            ends.get(&key).is_some_and(|ends| ends[usize::from(!changes)] > it.began.position)
        }));
        for (key, changes) in keys {
            let own = &mut ends.entry(key).or_default()[..=usize::from(changes)];
            own.iter_mut().for_each(|end| *end = it.ended.position.max(*end));
        }
    }
    match count {
        0 => {
            Err("no transactions competed for a row; raise --sessions, or lower --pause-ms".into())
        }
        _ => Ok(format!("{count} transactions competed with another one for a row")),
    }
}

fn recovery(history: &History) -> Evidence {
    let (all, healed) = (&history.transactions, history.faults.last().map(|it| it.at));
    match notes(history).last() {
        Some(Note::End { error: Some(why), .. }) => return Err(why.clone()),
        Some(Note::End { .. }) | None => {}
        Some(_) => return Err("the history has no end: the test was killed, or still runs".into()),
    }
    if !all.iter().rfind(|it| it.is_final).is_some_and(Transaction::is_committed) {
        return Err("lost commits cannot be found: the history has no final reads".to_owned());
    }
    let last = all.iter().rfind(|it| is_ordinary_commit(it) && Some(it.began) > healed);
    let last = last.ok_or("no server has committed a write after the faults")?;
    Ok(format!("all rows were read at the end, and server {} made a last commit", last.server))
}
