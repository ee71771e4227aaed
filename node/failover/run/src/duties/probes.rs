//! The periodic probes of this server: whether the postmaster answers, the disks take writes, and
//! pgraft can log in. Others notice that PostgreSQL has exited. Each result goes through the hub to
//! the keeper, which makes this server's decisions; its [`Health`](pgraft_supervisor::Health)
//! counts a probe that has not succeeded for too long as failed.
//!
//! Some probes run only while the gate (the replication proxy) is open, which means that this
//! server is the primary or follows one.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::time::{Duration, SystemTime};

use pgraft_supervisor::keeper::{Keeper, Observation, PostgresEvent};
use pgraft_supervisor::{Gate, PROBE_MS, Probe};
use tokio::time::{Instant, sleep_until, timeout};

use super::TICK;
use crate::check_results::CheckResults;
use crate::error::{Result, retryable};
use crate::hub::Hub;
use crate::instance::{ConfigGeneration, Instance};
use crate::layout::Layout;
use crate::periods::{self, SECOND};
use crate::postgres::needs::FINGERPRINT;
use crate::postgres::{process_tree, wire};
use crate::scope::{run_blocking, with_timeout};
use crate::{directory, files, sql};

/// The name of `probe_table_disks` in the status and the log.
pub(super) const TABLES: &str = "the probe of the disks of the tables";
/// A disk with less free space counts as full.
const FREE_BYTES_MIN: u64 = 32 << 20;
const ANSWER_LIMIT: Duration = Duration::from_secs(5);
/// Lists the settings whose value in the configuration files is overruled by the command line. It
/// leaves out two lists that pgraft only extends, and `restore_command`, which pgraft replaces on
/// purpose for some starts.
const OVERRULED: &str = "SELECT string_agg(name, ', ') FROM pg_settings s JOIN (
        SELECT DISTINCT ON (1) lower(name) AS name, setting FROM pg_file_settings
         ORDER BY 1, seqno DESC) f USING (name)
     WHERE source = 'command line' AND f.setting NOT IN (s.setting, current_setting(name))
       AND name NOT IN ('shared_preload_libraries', 'unix_socket_directories', 'restore_command')";

/// The last success of [`check_readiness`].
pub(super) struct ReadinessCheck {
    /// Identifies the start and the reload of PostgreSQL.
    generation: ConfigGeneration,
    at: Instant,
    /// While this value stays the same, the login for replication need not be tried again.
    fingerprint: Option<String>,
}

/// Checks that there is no *obstacle* to a promotion: the data directory is complete, and pgraft
/// can log in, both for SQL and for replication. The files are checked at each call. After a
/// success, the SQL is repeated only once per round (15 s), and the login for replication only if a
/// *fingerprint* of the server's state has changed.
///
/// After a start or a reload, it also warns of overruled settings. Finally it stores where the
/// links for WAL and tablespaces lead, in case the data directory is emptied later.
pub(super) async fn check_readiness(
    hub: &Hub,
    last_success: &mut Option<ReadinessCheck>,
) -> Result<()> {
    let instance = hub.running_instance()?;
    let options = hub.options;
    let major = hub.programs.major();
    let inspect = move || {
        let layout = Layout::of(&options.pgdata, major)?;
        Result::Ok((layout.check_complete(), process_tree::is_ready(&options.pgdata), layout))
    };
    let (complete, takes_connections, layout) = run_blocking(inspect).await?;
    if let Err(why) = complete {
        hub.on_postgres_event(&instance, PostgresEvent::PromotionObstacle(Some(why.to_string())));
        return Ok(());
    }
    let generation = instance.config_generation();
    // A start, a reload, or a known obstacle to a promotion voids the last success.
    let has_obstacle = hub.keeper().promotion_obstacle().is_some();
    let last = last_success.as_ref().filter(|it| it.generation == generation && !has_obstacle);
    let is_first_check = last.is_none();
    let is_due = last.is_none_or(|it| periods::is_due(it.at));
    // In a steady phase, the server is not changing its role.
    if !takes_connections || !hub.keeper().phase().is_steady() || !is_due {
        return Ok(());
    }
    let mut fingerprint = None;
    let answer = async {
        if hub.keeper().promotion_obstacle().is_none() {
            // `FINGERPRINT` changes with each commit and reload, which could revoke the login.
            // The hour forces a new login, which also depends on things outside of PostgreSQL.
            let query = format!("SELECT to_json(concat({FINGERPRINT}, date_trunc('hour', now())))");
            match sql::query_json(hub, None, &query).await {
                Ok(result) => fingerprint = result.ok(),
                Err(why) => tracing::info!("the short check of the server has failed: {why}"),
            }
        }
        if fingerprint.is_none() || last.is_none_or(|it| it.fingerprint != fingerprint) {
            sql::read_as(hub, sql::PHYSICAL_REPLICATION, "IDENTIFY_SYSTEM").await?;
        }
        // The first check needs this query for its warning. If the query for the fingerprint was
        // skipped or has failed, this one also serves as the test that SQL works.
        if is_first_check || fingerprint.is_none() {
            sql::row(hub, OVERRULED).await
        } else {
            Ok(Vec::new())
        }
    };
    let row = match with_timeout(ANSWER_LIMIT * 2, answer).await {
        // The status already shows the obstacle, which stays until a check succeeds.
        Err(_) if hub.keeper().promotion_obstacle().is_some() => return Ok(()),
        row => row?,
    };
    hub.on_postgres_event(&instance, PostgresEvent::PromotionObstacle(None));
    *last_success = Some(ReadinessCheck { generation, at: Instant::now(), fingerprint });
    if is_first_check
        && let Some(names) = row.first()
        && !names.is_empty()
    {
        tracing::warn!("pgraft run or postgres_options overrule the files' value of {names}");
    }
    run_blocking(move || layout.store(options)).await
}

/// Waits until PostgreSQL exits, and reports why. Also reports if a start has failed in the replay.
pub(super) async fn await_exit(hub: &Hub) -> Result<()> {
    let instance = hub.running_instance()?;
    let why = instance.exit_reason().await;
    let pgdata = &hub.options.pgdata;
    let since = instance.control_written;
    let bytes = instance.segment_bytes;
    // A kill, like a full disk, says nothing about whether the WAL can be replayed.
    if hub.keeper().has_failed_to_start() && !why.contains("SIGKILL") {
        let inspect =
            with_timeout(SECOND, run_blocking(move || has_tried_replay(pgdata, since, bytes)));
        if inspect.await == Ok(true) {
            hub.on_postgres_event(&instance, PostgresEvent::ReplayFailed);
        }
    }
    hub.on_postgres_event(&instance, PostgresEvent::Exited(why));
    Ok(())
}

/// Whether a failed start has reached the replay, and no disk is full. The replay begins with a
/// write to `pg_control`, whose modification time before the start was `since`.
fn has_tried_replay(pgdata: &Path, since: Option<SystemTime>, segment_bytes: u64) -> Result<bool> {
    for folder in Layout::without_major(pgdata)?
        .links
        .into_values()
        .chain(["", "pg_wal"].map(|it| pgdata.join(it)))
    {
        if files::is_full(&folder, FREE_BYTES_MIN.max(2 * segment_bytes))? {
            return Ok(false);
        }
    }
    Ok(directory::control_file_mtime(pgdata)? != since)
}

/// Reports a shutdown by another program as an exit. During a smart shutdown, PostgreSQL answers
/// but admits nobody until the last session has ended.
pub(super) async fn detect_shutdown(hub: &Hub) -> Result<()> {
    let (instance, pgdata) = (hub.running_instance()?, &hub.options.pgdata);
    if run_blocking(|| process_tree::is_stopping(pgdata)).await {
        hub.on_postgres_event(
            &instance,
            PostgresEvent::Exited("another program has shut PostgreSQL down".to_owned()),
        );
    }
    Ok(())
}

/// Records whether PostgreSQL's executable has been replaced since its start.
pub(super) async fn detect_replaced_programs(
    hub: &Hub,
    check_results: &CheckResults,
) -> Result<()> {
    let pid = hub.running_instance()?.pid;
    let is_replaced = run_blocking(move || process_tree::is_replaced(pid)).await;
    check_results.replaced_pid.set(is_replaced.then_some(pid));
    Ok(())
}

/// Runs the write of a probe, and reports its success. Until the write returns, it tells the keeper
/// every `PROBE_MS` that the probe still waits for the disk.
async fn watch_write(
    hub: &Hub,
    instance: &Instance,
    probe: Probe,
    work: impl Future<Output = Result<()>>,
) -> Result<()> {
    let mut work = pin!(work);
    loop {
        match timeout(Duration::from_millis(PROBE_MS.into()), &mut work).await {
            Err(_) => hub.on_postgres_event(instance, PostgresEvent::AwaitsDisk(probe)),
            Ok(result) => {
                return result.map(|()| {
                    hub.on_postgres_event(instance, PostgresEvent::ProbeSucceeded(probe))
                });
            }
        }
    }
}

/// Writes to the disk of the WAL, unless this server has left the cluster.
pub(super) async fn probe_wal_disk(hub: &Hub) -> Result<()> {
    let Some(instance) = hub.instance() else { return Ok(()) };
    if hub.keeper().final_phase().is_some() {
        return Ok(());
    }
    let path = hub.options.pgdata.join("pg_wal/pgraft.probe");
    watch_write(
        hub,
        &instance,
        Probe::WalDisk,
        run_blocking(move || files::overwrite(&path, b"probe\n")),
    )
    .await
}

/// Writes once a second to each disk of the tables that is not also the WAL's disk. Returns, and so
/// closes its files, when the state of the gate changes.
pub(super) async fn probe_table_disks(hub: &Hub) -> Result<()> {
    let pgdata = &hub.options.pgdata;
    let mut open = BTreeMap::new();
    let gate = hub.keeper().gate();
    if gate == Gate::Closed {
        return Ok(());
    }
    while let Some(instance) = hub.instance()
        && hub.keeper().gate() == gate
    {
        let work = async {
            // The open files move to the blocking thread, and come back with its result.
            let mut taken = std::mem::take(&mut open);
            let result;
            (result, open) =
                run_blocking(move || (write_to_disks(pgdata, &mut taken), taken)).await;
            result
        };
        hub.report_result(TABLES, watch_write(hub, &instance, Probe::DataDisks, work).await);
        sleep_until(periods::next(SECOND)).await;
    }
    Ok(())
}

/// Writes once to each device except that of the WAL. `open` has the probe's file for each folder
/// that has taken a write. An error is ignored for a tablespace that has never taken one: it may be
/// read-only on all servers, where no failover would help.
fn write_to_disks(pgdata: &Path, open: &mut BTreeMap<PathBuf, Option<File>>) -> Result<()> {
    let wal = pgdata.join(directory::WAL);
    let device = |folder: &Path| Result::Ok(files::metadata(folder)?.map(|it| it.dev()));
    let mut devices = BTreeSet::from([device(&wal)?]);
    let links = Layout::without_major(pgdata)?.links.into_values();
    let folders = Vec::from_iter([pgdata.to_owned()].into_iter().chain(links));
    open.retain(|folder, _| folders.contains(folder));
    for folder in folders {
        let has_worked = folder == pgdata || open.contains_key(&folder);
        let is_new_device = devices.insert(device(&folder)?);
        if is_new_device {
            match files::probe(&folder, open.entry(folder.clone()).or_default()) {
                Err(_) if !has_worked => drop(open.remove(&folder)),
                result => result?,
            }
        }
    }
    Ok(())
}

/// Checks that the postmaster answers and can fork. Each connection starts a process, and can write
/// to the log. So after a recent connection, it is enough that the kernel shows the postmaster
/// waiting for the next one.
pub(super) async fn probe_postmaster(hub: &Hub) -> Result<()> {
    let Some(instance) = hub.instance() else { return Ok(()) };
    if hub.keeper().gate() == Gate::Closed {
        return Ok(());
    }
    if !process_tree::is_listening(instance.pid) {
        // The postmaster may just be busy with the connection of another check, so it gets a moment
        // to return to its wait.
        sleep_until(Instant::now() + TICK).await;
    }
    // `connected_at` is the time of the last connection for which the postmaster has forked.
    let is_recent = |at: Instant| at.elapsed() < periods::ROUND + SECOND;
    let seems_alive = instance.connected_at.get().is_some_and(is_recent)
        && process_tree::is_listening(instance.pid);
    if !seems_alive {
        instance.connected_at.take();
        // No answer is no error here: the keeper notices that the successes have stopped.
        let Ok(Ok(has_forked)) =
            timeout(ANSWER_LIMIT, wire::postmaster_reacts(&instance.socket)).await
        else {
            return Ok(());
        };
        instance.connected_at.set(has_forked.then(Instant::now));
    }
    hub.on_postgres_event(&instance, PostgresEvent::ProbeSucceeded(Probe::Postmaster));
    if instance.connected_at.get().is_none() {
        return retryable(
            "PostgreSQL cannot start a process; check its limits and the free memory",
        );
    }
    hub.on_postgres_event(&instance, PostgresEvent::ProbeSucceeded(Probe::Fork));
    Ok(())
}

/// While the data directory is missing, waits for a disk to be mounted there. New files on the same
/// device do not count: they may be a restore by hand that is not yet complete.
pub(super) async fn await_disk(hub: &Hub) {
    hub.wait_until(Keeper::was_pgdata_missing).await;
    let wal = hub.options.pgdata.join(directory::WAL);
    let disk = || wal.ancestors().find_map(|it| Some(files::metadata(it).ok()??.dev()));
    let before = disk();
    hub.wait_until(|keeper| !keeper.was_pgdata_missing() || disk() != before).await;
    hub.observe(Observation::DiskAppeared);
}
