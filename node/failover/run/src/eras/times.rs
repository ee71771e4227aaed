//! Parses and prints the times of recovery targets, in the zone of PostgreSQL's log. It calls the
//! program `date`, which knows the zones and works without a running server. A text whose meaning
//! `date` would have to guess is refused, because a wrong target restores the wrong data.

use std::path::Path;

use pgraft_failover::{Lsn, RecoveryTarget};
use tokio::process::Command;

use crate::config::Configuration;
use crate::error::{Result, retryable};
use crate::postgres::children::output;

async fn date(zone: &str, text: &str, format: &str) -> Result<String> {
    output(Command::new("date").env("TZ", zone).env("LC_ALL", "C").args(["-d", text, format])).await
}

/// Microseconds since 1970. A time without a zone has that of the server's log.
pub(crate) async fn parse(config: &Configuration, text: &str) -> Result<u64> {
    parse_in(&config.setting("log_timezone").await?, text).await
}

/// Parses the value of `--to`, an LSN or a time. Also returns its text for messages.
pub(crate) async fn parse_target(
    config: &Configuration,
    to: &str,
) -> Result<(RecoveryTarget, String)> {
    if let Some(lsn) = Lsn::parse(to.trim()) {
        return Ok((RecoveryTarget::Lsn(lsn), lsn.to_string()));
    }
    let us = parse(config, to).await?;
    Ok((RecoveryTarget::Time(us), format_time(config, us).await?))
}

async fn parse_in(default_zone: &str, text: &str) -> Result<u64> {
    let is_zone =
        |name: &str| name.contains('/') && Path::new("/usr/share/zoneinfo").join(name).is_file();
    let text = text.trim().trim_matches(['\'', '"']);
    let (time, zone) = match text.rsplit_once(' ') {
        Some((time, zone)) if is_zone(zone) => (time, zone),
        _ => (text, default_zone),
    };
    // `date` would complete a lone number or day, and applies "ago" only to the last unit.
    let numbers = time.split(|it: char| !it.is_ascii_digit()).filter(|it| !it.is_empty()).count();
    let has_known_form =
        time.contains(':') || (time.ends_with(" ago") && numbers < 2) || time == "now";
    // A unit after a time of day moves that time, and a single letter is a military zone. Only
    // the T and the Z of ISO 8601 are allowed.
    let lower = time.to_lowercase();
    let is_misleading = |word: &str| {
        let is_unit = ["sec", "min", "hour"].iter().any(|unit| word.starts_with(unit));
        (is_unit && time.contains(':')) || (word.len() == 1 && !["t", "z"].contains(&word))
    };
    let has_misleading_word = lower.split(|it: char| !it.is_alphabetic()).any(is_misleading);
    // With slashes, `date` guesses the order of day and month. It takes "- 5" for a zone.
    let has_misleading_sign = ["/", "- ", "+ "].iter().any(|it| time.contains(it));
    let is_unambiguous = has_known_form && !has_misleading_word && !has_misleading_sign;
    match date(zone, time, "+%s%6N").await.ok().and_then(|us| us.parse().ok()) {
        Some(us) if is_unambiguous && is_repeated(zone, time, us / 1_000_000).await => {
            retryable(format!(
                "{text:?} occurs twice in {zone}, because the clocks were set back; write it with \
                 its offset from UTC, such as +02"
            ))
        }
        Some(us) if is_unambiguous => Ok(us),
        _ => retryable(format!(
            "{text:?} is neither a time of day nor a position in the WAL; write for example \
             \"2026-01-31 09:30:00+01\", \"10 minutes ago\" or 0/3000148"
        )),
    }
}

/// Whether a time of day has no zone, and the clocks also show it an hour earlier or later.
async fn is_repeated(zone: &str, time: &str, seconds: u64) -> bool {
    let clock = async |seconds: u64| date(zone, &format!("@{seconds}"), "+%T").await;
    // `date` refuses a second zone, so it accepts an added Z only if the text has none.
    time.contains(':')
        && date(zone, &format!("{time} Z"), "+%T").await.is_ok()
        && [clock(seconds.saturating_sub(3_600)).await, clock(seconds + 3_600).await]
            .contains(&clock(seconds).await)
}

/// Formats microseconds since 1970, with the offset from UTC.
pub(crate) async fn format_time(config: &Configuration, us: u64) -> Result<String> {
    let seconds = format!("@{}.{:06}", us / 1_000_000, us % 1_000_000);
    date(&config.setting("log_timezone").await?, &seconds, "+%F %T.%6N%:z").await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn no_time_is_guessed() {
        // In this zone, the clocks go back from 03:00 to 02:00 on 2026-10-25.
        let parse = async |text| parse_in("CET-1CEST,M3.5.0,M10.5.0/3", text).await;
        for text in ["30 minutes 1 hour ago", "10:00 - 5 minutes", "2026-10-25 02:30"] {
            assert!(parse(text).await.is_err(), "{text}");
        }
        for text in ["a minute ago", "07:30h", "07:30 -5 minutes", "1:30 hours ago"] {
            assert!(parse(text).await.is_err(), "{text}");
        }
        for text in ["90 minutes ago", "now", "2026-10-25 03:00", "2026-10-25 02:30 CET"] {
            assert!(parse(text).await.is_ok(), "{text}");
        }
        assert_eq!(parse("2026-10-25 02:30+02").await, Ok(1_792_888_200_000_000));
    }
}
