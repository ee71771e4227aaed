//! Finds the message with which a PostgreSQL server has ended, in any format of its log.

use std::fs::File;
use std::io::{Read, Seek, SeekFrom};
use std::path::Path;

use crate::files;

/// How much of the end of a log is searched.
pub(super) const TAIL_BYTES: usize = 64 << 10;
const LEVELS: [&str; 7] = ["LOG", "FATAL", "PANIC", "DETAIL", "HINT", "STATEMENT", "ERROR"];
/// These messages end one session, and follow from the end of the server or have nothing to do
/// with it.
const SESSION_ERRORS: [&str; 6] = [
    "the database system is",
    "terminating ",
    "authentication failed",
    "the primary server",
    "WAL stream",
    "connection to client",
];
/// With these two, the postmaster reports a process whose end stops the server.
const CHILD_KILLED: &str = "was terminated by signal";
const CHILD_EXITED: &str = "exited with exit code";

struct LogMessage {
    level: &'static str,
    text: String,
}

/// The end of the file to which `logging_collector` has last written.
pub(super) fn collector_log_tail(pgdata: &Path) -> Option<String> {
    let list = files::text(&pgdata.join("current_logfiles")).ok()?;
    // A line has the format and the path, such as `stderr log/postgresql.log`.
    let (_format, path) = list.lines().next()?.split_once(' ')?;
    let mut file = File::open(pgdata.join(path)).ok()?;
    let length = file.metadata().ok()?.len();
    let mut bytes = Vec::new();
    file.seek(SeekFrom::Start(length.saturating_sub(TAIL_BYTES as u64))).ok()?;
    file.read_to_end(&mut bytes).ok()?;
    Some(String::from_utf8_lossy(&bytes).into_owned())
}

/// Parses a line of stderr, csvlog or jsonlog. If it names several levels, the leftmost counts.
fn parse(line: &str) -> Option<LogMessage> {
    if let Ok(json @ serde_json::Value::Object(_)) = serde_json::from_str(line) {
        let level = LEVELS.into_iter().find(|level| json["error_severity"] == *level)?;
        return Some(LogMessage { level, text: json["message"].as_str()?.to_owned() });
    }
    let found = LEVELS.into_iter().filter_map(|level| {
        if let Some((before, text)) = line.split_once(&format!("{level}:  ")) {
            return Some((before.len(), level, text.to_owned()));
        }
        // In csvlog, the message is the first quoted field after the level. NUL stands in for its
        // doubled quotes while the closing one is searched.
        let (before, rest) = line.split_once(&format!(",{level},"))?;
        let quoted = rest.split_once('"')?.1.replace("\"\"", "\0");
        Some((before.len(), level, quoted.split('"').next()?.replace('\0', "\"")))
    });
    let found = found.min().map(|(_, level, text)| LogMessage { level, text });
    // Before its log is set up, the program prints errors with its name and no level.
    found.or_else(|| {
        Some(LogMessage { level: "FATAL", text: line.strip_prefix("postgres: ")?.to_owned() })
    })
}

/// The first message of the failure at the end of this log. Sessions have fatal errors all the
/// time, so only the last one before the reaction of the postmaster counts.
pub(super) fn first_error(log: &str) -> Option<String> {
    let messages = Vec::from_iter(log.lines().filter_map(parse));
    let start = messages.iter().rposition(|it| it.text.starts_with("starting PostgreSQL"));
    let messages = &messages[start.unwrap_or(0)..];
    let has = |at: usize, words: &[&str]| words.iter().any(|it| messages[at].text.contains(it));
    // A background worker may exit with code 1 without stopping the server.
    let is_worker_exit =
        |at: usize| messages[at].text.ends_with("code 1") && has(at, &["worker \""]);
    // Logged statements are left out, because they can contain any words.
    let server_events = || {
        (0..messages.len())
            .filter(|at| messages[*at].level == "LOG" && !has(*at, &["statement: ", "execute "]))
    };
    let child_end =
        server_events().find(|at| has(*at, &[CHILD_KILLED, CHILD_EXITED]) && !is_worker_exit(*at));
    let shutdown = server_events().find(|at| has(*at, &["shutdown request"]));
    let is_fatal = |at: &usize| messages[*at].level == "FATAL" && !has(*at, &SESSION_ERRORS);
    let fatal = (0..child_end.unwrap_or(messages.len())).rfind(is_fatal);
    let panic = messages.iter().position(|it| it.level == "PANIC");
    let killed = child_end.filter(|at| has(*at, &[CHILD_KILLED]));
    // Each candidate is an index into `messages`. The most certain cause comes first.
    let at = panic.or(shutdown).or(killed).or(fatal).or(child_end)?;
    // The details of a killed process have its statement, which is not for every reader.
    if messages[at].level == "LOG" {
        return Some(messages[at].text.clone());
    }
    // For these two errors, PostgreSQL logs the cause in the message before. Message 0 is no cause:
    // it only says that the server starts.
    let follows_cause = has(at, &["could not load", "could not create any"]) && at > 1;
    let cause =
        if follows_cause { messages[..at].iter().rfind(|it| it.level == "LOG") } else { None };
    let details = messages[at + 1..].iter().take_while(|it| ["DETAIL", "HINT"].contains(&it.level));
    let lines = cause.into_iter().chain([&messages[at]]).chain(details);
    Some(Vec::from_iter(lines.map(|it| it.text.trim_end_matches('.'))).join("; "))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_cause_is_told_from_its_effects_and_from_earlier_runs() {
        let old =
            "PANIC:  old\n[1] LOG:  starting PostgreSQL 17\n[2] FATAL:  role \"x\" is absent\n";
        for (log, expected) in [
            ("FATAL:  bad mode\nDETAIL:  Use 0700.\nLOG:  shut down", "bad mode; Use 0700"),
            (
                "FATAL:  no WAL\nFATAL:  the database system is starting up\n\
                 LOG:  startup process (PID 3) exited with exit code 1\nFATAL:  later",
                "no WAL",
            ),
            ("PANIC:  full\nLOG:  it was terminated by signal 6\nPANIC:  too", "full"),
            (
                "LOG:  it was terminated by signal 9\nDETAIL:  secret",
                "it was terminated by signal 9",
            ),
            ("LOG:  bad line\nFATAL:  could not load rules", "bad line; could not load rules"),
            ("2026,,,3,,0,FATAL,XX000,\"no \"\"a\"\", sorry\",,,\"\"", "no \"a\", sorry"),
            (r#"{"error_severity":"FATAL","message":"no \"a\""}"#, "no \"a\""),
            ("STATEMENT:  'PANIC:  shutdown request'\npostgres: no file", "no file"),
        ] {
            assert_eq!(first_error(&format!("{old}{log}")).as_deref(), Some(expected));
        }
    }
}
