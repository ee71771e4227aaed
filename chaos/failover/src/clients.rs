//! The client threads that load the cluster during a scenario, and record their answers in the
//! journal for the checkers.
//!
//! Most run the transactions of `pgraft-chaos sql`, which append to lists and read them. One
//! inserts rows without `BEGIN`, some of them large. Each keeps its session until an error ends it.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use pgraft_servers::{PATIENCE, Sql, SqlFailure, network};
use pgraft_sql_chaos::workload::{self, Job, Session};
use rand::rngs::ChaCha8Rng;
use rand::{RngExt as _, SeedableRng as _};

use crate::journal::{Answered, Journal, Kind};
use crate::login::Login;
use crate::timelines::parse_lsn;

/// The SQLSTATEs `serialization_failure`, `lock_not_available` and `query_canceled`.
const CONFLICT_CODES: [&str; 3] = ["40001", "55P03", "57014"];

/// The table of the rows. Large values are not compressed.
pub(crate) const TABLE: &str = "CREATE TABLE entries (id bigint PRIMARY KEY, filler text); \
                                ALTER TABLE entries ALTER filler SET STORAGE EXTERNAL";
/// Lists the rows that have the content that was written.
pub(crate) const INTACT_ROWS: &str = "SELECT id FROM entries \
    WHERE filler = repeat(md5(id::text), greatest(length(filler) / 32, 1))";
/// Two result columns: the name of the WAL file, which begins with the timeline, and the LSN.
const PLACE: &str = "pg_walfile_name(pg_current_wal_insert_lsn()), pg_current_wal_insert_lsn()";
const ANSWER_TIMEOUT: Duration = Duration::from_secs(3);
/// What each client does, and how long it waits for an answer. The client that waits for `PATIENCE`
/// would get a late acknowledgement from a former primary.
const CLIENTS: [(Task, Duration); 4] = [
    (Task::OnPrimary(Job::Write), Duration::from_secs(1)),
    (Task::Rows, ANSWER_TIMEOUT),
    (Task::OnPrimary(Job::Write), PATIENCE),
    (Task::OnPrimary(Job::Read), Duration::from_secs(5)),
];
/// The additional clients of a scenario with power cuts: they use two-phase commits, fetch numbers
/// of a sequence, and cancel their commits.
/// The first client commits a prepared transaction when 10 have accumulated.
const HARSH_JOBS: [Job; 3] = [Job::TwoPhases(10), Job::OnlyNumber, Job::Cancel];
const RECONNECT_PAUSE_MS: u64 = 50;
/// The longest pause between two operations of a client, usually and when it is slowed down.
const PAUSE_MS: u64 = 30;
const SLOW_PAUSE_MS: u64 = 300;
/// Usually, one of this number of writes is large.
const LARGE_RARELY: u64 = 200;

#[derive(Clone, Copy)]
enum Task {
    /// Inserts rows on the primary, which it finds through a connection string with all servers.
    Rows,
    /// Runs transactions on the primary, which it finds in the same way.
    OnPrimary(Job),
    /// Reads on one server in any role, with at most this pause while it is a standby.
    ReadOn { server: u64, pause_ms: u64 },
}

/// A session, and how long it waits for an answer.
pub(crate) struct TimedSession {
    pub(crate) sql: Sql,
    pub(crate) timeout: Duration,
}

impl Session for TimedSession {
    fn send(&mut self, sql: &str, cancel_after: Option<Duration>) -> Result<String, SqlFailure> {
        self.sql.ask_at_once(sql, self.timeout, cancel_after)
    }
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
    servers: Vec<u64>,
    rng: ChaCha8Rng,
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
        let rng = ChaCha8Rng::seed_from_u64(seed);
        let mut clients = Clients { shared, servers: servers.to_vec(), rng, threads: Vec::new() };
        CLIENTS.into_iter().for_each(|(task, limit)| clients.add(task, limit));
        if is_harsh {
            HARSH_JOBS
                .into_iter()
                .for_each(|job| clients.add(Task::OnPrimary(job), ANSWER_TIMEOUT));
            clients.add_readers(SLOW_PAUSE_MS);
        }
        clients
    }

    fn add(&mut self, task: Task, limit: Duration) {
        let shared = Arc::clone(&self.shared);
        let servers = self.servers.clone();
        let rng = ChaCha8Rng::from_rng(&mut self.rng);
        self.threads
            .push(thread::spawn(move || Client { shared, servers, task, limit, rng }.run()));
        // The next client tries the servers in another order.
        self.servers.rotate_left(1);
    }

    /// Adds a reader on each server.
    pub(crate) fn add_readers(&mut self, pause_ms: u64) {
        for server in self.servers.clone() {
            self.add(Task::ReadOn { server, pause_ms }, ANSWER_TIMEOUT);
        }
    }

    pub(crate) fn slow_down(&self) {
        self.shared.pause_ms.store(SLOW_PAUSE_MS, Ordering::Relaxed);
    }

    /// Makes half of the writes large, or few.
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
    task: Task,
    limit: Duration,
    rng: ChaCha8Rng,
}

impl Client {
    fn must_stop(&self) -> bool {
        self.shared.must_stop.load(Ordering::Relaxed)
    }

    fn pause_ms(&self, is_on_standby: bool) -> u64 {
        match self.task {
            Task::ReadOn { pause_ms, .. } if is_on_standby => pause_ms,
            Task::ReadOn { .. } | Task::OnPrimary(Job::Cancel) => SLOW_PAUSE_MS,
            _ => self.shared.pause_ms.load(Ordering::Relaxed),
        }
    }

    fn pause(&mut self, is_on_standby: bool) {
        let longest_us = self.pause_ms(is_on_standby) * 1_000;
        thread::sleep(Duration::from_micros(self.rng.random_range(0..=longest_us)));
    }

    fn run(mut self) {
        while !self.must_stop() {
            // Faults end sessions. The journal has the failed operation, so the error is dropped.
            let _is_in_the_history = self.run_session();
            thread::sleep(Duration::from_millis(RECONNECT_PAUSE_MS.max(self.pause_ms(false))));
        }
    }

    fn run_session(&mut self) -> Result<(), String> {
        let session = match self.task {
            Task::ReadOn { server, .. } => {
                let host = network::host(server);
                self.shared.login.connect(&format!("host={host} connect_timeout=1"))?
            }
            _ => self.shared.login.connect_to_primary(&self.servers)?,
        };
        let server = self.servers.iter().find(|it| network::host(**it) == session.host());
        let server = *server.expect("it is a host");
        let session = TimedSession { sql: session, timeout: self.limit };
        match self.task {
            Task::Rows => self.insert_rows(session, server),
            Task::OnPrimary(job) => self.run_transactions(session, server, job),
            Task::ReadOn { .. } => self.run_transactions(session, server, Job::Read),
        }
    }

    fn run_transactions(
        &mut self,
        session: TimedSession,
        server: u64,
        job: Job,
    ) -> Result<(), String> {
        let journal = Arc::clone(&self.shared.journal);
        let mut client =
            workload::Client::new(&journal.workload, session, server, self.rng.random())?;
        let kind = match job {
            Job::Write | Job::Cancel | Job::Number => Kind::Write,
            Job::TwoPhases(_) => Kind::TwoPhases,
            Job::Read => Kind::Read,
            Job::OnlyNumber => Kind::Number,
        };
        while !self.must_stop() {
            let drawn = self.large_record();
            let large = if matches!(kind, Kind::Write | Kind::TwoPhases) { drawn } else { None };
            // The number 0 is replaced below, when the workload has numbered the transaction.
            let begun = Answered::begun(0, kind, server, journal.now_us());
            match client.run(job, &[&format!("{PLACE}{}", large.unwrap_or_default())]) {
                // The workload records each transaction itself. Only a primary's answer also has a
                // WAL position to record.
                Ok(_) if client.is_standby() => {}
                Ok(done) => {
                    let row = done.columns.join("|");
                    journal.end(
                        with_wal_position(Answered { number: done.number, ..begun }, &row)
                            .ok_or(row)?,
                    );
                }
                Err(failure) if !failure.keeps_session => return Err(failure.into()),
                // A conflict with another transaction.
                Err(failure) if CONFLICT_CODES.contains(&&*failure.code) => {}
                // A reader stays on its server, but the others look for the primary again.
                Err(_) if matches!(self.task, Task::ReadOn { .. }) => {}
                Err(failure) => return Err(failure.into()),
            }
            self.pause(client.is_standby());
        }
        Ok(())
    }

    fn insert_rows(&mut self, mut session: TimedSession, server: u64) -> Result<(), String> {
        let journal = Arc::clone(&self.shared.journal);
        let client = journal.workload.new_session();
        while !self.must_stop() {
            let begun = journal.begin_row(client, server);
            let large = self.large_record();
            let repeats = if large.is_some() { 2_000 } else { self.rng.random_range(1..20) };
            let id = begun.number;
            let more = large.unwrap_or_default();
            let values = format!("{id}, repeat(md5('{id}'), {repeats})");
            let insert = format!("INSERT INTO entries VALUES ({values}) RETURNING {PLACE}{more}");
            let result = session.send(&insert, None).map_err(String::from);
            let result = result.and_then(|row| with_wal_position(begun, &row).ok_or(row));
            journal.end(result.inspect_err(|why| journal.give_up(id, why.clone()))?);
            self.pause(false);
        }
        Ok(())
    }

    /// Sometimes returns one more result column, which writes a WAL record that can span segments.
    /// A large value would not do that, because TOAST stores it in small parts.
    fn large_record(&mut self) -> Option<String> {
        let bytes = self.rng.random_range(100_000..1_200_000);
        (self.rng.random_range(0..self.shared.large_every.load(Ordering::Relaxed)) == 0)
            .then(|| format!(", pg_logical_emit_message(true, 'chaos', repeat('x', {bytes}))"))
    }
}

/// Adds the timeline and the LSN to an operation, from a row that begins with [`PLACE`].
fn with_wal_position(begun: Answered, row: &str) -> Option<Answered> {
    let mut columns = row.split('|');
    let timeline = u32::from_str_radix(columns.next()?.get(..8)?, 16).ok()?;
    Some(Answered { timeline, lsn: parse_lsn(columns.next()?)?, ..begun })
}
