//! What a server remembers about its data directory, outside of it, and how it recognises a data
//! directory that was restored from an older copy.
//!
//! The file has the size of one sector and is overwritten in place. So a write is atomic, and works
//! on a full disk.

use std::fs::{self, File};
use std::io::ErrorKind;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use pgraft_failover::Position;
use pgraft_run_types::fence::MARKER;
use pgraft_supervisor::Contents;
use serde::{Deserialize, Serialize};

use crate::files;
use crate::trouble::{At, Result, refuse};

const FILE_BYTES: usize = 512;
const VERSION: u32 = 1;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub(crate) struct Notes {
    version: u32,
    /// A random number. The marker in the data directory repeats it.
    pub(crate) identity: u64,
    /// The number of starts of PostgreSQL. The marker repeats it, too.
    pub(crate) starts: u64,
    /// The system identifier at the last start.
    pub(crate) system: u64,
    #[serde(with = "StoredContents")]
    pub(crate) contents: Contents,
    /// A replay of the data directory reaches at least this position.
    pub(crate) reached: Position,
    pub(crate) condition: Condition,
    /// How far the WAL archive is complete.
    #[serde(default)]
    pub(crate) archived: Option<Position>,
}

#[derive(Deserialize, Serialize)]
#[serde(remote = "Contents", rename_all = "snake_case")]
enum StoredContents {
    Complete,
    Rewound(Position),
    Blank,
}

/// Whether the data directory can be started in the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Condition {
    Usable,
    /// A rewind or a copy has begun and not ended.
    Ruined,
    /// It was promoted without an appointment, so its timeline is not its own.
    Promoted,
}

/// The notes, and their file.
pub(crate) struct Notebook {
    path: PathBuf,
    notes: Notes,
}

impl Notebook {
    pub(crate) fn read(folder: &Path) -> Result<Notebook> {
        let path = folder.join("notes");
        let notes = match fs::read(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound => Notes {
                version: VERSION,
                identity: crate::random(),
                starts: 0,
                system: 0,
                contents: Contents::Blank,
                reached: Position::default(),
                condition: Condition::Usable,
                archived: None,
            },
            bytes => match serde_json::from_slice::<Notes>(&bytes.at(&path)?) {
                Ok(notes) if notes.version == VERSION => notes,
                _ => {
                    return refuse(format!(
                        "{} is damaged, or was written by a later version of pgraft; use that \
                         version, or remove the file, after which this server is blank",
                        path.display()
                    ));
                }
            },
        };
        Ok(Notebook { path, notes })
    }

    pub(crate) fn notes(&self) -> Notes {
        self.notes
    }

    /// The change is on disk when this returns.
    pub(crate) fn change(&mut self, change: impl FnOnce(&mut Notes)) -> Result<()> {
        let mut notes = self.notes;
        change(&mut notes);
        if notes == self.notes {
            return Ok(());
        }
        let json = serde_json::to_string(&notes).expect("all keys are strings");
        let text = format!("{json:0$}\n", FILE_BYTES - 1);
        match File::options().write(true).open(&self.path) {
            Ok(file) => {
                let written = file.write_all_at(text.as_bytes(), 0);
                written.and_then(|()| file.sync_data()).at(&self.path)?;
            }
            Err(_) => files::write(&self.path, &text)?,
        }
        self.notes = notes;
        Ok(())
    }

    /// Marks the data directory as the newest one of this server.
    pub(crate) fn mark(&mut self, pgdata: &Path, system: u64) -> Result<()> {
        let Notes { identity, starts, .. } = self.notes;
        let text = format!("{identity} {}\nStart this server with pgraft run.\n", starts + 1);
        files::write(&pgdata.join(MARKER), &text)?;
        self.change(|notes| (notes.starts, notes.system) = (starts + 1, system))
    }
}

impl Notes {
    /// Why the data directory may lack commits that these notes promise, as far as its files show.
    pub(crate) fn sign_of_restore(&self, pgdata: &Path) -> Option<&'static str> {
        let marker = fs::read_to_string(pgdata.join(MARKER)).unwrap_or_default();
        let mut numbers = marker.split_whitespace().map(|word| word.parse::<u64>().ok());
        // Our own rewind or copy leaves a label, too.
        let has_run = self.contents == Contents::Complete || self.reached != Position::default();
        if numbers.next().flatten() != Some(self.identity) {
            Some("this server has not started it before")
        } else if numbers.next().flatten() < Some(self.starts) {
            Some("it is a copy from before the last start")
        } else if has_run && pgdata.join("backup_label").exists() {
            Some("it was restored from a backup")
        } else {
            None
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_older_or_foreign_data_directory_is_recognised() {
        let [folder, other, pgdata] = [(); 3].map(|()| tempfile::tempdir().unwrap());
        let (mut book, pgdata) = (Notebook::read(folder.path()).unwrap(), pgdata.path());
        let sign = || Notebook::read(folder.path()).unwrap().notes().sign_of_restore(pgdata);
        book.mark(pgdata, 7).unwrap();
        let older = fs::read(pgdata.join(MARKER)).unwrap();
        book.mark(pgdata, 7).unwrap();
        fs::write(pgdata.join("backup_label"), "").unwrap();
        assert_eq!(sign(), None);
        book.change(|notes| notes.contents = Contents::Complete).unwrap();
        assert_eq!(sign(), Some("it was restored from a backup"));
        fs::write(pgdata.join(MARKER), older).unwrap();
        assert_eq!(sign(), Some("it is a copy from before the last start"));
        Notebook::read(other.path()).unwrap().mark(pgdata, 7).unwrap();
        assert_eq!(sign(), Some("this server has not started it before"));
    }

    #[test]
    fn the_largest_notes_fit_and_damaged_ones_are_refused() {
        let folder = tempfile::tempdir().unwrap();
        let mut book = Notebook::read(folder.path()).unwrap();
        let reached = Position { timeline: u32::MAX, lsn: u64::MAX };
        let (identity, starts, system) = (u64::MAX, u64::MAX, u64::MAX);
        let (contents, condition) = (Contents::Rewound(reached), Condition::Promoted);
        let (version, archived) = (1, Some(reached));
        let largest =
            Notes { version, identity, starts, system, contents, reached, condition, archived };
        book.change(|notes| *notes = largest).unwrap();
        assert_eq!(fs::read(&book.path).unwrap().len(), FILE_BYTES);
        assert_eq!(Notebook::read(folder.path()).unwrap().notes(), largest);
        fs::write(&book.path, [0; FILE_BYTES]).unwrap();
        assert!(Notebook::read(folder.path()).is_err());
    }
}
