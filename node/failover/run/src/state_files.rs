//! Stores what the keeper (this server's decision logic) must remember across restarts. With these
//! three files, it notices a data directory that was replaced or has lost WAL.
//!
//! * The state file has the [`PersistentState`]. It has the size of one sector and is overwritten
//!   in place, so a write is atomic, and works on a full disk.
//! * The [`FlushWatermark`] says how far the WAL was flushed. It changes often, and so is in a file
//!   in shared memory.
//! * The [`Marker`] inside of the data directory repeats the server's random identity and its count
//!   of starts, so that a foreign or older directory does not match the state file.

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

const STATE_FILE: &str = "notes";
const FILE_BYTES: usize = 512;
const BASIC_VERSION: u32 = 1;
/// Older releases refuse this version. It is written on a delayed standby, and from the first
/// restore or major upgrade on (each begins a new *era*), because they must not run such a server.
const EXTENDED_VERSION: u32 = 2;

/// The JSON of a [`PersistentState`], which explains the fields. Each tuple is stored as an array.
#[derive(Deserialize, Serialize)]
struct StateFile {
    version: u32,
    identity: u64,
    starts: u64,
    #[serde(rename = "system")]
    system_id: u64,
    #[serde(with = "StoredContents")]
    contents: Contents,
    #[serde(rename = "reached")]
    flushed: Position,
    #[serde(with = "StoredCondition")]
    condition: PgdataCondition,
    #[serde(default)]
    archived: Option<Position>,
    // The files of release 3509273 end here.
    #[serde(default)]
    is_new_copy: bool,
    #[serde(default)]
    #[serde(rename = "wish")]
    pending_request: Option<String>,
    #[serde(default)]
    #[serde(rename = "failed_turns")]
    failed_appointments: u8,
    #[serde(default)]
    /// `primary_defect_mask`: a bit for each thing, such as a library, that the primary lacked.
    usual_defects: u64,
    /// The current era, and the one to which the server is switching.
    #[serde(default)]
    era: (Era, Option<Era>),
    // The files of release c743ec1 end here.
    /// The LSN up to which a quorum has had the WAL, an index into [`OLD_FILES`], and the timeline
    /// of the last loss of commits for which logical slots were dropped. The sector has no room for
    /// their names.
    #[serde(default)]
    more: (Lsn, usize, Timeline),
}

/// Where the old data files are during a resync, and whether they are damaged. The state file has
/// an index into this table, so the order must stay.
const OLD_FILES: [(OldFiles, bool); 6] = [
    (OldFiles::Unneeded, false),
    (OldFiles::MovingAside, false),
    (OldFiles::Aside, false),
    (OldFiles::MovingBack, false),
    (OldFiles::Aside, true),
    (OldFiles::MovingBack, true),
];

const REQUEST_NAMES: [(PendingRequest, &str); 2] =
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

/// Reads the state file. Without one, the server gets a new identity.
pub(crate) fn read(folder: &Path) -> Result<PersistentState> {
    let path = folder.join(STATE_FILE);
    let remedy = "if a later version of pgraft has written it, use that version; otherwise remove \
                  the file, after which this server is blank";
    let Some(file) = files::load::<StateFile>(&path, remedy)? else {
        let marker = Marker { identity: files::random(), starts: 0 };
        return Ok(PersistentState { marker, ..PersistentState::default() });
    };
    if ![BASIC_VERSION, EXTENDED_VERSION].contains(&file.version) {
        return fatal(format!("{} has version {}; {remedy}", path.display(), file.version));
    }
    let request =
        REQUEST_NAMES.iter().find(|(_, name)| file.pending_request.as_deref() == Some(name));
    let (era, next_era) = file.era;
    let (commit_lsn, old_files_index, slots_dropped_for) = file.more;
    let (old_files, are_old_files_damaged) =
        OLD_FILES.get(old_files_index).copied().unwrap_or_default();
    Ok(PersistentState {
        marker: Marker { identity: file.identity, starts: file.starts },
        system_id: file.system_id,
        contents: file.contents,
        flushed: file.flushed,
        condition: file.condition,
        is_new_copy: file.is_new_copy,
        archived: file.archived,
        pending_request: request.map(|(request, _)| *request),
        failed_appointments: file.failed_appointments,
        primary_defect_mask: file.usual_defects,
        commit_lsn,
        old_files,
        are_old_files_damaged,
        era,
        next_era,
        slots_dropped_for,
    })
}

/// Writes the state file unless it exists.
pub(crate) fn create(folder: &Path, state: PersistentState) -> Result<()> {
    if files::exists(&folder.join(STATE_FILE))? { Ok(()) } else { write(folder, state) }
}

/// Writes the state file of a server that is not a delayed standby.
pub(crate) fn write(folder: &Path, state: PersistentState) -> Result<()> {
    write_for(folder, state, false)
}

pub(crate) fn write_for(folder: &Path, state: PersistentState, is_delayed: bool) -> Result<()> {
    let kept = (state.old_files, state.keeps_damaged_files());
    let old_files = OLD_FILES.iter().position(|it| *it == kept).unwrap_or(0);
    let is_extended = state.era > Era(0) || state.next_era.is_some() || is_delayed;
    let file = StateFile {
        version: if is_extended { EXTENDED_VERSION } else { BASIC_VERSION },
        identity: state.marker.identity,
        starts: state.marker.starts,
        system_id: state.system_id,
        contents: state.contents,
        flushed: state.flushed,
        condition: state.condition,
        archived: state.archived,
        is_new_copy: state.is_new_copy,
        pending_request: REQUEST_NAMES
            .iter()
            .find(|(request, _)| Some(*request) == state.pending_request)
            .map(|(_, name)| (*name).to_owned()),
        failed_appointments: state.failed_appointments,
        usual_defects: state.primary_defect_mask,
        era: (state.era, state.next_era),
        more: (state.commit_lsn, old_files, state.slots_dropped_for),
    };
    let json = serde_json::to_string(&file).expect("all keys are strings");
    // Spaces fill the sector, apart from the seal, which has the checksum.
    let padded = format!("{json:0$}", FILE_BYTES - SEAL_BYTES);
    files::overwrite(&folder.join(STATE_FILE), &files::seal(padded.as_bytes()))
}

/// The last [`FlushWatermark`], in a file that survives the process but not a reboot.
pub(crate) struct WatermarkFile {
    /// Five numbers of the watermark, followed by the three of `stored`.
    file: InMemory<8>,
    /// The [`progress`] of the state file on the disk.
    stored: [u64; 3],
}

/// Numbers whose lexicographic order tells an older state from a newer one.
fn progress(state: PersistentState) -> [u64; 3] {
    [state.marker.starts, state.flushed.timeline.0.into(), state.flushed.lsn.0]
}

impl WatermarkFile {
    pub(crate) fn open(options: &Options, state: PersistentState) -> WatermarkFile {
        let Options { name, data_dir, gate_address, .. } = options;
        // The checksum tells servers with the same name on one computer apart.
        let server = crc32c::crc32c(format!("{gate_address} {}", data_dir.display()).as_bytes());
        let mut file = InMemory::<8>::open(&format!("pgraft.{name}.{server:08x}"));
        // A state file that has gone back comes from a backup of the whole server. That never had
        // the later WAL, so the watermark is cleared.
        if file.get().is_some_and(|[_, _, _, _, _, stored @ ..]| stored > progress(state)) {
            file.set([0; 8]);
        }
        WatermarkFile { file, stored: progress(state) }
    }

    /// Creates the file again if it is lost or damaged.
    pub(crate) fn renew(&mut self) -> Result<()> {
        self.file.renew()
    }

    pub(crate) fn get(&self) -> Option<FlushWatermark> {
        let [identity, starts, timeline, lsn, commit_lsn, ..] = self.file.get()?;
        let flushed = Position { timeline: Timeline(timeline.try_into().ok()?), lsn: Lsn(lsn) };
        Some(FlushWatermark {
            marker: Marker { identity, starts },
            flushed,
            commit_lsn: Lsn(commit_lsn),
        })
    }

    pub(crate) fn set(&mut self, FlushWatermark { marker, flushed, commit_lsn }: FlushWatermark) {
        let Marker { identity, starts } = marker;
        let [stored_starts, stored_timeline, stored_lsn] = self.stored;
        let Position { timeline, lsn } = flushed;
        self.file.set([
            identity,
            starts,
            timeline.0.into(),
            lsn.0,
            commit_lsn.0,
            stored_starts,
            stored_timeline,
            stored_lsn,
        ]);
    }

    /// Records that this state has been written to the state file.
    pub(crate) fn on_state_stored(&mut self, state: PersistentState) {
        self.stored = progress(state);
        if let Some(watermark) = self.get() {
            self.set(watermark);
        }
    }
}

/// Marks the data directory as the newest one of this server.
pub(crate) fn write_marker(pgdata: &Path, Marker { identity, starts }: Marker) -> Result<()> {
    let text = format!("{identity} {starts}\nStart this server with pgraft run.\n");
    files::write(&pgdata.join(MARKER), text)
}

/// Reads the marker and the recovery files of a data directory. `system_id` is only passed on.
pub(crate) fn describe_pgdata(pgdata: &Path, system_id: u64) -> Result<FoundDirectory> {
    let marker = files::read(&pgdata.join(MARKER))?.map(|bytes| {
        let text = String::from_utf8_lossy(&bytes);
        // An unreadable number becomes 0, so a damaged marker counts as foreign or older.
        let number = |at| text.split_whitespace().nth(at).and_then(|it| it.parse().ok());
        Marker { identity: number(0).unwrap_or(0), starts: number(1).unwrap_or(0) }
    });
    let has = |name| files::exists(&pgdata.join(name));
    Ok(FoundDirectory {
        marker,
        system_id,
        has_backup_label: has("backup_label")?,
        is_standby: has("standby.signal")?,
    })
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn the_marker_repeats_the_state() {
        let folder = tempfile::tempdir().unwrap();
        let marker = read(folder.path()).unwrap().next_marker();
        write_marker(folder.path(), marker).unwrap();
        assert_eq!(
            (describe_pgdata(folder.path(), 7).unwrap().marker, marker.starts),
            (Some(marker), 1)
        );
    }

    #[test]
    fn the_largest_state_fits_and_a_damaged_one_is_refused() {
        let folder = tempfile::tempdir().unwrap();
        let flushed = Position { timeline: Timeline::MAX, lsn: Lsn(1 << 56) };
        let largest = PersistentState {
            marker: Marker { identity: u64::MAX, starts: u32::MAX.into() },
            system_id: u64::MAX,
            contents: Contents::Rewound(flushed),
            flushed,
            condition: PgdataCondition::Promoted,
            is_new_copy: false,
            archived: Some(flushed),
            pending_request: Some(PendingRequest::Release),
            failed_appointments: u8::MAX,
            primary_defect_mask: u64::MAX,
            commit_lsn: flushed.lsn,
            old_files: OldFiles::MovingBack,
            are_old_files_damaged: true,
            era: Era(99_991_231_235_959),
            next_era: Some(Era(99_991_231_235_959)),
            slots_dropped_for: Timeline::MAX,
        };
        write(folder.path(), largest).unwrap();
        assert_eq!(fs::read(folder.path().join(STATE_FILE)).unwrap().len(), FILE_BYTES);
        assert_eq!(read(folder.path()), Ok(largest));
        fs::write(folder.path().join(STATE_FILE), [0; FILE_BYTES]).unwrap();
        assert!(read(folder.path()).is_err());
    }
}
