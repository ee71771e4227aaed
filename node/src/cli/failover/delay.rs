//! `pgraft failover replay`, and the delay of `pgraft failover role`.

use clap::{ArgGroup, Args};
use pgraft_node::settings::units;
use pgraft_run_types::control::Request;
use pgraft_run_types::delay::DelayRequest;

const DELAYS_MS: std::ops::RangeInclusive<u128> = 1_000..=366 * 86_400_000;

#[derive(Debug, Args)]
#[command(group(ArgGroup::new("action").required(true)))]
pub(crate) struct Replay {
    /// Name of the delayed standby.
    name: String,
    /// Stop the replay. The server goes on storing WAL.
    #[arg(long, group = "action")]
    hold: bool,
    /// Replay the commits up to this time or position, whatever their age, and hold there. A time
    /// without a zone has that of PostgreSQL's log.
    #[arg(long, value_name = "TIME|LSN", group = "action")]
    to: Option<String>,
    /// End a hold. The server replays all that is older than its delay.
    #[arg(long, group = "action")]
    resume: bool,
}

impl Replay {
    pub(super) fn request(self) -> Request {
        let plain = if self.hold { DelayRequest::Hold } else { DelayRequest::Resume };
        Request::Delay { name: self.name, order: self.to.map_or(plain, DelayRequest::To) }
    }
}

/// Returns milliseconds. A delay needs a unit, and "no delay" is written as `0`, without one.
pub(super) fn parse(text: &str) -> Result<u64, String> {
    let words = [("day", "d"), ("hour", "h"), ("minute", "min"), ("second", "s"), ("sec", "s")];
    let shorten = |text: String, (word, unit): &(&str, &str)| {
        text.replace(&format!("{word}s"), word).replace(word, unit)
    };
    let ms = units::duration(&words.iter().fold(text.to_owned(), shorten)).map(|it| it.as_millis());
    let ms = ms.filter(|ms| DELAYS_MS.contains(ms)).or((text == "0").then_some(0));
    ms.and_then(|ms| ms.try_into().ok()).ok_or_else(|| {
        format!("{text:?} is not a delay; write 1s to 366d, such as 30min, 4h or \"2 days\", or 0")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_delay_needs_a_unit_and_is_shown_as_it_can_be_typed() {
        for text in ["4", "4M", "", "-4h", "4 months", "10ms", "9999d", "4h ago"] {
            assert!(parse(text).is_err(), "{text}");
        }
        for text in ["90m", "1.5h", "1 hour 30 minutes", "5400 secs"] {
            assert_eq!(parse(text).map(pgraft_run_types::delay::delay_text).unwrap(), "1h30min");
        }
    }
}
