//! Loads the files that `record.py` has recorded from a PostgreSQL server, and runs the parsers on
//! them. The workload of that script consists of named steps, such as `change-insert`.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::fs;
use std::ops::Range;
use std::path::{Path, PathBuf};

use pgraft_failover::{Lsn, Timeline};
use pgraft_formats::control::ControlData;
use pgraft_formats::page::{self, WalSizes};
use pgraft_formats::reader::{PageSource, RecordReader};
use pgraft_formats::record::Record;
use pgraft_formats::stream::{ExpectedPages, StreamValidator};
use pgraft_formats::two_phase::{TwoPhaseFiles, recovery_checkpoint};
use pgraft_formats::version::{Major, SUPPORTED_MAJORS};
use pgraft_formats::{changes, file_names, pg};

pub(crate) const SIZES: WalSizes = WalSizes { segment_bytes: 1 << 20, page_bytes: pg::XLOG_BLCKSZ };
const PAGE_BYTES: usize = SIZES.page_bytes as usize;

/// WAL pages, by the LSN at which they begin.
#[derive(Clone)]
pub(crate) struct Pages(pub(crate) BTreeMap<Lsn, Vec<u8>>);

impl PageSource for &Pages {
    type Error = Infallible;

    fn page(&mut self, _: Lsn, start: Lsn) -> Result<Option<&[u8]>, Infallible> {
        // A page whose header lacks its own address, such as a zeroed one, counts as missing.
        Ok(self.0.get(&start).map(Vec::as_slice).filter(|it| page::address(it) == Some(start)))
    }
}

impl Pages {
    fn load(pg_wal: &Path) -> Option<Pages> {
        let mut pages = BTreeMap::new();
        for entry in fs::read_dir(pg_wal).ok()? {
            let name = entry.ok()?.file_name().into_string().ok()?;
            let mut start = file_names::segment_start(&name, SIZES.segment_bytes)?;
            let timeline = file_names::timeline_of(&name)?;
            assert_eq!(file_names::segment_name(timeline, start, SIZES.segment_bytes), name);
            let mut bytes = fs::read(pg_wal.join(name)).ok()?;
            // The segments are stored without their trailing zeros.
            bytes.resize(bytes.len().next_multiple_of(PAGE_BYTES), 0);
            for page in bytes.chunks(PAGE_BYTES) {
                pages.insert(start, page.to_vec());
                start += SIZES.page_bytes;
            }
        }
        Some(Pages(pages))
    }

    pub(crate) fn reader(&self) -> RecordReader<&Pages> {
        RecordReader::new(self, SIZES)
    }

    /// The records from `lsn` up to the first one that is missing or damaged.
    pub(crate) fn records_from(&self, mut lsn: Lsn) -> Vec<Record> {
        let mut reader = self.reader();
        let mut records = Vec::new();
        while let Ok(Some(record)) = reader.record_at(lsn) {
            lsn = record.next;
            records.push(record);
        }
        records
    }

    /// A copy that has only zeros from `end` on.
    pub(crate) fn cut_at(&self, end: Lsn) -> Pages {
        let mut copy = self.clone();
        for (start, page) in &mut copy.0 {
            let kept = (end.bytes_since(*start) as usize).min(PAGE_BYTES);
            page[kept..].copy_from_slice(&[0; PAGE_BYTES][kept..]);
        }
        copy
    }

    pub(crate) fn byte(&mut self, lsn: Lsn) -> &mut u8 {
        let page = self.0.get_mut(&lsn.align_down(SIZES.page_bytes)).expect("a recorded page");
        &mut page[lsn.offset_in(SIZES.page_bytes) as usize]
    }

    /// Whether the WAL in this range proves that no client has changed any data.
    pub(crate) fn is_unchanged(&self, range: &Range<Lsn>) -> bool {
        changes::is_unchanged(&mut self.cut_at(range.end).reader(), range.start, range.end)
            == Ok(true)
    }
}

/// A line that `pg_waldump` has printed for one record.
pub(crate) struct DumpLine {
    pub(crate) text: String,
}

impl DumpLine {
    /// The word that follows the first occurrence of `label`.
    pub(crate) fn word(&self, label: &str) -> Option<&str> {
        self.text.split_once(label)?.1.trim_start().split([' ', ',', ';']).next()
    }

    pub(crate) fn number(&self, label: &str) -> Option<u32> {
        self.word(label)?.parse().ok()
    }

    pub(crate) fn lsn(&self) -> Lsn {
        self.word("lsn:").and_then(Lsn::parse).expect("each line has an LSN")
    }

    /// The LSN of each byte of the record. Page headers can lie between them.
    pub(crate) fn byte_positions(&self) -> Vec<Lsn> {
        // For example, "len (rec/tot): 67/ 3463, tx: 763".
        let before_xid = self.text.split(", tx:").next();
        let length = before_xid.and_then(|it| it.rsplit('/').next()?.trim().parse().ok());
        let is_after_header = |lsn: &Lsn| {
            lsn.offset_in(SIZES.page_bytes) >= SIZES.header_bytes(lsn.align_down(SIZES.page_bytes))
        };
        let positions = (self.lsn().0..).map(Lsn).filter(is_after_header);
        positions.take(length.expect("each line has a length")).collect()
    }
}

/// The files of one server. `dump` has one line for each record of the workload, and `control` is
/// from a later checkpoint than `backup_label`.
pub(crate) struct Recording {
    pub(crate) major: Major,
    pub(crate) folder: PathBuf,
    pub(crate) wal: Pages,
    pub(crate) dump: Vec<DumpLine>,
    pub(crate) control: ControlData,
    pub(crate) backup_label: String,
}

/// The recording of each supported major version.
pub(crate) fn recordings() -> impl Iterator<Item = Recording> {
    SUPPORTED_MAJORS.map(|major| {
        println!("PostgreSQL {major}");
        Recording::load(major).unwrap_or_else(|| {
            panic!("run node/failover/formats/tests/record.py for PostgreSQL {major}")
        })
    })
}

impl Recording {
    fn load(major: u32) -> Option<Recording> {
        let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("tests/recorded/{major}"));
        let text = |name| fs::read_to_string(folder.join(name)).ok();
        let major = Major::new(major).ok()?;
        Some(Recording {
            major,
            wal: Pages::load(&folder.join("pg_wal"))?,
            dump: text("waldump.txt")?.lines().map(|it| DumpLine { text: it.to_owned() }).collect(),
            control: ControlData::parse(major, &text("controldata.txt")?),
            backup_label: text("backup_label")?,
            folder,
        })
    }

    /// Where the first record begins.
    pub(crate) fn start(&self) -> Lsn {
        self.dump[0].lsn()
    }

    pub(crate) fn first_line_with(&self, text: &str) -> &DumpLine {
        self.dump
            .iter()
            .find(|line| line.text.contains(text))
            .expect("the workload has this record")
    }

    /// The rows of a file with tab-separated values.
    pub(crate) fn rows<const COLUMNS: usize>(&self, name: &str) -> Vec<[String; COLUMNS]> {
        let text = fs::read_to_string(self.folder.join(name)).expect("the file was recorded");
        let cells = |line: &str| Vec::from_iter(line.split('\t').map(str::to_owned));
        text.lines().map(|line| cells(line).try_into().expect("the row is complete")).collect()
    }

    /// The WAL of each step of the workload, by its name.
    pub(crate) fn steps(&self) -> BTreeMap<String, Range<Lsn>> {
        let lsn = |text: String| Lsn::parse(&text).expect("an LSN");
        let rows = self.rows("steps.tsv").into_iter();
        rows.map(|[name, start, end]| (name, lsn(start)..lsn(end))).collect()
    }

    /// The sorted names of the prepared transactions whose files in `pg_twophase` would be deleted
    /// before a recovery with this backup label, because replay creates them again; `None` if the
    /// checkpoint is not found. They are named `before`, `across` and `after`, by their relation to
    /// the checkpoint of the backup.
    pub(crate) fn deleted_transactions(&self, wal: &Pages, label: &str) -> Option<Vec<String>> {
        let mut rows = self.rows("prepared.tsv");
        assert_eq!(rows.len(), 3);
        rows.sort();
        let files = TwoPhaseFiles::from_names(rows.iter().map(|[_, file]| file.clone()));
        let Ok(checkpoint) = recovery_checkpoint(label, &self.control, &mut wal.reader());
        let Ok(deleted) = files.prepared_after(checkpoint?, &mut wal.reader());
        rows.retain(|[_, file]| deleted.contains(file));
        Some(rows.into_iter().map(|[name, _]| name).collect())
    }

    /// Streams the WAL in pieces. Returns the start of the first record that does not pass.
    pub(crate) fn first_invalid_in_stream(&self, wal: &Pages, piece_bytes: usize) -> Option<Lsn> {
        let expected = ExpectedPages {
            system_identifier: self.control.system_id(),
            sizes: SIZES,
            timeline: Timeline(1),
            ..ExpectedPages::default()
        };
        let mut validator = StreamValidator::new(Lsn::INVALID, expected);
        let is_valid = wal.0.iter().all(|(start, page)| {
            let mut pieces = (start.0..).step_by(piece_bytes).zip(page.chunks(piece_bytes));
            pieces.all(|(lsn, piece)| validator.feed(Lsn(lsn), piece))
        });
        // After a damaged length in the last page, the validator still waits for the record's end.
        let is_waiting =
            self.dump.last().is_some_and(|last| validator.record_start() <= last.lsn());
        (!is_valid || is_waiting).then(|| validator.record_start())
    }
}
