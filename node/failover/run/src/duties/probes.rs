//! Finds out whether this server works, and whether it has all that a primary needs.
//! [`Health`](pgraft_supervisor::Health) judges the answers.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::time::{Duration, SystemTime};

use pgraft_supervisor::keeper::{JobId, Keeper, Observation, PostgresEvent};
use pgraft_supervisor::{Gate, PROBE_MS, Probe};
use tokio::time::{Instant, sleep_until, timeout};

use super::TICK;
use crate::check_results::CheckResults;
use crate::error::{Result, retryable};
use crate::hub::Hub;
use crate::instance::Instance;
use crate::layout::Layout;
use crate::postgres::needs::SIGNS;
use crate::postgres::{process_tree, wire};
use crate::rhythm::{self, SECOND};
use crate::scope::{run_blocking, with_timeout};
use crate::{directory, files, sql};

pub(super) const TABLES: &str = "the probe of the disks of the tables";
/// A disk with less free space counts as full.
const ROOM_BYTES: u64 = 32 << 20;
const ANSWER_LIMIT: Duration = Duration::from_secs(5);
/// The settings of the operator's files that lose against the command line.
const OVERRULED: &str = "SELECT string_agg(name, ', ') FROM pg_settings s JOIN (
        SELECT DISTINCT ON (1) lower(name) AS name, setting FROM pg_file_settings
         ORDER BY 1, seqno DESC) f USING (name)
     WHERE source = 'command line' AND f.setting NOT IN (s.setting, current_setting(name))
       AND name NOT IN ('shared_preload_libraries', 'unix_socket_directories', 'restore_command')";

/// The last success of [`prove_readiness`].
pub(super) struct Proof {
    generation: (JobId, u64),
    at: Instant,
    signs: Option<String>,
}

pub(super) async fn prove_readiness(hub: &Hub, proven: &mut Option<Proof>) -> Result<()> {
    let (instance, options, major) = (hub.running_instance()?, hub.options, hub.programs.major());
    let look = move || {
        let layout = Layout::of(&options.pgdata, major)?;
        Result::Ok((layout.check_complete(), process_tree::is_ready(&options.pgdata), layout))
    };
    let (complete, takes_connections, layout) = run_blocking(look).await?;
    if let Err(why) = complete {
        hub.on_postgres_event(&instance, PostgresEvent::Obstacle(Some(why.to_string())));
        return Ok(());
    }
    let generation = instance.config_generation();
    let last = proven.as_ref();
    let last = last
        .filter(|it| it.generation == generation && hub.keeper().promotion_obstacle().is_none());
    let (is_new, is_due) = (last.is_none(), last.is_none_or(|it| rhythm::is_due(it.at)));
    if !takes_connections || !hub.keeper().phase().is_steady() || !is_due {
        return Ok(());
    }
    let mut signs = None;
    let answer = async {
        if hub.keeper().promotion_obstacle().is_none() {
            // Once an hour covers what a login depends on outside of PostgreSQL.
            let query = format!("SELECT to_json(concat({SIGNS}, date_trunc('hour', now())))");
            match sql::query_json(hub, None, &query).await {
                Ok(said) => signs = said.ok(),
                Err(why) => tracing::info!("the short check of the server has failed: {why}"),
            }
        }
        if signs.is_none() || last.is_none_or(|it| it.signs != signs) {
            sql::read_as(hub, "true", "IDENTIFY_SYSTEM").await?;
        }
        if is_new || signs.is_none() { sql::row(hub, OVERRULED).await } else { Ok(Vec::new()) }
    };
    let row = match with_timeout(ANSWER_LIMIT * 2, answer).await {
        Err(_) if hub.keeper().promotion_obstacle().is_some() => return Ok(()),
        row => row?,
    };
    hub.on_postgres_event(&instance, PostgresEvent::Obstacle(None));
    *proven = Some(Proof { generation, at: Instant::now(), signs });
    if let Some(names) = row.first().filter(|names| is_new && !names.is_empty()) {
        tracing::warn!("pgraft run or postgres_options overrule the files' value of {names}");
    }
    run_blocking(move || layout.store(options)).await
}

pub(super) async fn await_end(hub: &Hub) -> Result<()> {
    let instance = hub.running_instance()?;
    let (why, pgdata) = (instance.exit_reason().await, &hub.options.pgdata);
    let (since, bytes) = (instance.control_written, instance.segment_bytes);
    if hub.keeper().has_failed_to_start() && !why.contains("SIGKILL") {
        let look =
            with_timeout(SECOND, run_blocking(move || has_tried_replay(pgdata, since, bytes)));
        if look.await == Ok(true) {
            hub.on_postgres_event(&instance, PostgresEvent::ReplayFailed);
        }
    }
    hub.on_postgres_event(&instance, PostgresEvent::Exited(why));
    Ok(())
}

/// Whether a start has got past its settings, and had room. The replay begins with a write to
/// `pg_control`.
fn has_tried_replay(pgdata: &Path, since: Option<SystemTime>, segment_bytes: u64) -> Result<bool> {
    for folder in
        Layout::of(pgdata, 0)?.links.into_values().chain(["", "pg_wal"].map(|it| pgdata.join(it)))
    {
        if files::is_full(&folder, ROOM_BYTES.max(2 * segment_bytes))? {
            return Ok(false);
        }
    }
    Ok(directory::control_written(pgdata)? != since)
}

/// After a smart shutdown, PostgreSQL answers but admits nobody until the last session has ended.
pub(super) async fn shutdown(hub: &Hub) -> Result<()> {
    let (instance, pgdata) = (hub.running_instance()?, &hub.options.pgdata);
    if run_blocking(|| process_tree::is_stopping(pgdata)).await {
        hub.on_postgres_event(
            &instance,
            PostgresEvent::Exited("another program has shut PostgreSQL down".to_owned()),
        );
    }
    Ok(())
}

pub(super) async fn programs(hub: &Hub, observations: &CheckResults) -> Result<()> {
    let pid = hub.running_instance()?.pid;
    observations
        .runs_replaced
        .set(run_blocking(move || process_tree::is_replaced(pid)).await.then_some(pid));
    Ok(())
}

/// Runs the write of a probe, and reports while it waits.
async fn write(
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

pub(super) async fn disk(hub: &Hub) -> Result<()> {
    let Some(instance) = hub.instance().filter(|_| hub.keeper().final_phase().is_none()) else {
        return Ok(());
    };
    let path = hub.options.pgdata.join("pg_wal/pgraft.probe");
    write(hub, &instance, Probe::Disk, run_blocking(move || files::overwrite(&path, b"probe\n")))
        .await
}

/// Writes to each other disk, once a second. Its files close with the gate.
pub(super) async fn tables(hub: &Hub) -> Result<()> {
    let (pgdata, mut open) = (&hub.options.pgdata, BTreeMap::new());
    let gate = Some(hub.keeper().gate()).filter(|it| *it != Gate::Closed);
    while let Some(instance) = hub.instance().filter(|_| gate == Some(hub.keeper().gate())) {
        let work = async {
            let mut taken = std::mem::take(&mut open);
            let result;
            (result, open) =
                run_blocking(move || (write_to_disks(pgdata, &mut taken), taken)).await;
            result
        };
        hub.report_result(TABLES, write(hub, &instance, Probe::Tables, work).await);
        sleep_until(rhythm::next(SECOND)).await;
    }
    Ok(())
}

/// `open` has the folders that have taken a write. A tablespace that never has may be read-only
/// on all servers, where no failover would help.
fn write_to_disks(pgdata: &Path, open: &mut BTreeMap<PathBuf, Option<File>>) -> Result<()> {
    let wal = pgdata.join(directory::WAL);
    let device = |folder: &Path| Result::Ok(files::metadata(folder)?.map(|it| it.dev()));
    let mut devices = BTreeSet::from([device(&wal)?]);
    let links = Layout::of(pgdata, 0)?.links.into_values();
    let folders = Vec::from_iter([pgdata.to_owned()].into_iter().chain(links));
    open.retain(|folder, _| folders.contains(folder));
    for folder in folders {
        let has_worked = folder == pgdata || open.contains_key(&folder);
        if devices.insert(device(&folder)?) {
            match files::probe(&folder, open.entry(folder.clone()).or_default()) {
                Err(_) if !has_worked => drop(open.remove(&folder)),
                result => result?,
            }
        }
    }
    Ok(())
}

/// Each connection starts a process, and can write to the log. So between the logins of the checks,
/// it is enough that the kernel shows the postmaster waiting for connections.
pub(super) async fn postmaster(hub: &Hub) -> Result<()> {
    let Some(instance) = hub.instance().filter(|_| hub.keeper().gate() != Gate::Closed) else {
        return Ok(());
    };
    if !process_tree::is_listening(instance.pid) {
        // It may be taking the login of a check.
        sleep_until(Instant::now() + TICK).await;
    }
    let is_recent = |at: Instant| at.elapsed() < rhythm::ROUND + SECOND;
    if !(instance.connected_at.get().is_some_and(is_recent)
        && process_tree::is_listening(instance.pid))
    {
        instance.connected_at.take();
        let Ok(Ok(has_forked)) = timeout(ANSWER_LIMIT, wire::reacts(&instance.socket)).await else {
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

/// Reports a disk that is mounted while the data are missing. A restore by hand writes to the same
/// disk, and must not be started before it is complete.
pub(super) async fn await_disk(hub: &Hub) {
    hub.wait_until(Keeper::was_pgdata_missing).await;
    let wal = hub.options.pgdata.join(directory::WAL);
    let disk = || wal.ancestors().find_map(|it| Some(files::metadata(it).ok()??.dev()));
    let before = disk();
    hub.wait_until(|keeper| !keeper.was_pgdata_missing() || disk() != before).await;
    hub.observe(Observation::DiskAppeared);
}
