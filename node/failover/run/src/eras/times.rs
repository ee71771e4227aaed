//! Times as people and PostgreSQL's log write them. `date` knows the zones, and works without a
//! running server.

use std::path::Path;

use tokio::process::Command;

use super::Workshop;
use crate::postgres::children::output;
use crate::trouble::{Result, passing};

async fn date(zone: &str, text: &str, format: &str) -> Result<String> {
    output(Command::new("date").env("TZ", zone).env("LC_ALL", "C").args(["-d", text, format])).await
}

/// Microseconds since 1970. A time without a zone has that of the server's log.
pub(crate) async fn parse(server: &Workshop, text: &str) -> Result<u64> {
    let is_zone =
        |name: &str| name.contains('/') && Path::new("/usr/share/zoneinfo").join(name).is_file();
    let (text, own) =
        (text.trim().trim_matches(['\'', '"']), server.setting("log_timezone").await?);
    let (time, zone) = text.rsplit_once(' ').filter(|it| is_zone(it.1)).unwrap_or((text, &own));
    // `date` would complete a lone number or day, and would guess the order of day and month.
    let is_clear =
        (time.contains(':') || time.ends_with(" ago") || time == "now") && !time.contains('/');
    match date(zone, time, "+%s%6N").await.ok().and_then(|us| us.parse().ok()) {
        Some(us) if is_clear => Ok(us),
        _ => passing(format!(
            "{text:?} is neither a time of day nor a position in the WAL; write for example \
             \"2026-01-31 09:30:00+01\", \"10 minutes ago\" or 0/3000148"
        )),
    }
}

pub(crate) async fn text(server: &Workshop, us: u64) -> Result<String> {
    let seconds = format!("@{}.{:06}", us / 1_000_000, us % 1_000_000);
    date(&server.setting("log_timezone").await?, &seconds, "+%F %T.%6N%:z").await
}
