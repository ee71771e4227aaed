//! The output of `pgraft config` for people.

use std::collections::BTreeSet;

use pgraft_run_types::config::{
    self, AUTH_FILE_REMARK, AUTH_FILES, AcceptedSettings, Difference, HistoryEntry, RESTART,
};

use crate::failover::table;

pub(super) fn accepted(AcceptedSettings { version, settings }: &AcceptedSettings) -> String {
    let shared = AUTH_FILES.iter().filter(|name| settings.contains_key(**name));
    let shared = shared.map(|it| format!("# {it}.conf is shared; see `pgraft config show {it}`\n"));
    format!("# version {version}\n{}{}", String::from_iter(shared), config::text(settings))
}

fn one_line(text: &str) -> String {
    let shown = |c: char| if c.is_control() { c.escape_default().to_string() } else { c.into() };
    text.chars().map(shown).collect()
}

/// The rules that another server lacks. The order matters, too.
fn own_rules(of: &Difference, all: &[Difference]) -> String {
    fn rules(of: &Difference) -> Vec<&str> {
        of.value.lines().filter(|line| !line.starts_with(AUTH_FILE_REMARK)).collect()
    }
    let (lines, others) = (rules(of), all.iter().filter(|it| it.name == of.name));
    let others = Vec::from_iter(others.map(rules));
    let sets = Vec::from_iter(others.iter().map(BTreeSet::from_iter));
    let own = lines.iter().filter(|line| sets.iter().any(|set| !set.contains(line)));
    let is_reordered = sets.iter().all(|set| *set == sets[0]) && lines != others[0];
    let order = if is_reordered { " in another order" } else { "" };
    let own = String::from_iter(own.map(|line| format!(", with \"{line}\"")));
    let text = format!("{} rules{order}{own}", lines.len());
    match of.value.lines().find_map(|line| line.strip_prefix(AUTH_FILE_REMARK)) {
        Some(note) if lines.is_empty() => note.to_owned(),
        Some(note) => format!("{text}; {note}"),
        None => text,
    }
}

pub(super) fn differences(all: &[Difference]) -> String {
    if all.is_empty() {
        return "all servers have the same settings, and no restart is pending".to_owned();
    }
    let rows = all.iter().map(|it| {
        let value = if AUTH_FILES.contains(&&*it.name) { &own_rules(it, all) } else { &it.value };
        let restart = if it.pending_restart { "pending" } else { "" };
        [&it.name, &it.server, value, restart, &it.source].map(one_line)
    });
    table(["setting", "server", "value", "restart", "source"], rows)
}

/// Whether the row is about a server that has not answered, or cannot use the cluster's settings.
pub(super) fn is_trouble(row: &Difference) -> bool {
    row.name == "version" && !row.source.is_empty()
}

/// The rows of one setting, and then a line for each trouble of a server. An older `pgraft run`
/// reports only the differences, and no `values`.
pub(super) fn comparison(name: &str, values: Option<&[Difference]>, all: &[Difference]) -> String {
    let named = Vec::from_iter(all.iter().filter(|it| it.name.eq_ignore_ascii_case(name)).cloned());
    let mut text = match values {
        _ if !named.is_empty() => differences(&named),
        None => format!("no difference was found for {name:?}"),
        Some([]) => {
            format!("no server reports a value for {name:?}; it is unknown or not compared")
        }
        Some(rows) => {
            differences(rows)
                + "\nthese servers have the same value, and no restart is pending for it"
        }
    };
    for it in all.iter().filter(|it| !it.name.eq_ignore_ascii_case(name)) {
        if is_trouble(it) {
            text += &format!("\n{}: {}", it.server, one_line(&it.source));
        } else if it.name == RESTART {
            text += &format!("\n{}: a restart would fail: {}", it.server, one_line(&it.source));
        }
    }
    text
}

pub(super) fn history(all: &[HistoryEntry]) -> String {
    let rows = all.iter().map(|it| {
        let changes = it.changes.iter().map(|(name, value)| match value {
            None => format!("reset {name}"),
            Some(_) if AUTH_FILES.contains(&name.as_str()) => format!("new {name}"),
            Some(value) => config::line(name, value),
        });
        let reason = it.reason.as_ref().map(|why| format!(" ({why})")).unwrap_or_default();
        let changes = Vec::from_iter(changes).join(", ") + &reason;
        [&*it.version.to_string(), &it.time, &it.author, it.state.as_str(), &changes].map(one_line)
    });
    table(["version", "time", "author", "state", "changes"], rows)
}
