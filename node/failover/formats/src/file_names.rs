//! The names of the files in `pg_wal`. A segment's name consists of three numbers of eight
//! hexadecimal digits: the timeline, the upper 32 bits of the LSN, and the number of the segment
//! within those 4 GB.

use pgraft_failover::{Lsn, Timeline};

use crate::pg::XLOG_FNAME_LEN;

const DIGITS_PER_NUMBER: usize = XLOG_FNAME_LEN / 3;

/// The name of the segment that contains `lsn`. PostgreSQL's `XLogFileName`.
pub fn segment_name(timeline: Timeline, lsn: Lsn, segment_bytes: u64) -> String {
    let high = lsn.0 >> u32::BITS;
    let low = (lsn.0 & u64::from(u32::MAX)) / segment_bytes;
    format!("{timeline:08X}{high:08X}{low:08X}")
}

/// PostgreSQL's `TLHistoryFileName`.
pub fn history_name(timeline: Timeline) -> String {
    format!("{timeline:08X}.history")
}

/// The LSN at which the segment with this name begins. A suffix is ignored.
pub fn segment_start(name: &str, segment_bytes: u64) -> Option<Lsn> {
    let high = u64::from(nth_number(name, 1)?);
    let low = u64::from(nth_number(name, 2)?);
    Some(Lsn(high << u32::BITS | (low * segment_bytes)))
}

/// The timeline with which a segment's name begins. The rest of the name is not checked.
pub fn leading_timeline(name: &str) -> Option<Timeline> {
    nth_number(name, 0).map(Timeline)
}

/// The timeline in the name of a segment or a history file, also with a suffix such as `.ready`.
pub fn timeline_of(name: &str) -> Option<Timeline> {
    let (stem, suffix) = name.split_once('.').unwrap_or((name, ""));
    let is_segment = stem.len() == XLOG_FNAME_LEN;
    let is_history = stem.len() == DIGITS_PER_NUMBER && suffix.starts_with("history");
    let is_hex = stem.bytes().all(|byte| byte.is_ascii_hexdigit());
    if (is_segment || is_history) && is_hex { leading_timeline(stem) } else { None }
}

fn nth_number(name: &str, index: usize) -> Option<u32> {
    let digits = name.get(index * DIGITS_PER_NUMBER..)?.get(..DIGITS_PER_NUMBER)?;
    u32::from_str_radix(digits, 16).ok()
}
