//! The page about a test of a database. It has servers and sessions, and no terms of Raft.

use crate::focus::Focus;
use crate::html::escaped;
use crate::run_events::RunEvents;
use crate::{Explanation, Page, tables};

/// Replacements in `timeline.html`, in this order. The script has its own words.
const WORDS: [(&str, &str); 11] = [
    ("<span><i class=\"op rejected\"></i>rejected</span>", ""),
    ("<span><i class=\"role candidate\"></i>candidate</span>", ""),
    (">leader<", ">primary<"),
    (">follower<", ">standby<"),
    (">down<", ">no successful transaction<"),
    (">command<", ">write<"),
    (">query<", ">read<"),
    ("stale query", "read on a standby"),
    ("stale queries", "reads on standbys"),
    ("leader and term of each node", "role of each server"),
    ("per client", "per session"),
];

/// The content that the events do not provide.
#[derive(Clone, Debug)]
pub struct Database {
    /// The text after the verdict.
    pub title: String,
    /// Names and numbers.
    pub facts: Vec<(String, String)>,
    /// The first sections: a heading and paragraphs.
    pub summary: Vec<(String, Vec<String>)>,
}

/// Returns the page as HTML. The `details` follow the time line.
pub fn render_database(page: &Page, database: &Database, details: &[Explanation]) -> String {
    let events = RunEvents::of(page.history);
    let focus = Focus::of(&events, &page.offending);
    let summary = database.summary.iter().map(|(heading, lines)| {
        let lines = String::from_iter(lines.iter().map(|it| format!("<p>{}</p>\n", escaped(it))));
        format!("<section class=\"summary\">\n<h2>{}</h2>\n{lines}</section>\n", escaped(heading))
    });
    let timeline = crate::timeline(&events, &focus);
    let parts = [
        tables::banner(page, &events, &database.title, "judge again with"),
        tables::numbers(&database.facts),
        summary.collect(),
        tables::verdicts(&page.verdicts),
        WORDS.iter().fold(timeline, |text, (old, new)| text.replace(old, new)),
        details.iter().map(Explanation::html).collect(),
        tables::faults(&events),
    ];
    let body = format!("<body class=\"database\">\n{}", parts.concat());
    crate::document(page, &database.title, &body, &crate::data::embedded(&events, &focus))
}
