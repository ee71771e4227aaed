//! Runs the operator's command `--on-role-change` when this server becomes the primary or a
//! standby, for example to move a virtual IP address. One call runs at a time. A failover does not
//! wait for it, but the exit of `pgraft run` does.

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

/// The role to announce. Only a server that admits clients as the primary, or runs alone after it
/// has abandoned its cluster, is a primary. A server that starts is announced as a standby: it may
/// have been killed as the primary, and still have the virtual address.
fn role(hub: &Hub, keeper: &Keeper) -> Role {
    let is_alone = keeper.phase() == Phase::Abandoned && hub.instance().is_some();
    let admits_clients_as_primary = keeper.gate_leads() && hub.fence.is_open();
    if is_alone || admits_clients_as_primary { Role::Primary } else { Role::Standby }
}

/// Announces each change. Returns when `pgraft run` is about to exit, and the last role is
/// announced.
pub(crate) async fn announce(hub: &Hub) {
    let options = hub.options;
    let mut announced = None;
    let Some(line) = &options.on_role_change else { return };
    loop {
        let next = |keeper: &Keeper| Some(role(hub, keeper)).filter(|new| Some(*new) != announced);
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
