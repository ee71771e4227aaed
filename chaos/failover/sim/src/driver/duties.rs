//! The duties in runs with an operator: the status, the archive, the votes, and take-overs.

use std::rc::Rc;

use pgraft_failover::{Command, Lsn, Timeline, decide};
use pgraft_run_types::delay::DelayStatus;
use pgraft_run_types::status::{EraStatus, MembershipStatus, ServerStatus};
use pgraft_supervisor::Phase;
use pgraft_supervisor::keeper::{Event, KeeperRequest, Observation};
use pgraft_supervisor::take_over::{Reaction, needs_copy, preparation, react};
use pgraft_supervisor::votes::{self, VoteChange};

use super::Driver;
use crate::injection::Request;
use crate::log;
use crate::network::{LOG, Message, State};
use crate::outcome::Property;
use crate::planted_bug::PlantedBug;
use crate::world::{self, Transition, World, last, subscription};

impl Driver {
    /// The node has its copy of the machine without a majority.
    pub(super) fn read_node(&mut self, world: &mut World) {
        let server = world.server_mut(self.id);
        let (node, newest) =
            (server.node.clone(), server.data.as_ref().map(|it| it.end().timeline));
        let Some((new, part)) = server.transition.clone() else {
            return self.on_state(world, node);
        };
        server.files.has_slot &= part == Transition::Closed;
        let former = node.cluster.map(|it| it.sites.generation.clone()).unwrap_or_default();
        let is_copied = server.files.schedule.is_none()
            && needs_copy(&former, newest.unwrap_or(Timeline(0)), &new);
        self.transition = server.transition.clone();
        self.tell(world, Event::Observed(Observation::Joined(self.id)));
        if part == Transition::Joining && is_copied {
            self.tell(world, Event::Requested(KeeperRequest::Reinit));
        }
    }

    pub(super) fn publish(&self, world: &mut World) {
        let (keeper, server) = (&self.keeper, world.server(self.id));
        let open = match keeper.phase() {
            Phase::Primary => keeper.takes_commits(),
            Phase::Abandoned => server.has_left,
            _ => self.is_readable && !keeper.is_stuck(),
        };
        let kept = server.shelves.iter().filter(|(_, it)| it.0.is_usable() && it.1.is_some());
        let held = server.files.schedule.is_some_and(|it| it.1);
        let replayed_us = keeper.replays_late().into();
        let mut status = keeper.status(ServerStatus {
            running: self.postgres.is_some(),
            open,
            delay: keeper.delay_ms().map(|ms| DelayStatus { ms, held, replayed_us }),
            membership: MembershipStatus {
                founds: matches!(server.transition, Some((_, Transition::Founding { .. }))),
                replaced: server.transition.is_some(),
                ..MembershipStatus::default()
            },
            eras: EraStatus {
                kept: kept.map(|it| *it.0).collect(),
                recorded: Some(server.shelves.keys().copied().collect()),
                ..EraStatus::default()
            },
            ..ServerStatus::default()
        });
        if status.delay.is_some() {
            (status.health.blank, status.health.complete) = (false, true);
            status.health.fit = keeper.replays_late() && !status.eras.left_behind;
        }
        let server = world.server_mut(self.id);
        (server.status, server.last_pulse) = (status, keeper.last_pulse().zip(keeper.silence_ms()));
    }

    pub(super) fn do_duties(&mut self, world: &mut World) {
        self.follow_take_overs(world);
        if self
            .keeper
            .awaited_founder()
            .is_some_and(|it| world.reaches(self.id, it) && world.server(it).status.running)
            && world.bug != Some(PlantedBug::FounderNotAsked)
        {
            self.tell(world, Event::Observed(Observation::FounderAnswers));
        }
        let tails = world.tails(self.id).into_iter();
        for command in tails
            .filter_map(|(era, it)| self.keeper.kept_database_command(era, it))
            .chain(self.settle(world))
        {
            world.mail.send(self.id, LOG, Message::Command(command));
        }
        if self.keeper.replays_late() {
            world.server_mut(self.id).files.has_worked = true;
            let schedule = &mut world.server_mut(self.id).files.schedule;
            schedule.take_if(|it| it.0 == 0 && self.keeper.registered_delay_ms().is_none());
            self.load_schedule(world);
        }
        self.tend_archive(world);
        if let Some(primary) =
            self.keeper.followed_primary().filter(|it| world.reaches(self.id, *it))
        {
            let has_slot = world.server(primary).files.has_slot;
            if self.keeper.has_caught_up() && world.has_lease(primary) && world.one_in(5) {
                world.server_mut(self.id).files.has_slot = has_slot;
            }
        } else if self.keeper.takes_commits() && !world.is_deposed(self.id) {
            world.replicate(self.id, self.keeper.commit_lsn());
            if world.has_log(self.id) && world.one_in(5) {
                self.adjust_nodes(world);
            }
        }
    }

    /// Disables the subscription, and waits for the quorum.
    fn settle(&self, world: &mut World) -> Option<Command> {
        let (command, data) = (self.keeper.subscriptions_disabled_command()?, world.data(self.id));
        if subscription(data).is_some() {
            world.server_mut(self.id).statement = Some(world::Change::Unsubscribe);
            return None;
        }
        let is_safe = last(data, world::Change::Unsubscribe, Lsn::MAX)
            .is_none_or(|it| it.end.lsn <= self.keeper.commit_lsn());
        world.server_mut(self.id).files.holds_subscriptions &= !is_safe;
        is_safe.then_some(command)
    }

    /// What `Configure`, `Promote` and `Abandon` do after a discard.
    pub(super) fn stop_followers(&self, world: &mut World) {
        let (bug, files) = (world.bug, &mut world.server_mut(self.id).files);
        files.has_slot &= !self.keeper.drops_slots() || bug == Some(PlantedBug::SlotsSurvive);
        files.holds_subscriptions =
            self.keeper.holds_subscriptions() && bug != Some(PlantedBug::SubscriptionsRun);
    }

    pub(super) fn load_schedule(&mut self, world: &mut World) {
        let ms = world.server(self.id).files.schedule.map(|it| it.0);
        self.tell(world, Event::Observed(Observation::Delayed(ms)));
    }

    fn adjust_nodes(&self, world: &mut World) {
        let Some(cluster) = self.keeper.cluster().filter(|_| world.nodes.leaving.is_none()) else {
            return;
        };
        if let Some(id) = cluster.members.keys().find(|id| world.nodes.removed.contains(id)) {
            log::apply(world, Command::Forget(*id));
        }
        let (id, votes) = match votes::next(cluster, &Vec::from_iter(world.nodes_of(self.id))) {
            Some(VoteChange::Promote(id)) => (id, true),
            Some(VoteChange::Demote(id)) => (id, false),
            None => return,
        };
        let suffices = |world: &World| {
            let voting = world.nodes_of(self.id).filter(|it| it.votes);
            2 * voting.clone().filter(|it| !cluster.is_at_other_site(it.id)).count()
                > voting.count()
        };
        let did_suffice = suffices(world);
        world.note(format_args!("node {id} has a vote: {votes}"));
        world.nodes.votes.insert(id, votes);
        if did_suffice && !suffices(world) && cluster.is_copy(id) {
            world
                .violate(Property::HomeSuffices, &format!("the votes are {:?}", world.nodes.votes));
        }
    }

    fn follow_take_overs(&mut self, world: &mut World) {
        let can_hear =
            world.server(self.id).node.cluster.is_some() && self.keeper.final_phase().is_none();
        for from in world.ids().filter(|_| can_hear) {
            let is_closed =
                matches!(world.server(self.id).transition, Some((_, Transition::Closed)));
            let part = match react(
                self.id,
                world.generation(self.id),
                is_closed,
                world.generation(from),
            ) {
                Some(_) if !world.hears(self.id, from) => continue,
                Some(Reaction::Close) => Transition::Closed,
                Some(Reaction::Join) => Transition::Joining,
                None => continue,
            };
            world.server_mut(self.id).transition = Some((world.generation(from).clone(), part));
        }
        world.gather_left_out(self.id);
        match world.server(self.id).transition.clone() {
            _ if self.replaced_until_ms.is_some() => {}
            now if now != self.transition => self.on_request(world, Request::Replaced),
            Some((new, Transition::Founding { change, former_era }))
                if new.rank() > world.rank() && world.one_in(5) =>
            {
                let State { cluster, plan, .. } = world.server(self.id).node.clone();
                let mut cluster = Rc::unwrap_or_clone(cluster.expect("it was planned"));
                let first = preparation(&cluster, former_era);
                for command in first.into_iter().chain([Command::Site(change)]) {
                    cluster = decide(Some(cluster), command).expect("it was planned");
                }
                world.note(format_args!("server {} founds the cluster of a take-over", self.id));
                world.nodes.votes.iter_mut().for_each(|(id, votes)| *votes = *id == self.id);
                world.state =
                    State { index: world.state.index + 1, cluster: Some(Rc::new(cluster)), plan };
                world.discard_as_announced(new.rank().1);
            }
            _ => {}
        }
    }
}
