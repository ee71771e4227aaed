//! The requests and answers of `pgraft config`, which manages PostgreSQL's settings for the whole
//! cluster, and a reader and a writer for the syntax of `postgresql.conf`.
//!
//! Each change makes a numbered *version* of all settings. One server tries it first. The version
//! is then *accepted* for all servers, or rejected (*taken back*).
//!
//! [`snapshot_warning`] words a warning that depends on whether etcd's API requires a login.

use std::collections::BTreeMap;

use pgraft_client::rpc::{Answer, Op};
use serde::{Deserialize, Serialize};

use crate::open_enum::open_enum;

/// The values with these names are the whole text of `pg_hba.conf` and of `pg_ident.conf`.
pub const AUTH_FILES: [&str; 2] = ["pg_hba", "pg_ident"];
/// In a [`Difference`] of the [`AUTH_FILES`], a line that begins like this is a remark, not a rule.
pub const AUTH_FILE_REMARK: &str = "# ";
/// The only setting that is for `pgraft run`, and not for PostgreSQL.
pub const FRESH_READS: &str = "fresh_reads";
/// The name of a [`Difference`] whose source says why the server would not start again.
pub const RESTART: &str = "restart";

/// The values by their names, which are in lower case.
pub use pgraft_failover::Settings;
/// New values. `None` removes one.
pub type Changes = BTreeMap<String, Option<String>>;

/// What an operator can ask.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum ConfigRequest {
    /// Answers with [`AcceptedSettings`]. Needs no majority.
    Show,
    /// Answers with each [`Difference`]. Needs no majority.
    Differences,
    /// Answers with the [`Comparison`] for the setting of this name. Needs no majority.
    Values(String),
    /// Answers with each [`HistoryEntry`], oldest first. Needs no majority.
    History,
    /// Makes a new version, and answers when it is accepted or taken back.
    Change {
        /// What differs from the accepted version.
        changes: Changes,
        /// The request is refused if another version than this is the accepted one.
        base: Option<u64>,
        /// Leave out the settings that cannot be shared, instead of refusing them.
        #[serde(default)]
        is_import: bool,
        /// The user who asks for the change, as the history will show it.
        author: String,
    },
    /// Like `Change`, but the new version has the settings of an earlier one.
    Rollback {
        /// `None` is the last version before the accepted one that was not taken back.
        to: Option<u64>,
        /// The user who asks for the change, as the history will show it.
        author: String,
    },
}

/// The version for all servers.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub struct AcceptedSettings {
    /// Its number.
    pub version: u64,
    /// Its settings.
    pub settings: Settings,
}

/// The value on one server of a setting. Except in [`Comparison::values`], it needs attention.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub struct Difference {
    /// The setting, one of [`AUTH_FILES`], `version`, or [`RESTART`].
    pub name: String,
    /// The name of the server.
    pub server: String,
    /// The value in effect.
    pub value: String,
    /// Where the value is set. For `version`, why it is not the accepted one.
    pub source: String,
    /// Whether a restart would change it.
    pub pending_restart: bool,
}

/// The values of one setting, and all differences. Both are from the same answers of the servers.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct Comparison {
    /// A row for each server that has the setting, also if all agree.
    pub values: Vec<Difference>,
    /// The answer to [`ConfigRequest::Differences`].
    pub differences: Vec<Difference>,
}

open_enum! {
    /// What has become of a proposed version of the settings.
    VersionState {
        Accepted = "accepted",
        Rejected = "rejected",
        OnTrial = "on trial",
    }
}

/// One version in the history.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct HistoryEntry {
    /// Its number.
    pub version: u64,
    /// When it was proposed.
    pub time: String,
    /// Who has proposed it.
    pub author: String,
    /// What has become of it.
    pub state: VersionState,
    /// What differs from the last accepted version before it.
    pub changes: Changes,
    /// Why it was rejected.
    pub reason: Option<String>,
}

/// Asks a node whether etcd's API requires a login. [`snapshot_warning`] reads the answer.
pub fn login_query() -> Op {
    let machine = pgraft_client::system::AUTH.to_owned();
    Op::Query { machine, payload: br#""status""#.to_vec(), stale: true }
}

/// The warning for these servers with etcd's API, unless the API is known to require a login.
pub fn snapshot_warning(servers: &[&str], answer: Option<Answer>) -> Option<String> {
    let status: serde_json::Value = match answer {
        Some(Answer::Outcome { outcome: Ok(json), .. }) => serde_json::from_slice(&json).ok(),
        _ => None,
    }
    .unwrap_or_default();
    (!servers.is_empty() && status["status"]["enabled"] != true).then(|| {
        format!(
            "warning: without a login, each client of etcd's API on {} can save a snapshot, which \
             has the cluster's settings with their secrets; run `etcdctl auth enable`, or empty \
             client_address",
            servers.join(", ")
        )
    })
}

/// The changes that turn `old` into `new`.
pub fn changes(old: &Settings, new: &Settings) -> Changes {
    let changed = old.keys().chain(new.keys()).filter(|name| old.get(*name) != new.get(*name));
    changed.map(|name| (name.clone(), new.get(name).cloned())).collect()
}

/// Reads a Boolean setting. Returns `None` if the value is none of the usual words.
pub fn parse_bool(value: &str) -> Option<bool> {
    let words = ["off", "on", "false", "true", "no", "yes", "0", "1"];
    words.iter().position(|word| value.trim().eq_ignore_ascii_case(word)).map(|at| at % 2 == 1)
}

/// Writes a setting as a line of a configuration file, without the line break.
pub fn line(name: &str, value: &str) -> String {
    let escaped = value.chars().map(|c| match c {
        '\'' | '\\' => format!("{c}{c}"),
        '\n' => "\\n".to_owned(),
        c if c.is_ascii_control() => format!("\\{:03o}", u32::from(c)),
        c => c.to_string(),
    });
    format!("{name} = '{}'", escaped.collect::<String>())
}

/// All settings but the [`AUTH_FILES`], as a configuration file.
pub fn text(settings: &Settings) -> String {
    let values = settings.iter().filter(|(name, _)| !AUTH_FILES.contains(&name.as_str()));
    values.map(|(name, value)| line(name, value) + "\n").collect()
}

/// Reads a configuration file. The last line for a name counts.
///
/// # Errors
/// The first line that is malformed.
pub fn parse(text: &str) -> Result<Settings, String> {
    let lines = (1..).zip(text.lines().map(str::trim));
    let lines = lines.filter(|(_, line)| !line.is_empty() && !line.starts_with('#'));
    let wrong = |number, line| format!("line {number} is {line:?}; write it as NAME = 'VALUE'");
    lines.map(|(number, line)| parse_line(line).ok_or_else(|| wrong(number, line))).collect()
}

fn parse_line(line: &str) -> Option<(String, String)> {
    let (name, rest) = line.split_at(line.find([' ', '\t', '=', '\''])?);
    let rest = rest.trim_start().strip_prefix('=').unwrap_or(rest).trim_start();
    let value = match rest.strip_prefix('\'') {
        Some(quoted) => unquoted(quoted.as_bytes())?,
        None => Some(rest.split('#').next()?.trim_end()).filter(|it| !it.is_empty())?.to_owned(),
    };
    (!name.is_empty()).then(|| (name.to_lowercase(), value))
}

/// Decodes a quoted value. `rest` begins after the opening quote, and only a comment may follow the
/// closing one.
fn unquoted(mut rest: &[u8]) -> Option<String> {
    let mut value = Vec::new();
    loop {
        let (byte, length) = match rest {
            [b'\'', b'\'', ..] => (b'\'', 2),
            [b'\'', end @ ..] => {
                let is_last = matches!(end.trim_ascii(), [] | [b'#', ..]);
                return String::from_utf8(value).ok().filter(|_| is_last);
            }
            [b'\\', b'0'..=b'7', ..] => {
                let digits = rest[1..].iter().take(3).take_while(|it| matches!(it, b'0'..=b'7'));
                digits.fold((0_u8, 1), |(sum, length), it| (sum << 3 | (it - b'0'), length + 1))
            }
            [b'\\', letter, ..] => {
                let known = b"bfnrt".iter().position(|it| it == letter);
                (known.map_or(*letter, |at| b"\x08\x0c\n\r\t"[at]), 2)
            }
            _ => (*rest.first()?, 1),
        };
        value.push(byte);
        rest = &rest[length..];
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_value_stays_text() {
        for value in ["", " it's # ", "'\ninclude 'x'\r\n", "C:\\new\\", "\u{1}7\tgrößer"] {
            let settings = Settings::from([("a.b".to_owned(), value.to_owned())]);
            assert_eq!(text(&settings).lines().count(), 1);
            assert_eq!(parse(&text(&settings)), Ok(settings));
        }
    }

    #[test]
    fn a_file_is_read_as_people_type_it() {
        let typed = "# why\r\n\r\n Work_Mem\t4MB # more\r\njit=on\r\njit = 'off'#\r\nx.y'\\'\\t'";
        assert_eq!(
            text(&parse(typed).unwrap()),
            "jit = 'off'\nwork_mem = '4MB'\nx.y = '''\\011'\n"
        );
        for wrong in ["= 5", "jit", "jit =", "jit = 'on", "jit = 'o' n", "jit = 'on\\"] {
            assert!(parse(&format!("\n{wrong}")).unwrap_err().starts_with("line 2 "), "{wrong}");
        }
    }
}
