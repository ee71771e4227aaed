//! Finds out whether a major upgrade would work on this server, while its database keeps running.
//!
//! `pg_upgrade --check` misses objects that the new version rejects, and asks no standby. So each
//! server also starts the new version with its own settings, and loads the schema into it. This
//! *second server* runs in a scratch folder beside the data directory, which is deleted afterwards.
//! Such folders are named by *era*: the number of a database of the cluster.

use std::collections::BTreeMap;

use pgraft_failover::{Era, EraInfo};
use pgraft_supervisor::operator::Findings;

use super::{PORT, Staging, checks, upgrade};
use crate::directory::{WAL, contents};
use crate::error::{Result, retryable};
use crate::files::{self, megabytes};
use crate::hub::Hub;
use crate::layout::{self, Layout};
use crate::options::Options;
use crate::postgres::children::{WRITER_VARIABLE, run_reading, run_tool};
use crate::postgres::programs::Programs;
use crate::postgres::settings::{ConfiguredSettings, PRELOAD, with_pgraft};
use crate::scope::run_blocking;
use crate::sql;

/// The number of the scratch folder. No real era has it.
const SCRATCH: Era = Era(1);
/// Room for the catalogs of the new version, and for WAL.
const SPARE_BYTES: u64 = 128 << 20;
const REPORTED_ERRORS_MAX: usize = 5;

/// How the upgrade is tried.
#[derive(Clone, Copy)]
pub(super) struct UpgradeTrial {
    pub(super) is_primary: bool,
    /// Whether `pg_upgrade` gets `--link`.
    pub(super) uses_hard_links: bool,
    /// Without this, the new version is only started.
    pub(super) loads_schema: bool,
}

/// Runs all checks for the version that `era` names, and adds the problems to the findings.
pub(super) async fn run(
    hub: &Hub,
    staging: &Staging,
    era: EraInfo,
    trial: UpgradeTrial,
    findings: &mut Findings,
) -> Result<()> {
    let era = EraInfo { number: SCRATCH, ..era };
    let _guard = staging.work_lock.lock().await;
    // Hard links save room only on the primary. A standby gets a whole new copy.
    let copies_tables = !(trial.is_primary && trial.uses_hard_links);
    let room = check_room(hub.options, copies_tables).await;
    let results = [checks::check_era_folder_is_free(hub), room];
    findings.problems.extend(results.into_iter().filter_map(|it| Some(it.err()?.to_string())));
    let result = try_new_version(hub, staging, &era, trial, findings).await;
    staging.delete_era_folder(SCRATCH).await?;
    result
}

/// Fails if a disk lacks room for the new database, or a tablespace lies in the data directory.
async fn check_room(options: &'static Options, copies_tables: bool) -> Result<()> {
    let pgdata = &options.pgdata;
    run_blocking(move || {
        let mut links = Layout::without_major(pgdata)?.links;
        let mut needed_by_disk = BTreeMap::new();
        links.remove(WAL);
        if let Some(inner) = links.values().find(|it| it.starts_with(pgdata)) {
            return retryable(format!(
                "the tablespace {} lies in the data directory; move it out",
                inner.display()
            ));
        }
        for folder in links.values().chain([pgdata]) {
            let names = contents(folder)?.into_iter().filter(|name| copies_tables && name != WAL);
            let disk = folder.metadata().ok().map(|it| std::os::unix::fs::MetadataExt::dev(&it));
            let needed = needed_by_disk.entry(disk).or_insert(SPARE_BYTES);
            let free = files::space(folder)?.free_bytes;
            *needed += names.map(|name| files::size(&folder.join(name))).sum::<u64>();
            if *needed > free {
                let (needed, free) = (megabytes(*needed), megabytes(free));
                return retryable(format!(
                    "the new version needs {needed}, but {} has {free}; make room",
                    folder.display()
                ));
            }
        }
        Ok(())
    })
    .await
}

/// Whether `pg_upgrade --check` can log in to the running server as `owner`, the bootstrap
/// superuser (OID 10). The upgrade itself does not depend on the server's `pg_hba.conf`.
async fn can_run_live_check(
    hub: &Hub,
    staging: &Staging,
    owner: &str,
    findings: &mut Findings,
) -> Result<bool> {
    if sql::row(hub, "SELECT rolcanlogin FROM pg_roles WHERE oid = 10").await? != ["t"] {
        return retryable(format!(
            "pg_upgrade must log in as {owner}; run ALTER ROLE {owner} LOGIN"
        ));
    }
    for database in upgrade::databases(hub).await? {
        if let Err(why) = upgrade::psql(hub, staging, Some(owner), &database, "SELECT").await {
            findings.remarks.push(format!(
                "`pg_upgrade --check` runs only after the stop of the primary; to run it now, let \
                 the role {owner} log in on the Unix socket without a password ({why})"
            ));
            return Ok(false);
        }
    }
    Ok(true)
}

/// Runs `initdb` of the new version, `pg_upgrade --check` if this is the primary, and then the
/// second server.
async fn try_new_version(
    hub: &Hub,
    staging: &Staging,
    era: &EraInfo,
    trial: UpgradeTrial,
    findings: &mut Findings,
) -> Result<()> {
    let new_programs = Programs::at(era.bindir.as_ref()).await?;
    let options = hub.options;
    if new_programs.major() != era.major {
        return retryable(format!(
            "{} has PostgreSQL {}, not {}",
            era.bindir,
            new_programs.major(),
            era.major
        ));
    }
    let configured = ConfiguredSettings::read(&new_programs, options).await?;
    let owner = upgrade::init_new_version(hub, staging, era).await?;
    let era_folder = layout::era_folder(&options.pgdata, SCRATCH);
    let schema = staging.socket_folder().join("schema.sql");
    let is_primary = hub.keeper().gate_leads();
    if is_primary && can_run_live_check(hub, staging, &owner, findings).await? {
        let live_port = Some(hub.running_instance()?.port());
        let mut check =
            upgrade::command(hub, staging, era, trial.uses_hard_links, live_port).await?;
        if let Err(why) = upgrade::run(&mut check, era_folder.clone(), |_| {}).await {
            findings.problems.push(why.to_string());
        }
    }
    let mut psql = upgrade::client(hub, staging, &new_programs, "psql");
    // When a program with this tag ends, all others with it are killed, also the second server.
    psql.env_remove(WRITER_VARIABLE);
    psql.args("-Xq -o /dev/null -v VERBOSITY=terse -d postgres -h".split(' '))
        .arg(staging.socket_folder());
    psql.args(["-p", &PORT.to_string(), "-U", &owner, "-c", "SELECT"]);
    if trial.loads_schema {
        let mut dump = upgrade::client(hub, staging, &new_programs, "pg_dumpall");
        // As in `pg_upgrade`, each extension keeps its version and its objects.
        dump.args([
            "--schema-only",
            "--binary-upgrade",
            "--no-tablespaces",
            "--no-subscriptions",
            "--no-role-passwords",
        ]);
        dump.args(["--quote-all-identifiers", "--no-sync", "--lock-wait-timeout=30s", "-f"])
            .arg(&schema);
        run_tool("pg_dumpall", upgrade::connect(hub, &mut dump)?).await?;
        psql.arg("-f").arg(schema);
    }
    // `-b` is the binary upgrade mode, which a dump with `--binary-upgrade` needs.
    let mut postgres = new_programs.tool("postgres");
    postgres
        .args(upgrade::server_options(hub, staging, &configured, &era_folder).await?)
        .args(["--fsync=off", "-b"]);
    // CREATE EXTENSION needs the library, which must neither start a node nor reach ours.
    postgres.arg(format!("--{PRELOAD}={}", with_pgraft(configured.get(PRELOAD))));
    postgres.arg(format!("--pgraft.node_socket={}/none", staging.socket_folder().display()));
    // The dump also creates the superuser that `initdb` has made, so this error is harmless.
    let expected = format!("role \"{owner}\" already exists");
    let mut errors = Vec::new();
    let collect_error = |line: &str| {
        if let Some((_, error)) = line.split_once("ERROR:  ")
            && error != expected
        {
            errors.push(error.to_owned());
        }
    };
    let loaded = staging
        .with_server((postgres, &era_folder), run_reading("psql", &mut psql, collect_error))
        .await;
    let text = |why| {
        format!(
            "PostgreSQL {} rejects a part of the database: {why}; the log has the statement",
            era.major
        )
    };
    findings.problems.extend(errors.iter().take(REPORTED_ERRORS_MAX).map(text));
    loaded
}
