//! Writes `pg_hba.conf` or `pg_ident.conf` when the file is *shared*, which means that its rules
//! come from the cluster's settings.
//!
//! No text of the operator is lost. The server's own rules are kept in `NAME.own.conf`, and return
//! when the sharing ends. A shared file that was edited by hand is kept in `NAME.edited-N.conf`.

use std::path::Path;

use pgraft_client::socket::resolved;

use crate::error::Result;
use crate::files::{self, read};

/// The first line of a shared file, by which it is recognized.
pub(super) const HEADER: &str = "# pgraft run writes this file. Change it with `pgraft config`.\n";

/// What the versions of the settings say about one file.
#[derive(Default)]
pub(super) struct RulesUpdate {
    /// The rules to write. `None` brings the server's own rules back.
    pub(super) wanted: Option<String>,
    /// Whether the last version that has worked here shares the file.
    pub(super) was_shared: bool,
    /// The rules of the known versions, which need no copy.
    pub(super) known: Vec<String>,
}

impl RulesUpdate {
    pub(super) fn write(&self, path: &Path) -> Result<()> {
        let own_file = path.with_extension("own.conf");
        let old = read(path)?;
        let shared_rules = old.as_deref().and_then(without_header);
        // An edit can remove the header line. `NAME.own.conf` alone proves nothing, because a
        // rewind can bring that file from the primary.
        let is_shared = shared_rules.is_some() || (self.was_shared && files::exists(&own_file)?);
        let is_known = self.known.iter().any(|it| Some(it.as_bytes()) == shared_rules.as_deref());
        if is_shared && !is_known {
            keep_edited_copy(path, path)?;
        }
        match (&self.wanted, is_shared) {
            (Some(rules), _) => {
                // The sharing begins: save the own rules, after any other text in `NAME.own.conf`.
                if !is_shared && old.is_some() && read(&own_file)? != old {
                    keep_edited_copy(&own_file, path)?;
                    copy(path, &own_file)?;
                }
                files::update(path, format!("{HEADER}{rules}").as_bytes())
            }
            (None, true) => {
                // The sharing ends. If the own rules are lost, the shared ones stay, as own rules.
                files::write(path, read(&own_file)?.or(shared_rules).unwrap_or_default())?;
                files::remove(&own_file)
            }
            (None, false) => Ok(()),
        }
    }
}

/// The text without the line [`HEADER`]; `None` if it has no such line.
pub(super) fn without_header(text: &[u8]) -> Option<Vec<u8>> {
    let lines = text.split_inclusive(|byte| *byte == b'\n');
    let rest = Vec::from_iter(lines.filter(|it| it.trim_ascii() != HEADER.trim().as_bytes()));
    Some(rest.concat()).filter(|rest| rest.len() < text.len())
}

fn copy(from: &Path, to: &Path) -> Result<()> {
    files::replace(to, |fresh| files::copy_tree(&resolved(from), fresh))
}

/// Copies a file to the first free name beside the rules, unless an earlier copy is equal.
fn keep_edited_copy(file: &Path, rules: &Path) -> Result<()> {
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

    /// Updates the file, and asserts that it then has the `wanted` rules, or else the text "own".
    fn write(path: &Path, wanted: Option<&str>, was_shared: bool) {
        let known = ["first", "second"].map(str::to_owned).into();
        RulesUpdate { wanted: wanted.map(str::to_owned), was_shared, known }.write(path).unwrap();
        let expected = wanted.map_or("own".to_owned(), |rules| format!("{HEADER}{rules}"));
        assert_eq!(fs::read_to_string(path).unwrap(), expected);
    }

    #[test]
    fn the_own_rules_return_after_any_edit_and_the_edit_is_kept() {
        let shared = format!("{HEADER}first");
        // No edit, a line above, a line below, and two edits that remove the header.
        let edits = [&shared, &format!("top\n{shared}"), &format!("{shared}\nend"), "anew", ""];
        for (edit, next) in edits.iter().flat_map(|it| [(it, Some("second")), (it, None)]) {
            let folder = tempfile::tempdir().unwrap();
            let path = folder.path().join("pg_hba.conf");
            fs::write(&path, "own").unwrap();
            write(&path, Some("first"), false);
            fs::write(&path, edit).unwrap();
            [next, None, None].into_iter().for_each(|rules| write(&path, rules, true));
            let edited = fs::read_to_string(path.with_extension("edited-1.conf")).ok();
            assert_eq!(edited.as_deref(), Some(*edit).filter(|it| *it != shared));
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
