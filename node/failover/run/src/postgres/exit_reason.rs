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
const OF_SESSIONS: [&str; 6] = [
    "the database system is",
    "terminating ",
    "authentication failed",
    "the primary server",
    "WAL stream",
    "connection to client",
];
/// With these, the postmaster reports a process whose end stops the server.
const OF_CHILDREN: [&str; 2] = ["was terminated by signal", "exited with exit code"];

/// The end of the file to which `logging_collector` has last written.
pub(super) fn collected(pgdata: &Path) -> Option<String> {
    let list = files::text(&pgdata.join("current_logfiles")).ok()?;
    let mut file = File::open(pgdata.join(list.lines().next()?.split_once(' ')?.1)).ok()?;
    let (length, mut bytes) = (file.metadata().ok()?.len(), Vec::new());
    file.seek(SeekFrom::Start(length.saturating_sub(TAIL_BYTES as u64))).ok()?;
    file.read_to_end(&mut bytes).ok()?;
    Some(String::from_utf8_lossy(&bytes).into_owned())
}

/// The level and the text of a line of stderr, csvlog or jsonlog.
fn parse(line: &str) -> Option<(&'static str, String)> {
    if let Ok(json @ serde_json::Value::Object(_)) = serde_json::from_str(line) {
        let level = LEVELS.into_iter().find(|level| json["error_severity"] == *level)?;
        return Some((level, json["message"].as_str()?.to_owned()));
    }
    let found = LEVELS.into_iter().filter_map(|level| {
        if let Some((before, text)) = line.split_once(&format!("{level}:  ")) {
            return Some((before.len(), level, text.to_owned()));
        }
        let (before, rest) = line.split_once(&format!(",{level},"))?;
        let quoted = rest.split_once('"')?.1.replace("\"\"", "\0");
        Some((before.len(), level, quoted.split('"').next()?.replace('\0', "\"")))
    });
    let found = found.min().map(|(_, level, text)| (level, text));
    found.or_else(|| Some(("FATAL", line.strip_prefix("postgres: ")?.to_owned())))
}

/// The first message of the failure at the end of this log. Sessions have fatal errors all the
/// time, so only the last one before the reaction of the postmaster counts.
pub(super) fn first_error(log: &str) -> Option<String> {
    let all = Vec::from_iter(log.lines().filter_map(parse));
    let start = all.iter().rposition(|(_, text)| text.starts_with("starting PostgreSQL"));
    let all = &all[start.unwrap_or(0)..];
    let has = |at: usize, words: &[&str]| words.iter().any(|it| all[at].1.contains(it));
    let is_harmless = |at: usize| all[at].1.ends_with("code 1") && has(at, &["worker \""]);
    let logged = || {
        (0..all.len()).filter(|at| all[*at].0 == "LOG" && !has(*at, &["statement: ", "execute "]))
    };
    let child = logged().find(|at| has(*at, &OF_CHILDREN) && !is_harmless(*at));
    let request = logged().find(|at| has(*at, &["shutdown request"]));
    let is_fatal = |at: &usize| all[*at].0 == "FATAL" && !has(*at, &OF_SESSIONS);
    let fatal = (0..child.unwrap_or(all.len())).rfind(is_fatal);
    let panic = all.iter().position(|(level, _)| *level == "PANIC");
    let killed = child.filter(|at| has(*at, &OF_CHILDREN[..1]));
    let at = panic.or(request).or(killed).or(fatal).or(child)?;
    // The details of a killed process have its statement, which is not for every reader.
    if all[at].0 == "LOG" {
        return Some(all[at].1.clone());
    }
    let before = all[..at].iter().rfind(|(level, _)| *level == "LOG");
    let cause = before.filter(|_| has(at, &["could not load", "could not create any"]) && at > 1);
    let details = all[at + 1..].iter().take_while(|(level, _)| ["DETAIL", "HINT"].contains(level));
    let lines = cause.into_iter().chain([&all[at]]).chain(details);
    Some(Vec::from_iter(lines.map(|(_, text)| text.trim_end_matches('.'))).join("; "))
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
