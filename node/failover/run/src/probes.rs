//! Finds out whether this server works, and whether it has all that a primary needs.
//! [`Health`](pgraft_supervisor::Health) judges the answers.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::time::Duration;

use pgraft_supervisor::{Gate, Phase, Probe};
use tokio::time::{Instant, timeout};

use crate::layout::Layout;
use crate::postgres::{family, wire};
use crate::readiness::{Readiness, VALID};
use crate::server::Server;
use crate::trouble::{At, Result, Trouble};
use crate::{files, sql};

const ANSWER_LIMIT: Duration = Duration::from_secs(5);
/// The settings of the operator's files that lose against the command line.
const OVERRULED: &str = "SELECT string_agg(name, ', ') FROM pg_settings s JOIN (
        SELECT DISTINCT ON (1) lower(name) AS name, setting FROM pg_file_settings
         ORDER BY 1, seqno DESC) f USING (name)
     WHERE source = 'command line' AND f.setting NOT IN (s.setting, current_setting(name))
       AND name NOT IN ('shared_preload_libraries', 'unix_socket_directories', 'restore_command')";

pub(crate) async fn prove_readiness(server: &Server) -> Result<()> {
    let is_usable = |phase: Phase| phase.is_steady() && server.process().is_some();
    if !is_usable(server.state().phase) {
        return Ok(());
    }
    let (options, major) = (server.options.clone(), server.programs.major);
    let look = move || {
        let layout = Layout::of(&options.pgdata, major);
        (layout.check_complete(), family::is_ready(&options.pgdata), layout)
    };
    let (complete, takes_connections, layout) = files::aside(look).await;
    if let Err(why) = complete {
        server.change_quietly(|state| state.readiness.fail(&why.to_string()));
        return Ok(());
    }
    let query = match server.state().readiness {
        _ if !takes_connections || !is_usable(server.state().phase) => return Ok(()),
        Readiness::Proven(at) if at.elapsed() < VALID => return Ok(()),
        Readiness::Proven(_) => "",
        _ => OVERRULED,
    };
    if sql::run_as(server, "true", "IDENTIFY_SYSTEM").await.is_ok()
        && let Ok(Ok(row)) = timeout(ANSWER_LIMIT, sql::row(server, query)).await
    {
        server.change_quietly(|state| state.readiness = Readiness::Proven(Instant::now()));
        if let Some(names) = row.first().filter(|names| !names.is_empty()) {
            tracing::warn!("pgraft run or postgres_options overrule the files' value of {names}");
        }
        let options = server.options.clone();
        return files::aside(move || layout.store(&options)).await;
    }
    Ok(())
}

/// After a smart shutdown, PostgreSQL answers but admits nobody until the last session has ended.
pub(crate) async fn shutdown(server: &Server) -> Result<()> {
    let (Some(process), pgdata) = (server.process(), server.options.pgdata.clone()) else {
        return Ok(());
    };
    if files::aside(move || family::is_stopping(&pgdata)).await && !process.is_stopping() {
        server.interrupt(Trouble::Passing("another program has shut PostgreSQL down".to_owned()));
    }
    Ok(())
}

pub(crate) async fn disk(server: &Server) -> Result<()> {
    if server.state().leads() {
        let path = server.options.pgdata.join("pg_wal/pgraft.probe");
        let write = move || {
            if !path.exists() {
                files::write(&path, "")?;
            }
            let file = File::options().write(true).open(&path);
            file.and_then(|it| it.write_all_at(b"probe\n", 0).and(it.sync_data())).at(&path)
        };
        files::aside(write).await?;
        server.change_quietly(|state| state.health.answered(Probe::Disk));
    }
    Ok(())
}

pub(crate) async fn postmaster(server: &Server) -> Result<()> {
    let process = server.process().filter(|_| server.state().present.gate != Gate::Closed);
    if let Some(process) = process
        && let Ok(Ok(())) = timeout(ANSWER_LIMIT, wire::reacts(&process.socket)).await
    {
        server.change_quietly(|state| state.health.answered(Probe::Postmaster));
    }
    Ok(())
}
