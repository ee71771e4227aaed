//! The state machine `{{name}}`: it counts items in stock, by name. Replace it with your own.
//!
//! Every replica runs this code on the same commands in the same order, and all must get the same
//! result. So take time and random numbers only from the context, and keep all state in tables: the
//! value of a `static` is lost.

use pgraft_sdk::typed::{Caller, Context, Error, Machine, Table, emit};
use serde::{Deserialize, Serialize};

/// Rejection code: there is less in stock than requested. Codes of your own begin at 101.
pub const NOT_ENOUGH: u32 = 101;
/// Rejection code: the sum would exceed the largest number.
pub const TOO_MUCH: u32 = 102;

/// Commands, which change the stock. In JSON: `{"put":{"what":"apples","amount":3}}`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum Command {
    /// Adds to the stock. The reply is the new amount.
    Put { what: String, amount: u64 },
    /// Takes from the stock. The reply is the remaining amount.
    Take { what: String, amount: u64 },
}

/// Queries, which read the stock. In JSON: `{"get":"apples"}`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum Query {
    /// The amount in stock.
    Get(String),
}

/// The amount of each item. A row is deleted when its amount becomes 0.
const STOCK: Table<String, u64> = Table::new(1);

/// The machine.
pub struct {{Type}};

impl Machine for {{Type}} {
    const NAME: &'static str = "{{name}}";
    const VERSION: &'static str = env!("CARGO_PKG_VERSION");
    /// Commands on different keys do not affect each other; see `command_key`.
    const KEYED: bool = true;

    type Config = ();
    type Command = Command;
    type Reply = u64;
    type Query = Query;
    type Answer = u64;
    type Error = Error;

    /// Applies a command. If it returns `Err`, its writes are undone.
    fn apply(_ctx: &Context, _from: &Caller, command: Command) -> Result<u64, Error> {
        let (what, left) = match command {
            Command::Put { what, amount } => {
                let there = STOCK.get(&what).unwrap_or(0);
                let sum = there.checked_add(amount);
                let sum = sum.ok_or(Error::new(TOO_MUCH, "that would be too much"))?;
                (what, sum)
            }
            Command::Take { what, amount } => {
                let there = STOCK.get(&what).unwrap_or(0);
                let left = there.checked_sub(amount);
                let left = left.ok_or(Error::new(NOT_ENOUGH, "there is not so much of it"))?;
                (what, left)
            }
        };
        match left {
            0 => {
                STOCK.delete(&what);
            }
            left => STOCK.put(&what, &left),
        }
        // Publishes an event to everyone who watches this machine.
        emit(&what, &left);
        Ok(left)
    }

    /// Answers a query. A query cannot change anything.
    fn query(_ctx: &Context, query: Query) -> Result<u64, Error> {
        let Query::Get(what) = query;
        Ok(STOCK.get(&what).unwrap_or(0))
    }

    /// The key that a command touches. Used by `pgraft machine check`.
    fn command_key(command: &Command) -> Option<Vec<u8>> {
        let (Command::Put { what, .. } | Command::Take { what, .. }) = command;
        Some(what.clone().into_bytes())
    }

    /// The key that a query reads.
    fn query_key(query: &Query) -> Option<Vec<u8>> {
        let Query::Get(what) = query;
        Some(what.clone().into_bytes())
    }

    /// A condition that must hold after every entry. Used by `pgraft machine check`.
    fn invariant(_ctx: &Context) -> Result<(), String> {
        match STOCK.iter().find(|(_, amount)| *amount == 0) {
            Some((what, _)) => Err(format!("there is a row for {what}, but nothing of it")),
            None => Ok(()),
        }
    }
}

// List every table here. Nodes can then check an upgrade, and show the rows.
pgraft_sdk::export!({{Type}}, tables = [STOCK]);
