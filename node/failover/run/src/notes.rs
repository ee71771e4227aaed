//! The file of the keeper's [`Notes`], and the marker inside of the data directory.
//!
//! The file has the size of one sector and is overwritten in place. So a write is atomic, and works
//! on a full disk.

use std::fs;
use std::io::ErrorKind;
use std::path::Path;

use pgraft_failover::Position;
use pgraft_run_types::fence::MARKER;
use pgraft_supervisor::Contents;
use pgraft_supervisor::directory::{Found, Marker};
use pgraft_supervisor::keeper::{Condition, Notes, Wish};
use serde::{Deserialize, Serialize};

use crate::files;
use crate::trouble::{At, Result, refuse};

const NAME: &str = "notes";
const FILE_BYTES: usize = 512;
/// The second is written after the first era and during a delay, because older programs must not
/// use such a server.
const VERSIONS: [u32; 2] = [1, 2];

#[derive(Deserialize, Serialize)]
struct File {
    version: u32,
    identity: u64,
    starts: u64,
    system: u64,
    #[serde(with = "StoredContents")]
    contents: Contents,
    reached: Position,
    #[serde(with = "StoredCondition")]
    condition: Condition,
    #[serde(default)]
    archived: Option<Position>,
    // Release 3509273 ends here.
    #[serde(default)]
    is_new_copy: bool,
    #[serde(default)]
    wish: Option<String>,
    #[serde(default)]
    failed_turns: u8,
    #[serde(default)]
    usual_defects: u64,
    #[serde(default)]
    era: (u64, Option<u64>),
}

const WISHES: [(Wish, &str); 2] = [(Wish::Reinit, "reinit"), (Wish::Release, "release")];

#[derive(Deserialize, Serialize)]
#[serde(remote = "Contents", rename_all = "snake_case")]
enum StoredContents {
    Complete,
    Rewound(Position),
    Blank,
}

#[derive(Deserialize, Serialize)]
#[serde(remote = "Condition", rename_all = "snake_case")]
enum StoredCondition {
    Usable,
    Ruined,
    Promoted,
}

pub(crate) fn read(folder: &Path) -> Result<Notes> {
    let path = folder.join(NAME);
    let bytes = match fs::read(&path) {
        Err(error) if error.kind() == ErrorKind::NotFound => {
            let marker = Marker { identity: files::random(), starts: 0 };
            return Ok(Notes { marker, ..Notes::default() });
        }
        bytes => bytes.at(&path)?,
    };
    let read = serde_json::from_slice::<File>(&bytes).ok();
    let Some(it) = read.filter(|it| VERSIONS.contains(&it.version)) else {
        return refuse(format!(
            "{} is damaged, or was written by a later version of pgraft; use that version, or \
             remove the file, after which this server is blank",
            path.display()
        ));
    };
    let File { system, contents, reached, condition, archived, is_new_copy, failed_turns, .. } = it;
    let marker = Marker { identity: it.identity, starts: it.starts };
    let wish = WISHES.iter().find(|(_, name)| it.wish.as_deref() == Some(name)).map(|it| it.0);
    Ok(Notes {
        marker,
        system,
        contents,
        reached,
        condition,
        is_new_copy,
        archived,
        wish,
        failed_turns,
        usual_defects: it.usual_defects,
        era: it.era.0,
        next_era: it.era.1,
    })
}

pub(crate) fn write(folder: &Path, notes: Notes) -> Result<()> {
    write_for(folder, notes, false)
}

pub(crate) fn write_for(folder: &Path, notes: Notes, is_delayed: bool) -> Result<()> {
    let file = File {
        version: VERSIONS[usize::from(notes.era > 0 || notes.next_era.is_some() || is_delayed)],
        identity: notes.marker.identity,
        starts: notes.marker.starts,
        system: notes.system,
        contents: notes.contents,
        reached: notes.reached,
        condition: notes.condition,
        archived: notes.archived,
        is_new_copy: notes.is_new_copy,
        wish: WISHES.iter().find(|it| Some(it.0) == notes.wish).map(|it| it.1.to_owned()),
        failed_turns: notes.failed_turns,
        usual_defects: notes.usual_defects,
        era: (notes.era, notes.next_era),
    };
    let json = serde_json::to_string(&file).expect("all keys are strings");
    files::overwrite(&folder.join(NAME), format!("{json:0$}\n", FILE_BYTES - 1).as_bytes())
}

/// Marks the data directory as the newest one of this server.
pub(crate) fn mark(pgdata: &Path, Marker { identity, starts }: Marker) -> Result<()> {
    let text = format!("{identity} {starts}\nStart this server with pgraft run.\n");
    files::write(&pgdata.join(MARKER), text)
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
        let marker = read(folder.path()).unwrap().next_marker();
        mark(folder.path(), marker).unwrap();
        assert_eq!((found_in(folder.path(), 7).marker, marker.starts), (Some(marker), 1));
    }

    #[test]
    fn the_largest_notes_fit_and_damaged_ones_are_refused() {
        let folder = tempfile::tempdir().unwrap();
        let reached = Position { timeline: u32::MAX, lsn: u64::MAX };
        let largest = Notes {
            marker: Marker { identity: u64::MAX, starts: u64::MAX },
            system: u64::MAX,
            contents: Contents::Rewound(reached),
            reached,
            condition: Condition::Promoted,
            is_new_copy: false,
            archived: Some(reached),
            wish: Some(Wish::Release),
            failed_turns: u8::MAX,
            usual_defects: u64::MAX,
            era: u64::MAX,
            next_era: Some(u64::MAX),
        };
        write(folder.path(), largest).unwrap();
        assert_eq!(fs::read(folder.path().join(NAME)).unwrap().len(), FILE_BYTES);
        assert_eq!(read(folder.path()), Ok(largest));
        fs::write(folder.path().join(NAME), [0; FILE_BYTES]).unwrap();
        assert!(read(folder.path()).is_err());
    }
}
