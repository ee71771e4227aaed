//! Sessions send random transactions to fresh standbys, cut at random between two messages. After
//! each piece, the primary commits a higher number, often while the replay is paused.
//!
//! The messages are those of PostgreSQL's simple and extended protocols. Each read must return at
//! least the number that was acknowledged before its snapshot. A *fresh* read sees every commit
//! that was acknowledged before it began. A standby either holds a *read lease*, during which
//! commits wait for its replay, or asks the primary how far it must replay.

use std::collections::VecDeque;
use std::time::Duration;

use pgraft_servers::Sql;
use pgraft_servers::wire::{Message, Wire};
use rand::RngExt as _;
use rand::rngs::ChaCha8Rng;

use super::fresh::{bootstrap_without_clients, connect, has_lease};
use super::require;
use crate::cluster::Cluster;

/// The replay is paused in one of this number of rounds.
const ROUNDS_PER_PAUSE: usize = 3;

const SESSIONS: usize = 40;
/// The test waits for a lease only before this many pauses of the replay. Each pause costs the
/// standby its lease, and doubles the time until it takes another.
const PAUSES_WITH_LEASE: usize = 3;
const PAUSES: usize = 30;
const OBJECTS: &str = "CREATE TABLE versions AS SELECT 0 AS n;
    CREATE VIEW latest AS SELECT max(n) FROM versions;
    CREATE FUNCTION same_snapshot() RETURNS int STABLE LANGUAGE sql AS 'TABLE latest';
    CREATE FUNCTION new_snapshot() RETURNS int LANGUAGE plpgsql
        AS 'BEGIN RETURN (TABLE latest); END';
    CREATE PROCEDURE output(OUT n int) LANGUAGE plpgsql AS 'BEGIN n := same_snapshot(); END'";
/// Ways to read the latest number. `commit_number` defines `in_catalog`.
const READS: [&str; 7] = [
    "TABLE latest",
    "SELECT same_snapshot()",
    "SELECT new_snapshot()",
    "SELECT in_catalog()",
    "COPY (TABLE latest) TO STDOUT",
    "CALL output(NULL)",
    "EXECUTE prepared",
];
const FAILING: &str = "SELECT 1 / 0";
const CURSOR: &str = "DECLARE c CURSOR FOR SELECT same_snapshot()";

/// One transaction.
#[derive(Debug, Default)]
struct Script {
    is_repeatable_read: bool,
    /// Each message, and whether it takes a snapshot.
    messages: VecDeque<(Message<'static>, bool)>,
}

impl Script {
    /// Either a single read, or a block with up to two parts that commits or fails.
    fn random(rng: &mut ChaCha8Rng, is_repeatable_read: bool) -> Script {
        let mut script = Script { is_repeatable_read, ..Script::default() };
        let read = |rng: &mut ChaCha8Rng| READS[rng.random_range(0..READS.len())];
        let mut texts = vec![read(rng)];
        if rng.random() {
            texts = vec!["BEGIN"];
            for _ in 0..rng.random_range(0..3) {
                texts.extend(match rng.random_range(0..6) {
                    0 => vec!["SAVEPOINT s", FAILING, "ROLLBACK TO s", read(rng)],
                    1 => vec![CURSOR, "FETCH c", "CLOSE c"],
                    2 => vec!["SET LOCAL work_mem = 100"],
                    _ => vec![read(rng)],
                });
            }
            texts.extend(if rng.random() { vec!["COMMIT"] } else { vec![FAILING, "ROLLBACK"] });
        }
        for (at, text) in texts.iter().enumerate() {
            script.add(rng, text, at + 1 == texts.len());
        }
        script
    }

    /// Appends a statement, at random as a simple query or in the extended protocol.
    fn add(&mut self, rng: &mut ChaCha8Rng, text: &'static str, is_last: bool) {
        let reads = READS.contains(&text) || [FAILING, CURSOR].contains(&text);
        if rng.random_ratio(1, 3) {
            return self.messages.push_back((Message::Query(text), reads));
        }
        // Each session has prepared `READS[0]`. Only the unnamed statement needs a Parse.
        let name = if text == READS[0] && rng.random() { "prepared" } else { "" };
        let messages = &mut self.messages;
        if name.is_empty() {
            messages.push_back((Message::Parse(text), reads));
        }
        if rng.random_ratio(2, 3) {
            messages.push_back((Message::Describe(name), reads));
        }
        // Execute, here without a limit of rows, uses the snapshot of Bind.
        messages.extend([(Message::Bind(name), reads), (Message::Execute(0), false)]);
        // After an error, the server would skip the following statements up to a Sync.
        if is_last || text == FAILING || rng.random() {
            messages.push_back((Message::Sync, false));
        }
    }
}

struct Session {
    wire: Wire,
    script: Script,
    /// The number that was acknowledged before the present snapshot.
    least: Option<u64>,
    /// The messages without an answer, with the least number that each may return.
    pending: Vec<(Message<'static>, Option<u64>)>,
    /// After an error, the server skips all messages up to Sync.
    is_skipping: bool,
    history: Vec<String>,
}

impl Session {
    fn open(
        cluster: &Cluster<'_>,
        standby: u64,
        is_repeatable_read: bool,
    ) -> Result<Session, String> {
        let mut wire = connect(cluster, standby)?;
        let level = if is_repeatable_read { "repeatable read" } else { "read committed" };
        let said = wire.ask(&format!(
            "PREPARE prepared AS TABLE latest; SET default_transaction_isolation = '{level}'"
        ));
        require(said.is_empty(), &said)?;
        let script = Script { is_repeatable_read, ..Script::default() };
        Ok(Session {
            wire,
            script,
            least: None,
            pending: Vec::new(),
            is_skipping: false,
            history: Vec::new(),
        })
    }

    /// Sends the next few messages, and begins a new transaction if the last one is complete.
    fn send(&mut self, rng: &mut ChaCha8Rng, acknowledged: u64) {
        if self.script.messages.is_empty() {
            self.script = Script::random(rng, self.script.is_repeatable_read);
            self.least = None;
        }
        // A piece has up to 1, 2, 4, 8 or 16 messages.
        let count = self.script.messages.len().min(1 << rng.random_range(0..5));
        for (message, takes_snapshot) in self.script.messages.drain(..count) {
            let keeps_first_snapshot = self.script.is_repeatable_read && self.least.is_some();
            if takes_snapshot && !keeps_first_snapshot {
                self.least = Some(acknowledged);
            }
            self.pending.push((message, self.least));
        }
        let mut messages = Vec::from_iter(self.pending.iter().map(|(message, _)| *message));
        // After other messages, the server holds its replies back until a Flush.
        if !matches!(messages.last(), Some(Message::Sync | Message::Query(_))) {
            messages.push(Message::Flush);
        }
        self.wire.send(&messages);
        self.history.push(format!("after {acknowledged}: {messages:?}"));
    }

    /// Returns whether the session can go on, and fails for an old answer.
    fn receive(&mut self, results: &mut Results) -> Result<bool, String> {
        let recent = &self.history[self.history.len().saturating_sub(4)..];
        for (message, least) in self.pending.drain(..) {
            let is_last = matches!(message, Message::Sync | Message::Query(_));
            if self.is_skipping && !is_last {
                continue;
            }
            // The types of the replies that end an answer: ReadyForQuery (Z), CommandComplete (C),
            // ErrorResponse (E), ParseComplete (1), BindComplete (2), RowDescription (T) and NoData
            // (n).
            let answer = self.wire.read_until(match message {
                _ if is_last => b"Z",
                Message::Execute(_) => b"CE",
                _ => b"12TnE",
            });
            self.is_skipping = !is_last && answer.starts_with("ERROR");
            match answer.parse::<u64>() {
                Ok(n) if least.is_some_and(|least| n < least) => {
                    return Err(format!("old answer {n}: {recent:?}"));
                }
                Ok(_) => results.reads += 1,
                // An answer without a row, or the division by zero of `FAILING`.
                Err(_) if ["", "ERROR 22012"].contains(&&*answer) => {}
                Err(_) => {
                    results.failures.push(format!("{answer} for {message:?}: {recent:?}"));
                    return Ok(false);
                }
            }
        }
        Ok(true)
    }
}

#[derive(Default)]
struct Results {
    acknowledged: u64,
    reads: usize,
    failures: Vec<String>,
}

/// Stores the number in a table, and in the catalog as the body of a function.
fn commit_number(writer: &mut Sql, n: u64) -> Result<(), String> {
    Ok(writer.run(&format!(
        "INSERT INTO versions VALUES ({n});
         CREATE OR REPLACE FUNCTION in_catalog() RETURNS int IMMUTABLE RETURN {n}"
    ))?)
}

/// Tests each standby in turn. The only allowed error is the intended division by zero (22012).
pub(super) fn run(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let [primary, standbys @ ..] = bootstrap_without_clients(cluster)?;
    let mut writer = cluster.login.connect_to(primary)?;
    let mut results = Results::default();
    writer.run(OBJECTS)?;
    for standby in standbys {
        read_on(cluster, standby, &mut writer, &mut results)?;
    }
    let Results { reads, failures, .. } = results;
    cluster.add_to_report(format!("{reads} fresh answers"));
    require(failures.is_empty(), &format!("{} failures: {:?}", failures.len(), failures.first()))?;
    require(reads > 0, "no read has returned a number")
}

/// Runs all rounds on one standby. In each, the primary commits, and each session sends one piece.
fn read_on(
    cluster: &mut Cluster<'_>,
    standby: u64,
    writer: &mut Sql,
    results: &mut Results,
) -> Result<(), String> {
    let home = cluster.members[&standby].home.display();
    let mut admin = cluster.login.connect(&format!("host={home}"))?;
    let mut sessions = Vec::new();
    for round in 0..ROUNDS_PER_PAUSE * PAUSES {
        if round < ROUNDS_PER_PAUSE * PAUSES_WITH_LEASE {
            cluster.wait_until("the standby has a read lease", |it| has_lease(it, standby))?;
        }
        while sessions.len() < SESSIONS {
            let is_repeatable_read = cluster.rng.random();
            sessions.push(Session::open(cluster, standby, is_repeatable_read)?);
        }
        let pauses = round % ROUNDS_PER_PAUSE == ROUNDS_PER_PAUSE - 1;
        if pauses {
            admin.ask("SELECT pg_wal_replay_pause()")?;
        }
        results.acknowledged += 1;
        commit_number(writer, results.acknowledged)?;
        sessions.iter_mut().for_each(|it| it.send(&mut cluster.rng, results.acknowledged));
        if pauses {
            // The length of the fault. A session that does not wait answers in this time.
            std::thread::sleep(Duration::from_millis(cluster.rng.random_range(50..200)));
            admin.ask("SELECT pg_wal_replay_resume()")?;
        }
        // A session with an unexpected error is dropped, and replaced in the next round.
        for mut session in std::mem::take(&mut sessions) {
            if session.receive(results)? {
                sessions.push(session);
            }
        }
    }
    Ok(())
}
