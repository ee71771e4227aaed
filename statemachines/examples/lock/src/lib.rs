//! Example state machine: locks that expire, with fencing tokens.
//!
//! A lock expires if its owner does not renew it in time. Then another client can acquire it,
//! although the old owner may still believe that it holds the lock. Fencing tokens solve this
//! problem: every time a lock is acquired, its token increases. The resource that the lock protects
//! must refuse a token that is smaller than the largest token it has seen.
//!
//! There is no waiting queue. A client that is refused can watch the events of the lock and try
//! again.

use std::fmt;

use pgraft_sdk::typed::{Caller, Context, Machine, Rejection, Table, emit, wake_at};
use serde::{Deserialize, Serialize};

/// Maximum length of the names of locks and owners, in bytes.
pub const NAME_BYTES_MAX: usize = 128;
/// Maximum time for which a lock can be held without renewal, in milliseconds.
pub const TTL_MS_MAX: u64 = 86_400_000;
/// Maximum number of locks that one wake-up frees, because each publishes an event. The next
/// wake-up frees the rest.
const FREED_PER_WAKE_MAX: usize = 1_000;

/// Commands. The reply is the fencing token of the lock.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum Command {
    /// Acquires a free lock. If the owner already holds it, this renews the lock.
    Acquire {
        /// Name of the lock.
        name: String,
        /// Name of the new owner.
        owner: String,
        /// Time in milliseconds until the lock expires.
        ttl_ms: u64,
    },
    /// Extends the time of a lock.
    Renew {
        /// Name of the lock.
        name: String,
        /// The token from the reply to `acquire`.
        token: u64,
        /// Time in milliseconds from now until the lock expires.
        ttl_ms: u64,
    },
    /// Releases a lock.
    Release {
        /// Name of the lock.
        name: String,
        /// The token from the reply to `acquire`.
        token: u64,
    },
}

/// Queries.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum Query {
    /// Returns the current holder of a lock, if any.
    Holder(String),
}

/// The current holder of a lock.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Holder {
    /// Name of the owner.
    pub owner: String,
    /// Fencing token.
    pub token: u64,
    /// Time at which the lock expires, in Unix milliseconds. At this time it is already free.
    pub until_ms: u64,
}

/// Events. The topic is the name of the lock.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Event {
    /// A client acquired the lock.
    Acquired(Holder),
    /// The owner released the lock.
    Released,
    /// The lock expired.
    Expired,
}

/// Reasons to refuse a command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LockError {
    /// Another owner holds the lock.
    Held(Holder),
    /// The lock is not held with this token, for example because it expired.
    NotHeld {
        /// The token in the command.
        token: u64,
    },
    /// A name is empty or too long.
    Name {
        /// Length of the name in bytes.
        bytes: usize,
    },
    /// The time is 0 or too long.
    Ttl {
        /// The time in milliseconds.
        ms: u64,
    },
}

impl Rejection for LockError {
    fn code(&self) -> u32 {
        match self {
            LockError::Held(_) => 101,
            LockError::NotHeld { .. } => 102,
            LockError::Name { .. } => 103,
            LockError::Ttl { .. } => 104,
        }
    }
}

impl fmt::Display for LockError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            LockError::Held(Holder { owner, until_ms, .. }) => {
                write!(f, "the lock is held by {owner} until {until_ms} (Unix milliseconds)")
            }
            LockError::NotHeld { token } => write!(f, "the lock is not held with token {token}"),
            LockError::Name { bytes } => {
                write!(f, "a name has 1 to {NAME_BYTES_MAX} bytes, not {bytes}")
            }
            LockError::Ttl { ms } => write!(f, "the time must be 1 to {TTL_MS_MAX} ms, not {ms}"),
        }
    }
}

/// The row of a lock. It is kept after the release, because tokens must never be reused.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct Row {
    token: u64,
    holder: Option<(String, u64)>,
}

const LOCKS: Table<String, Row> = Table::new(1);
/// The times at which the held locks expire, in ascending order.
const DEADLINES: Table<(u64, String), ()> = Table::new(2);

/// The state machine.
pub struct Lock;

impl Machine for Lock {
    const NAME: &'static str = "lock";
    const VERSION: &'static str = "1.0.0";
    const KEYED: bool = true;

    type Config = ();
    type Command = Command;
    type Reply = u64;
    type Query = Query;
    type Answer = Option<Holder>;
    type Error = LockError;

    fn apply(ctx: &Context, _from: &Caller, command: Command) -> Result<u64, LockError> {
        let token = match command {
            Command::Acquire { name, owner, ttl_ms } => acquire(ctx, name, owner, ttl_ms)?,
            Command::Renew { name, token, ttl_ms } => {
                let Holder { owner, .. } = holder_with_token(ctx, &name, token)?;
                hold(&name, token, owner, deadline(ctx, ttl_ms)?);
                token
            }
            Command::Release { name, token } => {
                holder_with_token(ctx, &name, token)?;
                free(&name);
                emit(&name, &Event::Released);
                token
            }
        };
        set_timer();
        Ok(token)
    }

    fn query(ctx: &Context, query: Query) -> Result<Option<Holder>, LockError> {
        let Query::Holder(name) = query;
        Ok(holder(ctx, &name))
    }

    fn wake(ctx: &Context) -> Result<(), LockError> {
        let due = DEADLINES.keys(..(ctx.time_ms + 1, String::new())).take(FREED_PER_WAKE_MAX);
        let due: Vec<(u64, String)> = due.collect();
        for (_, name) in due {
            free(&name);
            emit(&name, &Event::Expired);
        }
        set_timer();
        Ok(())
    }

    fn command_key(command: &Command) -> Option<Vec<u8>> {
        let (Command::Acquire { name, .. }
        | Command::Renew { name, .. }
        | Command::Release { name, .. }) = command;
        Some(name.clone().into_bytes())
    }

    fn query_key(query: &Query) -> Option<Vec<u8>> {
        let Query::Holder(name) = query;
        Some(name.clone().into_bytes())
    }

    fn invariant(_ctx: &Context) -> Result<(), String> {
        let mut held = 0;
        for (name, Row { token, holder }) in LOCKS.iter() {
            if token == 0 {
                return Err(format!("{name} has a row, but was never acquired"));
            }
            let Some((_, until_ms)) = holder else { continue };
            held += 1;
            if !DEADLINES.has((until_ms, &name)) {
                return Err(format!("{name} is held until {until_ms}, but would never expire"));
            }
        }
        match DEADLINES.keys(..).count() {
            deadlines if deadlines == held => Ok(()),
            deadlines => Err(format!("{held} locks are held, but {deadlines} have a deadline")),
        }
    }
}

fn acquire(ctx: &Context, name: String, owner: String, ttl_ms: u64) -> Result<u64, LockError> {
    for text in [&name, &owner] {
        if !(1..=NAME_BYTES_MAX).contains(&text.len()) {
            return Err(LockError::Name { bytes: text.len() });
        }
    }
    let until_ms = deadline(ctx, ttl_ms)?;
    match holder(ctx, &name) {
        Some(held) if held.owner != owner => Err(LockError::Held(held)),
        Some(held) => {
            hold(&name, held.token, owner, until_ms);
            Ok(held.token)
        }
        None => {
            let token = LOCKS.get(&name).map_or(0, |row| row.token) + 1;
            hold(&name, token, owner.clone(), until_ms);
            emit(&name, &Event::Acquired(Holder { owner, token, until_ms }));
            Ok(token)
        }
    }
}

fn deadline(ctx: &Context, ttl_ms: u64) -> Result<u64, LockError> {
    let valid = (1..=TTL_MS_MAX).contains(&ttl_ms);
    if valid { Ok(ctx.time_ms + ttl_ms) } else { Err(LockError::Ttl { ms: ttl_ms }) }
}

/// Returns the holder at the current time. A lock whose time is over counts as free, even if the
/// timer has not deleted its holder yet.
fn holder(ctx: &Context, name: &str) -> Option<Holder> {
    let Row { token, holder } = LOCKS.get(name)?;
    let (owner, until_ms) = holder.filter(|(_, until_ms)| *until_ms > ctx.time_ms)?;
    Some(Holder { owner, token, until_ms })
}

fn holder_with_token(ctx: &Context, name: &str, token: u64) -> Result<Holder, LockError> {
    holder(ctx, name).filter(|held| held.token == token).ok_or(LockError::NotHeld { token })
}

fn hold(name: &str, token: u64, owner: String, until_ms: u64) {
    free(name);
    DEADLINES.put((until_ms, name), &());
    LOCKS.put(name, &Row { token, holder: Some((owner, until_ms)) });
}

fn free(name: &str) {
    let Some(Row { token, holder: Some((_, until_ms)) }) = LOCKS.get(name) else { return };
    DEADLINES.delete((until_ms, name));
    LOCKS.put(name, &Row { token, holder: None });
}

fn set_timer() {
    wake_at(DEADLINES.keys(..).next().map(|(until_ms, _)| until_ms));
}

pgraft_sdk::export!(Lock, tables = [LOCKS, DEADLINES]);
