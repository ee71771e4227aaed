//! The program `pgraft-compile` compiles one module in a separate process. The process has limits
//! on memory and CPU time, and its crash does not affect the node.
//!
//! A node starts the program and writes the component to its standard input. The program writes a
//! status byte (see `pgraft_engine::compiler_protocol`) to standard output, followed by the
//! compiled code or an error message. The exit code equals the status byte.

use std::io::{self, Read, Write};
use std::process::ExitCode;

use pgraft_engine::compiler_protocol::{
    COMPILED, CPU_SECONDS_MAX, FAILED, MEMORY_BYTES_MAX, REFUSED, STACK_BYTES, URGENT_VARIABLE,
};
use pgraft_engine::limits::COMPONENT_BYTES_MAX;
use rustix::process::{Resource, Rlimit};

/// Seconds between SIGXCPU, when the CPU time is used up, and SIGKILL.
const GRACE_SECONDS: u64 = 5;
/// The priority is lower than that of a node that continues to serve requests.
const NICE: i32 = 10;

fn main() -> ExitCode {
    if std::env::args_os().skip(1).eq(["--version"]) {
        let printed = writeln!(io::stdout(), "pgraft-compile {}", pgraft_version::text());
        return printed.map_or(ExitCode::from(FAILED), |()| ExitCode::SUCCESS);
    }
    if std::env::args_os().len() > 1 {
        eprintln!(
            "pgraft-compile takes no arguments: a node starts it, the component comes on standard \
             input and the compiled code goes to standard output"
        );
        return ExitCode::from(FAILED);
    }
    // Do not print panics. The answer reports them.
    std::panic::set_hook(Box::new(|_| {}));
    let (verdict, answer) = match answer() {
        Ok((verdict, answer)) => (verdict, answer),
        Err(why) => (FAILED, why.into_bytes()),
    };
    let mut out = io::stdout().lock();
    match out.write_all(&[verdict]).and_then(|()| out.write_all(&answer)).and_then(|()| out.flush())
    {
        Ok(()) => ExitCode::from(verdict),
        Err(error) => {
            eprintln!("pgraft-compile: write the answer: {error}");
            ExitCode::from(FAILED)
        }
    }
}

/// Returns the status byte, and the compiled code or an error message.
fn answer() -> Result<(u8, Vec<u8>), String> {
    limit().map_err(|error| format!("limit this process: {error}"))?;
    let mut component = Vec::new();
    let mut input = io::stdin().lock().take(COMPONENT_BYTES_MAX + 1);
    input.read_to_end(&mut component).map_err(|error| format!("read the component: {error}"))?;
    // The compiler needs a large stack for deeply nested code.
    let worker = std::thread::Builder::new().stack_size(STACK_BYTES);
    let worker = worker
        .spawn(move || compile(&component))
        .map_err(|error| format!("start a thread: {error}"))?;
    Ok(match worker.join() {
        Ok(Ok(code)) => (COMPILED, code),
        Ok(Err(why)) => (REFUSED, why.into_bytes()),
        Err(_panic) => (REFUSED, b"the compiler panicked on it".to_vec()),
    })
}

fn compile(component: &[u8]) -> Result<Vec<u8>, String> {
    let mut built_in = pgraft_bundle::modules().iter().chain(pgraft_bundle::earlier());
    let is_built_in = built_in.any(|module| module.component == component);
    // Each new node waits for the built-in modules, and these never change.
    if !is_built_in {
        pgraft_engine::inspect(component)?;
    }
    let precompile =
        if is_built_in { pgraft_engine::precompile_built_in } else { pgraft_engine::precompile };
    precompile(component).map_err(|error| format!("{error:#}"))
}

fn limit() -> rustix::io::Result<()> {
    let set = |resource, soft: u64, hard: u64| {
        // A lower hard limit stays: only root may raise it.
        let present = rustix::process::getrlimit(resource).maximum;
        let hard = present.map_or(hard, |present| present.min(hard));
        let limit = Rlimit { current: Some(soft.min(hard)), maximum: Some(hard) };
        rustix::process::setrlimit(resource, limit)
    };
    set(Resource::As, MEMORY_BYTES_MAX, MEMORY_BYTES_MAX)?;
    set(Resource::Cpu, CPU_SECONDS_MAX, CPU_SECONDS_MAX + GRACE_SECONDS)?;
    set(Resource::Core, 0, 0)?;
    if std::env::var_os(URGENT_VARIABLE).is_none() {
        rustix::process::nice(NICE)?;
    }
    // End this process together with the node, because nobody else reads the answer.
    #[cfg(target_os = "linux")]
    rustix::process::set_parent_process_death_signal(Some(rustix::process::Signal::KILL))?;
    Ok(())
}
