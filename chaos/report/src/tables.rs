//! The text parts of the page: banner, verdicts and lists. They need no script. Long lists are cut,
//! with a note about the missing rows.

use std::fmt::Write as _;

use crate::{
    Page, Verdict, VerdictLine,
    focus::Focus,
    html::{escaped, grouped, seconds, shortened, span},
    run_events::{Operation, Outcome, RunEvents},
};
use pgraft_judge::history::Call;

/// Maximum number of rows in a list.
const ROWS_MAX: usize = 200;
/// Maximum length of one cell, in characters.
const CELL_MAX: usize = 10_000;
/// Maximum length of the smallest failing case, in characters.
const TRACE_MAX: usize = 200_000;

/// The verdict as text.
pub(crate) fn word(verdict: Verdict) -> &'static str {
    match verdict {
        Verdict::Pass => "PASSED",
        Verdict::Unknown => "UNKNOWN",
        Verdict::Fail => "FAILED",
    }
}

/// The top of the page: scenario, verdict, and the command that repeats the run.
pub(crate) fn banner(page: &Page, events: &RunEvents, scenario: &str, again: &str) -> String {
    let verdict = page.verdict();
    let mut about = String::new();
    if let Some(run) = events.run {
        for (name, value) in [("seed", run.seed.to_string()), ("commit", run.commit.clone())] {
            let value = if value.is_empty() { "unknown" } else { &value };
            write!(about, "<span>{name} <b>{}</b></span> ", escaped(value)).expect(WRITES);
        }
    }
    let mut lead: Vec<String> = Vec::new();
    if let Some((at_us, first)) = events.violations.first() {
        lead.push(format!("{}: {} ({})", first.of, first.says, seconds(*at_us)));
    }
    let worst = page.verdicts.iter().filter(|line| line.verdict == verdict);
    lead.extend(worst.map(|line| format!("{}: {}", line.checker, line.says)));
    let lead = match (verdict, lead.into_iter().next()) {
        (Verdict::Pass, _) => format!("{} checkers found nothing.", page.verdicts.len()),
        (_, Some(first)) => first,
        (_, None) => "Nothing was judged.".to_owned(),
    };
    let died = if events.is_complete() {
        String::new()
    } else {
        "<p class=\"note\" id=\"died\">The history is incomplete: the run crashed or is \
         still in progress.</p>\n"
            .to_owned()
    };
    format!(
        "<header class=\"banner {class}\" id=\"banner\">\n<h1><span class=\"word\">{word}</span> \
         <span class=\"scenario\">{scenario}</span></h1>\n<p class=\"about\">{about}</p>\n\
         <p class=\"lead\">{lead}</p>\n<p class=\"again\"><span>{again}</span> \
         <code id=\"reproduce\">{command}</code> <button type=\"button\" id=\"copy\">copy</button>\
         </p>\n</header>\n{died}",
        class = class(verdict),
        word = word(verdict),
        scenario = escaped(scenario),
        lead = escaped(&shortened(&lead, CELL_MAX)),
        command = escaped(&page.reproduce),
    )
}

/// Numbers about the run.
pub(crate) fn facts(events: &RunEvents) -> String {
    let count = |outcome| grouped(events.count(outcome) as u64);
    let clients: std::collections::BTreeSet<u64> =
        events.operations.iter().map(|one| one.invoke.client).collect();
    let terms = events.role_periods.iter().map(|one| one.role.term);
    let leaders = events.role_periods.iter().filter(|one| one.role.role == "leader").count();
    let mut facts = vec![
        ("simulated".to_owned(), span(events.end_us)),
        ("nodes".to_owned(), events.nodes.len().to_string()),
        ("clients".to_owned(), clients.len().to_string()),
        (
            format!(
                "operations: {} ok, {} rejected, {} failed, {} unknown",
                count(Outcome::Ok),
                count(Outcome::Rejected),
                count(Outcome::Fail),
                count(Outcome::Unknown)
            ),
            grouped(events.operations.len() as u64),
        ),
        ("entries committed".to_owned(), grouped(events.committed)),
        ("times a leader took over".to_owned(), leaders.to_string()),
        ("last term".to_owned(), terms.max().unwrap_or(0).to_string()),
        ("faults".to_owned(), events.faults.len().to_string()),
    ];
    let machines = events.run.map_or(&[][..], |run| &run.machines);
    // A run without state machines has real time, and no log.
    if machines.is_empty() && events.committed == 0 {
        "duration".clone_into(&mut facts[0].0);
        facts.retain(|(name, value)| name == "faults" || value != "0");
    }
    facts.extend(
        machines.iter().map(|(name, sha256)| {
            (format!("module {}", shortened(name, 40)), shortened(sha256, 12))
        }),
    );
    numbers(&facts)
}

/// A row of named numbers.
pub(crate) fn numbers(facts: &[(String, String)]) -> String {
    let mut out = String::from("<dl class=\"facts\" id=\"facts\">\n");
    for (name, value) in facts {
        let (name, value) = (escaped(name), escaped(value));
        writeln!(out, "<div><dd>{value}</dd><dt>{name}</dt></div>").expect(WRITES);
    }
    out + "</dl>\n"
}

/// The verdict of each checker, the worst first.
pub(crate) fn verdicts(lines: &[VerdictLine]) -> String {
    let mut sorted: Vec<&VerdictLine> = lines.iter().collect();
    sorted.sort_by_key(|line| std::cmp::Reverse(line.verdict));
    let rows = sorted.iter().map(|line| {
        let (class, checker) = (class(line.verdict), escaped(&line.checker));
        let says = escaped(&shortened(&line.says, CELL_MAX));
        format!(
            "<tr class=\"{class}\"><td><span class=\"pill {class}\">{}</span></td>\
             <th scope=\"row\">{checker}</th><td>{says}</td></tr>\n",
            word(line.verdict).to_lowercase(),
        )
    });
    let rows: Vec<String> = rows.collect();
    section("verdicts", "Verdicts", &table(&["verdict", "checker", "why"], &rows), rows.len())
}

/// Violations that were found during the run. Their absence says nothing about the verdict.
pub(crate) fn violations(events: &RunEvents) -> String {
    if events.violations.is_empty() {
        return String::new();
    }
    let rows = events.violations.iter().map(|(at_us, violation)| {
        let (rule, says) = (escaped(&violation.of), escaped(&shortened(&violation.says, CELL_MAX)));
        let at = span_button(*at_us, *at_us, &seconds(*at_us));
        format!(
            "<tr class=\"fail\"><td>{at}</td><th scope=\"row\">{rule}</th><td>{says}</td></tr>\n"
        )
    });
    let rows: Vec<String> = rows.collect();
    let body = table(&["at", "invariant", "what was found"], &rows);
    section("violations", "Violations while it ran", &body, rows.len())
}

/// The operations that show the failure.
pub(crate) fn offending(events: &RunEvents, focus: &Focus) -> String {
    let found = events.operations.iter().filter(|one| focus.offending.contains(&one.invoke.op));
    let rows: Vec<String> = found.map(offender).collect();
    if rows.is_empty() {
        return String::new();
    }
    let heads =
        ["operation", "client", "node", "call", "asked", "answer", "index", "asked at", "took"];
    section("offending", "Operations that prove it", &table(&heads, &rows), rows.len())
}

fn offender(one: &Operation) -> String {
    let asked = one.invoke;
    let call = match asked.call {
        Call::Command => "command",
        Call::Query => "query",
        Call::StaleQuery => "stale query",
    };
    let index = one.index.map_or_else(|| "–".to_owned(), |index| index.to_string());
    format!(
        "<tr><th scope=\"row\">{}</th><td>{}</td><td>{}</td><td>{call}</td><td><code>{}</code></td>\
         <td><code>{}</code></td><td>{index}</td><td>{}</td><td>{}</td></tr>\n",
        span_button(one.from_us, one.to_us, &format!("#{}", asked.op)),
        asked.client,
        asked.node,
        escaped(&shortened(&asked.says, CELL_MAX)),
        escaped(&shortened(&one.reply, CELL_MAX)),
        seconds(one.from_us),
        span(one.to_us - one.from_us),
    )
}

/// The list of the faults.
pub(crate) fn faults(events: &RunEvents) -> String {
    let rows = events.faults.iter().map(|fault| {
        let (lasts, to_us) = match fault.to_us {
            Some(to_us) => (span(to_us.saturating_sub(fault.from_us)), to_us),
            None => ("once, or to the end".to_owned(), fault.from_us),
        };
        format!(
            "<tr><td>{}</td><td>{}</td><td>{lasts}</td><td>{}</td></tr>\n",
            fault.number,
            span_button(fault.from_us, to_us, &seconds(fault.from_us)),
            escaped(&shortened(fault.says, CELL_MAX)),
        )
    });
    let rows: Vec<String> = rows.collect();
    let body = table(&["number", "at", "lasts", "fault"], &rows);
    section("faults", "Faults", &body, rows.len())
}

/// Lists of the faults and of the conditions that occurred.
pub(crate) fn faults_and_marks(events: &RunEvents) -> String {
    let faults = faults(events);
    let rows = events.marks.iter().map(|(name, mark)| {
        let (name, first) = (escaped(name), seconds(mark.first_us));
        format!("<tr><th scope=\"row\">{name}</th><td>{}</td><td>{first}</td></tr>\n", mark.count)
    });
    let rows: Vec<String> = rows.collect();
    let body = table(&["condition", "times", "first"], &rows);
    let marks = section("marks", "Conditions that happened", &body, rows.len());
    format!("<div class=\"pair\">\n{faults}{marks}</div>\n")
}

/// The smallest failing case.
pub(crate) fn shrunk(trace: Option<&str>) -> String {
    let Some(trace) = trace else { return String::new() };
    let body = format!("<pre id=\"trace\">{}</pre>\n", escaped(&shortened(trace, TRACE_MAX)));
    section("shrunk", "Shrunk trace: the least that still fails", &body, 1)
}

/// A section of the page. If it has no rows, one line says so.
fn section(id: &str, title: &str, body: &str, rows: usize) -> String {
    if rows == 0 {
        let title = title.to_lowercase();
        return format!("<p class=\"none\" id=\"{id}\">No {title}.</p>\n");
    }
    format!("<section id=\"{id}\">\n<h2>{title}</h2>\n{body}</section>\n")
}

fn table(heads: &[&str], rows: &[String]) -> String {
    let mut out = String::from("<table>\n<thead><tr>");
    for head in heads {
        write!(out, "<th scope=\"col\">{head}</th>").expect(WRITES);
    }
    out.push_str("</tr></thead>\n<tbody>\n");
    out.extend(rows.iter().take(ROWS_MAX).map(String::as_str));
    out.push_str("</tbody>\n</table>\n");
    if let Some(more) = rows.len().checked_sub(ROWS_MAX).filter(|more| *more > 0) {
        writeln!(out, "<p class=\"note\">{more} more are not listed.</p>").expect(WRITES);
    }
    out
}

/// A button that shows a time span in the time line.
fn span_button(from_us: u64, to_us: u64, label: &str) -> String {
    format!(
        "<button type=\"button\" class=\"look\" data-from=\"{from_us}\" data-to=\"{to_us}\">{}\
         </button>",
        escaped(label)
    )
}

pub(crate) fn class(verdict: Verdict) -> &'static str {
    match verdict {
        Verdict::Pass => "pass",
        Verdict::Unknown => "unknown",
        Verdict::Fail => "fail",
    }
}

const WRITES: &str = "writing to a String cannot fail";
