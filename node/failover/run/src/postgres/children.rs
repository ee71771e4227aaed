//! Runs child programs: short ones whose output is needed ([`capture`]), long ones such as
//! `pg_basebackup` ([`run_tool`]), and temporary servers. Each run is an [`IoStep`], which the
//! status names if it is slow.
//!
//! Dropping the future kills the program with its children. The calling work counts as ended only
//! when they are all gone, so that none of them still writes when the next job begins.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::{Output, Stdio};
use std::time::Duration;

use rustix::process::{Pid, Signal, geteuid, kill_process_group};
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::{Child, Command};
use tokio::time::{sleep, timeout};

use super::process_tree;
use crate::error::{AtPath, Result, retryable};
use crate::scope::{self, WorkToken};
use crate::steps::{IoStep, Pace};

/// An environment variable for the programs that write into a data directory. Its value identifies
/// the server. So their children are found even after `setsid`, and after the end of `pgraft run`.
pub(crate) const WRITER_VARIABLE: &str = "PGRAFT_WRITES_FOR";
const QUICK_LIMIT: Duration = Duration::from_secs(60);
/// How long a child that has outlived its program can keep the pipe open.
const PIPE_POLL: Duration = Duration::from_millis(200);
const READY_POLL: Duration = Duration::from_millis(200);
/// How many lines are still read after a program has ended. Its children could write for ever.
const LATE_LINES_MAX: usize = 1_000;

/// A process group that is killed when this is dropped.
struct ProcessGroup {
    /// This is `None` once the program has ended by itself.
    leader: Option<Pid>,
    /// The program's value of [`WRITER_VARIABLE`].
    writer: Option<String>,
    /// The calling work counts as running while a clone of this token exists.
    owner: WorkToken,
}

impl ProcessGroup {
    fn of(child: &Child, command: &Command) -> ProcessGroup {
        let writer = command.as_std().get_envs().find(|(name, _)| *name == WRITER_VARIABLE);
        let writer = writer.and_then(|(_, value)| Some(value?.to_str()?.to_owned()));
        ProcessGroup { leader: pid_of(child), writer, owner: scope::current() }
    }
}

impl Drop for ProcessGroup {
    fn drop(&mut self) {
        let Some(leader) = self.leader else { return };
        let _ended = kill_process_group(leader, Signal::KILL);
        let writer = self.writer.take();
        scope::clean_up(self.owner.clone(), move || kill_all(Some(leader), writer.as_deref()));
    }
}

/// Kills the processes of a group, and those with this value of [`WRITER_VARIABLE`]. Waits for
/// their end.
pub(crate) fn kill_all(group: Option<Pid>, writer: Option<&str>) {
    let variable = writer.map(|value| format!("{WRITER_VARIABLE}={value}").into_bytes());
    // Takes a folder of `/proc`. Other users' processes and zombies are skipped: no signal would
    // remove them, and the loop would never end.
    let pid_to_kill = |folder: PathBuf| {
        let pid: i32 = folder.file_name()?.to_str()?.parse().ok()?;
        fs::metadata(&folder).ok().filter(|it| it.uid() == geteuid().as_raw())?;
        let stat = fs::read_to_string(folder.join("stat")).ok()?;
        // After the name come the state (Z for a zombie), the parent and the process group.
        let mut fields = stat.rsplit_once(") ")?.1.split(' ');
        fields.next().filter(|state| *state != "Z")?;
        let has = |variable: &Vec<u8>| {
            let all = fs::read(folder.join("environ")).unwrap_or_default();
            all.split(|byte| *byte == 0).any(|it| it == variable)
        };
        let its_group = Pid::from_raw(fields.nth(1)?.parse().ok().filter(|id| *id > 0)?);
        (its_group == group || variable.iter().any(has)).then_some(pid)
    };
    loop {
        let all = fs::read_dir("/proc").into_iter().flatten().flatten();
        let mut has_found_any = false;
        for pid in all.filter_map(|entry| pid_to_kill(entry.path())) {
            process_tree::signal(pid, Signal::KILL);
            has_found_any = true;
        }
        if !has_found_any {
            return;
        }
        std::thread::sleep(Duration::from_millis(10));
    }
}

/// Runs a short program, and captures its output. Afterwards, `command` has lost its arguments.
pub(crate) async fn capture(command: &mut Command) -> Result<Output> {
    let program = PathBuf::from(command.as_std().get_program());
    let name = program.file_name().unwrap_or_default().display();
    let run = async {
        let _step = IoStep::begin(&format!("ask {name}"), Pace::Quick).await?;
        let mut command = std::mem::replace(command, Command::new(&program));
        // On a busy computer, starting many programs on this thread would delay the heartbeats.
        let start = move || {
            command.stdout(Stdio::piped()).stderr(Stdio::piped()).process_group(0);
            command.spawn().map(|child| (ProcessGroup::of(&child, &command), child))
        };
        let (mut group, child) = scope::run_blocking(start).await.at(&program)?;
        let output = child.wait_with_output().await.at(&program)?;
        group.leader.take();
        Ok(output)
    };
    let late = |_| retryable(format!("{name} has not ended within {QUICK_LIMIT:?}"));
    timeout(QUICK_LIMIT, run).await.unwrap_or_else(late)
}

/// Like [`capture`], but returns the standard output, and fails if the program does.
pub(crate) async fn output(command: &mut Command) -> Result<String> {
    stdout_of(&capture(command).await?, command.as_std().get_program().as_ref())
}

pub(super) fn stdout_of(output: &Output, program: &Path) -> Result<String> {
    if !output.status.success() {
        let why = String::from_utf8_lossy(&output.stderr).trim().replace('\n', "; ");
        return retryable(format!("{} failed: {why}", program.display()));
    }
    Ok(String::from_utf8_lossy(&output.stdout).trim_end().to_owned())
}

/// Starts a program in a process group of its own, so that Ctrl-C reaches only `pgraft run`. The
/// program gets `parent_death_signal` when this thread ends.
#[expect(unsafe_code, reason = "std has no signal masks, and no signal at the parent's end")]
pub(crate) fn spawn(command: &mut Command, parent_death_signal: i32) -> Result<Child> {
    let program = PathBuf::from(command.as_std().get_program());
    let parent = std::process::id();
    // SAFETY: only system calls are made between fork and exec.
    unsafe {
        command.pre_exec(move || {
            let mut none = std::mem::zeroed();
            libc::sigemptyset(&raw mut none);
            libc::sigprocmask(libc::SIG_SETMASK, &raw const none, std::ptr::null_mut());
            // A shell starts background jobs with SIGQUIT ignored.
            libc::signal(libc::SIGQUIT, libc::SIG_DFL);
            libc::prctl(libc::PR_SET_PDEATHSIG, parent_death_signal);
            // If the parent has ended before `prctl`, the signal will never come.
            match std::os::unix::process::parent_id() == parent {
                true => Ok(()),
                false => Err(std::io::ErrorKind::BrokenPipe.into()),
            }
        });
    }
    command.process_group(0).spawn().at(&program)
}

/// Runs a slow program, whose messages go to our log. If it has [`WRITER_VARIABLE`], its children
/// are killed when it ends. If standard error is piped, a failure quotes its first error, or else
/// its last line.
pub(crate) async fn run_tool(name: &str, command: &mut Command) -> Result<()> {
    run_reading(name, command, |_| {}).await
}

/// Like [`run_tool`]. `on_line` gets each line of standard error, if that is piped.
pub(crate) async fn run_reading(
    name: &str,
    command: &mut Command,
    on_line: impl FnMut(&str),
) -> Result<()> {
    let _step = IoStep::begin(&format!("run {name}"), Pace::MayBeSlow).await?;
    run_to_end(name, command, on_line).await
}

/// Like [`run_tool`], for a server. Only its start and its shutdown are steps, so the status does
/// not call a server slow while it is ready.
pub(crate) async fn run_server(
    name: &str,
    command: &mut Command,
    is_ready: impl Fn() -> bool,
) -> Result<()> {
    let start = IoStep::begin(&format!("run {name}"), Pace::MayBeSlow).await?;
    let steps = async {
        while !is_ready() {
            sleep(READY_POLL).await;
        }
        drop(start);
        while is_ready() {
            sleep(READY_POLL).await;
        }
        let _stop = IoStep::begin(&format!("stop {name}"), Pace::MayBeSlow).await?;
        std::future::pending::<Result<()>>().await
    };
    tokio::select! {
        ended = run_to_end(name, command, |_| {}) => ended,
        failed = steps => failed,
    }
}

async fn run_to_end(
    name: &str,
    command: &mut Command,
    mut on_line: impl FnMut(&str),
) -> Result<()> {
    let mut child = spawn(command.stdout(std::io::stderr()), libc::SIGKILL)?;
    let mut group = ProcessGroup::of(&child, command);
    let mut lines = child.stderr.take().map(|pipe| BufReader::new(pipe).split(b'\n'));
    let mut first_error = None;
    let mut last_line = None;
    let mut late_lines = 0;
    // A surviving child can hold the pipe open. So once the program has ended, silence or too many
    // lines end the loop, too.
    while let Some(lines) = &mut lines {
        let has_ended = child.try_wait()?.is_some();
        let line = match timeout(PIPE_POLL, lines.next_segment()).await {
            Ok(line) => line?,
            Err(_) if has_ended => break,
            Err(_) => continue,
        };
        let Some(line) = line else { break };
        if has_ended {
            late_lines += 1;
            if late_lines > LATE_LINES_MAX {
                break;
            }
        }
        let line = String::from_utf8_lossy(&line);
        tracing::info!("{line}");
        on_line(&line);
        let is_error =
            ["error", "fatal", "panic"].iter().any(|it| line.to_lowercase().contains(it));
        let text = line.trim();
        if is_error && first_error.is_none() {
            first_error = Some(text.to_owned());
        }
        if !text.is_empty() {
            last_line = Some(text.to_owned());
        }
    }
    let status = child.wait().await?;
    // Without its leader, the group kills nothing when it is dropped.
    let leader = group.leader.take();
    if let Some(writer) = group.writer.take() {
        scope::run_blocking(move || kill_all(leader, Some(&writer))).await;
    }
    let error = first_error.or(last_line).map(|text| format!(": {text}")).unwrap_or_default();
    if status.success() { Ok(()) } else { retryable(format!("{name} failed ({status}){error}")) }
}

/// `None` after the child has been waited for, when the id can belong to another process.
pub(crate) fn pid_of(child: &Child) -> Option<Pid> {
    Pid::from_raw(child.id()?.try_into().ok()?)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::scope::Scope;

    #[tokio::test]
    async fn a_server_is_a_slow_step_only_while_it_is_not_ready() {
        // A line of `steps::slow` begins with the name of the work, and has the step in backticks.
        async fn until_named(step: Option<&str>) {
            let named = || crate::steps::slow().find(|it| it.starts_with("the show "));
            while named().as_deref().and_then(|it| it.split('`').nth(1)) != step {
                sleep(READY_POLL).await;
            }
        }
        let (is_ready, mut command) = (std::cell::Cell::new(false), Command::new("sleep"));
        let runs = scope::named("the show", run_server("it", command.arg("60"), || is_ready.get()));
        let observe = async {
            for (ready, step) in [(false, Some("run it")), (true, None), (false, Some("stop it"))] {
                is_ready.set(ready);
                until_named(step).await;
            }
        };
        tokio::select! {
            biased;
            ended = runs => panic!("the status was wrong until the server ended: {ended:?}"),
            () = observe => {}
        }
    }

    #[tokio::test]
    async fn no_child_of_a_writer_outlives_its_work() {
        // The script starts a daemon outside of its process group, which writes its id to `pid`.
        // Then the script fails, or hangs and is canceled. Either must end the daemon.
        for end in ["echo 'ERROR: first' >&2; echo 'error: second' >&2; exit 3", "sleep 600"] {
            let (folder, scope) = (tempfile::tempdir().unwrap(), Scope::default());
            let daemon = "setsid sh -c 'echo $$ > new; mv new pid; exec sleep 600' &";
            let mut command = Command::new("sh");
            command.args(["-c", &format!("{daemon} until [ -f pid ]; do sleep .01; done; {end}")]);
            command.current_dir(&folder).env(WRITER_VARIABLE, folder.path()).stderr(Stdio::piped());
            let file = folder.path().join("pid");
            let has_begun = async {
                while !file.exists() {
                    sleep(Duration::from_millis(10)).await;
                }
            };
            tokio::select! {
                result = scope.run("work", run_tool("it", &mut command)) => {
                    assert_eq!(result, retryable("it failed (exit status: 3): ERROR: first"));
                }
                () = has_begun, if end.starts_with("sleep") => {}
            }
            scope.ended().await;
            let title = format!("/proc/{}/cmdline", fs::read_to_string(file).unwrap().trim());
            assert_eq!(fs::read(title).unwrap_or_default(), b"", "{end}");
        }
    }
}
