//! Reads the threads, the children and the state of a process from /proc.

use std::fs;

pub(crate) fn threads(pid: u32) -> impl Iterator<Item = u32> {
    let threads = fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten();
    threads.filter_map(|thread| thread.file_name().to_str()?.parse().ok())
}

pub(crate) fn children_of(pid: u32) -> Vec<u32> {
    let list = |thread| fs::read_to_string(format!("/proc/{pid}/task/{thread}/children"));
    let lists: Vec<String> = threads(pid).flat_map(list).collect();
    lists.iter().flat_map(|list| list.split_whitespace()).flat_map(str::parse).collect()
}

/// The state letter in the text of a file `stat`.
pub(crate) fn state_in(stat: &str) -> Option<char> {
    // The process name before the state may contain any character, even a parenthesis.
    stat.rsplit_once(") ")?.1.chars().next()
}
