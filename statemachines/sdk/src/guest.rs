//! Connects a [`Machine`] to the generated exports of the module. Compiled only for `wasm32`.

use core::marker::PhantomData;

use crate::bindings::exports::pgraft::machine::guest::Guest;
use crate::bindings::exports::pgraft::machine::verification::Guest as Verification;
use crate::{Command, Context, Error, Machine, Manifest, Outcome, Progress, Trigger, log, storage};

/// Sends panic messages to the node's log, because a module has no standard error. Every exported
/// function calls this, because any call may run in a new instance.
pub fn log_panics() {
    std::panic::set_hook(Box::new(|panic| {
        let text = panic.payload_as_str().unwrap_or("a panic");
        let place = panic.location().map_or(String::new(), |place| format!(" ({place})"));
        log::write(log::Level::Error, &format!("{text}{place}"));
    }));
}

/// Implements the exports of the module by calling the state machine `M`.
#[doc(hidden)]
pub struct Shim<M>(PhantomData<M>);

impl<M: Machine> Guest for Shim<M> {
    fn describe() -> Manifest {
        log_panics();
        M::manifest()
    }

    fn init(ctx: Context, config: Vec<u8>) -> Result<(), Error> {
        log_panics();
        M::init(&ctx, &config)
    }

    fn check(ctx: Context, command: Command) -> Result<(), Error> {
        log_panics();
        M::check(&ctx, &command)
    }

    fn apply(ctx: Context, commands: Vec<Command>) -> Vec<Outcome> {
        log_panics();
        M::apply_batch(&ctx, &commands)
    }

    fn react(ctx: Context, what: Trigger) -> Result<(), Error> {
        log_panics();
        // Like a rejected command, a rejected reaction leaves no writes.
        let mark = storage::mark();
        M::react(&ctx, &what).inspect_err(|_| storage::rollback_to(mark))
    }

    fn query(ctx: Context, request: Vec<u8>) -> Outcome {
        log_panics();
        M::query(&ctx, &request)
    }

    fn migrate(ctx: Context, from_schema: u32, step: u32) -> Result<Progress, Error> {
        log_panics();
        M::migrate(&ctx, from_schema, step)
    }
}

impl<M: Machine> Verification for Shim<M> {
    fn command_key(payload: Vec<u8>) -> Option<Vec<u8>> {
        log_panics();
        M::command_key(&payload)
    }

    fn query_key(request: Vec<u8>) -> Option<Vec<u8>> {
        log_panics();
        M::query_key(&request)
    }

    fn invariant(ctx: Context) -> Result<(), String> {
        log_panics();
        M::invariant(&ctx)
    }
}
