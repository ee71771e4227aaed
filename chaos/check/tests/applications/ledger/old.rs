//! Version 1 of the ledger. It stores euros, and a hold takes them out of the balance.

mod requests;

use pgraft_sdk::typed::{Caller, Context, Error, Item, Machine, Table};
use requests::{Command, Query, Reply, has_holds, no_hold, too_little};

const BALANCES: Table<u32, u64> = Table::new(1);
/// The account and the amount.
const RESERVED: Table<u64, (u32, u64)> = Table::new(2);
const LAST_HOLD: Item<u64> = Item::new(3);

struct Ledger;

impl Machine for Ledger {
    const NAME: &'static str = "ledger";
    const VERSION: &'static str = "1.0.0";
    type Config = ();
    type Command = Command;
    type Reply = Reply;
    type Query = Query;
    type Answer = u64;
    type Error = Error;

    fn apply(_: &Context, _: &Caller, command: Command) -> Result<Reply, Error> {
        Ok(match command {
            Command::Deposit { to, euros } => Reply::Available(credit(to, euros)),
            Command::Transfer { from, to, euros } => {
                debit(from, euros)?;
                Reply::Available(credit(to, euros))
            }
            Command::Hold { from, euros } => {
                debit(from, euros)?;
                let hold = LAST_HOLD.get().unwrap_or(0) + 1;
                LAST_HOLD.put(&hold);
                RESERVED.put(hold, &(from, euros));
                Reply::Hold(hold)
            }
            Command::Capture { hold, euros } => {
                let (account, held) = RESERVED.take(hold).ok_or_else(no_hold)?;
                credit(account, held.checked_sub(euros).ok_or_else(too_little)?);
                Reply::Paid(euros)
            }
            Command::Release { hold } => {
                let (account, held) = RESERVED.take(hold).ok_or_else(no_hold)?;
                Reply::Available(credit(account, held))
            }
            Command::Close { account } => {
                if RESERVED.iter().any(|(_, (of, _))| of == account) {
                    return Err(has_holds());
                }
                Reply::Paid(BALANCES.take(account).unwrap_or(0))
            }
        })
    }

    fn query(_: &Context, query: Query) -> Result<u64, Error> {
        Ok(match query {
            Query::Available(account) => BALANCES.get(account).unwrap_or(0),
            Query::Total => {
                let held = RESERVED.iter().map(|(_, row)| row);
                BALANCES.iter().chain(held).map(|(_, euros)| euros).sum()
            }
        })
    }
}

fn credit(account: u32, euros: u64) -> u64 {
    let balance = BALANCES.get(account).unwrap_or(0) + euros;
    BALANCES.put(account, &balance);
    balance
}

fn debit(account: u32, euros: u64) -> Result<(), Error> {
    match BALANCES.take(account).unwrap_or(0).checked_sub(euros).ok_or_else(too_little)? {
        0 => {}
        left => BALANCES.put(account, &left),
    }
    Ok(())
}

pgraft_sdk::export!(Ledger, tables = [BALANCES, RESERVED, LAST_HOLD]);
