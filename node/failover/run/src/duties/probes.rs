//! Finds out whether this server works, and whether it has all that a primary needs.
//! [`Health`](pgraft_supervisor::Health) judges the answers.

use std::os::unix::fs::MetadataExt;
use std::time::Duration;

use pgraft_supervisor::keeper::{Fact, JobId, Keeper, News};
use pgraft_supervisor::{Gate, Probe};
use tokio::time::{Instant, timeout};

use super::Duties;
use crate::layout::Layout;
use crate::postgres::{family, wire};
use crate::scope::{aside, in_time};
use crate::trouble::Result;
use crate::{directory, files, sql};

const ANSWER_LIMIT: Duration = Duration::from_secs(5);
/// How long a proof of readiness is valid, unless the server is reloaded.
const VALID: Duration = Duration::from_secs(15);
/// The settings of the operator's files that lose against the command line.
const OVERRULED: &str = "SELECT string_agg(name, ', ') FROM pg_settings s JOIN (
        SELECT DISTINCT ON (1) lower(name) AS name, setting FROM pg_file_settings
         ORDER BY 1, seqno DESC) f USING (name)
     WHERE source = 'command line' AND f.setting NOT IN (s.setting, current_setting(name))
       AND name NOT IN ('shared_preload_libraries', 'unix_socket_directories', 'restore_command')";

/// `proven` has the start and the reload of the last success, and its time.
pub(super) async fn prove_readiness(
    server: &Duties,
    proven: &mut Option<((JobId, u64), Instant)>,
) -> Result<()> {
    let (instance, options, major) =
        (server.running()?, &server.surroundings().options, server.programs.major());
    let look = move || {
        let layout = Layout::of(&options.pgdata, major);
        (layout.check_complete(), family::is_ready(&options.pgdata), layout)
    };
    let (complete, takes_connections, layout) = aside(look).await;
    if let Err(why) = complete {
        server.see(&instance, Fact::Obstacle(Some(why.to_string())));
        return Ok(());
    }
    let generation = instance.generation();
    let is_new =
        match proven.filter(|it| it.0 == generation && server.keeper().obstacle().is_none()) {
            _ if !takes_connections || !server.keeper().phase().is_steady() => return Ok(()),
            Some((_, at)) if at.elapsed() < VALID => return Ok(()),
            earlier => earlier.is_none(),
        };
    let answer = async {
        sql::run_as(server, "true", "IDENTIFY_SYSTEM").await?;
        sql::row(server, OVERRULED).await
    };
    let row = match in_time(ANSWER_LIMIT * 2, answer).await {
        Err(_) if server.keeper().obstacle().is_some() => return Ok(()),
        row => row?,
    };
    server.see(&instance, Fact::Obstacle(None));
    *proven = Some((generation, Instant::now()));
    if let Some(names) = row.first().filter(|names| is_new && !names.is_empty()) {
        tracing::warn!("pgraft run or postgres_options overrule the files' value of {names}");
    }
    aside(move || layout.store(options)).await
}

pub(super) async fn await_end(server: &Duties) -> Result<()> {
    let instance = server.running()?;
    server.see(&instance, Fact::Ended(instance.complaint().await));
    Ok(())
}

/// After a smart shutdown, PostgreSQL answers but admits nobody until the last session has ended.
pub(super) async fn shutdown(server: &Duties) -> Result<()> {
    let (instance, pgdata) = (server.running()?, &server.surroundings().options.pgdata);
    if aside(|| family::is_stopping(pgdata)).await {
        server.see(&instance, Fact::Ended("another program has shut PostgreSQL down".to_owned()));
    }
    Ok(())
}

pub(super) async fn disk(server: &Duties) -> Result<()> {
    if let Some(instance) = server.instance().filter(|_| server.keeper().leads()) {
        let path = server.options.pgdata.join("pg_wal/pgraft.probe");
        aside(move || files::overwrite(&path, b"probe\n")).await?;
        server.see(&instance, Fact::Answered(Probe::Disk));
    }
    Ok(())
}

pub(super) async fn postmaster(server: &Duties) -> Result<()> {
    if let Some(instance) = server.instance().filter(|_| server.keeper().gate() != Gate::Closed)
        && let Ok(Ok(())) = timeout(ANSWER_LIMIT, wire::reacts(&instance.socket)).await
    {
        server.see(&instance, Fact::Answered(Probe::Postmaster));
    }
    Ok(())
}

/// Reports a disk that is mounted while the data are missing. A restore by hand writes to the same
/// disk, and must not be started before it is complete.
pub(super) async fn await_disk(server: &Duties) {
    server.when(Keeper::is_missing).await;
    let wal = server.options.pgdata.join(directory::WAL);
    let disk = || wal.ancestors().find_map(|it| Some(std::fs::metadata(it).ok()?.dev()));
    let before = disk();
    server.when(|keeper| !keeper.is_missing() || disk() != before).await;
    server.learn(News::DiskAppeared);
}
