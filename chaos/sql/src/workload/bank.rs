//! The workload `bank`. A transfer reads two balances and writes the new ones, as many applications
//! do. It also stores its number, because the total does not show a lost transfer.

use pgraft_servers::SqlFailure;
use pgraft_transactions::history::{Outcome, Step, Transaction};
use pgraft_transactions::notes::Note;
use rand::RngExt as _;

use super::client::TIMEOUTS;
use super::{Acknowledged, Client, Session, Workload};

const ACCOUNTS: i64 = 10;
const FIRST_BALANCE: i64 = 100;
const AMOUNT_MAX: i64 = 5;
const NUMBERS_PER_NOTE: u64 = 10_000;
pub(crate) const BANK_TOTAL: i64 = ACCOUNTS * FIRST_BALANCE;

pub(super) fn tables(schema: &str) -> String {
    format!(
        "CREATE TABLE {schema}.accounts (key bigint PRIMARY KEY, balance bigint NOT NULL); \
         CREATE TABLE {schema}.transfers (number bigint PRIMARY KEY); \
         INSERT INTO {schema}.accounts SELECT generate_series(1, {ACCOUNTS}), {FIRST_BALANCE}"
    )
}

impl<S: Session> Client<'_, S> {
    pub(super) fn read_accounts(&mut self, is_final: bool) -> Result<Acknowledged, SqlFailure> {
        self.read(&Vec::from_iter((1..=ACCOUNTS).map(|key| Step::Read(key, None))), &[], is_final)
    }

    pub(super) fn transfer(&mut self, is_final: bool) -> Result<Acknowledged, SqlFailure> {
        let Workload { recorder, schema, isolation, .. } = self.workload;
        let [from, distance, amount] =
            [ACCOUNTS, ACCOUNTS - 1, AMOUNT_MAX].map(|most| self.rng.random_range(1..=most));
        let mut changes = [(from, -amount), ((from + distance - 1) % ACCOUNTS + 1, amount)];
        let steps = changes.map(|(key, change)| Step::Append(key, change));
        let place = recorder.begin(Transaction { is_final, ..self.transaction(&steps) });
        // This order avoids deadlocks.
        changes.sort_unstable();
        let reads = changes.map(|it| self.workload.read_sql(it.0)).join(", ");
        let sql = format!("{}; {TIMEOUTS}; SELECT {reads}", Workload::begin_sql(*isolation));
        let row = self.session.send(&sql, None).map_err(|it| self.abort(place, it))?;
        let done = self.acknowledged(place, Vec::new());
        let mut sql = format!("INSERT INTO {schema}.transfers VALUES ({})", done.number);
        for ((key, change), balance) in changes.into_iter().zip(row.split('|')) {
            let Ok(new @ 0..) = balance.parse().map(|old: i64| old.saturating_add(change)) else {
                let message = "the account has too little money".to_owned();
                let failure = SqlFailure { message, keeps_session: true, ..SqlFailure::default() };
                return Err(self.abort(place, failure));
            };
            sql += &format!("; UPDATE {schema}.accounts SET balance = {new} WHERE key = {key}");
        }
        self.session.send(&sql, None).map_err(|it| self.abort(place, it))?;
        self.send_end(place, "COMMIT", None)?;
        recorder.end(place, Outcome::Committed, None);
        Ok(done)
    }

    pub(super) fn read_whole_bank(&mut self) -> Result<(), SqlFailure> {
        let Workload { recorder, schema, .. } = self.workload;
        let end = self.read_accounts(true)?.number;
        for first in (1..=end).step_by(NUMBERS_PER_NOTE as usize) {
            let last = end.min(first + NUMBERS_PER_NOTE - 1);
            let rows = self.session.ask(&format!(
                "SELECT number FROM {schema}.transfers WHERE number BETWEEN {first} AND {last}"
            ))?;
            let stored = rows.lines().flat_map(str::parse).collect();
            recorder.note(Note::Transfers { first, last, stored });
        }
        Ok(())
    }
}
