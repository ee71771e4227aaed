//! Parses times, sizes and switches as people write them in postgresql.conf and for etcd.

use std::time::Duration;

/// The units of PostgreSQL and of Go, in seconds.
const TIME_UNITS: [(&str, f64); 10] = [
    ("ns", 1e-9),
    ("us", 1e-6),
    ("\u{b5}s", 1e-6),
    ("\u{3bc}s", 1e-6),
    ("ms", 1e-3),
    ("s", 1.0),
    ("m", 60.0),
    ("min", 60.0),
    ("h", 3600.0),
    ("d", 86_400.0),
];
/// Each unit is 1024 times the one before it, as in PostgreSQL.
const SIZE_UNITS: [[&str; 2]; 5] =
    [["b", ""], ["kb", "kib"], ["mb", "mib"], ["gb", "gib"], ["tb", "tib"]];

/// Parses one or more numbers with units, for example `7 d` or `1h30m0s`.
pub fn duration(text: &str) -> Option<Duration> {
    // `6M` can mean months. Taking it for minutes would delete history that should be kept.
    if text.matches(char::is_alphabetic).eq(["M"]) {
        return None;
    }
    let (mut rest, mut seconds) = (text.trim(), 0.0);
    loop {
        let (number, others) = rest.split_at(rest.find(char::is_alphabetic)?);
        let end = others.find(|it: char| !it.is_alphabetic()).unwrap_or(others.len());
        let (_, unit) = TIME_UNITS.iter().find(|it| it.0.eq_ignore_ascii_case(&others[..end]))?;
        seconds += number.trim().parse::<f64>().ok()? * unit;
        rest = &others[end..];
        if rest.is_empty() {
            return Duration::try_from_secs_f64(seconds).ok();
        }
    }
}

/// Parses a time, and rounds it to milliseconds. A number without a unit is milliseconds.
///
/// # Errors
/// A message that names the value and the units.
pub fn milliseconds(text: &str) -> Result<u64, String> {
    whole(text, 1.0).or_else(|| rounded(duration(text)?.as_secs_f64() * 1000.0)).ok_or_else(|| {
        format!(
            "{text:?} is not a time; write milliseconds, or a number with us, ms, s, min, h or d"
        )
    })
}

/// Parses whole seconds. A number without a unit is seconds.
///
/// # Errors
/// A message that names the value, with examples.
pub fn seconds(text: &str) -> Result<u64, String> {
    let with_unit =
        || milliseconds(text).ok().filter(|ms| ms % 1000 == 0 && duration(text).is_some());
    let seconds = text.parse().ok().or_else(|| Some(with_unit()? / 1000));
    seconds.ok_or_else(|| format!("{text:?} is no whole number of seconds; write 90, 90s or 2min"))
}

/// Parses a size. A number without a unit is bytes.
///
/// # Errors
/// A message that names the value and the units.
pub fn bytes(text: &str) -> Result<u64, String> {
    let lower = text.trim().to_ascii_lowercase();
    let number = lower.trim_end_matches(char::is_alphabetic);
    let unit = (0..).zip(SIZE_UNITS).find(|(_, names)| names.contains(&&lower[number.len()..]));
    unit.and_then(|(power, _)| whole(number, 1024_f64.powi(power))).ok_or_else(|| {
        format!("{text:?} is not a size; write bytes, or a number with B, kB, MB, GB or TB")
    })
}

/// Parses a switch.
///
/// # Errors
/// A message that names the value and the allowed ones.
pub fn switch(text: &str) -> Result<bool, String> {
    match text.trim().to_ascii_lowercase().as_str() {
        "on" | "true" | "t" | "yes" | "y" | "1" => Ok(true),
        "off" | "false" | "f" | "no" | "n" | "0" => Ok(false),
        _ => Err(format!("{text:?} is neither on nor off")),
    }
}

fn whole(number: &str, factor: f64) -> Option<u64> {
    rounded(number.trim().parse::<f64>().ok()? * factor)
}

fn rounded(number: f64) -> Option<u64> {
    (0.0..=u64::MAX as f64).contains(&number).then(|| number.round() as u64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_have_the_units_of_postgresql() {
        for text in ["1500", " 1500\r", "1500ms", "1.5s", "1.5 S", "1s 500ms", "1500000us", "1.5e3"]
        {
            assert_eq!(milliseconds(text), Ok(1500), "{text}");
        }
        assert_eq!(milliseconds("1min"), Ok(60_000));
        for text in ["", "s", "-1", "-1s", "1,5s", "1GB", "nan", "inf", "1e30", "1 000"] {
            assert!(milliseconds(text).unwrap_err().contains("min, h or d"), "{text}");
        }
    }

    #[test]
    fn sizes_have_the_units_of_postgresql() {
        for text in ["2147483648", "2147483648B", "2GB", "2 gb", "2GiB", "2048MB", "2097152kB"] {
            assert_eq!(bytes(text), Ok(2 << 30), "{text}");
        }
        assert_eq!(bytes("0.5TB"), Ok(1 << 39));
        for text in ["", "GB", "-1", "2G", "2s", "1,5GB", "inf", "99999999999TB"] {
            assert!(bytes(text).unwrap_err().contains("GB or TB"), "{text}");
        }
    }

    #[test]
    fn a_switch_is_on_or_off() {
        assert_eq!(["ON", "True", "1"].map(switch), [Ok(true), Ok(true), Ok(true)]);
        assert_eq!(["Off\r", "no", "0"].map(switch), [Ok(false), Ok(false), Ok(false)]);
        assert!(["", "o", "2"].map(switch).iter().all(Result::is_err));
    }
}
