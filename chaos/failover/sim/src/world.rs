//! The state that all simulated hosts share: the servers' disks, the failover state machine, the
//! true time, the random numbers, and all that the checks look at. It outlives the crash of a
//! process. The seed chooses the kind of run and the servers.
//!
//! The gate is a server's replication proxy, and a job is one step of a server, such as a rewind or
//! a *copy* (a base backup of the primary). An epoch is one choice of a primary. An era is one
//! database of the cluster; a restore of the whole cluster or a major upgrade begins the next. A
//! standby with *fresh reads* must show every acknowledged commit.

pub(crate) mod archive;
mod checker;
pub(crate) mod connections;
mod day;
mod discards;
pub(crate) mod disturbance;
mod files;
mod followers;
mod nodes;
pub(crate) mod pace;
mod promise;
mod restores;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::{Arguments, Write as _};
use std::ops::{Range, RangeInclusive};

use pgraft_failover::{
    Appointment, Cluster, Epoch, Era, Fork, Generation, Lsn, Position, ServerId, Timeline,
};
use pgraft_model_postgres::Data;
use pgraft_supervisor::directory::Marker;
use pgraft_supervisor::keeper::{FlushWatermark, Job, PersistentState};
use pgraft_supervisor::operator::LastPulse;
use pgraft_supervisor::rollout::StoredVersions;
use pgraft_supervisor::{Gate, WalHistory};
use rand::rngs::ChaCha8Rng;
use rand::{RngExt as _, SeedableRng as _};

use self::checker::Checker;
use self::disturbance::FAILOVER_AFTER_MS;
pub(crate) use self::files::{ClearingStage, Files, ReplayDelay};
pub(crate) use self::followers::{Change, last_change, subscription};
pub(crate) use self::nodes::{TakeOverRole, WITNESS};
use crate::injection::{Injection, LastingFault, Request};
use crate::limits::Limits;
use crate::network::{MachineState, Mail};
use crate::outcome::{Event, Outcome};
use crate::planted_bug::PlantedBug;

/// From this seed on, `seed % 4` selects the kind of run: 0 has two sites, 1 has damaged files, and
/// 2 has a simulated operator.
pub const FIRST_SEED_WITH_SITES: u64 = 1_000;
/// From this seed on, each eighth run is a busy day.
pub const FIRST_BUSY_SEED: u64 = 1_007;
/// The number of servers at each site.
pub(crate) const SITE_SERVERS: u64 = 3;

/// The speeds of clocks, in thousandths. The primary's lease is safe while the slowest clock has at
/// least four fifths of the speed of the fastest. That would allow 1125; the difference is a margin
/// for the rounding to milliseconds.
const CLOCK_SPEEDS: [u64; 3] = [900, 1000, 1120];

/// In runs with an operator: one letter for the site of each server (east, west or none). The last
/// server is a spare, which is off until it is added. Those in the west begin without a Raft vote.
const LAYOUTS: [&str; 8] = ["---", "----", "----", "eww", "eewww", "eeeww", "ewwww", "eeewwwe"];

/// What a version of the settings does to a server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SettingsEffect {
    Harmless,
    NeedsStart,
    /// `pgraft run` can no longer connect to PostgreSQL.
    ShutsOut,
    Unstartable,
}

/// A folder beside the data directory, for the database of another era.
#[derive(Debug)]
pub(crate) struct EraFolder {
    pub(crate) state: PersistentState,
    /// `None` while the database is in the data directory, or if the server had none.
    pub(crate) database: Option<(Files, Data)>,
}

impl EraFolder {
    pub(crate) fn has_usable_database(&self) -> bool {
        self.state.is_usable() && self.database.is_some()
    }
}

/// Whether a standby whose WAL stream is blocked gets an error.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum StreamFault {
    WithError,
    Silent,
}

/// One computer with PostgreSQL.
#[derive(Debug, Default)]
pub(crate) struct Server {
    pub(crate) data: Option<Data>,
    pub(crate) files: Files,
    /// The operator's last backup of this server, to which a fault can set it back.
    pub(crate) backup: Option<(Files, Data)>,
    /// What a copy has moved aside.
    pub(crate) moved_aside: Option<(Files, Data)>,
    pub(crate) era_folders: BTreeMap<Era, EraFolder>,
    /// The state that `pgraft run` stores outside of the data directory.
    pub(crate) persistent: PersistentState,
    /// How far the server has flushed. This record survives the process, but no power cut.
    pub(crate) watermark: Option<FlushWatermark>,
    pub(crate) stored_settings: StoredVersions,
    /// The version of the cluster's settings that is in PostgreSQL's configuration files.
    pub(crate) written_settings: u64,
    /// Whether it has `restore_command` and `copy_command`.
    pub(crate) has_archive: bool,
    /// The crash, signal or operator's command that hits the server in the next tick.
    pub(crate) request: Option<Request>,
    pub(crate) lasting_fault: Option<LastingFault>,
    /// Stands for something that the server lacks to serve all databases, such as a library.
    pub(crate) defect: Option<u32>,
    /// For the checker: whether the data directory was replaced, and the server has not recorded
    /// that.
    pub(crate) is_restored: bool,
    /// For the checker: whether the server has accepted a `reinit`, and not finished it.
    pub(crate) owes_copy: bool,
    /// For the checker: whether the server is released, or runs without the cluster.
    pub(crate) has_left: bool,
    /// For the checker: the server whose configuration the data directory must have.
    pub(crate) expected_files: Option<ServerId>,
    /// Whether PostgreSQL neither commits nor stores WAL, while `pgraft run` goes on.
    pub(crate) postgres_hangs: bool,
    /// Whether its programs were replaced, so that it cannot start a WAL receiver.
    pub(crate) lacks_receiver: bool,
    pub(crate) gate: Gate,
    /// The end of the lease, on its own clock.
    pub(crate) lease_until_ms: u64,
    /// The replay LSN, or `None` if the server does not offer fresh reads.
    pub(crate) replayed: Option<Lsn>,
    pub(crate) read_lease_until_ms: u64,
    /// The epoch to whose primary the pool sends its clients.
    pub(crate) pool_leads_to: Option<Epoch>,
    /// The limits, such as `max_connections`, with which PostgreSQL runs.
    pub(crate) limits: Limits,
    /// The limits in the control file, below which a standby does not run.
    pub(crate) required_limits: Limits,
    pub(crate) failover_after_ms: u32,
    clock_speed: u64,
    pub(crate) pace: pace::Pace,
    // The following fields matter only in runs with an operator.
    pub(crate) site: &'static str,
    /// Whether the server has crashed, and not started again.
    pub(crate) is_down: bool,
    /// Whether the server is not added yet, or gone for good.
    pub(crate) is_off: bool,
    /// Whether the data directory is emptied in the next tick.
    pub(crate) loses_disk: bool,
    /// Whether its last job is a long replay.
    pub(crate) is_slow: bool,
    /// The state of the machine as this server's Raft node knows it.
    pub(crate) node: MachineState,
    /// The server's role while survivors take the cluster over without a lost majority.
    pub(crate) transition: Option<(Generation, TakeOverRole)>,
    /// The status that the operator's commands get.
    pub(crate) status: pgraft_run_types::status::ServerStatus,
    /// The primary's position in its last heartbeat, and the milliseconds since then.
    pub(crate) last_pulse: Option<LastPulse>,
    /// What it commits next, instead of a client's transaction.
    pub(crate) next_change: Option<Change>,
}

#[derive(Debug)]
pub(crate) struct World {
    /// The true time.
    pub(crate) now_ms: u64,
    pub(crate) bug: Option<PlantedBug>,
    /// Whether there are two sites.
    pub(crate) has_sites: bool,
    /// Whether planned moves between the sites begin during the faults.
    pub(crate) has_moves: bool,
    pub(crate) has_damage: bool,
    /// Whether this run is a busy day, on which replay, disks and links take time.
    pub(crate) is_busy: bool,
    pub(crate) day: day::BusyDay,
    /// Whether jobs and writes fail at random.
    pub(crate) has_faults: bool,
    /// What happens to the job with this place in [`Outcome::jobs`].
    pub(crate) aimed_injection: Option<(usize, Injection)>,
    pub(crate) servers: Vec<Server>,
    /// The hosts whose process is suspended. The PostgreSQL of such a server still answers reads.
    pub(crate) frozen: BTreeSet<ServerId>,
    /// The newest state of the machine.
    pub(crate) machine: MachineState,
    pub(crate) forks: BTreeMap<(Era, Timeline), Fork>,
    /// Whether the Raft log holds back commands.
    pub(crate) is_log_late: bool,
    /// Clients commit on each primary in one of so many ticks.
    pub(crate) ticks_per_commit: u64,
    /// The versions of the settings, each with the server that tries it.
    pub(crate) settings_versions: BTreeMap<u64, (SettingsEffect, ServerId)>,
    /// The limits in the configuration of all servers.
    pub(crate) limits: Limits,
    /// By era: what a restore of the cluster has recovered.
    pub(crate) restored: BTreeMap<Era, Data>,
    /// The restores that the operator has accepted, and has not given up.
    pub(crate) accepted_restores: BTreeSet<Era>,
    /// The appointments that have begun eras.
    pub(crate) era_appointments: Vec<Appointment>,
    pub(crate) has_operator: bool,
    /// Until then, no client commits.
    pub(crate) idle_until_ms: u64,
    pub(crate) archive: archive::Archive,
    pub(crate) nodes: nodes::Nodes,
    pub(crate) followers: followers::Followers,
    discards: discards::Discards,
    pub(crate) mail: Mail,
    checker: Checker,
    restores: restores::Restores,
    pub(crate) outcome: Outcome,
    rng: ChaCha8Rng,
}

impl World {
    pub(crate) fn new(seed: u64, bug: Option<PlantedBug>) -> World {
        let has_sites = seed >= FIRST_SEED_WITH_SITES && seed.is_multiple_of(4);
        let is_busy = seed >= FIRST_BUSY_SEED && seed % 8 == FIRST_BUSY_SEED % 8;
        let mut world = World {
            now_ms: 0,
            bug,
            has_sites,
            has_moves: has_sites && !seed.is_multiple_of(3),
            has_damage: seed >= FIRST_SEED_WITH_SITES && seed % 4 == 1,
            is_busy,
            day: day::BusyDay::default(),
            has_faults: !is_busy,
            aimed_injection: None,
            servers: Vec::new(),
            frozen: BTreeSet::new(),
            machine: MachineState::default(),
            forks: BTreeMap::new(),
            is_log_late: false,
            ticks_per_commit: 0,
            settings_versions: [(0, (SettingsEffect::Harmless, 0))].into(),
            limits: Limits([1, 1]),
            restored: BTreeMap::new(),
            accepted_restores: BTreeSet::new(),
            era_appointments: Vec::new(),
            has_operator: seed >= FIRST_SEED_WITH_SITES && seed % 4 == 2,
            idle_until_ms: 0,
            archive: archive::Archive::default(),
            nodes: nodes::Nodes::default(),
            followers: followers::Followers::default(),
            discards: discards::Discards::default(),
            mail: Mail::default(),
            checker: Checker::default(),
            restores: restores::Restores::default(),
            outcome: Outcome::default(),
            rng: ChaCha8Rng::seed_from_u64(seed),
        };
        world.ticks_per_commit = world.pick(&[5, 10, if is_busy { 20 } else { 50 }]);
        let count = if world.has_sites { 2 * SITE_SERVERS } else { world.pick(&[2, 3, 3, 5]) };
        let layout = if world.has_operator { world.pick(&LAYOUTS) } else { "" };
        let count = if world.has_operator { layout.len() as u64 } else { count };
        for id in 0..if world.has_damage { 3 } else { count } {
            let clock_speed = if is_busy { 1_000 } else { world.pick(&CLOCK_SPEEDS) };
            let failover_after_ms =
                if is_busy { FAILOVER_AFTER_MS } else { world.pick(&[1_000, 1_000, 2_000]) };
            // One server in four offers fresh reads. It has replayed nothing yet.
            let replayed = world.one_in(4).then_some(Lsn::INVALID);
            let has_archive = world.one_in(3);
            // Only every fourth seed begins with defects. The 1 merely identifies the defect.
            let defect = (seed % 4 == 3 && !is_busy && world.one_in(2)).then_some(1);
            world.servers.push(Server {
                has_archive,
                defect,
                persistent: PersistentState {
                    marker: Marker { identity: id, starts: 0 },
                    ..PersistentState::default()
                },
                replayed,
                clock_speed,
                failover_after_ms,
                ..Server::default()
            });
            world.trace(format_args!(
                "server {id} has failover_after {failover_after_ms} ms, and its clock counts \
                 {clock_speed} ms in a second"
            ));
        }
        world.lay_out(layout);
        world
    }

    /// Applies one of [`LAYOUTS`], or does nothing for an empty string.
    fn lay_out(&mut self, layout: &str) {
        for (id, letter) in (0..).zip(layout.chars()) {
            let is_spare = id + 1 == self.ids().end;
            let server = self.server_mut(id);
            server.site = match letter {
                'e' => "east",
                'w' => "west",
                _ => "",
            };
            server.is_off = is_spare;
            server.replayed = None;
            if !is_spare {
                let has_vote = letter != 'w';
                self.nodes.votes.insert(id, has_vote);
            }
        }
        // The first layout has two servers and the spare one, so a witness has the third Raft vote.
        if layout == LAYOUTS[0] {
            self.nodes.votes.insert(WITNESS, true);
        }
    }

    pub(crate) fn ids(&self) -> Range<ServerId> {
        0..self.servers.len() as u64
    }

    pub(crate) fn server(&self, id: ServerId) -> &Server {
        &self.servers[usize::try_from(id).expect("few servers")]
    }

    pub(crate) fn server_mut(&mut self, id: ServerId) -> &mut Server {
        &mut self.servers[usize::try_from(id).expect("few servers")]
    }

    /// The data directory of a server whose PostgreSQL runs.
    pub(crate) fn data(&self, id: ServerId) -> &Data {
        self.server(id).data.as_ref().expect("PostgreSQL runs")
    }

    /// The WAL of a running server, as its history file describes it.
    pub(crate) fn wal(&self, id: ServerId) -> WalHistory {
        let mut wal = self.data(id).wal();
        // A wrong history file ends the first of several timelines one record early.
        if self.server(id).files.has_wrong_history
            && let [first, _, ..] = &mut wal.0[..]
        {
            first.lsn -= 1;
        }
        wal
    }

    pub(crate) fn cluster(&self) -> Option<&Cluster> {
        self.machine.cluster.as_deref()
    }

    pub(crate) fn clock_ms(&self, id: ServerId) -> u64 {
        self.now_ms * self.server(id).clock_speed / 1000
    }

    pub(crate) fn has_lease(&self, id: ServerId) -> bool {
        self.server(id).lease_until_ms > self.clock_ms(id)
    }

    pub(crate) fn has_read_lease(&self, id: ServerId) -> bool {
        self.server(id).read_lease_until_ms > self.clock_ms(id)
    }

    pub(crate) fn stop_postgres(&mut self, id: ServerId) {
        self.close_connections(id);
        let server = self.server_mut(id);
        server.pace.has_frozen_receiver = false;
        server.gate = Gate::Closed;
        server.lease_until_ms = 0;
        server.read_lease_until_ms = 0;
        server.replayed = server.replayed.map(|_| Lsn::INVALID);
        server.status = pgraft_run_types::status::ServerStatus::default();
    }

    /// Records that a job begins, and returns the aimed or random fault that hits it.
    pub(crate) fn injection_at(&mut self, job: Job) -> Option<Injection> {
        let aimed = self.aimed_injection.take_if(|(place, _)| *place == self.outcome.jobs.len());
        self.outcome.jobs.push(job.name());
        // Only the first six injections leave the server in its cluster.
        let random = (self.has_faults && self.one_in(40)).then(|| self.pick(&Injection::ALL[..6]));
        aimed.map(|(_, injection)| injection).or(random)
    }

    pub(crate) fn empty_pgdata(&mut self, id: ServerId) {
        self.replace_pgdata(id, true);
    }

    /// Replaces the data directory by a backup, or empties it.
    pub(crate) fn replace_pgdata(&mut self, id: ServerId, is_empty: bool) {
        self.count(Event::Restore);
        let is_unnoticed = self.bug == Some(PlantedBug::NeverBlank);
        let has_backup_label = self.one_in(2);
        let server = self.server_mut(id);
        let (files, data) = if is_empty { (None, None) } else { server.backup.clone().unzip() };
        // A backup made since PostgreSQL's last start has the right marker (the file by which
        // pgraft recognizes its data directory). The server can still notice that its WAL ends
        // before the stored flush position, so that position is brought up to date here.
        server.persistent.flushed =
            server.persistent.flushed.max(server.data.as_ref().map(Data::end).unwrap_or_default());
        server.is_restored |= data != server.data;
        let marker = files.and_then(|it| it.marker);
        server.files = Files {
            marker,
            has_backup_label,
            may_be_copied: true,
            ..server.files.without_pgdata()
        };
        server.data = data;
        server.expected_files = None;
        server.moved_aside = None;
        // The planted bug removes each sign by which the server could notice the replacement.
        if is_unnoticed {
            server.files.marker = Some(server.persistent.marker);
            server.files.has_backup_label = false;
            server.persistent.flushed = Position::default();
            server.watermark = None;
        }
    }

    /// The WAL of a server that is about to crash ends early. Its tables keep all changes.
    pub(crate) fn damage_wal(&mut self, id: ServerId) {
        self.count(Event::Damage);
        let lost = self.pick(&[1, 2, 5, 40]);
        let loses_power = self.one_in(2);
        let server = self.server_mut(id);
        if server.gate == Gate::Closed {
            return;
        }
        let Some(data) = server.data.as_mut() else { return };
        server.files.tables.get_or_insert(data.all());
        server.files.may_be_copied = true;
        data.records.truncate(data.records.len().saturating_sub(lost).max(1));
        // A power cut loses the watermark, and leaves only `persistent.flushed`, which is written
        // with a delay. pgraft cannot notice damage beyond that position then. So the power fails
        // only if the WAL now ends before it.
        if loses_power && data.end() < server.persistent.flushed {
            server.watermark = None;
        }
    }

    /// The primary cannot give this standby its next WAL.
    pub(crate) fn block_stream(&mut self, id: ServerId, fault: StreamFault) {
        let is_silent = fault == StreamFault::Silent;
        let files = &mut self.server_mut(id).files;
        files.lacks_new_wal = true;
        files.may_be_copied = true;
        files.gets_no_error = is_silent;
    }

    pub(crate) fn append(&mut self, id: ServerId, timeline: Timeline, content: u64) {
        self.server_mut(id).data.as_mut().expect("PostgreSQL runs").append(timeline, content);
        self.check_append(id);
        self.note_record(id, content);
    }

    pub(crate) fn draw(&mut self, range: RangeInclusive<u64>) -> u64 {
        self.rng.random_range(range)
    }

    pub(crate) fn one_in(&mut self, count: u64) -> bool {
        self.draw(1..=count) == 1
    }

    pub(crate) fn pick<T: Clone>(&mut self, choices: &[T]) -> T {
        let place = self.draw(0..=choices.len() as u64 - 1);
        choices[usize::try_from(place).expect("a place in the slice")].clone()
    }

    pub(crate) fn count(&mut self, event: Event) {
        *self.outcome.events.entry(event).or_default() += 1;
    }

    /// Adds a line to the trace.
    pub(crate) fn trace(&mut self, line: Arguments<'_>) {
        writeln!(self.outcome.trace, "{:6} ms  {line}", self.now_ms).expect("a string can grow");
    }
}
