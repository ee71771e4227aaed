//! Runs `pg_rewind`, and finds out whether a failure has changed the data directory.

use std::process::Stdio;
use std::time::Duration;

use pgraft_failover::ServerId;
use pgraft_supervisor::Phase;
use pgraft_supervisor::directory::Rewind;

use super::refill::{copy, offer_wal, save_own_files, size_of, take_over};
use super::stop;
use crate::gate::protocol::{Purpose, dial, in_time};
use crate::layout::Layout;
use crate::notes::Condition;
use crate::postgres::process::Stop;
use crate::postgres::programs::run_reading;
use crate::server::Server;
use crate::trouble::{Result, passing};
use crate::{directory, gate};

const FLUSH_LIMIT: Duration = Duration::from_secs(1);

/// What `pg_rewind --progress` has printed. In versions 14 to 18, it announces the amount before
/// its first change.
#[derive(Default)]
struct Said {
    is_connected: bool,
    has_begun: bool,
    has_failed: bool,
}

impl Said {
    fn read(&mut self, line: &str) {
        let has = |start| line.strip_prefix("pg_rewind: ").is_some_and(|it| it.starts_with(start));
        self.is_connected |= has("connected to server");
        self.has_begun |= has("need to copy") || line.ends_with("copied");
        self.has_failed |= has("error:") || has("fatal:");
    }

    fn failure(&self) -> Rewind {
        match self {
            Said { has_begun: true, .. } | Said { has_failed: false, .. } => Rewind::Broken,
            Said { is_connected: true, .. } => Rewind::Unchanged,
            Said { .. } => Rewind::Unconnected,
        }
    }
}

pub(super) async fn rewind(server: &Server, from: ServerId) -> Result<()> {
    if !server.state().attempts.may_rewind() {
        return copy(server, from).await;
    }
    let (name, pgdata) = (server.state().name_of(from), &server.options.pgdata);
    tracing::info!("rewinding, because this server has WAL that {name} does not have");
    offer_wal(server, from).await;
    stop(server, Stop::Patient).await;
    server.enter(Phase::Rewinding);
    directory::wait_until_unused(pgdata).await?;
    size_of(server, from).await?;
    Layout::of(pgdata, server.programs.major).remove_lost_and_found();
    save_own_files(server).await?;
    let mut command = server.programs.tool("pg_rewind");
    command.args(["--no-ensure-shutdown", "--progress", "--source-server"]);
    command.arg(gate::connection_string(server, gate::TOOL_PORT));
    command.arg("--target-pgdata").arg(pgdata).stderr(Stdio::piped());
    server.change_notes(|notes| notes.condition = Condition::Ruined)?;
    let mut said = Said::default();
    let result = run_reading("pg_rewind", &mut command, |line| said.read(line)).await;
    let outcome = if result.is_ok() { Rewind::Done } else { said.failure() };
    match (result, server.change(|state| state.attempts.after_rewind(outcome))) {
        (Ok(()), _) => take_over(server).await?,
        (Err(why), false) => return passing(format!("{why}; the data directory will be copied")),
        (Err(why), true) => {
            server.change_notes(|notes| notes.condition = Condition::Usable)?;
            return passing(format!("{why}; nothing was changed"));
        }
    }
    // The server is consistent only with WAL that an idle primary does not flush for seconds.
    let _tried = in_time(FLUSH_LIMIT, dial(server, from, Purpose::Flush)).await;
    Ok(())
}
