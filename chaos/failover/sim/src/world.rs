//! All that outlives the crash of a process, and all that the checker looks at.

mod checker;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::{Arguments, Write as _};
use std::ops::{Range, RangeInclusive};

use pgraft_failover::{Cluster, ServerId};
use pgraft_model_postgres::Data;
use pgraft_supervisor::directory::Attempts;
use pgraft_supervisor::pool::{Call, Pool};
use pgraft_supervisor::rollout::Rollout;
use pgraft_supervisor::{Contents, Gate};
use rand::rngs::ChaCha8Rng;
use rand::{RngExt as _, SeedableRng as _};

use self::checker::Checker;
use crate::limits::Limits;
use crate::network::{Mail, State};
use crate::outcome::{Event, Outcome};
use crate::planted_bug::PlantedBug;

/// The speeds of clocks, in thousandths. The lease allows the slowest to be four fifths of the
/// fastest; the rest is for the rounding to milliseconds.
const CLOCK_SPEEDS: [u64; 3] = [900, 1000, 1120];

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
    /// With the run in which it was made.
    pub(crate) backup: Option<(u64, Data)>,
    /// What is stored outside of the data directory.
    pub(crate) contents: Option<Contents>,
    pub(crate) run: u64,
    /// Only its stored part survives a crash.
    pub(crate) rollout: Rollout,
    /// Whether PostgreSQL ends by itself in the next tick, while `pgraft run` goes on.
    pub(crate) postgres_crashes: bool,
    /// Whether PostgreSQL neither commits nor stores WAL, while `pgraft run` goes on.
    pub(crate) postgres_hangs: bool,
    pub(crate) gate: Gate,
    /// The end of the lease, on its own clock.
    pub(crate) open_until_ms: u64,
    /// With fresh reads: how far it has replayed, and the end of its read lease.
    pub(crate) replayed: Option<u64>,
    pub(crate) fresh_until_ms: u64,
    /// The end of its last loan, and the epoch from which it then resigns. A crash loses both.
    pub(crate) lent_until_ms: u64,
    pub(crate) resigns: Option<u64>,
    /// The epoch in which it has stopped in order to be appointed again. A crash loses it.
    pub(crate) returns_in: Option<u64>,
    /// What it has tried since it last caught up. A crash loses it.
    pub(crate) attempts: Attempts,
    /// Whether each rewind fails before its first change, and whether one has changed something.
    pub(crate) lacks_old_wal: bool,
    pub(crate) was_rewound: bool,
    /// What it knows of its pool, and the running command with its end. A crash loses both.
    pub(crate) pool: Pool,
    pub(crate) call: Option<(Call, u64)>,
    /// The epoch to whose primary the pool sends its clients.
    pub(crate) pool_leads_to: Option<u64>,
    /// The limits with which PostgreSQL runs, and those in its control file.
    pub(crate) limits: Limits,
    pub(crate) needs: Limits,
    pub(crate) failover_after_ms: u32,
    clock_speed: u64,
}

#[derive(Debug)]
pub(crate) struct World {
    /// The true time.
    pub(crate) now_ms: u64,
    pub(crate) bug: Option<PlantedBug>,
    pub(crate) servers: Vec<Server>,
    /// The hosts whose process is suspended. The PostgreSQL of such a server still answers reads.
    pub(crate) frozen: BTreeSet<ServerId>,
    /// The newest state of the machine.
    pub(crate) state: State,
    /// Whether the log holds back commands.
    pub(crate) is_log_late: bool,
    /// Clients commit on each primary in one of so many ticks.
    pub(crate) ticks_per_commit: u64,
    /// The versions of the settings, each with the server that tries it.
    pub(crate) versions: BTreeMap<u64, (Version, ServerId)>,
    /// The limits in the configuration of all servers.
    pub(crate) limits: Limits,
    pub(crate) mail: Mail,
    checker: Checker,
    pub(crate) outcome: Outcome,
    rng: ChaCha8Rng,
}

impl World {
    pub(crate) fn new(seed: u64, bug: Option<PlantedBug>) -> World {
        let mut world = World {
            now_ms: 0,
            bug,
            servers: Vec::new(),
            frozen: BTreeSet::new(),
            state: State::default(),
            is_log_late: false,
            ticks_per_commit: 0,
            versions: [(0, (Version::Harmless, 0))].into(),
            limits: Limits([1, 1]),
            mail: Mail::default(),
            checker: Checker::default(),
            outcome: Outcome::default(),
            rng: ChaCha8Rng::seed_from_u64(seed),
        };
        world.ticks_per_commit = world.pick(&[5, 10, 50]);
        for id in 0..world.pick(&[2, 3, 3, 5]) {
            let clock_speed = world.pick(&CLOCK_SPEEDS);
            let failover_after_ms = world.pick(&[1_000, 1_000, 2_000]);
            let replayed = world.one_in(4).then_some(0);
            world.servers.push(Server {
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
        world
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
        let server = self.server_mut(id);
        (server.gate, server.open_until_ms, server.fresh_until_ms) = (Gate::Closed, 0, 0);
        server.replayed = server.replayed.map(|_| 0);
    }

    pub(crate) fn append(&mut self, id: ServerId, timeline: u32, content: u64) {
        self.server_mut(id).data.as_mut().expect("PostgreSQL runs").append(timeline, content);
        self.check_append(id);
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
