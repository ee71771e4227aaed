//! Remembers why the last wake-up of a machine has failed, in one file for each machine.
//!
//! The replicated state cannot have this: earlier versions apply the same entries without it.

use std::fs;
use std::path::Path;

use pgraft_host::WakeUps;

use crate::node::data_dir;

/// The log time, in Unix milliseconds, since which wake-ups fail with this message.
pub(crate) type TimerFailure = (u64, String);

pub(crate) fn read(dir: &Path, machine: &str) -> Option<TimerFailure> {
    let text = fs::read_to_string(dir.join(file(machine))).ok()?;
    let (time_ms, message) = text.strip_suffix('\n')?.split_once(' ')?;
    Some((time_ms.parse().ok()?, message.to_owned()))
}

pub(crate) fn record(dir: &Path, wake_ups: WakeUps) {
    for (machine, failure) in wake_ups {
        let stored = match failure {
            None => data_dir::remove(dir, &file(&machine)),
            Some((_, new)) if read(dir, &machine).is_some_and(|(_, old)| old == new) => Ok(()),
            Some((ms, new)) => data_dir::replace(dir, &file(&machine), &format!("{ms} {new}")),
        };
        if let Err(error) = stored {
            tracing::warn!(machine, %error, "the result of a wake-up is not stored");
        }
    }
}

fn file(machine: &str) -> String {
    format!("timer-failure-{machine}")
}
