//! The clients: three write numbered rows, and one reads the row that was acknowledged last. Each
//! has a connection string with all servers, and keeps its session until an error. In a harsh
//! scenario, one more commits its rows in two phases, and one fetches numbers of a sequence.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use pgraft_servers::{PATIENCE, Sql, network};
use rand::rngs::ChaCha8Rng;
use rand::{RngExt as _, SeedableRng as _};

use crate::journal::{Answered, Journal, Kind};
use crate::login::Login;
use crate::timelines::parse_lsn;

/// The table of the clients. Large values are not compressed.
pub(crate) const TABLE: &str = "CREATE TABLE entries (id bigint PRIMARY KEY, filler text); \
                                ALTER TABLE entries ALTER filler SET STORAGE EXTERNAL; \
                                CREATE SEQUENCE numbers";
/// Commits the prepared transactions of the clients. Their names are the numbers of their rows.
pub(crate) const FINISH_ALL: &str = "SELECT format('COMMIT PREPARED %L', gid) \
    FROM pg_prepared_xacts WHERE gid ~ '^[0-9]+$'";
/// Ten transactions stay prepared. A random one is committed, so some outlive several faults.
const DUE: &str =
    "SELECT gid FROM pg_prepared_xacts WHERE gid ~ '^[0-9]+$' ORDER BY random() OFFSET 10 LIMIT 1";
/// Writes a record of the sequence that no commit waits for.
const SKIP_NUMBERS: &str =
    "BEGIN; SELECT FROM generate_series(1, 33) WHERE nextval('numbers') < 0; ROLLBACK";
/// Lists the rows that have the content that was written.
pub(crate) const INTACT_ROWS: &str = "SELECT id FROM entries \
    WHERE filler = repeat(md5(id::text), greatest(length(filler) / 32, 1))";
/// The timeline, as the first part of a file name, and the position.
const PLACE: &str = "pg_walfile_name(pg_current_wal_insert_lsn()), pg_current_wal_insert_lsn()";
/// What each client does, and how long it waits for an answer. The patient one would get a
/// late acknowledgement from a former primary.
const CLIENTS: [(Job, Duration); 4] = [
    (Job::Write, Duration::from_secs(1)),
    (Job::Write, Duration::from_secs(3)),
    (Job::Write, PATIENCE),
    (Job::Read, Duration::from_secs(5)),
];
const HARSH_CLIENTS: [(Job, Duration); 2] =
    [(Job::TwoPhases, Duration::from_secs(3)), (Job::Numbers, Duration::from_secs(3))];
const RECONNECT_PAUSE_MS: u64 = 50;
/// The longest pause between two operations of a client, usually and when it is slowed down.
const PAUSE_MS: u64 = 30;
const SLOW_PAUSE_MS: u64 = 300;
/// Usually, one of this number of rows is large.
const LARGE_RARELY: u64 = 200;

#[derive(Clone, Copy)]
enum Job {
    Write,
    Read,
    TwoPhases,
    Numbers,
}

struct Shared {
    login: Login,
    journal: Arc<Journal>,
    must_stop: AtomicBool,
    large_every: AtomicU64,
    pause_ms: AtomicU64,
}

/// The running clients. Dropping them waits for their last operations.
pub(crate) struct Clients {
    shared: Arc<Shared>,
    threads: Vec<JoinHandle<()>>,
}

impl Clients {
    pub(crate) fn start(
        login: &Login,
        journal: &Arc<Journal>,
        servers: &[u64],
        seed: u64,
        is_harsh: bool,
    ) -> Self {
        let shared = Arc::new(Shared {
            login: login.clone(),
            journal: Arc::clone(journal),
            must_stop: AtomicBool::new(false),
            large_every: AtomicU64::new(LARGE_RARELY),
            pause_ms: AtomicU64::new(PAUSE_MS),
        });
        let mut rng = ChaCha8Rng::seed_from_u64(seed);
        let all = CLIENTS.into_iter().chain(HARSH_CLIENTS.into_iter().filter(|_| is_harsh));
        let threads = all.enumerate().map(|(place, (job, limit))| {
            let mut servers = servers.to_vec();
            let first = place % servers.len();
            servers.rotate_left(first);
            let (shared, rng) = (Arc::clone(&shared), ChaCha8Rng::from_rng(&mut rng));
            thread::spawn(move || Client { shared, servers, job, limit, rng }.run())
        });
        Clients { threads: threads.collect(), shared }
    }

    pub(crate) fn slow_down(&self) {
        self.shared.pause_ms.store(SLOW_PAUSE_MS, Ordering::Relaxed);
    }

    /// Makes most rows large, or few.
    pub(crate) fn write_large_rows(&self, often: bool) {
        self.shared.large_every.store(if often { 2 } else { LARGE_RARELY }, Ordering::Relaxed);
    }
}

impl Drop for Clients {
    fn drop(&mut self) {
        self.shared.must_stop.store(true, Ordering::Relaxed);
        self.threads.drain(..).for_each(|thread| drop(thread.join()));
    }
}

struct Client {
    shared: Arc<Shared>,
    servers: Vec<u64>,
    job: Job,
    limit: Duration,
    rng: ChaCha8Rng,
}

impl Client {
    fn must_stop(&self) -> bool {
        self.shared.must_stop.load(Ordering::Relaxed)
    }

    fn pause_ms(&self) -> u64 {
        self.shared.pause_ms.load(Ordering::Relaxed)
    }

    fn run(mut self) {
        static SESSIONS: AtomicU64 = AtomicU64::new(1);
        while !self.must_stop() {
            if let Ok(mut session) = self.shared.login.primary_of(&self.servers) {
                let number = SESSIONS.fetch_add(1, Ordering::Relaxed);
                while !self.must_stop() && self.operate(number, &mut session) {
                    let longest_ms = self.pause_ms();
                    thread::sleep(Duration::from_millis(self.rng.random_range(0..longest_ms)));
                }
            }
            thread::sleep(Duration::from_millis(RECONNECT_PAUSE_MS.max(self.pause_ms())));
        }
    }

    /// Returns whether the session can be used again.
    fn operate(&mut self, client: u64, session: &mut Sql) -> bool {
        let journal = Arc::clone(&self.shared.journal);
        let kind = match (self.job, journal.last_commit()) {
            (Job::Write, _) => Kind::Write,
            (Job::Read, Some(last)) => Kind::Read(last.number),
            (Job::Read, None) => return true,
            (Job::Numbers, _) => Kind::Number(0),
            (Job::TwoPhases, _) => {
                let Ok(row) = session.ask_within(DUE, self.limit) else { return false };
                row.parse().map_or(Kind::Prepare, Kind::Finish)
            }
        };
        let server = self.servers.iter().find(|it| network::host(**it) == session.host());
        let begun = journal.begin(client, *server.expect("it is one of the hosts"), kind);
        let script = match kind {
            Kind::Write => self.insert(begun.number),
            Kind::Prepare => {
                format!(
                    "BEGIN; {}; PREPARE TRANSACTION '{}'",
                    self.insert(begun.number),
                    begun.number
                )
            }
            Kind::Finish(row) => format!("SELECT {PLACE}, true; COMMIT PREPARED '{row}'"),
            Kind::Number(_) => {
                let skip = if self.rng.random_ratio(1, 20) { SKIP_NUMBERS } else { "" };
                format!("{skip}; SELECT {PLACE}, true, nextval('numbers')")
            }
            Kind::Read(row) => {
                format!("SELECT {PLACE}, EXISTS (SELECT FROM entries WHERE id = {row})")
            }
        };
        let result = session.ask_within(&script, self.limit).map_err(String::from);
        let result = result.and_then(|row| completed(begun, &row).ok_or(row));
        result.map(|it| journal.end(it)).map_err(|why| journal.give_up(begun.number, why)).is_ok()
    }

    fn insert(&mut self, id: u64) -> String {
        let (mut repeats, mut more) = (self.rng.random_range(1..20), String::new());
        if self.rng.random_range(0..self.shared.large_every.load(Ordering::Relaxed)) == 0 {
            // A large value is stored in small parts. A message is one record, across segments.
            let bytes = self.rng.random_range(100_000..1_200_000);
            more = format!(", pg_logical_emit_message(true, 'chaos', repeat('x', {bytes}))");
            repeats = 2_000;
        }
        let values = format!("{id}, repeat(md5('{id}'), {repeats})");
        format!("INSERT INTO entries VALUES ({values}) RETURNING {PLACE}, true{more}")
    }
}

fn completed(begun: Answered, row: &str) -> Option<Answered> {
    let mut columns = row.split('|');
    let timeline = u32::from_str_radix(columns.next()?.get(..8)?, 16).ok()?;
    let lsn = parse_lsn(columns.next()?)?;
    let found = columns.next()? == "t";
    let kind = match begun.kind {
        Kind::Number(_) => Kind::Number(columns.next()?.parse().ok()?),
        other => other,
    };
    Some(Answered { kind, timeline, lsn, found, ..begun })
}
