//! The kinds of WAL records that the failover distinguishes, and the values that it reads in them.
//!
//! A record consists of the header `XLogRecord` and a body. The body has a header for each block
//! that the record references, a header for the main data, the blocks' data, and the main data.

use pgraft_failover::Lsn;

use crate::field::read_u32_array;
use crate::pg::{self, RelFileLocator, XLogRecord};
use crate::version::Major;

/// The microseconds from 1970 to 2000, where PostgreSQL's timestamps begin.
const POSTGRES_EPOCH_US: u64 =
    (pg::POSTGRES_EPOCH_JDATE - pg::UNIX_EPOCH_JDATE) * pg::USECS_PER_DAY;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RecordKind {
    CheckpointShutdown,
    CheckpointOnline,
    /// The WAL continues in the next segment.
    Switch,
    BackupEnd,
    ParameterChange,
    EndOfRecovery,
    Commit,
    Prepare,
    Abort,
    CommitPrepared,
    AbortPrepared,
    SmgrCreate,
    TablespaceCreate,
    StandbyLock,
    HeapInsert,
    HeapMultiInsert,
    HeapDelete,
    HeapUpdate,
    HeapHotUpdate,
    HeapInplace,
    SequenceLog,
    LogicalMessage,
    Other,
}

impl RecordKind {
    /// Returns `None` if the header is incomplete.
    pub(crate) fn from_header(header: &[u8]) -> Option<RecordKind> {
        let resource_manager = XLogRecord::xl_rmid.read(header)?;
        let operation_mask = match resource_manager {
            pg::RM_XACT_ID => pg::XLOG_XACT_OPMASK,
            pg::RM_HEAP_ID | pg::RM_HEAP2_ID => pg::XLOG_HEAP_OPMASK,
            _ => pg::XLR_RMGR_INFO_MASK,
        };
        Some(match (resource_manager, XLogRecord::xl_info.read(header)? & operation_mask) {
            (pg::RM_XLOG_ID, pg::XLOG_CHECKPOINT_SHUTDOWN) => RecordKind::CheckpointShutdown,
            (pg::RM_XLOG_ID, pg::XLOG_CHECKPOINT_ONLINE) => RecordKind::CheckpointOnline,
            (pg::RM_XLOG_ID, pg::XLOG_SWITCH) => RecordKind::Switch,
            (pg::RM_XLOG_ID, pg::XLOG_BACKUP_END) => RecordKind::BackupEnd,
            (pg::RM_XLOG_ID, pg::XLOG_PARAMETER_CHANGE) => RecordKind::ParameterChange,
            (pg::RM_XLOG_ID, pg::XLOG_END_OF_RECOVERY) => RecordKind::EndOfRecovery,
            (pg::RM_XACT_ID, pg::XLOG_XACT_COMMIT) => RecordKind::Commit,
            (pg::RM_XACT_ID, pg::XLOG_XACT_PREPARE) => RecordKind::Prepare,
            (pg::RM_XACT_ID, pg::XLOG_XACT_ABORT) => RecordKind::Abort,
            (pg::RM_XACT_ID, pg::XLOG_XACT_COMMIT_PREPARED) => RecordKind::CommitPrepared,
            (pg::RM_XACT_ID, pg::XLOG_XACT_ABORT_PREPARED) => RecordKind::AbortPrepared,
            (pg::RM_SMGR_ID, pg::XLOG_SMGR_CREATE) => RecordKind::SmgrCreate,
            (pg::RM_TBLSPC_ID, pg::XLOG_TBLSPC_CREATE) => RecordKind::TablespaceCreate,
            (pg::RM_STANDBY_ID, pg::XLOG_STANDBY_LOCK) => RecordKind::StandbyLock,
            (pg::RM_HEAP_ID, pg::XLOG_HEAP_INSERT) => RecordKind::HeapInsert,
            (pg::RM_HEAP2_ID, pg::XLOG_HEAP2_MULTI_INSERT) => RecordKind::HeapMultiInsert,
            (pg::RM_HEAP_ID, pg::XLOG_HEAP_DELETE) => RecordKind::HeapDelete,
            (pg::RM_HEAP_ID, pg::XLOG_HEAP_UPDATE) => RecordKind::HeapUpdate,
            (pg::RM_HEAP_ID, pg::XLOG_HEAP_HOT_UPDATE) => RecordKind::HeapHotUpdate,
            (pg::RM_HEAP_ID, pg::XLOG_HEAP_INPLACE) => RecordKind::HeapInplace,
            (pg::RM_SEQ_ID, pg::XLOG_SEQ_LOG) => RecordKind::SequenceLog,
            (pg::RM_LOGICALMSG_ID, pg::XLOG_LOGICAL_MESSAGE) => RecordKind::LogicalMessage,
            _ => RecordKind::Other,
        })
    }

    pub fn is_commit(self) -> bool {
        matches!(self, RecordKind::Commit | RecordKind::CommitPrepared)
    }
}

/// Whether `xl_crc` is right. It covers the body, and then the header up to that field.
pub(crate) fn has_valid_crc(header: &[u8], body_crc: u32) -> bool {
    XLogRecord::xl_crc.read(header).is_some_and(|stored| {
        stored == crc32c::crc32c_append(body_crc, &header[..XLogRecord::xl_crc.offset])
    })
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Checkpoint {
    /// Where a replay from this checkpoint begins.
    pub redo: Lsn,
    /// The first unused transaction id, without its epoch.
    pub next_xid: u32,
}

/// A record whose checksum is right.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Record {
    pub kind: RecordKind,
    pub xid: u32,
    /// Where the next record begins.
    pub next: Lsn,
    /// As much of the body as the methods below need.
    pub(crate) body_prefix: Vec<u8>,
}

impl Record {
    /// The main data of a record that references no block. Empty for other records.
    pub(crate) fn main_data(&self) -> &[u8] {
        let mut rest = &self.body_prefix[..];
        loop {
            let after = |bytes: usize| rest.get(bytes..).unwrap_or_default();
            // Each header begins with an id of one byte.
            rest = match rest.first().copied() {
                Some(pg::XLR_BLOCK_ID_ORIGIN) => after(1 + pg::RepOriginId::SIZE),
                Some(pg::XLR_BLOCK_ID_TOPLEVEL_XID) => after(1 + pg::TransactionId::SIZE),
                Some(pg::XLR_BLOCK_ID_DATA_SHORT) => {
                    return after(pg::SizeOfXLogRecordDataHeaderShort);
                }
                Some(pg::XLR_BLOCK_ID_DATA_LONG) => {
                    return after(pg::SizeOfXLogRecordDataHeaderLong);
                }
                _ => return &[],
            };
        }
    }

    fn main_data_if(&self, kind: RecordKind) -> Option<&[u8]> {
        (self.kind == kind).then(|| self.main_data())
    }

    /// The time of a commit, in microseconds since 1970.
    pub fn commit_time_us(&self) -> Option<u64> {
        let time = pg::xl_xact_commit::xact_time.read(self.main_data())?;
        self.kind.is_commit().then(|| POSTGRES_EPOCH_US.wrapping_add_signed(time.cast_signed()))
    }

    /// The subtransactions that end with a commit or an abort.
    pub fn subtransactions(&self) -> Option<Vec<u32>> {
        let mut rest = match self.kind {
            RecordKind::Commit => self.main_data().get(pg::MinSizeOfXactCommit..)?,
            RecordKind::Abort => self.main_data().get(pg::MinSizeOfXactAbort..)?,
            _ => return None,
        };
        let xinfo = pg::xl_xact_xinfo::xinfo.read(rest)?;
        rest = rest.get(pg::xl_xact_xinfo::SIZE..)?;
        if xinfo & pg::XACT_XINFO_HAS_DBINFO != 0 {
            rest = rest.get(pg::xl_xact_dbinfo::SIZE..)?;
        }
        if xinfo & pg::XACT_XINFO_HAS_SUBXACTS == 0 {
            return None;
        }
        let count = pg::xl_xact_subxacts::nsubxacts.read(rest)? as usize;
        let xids = rest.get(pg::xl_xact_subxacts::subxacts.offset..)?;
        xids.get(..count * pg::TransactionId::SIZE).map(read_u32_array)
    }

    /// The contents of a checkpoint record. The caller must show a supported version, because only
    /// those are known to have this layout.
    pub fn checkpoint(&self, _supported: Major) -> Option<Checkpoint> {
        let online = self.main_data_if(RecordKind::CheckpointOnline);
        let data = online.or(self.main_data_if(RecordKind::CheckpointShutdown))?;
        Some(Checkpoint {
            redo: Lsn(pg::CheckPoint::redo.read(data)?),
            // The upper half is the epoch.
            next_xid: pg::CheckPoint::nextXid.read(data)? as u32,
        })
    }

    /// For the end of a base backup: the LSN at which that backup began.
    pub fn backup_start(&self) -> Option<Lsn> {
        Some(Lsn(u64::from_ne_bytes(*self.main_data_if(RecordKind::BackupEnd)?.first_chunk()?)))
    }

    /// For a change of parameters: the settings that must be at least as high on a standby.
    pub fn standby_limits(&self) -> Option<[u32; 5]> {
        let data = self.main_data_if(RecordKind::ParameterChange)?;
        Some([
            pg::xl_parameter_change::MaxConnections.read(data)?,
            pg::xl_parameter_change::max_worker_processes.read(data)?,
            pg::xl_parameter_change::max_wal_senders.read(data)?,
            pg::xl_parameter_change::max_prepared_xacts.read(data)?,
            pg::xl_parameter_change::max_locks_per_xact.read(data)?,
        ])
    }

    /// The OID of the relation, if the record logs exactly one `ACCESS EXCLUSIVE` lock.
    pub fn locked_relation(&self) -> Option<u32> {
        let data = self.main_data_if(RecordKind::StandbyLock)?;
        let relation = pg::xl_standby_lock::relOid.nested_at(pg::xl_standby_locks::locks.offset);
        (pg::xl_standby_locks::nlocks.read(data)? == 1).then_some(relation.read(data)?)
    }

    /// The relfilenode, if the record creates the main fork of a relation.
    pub fn created_relfilenode(&self) -> Option<u32> {
        let data = self.main_data_if(RecordKind::SmgrCreate)?;
        let number = RelFileLocator::relNumber.nested_at(pg::xl_smgr_create::rlocator.offset);
        (pg::xl_smgr_create::forkNum.read(data)? == pg::MAIN_FORKNUM).then_some(number.read(data)?)
    }

    /// The prefix of a message of `pg_logical_emit_message`, unless it is too long to be kept.
    pub fn message_prefix(&self) -> Option<&[u8]> {
        let data = self.main_data_if(RecordKind::LogicalMessage)?;
        let text = data.get(pg::xl_logical_message::message.offset..)?;
        Some(&text[..text.iter().position(|byte| *byte == 0)?])
    }

    /// The relfilenode of the first block. The record must reference a block, and must be of
    /// PostgreSQL 15 or later, because 14 has other flags for a full-page image.
    pub fn first_relfilenode(&self) -> Option<u32> {
        let fork_flags = pg::XLogRecordBlockHeader::fork_flags.read(&self.body_prefix)?;
        let mut rest = self.body_prefix.get(pg::SizeOfXLogRecordBlockHeader..)?;
        if fork_flags & pg::BKPBLOCK_HAS_IMAGE != 0 {
            let info = pg::XLogRecordBlockImageHeader::bimg_info.read(rest)?;
            rest = rest.get(pg::SizeOfXLogRecordBlockImageHeader..)?;
            let compressed =
                pg::BKPIMAGE_COMPRESS_PGLZ | pg::BKPIMAGE_COMPRESS_LZ4 | pg::BKPIMAGE_COMPRESS_ZSTD;
            if info & pg::BKPIMAGE_HAS_HOLE != 0 && info & compressed != 0 {
                rest = rest.get(pg::SizeOfXLogRecordBlockCompressHeader..)?;
            }
        }
        RelFileLocator::relNumber.read(rest)
    }

    /// The relfilenode of the shared catalog that the record references, if any. This searches for
    /// the locator, because its offset depends on flags that differ between major versions.
    pub fn shared_relfilenode(&self) -> Option<u32> {
        let is_shared = |locator: &&[u8]| {
            RelFileLocator::spcOid.read(locator) == Some(pg::GLOBALTABLESPACE_OID)
                && RelFileLocator::dbOid.read(locator) == Some(pg::InvalidOid)
        };
        let locator = self.body_prefix.windows(RelFileLocator::SIZE).find(is_shared)?;
        RelFileLocator::relNumber.read(locator)
    }
}
