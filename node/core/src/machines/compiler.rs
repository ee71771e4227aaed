//! Runs the program `pgraft-compile` to compile a module. A separate process has its own limits on
//! memory and time, and can crash without stopping the node. The functions block, so call them on a
//! worker thread.
//!
//! The node may run inside PostgreSQL. Therefore this file installs no signal handler and waits for
//! no child process but its own.

use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread;
use std::time::Duration;

use pgraft_engine::compiler_protocol::{
    CODE_BYTES_MAX, COMPILED, CPU_SECONDS_MAX, ERROR_BYTES_MAX, MEMORY_BYTES_MAX, REFUSED,
    URGENT_VARIABLE, WALL_SECONDS_MAX,
};

use crate::environment::clock::Deadline;

const PROGRAM: &str = "pgraft-compile";
/// Interval at which a child that has closed its output is checked for its end.
const POLL: Duration = Duration::from_millis(5);
/// Signals that end a process that ran out of CPU time (SIGXCPU), memory (SIGABRT) or stack
/// (SIGABRT or SIGSEGV).
const SIGXCPU: i32 = libc::SIGXCPU;
const SIGABRT: i32 = libc::SIGABRT;
const SIGSEGV: i32 = libc::SIGSEGV;

/// The share of the CPU that the compiler gets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Priority {
    /// Less than the node, which serves clients meanwhile.
    Background,
    /// The same as the node, which cannot serve without the module.
    Urgent,
}

/// Reason why a module was not compiled.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CompileError {
    /// The module is invalid, or needs more memory or time than allowed. Another node may be able
    /// to compile it, with another version of the compiler or on a faster server.
    #[error("{0}")]
    Refused(String),
    /// A failure of this node. Another attempt may succeed.
    #[error("{0}")]
    Failed(String),
}

/// Path of `pgraft-compile`: in the folder of the running program, or in its parent folder (cargo
/// puts test programs one folder deeper).
pub(crate) fn helper_program() -> PathBuf {
    let here = std::env::current_exe().unwrap_or_default();
    let folder = here.parent().unwrap_or(Path::new(""));
    let beside = folder.join(PROGRAM);
    match folder.parent().map(|around| around.join(PROGRAM)) {
        Some(above) if !beside.exists() && above.exists() => above,
        _ => beside,
    }
}

/// Compiles `component` for the wasmtime configuration of this node.
///
/// # Errors
/// [`CompileError`]. The child process has ended in any case.
pub(crate) fn compile(
    program: &Path,
    component: &[u8],
    priority: Priority,
) -> Result<Vec<u8>, CompileError> {
    compile_with_timeout(program, component, priority, Duration::from_secs(WALL_SECONDS_MAX))
}

fn compile_with_timeout(
    program: &Path,
    component: &[u8],
    priority: Priority,
    limit: Duration,
) -> Result<Vec<u8>, CompileError> {
    let deadline = Deadline::after(limit);
    let failed = |doing: &str, error: io::Error| {
        CompileError::Failed(format!("{doing} {}: {error}", program.display()))
    };
    let mut child = Command::new(program)
        .envs((priority == Priority::Urgent).then_some((URGENT_VARIABLE, "1")))
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .spawn()
        .map_err(|error| failed("start", error))?;
    let mut input = child.stdin.take().expect("it was asked for");
    let output = child.stdout.take().expect("it was asked for");
    let (sender, receiver) = mpsc::channel();
    let (answer, ended) = thread::scope(|scope| {
        // A write error is ignored: the child may answer without reading all its input.
        scope.spawn(move || input.write_all(component));
        scope.spawn(move || sender.send(read(output)));
        let answer = receiver.recv_timeout(limit);
        let ended = match answer {
            Ok(Ok(_)) => wait(&mut child, deadline),
            Ok(Err(_)) | Err(RecvTimeoutError::Timeout | RecvTimeoutError::Disconnected) => None,
        };
        // Killing the child also closes the pipes, so that both threads end.
        let ended = ended.map_or_else(|| kill(&mut child), Ok);
        (answer, ended)
    });
    let ended = ended.map_err(|error| failed("wait for", error))?;
    match answer {
        Ok(Ok(answer)) => verdict(answer, ended),
        Ok(Err(error)) => Err(failed("read the answer of", error)),
        Err(_) => Err(CompileError::Refused(format!(
            "compiling it took more than {} seconds",
            limit.as_secs()
        ))),
    }
}

/// Reads the child's output, up to the size limit.
fn read(output: impl Read) -> io::Result<Vec<u8>> {
    let mut answer = Vec::new();
    output.take(CODE_BYTES_MAX + 2).read_to_end(&mut answer)?;
    Ok(answer)
}

/// Waits for the end of a child that has closed its output. `None` when the deadline passes.
fn wait(child: &mut Child, deadline: Deadline) -> Option<ExitStatus> {
    loop {
        match child.try_wait() {
            Ok(Some(status)) => return Some(status),
            Ok(None) if !deadline.has_passed() => thread::sleep(POLL),
            Ok(None) | Err(_) => return None,
        }
    }
}

fn kill(child: &mut Child) -> io::Result<ExitStatus> {
    child.kill()?;
    child.wait()
}

fn verdict(mut answer: Vec<u8>, ended: ExitStatus) -> Result<Vec<u8>, CompileError> {
    if answer.len() as u64 > CODE_BYTES_MAX + 1 {
        return Err(CompileError::Refused(format!(
            "its compiled code has more than {CODE_BYTES_MAX} bytes"
        )));
    }
    match (answer.first().copied(), ended.code()) {
        (Some(COMPILED), Some(code)) if code == i32::from(COMPILED) && answer.len() > 1 => {
            Ok(answer.split_off(1))
        }
        (Some(REFUSED), Some(code)) if code == i32::from(REFUSED) => {
            Err(CompileError::Refused(error_text(&answer[1..])))
        }
        (None, None) => Err(crash(ended)),
        (first, _) => {
            let text = if first.is_some() { error_text(&answer[1..]) } else { String::new() };
            Err(CompileError::Failed(format!("{PROGRAM} ended with {ended}: {text}")))
        }
    }
}

/// The reason why a child ended without output.
fn crash(ended: ExitStatus) -> CompileError {
    use std::os::unix::process::ExitStatusExt;
    match ended.signal() {
        Some(SIGXCPU) => CompileError::Refused(format!(
            "compiling it took more than {CPU_SECONDS_MAX} seconds of CPU"
        )),
        Some(SIGABRT | SIGSEGV) => CompileError::Refused(format!(
            "compiling it took more than {} MiB of memory, or too much stack",
            MEMORY_BYTES_MAX >> 20
        )),
        _ => CompileError::Failed(format!("{PROGRAM} ended with {ended}")),
    }
}

fn error_text(bytes: &[u8]) -> String {
    let text = String::from_utf8_lossy(&bytes[..bytes.len().min(ERROR_BYTES_MAX)]);
    text.trim_end().to_owned()
}

#[cfg(test)]
mod tests;
