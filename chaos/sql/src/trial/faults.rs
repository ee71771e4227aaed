//! Runs the user's commands at random times, one fault after the other.

use std::fs::File;
use std::io::Write as _;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::atomic::Ordering;
use std::time::Duration;

use pgraft_servers::{at, poll};
use pgraft_transactions::notes::Note;
use rand::RngExt as _;
use rand::rngs::ChaCha8Rng;
use rand::seq::SliceRandom as _;

use super::options::Options;
use super::servers::{Server, masked};
use super::sessions::Sessions;
use super::stop;

const DEFAULT_INTERVAL: Duration = Duration::from_secs(10);

/// Returns when the last fault is healed.
pub(super) fn run(
    options: &Options,
    servers: &[Server],
    sessions: &Sessions<'_>,
    log: &Path,
    mut rng: ChaCha8Rng,
) {
    // A wait can take one and a half intervals, and each fault must get its turn.
    let waits = (options.fault.len() + options.heal.len()).max(2) as u32;
    let default = DEFAULT_INTERVAL.min(Duration::from_secs(options.seconds) / (2 * waits));
    let interval = options.interval.map_or(default, Duration::from_secs);
    let must_stop_within = |rng: &mut ChaCha8Rng| {
        let time = interval.mul_f64(rng.random_range(0.5..1.5));
        poll(time, || stop::is_requested().then_some(())).is_some()
    };
    let (recorder, mut count) = (&sessions.workload.recorder, 0);
    let mut order = Vec::from_iter(0..options.fault.len());
    let count_max = if options.once || order.is_empty() { order.len() } else { usize::MAX };
    while count < count_max && !must_stop_within(&mut rng) {
        if count % order.len() == 0 {
            order.shuffle(&mut rng);
        }
        let chosen = order[count % order.len()];
        let (fault, heal) = (&options.fault[chosen], options.heal.get(chosen));
        let primary = &servers[sessions.primary.load(Ordering::Relaxed) as usize - 1];
        let shell = |line| shell(line, &masked(line, servers), primary, log);
        recorder.fault(false, &masked(fault, servers));
        let mut result = shell(fault);
        if let Some(heal) = heal {
            if result.is_ok() {
                must_stop_within(&mut rng);
            }
            // A command that has failed may have done a part of its work.
            result = result.and(shell(heal));
        }
        recorder.fault(true, &masked(heal.unwrap_or(fault), servers));
        if result.is_err() {
            stop::request();
        }
        recorder.note(Note::Fault { place: chosen, error: result.err() });
        count += 1;
    }
}

fn shell(line: &str, shown: &str, primary: &Server, log: &Path) -> Result<(), String> {
    // A full disk must not prevent the healing.
    let file = File::options().create(true).append(true).open(log).ok();
    let file = file.filter(|mut it| writeln!(it, "$ {shown}").is_ok());
    let output =
        || file.as_ref().and_then(|it| it.try_clone().ok()).map_or(Stdio::null(), Stdio::from);
    let mut command = Command::new("/bin/sh");
    command.args(["-c", line]).env("PRIMARY_NUMBER", primary.number.to_string());
    command.env("PRIMARY_HOST", &primary.host).env("PRIMARY_PORT", &primary.port);
    command.stdin(Stdio::null()).stdout(output()).stderr(output());
    // Ctrl-C must reach neither the command nor a server that it has started.
    let mut child = command.process_group(0).spawn().map_err(at(Path::new("/bin/sh")))?;
    match poll(primary.timeout, || child.try_wait().ok().flatten()) {
        Some(status) if status.success() => Ok(()),
        Some(status) => Err(format!("{shown:?} has failed ({status})")),
        None => {
            #[expect(unsafe_code, reason = "std cannot signal a process group")]
            // SAFETY: takes only numbers. The child still exists, so the group is its own.
            unsafe {
                libc::killpg(child.id().cast_signed(), libc::SIGKILL);
            }
            let _killed = child.wait();
            Err(format!("{shown:?} was ended after the --timeout of {:?}", primary.timeout))
        }
    }
}
