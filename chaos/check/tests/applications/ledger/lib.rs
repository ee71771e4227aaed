//! Version 2 of the ledger. Its inputs are the rows of version 1, and earlier replies.
//!
//! It stores cents, and a balance includes the reserved money. Its answers are those of version 1.

mod requests;

use pgraft_sdk::typed::{Caller, Context, Error, Item, Machine, Progress, Table};
use requests::{Command, Query, Reply, has_holds, no_hold, too_little};
use serde::{Deserialize, Serialize};

const CENTS: u64 = 100;
const ROWS_PER_STEP: usize = 4;

#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
struct Account {
    balance: u64,
    held: u64,
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
struct Hold {
    account: u32,
    cents: u64,
}

const BALANCES: Table<u32, u64> = Table::new(1);
const RESERVED: Table<u64, (u32, u64)> = Table::new(2);
const LAST_HOLD: Item<u64> = Item::new(3);
const ACCOUNTS: Table<u32, Account> = Table::new(4);
const HOLDS: Table<u64, Hold> = Table::new(5);
const TOTAL: Item<u64> = Item::new(6);

struct Ledger;

impl Machine for Ledger {
    const NAME: &'static str = "ledger";
    const VERSION: &'static str = "2.0.0";
    const SCHEMA: u32 = 2;
    const MIGRATES_FROM: u32 = 1;
    type Config = ();
    type Command = Command;
    type Reply = Reply;
    type Query = Query;
    type Answer = u64;
    type Error = Error;

    fn apply(_: &Context, _: &Caller, command: Command) -> Result<Reply, Error> {
        Ok(match command {
            Command::Deposit { to, euros } => {
                pay_in(to, euros * CENTS);
                Reply::Available(available(to) / CENTS)
            }
            Command::Transfer { from, to, euros } => {
                let cents = covered(from, euros)?;
                change(from, |row| row.balance -= cents);
                change(to, |row| row.balance += cents);
                Reply::Available(available(to) / CENTS)
            }
            Command::Hold { from, euros } => {
                let id = LAST_HOLD.get().unwrap_or(0) + 1;
                LAST_HOLD.put(&id);
                reserve(id, Hold { account: from, cents: covered(from, euros)? });
                Reply::Hold(id)
            }
            Command::Capture { hold, euros } => {
                let Hold { account, cents } = release(hold)?;
                if euros * CENTS > cents {
                    return Err(too_little());
                }
                Reply::Paid(pay_out(account, euros * CENTS))
            }
            Command::Release { hold } => {
                Reply::Available(available(release(hold)?.account) / CENTS)
            }
            Command::Close { account } => {
                if HOLDS.iter().any(|(_, hold)| hold.account == account) {
                    return Err(has_holds());
                }
                let euros = pay_out(account, available(account));
                ACCOUNTS.delete(account);
                Reply::Paid(euros)
            }
        })
    }

    fn query(_: &Context, query: Query) -> Result<u64, Error> {
        Ok(match query {
            Query::Available(account) => available(account) / CENTS,
            Query::Total => total() / CENTS,
        })
    }

    fn migrate(_: &Context, _: u32, _: u32) -> Result<Progress, Error> {
        for (account, euros) in Vec::from_iter(BALANCES.iter().take(ROWS_PER_STEP)) {
            pay_in(account, euros * CENTS);
            BALANCES.delete(account);
        }
        for (id, (account, euros)) in Vec::from_iter(RESERVED.iter().take(ROWS_PER_STEP)) {
            pay_in(account, euros * CENTS);
            reserve(id, Hold { account, cents: euros * CENTS });
            RESERVED.delete(id);
        }
        let is_done = BALANCES.first().is_none() && RESERVED.first().is_none();
        Ok(if is_done { Progress::Done } else { Progress::More })
    }

    fn invariant(_: &Context) -> Result<(), String> {
        let (mut holds, mut sum) = (Vec::from_iter(HOLDS.iter().map(|(_, hold)| hold)), 0);
        for (account, row) in ACCOUNTS.iter() {
            let own = holds.extract_if(.., |hold| hold.account == account);
            let held: u64 = own.map(|hold| hold.cents).sum();
            if held != row.held || held > row.balance {
                return Err(format!("account {account} is {row:?}, and has holds of {held}"));
            }
            sum += row.balance;
        }
        match holds.first() {
            Some(hold) => Err(format!("{hold:?} has no account")),
            None if sum != total() => Err(format!("the accounts have {sum}, not {}", total())),
            None => Ok(()),
        }
    }
}

fn total() -> u64 {
    TOTAL.get().unwrap_or(0)
}

fn available(account: u32) -> u64 {
    ACCOUNTS.get(account).map_or(0, |row| row.balance - row.held)
}

/// The amount in cents, if it is available.
fn covered(account: u32, euros: u64) -> Result<u64, Error> {
    if euros * CENTS <= available(account) { Ok(euros * CENTS) } else { Err(too_little()) }
}

fn change(account: u32, how: impl FnOnce(&mut Account)) {
    let mut row = ACCOUNTS.get(account).unwrap_or_default();
    how(&mut row);
    ACCOUNTS.put(account, &row);
}

fn pay_in(account: u32, cents: u64) {
    change(account, |row| row.balance += cents);
    TOTAL.put(&(total() + cents));
}

/// Returns the amount in euros.
fn pay_out(account: u32, cents: u64) -> u64 {
    change(account, |row| row.balance -= cents);
    TOTAL.put(&(total() - cents));
    cents / CENTS
}

fn reserve(id: u64, hold: Hold) {
    change(hold.account, |row| row.held += hold.cents);
    HOLDS.put(id, &hold);
}

fn release(id: u64) -> Result<Hold, Error> {
    let hold = HOLDS.take(id).ok_or_else(no_hold)?;
    change(hold.account, |row| row.held -= hold.cents);
    Ok(hold)
}

pgraft_sdk::export!(
    Ledger,
    tables = [LAST_HOLD, ACCOUNTS, HOLDS, TOTAL],
    old_tables = [BALANCES, RESERVED]
);
