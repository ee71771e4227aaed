//! Checks that no timeline has two contents, with the files in the servers' `pg_wal`.
//!
//! After each scenario, the servers' history files must agree, and so must each page of WAL that
//! leads to the primary's last LSN. A difference means that two primaries wrote on one timeline.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use crate::testbed::at;

/// The name of a WAL segment has three parts of 8 hexadecimal digits: the timeline, the high half
/// of the LSN, and the number of the segment within that half.
pub(crate) const SEGMENT_NAME_LENGTH: usize = 24;
/// The bytes of `xlp_pageaddr` in the header of a WAL page.
const PAGE_ADDRESS: std::ops::Range<usize> = 8..16;

const PAGE_BYTES: usize = 8192;

/// The lines of a history file: each earlier timeline, and the position at which it ends.
pub(crate) type Ancestors = Vec<(u32, u64)>;
/// The history files, by timeline. That of a skipped timeline has no lines.
pub(crate) type Histories = BTreeMap<u32, Ancestors>;

/// Reads a position like `0/16B3748`.
pub(crate) fn parse_lsn(text: &str) -> Option<u64> {
    let (high, low) = text.split_once('/')?;
    Some(u64::from_str_radix(high, 16).ok()? << 32 | u64::from_str_radix(low, 16).ok()?)
}

/// The names in a folder, in order.
pub(crate) fn file_names(folder: &Path) -> Vec<String> {
    let entries = fs::read_dir(folder).into_iter().flatten().flatten();
    let mut names: Vec<String> = entries.flat_map(|it| it.file_name().into_string()).collect();
    names.sort_unstable();
    names
}

/// Reads the history files in a folder.
pub(crate) fn histories(folder: &Path) -> Result<Histories, String> {
    let mut histories = Histories::new();
    for name in file_names(folder) {
        let timeline = name.strip_suffix(".history").map(|hex| u32::from_str_radix(hex, 16));
        let Some(Ok(timeline)) = timeline else { continue };
        let file = folder.join(name);
        let text = fs::read_to_string(&file).map_err(at(&file))?;
        // The file of a timeline that pgraft has skipped has only comments, or a line for timeline
        // 0.
        let lines = text.lines().filter(|line| !line.is_empty() && !line.starts_with(['#', '0']));
        let parsed = lines.map(|line| {
            let mut words = line.split_whitespace();
            Some((words.next()?.parse().ok()?, parse_lsn(words.next()?)?))
        });
        let is_ordered = |lines: &Ancestors| {
            lines.is_sorted_by(|(one, end), (next, next_end)| one < next && end <= next_end)
                && lines.last().is_none_or(|(parent, _)| *parent < timeline)
        };
        let ancestors = parsed.collect::<Option<Ancestors>>().filter(is_ordered);
        histories.insert(timeline, ancestors.ok_or(format!("{} is not in order", file.display()))?);
    }
    Ok(histories)
}

/// Compares the history files of all servers, and their WAL that leads to `end` on `timeline`. The
/// first server is the primary. Returns the number of pages that were on two servers.
pub(crate) fn compare(servers: &[(u64, PathBuf)], timeline: u32, end: u64) -> Result<u64, String> {
    let (_, primary_folder) = &servers[0];
    let mut known = histories(primary_folder)?;
    let ancestors = known.get(&timeline).cloned().unwrap_or_default();
    // A server that began as a base backup lacks the history files of earlier timelines.
    // But the primary must have one for its own timeline, and for each number that its promotion
    // has skipped.
    let parent = ancestors.last().map_or(1, |(parent, _)| *parent);
    if let Some(gap) = (parent + 1..=timeline).find(|number| !known.contains_key(number)) {
        return Err(format!("the primary has no history file of timeline {gap}"));
    }
    let mut segments: BTreeMap<String, Vec<(u64, PathBuf)>> = BTreeMap::new();
    for (server, folder) in servers {
        for (number, lines) in histories(folder)?.into_iter().filter(|(_, it)| !it.is_empty()) {
            let other = known.insert(number, lines.clone());
            if other.is_some_and(|other| !other.is_empty() && other != lines) {
                return Err(format!("n{server} has another history of timeline {number}"));
            }
        }
        for name in file_names(folder).into_iter().filter(|name| name.len() == SEGMENT_NAME_LENGTH)
        {
            segments.entry(name.clone()).or_default().push((*server, folder.join(name)));
        }
    }
    let timeline_at = |lsn: u64| match ancestors.iter().find(|(_, end)| lsn < *end) {
        Some((ancestor, _)) => *ancestor,
        None => timeline,
    };
    let mut pages = 0;
    for (name, files) in segments.iter().filter(|(_, files)| files.len() > 1) {
        // A checkpoint may remove a file meanwhile.
        let read = files.iter().filter_map(|(server, file)| Some((*server, fs::read(file).ok()?)));
        let files: Vec<(u64, Vec<u8>)> = read.collect();
        let size = files.iter().map(|(_, bytes)| bytes.len() as u64).max().unwrap_or(0);
        let part = |from: usize| u64::from_str_radix(&name[from..from + 8], 16).unwrap_or(0);
        let [file_timeline, high_half, segment] = [0, 8, 16].map(part);
        let start = (high_half << 32) + segment * size;
        let last = (start + size).min(end).saturating_sub(1);
        // If a timeline ends within a segment, only the file of the next one is complete.
        if start < end && u64::from(timeline_at(last)) == file_timeline {
            pages +=
                compare_pages(&files, start, last + 1).map_err(|it| format!("{name}: {it}"))?;
        }
    }
    Ok(pages)
}

/// Compares the servers' files of one segment, from its first LSN `start` to `end`. Returns the
/// number of pages that at least two servers have.
fn compare_pages(files: &[(u64, Vec<u8>)], start: u64, end: u64) -> Result<u64, String> {
    let mut shared = 0;
    let length = usize::try_from(end - start).unwrap_or(0);
    for offset in (0..length).step_by(PAGE_BYTES) {
        // A page contains its own position, unless it is unused or from a recycled file.
        let address = (start + offset as u64).to_ne_bytes();
        let range = offset..length.min(offset + PAGE_BYTES);
        let pages = files.iter().filter_map(|(server, it)| Some((server, it.get(range.clone())?)));
        let pages: Vec<_> =
            pages.filter(|(_, page)| page.get(PAGE_ADDRESS) == Some(&address)).collect();
        if let Some([one, other]) = pages.windows(2).find(|pair| pair[0].1 != pair[1].1) {
            return Err(format!("n{} and n{} differ in the page at byte {offset}", one.0, other.0));
        }
        shared += u64::from(pages.len() > 1);
    }
    Ok(shared)
}

#[cfg(test)]
mod tests {
    use super::*;

    const SEGMENT: u64 = 4 * PAGE_BYTES as u64;
    /// Timeline 1 ends in the segment 2, and timeline 3 in the third page of the segment 3.
    const END: u64 = 3 * SEGMENT + 2 * PAGE_BYTES as u64 + 100;
    const FILES: [&str; 5] = [
        "000000010000000000000001",
        "000000010000000000000002",
        "000000030000000000000002",
        "000000030000000000000003",
        "000000030000000000000004",
    ];

    /// Compares two equal servers, after a change of the given one.
    fn compared(server: usize, change: impl Fn(&Path)) -> Result<u64, String> {
        let folders = [tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap()];
        for folder in folders.iter().map(tempfile::TempDir::path) {
            fs::write(folder.join("00000002.history"), "# skipped\n").unwrap();
            fs::write(folder.join("00000003.history"), "1\t0/10100\tno target\n").unwrap();
            for name in FILES {
                let start = name[16..].parse::<u64>().unwrap() * SEGMENT;
                let mut bytes = vec![7; SEGMENT as usize];
                for (page, address) in bytes.chunks_mut(PAGE_BYTES).zip((start..).step_by(8192)) {
                    page[PAGE_ADDRESS].copy_from_slice(&address.to_ne_bytes());
                }
                fs::write(folder.join(name), bytes).unwrap();
            }
        }
        change(folders[server].path());
        compare(&[(1, folders[0].path().into()), (2, folders[1].path().into())], 3, END)
    }

    fn with_changed_byte(file: usize, offset: usize) -> Result<u64, String> {
        compared(1, |folder| {
            let mut bytes = fs::read(folder.join(FILES[file])).unwrap();
            bytes[offset] ^= 1;
            fs::write(folder.join(FILES[file]), bytes).unwrap();
        })
    }

    #[test]
    fn bytes_outside_of_the_history_may_differ() {
        // The history has 4 pages in `FILES[0]`, 4 in `FILES[2]` and 3 in `FILES[3]`.
        assert_eq!(compared(1, |_| ()), Ok(11));
        // These are in timeline 1's incomplete last segment, at `END`, and after it.
        for (file, offset) in [(1, 5_000), (3, 2 * PAGE_BYTES + 100), (4, 50)] {
            assert_eq!(with_changed_byte(file, offset), Ok(11), "{file}");
        }
        // Byte 9 is in the page's address.
        assert_eq!(with_changed_byte(0, 9), Ok(10), "a page of a recycled file");
    }

    #[test]
    fn canary_other_wal_is_found() {
        for (file, offset) in [(0, 50), (2, 30_000), (3, 2 * PAGE_BYTES + 99)] {
            let error = with_changed_byte(file, offset).unwrap_err();
            assert!(error.starts_with(&format!("{}: n1 and n2 differ", FILES[file])), "{error}");
        }
    }

    #[test]
    fn canary_wrong_history_files_are_found() {
        let with = |text: &str| {
            compared(1, |it| fs::write(it.join("00000003.history"), text).unwrap()).unwrap_err()
        };
        assert_eq!(with("1\t0/10200\n"), "n2 has another history of timeline 3");
        for text in ["2\t0/100\n1\t0/200\n", "1\t0/200\n2\t0/100\n", "3\t0/100\n", "1\n"] {
            assert!(with(text).ends_with("is not in order"), "{text}");
        }
        let gap = compared(0, |folder| fs::remove_file(folder.join("00000002.history")).unwrap());
        assert_eq!(gap.unwrap_err(), "the primary has no history file of timeline 2");
    }
}
