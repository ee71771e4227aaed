//! Formats the output of `pgraft failover status`: some lines about the cluster, and a table with a
//! row for each server.
//!
//! The *epoch* grows with each choice of a primary. A server is *open* if it serves clients, a
//! *voter* if it counts for commits, *fit* if it can be promoted, *blank* if it may have lost
//! commits, and *fresh* if its reads see every acknowledged commit.

use std::time::Duration;

use pgraft_run_types::status::{Overview, PoolStep, PostgresStatus, Role, ServerStatus};
use pgraft_run_types::versions::UNREPORTED;

use super::table;

/// A standby reports its replay once in a second, so a shorter lag says nothing.
const LAG_SECONDS_MIN: u64 = 2;
/// An archiver that works needs less time for a file.
const ARCHIVE_SECONDS_MIN: u64 = 30;

pub(super) fn text(overview: &Overview) -> String {
    let after = Duration::from_millis(overview.failover_after_ms.into());
    let failover = if overview.paused { "paused".to_owned() } else { format!("after {after:?}") };
    let mut lines = vec![
        format!("primary          {}", overview.primary.as_deref().unwrap_or("-")),
        format!("epoch            {}", overview.epoch),
        format!("standbys needed  {}", overview.standbys_needed),
        format!("failover         {failover}"),
    ];
    // The nodes still have the last state of the cluster, which says nothing about this server.
    if let Some(alone) = overview.servers.iter().find(|it| it.role == Role::Abandoned) {
        lines.insert(
            0,
            format!(
                "abandoned by     {}, which runs alone; the next lines describe the old cluster",
                alone.name
            ),
        );
    }
    let expires = overview.servers.iter().filter_map(|it| it.process.certificate_expires).min();
    lines.extend(expires.map(|it| format!("certificates     until {}", pgraft_tls::date(it))));
    let mut list = |title: &str, items: &[String]| {
        lines.extend((!items.is_empty()).then(|| format!("{title:17}{}", items.join(", "))));
    };
    // The two lists name the losses that the cluster would survive, or would not. An entry is "any
    // server", a zone or a site. If it survives the loss of each zone, one entry stands for all
    // zones.
    let mut survives = overview.survives.clone();
    let is_zone = |loss: &String| loss.starts_with("zone ");
    if !overview.does_not_survive.iter().any(is_zone) {
        survives.iter_mut().filter(|it| is_zone(it)).for_each(|it| *it = "any zone".to_owned());
        survives.dedup();
    }
    list("survives loss of", &survives);
    let others = if overview.survives.is_empty() { "stops at loss of" } else { "but not of" };
    list(others, &overview.does_not_survive);
    list("without a site", &overview.unplaced);
    lines.extend(versions(overview).map(|text| format!("versions         {text}")));
    lines.extend(overview.operation.iter().map(|text| format!("operation        {text}")));
    lines.extend(overview.switchover.iter().map(|text| format!("switchover       {text}")));
    lines.extend(overview.problem.iter().map(|problem| format!("problem          {problem}")));
    lines.push(String::new());
    lines.push(server_table(&overview.servers));
    lines.join("\n")
}

/// The table has columns for the site and the zone only if a server names one.
fn server_table(servers: &[ServerStatus]) -> String {
    let titles = ["id", "name", "role", "open", "voter", "timeline", "position", "lag", "note"];
    if servers.iter().all(|it| it.membership.site.is_empty() && it.membership.zone.is_empty()) {
        return table(titles, servers.iter().map(row));
    }
    let rows = servers.iter().map(|server| {
        let names = [&server.membership.site, &server.membership.zone]
            .map(|name| if name.is_empty() { "-" } else { name });
        with_place(row(server), names.map(str::to_owned))
    });
    table(with_place(titles, ["site", "zone"]), rows)
}

/// Says which versions of pgraft run, if they differ.
fn versions(overview: &Overview) -> Option<String> {
    // A release that reports no version also drops it from the answers of the other servers.
    if overview.servers.iter().all(|it| it.process.pgraft_version.is_none()) {
        let own = pgraft_version::NUMBER;
        return Some(format!("differ: this command has {own}, and its server runs {UNREPORTED}"));
    }
    overview.mixed_versions.as_ref().map(|servers| format!("differ: {servers}"))
}

/// Inserts the site and the zone into a row, or into the titles.
fn with_place<T>(row: [T; 9], [site, zone]: [T; 2]) -> [T; 11] {
    let [id, name, role, open, voter, timeline, position, lag, note] = row;
    [id, name, site, zone, role, open, voter, timeline, position, lag, note]
}

fn row(server: &ServerStatus) -> [String; 9] {
    let yes_or_no = |is_so: bool| if is_so { "yes" } else { "no" }.to_owned();
    let or_dash = |text: Option<String>| text.unwrap_or_else(|| "-".to_owned());
    // "not fit" is shown only if neither "blank" nor the server's own note says more.
    let is_unfit = !server.health.fit && !server.health.blank && server.note.is_empty();
    let delay = server
        .wal
        .fresh_delay_us
        .map(|us| format!("fresh reads add {:.1} ms to a commit", us as f64 / 1e3));
    let PostgresStatus { pending_restart, not_in_force, .. } = &server.postgres;
    let pending = format!("restart pending for {}", pending_restart.join(", "));
    let overruled = format!("not in force: {}", not_in_force.join(", "));
    let expiry = server.process.certificate_expires.and_then(crate::cert::warning);
    let waited = server.archiver.delay_seconds;
    let archive = format!("WAL has waited {waited} s for the archiver, see the log");
    // `lag_bytes` is `None` without a primary. Every standby then waits to catch up, which is not
    // worth a note.
    let catches_up =
        server.wal.catches_up && server.wal.lag_bytes.is_some() && server.note.is_empty();
    // Each note is shown if its condition holds.
    let notes = [
        (server.wal.fresh == Some(true), "fresh"),
        (server.wal.fresh == Some(false), "not fresh"),
        (delay.is_some(), delay.as_deref().unwrap_or_default()),
        (server.membership.preferred, "preferred"),
        (server.health.blank && !server.note.contains("blank"), "blank"),
        (is_unfit && server.membership.voter && server.running, "not fit"),
        (catches_up, "it catches up"),
        (waited >= ARCHIVE_SECONDS_MIN, &archive),
        (!pending_restart.is_empty(), &pending),
        (!not_in_force.is_empty(), &overruled),
        (server.pool.failure == Some(PoolStep::Resume), "switchover_command fails, see the log"),
        (server.settings.failed, "new settings have failed, see `pgraft config show --diff`"),
        (expiry.is_some(), expiry.as_deref().unwrap_or_default()),
        (!server.note.is_empty(), &server.note),
    ];
    let seconds =
        server.wal.lag_seconds.filter(|it| *it >= LAG_SECONDS_MIN).map(|it| format!("{it} s"));
    let lag = Vec::from_iter(server.wal.lag_bytes.map(pretty_size).into_iter().chain(seconds));
    let notes: Vec<&str> =
        notes.iter().filter(|(is_so, _)| *is_so).map(|(_, note)| *note).collect();
    [
        server.id.to_string(),
        server.name.clone(),
        server.role.name().to_owned(),
        yes_or_no(server.open),
        yes_or_no(server.membership.voter),
        or_dash(server.wal.timeline.map(|timeline| timeline.to_string())),
        or_dash(server.wal.flush_lsn.map(|lsn| lsn.to_string())),
        or_dash((!lag.is_empty()).then(|| lag.join(", "))),
        notes.join("; "),
    ]
}

/// As PostgreSQL's `pg_size_pretty`.
fn pretty_size(mut bytes: u64) -> String {
    for unit in ["bytes", "kB", "MB"] {
        if bytes < 10 * 1024 {
            return format!("{bytes} {unit}");
        }
        bytes = bytes.saturating_add(512) / 1024;
    }
    format!("{bytes} GB")
}
