//! The [`Machine`] trait for typed state machines, and its adapter to the trait that works with
//! bytes.

use std::fmt::Display;

use serde::Serialize;
use serde::de::DeserializeOwned;

use super::encoding::exact_json;
use super::{Encoding, MALFORMED};
use crate::{Caller, Context, Error, Outcome, Progress, Trigger};

/// A replicated state machine whose commands, replies and rows are Rust types.
///
/// The functions have no `self`, because the host creates a new instance for each log entry. Keep
/// everything that must survive in a [`super::Table`] or [`super::Item`].
///
/// The result of each function must depend only on the stored data, the [`Context`] and the
/// arguments. Clocks, random number generators, files and the network are not available.
pub trait Machine {
    /// Name of the module, for people.
    const NAME: &'static str;
    /// Version of the module (semantic versioning).
    const VERSION: &'static str = "0.0.0";
    /// Version of the data format in your tables. Increase it when rows must be converted.
    const SCHEMA: u32 = 1;
    /// The oldest schema from which [`Machine::migrate`] can convert.
    const MIGRATES_FROM: u32 = Self::SCHEMA;
    /// Description of the commands and queries for tools. Any text.
    const API: &'static str = "";
    /// True if each command and query touches only one key: see [`Machine::command_key`].
    const KEYED: bool = false;

    /// Configuration passed to [`Machine::init`]. If none is given, the default value is used.
    type Config: DeserializeOwned + Default;
    /// Commands change the state.
    type Command: Serialize + DeserializeOwned;
    /// Reply to a command.
    type Reply: Serialize + DeserializeOwned;
    /// Queries only read the state.
    type Query: Serialize + DeserializeOwned;
    /// Answer to a query.
    type Answer: Serialize + DeserializeOwned;
    /// Reason for refusing a command or query: [`Error`] itself, or your own type that implements
    /// [`Rejection`].
    type Error: Into<Error>;

    /// Initialises the state. Called once, in the log entry that creates the state machine.
    ///
    /// # Errors
    /// If the configuration is not acceptable. The state machine is then not created.
    fn init(_ctx: &Context, _config: Self::Config) -> Result<(), Self::Error> {
        Ok(())
    }

    /// Checks a command before it is written to the log, on a read-only snapshot. The state can
    /// change before the command is applied, so [`Machine::apply`] must check again.
    ///
    /// # Errors
    /// Refuses the command. It is then not written to the log.
    fn check(_ctx: &Context, _from: &Caller, _command: &Self::Command) -> Result<(), Self::Error> {
        Ok(())
    }

    /// Applies one command.
    ///
    /// # Errors
    /// Rejects the command. Its writes, events, effects and timer changes are undone.
    fn apply(
        ctx: &Context,
        from: &Caller,
        command: Self::Command,
    ) -> Result<Self::Reply, Self::Error>;

    /// Answers a query on a read-only snapshot. A write ends the call.
    ///
    /// # Errors
    /// Rejects the query.
    fn query(ctx: &Context, query: Self::Query) -> Result<Self::Answer, Self::Error>;

    /// Called when the timer set with [`super::wake_at`] has expired. The timer is then off; set it
    /// again if you need it.
    ///
    /// # Errors
    /// Undoes the changes made by this call, so the timer stays off. `pgraft machine show` has the
    /// error, and `pgraft machine wake` starts the timer again.
    fn wake(_ctx: &Context) -> Result<(), Self::Error> {
        Ok(())
    }

    /// Called when a command that this state machine sent with [`super::send_command`] has an
    /// outcome.
    ///
    /// # Errors
    /// Undoes the changes made by this call. The node writes the error to its log.
    fn effect_done(_ctx: &Context, _id: u64, _outcome: Outcome) -> Result<(), Self::Error> {
        Ok(())
    }

    /// Converts stored data from an older schema to [`Machine::SCHEMA`]. If it returns
    /// [`Progress::More`], it is called again with the next `step`. The first step is 0.
    ///
    /// # Errors
    /// If the data cannot be converted. All changes are undone and the old module stays active.
    fn migrate(_ctx: &Context, _from_schema: u32, _step: u32) -> Result<Progress, Self::Error> {
        Ok(Progress::Done)
    }

    /// Returns the key that a command touches, or `None` if it can touch any key. Testing tools
    /// call it if [`Machine::KEYED`] is true.
    fn command_key(_command: &Self::Command) -> Option<Vec<u8>> {
        None
    }

    /// Returns the key that a query reads, like [`Machine::command_key`].
    fn query_key(_query: &Self::Query) -> Option<Vec<u8>> {
        None
    }

    /// Checks a condition that must hold after every log entry. Testing tools call it. A node calls
    /// it once before an upgrade, to find out whether the new module can read the existing rows. It
    /// must not write.
    ///
    /// # Errors
    /// A description of the violation.
    fn invariant(_ctx: &Context) -> Result<(), String> {
        Ok(())
    }
}

/// Your own type for the reasons to refuse a command. Its `Display` text becomes the error message.
pub trait Rejection: Display {
    /// Code by which programs recognise the reason. Use codes from 101 on: 1 to 99 are reserved for
    /// the host, and 100 is [`MALFORMED`].
    fn code(&self) -> u32;
}

impl<R: Rejection> From<R> for Error {
    fn from(rejection: R) -> Error {
        let code = rejection.code();
        assert!(code > MALFORMED, "rejection code {code} is reserved; use codes from 101 on");
        Error::new(code, rejection.to_string())
    }
}

fn read<T: DeserializeOwned>(payload: &[u8]) -> Result<(Encoding, T), Error> {
    let encoding = Encoding::of(payload)?;
    Ok((encoding, encoding.decode(payload)?))
}

impl<M: Machine> crate::Machine for M {
    const NAME: &'static str = M::NAME;
    const VERSION: &'static str = M::VERSION;
    const SCHEMA: u32 = M::SCHEMA;
    const MIGRATES_FROM: u32 = M::MIGRATES_FROM;
    const API: &'static str = M::API;
    const KEYED: bool = M::KEYED;

    fn init(ctx: &Context, config: &[u8]) -> Result<(), Error> {
        let config = match config {
            [] => M::Config::default(),
            config => read(config)?.1,
        };
        M::init(ctx, config).map_err(Into::into)
    }

    fn check(ctx: &Context, command: &crate::Command) -> Result<(), Error> {
        let (_, parsed) = read(&command.payload)?;
        M::check(ctx, &command.caller, &parsed).map_err(Into::into)
    }

    fn apply(ctx: &Context, command: &crate::Command) -> Result<Vec<u8>, Error> {
        let (encoding, parsed) = read(&command.payload)?;
        let reply = M::apply(ctx, &command.caller, parsed).map_err(Into::into)?;
        if encoding == Encoding::Json && command.caller.principal.starts_with("sys:machine/") {
            return Ok(exact_json(&reply).unwrap_or_else(|| Encoding::Compact.encode(&reply)));
        }
        Ok(encoding.encode(&reply))
    }

    fn react(ctx: &Context, what: &Trigger) -> Result<(), Error> {
        match what {
            Trigger::Wake => M::wake(ctx),
            Trigger::EffectDone((id, outcome)) => M::effect_done(ctx, *id, outcome.clone()),
        }
        .map_err(Into::into)
    }

    fn query(ctx: &Context, request: &[u8]) -> Result<Vec<u8>, Error> {
        let (encoding, query) = read(request)?;
        let answer = M::query(ctx, query).map_err(Into::into)?;
        Ok(encoding.encode(&answer))
    }

    fn migrate(ctx: &Context, from_schema: u32, step: u32) -> Result<Progress, Error> {
        M::migrate(ctx, from_schema, step).map_err(Into::into)
    }

    fn command_key(payload: &[u8]) -> Option<Vec<u8>> {
        // A command that cannot be decoded touches no key. `None` ("any key") is still a safe
        // answer.
        read(payload).ok().and_then(|(_, command)| M::command_key(&command))
    }

    fn query_key(request: &[u8]) -> Option<Vec<u8>> {
        read(request).ok().and_then(|(_, query)| M::query_key(&query))
    }

    fn invariant(ctx: &Context) -> Result<(), String> {
        M::invariant(ctx)
    }
}
