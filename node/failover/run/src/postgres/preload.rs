//! Makes the configuration files load the extension, which refuses a start without `pgraft run`.
//!
//! Our line overrules the operator's. So it remembers the list from which it was made, and is made
//! again when that has changed. Libraries that the operator has added to our line stay.

use std::fs;
use std::path::Path;

use super::children::{ask, output};
use super::programs::Programs;
use super::settings::{PRELOAD, list_items, show, with_pgraft};
use crate::error::{AtPath, Result};
use crate::files;
use crate::scope::run_blocking;

const END: &str = " # added by pgraft run";
const FROM: &str = " # from ";

/// The text without our lines, and the last of these without its end.
fn split(text: &[u8]) -> (Vec<u8>, Option<String>) {
    let (mut rest, mut ours) = (Vec::new(), None);
    for line in text.split_inclusive(|byte| *byte == b'\n') {
        match line.trim_ascii().strip_suffix(END.as_bytes()).filter(|it| !it.starts_with(b"#")) {
            Some(line) => ours = Some(String::from_utf8_lossy(line).into_owned()),
            None => rest.extend(line),
        }
    }
    (rest, ours)
}

async fn write(path: &Path, libraries: &str, from: &str) -> Result<()> {
    let wanted = with_pgraft(libraries).replace('\\', "\\\\").replace('\'', "''");
    let from = if from.is_empty() { String::new() } else { format!("{FROM}{from}") };
    // The file can be read-only, or a mount point in a container.
    let writable = fs::File::options().append(true).open(path);
    let (rest, _) = split(&writable.at(path).and_then(|_| files::required(path))?);
    let line = format!("\n{PRELOAD} = '{wanted}'{from}{END}\n");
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
    let (path, without) = (pgdata.join("postgresql.conf"), pgdata.join("pgraft.settings"));
    let (rest, Some(ours)) = split(&files::read(&path)?.unwrap_or_default()) else { return Ok(()) };
    let file = without.clone();
    run_blocking(move || files::remove(&file).and_then(|()| files::append(&file, &rest))).await?;
    let option = [format!("--config_file={}", without.display()).into()];
    let new = output(&mut show(programs, pgdata, &option, PRELOAD)).await;
    run_blocking(move || files::remove(&without)).await?;
    let (new, old) = (new?, ours.split_once(FROM).map_or("", |(_, old)| old));
    if new == old {
        return Ok(());
    }
    let effective = output(&mut show(programs, pgdata, &[], PRELOAD)).await?;
    write(&path, &merged(&new, old, &effective), &new).await
}

/// Adds our line, unless the extension is loaded without it.
pub(crate) async fn add(programs: &Programs, pgdata: &Path) -> Result<()> {
    let mut result = Ok(());
    for name in ["postgresql.conf", "postgresql.auto.conf"] {
        let said = ask(&mut show(programs, pgdata, &[], PRELOAD)).await?;
        let list = String::from_utf8_lossy(&said.stdout).trim_end().to_owned();
        // It fails if the files are in another folder. They then belong to the operator.
        if !said.status.success() || with_pgraft(&list) == list.trim() {
            break;
        }
        if let Err(why) = &result {
            tracing::warn!("adding pgraft to {PRELOAD} has failed: {why}; trying {name}");
        }
        result = write(&pgdata.join(name), &list, &list).await;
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
