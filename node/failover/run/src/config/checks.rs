//! Checks whether a reload of new settings has worked, and whether PostgreSQL would come back from
//! a restart. Both checks run while the server is up, so that a bad setting causes no outage.
//!
//! Each query here returns one message per problem, and no row if all is well. Both checks end with
//! a *trial start*: a second postmaster reads the same configuration, but has no data.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;

use pgraft_run_types::config::{Changes, Settings};
use pgraft_run_types::control::FOLDER;

use super::trial_start;
use super::writing::{CLUSTER_FILE, configured_value};
use crate::error::{Result, retryable};
use crate::hub::Hub;
use crate::layout::Layout;
use crate::postgres::needs::library_files;
use crate::postgres::settings::{ConfiguredSettings, PRELOAD, list_items, with_pgraft};
use crate::scope::run_blocking;
use crate::{files, sql};

/// The settings whose libraries pgraft's own sessions do not load, each with the prefix that
/// PostgreSQL gives a bare name.
const LIBRARY_SETTINGS: [(&str, &str); 3] = [
    ("session_preload_libraries", ""),
    ("archive_library", ""),
    ("local_preload_libraries", "$libdir/plugins/"),
];
const RULE_VIEWS: [RuleView; 2] = [
    RuleView { name: "pg_hba", view: "pg_hba_file_rules", column: "type", first_major: 0 },
    RuleView {
        name: "pg_ident",
        view: "pg_ident_file_mappings",
        column: "map_name",
        first_major: 15,
    },
];
/// PostgreSQL refuses a data directory with one of these permissions.
const FORBIDDEN_MODES: u32 = 0o027;
const WORKERS: &str = "max_worker_processes";
const NO_RULES: &str = "SELECT 'pg_hba has no rules' FROM pg_hba_file_rules HAVING count(*) = 0";
const LOG_NOT_MOVED: &str = "SELECT format('PostgreSQL cannot write its log into %s', folder)
      FROM current_setting('log_directory') folder
     WHERE NOT starts_with(pg_current_logfile(), folder || '/')";

/// The system view that shows how PostgreSQL parses `pg_hba.conf` or `pg_ident.conf`.
#[derive(Clone, Copy)]
struct RuleView {
    /// The name of the file among the cluster's settings.
    name: &'static str,
    view: &'static str,
    /// A column that is null for a bad line.
    column: &'static str,
    first_major: u32,
}

/// For some bad lines, PostgreSQL has the reason only in its log. If the file `is_shared`, it comes
/// from the cluster's settings: pgraft's header line is not counted, and a line that can never
/// match is bad, too.
fn bad_lines_query(RuleView { name, view, column, .. }: RuleView, is_shared: bool) -> String {
    format!(
        "SELECT format('line %s of {name}: %s', line_number - {is_shared}::int,
                coalesce(error, 'PostgreSQL rejects it; check its options, and see the log'))
           FROM {view} WHERE {column} IS NULL OR ({is_shared} AND error IS NOT NULL)"
    )
}

/// Fails if the reloaded `settings` do not work; PostgreSQL itself only logs that. `changed` is
/// their difference from the last version that has worked.
pub(super) async fn after_reload(hub: &Hub, settings: &Settings, changed: &Changes) -> Result<()> {
    let (programs, options) = (hub.programs, hub.options);
    // Load each library once, so that a missing one fails here and not in a client's session.
    let mut statements = String::new();
    for (name, folder) in LIBRARY_SETTINGS {
        for library in settings.get(name).into_iter().flat_map(|list| libraries(list)) {
            // An empty item that the last working version had already does not fail this one.
            if library.is_empty() && changed.contains_key(name) {
                return retryable(format!("{name} has an empty item; remove the surplus comma"));
            } else if library.is_empty() {
                continue;
            }
            let folder = if library.contains('/') { "" } else { folder };
            let library = library.replace('\\', "\\\\").replace('\'', "''");
            statements += &format!("LOAD E'{folder}{library}';");
        }
    }
    // Find rejected values and rules. The view also has an error for a value that only needs a
    // restart, which is no problem.
    let mut queries = vec![format!(
        "SELECT format('invalid value %L for %s', f.setting, f.name) FROM pg_file_settings f
           LEFT JOIN pg_settings s ON lower(s.name) = f.name
          WHERE f.sourcefile LIKE '%/{CLUSTER_FILE}' AND error IS NOT NULL \
          AND pending_restart IS NOT TRUE"
    )];
    for view @ RuleView { name, first_major, .. } in RULE_VIEWS {
        let is_affected = settings.contains_key(name) || changed.contains_key(name);
        if is_affected && programs.major() >= first_major {
            queries.push(bad_lines_query(view, settings.contains_key(name)));
        }
    }
    queries.push(NO_RULES.to_owned());
    queries.extend(changed.contains_key("log_directory").then(|| LOG_NOT_MOVED.to_owned()));
    // The new rules must still admit replication.
    sql::run_as(hub, sql::PHYSICAL_REPLICATION, "IDENTIFY_SYSTEM").await?;
    if let Some(why) = sql::row(hub, &(statements + &queries.join(" UNION ALL "))).await?.pop() {
        return retryable(why);
    } else if changed.contains_key("hot_standby")
        && configured_value(programs, options, "hot_standby").await? == "off"
    {
        return retryable("its own files have hot_standby = off; remove that line first");
    }
    // A login finds its libraries by other rules than LOAD.
    for name in ["session_preload_libraries", "local_preload_libraries"] {
        if let Some(list) = settings.get(name) {
            sql::try_login_with(hub, name, list).await?;
        }
    }
    if changed.contains_key(WORKERS) {
        let next = ConfiguredSettings::read(programs, options).await?;
        if let Some(why) = lack_of_workers(hub, &next) {
            return retryable(why);
        }
    }
    let with_tls = changed.keys().any(|name| name.starts_with("ssl"));
    trial_start::failure_reason(programs, options, with_tls).await?.map_or(Ok(()), retryable)
}

/// Why PostgreSQL would not come back from a restart with its present files.
pub(super) async fn before_restart(hub: &Hub) -> Option<String> {
    let (programs, options) = (hub.programs, hub.options);
    let next = match ConfiguredSettings::read(programs, options).await {
        Ok(next) => next,
        Err(why) => return Some(why.to_string()),
    };
    if let Some(name) = ok_or_report(hub, missing_library(hub, &next).await).flatten() {
        return Some(format!("the library {name} is missing; install it, or correct {PRELOAD}"));
    }
    if let Some(path) = ok_or_report(hub, configured_value(programs, options, "hba_file").await)
        && let Err(why) = std::fs::File::open(&path)
    {
        return Some(format!("{path} cannot be read: {why}; repair the file or its permissions"));
    }
    if let Some(why) = unusable_folder(hub, &next).await.or_else(|| lack_of_workers(hub, &next)) {
        return Some(why);
    }
    // The files are usable. Now ask the running server about the rules, and whether its slots and
    // prepared transactions fit the next settings.
    let control = ok_or_report(hub, programs.control_data(&options.pgdata).await);
    let views = RULE_VIEWS.into_iter().filter(|view| programs.major() >= view.first_major);
    let is_shared = false;
    let mut queries = Vec::from_iter(views.map(|view| bad_lines_query(view, is_shared)));
    queries.push(NO_RULES.to_owned());
    // A standby's limits are raised to the primary's, which its control file records.
    let is_primary = hub.keeper().gate_leads();
    let control_of_standby = if is_primary { None } else { control.as_ref() };
    let are_limits_known = is_primary || control.is_some();
    for (name, limit) in next.limits(control_of_standby) {
        let (view, remedy) = match name {
            _ if !are_limits_known => break,
            "max_prepared_transactions" => ("pg_prepared_xacts", "commit or roll back"),
            "max_replication_slots" => ("pg_replication_slots", "drop"),
            _ => continue,
        };
        queries.push(format!(
            "SELECT format('{name} is {limit}, but {view} lists %s; {remedy} these first', count(*))
               FROM {view} HAVING count(*) > {limit}"
        ));
    }
    if next.get("wal_level") != "logical" {
        let query =
            "SELECT format('the slot %s needs wal_level = logical; drop it first', slot_name)
              FROM pg_replication_slots WHERE slot_type = 'logical' AND NOT temporary";
        queries.push(query.to_owned());
    }
    // A restart may be the remedy for a server that does not answer.
    let row = ok_or_report(hub, sql::row(hub, &queries.join(" UNION ALL ")).await);
    match row.unwrap_or_default().pop() {
        Some(why) => Some(why),
        // The trial start would fail at a damaged control file, which the shutdown writes anew.
        None if control.is_none() => None,
        None => {
            let with_tls = true;
            ok_or_report(hub, trial_start::failure_reason(programs, options, with_tls).await)?
        }
    }
}

/// A message if the `next` start would have no room for pgraft's background workers. Restarting a
/// standby does not reveal this, because a standby keeps the higher limit of the primary.
fn lack_of_workers(hub: &Hub, next: &ConfiguredSettings) -> Option<String> {
    let (_, limit) = next.limits(None).into_iter().find(|(name, _)| *name == WORKERS)?;
    // The running server has reported this number. It is only valid for the same preloaded
    // libraries, because they can register workers, too.
    let needed = hub.fence.workers_needed.load(Ordering::Relaxed);
    let has_same_libraries = hub.instance()?.configured.get(PRELOAD) == next.get(PRELOAD);
    (has_same_libraries && limit < needed).then(|| {
        format!("{WORKERS} = {limit} leaves no room for pgraft; raise it to at least {needed}")
    })
}

/// A message if a folder for sockets, logs or data is missing or has wrong permissions. The trial
/// start uses none of these folders.
async fn unusable_folder(hub: &Hub, next: &ConfiguredSettings) -> Option<String> {
    let (programs, options) = (hub.programs, hub.options);
    let setting = async |name| ok_or_report(hub, configured_value(programs, options, name).await);
    let sockets = list_items(next.get("unix_socket_directories")).map(str::trim);
    let sockets = sockets.map(|it| it.trim_matches('"')).filter(|it| it.starts_with('/'));
    let mut folders = Vec::from_iter(sockets.map(PathBuf::from));
    folders.push(options.data_dir.join(FOLDER));
    let log = match setting("logging_collector").await.as_deref() {
        Some("on") => setting("log_directory").await.map(|it| options.pgdata.join(it)),
        _ => None,
    };
    let (pgdata, major) = (options.pgdata.clone(), programs.major());
    let check = move || {
        let mode = files::metadata(&pgdata)?.map_or(0, |it| it.mode());
        folders.iter().try_for_each(|it| check_folder(it))?;
        if let Some(log) = log {
            // PostgreSQL creates the folder of its log, but not the parent.
            let needed = if files::exists(&log)? { &log } else { log.parent().unwrap_or(&log) };
            check_folder(needed).or_else(|why| {
                retryable(format!("log_directory is {}, but {why}", log.display()))
            })?;
        }
        Layout::of(&pgdata, major)?.check_writable().map(|()| mode)
    };
    match run_blocking(check).await {
        Ok(mode) if mode & FORBIDDEN_MODES == 0 => None,
        Ok(_) => Some(format!("{} is open to others; run chmod 700", options.pgdata.display())),
        Err(why) => Some(format!("{why}; check its permissions and disk")),
    }
}

fn check_folder(folder: &Path) -> Result<()> {
    if !files::metadata(folder)?.is_some_and(|it| it.is_dir()) {
        return retryable(format!("the folder {} is missing", folder.display()));
    }
    let depth = 0;
    let is_left_out = |_: &str| false;
    files::check_writable(folder, depth, is_left_out)
}

/// The first library to preload that has no file. The trial start loads no library, because a
/// library could disturb the running server.
async fn missing_library(hub: &Hub, next: &ConfiguredSettings) -> Result<Option<String>> {
    const LIBDIR: &str = "SELECT setting FROM pg_config WHERE name = 'PKGLIBDIR'";
    let libdir = sql::row(hub, LIBDIR).await?.concat();
    let path = configured_value(hub.programs, hub.options, "dynamic_library_path").await?;
    let (pgdata, major) = (hub.options.pgdata.clone(), hub.programs.major());
    let list = with_pgraft(next.get(PRELOAD));
    let search = move || {
        let exists = |name| {
            library_files(name, &path, &libdir, major).iter().any(|it| pgdata.join(it).is_file())
        };
        libraries(&list).find(|name| !name.is_empty() && !exists(name)).map(str::to_owned)
    };
    Ok(run_blocking(search).await)
}

/// The unquoted items of a list. An empty list has none, but a surplus comma gives an empty item.
fn libraries(list: &str) -> impl Iterator<Item = &str> {
    let has_items = !list.trim().trim_matches('"').is_empty();
    list_items(list).map(|it| it.trim().trim_matches('"')).filter(move |_| has_items)
}

/// Only shows an error in the status: a check that cannot be made must not stop a restart.
fn ok_or_report<T>(hub: &Hub, result: Result<T>) -> Option<T> {
    result.map_err(|why| hub.report_result("a check before the restart", Err(why))).ok()
}
