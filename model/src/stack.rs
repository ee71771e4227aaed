//! Gives all threads of a program a stack that is large enough to run modules.

use std::env;
use std::os::unix::process::CommandExt as _;
use std::process::Command;

/// Stack size of a thread that runs modules.
const STACK_BYTES: usize = 2 * pgraft_host::STACK_BYTES_MAX;
/// The default stack size of new threads. stateright has no other setting for its threads.
const VARIABLE: &str = "RUST_MIN_STACK";

/// Runs the work of a program. Call this first in `main`, because it may restart the program with
/// another environment.
///
/// # Errors
/// If `work` fails or cannot be started.
pub fn with_large_stacks<T: Send + 'static>(work: fn() -> Result<T, String>) -> Result<T, String> {
    let bytes = env::var(VARIABLE).ok().and_then(|text| text.parse::<usize>().ok());
    if bytes.is_none_or(|bytes| bytes < STACK_BYTES) {
        let program = env::current_exe().map_err(|why| format!("this program: {why}"))?;
        let mut again = Command::new(program);
        again.args(env::args_os().skip(1)).env(VARIABLE, STACK_BYTES.to_string());
        return Err(format!("cannot restart this program with {VARIABLE}: {}", again.exec()));
    }
    // The stack of the main thread depends on `ulimit -s`.
    std::thread::spawn(work).join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}
