//! State machines whose commands, replies and rows are Rust types. Start here if you write your
//! own.
//!
//! Implement [`Machine`] and export it with [`crate::export!`]. Clients can send commands and
//! queries as JSON or in a compact binary format (see [`Encoding`]). Store your data in [`Table`]
//! (many values, each with a key) and [`Item`] (a single value).
//!
//! If you need your own binary format, implement [`crate::Machine`] instead.
//!
//! ```
//! use pgraft_sdk::typed::{Caller, Context, Error, Machine, Table};
//!
//! #[derive(serde::Serialize, serde::Deserialize)]
//! #[serde(rename_all = "snake_case")]
//! pub enum Command {
//!     Add(String),
//! }
//!
//! const COUNTS: Table<String, u64> = Table::new(1);
//!
//! pub struct Counter;
//!
//! impl Machine for Counter {
//!     const NAME: &'static str = "counter";
//!     type Config = ();
//!     type Command = Command;
//!     type Reply = u64;
//!     type Query = String;
//!     type Answer = u64;
//!     type Error = Error;
//!
//!     fn apply(_ctx: &Context, _caller: &Caller, command: Command) -> Result<u64, Error> {
//!         let Command::Add(name) = command;
//!         let count = COUNTS.get(&name).unwrap_or(0) + 1;
//!         COUNTS.put(&name, &count);
//!         Ok(count)
//!     }
//!
//!     fn query(_ctx: &Context, name: String) -> Result<u64, Error> {
//!         Ok(COUNTS.get(&name).unwrap_or(0))
//!     }
//! }
//!
//! # fn main() {
//! let mut sandbox = pgraft_sdk::native::Sandbox::<Counter>::new(()).unwrap();
//! assert_eq!(sandbox.apply(Command::Add("apples".into())), Ok(1));
//! assert_eq!(sandbox.apply_json(r#"{"add":"apples"}"#).unwrap(), "2");
//! # }
//! ```

mod encoding;
mod key;
mod layout;
mod machine;
mod row;
mod survey;
mod table;

use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::{events, storage};

pub use crate::{Caller, Context, Error, Outcome, Progress};
pub use encoding::{Encoding, MALFORMED, Malformed};
pub use key::{Key, KeyOf};
#[doc(hidden)]
pub use layout::describe;
pub use machine::{Machine, Rejection};
pub use table::{Entries, Item, Keys, Table};

/// Emits an event. The payload is encoded as JSON. To send other bytes, use
/// [`crate::events::emit`].
pub fn emit<T: Serialize + ?Sized>(topic: impl AsRef<[u8]>, payload: &T) {
    events::emit(topic.as_ref(), &Encoding::Json.encode(payload));
}

/// Sends a command to another state machine of this cluster. The command is applied exactly once.
/// Returns an id; [`Machine::effect_done`] receives the outcome with the same id. Decode it with
/// [`decode_reply`].
///
/// The command travels as JSON, so the names of its variants and fields must be those of the
/// receiver, and their order does not matter. What JSON cannot carry travels as with
/// [`send_compact`]: a plain number, NaN, `Some(None)`, or a map whose keys are structs or tuples.
pub fn send_command<T: Serialize + ?Sized>(machine: &str, command: &T) -> u64 {
    let reads_json = !["kv", "membership"].contains(&machine);
    match encoding::exact_json(command).filter(|json| reads_json && Encoding::of(json).is_ok()) {
        Some(json) => crate::send_command(machine, &json),
        None => send_compact(machine, command),
    }
}

/// Like [`send_command`], in the compact format. It has positions instead of names, so the receiver
/// must never change the order of its variants and fields.
pub fn send_compact<T: Serialize + ?Sized>(machine: &str, command: &T) -> u64 {
    crate::send_command(machine, &Encoding::Compact.encode(command))
}

/// Decodes the reply of another typed state machine to [`send_command`].
///
/// # Errors
/// If the other state machine rejected the command, or if its reply is not of type `T`.
pub fn decode_reply<T: DeserializeOwned>(outcome: &Outcome) -> Result<T, Error> {
    let reply = outcome.as_ref().map_err(Clone::clone)?;
    Ok(Encoding::of(reply).unwrap_or(Encoding::Json).decode(reply)?)
}

/// Sets the timer: the host calls [`Machine::wake`] at or after this time (Unix milliseconds).
/// There is only one timer; a new value replaces the old one, and `None` stops it. The timer runs
/// once: to be woken again, set it again.
pub fn wake_at(time_ms: Option<u64>) {
    // For the host, 0 stops the timer.
    storage::wake_at(time_ms.map_or(0, |time_ms| time_ms.max(1)));
}

/// Pseudorandom numbers that are equal on every replica. Do not use them for secrets.
///
/// This is the SplitMix64 generator (Steele, Lea, Flood 2014).
#[derive(Clone, Debug)]
pub struct Random {
    state: u64,
}

impl Random {
    /// Creates a generator from the seed of the log entry. All commands of one entry have the same
    /// seed, so pass a different `salt` for each command, or use [`Random::of_command`].
    pub fn new(ctx: &Context, salt: u64) -> Random {
        Random { state: ctx.seed ^ salt.wrapping_mul(0xd1b5_4a32_d192_ed03) }
    }

    /// Creates a generator whose numbers differ from those of every other command.
    pub fn of_command(ctx: &Context, from: &Caller) -> Random {
        Random::new(ctx, Random { state: from.session }.next_u64() ^ from.seq)
    }

    /// Returns the next random number.
    pub fn next_u64(&mut self) -> u64 {
        self.state = self.state.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut mixed = self.state;
        mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^ (mixed >> 31)
    }

    /// Returns a random number less than `end`. The numbers are equally likely, except for a
    /// negligible bias of at most `end` / 2^64.
    ///
    /// # Panics
    /// If `end` is 0.
    pub fn below(&mut self, end: u64) -> u64 {
        assert!(end > 0, "no number is less than 0");
        ((u128::from(self.next_u64()) * u128::from(end)) >> 64) as u64
    }
}
