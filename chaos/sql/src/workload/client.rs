//! Runs transactions in one session, and records what is known about their outcomes.

use std::time::Duration;

use pgraft_servers::SqlFailure;
use pgraft_transactions::check::Level;
use pgraft_transactions::history::{Outcome, Step, Transaction};
use rand::rngs::ChaCha8Rng;
use rand::{RngExt as _, SeedableRng as _};

use super::{CANCELLED, Session, Workload};

/// With these, a client that is cut off does not block the others for long.
pub(super) const TIMEOUTS: &str =
    "SET LOCAL lock_timeout = '500ms'; SET LOCAL idle_in_transaction_session_timeout = '5s'";
/// The only error of `COMMIT` after which the transaction is certainly aborted.
const SERIALIZATION_FAILURE: &str = "40001";
const READ_ONLY: &str = "25006";
/// A commit is cancelled after two to the power of at most this number of microseconds.
const CANCEL_EXPONENT_MAX: u32 = 15;
/// A read changes the estimate of the lag by one of this number of parts.
const LAG_STEPS: usize = 16;
/// Stands for a part of a list that is not a number. Nobody appends it.
const DAMAGED: i64 = -1;

/// What a client does on a primary. On a standby, it reads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Job {
    /// Appends and reads.
    Write,
    /// Only reads.
    Read,
    /// Appends, and cancels the commit if it waits.
    Cancel,
    /// Prepares a transaction, or commits a random one if this number of them are prepared.
    TwoPhases(u32),
    /// Like `Write`, and fetches a number of the sequence.
    Number,
    /// Fetches a number and stores nothing. PostgreSQL alone does not make this durable.
    OnlyNumber,
}

/// A commit, or a `PREPARE TRANSACTION`.
pub struct Acknowledged {
    /// The number of the transaction.
    pub number: u64,
    /// The values of the caller's own expressions. Empty on a standby.
    pub columns: Vec<String>,
}

/// One session of the workload.
pub struct Client<'a, S> {
    pub(super) workload: &'a Workload,
    pub(crate) session: S,
    number: u64,
    server: u64,
    is_standby: bool,
    pub(super) rng: ChaCha8Rng,
    /// The estimated number of commits by which a standby is behind.
    lag: usize,
}

impl<'a, S: Session> Client<'a, S> {
    /// Asks the server for its role.
    ///
    /// # Errors
    /// If it does not answer.
    pub fn new(
        workload: &'a Workload,
        mut session: S,
        server: u64,
        seed: u64,
    ) -> Result<Self, SqlFailure> {
        let is_standby = session.ask("SELECT pg_is_in_recovery()")? == "t";
        let (number, rng) = (workload.new_session(), ChaCha8Rng::seed_from_u64(seed));
        Ok(Client { workload, session, number, server, is_standby, rng, lag: 0 })
    }

    /// Whether the server was a standby at its last answer.
    pub fn is_standby(&self) -> bool {
        self.is_standby
    }

    /// Runs one transaction. On a primary, it also evaluates the expressions in `own`.
    ///
    /// # Errors
    /// If it was not acknowledged. `keeps_session` says whether this client can go on.
    pub fn run(&mut self, job: Job, own: &[&str]) -> Result<Acknowledged, SqlFailure> {
        let result = match job {
            _ if self.is_standby => self.read_some(&[]),
            Job::Read => self.read_some(own),
            _ if self.workload.is_bank => self.transfer(false),
            Job::TwoPhases(kept) => self.two_phases(kept, own),
            _ => self.write(job, own),
        };
        result.map_err(|failure| {
            let keeps_session = failure.keeps_session
                && failure.code != READ_ONLY
                && self.session.send("ROLLBACK", None).is_ok();
            SqlFailure { keeps_session, ..failure }
        })
    }

    pub(super) fn transaction(&self, steps: &[Step]) -> Transaction {
        let (session, server, is_on_standby) = (self.number, self.server, self.is_standby);
        Transaction { session, server, is_on_standby, steps: steps.into(), ..Default::default() }
    }

    fn read_some(&mut self, own: &[&str]) -> Result<Acknowledged, SqlFailure> {
        if self.workload.is_bank {
            return self.read_accounts(false);
        }
        let mut keys = self.workload.keys();
        let mut steps = keys.reads(&mut self.rng);
        // The keys in use are young. So on a standby, one read looks for the oldest missing commit.
        self.lag = self.lag.min(keys.acknowledged.len().saturating_sub(1));
        let probe =
            keys.acknowledged.iter().nth_back(self.lag).copied().filter(|_| self.is_standby);
        drop(keys);
        let Some((key, value)) = probe else { return self.read(&steps, own, false) };
        steps.push(Step::Read(key, None));
        let mut done = self.read(&steps, &[&self.workload.read_sql(key)], false)?;
        let is_there = done.columns.pop().is_some_and(|it| values(&it).contains(&value));
        let change = 1 + self.lag / LAG_STEPS;
        self.lag = if is_there { self.lag.saturating_sub(change) } else { self.lag + change };
        Ok(done)
    }

    /// Reads with one statement, which has one snapshot at every level.
    pub(super) fn read(
        &mut self,
        steps: &[Step],
        own: &[&str],
        is_final: bool,
    ) -> Result<Acknowledged, SqlFailure> {
        let workload = self.workload;
        let level = match self.is_standby {
            true if self.rng.random() => Level::ReadCommitted,
            true => Level::RepeatableRead,
            // A commit that waits for a standby can make each serializable read fail.
            false if is_final => Level::RepeatableRead,
            false => workload.isolation,
        };
        let mut sql = Workload::begin_sql(level) + " READ ONLY; SELECT pg_is_in_recovery()";
        for Step::Read(key, _) | Step::Append(key, _) in steps {
            sql = sql + ", " + &workload.read_sql(*key);
        }
        sql.extend(own.iter().flat_map(|it| [", ", it]).chain(["; COMMIT"]));
        let place = workload.recorder.begin(Transaction { is_final, ..self.transaction(steps) });
        let row = self.session.send(&sql, None).map_err(|it| self.abort(place, it))?;
        let mut columns = row.split('|');
        if (columns.next() == Some("t")) != self.is_standby {
            // It is not known in which role the server took the snapshot.
            let message = "the server has changed its role".to_owned();
            return Err(self.abort(place, SqlFailure { message, ..SqlFailure::default() }));
        }
        workload.recorder.read(place, columns.by_ref().map(values));
        workload.recorder.end(place, Outcome::Committed, None);
        Ok(self.acknowledged(place, columns.map(str::to_owned).collect()))
    }

    fn write(&mut self, job: Job, own: &[&str]) -> Result<Acknowledged, SqlFailure> {
        let workload = self.workload;
        let nextval = format!("nextval('{}.numbers')", workload.schema);
        let steps = match job {
            // The other writers keep their locks while their commits wait.
            Job::Cancel => vec![workload.keys().private()],
            Job::OnlyNumber => Vec::new(),
            _ => workload.keys().mixed(&mut self.rng),
        };
        if job == Job::OnlyNumber && self.rng.random_ratio(1, 20) {
            // This writes a record of the sequence that no commit waits for.
            let skip = format!("SELECT FROM generate_series(1, 33) WHERE {nextval} < 0");
            self.session.send(&format!("BEGIN; {skip}; ROLLBACK"), None)?;
        }
        let draws = matches!(job, Job::Number | Job::OnlyNumber);
        let own = Vec::from_iter(own.iter().copied().chain(draws.then_some(&*nextval)));
        let place = workload.recorder.begin(self.transaction(&steps));
        // The predicate locks of waiting commits cover other keys, too, and would abort each try.
        // Nobody reads this key before the commit, so the lower level allows no anomaly.
        let level = if job == Job::Cancel { Level::ReadCommitted } else { workload.isolation };
        let mut columns = self.send_steps(place, level, &steps, &own)?;
        if draws {
            let drawn = columns.pop().and_then(|it| it.parse().ok());
            workload.recorder.history().transactions[place].drawn = drawn;
        }
        let delay = Duration::from_micros(1 << self.rng.random_range(0..=CANCEL_EXPONENT_MAX));
        self.send_end(place, "COMMIT", (job == Job::Cancel).then_some(delay))?;
        self.committed(place, (job == Job::Cancel).then_some(CANCELLED));
        Ok(self.acknowledged(place, columns))
    }

    /// Sends a transaction except for its end, and returns the values of `own`.
    pub(super) fn send_steps(
        &mut self,
        place: usize,
        level: Level,
        steps: &[Step],
        own: &[&str],
    ) -> Result<Vec<String>, SqlFailure> {
        let mut statements = vec![format!("{}; {TIMEOUTS}", Workload::begin_sql(level))];
        statements.extend(steps.iter().map(|step| match *step {
            Step::Append(key, value) => self.workload.append_sql(key, value),
            // The space keeps the row of an empty list from looking like no row.
            Step::Read(key, _) => format!("SELECT concat(' ', {})", self.workload.read_sql(key)),
        }));
        statements.extend((!own.is_empty()).then(|| format!("SELECT {}", own.join(", "))));
        // Single statements leave more room for other transactions, but need more time.
        let together = if self.rng.random_ratio(1, 4) { 1 } else { statements.len() };
        let mut columns = Vec::new();
        for message in statements.chunks(together) {
            let rows = self.session.send(&message.join("; "), None);
            let rows = rows.map_err(|it| self.abort(place, it))?;
            columns.extend(rows.lines().flat_map(|row| row.split('|')).map(str::to_owned));
        }
        let mut columns = columns.into_iter();
        self.workload.recorder.read(place, columns.by_ref().map(|it| values(&it)));
        Ok(columns.collect())
    }

    /// Sends the statement that ends a transaction, and records its failure.
    pub(super) fn send_end(
        &mut self,
        place: usize,
        sql: &str,
        cancel_after: Option<Duration>,
    ) -> Result<(), SqlFailure> {
        let Err(failure) = self.session.send(sql, cancel_after) else { return Ok(()) };
        if failure.code == SERIALIZATION_FAILURE {
            return Err(self.abort(place, failure));
        }
        self.workload.recorder.end(place, Outcome::Unknown, Some(&brief(&failure)));
        // In Jepsen's histories, an unknown outcome is the last one of its session.
        self.number = self.workload.new_session();
        Err(failure)
    }

    pub(super) fn abort(&self, place: usize, failure: SqlFailure) -> SqlFailure {
        self.workload.recorder.end(place, Outcome::Aborted, Some(&brief(&failure)));
        failure
    }

    pub(super) fn committed(&self, place: usize, remark: Option<&str>) {
        self.workload.recorder.end(place, Outcome::Committed, remark);
        let append = self.workload.recorder.history().transactions[place].appends().next();
        self.workload.keys().acknowledged.extend(append);
    }

    pub(super) fn acknowledged(&self, place: usize, columns: Vec<String>) -> Acknowledged {
        Acknowledged {
            number: self.workload.recorder.history().transactions[place].number,
            columns,
        }
    }
}

fn values(list: &str) -> Vec<i64> {
    list.split_ascii_whitespace().map(|it| it.parse().unwrap_or(DAMAGED)).collect()
}

fn brief(failure: &SqlFailure) -> String {
    format!("{} {}", failure.code, failure.message.lines().next().unwrap_or("")).trim().to_owned()
}
