//! The SDK for writing replicated state machines in Rust.
//!
//! A state machine is a type that implements one of two traits:
//! - [`typed::Machine`]: commands, replies and rows are Rust types. Start here.
//! - [`Machine`]: commands, replies and rows are bytes.
//!
//! [`export!`] turns either of them into a WASM module.
//!
//! All state is kept in [`storage`], an ordered key-value store. The host commits the changes
//! together with the log entry that caused them. A state machine has no clock and no random numbers
//! except those in its [`Context`], so that all replicas compute the same result.
//!
//! When compiled for `wasm32-unknown-unknown`, the functions of this crate call the host. For any
//! other target they use a store in memory (see [`native`]), so that you can test your state
//! machine with plain `cargo test`.
//!
//! ```text
//!  your type ──▶ typed::Machine ──▶ Machine ─┬─▶ export! ──▶ WASM module ──▶ storage of a node
//!                                            └─▶ native::Sandbox, native::Host ──▶ BTreeMap
//! ```
//!
//! # Building a module
//!
//! ```text
//! pgraft machine build my-machine
//! ```
//!
//! This command runs cargo for `wasm32-unknown-unknown` and converts the result into a WebAssembly
//! component. The stack of the module is smaller than the default of 1 MiB, because the host
//! creates a new instance for each log entry and has to clear the stack each time. To build a
//! module from a program, use the crate pgraft-build.

#![warn(missing_docs)]

pub mod codec;
mod export;
mod keyspace;
mod machine;

/// Bindings of the module interface, generated from `statemachines/wit`.
#[cfg(target_arch = "wasm32")]
#[allow(unsafe_code, missing_docs, reason = "generated: the boundary to the host is a C interface")]
pub mod bindings {
    wit_bindgen::generate!({
        path: "../wit/v0.1",
        world: "verified-machine",
        pub_export_macro: true,
        export_macro_name: "export_component",
        default_bindings_module: "pgraft_sdk::bindings",
    });
}
/// Bindings of the optional description of the tables.
#[cfg(target_arch = "wasm32")]
#[doc(hidden)]
#[allow(unsafe_code, missing_docs, reason = "generated: the boundary to the host is a C interface")]
pub mod layout_bindings {
    wit_bindgen::generate!({
        path: "../wit/v0.1",
        world: "description",
        pub_export_macro: true,
        export_macro_name: "export_layout",
        default_bindings_module: "pgraft_sdk::layout_bindings",
    });
}
#[cfg(target_arch = "wasm32")]
mod guest;
#[cfg(not(target_arch = "wasm32"))]
pub mod native;
#[cfg(feature = "typed")]
pub mod typed;

pub use keyspace::{Rows, Scan, prefix_end, scan, scan_back, scan_keys, successor};
pub use machine::{Machine, Result, each};

#[cfg(target_arch = "wasm32")]
pub use bindings::{
    exports::pgraft::machine::guest::{Manifest, Progress},
    pgraft::machine::{effects, events, log, storage, types::*},
};
#[cfg(target_arch = "wasm32")]
#[doc(hidden)]
pub use guest::{Shim, log_panics};
#[cfg(not(target_arch = "wasm32"))]
pub use native::interface::{
    Caller, Command, Context, Error, Manifest, Outcome, Progress, Trigger, effects, events, log,
    storage,
};

impl Error {
    /// Creates a rejection. `code` must be at least 100, because lower codes are reserved for the
    /// host.
    pub fn new(code: u32, message: impl Into<String>) -> Error {
        Error { code, message: message.into() }
    }
}

/// Sends a command to another state machine of this cluster. The command is applied exactly once.
/// Returns an id; the outcome arrives as [`Trigger::EffectDone`] with the same id.
pub fn send_command(machine: &str, payload: &[u8]) -> u64 {
    let mut request = Vec::with_capacity(4 + machine.len() + payload.len());
    request.extend_from_slice(&(machine.len() as u32).to_le_bytes());
    request.extend_from_slice(machine.as_bytes());
    request.extend_from_slice(payload);
    effects::request(COMMAND_EFFECT, &request)
}

/// Kind of the effect that sends a command to another state machine.
pub const COMMAND_EFFECT: &str = "command";
