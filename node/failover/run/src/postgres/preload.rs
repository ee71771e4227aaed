//! Adds pgraft to `shared_preload_libraries` in the configuration files. The extension is then also
//! loaded at a start without `pgraft run`, and can refuse that start.
//!
//! *Our line* is appended to the file, and so overrules the operator's line. Its comment records
//! the operator's list, and it is written again when that list has changed. Libraries that the
//! operator has added to our line stay. For example:
//!
//! `shared_preload_libraries = 'a, pgraft' # from a # added by pgraft run`

use std::fs;
use std::path::Path;

use super::children::{capture, output};
use super::programs::Programs;
use super::settings::{PRELOAD, list_items, show_command, with_pgraft};
use crate::error::{AtPath, Result};
use crate::files;
use crate::scope::run_blocking;

const OUR_SUFFIX: &str = " # added by pgraft run";
const FROM: &str = " # from ";

/// Returns the text without our lines, and the last of these without [`OUR_SUFFIX`].
fn split_off_our_line(text: &[u8]) -> (Vec<u8>, Option<String>) {
    let (mut rest, mut ours) = (Vec::new(), None);
    for line in text.split_inclusive(|byte| *byte == b'\n') {
        match line
            .trim_ascii()
            .strip_suffix(OUR_SUFFIX.as_bytes())
            .filter(|it| !it.starts_with(b"#"))
        {
            Some(line) => ours = Some(String::from_utf8_lossy(line).into_owned()),
            None => rest.extend(line),
        }
    }
    (rest, ours)
}

/// Replaces our line by one that loads `libraries` and pgraft. `from` is the operator's list.
async fn write_our_line(path: &Path, libraries: &str, from: &str) -> Result<()> {
    let wanted = with_pgraft(libraries).replace('\\', "\\\\").replace('\'', "''");
    let from = if from.is_empty() { String::new() } else { format!("{FROM}{from}") };
    // The file is opened only to fail early: it can be read-only, or a mount point in a container.
    let writable = fs::File::options().append(true).open(path);
    let (rest, _) = split_off_our_line(&writable.at(path).and_then(|_| files::required(path))?);
    let line = format!("\n{PRELOAD} = '{wanted}'{from}{OUR_SUFFIX}\n");
    let text = [rest.strip_suffix(b"\n").unwrap_or(&rest), line.as_bytes()].concat();
    let path = path.to_owned();
    run_blocking(move || files::write(&path, text)).await
}

/// The operator's `new` list, and what is in `effective` but did not come from the `old` one.
fn merged(new: &str, old: &str, effective: &str) -> String {
    let has = |list: &str, name: &str| list_items(list).any(|it| it.trim() == name);
    let added = list_items(effective).map(str::trim).filter(|it| !has(old, it) && !has(new, it));
    Vec::from_iter([new].into_iter().chain(added).filter(|it| !it.is_empty())).join(", ")
}

/// Lets a change of the operator's own line take effect.
pub(crate) async fn refresh(programs: &Programs, pgdata: &Path) -> Result<()> {
    let path = pgdata.join("postgresql.conf");
    let file_without_ours = pgdata.join("pgraft.settings");
    let (rest, Some(ours)) = split_off_our_line(&files::read(&path)?.unwrap_or_default()) else {
        return Ok(());
    };
    // Our line hides the operator's list, so `postgres -C` reads a temporary copy without it.
    let file = file_without_ours.clone();
    run_blocking(move || files::remove(&file).and_then(|()| files::append(&file, &rest))).await?;
    let option = [format!("--config_file={}", file_without_ours.display()).into()];
    let new = output(&mut show_command(programs, pgdata, &option, PRELOAD)).await;
    run_blocking(move || files::remove(&file_without_ours)).await?;
    let new = new?;
    let old = ours.split_once(FROM).map_or("", |(_, old)| old);
    if new == old {
        return Ok(());
    }
    let effective = output(&mut show_command(programs, pgdata, &[], PRELOAD)).await?;
    write_our_line(&path, &merged(&new, old, &effective), &new).await
}

/// Adds our line, unless the extension is loaded without it. If the line cannot be written to
/// `postgresql.conf`, or has no effect there, it goes into `postgresql.auto.conf`.
pub(crate) async fn add(programs: &Programs, pgdata: &Path) -> Result<()> {
    let mut result = Ok(());
    for name in ["postgresql.conf", "postgresql.auto.conf"] {
        // In the second round, this shows whether the line in the first file has taken effect.
        let answer = capture(&mut show_command(programs, pgdata, &[], PRELOAD)).await?;
        let list = String::from_utf8_lossy(&answer.stdout).trim_end().to_owned();
        // `postgres -C` fails if the files are outside of the data directory. Those are not edited.
        if !answer.status.success() || with_pgraft(&list) == list.trim() {
            break;
        }
        if let Err(why) = &result {
            tracing::warn!("adding pgraft to {PRELOAD} has failed: {why}; trying {name}");
        }
        result = write_our_line(&pgdata.join(name), &list, &list).await;
    }
    result
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn edits_of_both_lines_take_effect() {
        assert_eq!(merged("a", "", "pgraft"), "a, pgraft");
        assert_eq!(merged("", "a", "a, pgraft,b"), "pgraft, b");
        assert_eq!(merged("a,c", "", "a, pgraft"), "a,c, pgraft");
        assert_eq!(merged("b", "", "\"a,b,c\""), "b, \"a,b,c\"");
    }

    #[test]
    fn the_library_is_added_once() {
        assert_eq!(with_pgraft(" "), "pgraft");
        assert_eq!(with_pgraft("pgraft_other,auto_explain"), "pgraft_other,auto_explain, pgraft");
        for has_it in ["pgraft", "a, \"pgraft\" ,b", "$libdir/pgraft.so"] {
            assert_eq!(with_pgraft(has_it), has_it);
        }
    }
}
