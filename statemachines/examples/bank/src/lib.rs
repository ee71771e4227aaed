//! Example state machine: a bank that transfers money between accounts.
//!
//! Transfers never change the total amount of money. The invariant checks this after every log
//! entry. For this reason accounts are created only by the configuration and never opened later.

use std::collections::BTreeMap;
use std::fmt;

use pgraft_sdk::typed::{Caller, Context, Item, Machine, Rejection, Table, emit};
use serde::{Deserialize, Serialize};

/// The accounts and their initial balances. The default is ten accounts, `a0` to `a9`, with 100
/// each.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Config {
    /// Balance per account name.
    pub accounts: BTreeMap<String, u64>,
}

impl Default for Config {
    fn default() -> Config {
        Config { accounts: (0..10).map(|number| (format!("a{number}"), 100)).collect() }
    }
}

/// Commands.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum Command {
    /// Transfers money from one account to another.
    Transfer {
        /// The account that pays.
        from: String,
        /// The account that receives the money.
        to: String,
        /// The amount, at least 1.
        amount: u64,
    },
}

/// Reply to a transfer: the new balances.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Balances {
    /// Balance of the account that paid.
    pub from: u64,
    /// Balance of the account that received the money.
    pub to: u64,
}

/// Queries.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum Query {
    /// Returns the balance of an account.
    Balance(String),
    /// Returns the sum of all balances.
    Total,
}

/// Reasons to refuse a command or query.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum BankError {
    /// The account does not exist.
    NoAccount(String),
    /// The balance is too low.
    InsufficientFunds {
        /// The balance of the account.
        balance: u64,
        /// The amount of the transfer.
        amount: u64,
    },
    /// The amount is 0, or both accounts are the same.
    InvalidTransfer,
    /// The sum of all balances does not fit into 64 bits.
    TotalTooLarge,
}

impl Rejection for BankError {
    fn code(&self) -> u32 {
        match self {
            BankError::NoAccount(_) => 101,
            BankError::InsufficientFunds { .. } => 102,
            BankError::InvalidTransfer => 103,
            BankError::TotalTooLarge => 104,
        }
    }
}

impl fmt::Display for BankError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            BankError::NoAccount(name) => write!(f, "there is no account {name:?}"),
            BankError::InsufficientFunds { balance, amount } => {
                write!(f, "cannot transfer {amount}: the balance is {balance}")
            }
            BankError::InvalidTransfer => {
                f.write_str("the amount is 0, or both accounts are the same")
            }
            BankError::TotalTooLarge => {
                write!(f, "the sum of all balances is greater than {}", u64::MAX)
            }
        }
    }
}

const ACCOUNTS: Table<String, u64> = Table::new(1);
/// The sum of the initial balances.
const TOTAL: Item<u64> = Item::new(2);

/// The state machine.
pub struct Bank;

impl Machine for Bank {
    const NAME: &'static str = "bank";
    const VERSION: &'static str = "1.0.0";

    type Config = Config;
    type Command = Command;
    type Reply = Balances;
    type Query = Query;
    type Answer = u64;
    type Error = BankError;

    fn init(_ctx: &Context, config: Config) -> Result<(), BankError> {
        let mut balances = config.accounts.values();
        let total = balances.try_fold(0_u64, |sum, balance| sum.checked_add(*balance));
        TOTAL.put(&total.ok_or(BankError::TotalTooLarge)?);
        config.accounts.iter().for_each(|(name, balance)| ACCOUNTS.put(name, balance));
        Ok(())
    }

    fn apply(_ctx: &Context, _from: &Caller, command: Command) -> Result<Balances, BankError> {
        let Command::Transfer { from, to, amount } = command;
        if amount == 0 || from == to {
            return Err(BankError::InvalidTransfer);
        }
        let available = balance(&from)?;
        if amount > available {
            return Err(BankError::InsufficientFunds { balance: available, amount });
        }
        // The addition cannot overflow, because `init` checked that the sum of all balances fits
        // into 64 bits.
        let after = Balances { from: available - amount, to: balance(&to)? + amount };
        ACCOUNTS.put(&from, &after.from);
        ACCOUNTS.put(&to, &after.to);
        emit("transfer", &Command::Transfer { from, to, amount });
        Ok(after)
    }

    fn query(_ctx: &Context, query: Query) -> Result<u64, BankError> {
        match query {
            Query::Balance(name) => balance(&name),
            Query::Total => Ok(ACCOUNTS.iter().map(|(_, balance)| balance).sum()),
        }
    }

    fn invariant(_ctx: &Context) -> Result<(), String> {
        let sum: u64 = ACCOUNTS.iter().map(|(_, balance)| balance).sum();
        let total = TOTAL.get().ok_or("the sum of the initial balances is missing")?;
        if sum == total { Ok(()) } else { Err(format!("the sum is {sum}, not {total}")) }
    }
}

fn balance(name: &str) -> Result<u64, BankError> {
    ACCOUNTS.get(name).ok_or_else(|| BankError::NoAccount(name.to_owned()))
}

pgraft_sdk::export!(Bank, tables = [ACCOUNTS, TOTAL]);
