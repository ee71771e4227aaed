//! After the faults, the operator does only what the status advises.

use pgraft_failover::{Command, ServerId};
use pgraft_model_postgres::Prefix;
use pgraft_run_types::control::Request;
use pgraft_run_types::eras::Request as Era;
use pgraft_supervisor::operator::{Remedy, advice};

use super::facts::{gather, name};
use super::{Operator, any_server};
use crate::log;
use crate::outcome::Property;
use crate::world::World;

/// The time between two looks at the status.
const LOOK_MS: u64 = 10_000;
/// A slow start takes 80 s.
const RESCUE_MS_MAX: u64 = 400_000;

pub(crate) struct Rescue {
    operator: Operator,
    since_ms: u64,
    /// The last acknowledged commit that a running server had at the first advice with a loss.
    savable: Option<Prefix>,
    last: String,
}

impl Rescue {
    pub(crate) fn begin(operator: Operator, world: &mut World) -> Rescue {
        world.note(format_args!("the faults end"));
        (world.has_faults, world.rest_ms, world.nodes.line_ms, world.followers.outage_ms) =
            (false, 0, 0, 0);
        Rescue { operator, since_ms: world.now_ms, savable: None, last: String::new() }
    }

    /// Returns whether the run goes on.
    pub(crate) fn advance(&mut self, world: &mut World) -> bool {
        self.operator.advance(world);
        let age_ms = world.now_ms - self.since_ms;
        if age_ms <= LOOK_MS || !age_ms.is_multiple_of(LOOK_MS) {
            return true;
        }
        let Some(on) = any_server(world) else { return false };
        let serves =
            |id: &ServerId| world.runs(*id) && (world.has_lease(*id) || world.server(*id).has_left);
        let (primary, waiting) = (world.ids().find(serves), self.operator.commands.first());
        match (
            primary,
            waiting.filter(|_| primary.is_some_and(|id| world.has_log(id) && world.has_lease(id))),
        ) {
            (Some(id), None) => {
                if self.savable.is_some_and(|it| !world.data(id).contains(it)) {
                    world.violate(
                        Property::AdviceWorks,
                        &format!("commits could be saved: {}", self.last),
                    );
                }
                return false;
            }
            (Some(_), Some(it)) if age_ms > RESCUE_MS_MAX => {
                world.violate(Property::GoalHolds, &format!("{:?} never ends", it.request));
            }
            (Some(_), Some(_)) => {}
            (None, _) if age_ms > RESCUE_MS_MAX => world.violate(Property::AdviceWorks, &self.last),
            (None, _) => return self.follow(world, on),
        }
        true
    }

    fn follow(&mut self, world: &mut World, on: ServerId) -> bool {
        let facts = gather(world, on);
        let Some(advice) = advice(&facts) else { return true };
        world.note(format_args!("the status of server {on}: {}", advice.text));
        self.last = advice.text;
        let best =
            facts.servers.iter().max_by_key(|it| (it.timeline, it.position)).map_or(on, |it| it.id);
        let backup =
            world.followers.backups.get(&facts.cluster.eras.current.number).map(|it| it.end().lsn);
        let has_data = facts.servers.iter().any(|it| it.position.is_some());
        if !has_data && (backup.is_none() || !facts.has_leader) {
            return false;
        }
        let (lose_commits, check, of_upgrade) = (true, false, world.one_in(2));
        let requests = match advice.remedy {
            Remedy::Wait => return true,
            Remedy::Resume => {
                log::apply(world, Command::Pause(false));
                return true;
            }
            Remedy::Force if !has_data => vec![
                Request::Era(Era::Restore {
                    to: backup.unwrap_or(1).to_string(),
                    on: None,
                    from: None,
                }),
                Request::Era(Era::Accept { alone: true, check }),
            ],
            Remedy::Force if facts.cluster.is_copy(best) => {
                vec![Request::TakeOver { lose_commits }]
            }
            Remedy::Force => vec![Request::Force { name: name(best), lose_commits }],
            Remedy::TakeOver => vec![Request::TakeOver { lose_commits }],
            Remedy::Abandon => vec![Request::Abandon],
            Remedy::Undo => {
                [Era::Cancel { of_upgrade }, Era::Undo { of_upgrade, lose_commits, check }]
                    .map(Request::Era)
                    .into()
            }
        };
        self.savable = self.savable.or_else(|| world.savable());
        requests
            .into_iter()
            .for_each(|it| self.operator.send(world, if has_data { best } else { on }, it));
        true
    }
}
