//! Simulates the periodic tasks of `pgraft run` in runs with an operator. A server publishes its
//! status, archives WAL, serves logical replication, adjusts the votes of the Raft nodes, and
//! reacts to take-overs. The real keeper (the decisions of one server, without I/O) says what is
//! due.
//!
//! In a take-over, the survivors of a lost majority found a new Raft cluster. A server's
//! *generation* lists the take-overs that it knows of. Until its node is in the new cluster, the
//! server has a `transition`: the new generation, and its own role. It is `Founding` that cluster,
//! `Joining` it, or `Closed`, which means that it is left out and refuses clients.
//!
//! Commits are *discarded* when the operator gives them up, as in a take-over. A primary that still
//! runs with them is *deposed*. An era is one database of the cluster; a restore or a major upgrade
//! begins the next.

use std::rc::Rc;

use pgraft_failover::{Command, Lsn, Timeline, decide};
use pgraft_run_types::delay::DelayStatus;
use pgraft_run_types::status::{EraStatus, MembershipStatus, ServerStatus};
use pgraft_supervisor::Phase;
use pgraft_supervisor::keeper::{Event, KeeperRequest, Observation};
use pgraft_supervisor::operator::LastPulse;
use pgraft_supervisor::take_over::{Reaction, needs_base_backup, preparing_commands, react};
use pgraft_supervisor::votes::{self, VoteChange};

use super::Driver;
use crate::injection::Request;
use crate::log;
use crate::network::{LOG, MachineState, Message};
use crate::outcome::Property;
use crate::planted_bug::PlantedBug;
use crate::world::{self, TakeOverRole, World, last_change, subscription};

impl Driver {
    /// Reads the local node's copy of the failover state machine after a start, which needs no
    /// majority. During a take-over, it prepares the server for its role instead.
    pub(super) fn read_node(&mut self, world: &mut World) {
        let server = world.server_mut(self.id);
        let node = server.node.clone();
        let newest = server.data.as_ref().map(|it| it.end().timeline);
        let Some((new, role)) = server.transition.clone() else {
            return self.on_state(world, node);
        };
        // Only a server that stays out of the new cluster keeps its logical slot.
        server.files.has_logical_slot &= role == TakeOverRole::Closed;
        let former = node.cluster.map(|it| it.sites.generation.clone()).unwrap_or_default();
        // If both clusters may have used the number of this server's newest timeline, it needs a
        // base backup instead of a rewind. A delayed standby keeps its data.
        let needs_reinit = server.files.delay.is_none()
            && needs_base_backup(&former, newest.unwrap_or(Timeline(0)), &new);
        self.transition = server.transition.clone();
        self.handle(world, Event::Observed(Observation::Joined(self.id)));
        if role == TakeOverRole::Joining && needs_reinit {
            self.handle(world, Event::Requested(KeeperRequest::Reinit));
        }
    }

    /// Stores the status that the operator's commands get from this server.
    pub(super) fn publish_status(&self, world: &mut World) {
        let keeper = &self.keeper;
        let server = world.server(self.id);
        let open = match keeper.phase() {
            Phase::Primary => keeper.takes_commits(),
            Phase::Abandoned => server.has_left,
            _ => self.is_readable && !keeper.is_stuck(),
        };
        let kept = server.era_folders.iter().filter(|(_, it)| it.has_usable_database());
        let held = server.files.delay.is_some_and(|delay| delay.is_held);
        // The simulation has no commit times: this is 1 while the delayed standby runs, else 0.
        let replayed_us = keeper.runs_as_delayed_standby().into();
        let mut status = keeper.status(ServerStatus {
            running: self.postgres.is_some(),
            open,
            delay: keeper.delay_ms().map(|ms| DelayStatus { ms, held, replayed_us }),
            membership: MembershipStatus {
                founds: matches!(server.transition, Some((_, TakeOverRole::Founding { .. }))),
                replaced: server.transition.is_some(),
                ..MembershipStatus::default()
            },
            eras: EraStatus {
                kept: kept.map(|(era, _)| *era).collect(),
                recorded: Some(server.era_folders.keys().copied().collect()),
                ..EraStatus::default()
            },
            ..ServerStatus::default()
        });
        if status.delay.is_some() {
            status.health.blank = false;
            status.health.complete = true;
            status.health.fit = keeper.runs_as_delayed_standby() && !status.eras.left_behind;
        }
        let server = world.server_mut(self.id);
        server.status = status;
        server.last_pulse =
            keeper.wal_end_in_last_pulse().zip(keeper.primary_silence_ms()).map(LastPulse::from);
    }

    /// Does one round of the tasks. While this server waits for the first primary of a new era, it
    /// also tells the keeper that PostgreSQL runs there, so that a long replay is not taken for
    /// silence.
    pub(super) fn do_duties(&mut self, world: &mut World) {
        self.follow_take_overs(world);
        if self
            .keeper
            .awaited_era_primary()
            .is_some_and(|it| world.reaches(self.id, it) && world.server(it).status.running)
            && world.bug != Some(PlantedBug::FounderNotAsked)
        {
            self.handle(world, Event::Observed(Observation::EraPrimaryRuns));
        }
        // The server reports where the WAL of its databases of other eras ends.
        let tails = world.wal_tails(self.id).into_iter();
        for command in tails
            .filter_map(|(era, it)| self.keeper.kept_database_command(era, it))
            .chain(self.disable_subscription(world))
        {
            world.mail.send(self.id, LOG, Message::Command(command));
        }
        if self.keeper.runs_as_delayed_standby() {
            world.server_mut(self.id).files.has_worked = true;
            let delay = &mut world.server_mut(self.id).files.delay;
            // A delay of 0 is being turned off. It is removed once the cluster no longer lists it.
            delay.take_if(|delay| delay.ms == 0 && self.keeper.registered_delay_ms().is_none());
            self.load_delay(world);
        }
        self.advance_archiving(world);
        if let Some(primary) =
            self.keeper.followed_primary().filter(|it| world.reaches(self.id, *it))
        {
            // The standby synchronizes the primary's logical slot.
            let has_slot = world.server(primary).files.has_logical_slot;
            if self.keeper.has_caught_up() && world.has_lease(primary) && world.one_in(5) {
                world.server_mut(self.id).files.has_logical_slot = has_slot;
            }
        } else if self.keeper.takes_commits() && !world.is_deposed(self.id) {
            world.replicate_logically(self.id, self.keeper.commit_lsn());
            if world.reaches_log(self.id) && world.one_in(5) {
                self.adjust_nodes(world);
            }
        }
    }

    /// Disables the subscription after commits were discarded, because its publisher would never
    /// send their changes again. Returns the command that reports this, as soon as the quorum has
    /// the change.
    fn disable_subscription(&self, world: &mut World) -> Option<Command> {
        let command = self.keeper.subscriptions_disabled_command()?;
        let data = world.data(self.id);
        if subscription(data).is_some() {
            world.server_mut(self.id).next_change = Some(world::Change::Unsubscribe);
            return None;
        }
        let is_committed = last_change(data, world::Change::Unsubscribe, Lsn::MAX)
            .is_none_or(|it| it.end.lsn <= self.keeper.commit_lsn());
        world.server_mut(self.id).files.holds_subscriptions &= !is_committed;
        is_committed.then_some(command)
    }

    /// If commits were discarded, drops the logical slot, and *holds* the subscription: it cannot
    /// connect until `disable_subscription` has disabled it in the catalog.
    pub(super) fn stop_logical_replication(&self, world: &mut World) {
        let bug = world.bug;
        let files = &mut world.server_mut(self.id).files;
        files.has_logical_slot &=
            !self.keeper.must_drop_logical_slots() || bug == Some(PlantedBug::SlotsSurvive);
        files.holds_subscriptions =
            self.keeper.must_block_subscriptions() && bug != Some(PlantedBug::SubscriptionsRun);
    }

    /// Tells the keeper the replay delay that is stored in the data directory.
    pub(super) fn load_delay(&mut self, world: &mut World) {
        let ms = world.server(self.id).files.delay.map(|delay| delay.ms);
        self.handle(world, Event::Observed(Observation::StoredDelay(ms)));
    }

    /// On the primary: makes the cluster forget a server whose Raft node was removed, and gives or
    /// takes one node's vote in Raft. A change for an asynchronous standby must not cost the
    /// primary's site its majority of these votes.
    fn adjust_nodes(&self, world: &mut World) {
        let Some(cluster) = self.keeper.cluster() else { return };
        if world.nodes.leaving.is_some() {
            return;
        }
        if let Some(id) = cluster.members.keys().find(|id| world.nodes.removed.contains(id)) {
            log::apply(world, Command::Forget(*id));
        }
        let (id, votes) =
            match votes::next_change(cluster, &Vec::from_iter(world.nodes_of(self.id))) {
                Some(VoteChange::Promote(id)) => (id, true),
                Some(VoteChange::Demote(id)) => (id, false),
                None => return,
            };
        let site_has_majority = |world: &World| {
            let voting = world.nodes_of(self.id).filter(|it| it.has_vote);
            2 * voting.clone().filter(|it| !cluster.is_at_other_site(it.id)).count()
                > voting.count()
        };
        let had_majority = site_has_majority(world);
        world.trace(format_args!("node {id} has a vote: {votes}"));
        world.nodes.votes.insert(id, votes);
        if had_majority && !site_has_majority(world) && cluster.is_async_standby(id) {
            world
                .violate(Property::HomeSuffices, &format!("the votes are {:?}", world.nodes.votes));
        }
    }

    /// Learns of take-overs from the other servers, and ends this process if its role changes. On
    /// the founder of a take-over, it creates the new Raft cluster.
    fn follow_take_overs(&mut self, world: &mut World) {
        // A server ignores take-overs before it knows a cluster, and after it has left it.
        let can_hear =
            world.server(self.id).node.cluster.is_some() && self.keeper.final_phase().is_none();
        for from in world.ids().filter(|_| can_hear) {
            let is_closed =
                matches!(world.server(self.id).transition, Some((_, TakeOverRole::Closed)));
            let role = match react(
                self.id,
                world.generation(self.id),
                is_closed,
                world.generation(from),
            ) {
                Some(_) if !world.learns_generation(self.id, from) => continue,
                Some(Reaction::Close) => TakeOverRole::Closed,
                Some(Reaction::Join) => TakeOverRole::Joining,
                None => continue,
            };
            world.server_mut(self.id).transition = Some((world.generation(from).clone(), role));
        }
        // The server also learns which servers were left out, so that it can tell them.
        world.gather_left_out(self.id);
        match world.server(self.id).transition.clone() {
            // The process is already about to end.
            _ if self.replaced_until_ms.is_some() => {}
            // The take-over or the role differs from the one with which this process has started.
            now if now != self.transition => self.on_request(world, Request::Replaced),
            // The founder acts after a random delay, unless a later take-over has won. The rank is
            // the number of take-overs, and then the id (the time) of the last one.
            Some((new, TakeOverRole::Founding { change, former_era }))
                if new.rank() > world.generation_rank() && world.one_in(5) =>
            {
                let MachineState { cluster, settings, .. } = world.server(self.id).node.clone();
                let mut cluster = Rc::unwrap_or_clone(cluster.expect("it was planned"));
                let first = preparing_commands(&cluster, former_era);
                for command in first.into_iter().chain([Command::Site(change)]) {
                    cluster = decide(Some(cluster), command).expect("it was planned");
                }
                world.trace(format_args!("server {} founds the cluster of a take-over", self.id));
                // At first, only the founder has a vote in the new Raft cluster.
                world.nodes.votes.iter_mut().for_each(|(id, votes)| *votes = *id == self.id);
                world.machine = MachineState {
                    index: world.machine.index + 1,
                    cluster: Some(Rc::new(cluster)),
                    settings,
                };
                // The checker stops requiring the commits whose loss the take-over has announced.
                let (_, take_over_id) = new.rank();
                world.discard_as_announced(take_over_id);
            }
            _ => {}
        }
    }
}
