//! Runs the user's commands at random times, one fault after the other.

use std::fs::File;
use std::io::Write as _;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::atomic::Ordering;
use std::time::Duration;

use pgraft_judge::Verdict;
use pgraft_servers::{at, poll};
use rand::RngExt as _;
use rand::rngs::ChaCha8Rng;
use rand::seq::SliceRandom as _;

use super::options::Options;
use super::servers::Server;
use super::sessions::Sessions;
use super::stop;

const DEFAULT_INTERVAL: Duration = Duration::from_secs(10);

/// Returns when the last fault is healed. `None` without `--fault`.
pub(super) fn run(
    options: &Options,
    servers: &[Server],
    sessions: &Sessions<'_>,
    log: &Path,
    mut rng: ChaCha8Rng,
) -> Option<Verdict> {
    options.fault.first()?;
    let default = DEFAULT_INTERVAL.min(Duration::from_secs(options.seconds) / 4);
    let interval = options.interval.map_or(default, Duration::from_secs);
    let must_stop_within = |rng: &mut ChaCha8Rng| {
        let time = interval.mul_f64(rng.random_range(0.5..1.5));
        poll(time, || stop::is_requested().then_some(())).is_some()
    };
    let (recorder, mut count) = (&sessions.workload.recorder, 0);
    let mut order = Vec::from_iter(0..options.fault.len());
    let count_max = if options.once { order.len() } else { usize::MAX };
    while count < count_max && !must_stop_within(&mut rng) {
        if count % order.len() == 0 {
            order.shuffle(&mut rng);
        }
        let chosen = order[count % order.len()];
        let (fault, heal) = (&options.fault[chosen], options.heal.get(chosen));
        let primary = &servers[sessions.primary.load(Ordering::Relaxed) as usize - 1];
        recorder.fault(false, fault);
        let mut result = shell(fault, primary, log);
        if let Some(heal) = heal {
            if result.is_ok() {
                must_stop_within(&mut rng);
            }
            // A command that has failed may have done a part of its work.
            result = result.and(shell(heal, primary, log));
        }
        recorder.fault(true, heal.unwrap_or(fault));
        if let Err(why) = result {
            stop::request();
            return Some(Verdict::unknown(format!("{why}; see {}", log.display())));
        }
        count += 1;
    }
    Some(match count {
        0 => Verdict::unknown("the test ended before the first fault; raise --seconds"),
        _ => Verdict::pass(format!("{count} carried out")),
    })
}

fn shell(line: &str, primary: &Server, log: &Path) -> Result<(), String> {
    let mut file = File::options().create(true).append(true).open(log).map_err(at(log))?;
    writeln!(file, "$ {line}").map_err(at(log))?;
    let mut command = Command::new("/bin/sh");
    command.args(["-c", line]).env("PRIMARY_NUMBER", primary.number.to_string());
    command.env("PRIMARY_HOST", &primary.host).env("PRIMARY_PORT", &primary.port);
    command.stdin(Stdio::null()).stdout(file.try_clone().map_err(at(log))?).stderr(file);
    // Ctrl-C must reach neither the command nor a server that it has started.
    let mut child = command.process_group(0).spawn().map_err(at(Path::new("/bin/sh")))?;
    match poll(primary.timeout, || child.try_wait().ok().flatten()) {
        Some(status) if status.success() => Ok(()),
        Some(status) => Err(format!("{line:?} has failed ({status})")),
        None => {
            #[expect(unsafe_code, reason = "std cannot signal a process group")]
            // SAFETY: takes only numbers. The child still exists, so the group is its own.
            unsafe {
                libc::killpg(child.id().cast_signed(), libc::SIGKILL);
            }
            let _killed = child.wait();
            Err(format!("{line:?} was ended after the --timeout of {:?}", primary.timeout))
        }
    }
}
