//! Writes one HTML page about one run: the verdicts, the operations that show a failure on a time
//! line, faults, leaders, latency and throughput.
//!
//! ```text
//! history ──▶ run_events ──▶ focus ──▶ tables   text: verdicts, lists       ──┐
//!             operations,    what to    data    JSON for the page's script  ──┼──▶ one HTML file
//!             faults, roles  show       page/   script, style               ──┘
//! ```
//!
//! The page shows the verdicts that it receives and does no checks of its own. It needs no server
//! and no network: styles, scripts and data are part of the file, and its content security policy
//! forbids everything else.

mod data;
mod database;
mod explanation;
mod focus;
mod html;
mod overview;
mod run_events;
mod tables;

use pgraft_judge::Rank;
use pgraft_judge::history::{EventKind, HistoryEvent};

pub use database::{Database, render_database};
pub use explanation::{CycleMember, Explanation};
pub use overview::{Overview, OverviewLine, overview};

use crate::{focus::Focus, html::escaped, run_events::RunEvents};

/// The content of a page.
#[derive(Clone, Debug)]
pub struct Page<'a> {
    /// All events of the run, in the order of the history file.
    pub history: &'a [HistoryEvent],
    /// The verdict of each checker. If there are none, the overall verdict is `Unknown`.
    pub verdicts: Vec<VerdictLine>,
    /// Numbers of the operations that show a failure. The page opens at their time.
    pub offending: Vec<u64>,
    /// The command that repeats the run.
    pub reproduce: String,
    /// The smallest failing case, as text for people.
    pub shrunk: Option<String>,
}

/// The verdict of one checker.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VerdictLine {
    /// Name of the checker.
    pub checker: String,
    /// The verdict.
    pub verdict: Verdict,
    /// The reason, as text for people.
    pub says: String,
}

/// A verdict. A worse verdict is greater.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Verdict {
    /// Everything was checked, and no violation was found.
    Pass,
    /// Not decided. This never counts as a pass.
    Unknown,
    /// A violation was found.
    Fail,
}

impl From<Rank> for Verdict {
    fn from(rank: Rank) -> Verdict {
        match rank {
            Rank::Pass => Verdict::Pass,
            Rank::Unknown => Verdict::Unknown,
            Rank::Fail => Verdict::Fail,
        }
    }
}

impl VerdictLine {
    /// The line for a verdict of the judge.
    pub fn of(checker: &str, verdict: &pgraft_judge::Verdict) -> VerdictLine {
        let (checker, says) = (checker.to_owned(), verdict.says.clone());
        VerdictLine { checker, verdict: verdict.rank.into(), says }
    }
}

impl Page<'_> {
    /// The worst verdict. It is `Fail` if the history contains a violation, whatever the checkers
    /// say, and `Unknown` if there are no checkers.
    pub fn verdict(&self) -> Verdict {
        if self.history.iter().any(|event| matches!(event.kind, EventKind::Violation(_))) {
            return Verdict::Fail;
        }
        let worst = self.verdicts.iter().map(|line| line.verdict).max();
        worst.unwrap_or(Verdict::Unknown)
    }
}

/// Returns the page as HTML. Its size is limited: of a long history, it contains the operations
/// near the failure, and a note about what was left out.
pub fn render(page: &Page) -> String {
    render_with(page, &[])
}

/// Like [`render`], with more sections after the verdicts.
pub fn render_with(page: &Page, explanations: &[Explanation]) -> String {
    let events = RunEvents::of(page.history);
    let focus = Focus::of(&events, &page.offending);
    let data = data::embedded(&events, &focus);
    let scenario = events.run.map_or("no run", |run| run.scenario.as_str());
    let parts = [
        tables::banner(page, &events, scenario, "repeat with"),
        tables::facts(&events),
        tables::verdicts(&page.verdicts),
        explanations.iter().map(Explanation::html).collect(),
        tables::violations(&events),
        tables::offending(&events, &focus),
        timeline(&events, &focus),
        tables::faults_and_marks(&events),
        tables::shrunk(page.shrunk.as_deref()),
    ];
    document(page, scenario, &format!("<body>\n{}", parts.concat()), &data)
}

/// The whole file. `body` begins with its tag.
fn document(page: &Page, scenario: &str, body: &str, data: &str) -> String {
    format!(
        "<!doctype html>\n<html lang=\"en\" data-state=\"starting\">\n<head>\n\
         <meta charset=\"utf-8\">\n\
         <meta http-equiv=\"Content-Security-Policy\" content=\"default-src 'none'; \
         style-src 'unsafe-inline'; script-src 'unsafe-inline'; img-src data:\">\n\
         <meta name=\"viewport\" content=\"width=device-width, initial-scale=1\">\n\
         <meta name=\"color-scheme\" content=\"light dark\">\n\
         <link rel=\"icon\" href=\"data:,\">\n\
         <title>{word}: {scenario}</title>\n<style>\n{css}</style>\n</head>\n{body}\
         <script type=\"application/json\" id=\"data\">{data}</script>\n\
         <script>\n\"use strict\";\n(() => {{\n{script}}})();\n</script>\n</body>\n</html>\n",
        word = tables::word(page.verdict()),
        scenario = escaped(scenario),
        css = include_str!("page/page.css"),
        script = SCRIPT.concat(),
    )
}

/// The page's script. Later files use definitions from earlier ones.
const SCRIPT: [&str; 5] = [
    include_str!("page/state.js"),
    include_str!("page/paint.js"),
    include_str!("page/detail.js"),
    include_str!("page/whole.js"),
    include_str!("page/interaction.js"),
];

/// The elements in which the script draws, with text alternatives for screen readers.
fn timeline(events: &RunEvents, focus: &Focus) -> String {
    let note = focus.left_out(events).map_or(String::new(), |note| {
        format!("<p class=\"note\" id=\"left-out\">{}</p>\n", escaped(&note))
    });
    include_str!("page/timeline.html").replace("<!-- left out -->\n", &note)
}
