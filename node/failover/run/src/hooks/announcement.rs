//! Runs `--on-role-change`, one at a time. Only the end of `pgraft run` waits for it.

use std::time::Duration;

use pgraft_run_types::status::Role;
use pgraft_supervisor::Phase;
use pgraft_supervisor::keeper::Keeper;
use tokio::time::timeout;

use crate::error::retryable;
use crate::hub::Hub;
use crate::postgres::children::run_tool;
use crate::scope;

const LIMIT: Duration = Duration::from_secs(30);
const WORK: &str = "the announcement of the role";

/// A primary that has closed or ended is a standby. So is a server that starts: it may have been
/// killed as the primary, and still have its address.
fn role(hub: &Hub, keeper: &Keeper) -> Role {
    let is_alone = keeper.phase() == Phase::Abandoned && hub.instance().is_some();
    if is_alone || (keeper.gate_leads() && hub.fence.is_open()) {
        Role::Primary
    } else {
        Role::Standby
    }
}

/// Returns at the end of the program, when a primary has given up its virtual address, for example.
pub(crate) async fn announce(hub: &Hub) {
    let (options, mut announced) = (hub.options, None);
    let Some(line) = &options.on_role_change else { return };
    loop {
        let next = |it: &Keeper| Some(role(hub, it)).filter(|it| Some(*it) != announced);
        let role = tokio::select! {
            biased;
            new = hub.wait_for(next) => new,
            _ = hub.wait_for(Keeper::exit_result) => return,
        };
        announced = Some(role);
        let mut command = hub.programs.shell(line, &options.pgdata);
        command.env("PGRAFT_ROLE", role.name()).env("PGRAFT_NAME", &options.name);
        let result = timeout(LIMIT, scope::named(WORK, run_tool("--on-role-change", &mut command)));
        let killed = |_| retryable(format!("--on-role-change was killed after {LIMIT:?}"));
        hub.report_result(WORK, result.await.unwrap_or_else(killed));
    }
}
