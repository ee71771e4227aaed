//! Asks PostgreSQL which values are in effect, where they are set, and what a restart would change.
//!
//! The results serve the status, the verification of a new version of the cluster's settings, and
//! the comparison of the servers. A [`Difference`] is one row of that comparison: a setting with
//! its value and source. The *rules* (`pg_hba.conf`, `pg_ident.conf`) count as two settings.
//!
//! `pg_settings` alone is not enough. At each start, `pgraft run` reads some settings from the
//! files, adjusts them, and puts them on the command line; for example, it adds its library to
//! `shared_preload_libraries`. PostgreSQL knows neither the origin nor the next value of these.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use pgraft_run_types::config::{AUTH_FILE_REMARK, AUTH_FILES, Difference, FRESH_READS, RESTART};
use pgraft_run_types::status::PostgresStatus;
use tokio::time::Instant;

use super::versions::Inspection;
use super::writing::{self, CLUSTER_FILE, PER_SERVER_SETTINGS};
use super::{Configuration, checks, rules_in_force};
use crate::error::{Error, Result, retryable};
use crate::hub::Hub;
use crate::options::Options;
use crate::postgres::process_tree::is_ready;
use crate::postgres::settings::{ConfiguredSettings, PRELOAD, with_pgraft};
use crate::scope::with_timeout;
use crate::{files, periods, sql};

/// How long a query about the settings may take.
pub(crate) const QUERY_LIMIT: Duration = Duration::from_secs(10);
/// The source of a value that comes from the cluster's settings.
pub(crate) const CLUSTER_SOURCE: &str = "cluster";
const ALTER_SYSTEM: &str = "ALTER SYSTEM";
const POSTGRES_OPTIONS: &str = "postgres_options";
/// The sources that outrank the cluster's settings.
pub(super) const OVERRULING_SOURCES: [&str; 2] = [ALTER_SYSTEM, POSTGRES_OPTIONS];
/// The source of a value that `pgraft run` itself puts on PostgreSQL's command line.
const PGRAFT_RUN: &str = "pgraft run";

/// Returns the start time, whether a reload has followed, all values, and the [`SessionSettings`].
/// It corrects `pending_restart`, which PostgreSQL keeps after the line has gone, and also sets for
/// a line that the command line overrules.
/// The join adds each setting's last line in the files. The final `WHERE` leaves out values that
/// PostgreSQL computes, or that belong to a transaction.
const VALUES_QUERY: &str = "
    SELECT (extract(epoch FROM pg_postmaster_start_time()) * 1000)::bigint,
           pg_conf_load_time() > pg_postmaster_start_time(),
           json_agg(json_build_object('name', name,
               'value', coalesce(current_setting(name, true), ''),
               'source', CASE WHEN source = 'command line' THEN source
                              ELSE coalesce(f.sourcefile, s.sourcefile, 'default') END,
               'pending_restart', (pending_restart AND source <> 'command line'
                   AND coalesce(f.sourcefile, s.sourcefile) IS NOT NULL) IS TRUE)),
           json_agg(name) FILTER (WHERE source IS NULL OR source ~ 'client|database|user|global')
      FROM (SELECT lower(name) AS name, source, sourcefile, pending_restart FROM pg_settings) s
      FULL JOIN (SELECT DISTINCT ON (1) lower(name) AS name, sourcefile FROM pg_file_settings
                  WHERE name IS NOT NULL ORDER BY 1, seqno DESC) f USING (name)
     WHERE name !~ '^(in_hot_standby|transaction_(read_only|iso|def)|shared_memory_size|num_os_)'";

pub(crate) type Values = BTreeMap<String, Difference>;
/// The names of the settings whose value in our session may differ from the server's, for example
/// because of `ALTER ROLE ... SET`.
type SessionSettings = Vec<String>;

/// Reads all values in effect, and caches a summary for the status.
pub(crate) async fn inspect(
    hub: &Hub,
    config: &Configuration,
) -> Result<(Values, SessionSettings)> {
    let instance = hub.running_instance()?;
    // This identifies the start and the reload, so that the cached summary expires with the next.
    let generation = instance.config_generation();
    let row = with_timeout(QUERY_LIMIT, sql::row(hub, VALUES_QUERY)).await?;
    let [started, reloaded, json, session_settings] =
        <[String; 4]>::try_from(row).unwrap_or_default();
    let rows: Vec<Difference> = serde_json::from_str(&json).map_err(std::io::Error::from)?;
    let session_settings = serde_json::from_str(&session_settings).map_err(std::io::Error::from)?;
    let mut values = Values::from_iter(rows.into_iter().map(|it| (it.name.clone(), it)));
    values.retain(|name, _| !PER_SERVER_SETTINGS.contains(&name.as_str()));
    // What the next start would use. Without a reload, that is what the last start has read.
    let new = if reloaded == "f" {
        instance.configured.clone()
    } else {
        ConfiguredSettings::read(hub.programs, hub.options).await?
    };
    let lowers = compare_with_next_start(hub, &new, &mut values).await?;
    attribute_to_cluster(hub, config, &mut values).await?;
    let not_in_force = not_in_force(hub, config, &values).await?;
    let value = |name| values.get(name).map_or("", |it: &Difference| &it.value);
    let pending = values.values().filter(|it| it.pending_restart);
    let status = PostgresStatus {
        version: value("server_version_num").parse().unwrap_or(0),
        started_ms: started.parse().unwrap_or(0),
        pending_restart: pending.map(|it| it.name.clone()).collect(),
        lowers,
        not_in_force,
        ..PostgresStatus::default()
    };
    if instance.has_exited() {
        return retryable("PostgreSQL has stopped");
    }
    config.known.borrow_mut().inspected = Some(Inspection { generation, status });
    Ok((values, session_settings))
}

/// Names the source of each value, and corrects `pending_restart` for the next command line, which
/// PostgreSQL does not know. Returns whether the next start lowers a limit, such as
/// `max_connections`, that must be at least as high on a standby as on the primary.
async fn compare_with_next_start(
    hub: &Hub,
    new: &ConfiguredSettings,
    values: &mut Values,
) -> Result<bool> {
    let (options, programs) = (hub.options, hub.programs);
    let control = programs.control_data(&options.pgdata).await?;
    let keeper = hub.keeper();
    let instance = hub.running_instance()?;
    let old = &instance.configured;
    // What `pgraft run` has put on the present command line, and would put on the next one. The
    // limits are not included; they follow below.
    let [present_args, next_args] = [old, new].map(|it| {
        let mut all = BTreeMap::from_iter(it.for_cluster(options, instance.segment_bytes)?);
        all.extend(["unix_socket_directories"].map(|name| (name, it.get(name).to_owned())));
        Result::Ok(all)
    });
    let (present_args, next_args) = (present_args?, next_args?);
    let mut lowers = false;
    // A standby's limits are raised to the primary's, which its control file records.
    let is_primary = keeper.gate_leads();
    let control_of_standby = if is_primary { None } else { Some(&control) };
    let mut limits = BTreeMap::from(new.limits(control_of_standby));
    let slots = sql::min_slots(hub, new)?;
    limits.entry("max_replication_slots").and_modify(|it| *it = slots.max(*it));
    for Difference { name, value, source, pending_restart, .. } in values.values_mut() {
        let name = name.as_str();
        // The command line has both pgraft's values and the operator's `postgres_options`.
        let is_ours = present_args.contains_key(name)
            || name == "restore_command"
            || instance.raised_limits.iter().any(|(raised, _)| *raised == name);
        *source = match source.rsplit('/').next().unwrap_or_default() {
            CLUSTER_FILE => CLUSTER_SOURCE,
            "postgresql.auto.conf" => ALTER_SYSTEM,
            "command line" if is_ours => PGRAFT_RUN,
            "command line" => POSTGRES_OPTIONS,
            _ => source,
        }
        .to_owned();
        if let (Some(next), Ok(running)) = (limits.get(name), value.parse::<u64>()) {
            *pending_restart = *next != running;
            // PostgreSQL lets a standby have fewer slots than its primary.
            lowers |= *next < running && name != "max_replication_slots";
        } else if name == "max_slot_wal_keep_size" {
            // pgraft computes this value from the size of the file system, which can vary. So a
            // restart is pending only if pgraft would begin or cease to set it.
            *pending_restart = present_args.contains_key(name) != next_args.contains_key(name);
        } else {
            *pending_restart |= present_args.get(name) != next_args.get(name);
        }
        // The command line replaces these two, but the operator's values are shown.
        match name {
            "restore_command" => new.get(name).clone_into(value),
            "unix_socket_directories" => old.get(name).clone_into(value),
            _ => {}
        }
    }
    Ok(lowers)
}

/// Names the cluster as the source where the command line of `pgraft run` only repeats its value.
async fn attribute_to_cluster(
    hub: &Hub,
    config: &Configuration,
    values: &mut Values,
) -> Result<()> {
    for setting in values.values_mut().filter(|setting| setting.source == PGRAFT_RUN) {
        let Some(shared) = config.cluster_value(&setting.name) else {
            continue;
        };
        // Bring the value into the form that the row has: with pgraft's library, verbatim, or as
        // PostgreSQL reads it from the files.
        let shared = match setting.name.as_str() {
            PRELOAD => with_pgraft(&shared),
            "unix_socket_directories" | "restore_command" => shared,
            name => writing::configured_value(hub.programs, hub.options, name).await?,
        };
        if shared.trim() == setting.value.trim() {
            CLUSTER_SOURCE.clone_into(&mut setting.source);
        }
    }
    Ok(())
}

/// The cluster's settings that are overruled on this server, except those that wait for a restart.
async fn not_in_force(hub: &Hub, config: &Configuration, values: &Values) -> Result<Vec<String>> {
    let known = config.known.borrow().clone();
    let shares_rules = AUTH_FILES.iter().any(|name| known.in_files.contains_key(*name));
    let rules = if shares_rules { rules(hub, config).await? } else { Vec::new() };
    // These settings are not in `pg_settings`, and so not in `values`.
    let mut others = Vec::from_iter(rules.into_iter().map(|(row, _path)| row));
    others.push(fresh_reads(hub, config));
    let is_in_force = |name: &String| {
        let row = values.get(name).or(others.iter().find(|it| it.name == *name));
        row.is_some_and(|it| it.source == CLUSTER_SOURCE || it.pending_restart)
    };
    Ok(known.in_files.keys().filter(|it| !is_in_force(it)).cloned().collect())
}

/// All that can differ between the servers: the settings, the rules, and the version.
pub(crate) async fn comparison_rows(hub: &Hub, config: &Configuration) -> Vec<Difference> {
    let (rows, error) = match values_and_rules(hub, config).await {
        Ok(rows) => (rows, None),
        Err(error) => (Vec::new(), Some(error.to_string())),
    };
    let keeper = hub.keeper();
    let failure = keeper.rollout().failure(keeper.settings_state().accepted);
    let failure = failure
        .map(|why| format!("version {} has failed: {why}", keeper.settings_state().accepted));
    // The row "version" comes last. Its `source` carries this server's problem, if it has one.
    let source = failure.or(error).unwrap_or_default();
    [rows, vec![row("version", keeper.rollout().written.to_string(), source)]].concat()
}

pub(crate) fn row(name: &str, value: String, source: String) -> Difference {
    Difference { name: name.to_owned(), value, source, ..Difference::default() }
}

/// The rows of all settings and rules. If a restart would fail, a further row has the reason as its
/// `source`.
async fn values_and_rules(hub: &Hub, config: &Configuration) -> Result<Vec<Difference>> {
    let (mut values, session_settings) = inspect(hub, config).await?;
    // Read these again in a replication session, which gets no settings of a role or a database.
    let shown = with_timeout(QUERY_LIMIT, sql::values_of_server(hub, &session_settings)).await;
    let shown =
        shown.unwrap_or_else(|why| vec![unreadable(hub.options, &why); session_settings.len()]);
    for (name, value) in session_settings.into_iter().zip(shown) {
        values.entry(name).and_modify(|it| it.value = value);
    }
    let obstacle = checks::before_restart(hub).await;
    let obstacle = obstacle.map(|why| row(RESTART, "would fail".to_owned(), why));
    let mut all = Vec::from_iter(values.into_values());
    for (mut file, path) in rules(hub, config).await? {
        let is_readable = !file.value.starts_with(AUTH_FILE_REMARK);
        if is_readable {
            let text = rules_in_force::describe(hub, &file.name, &path, &file.value).await;
            file.value = text
                .unwrap_or_else(|why| AUTH_FILE_REMARK.to_owned() + &unreadable(hub.options, &why));
        }
        all.push(file);
    }
    Ok(all.into_iter().chain([fresh_reads(hub, config)]).chain(obstacle).collect())
}

/// The placeholder for an unreadable value. It names the server, so that it shows as a difference.
fn unreadable(options: &Options, why: &Error) -> String {
    format!("cannot be read on {}: {why}", options.name)
}

/// The row and the path of each file of rules. The row's value is the text without comments, or, if
/// the file is unreadable, the error after the prefix `AUTH_FILE_REMARK`.
async fn rules(hub: &Hub, config: &Configuration) -> Result<Vec<(Difference, PathBuf)>> {
    let [_, rules @ ..] = writing::config_paths(hub.programs, hub.options).await?;
    let rules = rules.iter().zip(AUTH_FILES).map(|(path, name)| {
        let shared = config.known.borrow().in_files.get(name).map(|it| without_comments(it));
        let rules = match files::text(path) {
            Ok(text) => without_comments(&text),
            Err(why) => AUTH_FILE_REMARK.to_owned() + &unreadable(hub.options, &why),
        };
        let is_shared = shared.as_ref() == Some(&rules);
        let source = if is_shared { CLUSTER_SOURCE.to_owned() } else { path.display().to_string() };
        (row(name, rules, source), path.clone())
    });
    Ok(rules.collect())
}

/// The row for `fresh_reads`, which is a setting of pgraft that PostgreSQL does not show.
fn fresh_reads(hub: &Hub, config: &Configuration) -> Difference {
    let source = if hub.options.fresh_reads.is_some() {
        "settings of pgraft run"
    } else if config.fresh_reads.borrow().is_some() {
        CLUSTER_SOURCE
    } else {
        "default"
    };
    let value = if hub.has_fresh_reads() { "on" } else { "off" };
    row(FRESH_READS, value.into(), source.into())
}

fn without_comments(rules: &str) -> String {
    let words = |line: &str| {
        Vec::from_iter(line.split_whitespace().take_while(|it| !it.starts_with('#'))).join(" ")
    };
    Vec::from_iter(rules.lines().map(words).filter(|line| !line.is_empty())).join("\n")
}

/// What [`refresh`] remembers between its calls.
pub(crate) struct LastRefresh {
    /// Values that change with each reload, promotion, and new primary (epoch).
    pub(crate) fingerprint: Vec<String>,
    pub(crate) at: Instant,
}

/// Runs periodically, and inspects the server again if its settings can have changed.
pub(crate) async fn refresh(
    hub: &Hub,
    config: &Configuration,
    last: &mut LastRefresh,
) -> Result<()> {
    const FINGERPRINT: &str =
        "SELECT json_build_array(pg_conf_load_time(), pg_is_in_recovery()::text)";
    let has_valid_summary = config.inspected().is_some();
    // The fence is pgraft's switch in PostgreSQL that admits clients.
    let is_open = hub.fence.is_open() && is_ready(&hub.options.pgdata);
    // A failed login counts as an obstacle to a promotion, and another check reports it already.
    if !is_open
        || hub.keeper().promotion_obstacle().is_some()
        || (has_valid_summary && !periods::is_due(last.at))
    {
        return Ok(());
    }
    let fingerprint =
        with_timeout(QUERY_LIMIT, sql::query_json::<Vec<String>>(hub, None, FINGERPRINT)).await?;
    let mut fingerprint = fingerprint.or_else(|it| retryable(it.text))?;
    fingerprint.push(hub.keeper().epoch().to_string());
    if !has_valid_summary || fingerprint != last.fingerprint {
        inspect(hub, config).await?;
    }
    *last = LastRefresh { fingerprint, at: Instant::now() };
    Ok(())
}
