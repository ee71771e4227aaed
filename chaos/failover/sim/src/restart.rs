//! Simulates the rolling restart of `pgraft failover restart`, after a change of two limits like
//! `max_connections`. A standby needs at least its primary's limits, so the order matters. The real
//! [`RestartRound`] chooses each restart and switchover.

use std::collections::BTreeSet;

use pgraft_failover::{Command, ServerId, SettingsCommand};
use pgraft_supervisor::Gate;
use pgraft_supervisor::restart::{RestartAction, RestartRound, RestartStatus};

use crate::log;
use crate::planted_bug::PlantedBug;
use crate::world::World;

/// What the servers report.
pub(crate) fn restart_statuses(world: &World) -> Vec<RestartStatus> {
    let Some(cluster) = world.cluster() else { return Vec::new() };
    let (primary, epoch) = (cluster.primary, cluster.epoch);
    let status = |id: ServerId| {
        let server = world.server(id);
        let is_primary = id == primary;
        // `world.limits` are configured, and `server.limits` are in effect. A standby starts with
        // at least the `required_limits` of its control file, which come from the primary.
        let next_limits =
            if is_primary { world.limits } else { world.limits.at_least(server.required_limits) };
        let follows = server.gate == Gate::Follow { primary, epoch }
            && server.required_limits == world.server(primary).limits;
        RestartStatus {
            id,
            is_primary,
            is_voter: cluster.rule.voters.contains(&id),
            is_async_standby: cluster.is_async_standby(id),
            is_remote: cluster.is_remote_standby(id),
            has_drifted: false,
            works: world.is_usable(id) && if is_primary { world.has_lease(id) } else { follows },
            has_pending_restart: next_limits != server.limits,
            lowers_limit: !next_limits.covers(server.limits)
                && world.bug != Some(PlantedBug::AlwaysSwitch),
        }
    };
    world.ids().map(status).collect()
}

/// One run of the command.
pub(crate) struct Restart {
    round: RestartRound,
}

impl Restart {
    pub(crate) fn begin(world: &mut World) -> Restart {
        let limits = world.limits;
        let only_pending = world.one_in(2);
        world.trace(format_args!("a rolling restart begins, for {limits:?}"));
        // The forced servers restart even if none of their settings waits for it.
        let forced = if only_pending { BTreeSet::new() } else { world.ids().collect() };
        Restart { round: RestartRound::new(forced) }
    }

    /// Takes the next step if all servers work. At the end, returns whether nothing is pending.
    pub(crate) fn advance(&mut self, world: &mut World) -> Option<bool> {
        let cluster = world.cluster()?;
        let settings = &world.machine.settings;
        let servers = restart_statuses(world);
        // A `successor` means a running switchover, and a `task` a restart or a trial of settings.
        if cluster.successor.is_some()
            || settings.task.is_some()
            || servers.iter().any(|it| !it.works)
        {
            return None;
        }
        let command = match self.round.next(&servers) {
            None => return Some(true),
            Some((_, RestartAction::GiveUp)) => return Some(false),
            Some((server, RestartAction::Restart)) => {
                Command::Order(SettingsCommand::Restart { after: settings.task_number, server })
            }
            Some((server, RestartAction::Switchover)) => {
                let to = cluster.rule.voters.iter().copied().find(|id| *id != server);
                Command::Switch { epoch: cluster.epoch, to }
            }
        };
        log::apply(world, command);
        None
    }
}
