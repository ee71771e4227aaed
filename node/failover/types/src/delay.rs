//! The requests for a delayed standby, and its status. Such a standby stores WAL at once, but
//! replays it only after a delay, so that an operator can still read the data from before a
//! mistake.

use serde::{Deserialize, Serialize};

/// What an operator can ask for. The answer comes when the server shows the effect.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum DelayRequest {
    /// Begins or changes the delay.
    Delay {
        /// The delay in milliseconds. 0 ends the delay.
        ms: u64,
        /// Without this, the delay can only grow.
        apply: bool,
    },
    /// Stops the replay.
    Hold,
    /// Replays up to this time or position, and holds there.
    To(String),
    /// Ends a hold.
    Resume,
}

/// The state of a delayed standby.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(default)]
pub struct DelayStatus {
    /// The delay. It is 0 while the server replays the rest of its WAL.
    pub ms: u64,
    /// Whether the operator holds the replay.
    pub held: bool,
    /// The time of the last replayed commit, in microseconds since 1970; 0 if it is not known.
    pub replayed_us: u64,
}

/// A delay as `--delay` accepts it, for example `1h30min`.
pub fn delay_text(mut ms: u64) -> String {
    let mut text = String::new();
    for (name, unit) in [("d", 86_400_000), ("h", 3_600_000), ("min", 60_000), ("s", 1_000)] {
        text.extend((ms >= unit).then(|| format!("{}{name}", ms / unit)));
        ms %= unit;
    }
    if ms > 0 || text.is_empty() { format!("{text}{ms}ms") } else { text }
}
