//! What a server remembers about its data directory, outside of it, and its marker inside.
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
use pgraft_supervisor::directory::{Found, Marker, Remembered};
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
    pub(crate) fn remembered(&self) -> Remembered {
        let Notes { identity, starts, system, contents, reached, .. } = *self;
        Remembered { marker: Marker { identity, starts }, system, contents, reached }
    }
}

/// What the files of a data directory show.
pub(crate) fn found_in(pgdata: &Path, system: u64) -> Found {
    let marker = fs::read_to_string(pgdata.join(MARKER)).ok().map(|text| {
        let number = |at| text.split_whitespace().nth(at).and_then(|it| it.parse().ok());
        Marker { identity: number(0).unwrap_or(0), starts: number(1).unwrap_or(0) }
    });
    let has = |name| pgdata.join(name).exists();
    Found { marker, system, has_label: has("backup_label"), is_standby: has("standby.signal") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_marker_repeats_the_notes() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path();
        for starts in 1..3 {
            Notebook::read(path).unwrap().mark(path, 7).unwrap();
            let noted = Notebook::read(path).unwrap().notes().remembered().marker;
            assert_eq!((found_in(path, 7).marker, noted.starts), (Some(noted), starts));
        }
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
