//! The files of the keeper's [`Notes`] and [`Reach`], and the marker inside of the data directory.
//!
//! The notes have the size of one sector and are overwritten in place. So a write is atomic, and
//! works on a full disk.

use std::path::Path;

use pgraft_failover::{Era, Lsn, Position, Timeline};
use pgraft_run_types::fence::MARKER;
use pgraft_supervisor::Contents;
use pgraft_supervisor::directory::{Found, Marker};
use pgraft_supervisor::keeper::{Condition, Notes, OldFiles, Reach, Wish};
use serde::{Deserialize, Serialize};

use crate::files::{self, InMemory, SEAL_BYTES};
use crate::options::Options;
use crate::trouble::{Result, refuse};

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
    era: (Era, Option<Era>),
    // Release c743ec1 ends here.
    /// `quorum`, `old_files` and `discarded`. The sector has no room for their names.
    #[serde(default)]
    more: (Lsn, usize, Timeline),
}

/// The values of `old_files` and `are_old_files_damaged`. The file has the index.
const OLD_FILES: [(OldFiles, bool); 6] = [
    (OldFiles::Unneeded, false),
    (OldFiles::Leaving, false),
    (OldFiles::Aside, false),
    (OldFiles::Returning, false),
    (OldFiles::Aside, true),
    (OldFiles::Returning, true),
];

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
    let remedy = "if a later version of pgraft has written it, use that version; otherwise remove \
                  the file, after which this server is blank";
    let Some(it) = files::load::<File>(&path, remedy)? else {
        let marker = Marker { identity: files::random(), starts: 0 };
        return Ok(Notes { marker, ..Notes::default() });
    };
    if !VERSIONS.contains(&it.version) {
        return refuse(format!("{} has version {}; {remedy}", path.display(), it.version));
    }
    let File { system, contents, reached, condition, archived, is_new_copy, failed_turns, .. } = it;
    let marker = Marker { identity: it.identity, starts: it.starts };
    let wish = WISHES.iter().find(|(_, name)| it.wish.as_deref() == Some(name)).map(|it| it.0);
    let (old_files, are_old_files_damaged) = OLD_FILES.get(it.more.1).copied().unwrap_or_default();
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
        quorum: it.more.0,
        old_files,
        are_old_files_damaged,
        era: it.era.0,
        next_era: it.era.1,
        discarded: it.more.2,
    })
}

/// Writes the notes unless there are some.
pub(crate) fn create(folder: &Path, notes: Notes) -> Result<()> {
    if files::exists(&folder.join(NAME))? { Ok(()) } else { write(folder, notes) }
}

pub(crate) fn write(folder: &Path, notes: Notes) -> Result<()> {
    write_for(folder, notes, false)
}

pub(crate) fn write_for(folder: &Path, notes: Notes, is_delayed: bool) -> Result<()> {
    let kept = (notes.old_files, notes.keeps_damaged_files());
    let old_files = OLD_FILES.iter().position(|it| *it == kept).unwrap_or(0);
    let file = File {
        version: VERSIONS
            [usize::from(notes.era > Era(0) || notes.next_era.is_some() || is_delayed)],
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
        more: (notes.quorum, old_files, notes.discarded),
    };
    let json = serde_json::to_string(&file).expect("all keys are strings");
    let padded = format!("{json:0$}", FILE_BYTES - SEAL_BYTES);
    files::overwrite(&folder.join(NAME), &files::seal(padded.as_bytes()))
}

/// The place of the last [`Reach`].
pub(crate) struct ReachFile {
    file: InMemory<8>,
    /// The [`progress`] of the notes on the disk.
    stored: [u64; 3],
}

fn progress(notes: Notes) -> [u64; 3] {
    [notes.marker.starts, notes.reached.timeline.0.into(), notes.reached.lsn.0]
}

impl ReachFile {
    pub(crate) fn open(options: &Options, notes: Notes) -> ReachFile {
        let Options { name, data_dir, gate_address, .. } = options;
        let server = crc32c::crc32c(format!("{gate_address} {}", data_dir.display()).as_bytes());
        let mut file = InMemory::<8>::open(&format!("pgraft.{name}.{server:08x}"));
        // Older notes come from a backup of the whole server, which never had the later WAL.
        if file.get().is_some_and(|it| it[5..] > progress(notes)[..]) {
            file.set([0; 8]);
        }
        ReachFile { file, stored: progress(notes) }
    }

    pub(crate) fn renew(&mut self) -> Result<()> {
        self.file.renew()
    }

    pub(crate) fn get(&self) -> Option<Reach> {
        let [identity, starts, timeline, lsn, quorum, ..] = self.file.get()?;
        let reached = Position { timeline: Timeline(timeline.try_into().ok()?), lsn: Lsn(lsn) };
        Some(Reach { marker: Marker { identity, starts }, reached, quorum: Lsn(quorum) })
    }

    pub(crate) fn set(&mut self, Reach { marker, reached, quorum }: Reach) {
        let (Marker { identity, starts }, [a, b, c]) = (marker, self.stored);
        let Position { timeline, lsn } = reached;
        self.file.set([identity, starts, timeline.0.into(), lsn.0, quorum.0, a, b, c]);
    }

    /// These notes are on the disk now.
    pub(crate) fn note_stored(&mut self, notes: Notes) {
        self.stored = progress(notes);
        if let Some(reach) = self.get() {
            self.set(reach);
        }
    }
}

/// Marks the data directory as the newest one of this server.
pub(crate) fn mark(pgdata: &Path, Marker { identity, starts }: Marker) -> Result<()> {
    let text = format!("{identity} {starts}\nStart this server with pgraft run.\n");
    files::write(&pgdata.join(MARKER), text)
}

/// What the files of a data directory show.
pub(crate) fn found_in(pgdata: &Path, system: u64) -> Result<Found> {
    let marker = files::read(&pgdata.join(MARKER))?.map(|bytes| {
        let text = String::from_utf8_lossy(&bytes);
        let number = |at| text.split_whitespace().nth(at).and_then(|it| it.parse().ok());
        Marker { identity: number(0).unwrap_or(0), starts: number(1).unwrap_or(0) }
    });
    let has = |name| files::exists(&pgdata.join(name));
    Ok(Found {
        marker,
        system,
        has_label: has("backup_label")?,
        is_standby: has("standby.signal")?,
    })
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn the_marker_repeats_the_notes() {
        let folder = tempfile::tempdir().unwrap();
        let marker = read(folder.path()).unwrap().next_marker();
        mark(folder.path(), marker).unwrap();
        assert_eq!((found_in(folder.path(), 7).unwrap().marker, marker.starts), (Some(marker), 1));
    }

    #[test]
    fn the_largest_notes_fit_and_damaged_ones_are_refused() {
        let folder = tempfile::tempdir().unwrap();
        let reached = Position { timeline: Timeline::MAX, lsn: Lsn(1 << 56) };
        let largest = Notes {
            marker: Marker { identity: u64::MAX, starts: u32::MAX.into() },
            system: u64::MAX,
            contents: Contents::Rewound(reached),
            reached,
            condition: Condition::Promoted,
            is_new_copy: false,
            archived: Some(reached),
            wish: Some(Wish::Release),
            failed_turns: u8::MAX,
            usual_defects: u64::MAX,
            quorum: reached.lsn,
            old_files: OldFiles::Returning,
            are_old_files_damaged: true,
            era: Era(99_991_231_235_959),
            next_era: Some(Era(99_991_231_235_959)),
            discarded: Timeline::MAX,
        };
        write(folder.path(), largest).unwrap();
        assert_eq!(fs::read(folder.path().join(NAME)).unwrap().len(), FILE_BYTES);
        assert_eq!(read(folder.path()), Ok(largest));
        fs::write(folder.path().join(NAME), [0; FILE_BYTES]).unwrap();
        assert!(read(folder.path()).is_err());
    }
}
