//! All that outlives the crash of a process, and all that the checker looks at.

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
use pgraft_supervisor::rollout::StoredVersions;
use pgraft_supervisor::{Gate, WalHistory};
use rand::rngs::ChaCha8Rng;
use rand::{RngExt as _, SeedableRng as _};

use self::checker::Checker;
use self::disturbance::FAILOVER_AFTER_MS;
pub(crate) use self::files::{Files, Stage};
pub(crate) use self::followers::{Change, last, subscription};
pub(crate) use self::nodes::{Transition, WITNESS};
use crate::injection::{Injection, Lasting, Request};
use crate::limits::Limits;
use crate::network::{Mail, State};
use crate::outcome::{Event, Outcome};
use crate::planted_bug::PlantedBug;

/// From this seed on, each fourth run has two sites. The next has damaged files, and the third
/// has an operator.
pub const FIRST_SEED_WITH_SITES: u64 = 1_000;
/// From this seed on, each eighth run is a busy day.
pub const FIRST_BUSY_SEED: u64 = 1_007;
/// The number of servers at each site.
pub(crate) const SITE_SERVERS: u64 = 3;

/// The speeds of clocks, in thousandths. The lease allows the slowest to be four fifths of the
/// fastest; the rest is for the rounding to milliseconds.
const CLOCK_SPEEDS: [u64; 3] = [900, 1000, 1120];

/// In runs with an operator: the site of each server. The last one is added later.
const LAYOUTS: [&str; 8] = ["---", "----", "----", "eww", "eewww", "eeeww", "ewwww", "eeewwwe"];

/// What a version of the settings does to a server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Version {
    Harmless,
    NeedsStart,
    ShutsOut,
    Unstartable,
}

/// One computer with PostgreSQL.
#[derive(Debug, Default)]
pub(crate) struct Server {
    pub(crate) data: Option<Data>,
    pub(crate) files: Files,
    pub(crate) backup: Option<(Files, Data)>,
    /// What a copy has moved aside.
    pub(crate) aside: Option<(Files, Data)>,
    /// The notes and the files of other eras.
    pub(crate) shelves: BTreeMap<Era, (PersistentState, Option<(Files, Data)>)>,
    /// What is stored outside of the data directory.
    pub(crate) notes: PersistentState,
    /// What outlasts the process, but no power cut.
    pub(crate) reach: Option<FlushWatermark>,
    pub(crate) stored_settings: StoredVersions,
    pub(crate) written_settings: u64,
    /// Whether it has `restore_command` and `copy_command`.
    pub(crate) has_archive: bool,
    /// What reaches it in the next tick.
    pub(crate) request: Option<Request>,
    pub(crate) lasting: Option<Lasting>,
    /// What it lacks to serve all databases.
    pub(crate) defect: Option<u32>,
    /// For the checker: whether its notes do not know of a restore yet, whether it has accepted a
    /// `reinit`, whether it is released or runs alone, and whose configuration it must have.
    pub(crate) is_restored: bool,
    pub(crate) owes_copy: bool,
    pub(crate) has_left: bool,
    pub(crate) expected_files: Option<ServerId>,
    /// Whether PostgreSQL neither commits nor stores WAL, while `pgraft run` goes on.
    pub(crate) postgres_hangs: bool,
    /// Whether its programs were replaced, so that it cannot start a WAL receiver.
    pub(crate) lacks_receiver: bool,
    pub(crate) gate: Gate,
    /// The end of the lease, on its own clock.
    pub(crate) open_until_ms: u64,
    /// With fresh reads: how far it has replayed, and the end of its read lease.
    pub(crate) replayed: Option<Lsn>,
    pub(crate) fresh_until_ms: u64,
    /// The epoch to whose primary the pool sends its clients.
    pub(crate) pool_leads_to: Option<Epoch>,
    /// The limits with which PostgreSQL runs, and those in its control file.
    pub(crate) limits: Limits,
    pub(crate) needs: Limits,
    pub(crate) failover_after_ms: u32,
    clock_speed: u64,
    pub(crate) pace: pace::Pace,
    // The others matter only in runs with an operator.
    pub(crate) site: &'static str,
    /// Whether it has crashed, and whether it is not added yet or gone for good.
    pub(crate) is_down: bool,
    pub(crate) is_off: bool,
    pub(crate) loses_disk: bool,
    /// Whether its last job is a long replay.
    pub(crate) is_slow: bool,
    /// The copy of the machine on its node.
    pub(crate) node: State,
    pub(crate) transition: Option<(Generation, Transition)>,
    /// What it answers.
    pub(crate) status: pgraft_run_types::status::ServerStatus,
    pub(crate) last_pulse: Option<(Position, u64)>,
    /// What it commits next, instead of a client's transaction.
    pub(crate) statement: Option<Change>,
}

#[derive(Debug)]
pub(crate) struct World {
    /// The true time.
    pub(crate) now_ms: u64,
    pub(crate) bug: Option<PlantedBug>,
    /// Whether there are two sites, and whether moves between them begin during the faults.
    pub(crate) has_sites: bool,
    pub(crate) has_moves: bool,
    pub(crate) has_damage: bool,
    pub(crate) is_busy: bool,
    pub(crate) day: day::Day,
    /// Whether jobs and writes fail at random.
    pub(crate) has_faults: bool,
    /// What happens to the job with this place in [`Outcome::jobs`].
    pub(crate) aim: Option<(usize, Injection)>,
    pub(crate) servers: Vec<Server>,
    /// The hosts whose process is suspended. The PostgreSQL of such a server still answers reads.
    pub(crate) frozen: BTreeSet<ServerId>,
    /// The newest state of the machine.
    pub(crate) state: State,
    pub(crate) forks: BTreeMap<(Era, Timeline), Fork>,
    /// Whether the log holds back commands.
    pub(crate) is_log_late: bool,
    /// Clients commit on each primary in one of so many ticks.
    pub(crate) ticks_per_commit: u64,
    /// The versions of the settings, each with the server that tries it.
    pub(crate) versions: BTreeMap<u64, (Version, ServerId)>,
    /// The limits in the configuration of all servers.
    pub(crate) limits: Limits,
    /// By era: what a restore of the cluster has recovered.
    pub(crate) restored: BTreeMap<Era, Data>,
    /// The restores that the operator has accepted, and has not given up.
    pub(crate) accepted: BTreeSet<Era>,
    /// The appointments that have begun eras.
    pub(crate) history: Vec<Appointment>,
    pub(crate) has_operator: bool,
    /// Until then, no client commits.
    pub(crate) rest_ms: u64,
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
            day: day::Day::default(),
            has_faults: !is_busy,
            aim: None,
            servers: Vec::new(),
            frozen: BTreeSet::new(),
            state: State::default(),
            forks: BTreeMap::new(),
            is_log_late: false,
            ticks_per_commit: 0,
            versions: [(0, (Version::Harmless, 0))].into(),
            limits: Limits([1, 1]),
            restored: BTreeMap::new(),
            accepted: BTreeSet::new(),
            history: Vec::new(),
            has_operator: seed >= FIRST_SEED_WITH_SITES && seed % 4 == 2,
            rest_ms: 0,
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
            let replayed = world.one_in(4).then_some(Lsn::INVALID);
            let has_archive = world.one_in(3);
            let defect = (seed % 4 == 3 && !is_busy && world.one_in(2)).then_some(1);
            world.servers.push(Server {
                has_archive,
                defect,
                notes: PersistentState {
                    marker: Marker { identity: id, starts: 0 },
                    ..PersistentState::default()
                },
                replayed,
                clock_speed,
                failover_after_ms,
                ..Server::default()
            });
            world.note(format_args!(
                "server {id} has failover_after {failover_after_ms} ms, and its clock counts \
                 {clock_speed} ms in a second"
            ));
        }
        world.lay_out(layout);
        world
    }

    fn lay_out(&mut self, layout: &str) {
        for (id, letter) in (0..).zip(layout.chars()) {
            let (is_spare, server) = (id + 1 == self.ids().end, self.server_mut(id));
            server.site = match letter {
                'e' => "east",
                'w' => "west",
                _ => "",
            };
            (server.is_off, server.replayed) = (is_spare, None);
            self.nodes.votes.extend((!is_spare).then_some((id, letter != 'w')));
        }
        self.nodes.votes.extend((layout == LAYOUTS[0]).then_some((WITNESS, true)));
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
        if let ([first, _, ..], true) = (&mut wal.0[..], self.server(id).files.has_wrong_history) {
            first.lsn -= 1;
        }
        wal
    }

    pub(crate) fn cluster(&self) -> Option<&Cluster> {
        self.state.cluster.as_deref()
    }

    pub(crate) fn clock_ms(&self, id: ServerId) -> u64 {
        self.now_ms * self.server(id).clock_speed / 1000
    }

    pub(crate) fn has_lease(&self, id: ServerId) -> bool {
        self.server(id).open_until_ms > self.clock_ms(id)
    }

    pub(crate) fn is_fresh(&self, id: ServerId) -> bool {
        self.server(id).fresh_until_ms > self.clock_ms(id)
    }

    pub(crate) fn stop_postgres(&mut self, id: ServerId) {
        self.close_connections(id);
        let server = self.server_mut(id);
        server.pace.has_frozen_receiver = false;
        (server.gate, server.open_until_ms, server.fresh_until_ms) = (Gate::Closed, 0, 0);
        server.replayed = server.replayed.map(|_| Lsn::INVALID);
        server.status = pgraft_run_types::status::ServerStatus::default();
    }

    /// A job begins.
    pub(crate) fn injection_at(&mut self, job: Job) -> Option<Injection> {
        let aimed = self.aim.take_if(|(place, _)| *place == self.outcome.jobs.len());
        self.outcome.jobs.push(job.name());
        let random = (self.has_faults && self.one_in(40)).then(|| self.pick(&Injection::ALL[..6]));
        aimed.map(|(_, injection)| injection).or(random)
    }

    /// Replaces the data directory by a backup, or empties it.
    pub(crate) fn restore(&mut self, id: ServerId, is_empty: bool) {
        self.count(Event::Restore);
        let (is_unnoticed, has_label) = (self.bug == Some(PlantedBug::NeverBlank), self.one_in(2));
        let server = self.server_mut(id);
        let (files, data) = server.backup.clone().filter(|_| !is_empty).unzip();
        // A backup of the present run is older than the last note of the position.
        server.notes.flushed =
            server.notes.flushed.max(server.data.as_ref().map(Data::end).unwrap_or_default());
        server.is_restored |= data != server.data;
        let marker = files.and_then(|it| it.marker);
        server.files = Files { marker, has_label, may_be_copied: true, ..server.files.outside() };
        (server.data, server.expected_files, server.aside) = (data, None, None);
        if is_unnoticed {
            (server.files.marker, server.files.has_label) = (Some(server.notes.marker), false);
            (server.notes.flushed, server.reach) = (Position::default(), None);
        }
    }

    /// The WAL of a server that is about to crash ends early. Its tables keep all changes.
    pub(crate) fn damage_wal(&mut self, id: ServerId) {
        self.count(Event::Damage);
        let (lost, loses_power) = (self.pick(&[1, 2, 5, 40]), self.one_in(2));
        let server = self.server_mut(id);
        let Some(data) = server.data.as_mut().filter(|_| server.gate != Gate::Closed) else {
            return;
        };
        server.files.tables.get_or_insert(data.all());
        server.files.may_be_copied = true;
        data.records.truncate(data.records.len().saturating_sub(lost).max(1));
        // The promise excepts a power cut together with damage to the WAL of its last second.
        server.reach.take_if(|_| loses_power && data.end() < server.notes.flushed);
    }

    /// The primary cannot give this standby its next WAL.
    pub(crate) fn block_stream(&mut self, id: ServerId, is_silent: bool) {
        let files = &mut self.server_mut(id).files;
        (files.lacks_new_wal, files.may_be_copied, files.gets_no_error) = (true, true, is_silent);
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
    pub(crate) fn note(&mut self, line: Arguments<'_>) {
        writeln!(self.outcome.trace, "{:6} ms  {line}", self.now_ms).expect("a string can grow");
    }
}
