//! The last part of a run with an operator. The faults have ended, and the operator does only what
//! `pgraft failover status` advises. This must lead to a primary in time, with all acknowledged
//! commits that could still be saved.
//!
//! In a *take-over*, the survivors of a lost majority found a new Raft cluster. A server that they
//! leave out is *closed*. With `abandon`, one server leaves its cluster and serves alone. An *era*
//! is one database of the cluster; a restore or a major upgrade begins the next, and the servers
//! keep the former one in an era folder.

use pgraft_failover::{Command, OperationStage, ServerId};
use pgraft_model_postgres::Prefix;
use pgraft_run_types::control::Request;
use pgraft_run_types::eras::EraRequest;
use pgraft_supervisor::operator::{Remedy, advice, advice_for_nodes, server_id};

use super::facts::gather;
use super::{Operator, any_server};
use crate::log;
use crate::outcome::Property;
use crate::world::{EraFolder, TakeOverRole, World};

/// The time between two looks at the status.
/// The first look is skipped.
const LOOK_MS: u64 = 10_000;
/// After this time, the run ends without a violation if no database is left to rescue.
const HOPELESS_AFTER_MS: u64 = 6 * LOOK_MS;
/// The time limit of the rescue. It allows for several slow starts of 80 s.
const RESCUE_MS_MAX: u64 = 400_000;

pub(crate) struct Rescue {
    operator: Operator,
    since_ms: u64,
    /// The last acknowledged commit that a running server had when the operator began to try the
    /// advised commands. The primary at the end must have it.
    savable: Option<Prefix>,
    last_advice: String,
}

impl Rescue {
    pub(crate) fn begin(operator: Operator, world: &mut World) -> Rescue {
        world.trace(format_args!("the faults end"));
        world.has_faults = false;
        world.idle_until_ms = 0;
        world.nodes.line_cut_until_ms = 0;
        world.followers.outage_until_ms = 0;
        Rescue { operator, since_ms: world.now_ms, savable: None, last_advice: String::new() }
    }

    /// Returns whether the run goes on.
    pub(crate) fn advance(&mut self, world: &mut World) -> bool {
        self.operator.advance(world);
        let age_ms = world.now_ms - self.since_ms;
        if age_ms <= LOOK_MS || !age_ms.is_multiple_of(LOOK_MS) {
            return true;
        }
        let Some(on) = any_server(world) else { return false };
        if age_ms >= HOPELESS_AFTER_MS && !has_database(world) {
            return false;
        }
        // The primary must also reach a Raft majority, which the key-value store needs.
        let works = |id| world.has_lease(id) && world.reaches_log(id);
        // A server that `has_left` serves without the cluster, as after `abandon`.
        let serves = |id: &ServerId| world.runs(*id) && (works(*id) || world.server(*id).has_left);
        let primary = world.ids().find(serves);
        // The operator's unfinished commands must end, too, unless the primary has left the
        // cluster.
        let waiting =
            if primary.is_some_and(works) { self.operator.commands.first() } else { None };
        match (primary, waiting) {
            (Some(id), None) => {
                if self.savable.is_some_and(|it| !world.data(id).contains(it)) {
                    world.violate(
                        Property::AdviceWorks,
                        &format!("commits could be saved: {}", self.last_advice),
                    );
                }
                return false;
            }
            (Some(_), Some(it)) if age_ms > RESCUE_MS_MAX => {
                world.violate(Property::GoalHolds, &format!("{:?} never ends", it.request));
            }
            (Some(id), Some(_)) => {
                // A command may wait for a restore or an upgrade whose server is gone. The operator
                // cancels that operation, unless the primary has been told to stop.
                let running = world.cluster().and_then(|it| it.eras.operation.clone());
                if running.is_some_and(|it| {
                    !world.runs(it.server) && it.stage < OperationStage::StopPrimary
                }) {
                    self.operator.send(
                        world,
                        id,
                        Request::Era(EraRequest::Cancel { of_upgrade: false }),
                    );
                }
            }
            (None, _) if age_ms > RESCUE_MS_MAX => {
                world.violate(Property::AdviceWorks, &self.last_advice)
            }
            (None, _) => self.follow_advice(world, on),
        }
        true
    }

    /// Reads the status on the server `on`, and runs the first advised command that is not refused.
    fn follow_advice(&mut self, world: &mut World, on: ServerId) {
        let facts = gather(world, on);
        let advice = advice(&facts).or_else(|| advice_for_nodes(&facts));
        let Some(advice) = advice else { return };
        let awaits_confirmation = self.operator.commands.iter().any(|it| it.is_asking());
        if awaits_confirmation {
            return;
        }
        world.trace(format_args!("the status of server {on}: {}", advice.text));
        self.last_advice = advice.text;
        // A closed server does not know the servers that were added after the take-over. So the
        // operator ignores its advice while a server that is not closed has a consistent database.
        let is_closed = |id| matches!(world.server(id).transition, Some((_, TakeOverRole::Closed)));
        let is_new =
            |id| world.runs(id) && world.server(id).status.health.consistent && !is_closed(id);
        if is_closed(on) && world.ids().any(is_new) {
            return;
        }
        let id = |name: &str| server_id(&facts.cluster, name).expect("the advice names members");
        // The advice can offer both a restore from the archive and `abandon` on a closed server,
        // and leave it to the operator to find out which loses less. `closed_end` is then the end
        // of that server's WAL, and the restore is skipped if the archive ends before it.
        let closed = advice.remedies.iter().find(|it| it.request == Request::Abandon);
        let must_compare = self.last_advice.contains("if the archive ends before");
        let closed_end = match closed {
            Some(remedy) if must_compare => world.server(remedy.on).status.wal.flush_lsn,
            _ => None,
        };
        for Remedy { on, mut request } in advice.remedies {
            self.savable = self.savable.or_else(|| world.savable());
            match &mut request {
                Request::Resume => return log::apply(world, Command::Pause(false)),
                // The advised role is that of an asynchronous standby.
                Request::Role { name, .. } => {
                    return log::apply(world, Command::MakeCopy(id(name)));
                }
                Request::Era(EraRequest::Restore { to, on: Some(name), .. }) => {
                    let backup = world.backup_for(id(name), facts.cluster.eras.current.number);
                    let Some(backup) = backup else { continue };
                    if closed_end.is_some_and(|end| backup.end().lsn < end) {
                        continue;
                    }
                    *to = backup.end().lsn.0.to_string();
                }
                // A delayed standby refuses `abandon` until the operator has stopped its replay.
                Request::Abandon => {
                    if let Some(delay) = &mut world.server_mut(on).files.delay {
                        delay.is_held = true;
                    }
                }
                _ => {}
            }
            if self.operator.send(world, on, request) {
                return;
            }
        }
    }
}

/// Whether a command could give the cluster a primary. That needs a member whose PostgreSQL runs,
/// or that can take over with the former era's database (`kept`). With a Raft majority, it also
/// suffices that a member can return to that database, or restore a backup.
fn has_database(world: &World) -> bool {
    let Some(cluster) = world.cluster() else { return false };
    let eras = &cluster.eras;
    let former = cluster.eras.former.as_ref().map(|it| it.era.number);
    cluster.members.keys().filter(|id| world.runs(**id)).any(|id| {
        let server = world.server(*id);
        let kept = former
            .and_then(|it| server.era_folders.get(&it))
            .is_some_and(EraFolder::has_usable_database);
        let has_backup = world.followers.backups.contains_key(&eras.current.number);
        let is_closed = matches!(server.transition, Some((_, TakeOverRole::Closed)));
        let can_take_over = kept && !is_closed && !cluster.sites.delays.contains_key(id);
        server.status.running || can_take_over || (world.reaches_log(*id) && (kept || has_backup))
    })
}
