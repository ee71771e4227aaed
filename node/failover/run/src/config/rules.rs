//! Writes the shared `pg_hba.conf` and `pg_ident.conf`. The server's own rules wait beside them.
//! No text of the operator is overwritten without a copy.

use std::path::Path;

use pgraft_client::socket::resolved;

use crate::error::Result;
use crate::files::{self, read};

pub(super) const HEAD: &str = "# pgraft run writes this file. Change it with `pgraft config`.\n";

/// What the versions of the settings say about one file.
#[derive(Default)]
pub(super) struct Sharing {
    /// `None` brings the server's own rules back.
    pub(super) wanted: Option<String>,
    /// Whether the last good version shares the file.
    pub(super) was_shared: bool,
    /// The rules of the known versions, which need no copy.
    pub(super) known: Vec<String>,
}

impl Sharing {
    pub(super) fn write(&self, path: &Path) -> Result<()> {
        let (own, old) = (path.with_extension("own.conf"), read(path)?);
        let unmarked = old.as_deref().and_then(without_head);
        // An edit can remove the head, and a rewind can bring the primary's own file.
        let is_shared = unmarked.is_some() || (self.was_shared && files::exists(&own)?);
        let is_known = self.known.iter().any(|it| Some(it.as_bytes()) == unmarked.as_deref());
        if is_shared && !is_known {
            set_aside(path, path)?;
        }
        match (&self.wanted, is_shared) {
            (Some(rules), _) => {
                if !is_shared && old.is_some() && read(&own)? != old {
                    set_aside(&own, path)?;
                    copy(path, &own)?;
                }
                files::update(path, format!("{HEAD}{rules}").as_bytes())
            }
            (None, true) => {
                files::write(path, read(&own)?.or(unmarked).unwrap_or_default())?;
                files::remove(&own)
            }
            (None, false) => Ok(()),
        }
    }
}

/// The other lines, if the text has our head anywhere.
pub(super) fn without_head(text: &[u8]) -> Option<Vec<u8>> {
    let lines = text.split_inclusive(|byte| *byte == b'\n');
    let rest = Vec::from_iter(lines.filter(|it| it.trim_ascii() != HEAD.trim().as_bytes()));
    Some(rest.concat()).filter(|rest| rest.len() < text.len())
}

fn copy(from: &Path, to: &Path) -> Result<()> {
    files::replace(to, |fresh| files::copy_tree(&resolved(from), fresh))
}

/// Copies a file to the first free name beside the rules, unless an earlier copy is equal.
fn set_aside(file: &Path, rules: &Path) -> Result<()> {
    let Some(text) = read(file)? else { return Ok(()) };
    for path in (1..u32::MAX).map(|it| rules.with_extension(format!("edited-{it}.conf"))) {
        if read(&path)?.is_none_or(|earlier| earlier == text) {
            let (from, to) = (file.display(), path.display());
            tracing::warn!("the cluster's settings replace {from}; its text is kept in {to}");
            return copy(file, &path);
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    fn write(path: &Path, wanted: Option<&str>, was_shared: bool) {
        let known = ["first", "second"].map(str::to_owned).into();
        Sharing { wanted: wanted.map(str::to_owned), was_shared, known }.write(path).unwrap();
        let expected = wanted.map_or("own".to_owned(), |rules| format!("{HEAD}{rules}"));
        assert_eq!(fs::read_to_string(path).unwrap(), expected);
    }

    #[test]
    fn the_own_rules_return_after_any_edit_and_the_edit_is_kept() {
        let shared = format!("{HEAD}first");
        let edits = [&shared, &format!("top\n{shared}"), &format!("{shared}\nend"), "anew", ""];
        for (edit, next) in edits.iter().flat_map(|it| [(it, Some("second")), (it, None)]) {
            let folder = tempfile::tempdir().unwrap();
            let path = folder.path().join("pg_hba.conf");
            fs::write(&path, "own").unwrap();
            write(&path, Some("first"), false);
            fs::write(&path, edit).unwrap();
            [next, None, None].into_iter().for_each(|rules| write(&path, rules, true));
            let kept = fs::read_to_string(path.with_extension("edited-1.conf")).ok();
            assert_eq!(kept.as_deref(), Some(*edit).filter(|it| *it != shared));
        }
    }

    #[test]
    fn the_own_file_of_another_server_is_not_taken_for_ours() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("pg_hba.conf");
        fs::write(&path, "own").unwrap();
        fs::write(path.with_extension("own.conf"), "other").unwrap();
        [None, Some("first"), None].into_iter().for_each(|rules| write(&path, rules, false));
        assert_eq!(fs::read_to_string(path.with_extension("edited-1.conf")).unwrap(), "other");
    }
}
