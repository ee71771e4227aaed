//! Runs `--on-role-change`, one at a time. Only the end of `pgraft run` waits for it.

use std::rc::Rc;
use std::time::Duration;

use pgraft_run_types::control::Role;
use pgraft_supervisor::Phase;
use tokio::time::timeout;

use crate::postgres::programs::run_tool;
use crate::server::{Server, State};

const LIMIT: Duration = Duration::from_secs(30);

/// The role that must be announced next. A primary that has closed or ended is a standby. So is
/// a server that starts: it may have been killed as the primary, and still have its address.
fn next(server: &Server, state: &State) -> Option<Role> {
    let is_primary = state.phase == Phase::Abandoned || (state.leads() && server.fence.is_open());
    let role = if is_primary { Role::Primary } else { Role::Standby };
    Some(role).filter(|role| Some(*role) != state.announced)
}

pub(crate) async fn announce(server: Rc<Server>) {
    let options = &server.options;
    let Some(line) = &options.on_role_change else { return std::future::pending().await };
    loop {
        let role = server.until(|state| next(&server, state)).await;
        server.change(|state| (state.announced, state.is_announcing) = (Some(role), true));
        let mut command = server.programs.shell(line, &options.pgdata);
        command.env("PGRAFT_ROLE", role.name()).env("PGRAFT_NAME", &options.name);
        match timeout(LIMIT, run_tool("--on-role-change", &mut command)).await {
            Ok(Ok(())) => {}
            Ok(Err(trouble)) => tracing::warn!("{trouble}"),
            Err(_) => tracing::warn!("--on-role-change was killed after {LIMIT:?}"),
        }
        server.change(|state| state.is_announcing = false);
    }
}

/// Lets a primary that ends give up its virtual address, for example.
pub(crate) async fn finish(server: &Server) {
    server.when(|state| !state.is_announcing && state.announced != Some(Role::Primary)).await;
}
