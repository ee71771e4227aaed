//! Connects the model of the failover to the model checker stateright. It builds the first state,
//! and defines what must always hold and which events a search must reach. Progress is checked as
//! an invariant: a clone of each state must recover when it runs with only the *fair* actions,
//! which happen when nothing fails.
//!
//! - Server 0 is the *founder*, the first primary. An *epoch* is one choice of a primary. A primary
//!   is *open* while it admits clients.
//! - `world.cluster` is the failover state machine, which Raft replicates. Its *rule* names the
//!   *voters* (the primary and its synchronous standbys), and how many `standbys` must confirm a
//!   commit. The primary adapts the rule to the operator's `wanted_voters`.
//! - A server's `gate`, its replication proxy, shows whether it leads or follows.
//! - An *era* is one database of the cluster. An *operation* (a point-in-time restore or a major
//!   upgrade) begins the next, and an *undo* returns to the former one.
//! - The *line* is the network between two sites. A *move* brings the primary to the other site as
//!   planned. In a *take-over*, the operator lets one site replace the other after a disaster.

use pgraft_failover::{Cluster, Epoch, Lsn, OperationStage, QuorumRule};
use pgraft_model_postgres::Record;
use pgraft_supervisor::{Contents, Gate, HealthProblems, RESEND_MS, Task};
use stateright::{Model, Property};

use super::eras::{self, NEW_ERA, are_related};
use super::planted_bug::PlantedBug;
use super::server::{Release, Server};
use super::world::{Action, Budget, FIRST_COMMIT, Knowledge, Scope, Sites, World, sender};

pub(super) const NO_LOSS: &str = "every later primary has each acknowledged commit";
pub(super) const ONE_CONTENT: &str = "no timeline has two contents";
pub(super) const NO_STALE_READ: &str = "a server that admits clients has each acknowledged commit";
/// With at most three servers, what a client could read on a synchronous standby survives each
/// failover, even if the primary had not acknowledged it yet.
pub(super) const NO_VANISHING: &str = "every later primary has what one of three voters has shown";
/// A standby can ask the primary how far it must replay before a read, as with Raft's read index.
/// It then has each commit that was acknowledged before it asked.
pub(super) const COVERED: &str = "a read index has each commit from before its question";
pub(super) const FRESH: &str = "a standby with a read lease has replayed each acknowledged commit";
/// See [`only_current_era_is_open`], and for three or more voters [`no_primary_is_open_alone`].
pub(super) const ONE_ERA: &str =
    "only the present database is open, and of three voters none alone";
pub(super) const TABLES: &str = "no server goes on with changes whose WAL it has lost";
/// To *release* the primary is to end the cluster, and to make it an ordinary PostgreSQL server.
const LAST_PRIMARY: &str = "no server is appointed after a released one";
pub(super) const PROGRESS: &str = "when the faults end, a primary opens and all servers follow it";
/// A *copy* is an asynchronous standby.
pub(super) const CONFIRMED: &str = "a copy has only acknowledged WAL, and is never rewound";
/// "One site votes" means that the primary's site has all voters, and the majority in Raft.
pub(super) const ONE_SITE: &str = "when the faults end, all servers follow, and one site votes";
pub(super) const CUT: &str = "if the line fails for good, one site takes commits";

/// Rounds of all fair actions in which a cluster must recover. Each is half of `RESEND_MS` long.
const ROUNDS_MAX: usize = 60;
/// An upper bound that includes every epoch.
const ALL_EPOCHS: Epoch = Epoch::MAX;
/// How much more often a walk picks a fair action than the rarest fault.
pub(super) const FAIR_WEIGHT: usize = 40;

/// A model, and the events that must happen in it.
pub(super) struct Failover {
    pub(super) scope: Scope,
    pub(super) events: Vec<Event>,
}

#[derive(Clone, Copy, Debug)]
pub(super) enum Event {
    /// An ordinary failover or switchover has happened: another server than the founder is open.
    Takeover,
    Rewind,
    /// The primary of two voters has acknowledged a commit alone.
    Alone,
    /// The rule is what the operator has ordered.
    RuleChanged,
    Founded,
    Released,
    /// A server takes commits in a new era.
    NewEra,
    /// After an undo, another server than the founder takes commits in the first era again.
    Undone,
    /// A server that cannot start has sent its report that it no longer follows the primary.
    LeftBroken,
    /// The first site has all voters again, after a move from the second one.
    MovedBack,
    /// A moment of a move at which a cut would close both sites. The state machine has stored the
    /// rule with only the new site's voters, so the old site cannot continue. The primary has not
    /// seen that yet, and still needs the old site. [`CUT`] exempts this moment.
    Stranded,
    /// After a take-over, the primary of the replaced site is rewound or takes a base backup.
    Rejoined,
}

impl Model for Failover {
    type State = World;
    type Action = Action;

    fn init_states(&self) -> Vec<World> {
        let mut world = World::new(&self.scope);
        if !self.scope.from_empty {
            assert!(recover(&self.scope, &mut world), "the cluster was not founded: {world:?}");
        }
        if self.scope.sites.is_some() {
            world.name_sites(&self.scope);
        }
        if self.scope.begins_forked {
            fork(&self.scope, &mut world);
        }
        for id in self.scope.readers.iter().copied().filter(|id| *id > 0) {
            prepare_reader(&self.scope, &mut world, id);
        }
        self.scope.operation.iter().for_each(|it| world.apply(&self.scope, it.clone()));
        if self.scope.begins_undone {
            undo(&self.scope, &mut world);
        }
        vec![world]
    }

    fn actions(&self, world: &World, actions: &mut Vec<Action>) {
        // A random walk picks evenly from the list, so repeating an action makes it likelier.
        if self.scope.sites.is_some() && self.scope.is_walk {
            world.weighted_fair_actions(&self.scope, actions);
        } else {
            let weight = if self.scope.is_walk { FAIR_WEIGHT } else { 1 };
            (0..weight).for_each(|_| world.fair_actions(actions));
        }
        world.site_actions(&self.scope, actions);
        world.other_actions(&self.scope, actions);
    }

    fn next_state(&self, world: &World, action: Action) -> Option<World> {
        let mut next = world.clone();
        next.act(&self.scope, action);
        (next != *world).then_some(next)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        let mut properties = vec![
            Property::always(NO_LOSS, |_, world| loses_nothing(world)),
            Property::always(ONE_CONTENT, |_, world| timelines_have_one_content(world)),
            Property::always(NO_VANISHING, |_, world| keeps_what_was_shown(world)),
            Property::always(NO_STALE_READ, |_, world| open_servers_have_all_commits(world)),
        ];
        if !self.scope.readers.is_empty() {
            properties.push(Property::always(FRESH, |_, world| {
                lease_holders_have_replayed_all_commits(world)
            }));
            properties.push(Property::always(COVERED, |_, world| {
                read_indexes_cover_earlier_commits(world)
            }));
        }
        // A search ends at its first violation. The other planted bugs must get as far as a lost
        // commit, so they run without this property.
        if self.scope.damages && self.scope.bug.is_none_or(|it| it == PlantedBug::TablesKept) {
            properties.push(Property::always(TABLES, |_, world| tables_match_wal(world)));
        }
        if self.scope.releases {
            properties
                .push(Property::always(LAST_PRIMARY, |_, world| released_primary_is_last(world)));
        }
        if !self.scope.operation.is_empty() {
            properties.push(Property::always(ONE_ERA, |model: &Failover, world: &World| {
                only_current_era_is_open(world)
                    && (model.scope.voters < 3 || no_primary_is_open_alone(world))
            }));
        }
        if self.scope.sites.is_some() {
            properties.extend(site_properties(&self.scope));
        } else if self.scope.checks_progress {
            properties.push(Property::always(PROGRESS, |model: &Failover, world: &World| {
                let mut world = world.clone();
                recover(&model.scope, &mut world) || needs_an_operator(&model.scope, &world)
            }));
        }
        properties.extend(self.events.iter().map(|event| event.property()));
        properties.extend(budget_properties(self.scope.budget));
        properties
    }
}

fn site_properties(scope: &Scope) -> impl Iterator<Item = Property<Failover>> {
    let Sites { moves, takes_over, .. } = scope.sites.unwrap_or_default();
    let always = |is_due: bool, name, holds: fn(&Failover, &World) -> bool| {
        is_due.then(|| Property::always(name, holds))
    };
    let properties = [
        always(!moves && !takes_over, CONFIRMED, |_, it| it.copies_have_only_confirmed_wal()),
        always(scope.checks_progress && !takes_over, CUT, |model, world| {
            // With `Newest`, each server reads the state machine just before the cut.
            world.clone().survives_cut(&model.scope, Knowledge::Newest)
        }),
        always(scope.checks_progress, ONE_SITE, |model, world| {
            let mut world = world.clone();
            recover(&model.scope, &mut world) && world.is_at_one_site()
        }),
    ];
    properties.into_iter().flatten()
}

/// A search must reach a commit and each kind of fault, if its scope allows them. The budget counts
/// how many are left. In a *silence*, `failover_after` passes without a heartbeat. `restores`
/// counts faults of one server's disk, and not point-in-time restores.
fn budget_properties(budget: Budget) -> impl Iterator<Item = Property<Failover>> {
    let Budget { commits, silences, restarts, restores } = budget;
    let used = |count: u8, name, holds: fn(&Failover, &World) -> bool| {
        (count > 0).then(|| Property::sometimes(name, holds))
    };
    let uses = [
        used(commits, "a commit is acknowledged", |_, world| {
            world.acknowledged().iter().any(|record| record.content >= FIRST_COMMIT)
        }),
        used(silences, "a silence", |it, world| world.budget.silences < it.scope.budget.silences),
        used(restarts, "a restart", |it, world| world.budget.restarts < it.scope.budget.restarts),
        used(restores, "a restore", |it, world| world.budget.restores < it.scope.budget.restores),
    ];
    uses.into_iter().flatten()
}

impl Event {
    fn property(self) -> Property<Failover> {
        match self {
            Event::Takeover => Property::sometimes("a standby takes over", |_, world: &World| {
                world.servers[1..].iter().any(is_open)
            }),
            Event::Rewind => Property::sometimes("a server is rewound", |_, world: &World| {
                world.servers.iter().any(|server| matches!(server.task, Some(Task::Rewind(_))))
            }),
            Event::Alone => Property::sometimes("a primary continues alone", |_, world: &World| {
                let is_alone = world.cluster.as_ref().is_some_and(|it| it.rule.standbys == 0);
                let lacks =
                    |server: &Server| !has_acknowledged(world, server.records(), ALL_EPOCHS);
                is_alone && world.servers.iter().any(lacks)
            }),
            Event::RuleChanged => Property::sometimes("the voters change", |model, world| {
                let Failover { scope, .. } = model;
                let World { cluster, orders_done, .. } = world;
                let is_obeyed =
                    cluster.as_ref().is_some_and(|it| it.rule.voters == it.wanted_voters);
                is_obeyed && *orders_done == scope.orders.len()
            }),
            Event::Released => {
                Property::sometimes("the founder is released", |_, world: &World| {
                    matches!(world.servers[0].release, Some(Release { is_complete: true, .. }))
                })
            }
            Event::NewEra => Property::sometimes("a new database opens", |_, world: &World| {
                world.servers.iter().any(|it| is_open(it) && it.era == NEW_ERA)
            }),
            Event::Undone => {
                Property::sometimes("the old database opens again", |_, world: &World| {
                    // A server has a folder of the new era only after it has left that era.
                    world.servers[1..]
                        .iter()
                        .any(|it| is_open(it) && it.era_folders.contains_key(&NEW_ERA))
                })
            }
            Event::LeftBroken => {
                Property::sometimes("a broken server leaves", |_, world: &World| {
                    // `commands` are on their way to the state machine. `broken_ms` is the time for
                    // which a server has been unable to start.
                    let mut senders = world.commands.iter().map(|it| world.server(sender(it)));
                    senders.any(|server| server.broken_ms.is_some_and(|ms| ms > 0))
                })
            }
            Event::MovedBack => Property::sometimes("a move leads back", |_, world: &World| {
                let is_home = world.cluster.iter().all(|it| !world.line.is_far(it.primary));
                world.line.has_begun_move_back && is_home && world.is_at_one_site()
            }),
            Event::Stranded => Property::sometimes(
                "a cut would close both sites",
                |model: &Failover, world: &World| {
                    // The rule is final, but the Raft majority has yet to follow it.
                    let only_voters_moved = |it: &Cluster| {
                        it.rule.voters == it.wanted_voters && !world.is_at_one_site()
                    };
                    // With `Unchanged`, the servers do not read the state machine before the cut.
                    world.cluster.iter().any(only_voters_moved)
                        && !world.clone().survives_cut(&model.scope, Knowledge::Unchanged)
                },
            ),
            Event::Rejoined => {
                Property::sometimes("a replaced server rejoins", |_, world: &World| {
                    // `line.old` is the state of the site that a take-over has replaced.
                    let mut old = world.line.old.iter().flat_map(|it| &it.cluster);
                    old.any(|it| {
                        matches!(
                            world.server(it.primary).task,
                            Some(Task::Rewind(_) | Task::BaseBackup(_))
                        )
                    })
                })
            }
            Event::Founded => Property::sometimes("the founder opens", |_, world: &World| {
                is_open(&world.servers[0])
            }),
        }
    }
}

fn is_open(server: &Server) -> bool {
    server.lease_ms > 0
}

fn open_servers_have_all_commits(world: &World) -> bool {
    let mut open = world.servers.iter().filter(|server| is_open(server));
    open.all(|server| has_acknowledged(world, server.records(), ALL_EPOCHS))
}

fn lease_holders_have_replayed_all_commits(world: &World) -> bool {
    let mut fresh = world.servers.iter().filter(|server| server.read_lease_ms > 0);
    fresh.all(|it| has_acknowledged(world, &it.records()[..it.replayed], ALL_EPOCHS))
}

fn read_indexes_cover_earlier_commits(world: &World) -> bool {
    // `read_index` is the number of acknowledged records when the standby asked.
    let mut readers = world.servers.iter().filter(|server| server.read_index > 0);
    let acknowledged = world.acknowledged();
    readers.all(|it| it.records()[..it.replayed].starts_with(&acknowledged[..it.read_index]))
}

fn tables_match_wal(world: &World) -> bool {
    let mut servers = world.servers.iter();
    // Suppose that the tables reflect records 1 to 5, and damage cuts the WAL back to
    // 4. `lost.tables.end` is then 5. If the server streams the same record 5 again,
    // `lost` is cleared. So if its WAL reaches 5 while `lost` is still set, it has got
    // a different record, and the tables no longer match the WAL.
    servers.all(|it| it.lost.is_none_or(|lost| it.wal().end() < lost.tables.end))
}

fn released_primary_is_last(world: &World) -> bool {
    let Some(Release { epoch, is_complete: true }) = world.servers[0].release else {
        return true;
    };
    world.cluster.as_ref().is_some_and(|cluster| cluster.epoch == epoch)
}

fn only_current_era_is_open(world: &World) -> bool {
    let Some(cluster) = &world.cluster else { return false };
    let mut open = world.servers.iter().filter(|server| is_open(server));
    open.all(|server| server.era == cluster.eras.current.number)
}

fn no_primary_is_open_alone(world: &World) -> bool {
    let commits_need_standby = world.cluster.as_ref().is_some_and(|it| it.rule.standbys > 0);
    commits_need_standby || !world.servers.iter().any(is_open)
}

/// Whether `records` contain all that was acknowledged up to this epoch.
fn has_acknowledged(world: &World, records: &[Record], epoch: Epoch) -> bool {
    world.epochs.range(..=epoch).all(|(_, earlier)| continues(records, &earlier.acknowledged))
}

/// Whether `later` has all of `earlier`. A point-in-time restore drops commits on purpose, so WAL
/// from before it is not compared with WAL from after it.
fn continues(later: &[Record], earlier: &[Record]) -> bool {
    later.starts_with(earlier) || !are_related(later, earlier)
}

/// Whether each primary began with the commits of all earlier epochs, and still has those and its
/// own while it leads.
fn loses_nothing(world: &World) -> bool {
    let mut epochs = world.epochs.iter();
    epochs.all(|(number, epoch)| has_acknowledged(world, &epoch.began_with, *number - 1))
        && world.servers.iter().all(|server| match server.gate {
            Gate::Lead { epoch } => has_acknowledged(world, server.records(), epoch),
            _ => true,
        })
}

/// Whether each primary began with all that standbys have shown their clients in earlier epochs.
fn keeps_what_was_shown(world: &World) -> bool {
    world.epochs.iter().all(|(number, later)| {
        world.epochs.range(..number).all(|(_, it)| continues(&later.began_with, &it.shown))
    })
}

/// Whether any two servers of one database have the same records, as far as both have a timeline.
/// `wal()` lists the end of each timeline, and an LSN is a number of records.
fn timelines_have_one_content(world: &World) -> bool {
    let agree = |a: &Server, b: &Server| {
        a.wal().0.iter().all(|mine| {
            let theirs = b.wal().0.into_iter().find(|theirs| theirs.timeline == mine.timeline);
            let both = theirs.map_or(Lsn::INVALID, |theirs| theirs.lsn.min(mine.lsn));
            (0..both.0).zip(a.records().iter().zip(b.records())).all(|(_, (a, b))| a == b)
        })
    };
    let mut servers = world.servers.iter().enumerate();
    servers.all(|(at, a)| {
        world.servers[..at]
            .iter()
            .all(|b| (a.system(), a.era) != (b.system(), b.era) || agree(a, b))
    })
}

/// Prepares a standby for linearizable reads.
fn prepare_reader(scope: &Scope, world: &mut World, id: u64) {
    world.act(scope, Action::Replay(id));
    // The first request gets a read index, and shows that the standby keeps up.
    world.act(scope, Action::RequestReadLease(id));
    // Only then does it want a read lease.
    world.act(scope, Action::RequestReadLease(id));
    assert_eq!(world.server(id).read_lease_ms == 0, scope.declines_lease, "server {id}");
    assert!(world.server(id).read_index > 0, "server {id} has no read index");
}

/// The start of figure 8 in the paper about Raft. Only server 0 has its last commit. Server 1 is
/// promoted without it, then server 0 again, and no other server has a record of either timeline.
fn fork(scope: &Scope, world: &mut World) {
    world.act(scope, Action::Commit(0));
    let mut actions = Vec::new();
    for (isolated, primary, epoch) in [(0, 1, Epoch(2)), (1, 0, Epoch(3))] {
        world.isolated = Some(isolated);
        let is_promoted = (0..ROUNDS_MAX).any(|_| {
            world.advance_time(scope, RESEND_MS / 2);
            world.fair_actions(&mut actions);
            actions.drain(..).for_each(|action| world.act(scope, action));
            world.server(primary).gate == Gate::Lead { epoch }
        });
        assert!(is_promoted, "server {primary} was not promoted: {world:?}");
    }
    world.isolated = None;
}

/// The restored database takes a commit, and its primary stops for an undo.
fn undo(scope: &Scope, world: &mut World) {
    assert!(recover(scope, world), "the restore has not ended: {world:?}");
    world.act(scope, Action::Commit(1));
    assert!(recover(scope, world), "the commit was not acknowledged: {world:?}");
    world.apply(scope, eras::undo());
    world.act(scope, Action::StopForEra(1));
    // The only pending command is the primary's report of its stop.
    world.apply(scope, world.commands[0].clone());
}

/// Lets everything happen that happens without faults. Returns whether the cluster recovers.
fn recover(scope: &Scope, world: &mut World) -> bool {
    world.isolated = None;
    world.reunite(scope);
    (0..scope.servers)
        .for_each(|id| world.act(scope, Action::SetHealth(id, HealthProblems::default())));
    let mut actions = Vec::new();
    // A standby gets one record in a round.
    let records: usize = world.servers.iter().map(|server| server.records().len()).sum();
    for _ in 0..ROUNDS_MAX + records {
        world.fair_actions(&mut actions);
        actions.drain(..).for_each(|action| world.act(scope, action));
        if is_healthy(world) {
            return true;
        }
        world.advance_time(scope, RESEND_MS / 2);
    }
    false
}

/// Whether the primary has acknowledged all its WAL, all others have it, and no change is pending.
fn is_healthy(world: &World) -> bool {
    let Some(cluster) = &world.cluster else { return false };
    let primary = world.server(cluster.primary);
    let mut voters = cluster.wanted_voters.clone();
    voters.insert(cluster.primary);
    let follows = |server: &Server| {
        server.gate == Gate::Follow { primary: cluster.primary, epoch: cluster.epoch }
            && server.is_readable
            && server.records() == primary.records()
            && server.contents == Some(Contents::Complete)
    };
    is_open(primary)
        && primary.gate == Gate::Lead { epoch: cluster.epoch }
        && world.epochs[&cluster.epoch].acknowledged == primary.records()
        && world.servers.iter().filter(|server| follows(server)).count() == world.servers.len() - 1
        && cluster.rule == QuorumRule::majority(voters)
        && world.commands.is_empty()
        && cluster.sites.moving.is_none()
        && world.next_vote().is_none()
        && world.stage() != Some(OperationStage::StopPrimary)
}

/// After the loss of a disk, an acknowledged commit may exist on no usable server: if the primary
/// needed no standby, or if other voters were being rewound or copied.
fn needs_an_operator(scope: &Scope, world: &World) -> bool {
    let Some(cluster) = &world.cluster else { return false };
    let is_unusable = |id: u64| {
        let server = world.server(id);
        server.contents != Some(Contents::Complete) || server.system() != Some(cluster.system_id)
    };
    let unusable = cluster.rule.voters.iter().filter(|id| is_unusable(**id)).count();
    let has_disk_failed = world.budget.restores < scope.budget.restores;
    // With `damages`, the fault hits only one record, which the cluster must repair by itself.
    let has_lost_disk = has_disk_failed && !scope.damages;
    // A commit is on the primary and on `rule.standbys` others, so it survives that many losses.
    has_lost_disk && unusable > cluster.rule.standbys
}
