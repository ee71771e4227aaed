//! The report about a history, for the administrator of a database.

use std::collections::BTreeSet;
use std::path::Path;

use pgraft_judge::history::{EventKind, HistoryEvent, Phase};
use pgraft_report::{Database, Explanation, Page, VerdictLine};
use pgraft_transactions::history::History;
use pgraft_transactions::notes::Note;

use crate::judgement::Judgement;
use crate::{losses, timeline};

const SETTINGS_SHOWN: usize = 50;

/// The page as HTML. It opens at the first loss of commits, if there is one.
pub(crate) fn render(judgement: &Judgement<'_>, file: &Path) -> String {
    let Judgement { history, findings, flags, words, .. } = judgement;
    let losses = judgement.losses();
    let all = || findings.verdicts.iter().flat_map(|it| it.1.operations.clone()).collect();
    let offending = losses.first().map_or_else(all, |it| it.operations.clone());
    let mut events = timeline::faults_and_roles(history);
    let at_us = history.transactions.iter().map(|it| it.ended.us).max().unwrap_or(0);
    events.push(HistoryEvent { at_us, kind: EventKind::Phase(Phase { name: "end".to_owned() }) });
    let mut details = timeline::add(history, findings, &offending, &mut events, *words);
    details.push(Explanation::of_lines("Measurements", judgement.measurements()));
    let heading = || "How the commits were lost".to_owned();
    let mut summary = Vec::from_iter(losses.into_iter().map(|it| (heading(), it.sentences)));
    summary.push(("What was tested".to_owned(), subject(judgement)));
    let (file, model) = (file.display().to_string(), history.model);
    let reproduce =
        format!("pgraft-chaos judge '{}' --model {model}{flags}", file.replace('\'', r"'\''"));
    let title = history.plan().map_or(file, |plan| format!("PostgreSQL, {}", plan.date));
    let verdicts = findings.verdicts.iter().map(|it| VerdictLine::of(it.0, &it.1)).collect();
    let page = Page { history: &events, verdicts, offending, reproduce, shrunk: None };
    let database = Database { title, facts: facts(history, at_us), summary };
    pgraft_report::render_database(&page, &database, &details)
}

fn subject(judgement: &Judgement<'_>) -> Vec<String> {
    let (history, mut lines) = (judgement.history, Vec::new());
    if let Some(plan) = history.plan() {
        let (isolation, seed) = (&plan.isolation, &plan.seed);
        lines.push(format!(
            "The transactions asked for the isolation {isolation}. The seed was {seed}."
        ));
        lines.extend(plan.servers.iter().cloned());
    }
    let settings = history.notes.iter().filter_map(|(at, note)| {
        let Note::Settings(it) = note else { return None };
        Some(format!("server {} from {:.1} s: {}", it.server, at.us as f64 / 1e6, losses::show(it)))
    });
    lines.extend(settings.take(SETTINGS_SHOWN));
    lines.push(format!("The history was {}.", judgement.reading()));
    lines
}

fn facts(history: &History, end_us: u64) -> Vec<(String, String)> {
    let all = &history.transactions;
    let servers = BTreeSet::from_iter(all.iter().map(|it| it.server).filter(|it| *it > 0));
    // A session gets a new number after each unknown outcome, so the numbers do not count them.
    let sessions = history.notes.iter().filter(|it| matches!(it.1, Note::Connected { .. }));
    let counts = [
        ("server", history.plan().map_or(servers.len(), |it| it.servers.len())),
        ("session", sessions.count()),
        ("transaction", all.len()),
        ("fault", history.faults.iter().filter(|it| !it.heals).count()),
        ("promotion", losses::promotions(history).len()),
    ];
    let counts = counts.into_iter().filter(|it| it.1 > 0).map(|(name, count)| {
        (format!("{name}{}", if count == 1 { "" } else { "s" }), count.to_string())
    });
    let duration = ("duration".to_owned(), format!("{:.1} s", end_us as f64 / 1e6));
    [duration].into_iter().chain(counts).collect()
}
