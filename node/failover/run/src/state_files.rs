//! The files of the keeper's [`PersistentState`] and [`FlushWatermark`], and the marker inside of the data directory.
//!
//! The notes have the size of one sector and are overwritten in place. So a write is atomic, and
//! works on a full disk.

use std::path::Path;

use pgraft_failover::{Era, Lsn, Position, Timeline};
use pgraft_run_types::fence::MARKER;
use pgraft_supervisor::Contents;
use pgraft_supervisor::directory::{FoundDirectory, Marker};
use pgraft_supervisor::keeper::{
    FlushWatermark, OldFiles, PendingRequest, PersistentState, PgdataCondition,
};
use serde::{Deserialize, Serialize};

use crate::error::{Result, fatal};
use crate::files::{self, InMemory, SEAL_BYTES};
use crate::options::Options;

const NAME: &str = "notes";
const FILE_BYTES: usize = 512;
/// The second is written after the first era and during a delay, because older programs must not
/// use such a server.
const VERSIONS: [u32; 2] = [1, 2];

#[derive(Deserialize, Serialize)]
struct StateFile {
    version: u32,
    identity: u64,
    starts: u64,
    system: u64,
    #[serde(with = "StoredContents")]
    contents: Contents,
    reached: Position,
    #[serde(with = "StoredCondition")]
    condition: PgdataCondition,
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

const WISHES: [(PendingRequest, &str); 2] =
    [(PendingRequest::Reinit, "reinit"), (PendingRequest::Release, "release")];

#[derive(Deserialize, Serialize)]
#[serde(remote = "Contents", rename_all = "snake_case")]
enum StoredContents {
    Complete,
    Rewound(Position),
    Blank,
}

#[derive(Deserialize, Serialize)]
#[serde(remote = "PgdataCondition", rename_all = "snake_case")]
enum StoredCondition {
    Usable,
    Ruined,
    Promoted,
}

pub(crate) fn read(folder: &Path) -> Result<PersistentState> {
    let path = folder.join(NAME);
    let remedy = "if a later version of pgraft has written it, use that version; otherwise remove \
                  the file, after which this server is blank";
    let Some(it) = files::load::<StateFile>(&path, remedy)? else {
        let marker = Marker { identity: files::random(), starts: 0 };
        return Ok(PersistentState { marker, ..PersistentState::default() });
    };
    if !VERSIONS.contains(&it.version) {
        return fatal(format!("{} has version {}; {remedy}", path.display(), it.version));
    }
    let StateFile {
        system, contents, reached, condition, archived, is_new_copy, failed_turns, ..
    } = it;
    let marker = Marker { identity: it.identity, starts: it.starts };
    let wish = WISHES.iter().find(|(_, name)| it.wish.as_deref() == Some(name)).map(|it| it.0);
    let (old_files, are_old_files_damaged) = OLD_FILES.get(it.more.1).copied().unwrap_or_default();
    Ok(PersistentState {
        marker,
        system_id: system,
        contents,
        flushed: reached,
        condition,
        is_new_copy,
        archived,
        pending_request: wish,
        failed_appointments: failed_turns,
        usual_defects: it.usual_defects,
        commit_lsn: it.more.0,
        old_files,
        are_old_files_damaged,
        era: it.era.0,
        next_era: it.era.1,
        discarded: it.more.2,
    })
}

/// Writes the notes unless there are some.
pub(crate) fn create(folder: &Path, notes: PersistentState) -> Result<()> {
    if files::exists(&folder.join(NAME))? { Ok(()) } else { write(folder, notes) }
}

pub(crate) fn write(folder: &Path, notes: PersistentState) -> Result<()> {
    write_for(folder, notes, false)
}

pub(crate) fn write_for(folder: &Path, notes: PersistentState, is_delayed: bool) -> Result<()> {
    let kept = (notes.old_files, notes.keeps_damaged_files());
    let old_files = OLD_FILES.iter().position(|it| *it == kept).unwrap_or(0);
    let file = StateFile {
        version: VERSIONS
            [usize::from(notes.era > Era(0) || notes.next_era.is_some() || is_delayed)],
        identity: notes.marker.identity,
        starts: notes.marker.starts,
        system: notes.system_id,
        contents: notes.contents,
        reached: notes.flushed,
        condition: notes.condition,
        archived: notes.archived,
        is_new_copy: notes.is_new_copy,
        wish: WISHES
            .iter()
            .find(|it| Some(it.0) == notes.pending_request)
            .map(|it| it.1.to_owned()),
        failed_turns: notes.failed_appointments,
        usual_defects: notes.usual_defects,
        era: (notes.era, notes.next_era),
        more: (notes.commit_lsn, old_files, notes.discarded),
    };
    let json = serde_json::to_string(&file).expect("all keys are strings");
    let padded = format!("{json:0$}", FILE_BYTES - SEAL_BYTES);
    files::overwrite(&folder.join(NAME), &files::seal(padded.as_bytes()))
}

/// The place of the last [`FlushWatermark`].
pub(crate) struct WatermarkFile {
    file: InMemory<8>,
    /// The [`progress`] of the notes on the disk.
    stored: [u64; 3],
}

fn progress(notes: PersistentState) -> [u64; 3] {
    [notes.marker.starts, notes.flushed.timeline.0.into(), notes.flushed.lsn.0]
}

impl WatermarkFile {
    pub(crate) fn open(options: &Options, notes: PersistentState) -> WatermarkFile {
        let Options { name, data_dir, gate_address, .. } = options;
        let server = crc32c::crc32c(format!("{gate_address} {}", data_dir.display()).as_bytes());
        let mut file = InMemory::<8>::open(&format!("pgraft.{name}.{server:08x}"));
        // Older notes come from a backup of the whole server, which never had the later WAL.
        if file.get().is_some_and(|it| it[5..] > progress(notes)[..]) {
            file.set([0; 8]);
        }
        WatermarkFile { file, stored: progress(notes) }
    }

    pub(crate) fn renew(&mut self) -> Result<()> {
        self.file.renew()
    }

    pub(crate) fn get(&self) -> Option<FlushWatermark> {
        let [identity, starts, timeline, lsn, quorum, ..] = self.file.get()?;
        let reached = Position { timeline: Timeline(timeline.try_into().ok()?), lsn: Lsn(lsn) };
        Some(FlushWatermark {
            marker: Marker { identity, starts },
            flushed: reached,
            commit_lsn: Lsn(quorum),
        })
    }

    pub(crate) fn set(
        &mut self,
        FlushWatermark { marker, flushed: reached, commit_lsn: quorum }: FlushWatermark,
    ) {
        let (Marker { identity, starts }, [a, b, c]) = (marker, self.stored);
        let Position { timeline, lsn } = reached;
        self.file.set([identity, starts, timeline.0.into(), lsn.0, quorum.0, a, b, c]);
    }

    /// These notes are on the disk now.
    pub(crate) fn note_stored(&mut self, notes: PersistentState) {
        self.stored = progress(notes);
        if let Some(reach) = self.get() {
            self.set(reach);
        }
    }
}

/// Marks the data directory as the newest one of this server.
pub(crate) fn write_marker(pgdata: &Path, Marker { identity, starts }: Marker) -> Result<()> {
    let text = format!("{identity} {starts}\nStart this server with pgraft run.\n");
    files::write(&pgdata.join(MARKER), text)
}

/// What the files of a data directory show.
pub(crate) fn found_in(pgdata: &Path, system: u64) -> Result<FoundDirectory> {
    let marker = files::read(&pgdata.join(MARKER))?.map(|bytes| {
        let text = String::from_utf8_lossy(&bytes);
        let number = |at| text.split_whitespace().nth(at).and_then(|it| it.parse().ok());
        Marker { identity: number(0).unwrap_or(0), starts: number(1).unwrap_or(0) }
    });
    let has = |name| files::exists(&pgdata.join(name));
    Ok(FoundDirectory {
        marker,
        system_id: system,
        has_backup_label: has("backup_label")?,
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
        write_marker(folder.path(), marker).unwrap();
        assert_eq!((found_in(folder.path(), 7).unwrap().marker, marker.starts), (Some(marker), 1));
    }

    #[test]
    fn the_largest_notes_fit_and_damaged_ones_are_refused() {
        let folder = tempfile::tempdir().unwrap();
        let reached = Position { timeline: Timeline::MAX, lsn: Lsn(1 << 56) };
        let largest = PersistentState {
            marker: Marker { identity: u64::MAX, starts: u32::MAX.into() },
            system_id: u64::MAX,
            contents: Contents::Rewound(reached),
            flushed: reached,
            condition: PgdataCondition::Promoted,
            is_new_copy: false,
            archived: Some(reached),
            pending_request: Some(PendingRequest::Release),
            failed_appointments: u8::MAX,
            usual_defects: u64::MAX,
            commit_lsn: reached.lsn,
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
