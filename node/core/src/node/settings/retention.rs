//! The settings `auto_compaction_retention` and `auto_compaction_mode`.

use std::time::Duration;

use super::SettingsError;
use super::units::duration;

/// How much of the history of keys is kept.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Retention {
    /// Changes that are not older than this.
    Age(Duration),
    /// This number of the newest revisions.
    Revisions(i64),
}

impl Retention {
    /// Parses the two settings. `None` keeps everything.
    ///
    /// # Errors
    /// When they are invalid.
    pub fn parse(retention: &str, mode: &str) -> Result<Option<Retention>, SettingsError> {
        let invalid = || SettingsError::Retention(retention.to_owned(), mode.to_owned());
        let mode = mode.trim().to_ascii_lowercase();
        let retention = match (mode.as_str(), retention.trim().parse::<u32>()) {
            (_, Ok(0)) => return Ok(None),
            ("revision", Ok(kept)) => Retention::Revisions(i64::from(kept)),
            ("periodic", Ok(hours)) => Retention::Age(Duration::from_secs(u64::from(hours) * 3600)),
            ("periodic", Err(_)) => Retention::Age(duration(retention).ok_or_else(invalid)?),
            _ => return Err(invalid()),
        };
        Ok(Some(retention).filter(|it| *it != Retention::Age(Duration::ZERO)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_unit_depends_on_the_mode() {
        let hours = |hours: u64| Ok(Some(Retention::Age(Duration::from_secs(hours * 3600))));
        assert_eq!(Retention::parse("12h", "periodic"), hours(12));
        assert_eq!(Retention::parse("1", "periodic"), hours(1));
        assert_eq!(Retention::parse("120m", "periodic"), hours(2));
        assert_eq!(Retention::parse("1000", "revision"), Ok(Some(Retention::Revisions(1000))));
        assert_eq!(Retention::parse("0", "periodic"), Ok(None));
        assert_eq!(Retention::parse("0s", "periodic"), Ok(None));
        let error = Retention::parse("10m", "revision").unwrap_err().to_string();
        assert!(error.contains("\"10m\"") && error.contains("1000 with revision"), "{error}");
        Retention::parse("1", "daily").unwrap_err();
    }

    #[test]
    fn durations_of_etcd_are_valid() {
        for (text, minutes) in [("24h0m0s", 1440), ("1h30m", 90), ("1.5h", 90), ("30m60s", 31)] {
            let age = Retention::Age(Duration::from_secs(minutes * 60));
            assert_eq!(Retention::parse(text, "periodic"), Ok(Some(age)), "{text}");
        }
        for text in ["", "h", "1h30", "1w", "-1h", "1 0h", "m5", "6M"] {
            Retention::parse(text, "periodic").unwrap_err();
        }
    }

    #[test]
    fn units_of_postgresql_are_valid_in_any_case() {
        let week = Ok(Some(Retention::Age(Duration::from_secs(7 * 86_400))));
        for text in ["7d", "7 d", " 7D ", "10080min", "10080 MIN", "6d 23H60M", "604800000000us"] {
            assert_eq!(Retention::parse(text, "Periodic"), week, "{text}");
        }
        assert_eq!(Retention::parse(" 10 ", "REVISION"), Ok(Some(Retention::Revisions(10))));
    }
}
