//! Example state machine: a rate limiter for a whole cluster. It uses the token bucket algorithm
//! with one bucket per client.
//!
//! The number of tokens is computed when it is needed: from the last stored number and the time
//! since then. A timer deletes buckets that are full again. A refused client is not queued; the
//! rejection tells it how long to wait.

use std::fmt;

use pgraft_sdk::typed::{Caller, Context, Item, Machine, Rejection, Table, wake_at};
use serde::{Deserialize, Serialize};

/// Maximum length of a client's name in bytes.
pub const NAME_BYTES_MAX: usize = 128;
/// Maximum number of buckets deleted in one wake-up.
const DELETED_PER_WAKE_MAX: usize = 1_000;

/// The limits. They are the same for all clients.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Config {
    /// Number of tokens in a full bucket, 1 to a million.
    pub capacity: u64,
    /// Number of tokens added per second, 1 to a million.
    pub per_second: u64,
}

impl Default for Config {
    fn default() -> Config {
        Config { capacity: 10, per_second: 5 }
    }
}

/// Commands. The reply is the number of tokens left.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum Command {
    /// Takes this number of tokens, or none if there are too few.
    Take {
        /// Name of the client.
        client: String,
        /// Number of tokens to take.
        tokens: u64,
    },
}

/// Queries.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum Query {
    /// Returns the number of tokens of a client, at the time of the last log entry.
    Left(String),
}

/// Reasons to refuse a command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LimiterError {
    /// The bucket contains too few tokens.
    Limited {
        /// Time in milliseconds until there are enough tokens.
        after_ms: u64,
    },
    /// The command asks for more tokens than a full bucket contains.
    TooMany {
        /// Number of tokens in a full bucket.
        capacity: u64,
    },
    /// The name is empty or too long.
    Name {
        /// Length of the name in bytes.
        bytes: usize,
    },
    /// A number in the configuration is not between 1 and a million.
    Config(Config),
}

impl Rejection for LimiterError {
    fn code(&self) -> u32 {
        match self {
            LimiterError::Limited { .. } => 101,
            LimiterError::TooMany { .. } => 102,
            LimiterError::Name { .. } => 103,
            LimiterError::Config(_) => 104,
        }
    }
}

impl fmt::Display for LimiterError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            LimiterError::Limited { after_ms } => write!(f, "try again in {after_ms} ms"),
            LimiterError::TooMany { capacity } => {
                write!(f, "a full bucket has only {capacity} tokens")
            }
            LimiterError::Name { bytes } => {
                write!(f, "a name has 1 to {NAME_BYTES_MAX} bytes, not {bytes}")
            }
            LimiterError::Config(config) => {
                write!(f, "numbers must be 1 to {NUMBER_MAX}: {config:?}")
            }
        }
    }
}

const NUMBER_MAX: u64 = 1_000_000;

/// Contents of a bucket at the time `at_ms`, in thousandths of a token (`milli`).
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
struct Bucket {
    milli: u64,
    at_ms: u64,
}

const CONFIG: Item<Config> = Item::new(1);
const BUCKETS: Table<String, Bucket> = Table::new(2);
/// The times at which the buckets are full again, in ascending order.
const FULL: Table<(u64, String), ()> = Table::new(3);

/// The state machine.
pub struct Limiter;

impl Machine for Limiter {
    const NAME: &'static str = "limiter";
    const VERSION: &'static str = "1.0.0";
    const KEYED: bool = true;

    type Config = Config;
    type Command = Command;
    type Reply = u64;
    type Query = Query;
    type Answer = u64;
    type Error = LimiterError;

    fn init(_ctx: &Context, config: Config) -> Result<(), LimiterError> {
        let valid = |number: u64| (1..=NUMBER_MAX).contains(&number);
        if !valid(config.capacity) || !valid(config.per_second) {
            return Err(LimiterError::Config(config));
        }
        CONFIG.put(&config);
        Ok(())
    }

    fn apply(ctx: &Context, _from: &Caller, command: Command) -> Result<u64, LimiterError> {
        let Command::Take { client, tokens } = command;
        let config = config();
        if !(1..=NAME_BYTES_MAX).contains(&client.len()) {
            return Err(LimiterError::Name { bytes: client.len() });
        }
        if tokens > config.capacity {
            return Err(LimiterError::TooMany { capacity: config.capacity });
        }
        let has = left(ctx, config, &client);
        let Some(milli) = has.checked_sub(tokens * 1000) else {
            let after_ms = (tokens * 1000 - has).div_ceil(config.per_second);
            return Err(LimiterError::Limited { after_ms });
        };
        fill(ctx.time_ms, config, &client, milli);
        wake_at(FULL.keys(..).next().map(|(at_ms, _)| at_ms));
        Ok(milli / 1000)
    }

    fn query(ctx: &Context, query: Query) -> Result<u64, LimiterError> {
        let Query::Left(client) = query;
        Ok(left(ctx, config(), &client) / 1000)
    }

    fn wake(ctx: &Context) -> Result<(), LimiterError> {
        let due: Vec<(u64, String)> =
            FULL.keys(..(ctx.time_ms + 1, String::new())).take(DELETED_PER_WAKE_MAX).collect();
        for (at_ms, client) in due {
            BUCKETS.delete(&client);
            FULL.delete((at_ms, client));
        }
        wake_at(FULL.keys(..).next().map(|(at_ms, _)| at_ms));
        Ok(())
    }

    fn command_key(command: &Command) -> Option<Vec<u8>> {
        let Command::Take { client, .. } = command;
        Some(client.clone().into_bytes())
    }

    fn query_key(query: &Query) -> Option<Vec<u8>> {
        let Query::Left(client) = query;
        Some(client.clone().into_bytes())
    }

    fn invariant(_ctx: &Context) -> Result<(), String> {
        let Config { capacity, per_second } = config();
        let mut kept = 0;
        for (client, Bucket { milli, at_ms }) in BUCKETS.iter() {
            if milli > capacity * 1000 {
                return Err(format!("{client} has {milli} thousandths of {capacity}"));
            }
            let full_ms = at_ms + (capacity * 1000 - milli).div_ceil(per_second);
            if !FULL.has((full_ms, &client)) {
                return Err(format!("{client} is full at {full_ms}, but not in the list"));
            }
            kept += 1;
        }
        match FULL.keys(..).count() {
            listed if listed == kept => Ok(()),
            listed => Err(format!("{kept} buckets, but {listed} will be full")),
        }
    }
}

fn config() -> Config {
    CONFIG.get().expect("init stores the configuration")
}

/// Returns the number of thousandths of a token that a client has now.
fn left(ctx: &Context, config: Config, client: &str) -> u64 {
    let full = config.capacity * 1000;
    // One token per second is one thousandth of a token per millisecond.
    BUCKETS.get(client).map_or(full, |Bucket { milli, at_ms }| {
        full.min(milli + ctx.time_ms.saturating_sub(at_ms).saturating_mul(config.per_second))
    })
}

fn fill(now_ms: u64, Config { capacity, per_second }: Config, client: &str, milli: u64) {
    let full_ms = |milli: u64, at_ms: u64| at_ms + (capacity * 1000 - milli).div_ceil(per_second);
    if let Some(Bucket { milli, at_ms }) = BUCKETS.get(client) {
        FULL.delete((full_ms(milli, at_ms), client));
    }
    FULL.put((full_ms(milli, now_ms), client), &());
    BUCKETS.put(client, &Bucket { milli, at_ms: now_ms });
}

pgraft_sdk::export!(Limiter, tables = [CONFIG, BUCKETS, FULL]);
