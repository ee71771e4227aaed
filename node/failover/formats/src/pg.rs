//! The constants and structures of PostgreSQL's files, under the names of its C headers, for 64-bit
//! computers. A structure is a module with one [`Field`] for each member that pgraft uses, so
//! `XLogRecord::xl_xid.read(bytes)` corresponds to `record->xl_xid`.
//!
//! The macro also lists each number in [`DEFINITIONS`], which a test compares with the headers of
//! each supported major version.

#![expect(non_snake_case, non_upper_case_globals, reason = "the names are PostgreSQL's")]

use crate::field::Field;

/// States that a C expression has a value.
#[derive(Clone, Copy)]
pub struct Definition {
    pub expression: &'static str,
    pub value: u64,
    /// The first major version for which the statement holds; 0 for all.
    pub since_major: u32,
}

/// `since N` marks a definition that older major versions lack. A structure's size, where it is
/// needed, follows its name. A member of type `()` is an array or a structure: only its offset is
/// defined.
macro_rules! from_headers {
    (
        constants {$(
            $(#[$doc:meta])* $name:ident: $type:ty = $value:literal $(since $major:literal)?;
        )*}
        $(struct $structure:ident $(size $size:literal $(since $size_major:literal)?)? {$(
            $(#[$field_doc:meta])*
            $field:ident: $field_type:tt at $offset:literal $(since $field_major:literal)?;
        )*})*
    ) => {
        $($(#[$doc])* pub const $name: $type = $value;)*

        $(pub mod $structure {
            $(pub const SIZE: usize = $size;)?
            $(
                $(#[$field_doc])*
                pub const $field: super::Field<$field_type> = super::Field::at($offset);
            )*
        })*

        pub static DEFINITIONS: &[&[Definition]] = &[
            $(&[definition!($value, [$($major)?], $name)],)*
            $(
                &[$(definition!($size, [$($size_major)?], sizeof($structure)))?],
                $(offset_and_size!($structure, $field, $field_type, $offset, [$($field_major)?]),)*
            )*
        ];
    };
}

macro_rules! definition {
    ($value:expr, [], $($c:tt)*) => { definition!($value, [0], $($c)*) };
    ($value:expr, [$major:literal], $($c:tt)*) => {
        Definition { expression: stringify!($($c)*), value: $value, since_major: $major }
    };
}

/// The offset of a field, and also its size if it is an integer.
macro_rules! offset_and_size {
    ($structure:ident, $field:ident, (), $offset:literal, $since:tt) => {
        &[definition!($offset, $since, offsetof($structure, $field))]
    };
    ($structure:ident, $field:ident, $type:ty, $offset:literal, $since:tt) => {
        &[
            definition!($offset, $since, offsetof($structure, $field)),
            definition!(size_of::<$type>() as u64, $since, sizeof((($structure *) 0)->$field)),
        ]
    };
}

from_headers! {
    constants {
        // pg_config.h
        MAXIMUM_ALIGNOF: u64 = 8;
        /// The default size of a WAL page. The control file has the actual size.
        XLOG_BLCKSZ: u64 = 8192;

        // datatype/timestamp.h
        UNIX_EPOCH_JDATE: u64 = 2_440_588;
        POSTGRES_EPOCH_JDATE: u64 = 2_451_545;
        USECS_PER_DAY: u64 = 86_400_000_000;

        // access/xlog_internal.h
        XLOG_FNAME_LEN: usize = 24;
        SizeOfXLogShortPHD: u64 = 24;
        SizeOfXLogLongPHD: u64 = 40;
        XLP_FIRST_IS_CONTRECORD: u16 = 0x0001;
        XLP_LONG_HEADER: u16 = 0x0002;
        XLP_FIRST_IS_OVERWRITE_CONTRECORD: u16 = 0x0008;
        XLP_ALL_FLAGS: u16 = 0x000F;

        // access/xlogrecord.h
        SizeOfXLogRecord: usize = 24;
        SizeOfXLogRecordBlockHeader: usize = 4;
        SizeOfXLogRecordBlockImageHeader: usize = 5;
        SizeOfXLogRecordBlockCompressHeader: usize = 2;
        SizeOfXLogRecordDataHeaderShort: usize = 2;
        SizeOfXLogRecordDataHeaderLong: usize = 5;
        XLR_RMGR_INFO_MASK: u8 = 0xF0;
        XLR_BLOCK_ID_DATA_SHORT: u8 = 255;
        XLR_BLOCK_ID_DATA_LONG: u8 = 254;
        XLR_BLOCK_ID_ORIGIN: u8 = 253;
        XLR_BLOCK_ID_TOPLEVEL_XID: u8 = 252;
        BKPBLOCK_HAS_IMAGE: u8 = 0x10;
        BKPIMAGE_HAS_HOLE: u8 = 0x01;
        BKPIMAGE_COMPRESS_PGLZ: u8 = 0x04 since 15;
        BKPIMAGE_COMPRESS_LZ4: u8 = 0x08 since 15;
        BKPIMAGE_COMPRESS_ZSTD: u8 = 0x10 since 15;

        // access/rmgrlist.h
        RM_XLOG_ID: u8 = 0;
        RM_XACT_ID: u8 = 1;
        RM_SMGR_ID: u8 = 2;
        RM_TBLSPC_ID: u8 = 5;
        RM_STANDBY_ID: u8 = 8;
        RM_HEAP2_ID: u8 = 9;
        RM_HEAP_ID: u8 = 10;
        RM_SEQ_ID: u8 = 15;
        RM_LOGICALMSG_ID: u8 = 21;

        // catalog/pg_control.h
        XLOG_CHECKPOINT_SHUTDOWN: u8 = 0x00;
        XLOG_CHECKPOINT_ONLINE: u8 = 0x10;
        XLOG_SWITCH: u8 = 0x40;
        XLOG_BACKUP_END: u8 = 0x50;
        XLOG_PARAMETER_CHANGE: u8 = 0x60;
        XLOG_END_OF_RECOVERY: u8 = 0x90;

        // access/xact.h
        XLOG_XACT_COMMIT: u8 = 0x00;
        XLOG_XACT_PREPARE: u8 = 0x10;
        XLOG_XACT_ABORT: u8 = 0x20;
        XLOG_XACT_COMMIT_PREPARED: u8 = 0x30;
        XLOG_XACT_ABORT_PREPARED: u8 = 0x40;
        XLOG_XACT_OPMASK: u8 = 0x70;
        XACT_XINFO_HAS_DBINFO: u32 = 0x01;
        XACT_XINFO_HAS_SUBXACTS: u32 = 0x02;
        MinSizeOfXactCommit: usize = 8;
        MinSizeOfXactAbort: usize = 8;

        // access/heapam_xlog.h
        XLOG_HEAP_INSERT: u8 = 0x00;
        XLOG_HEAP_DELETE: u8 = 0x10;
        XLOG_HEAP_UPDATE: u8 = 0x20;
        XLOG_HEAP_HOT_UPDATE: u8 = 0x40;
        XLOG_HEAP_INPLACE: u8 = 0x70;
        XLOG_HEAP_OPMASK: u8 = 0x70;
        XLOG_HEAP2_MULTI_INSERT: u8 = 0x50;

        // The headers of the other resource managers
        XLOG_SMGR_CREATE: u8 = 0x10;
        XLOG_TBLSPC_CREATE: u8 = 0x00;
        XLOG_STANDBY_LOCK: u8 = 0x00;
        XLOG_SEQ_LOG: u8 = 0x00;
        XLOG_LOGICAL_MESSAGE: u8 = 0x00;

        // postgres_ext.h, access/transam.h, common/relpath.h, replication/slot.h
        InvalidOid: u32 = 0;
        InvalidTransactionId: u32 = 0;
        MAIN_FORKNUM: u32 = 0;
        RS_PERSISTENT: u32 = 0;
        RS_INVAL_NONE: u32 = 0 since 16;

        // The headers of the catalogs. The last two OIDs have no names there, only DECLARE_TOAST.
        GLOBALTABLESPACE_OID: u32 = 1664;
        DatabaseRelationId: u32 = 1262;
        StatisticRelationId: u32 = 2619;
        StatisticExtDataRelationId: u32 = 3429;
        pg_statistic_toast: u32 = 2840;
        pg_statistic_ext_data_toast: u32 = 3430;
    }

    struct RepOriginId size 2 {}
    struct TransactionId size 4 {}

    struct XLogPageHeaderData {
        xlp_magic: u16 at 0;
        xlp_info: u16 at 2;
        xlp_tli: u32 at 4;
        xlp_pageaddr: u64 at 8;
        xlp_rem_len: u32 at 16;
    }
    struct XLogLongPageHeaderData {
        xlp_sysid: u64 at 24;
        xlp_seg_size: u32 at 32;
        xlp_xlog_blcksz: u32 at 36;
    }
    struct XLogRecord {
        xl_tot_len: u32 at 0;
        xl_xid: u32 at 4;
        xl_prev: u64 at 8;
        xl_info: u8 at 16;
        xl_rmid: u8 at 17;
        xl_crc: u32 at 20;
    }
    struct XLogRecordBlockHeader { fork_flags: u8 at 1; }
    struct XLogRecordBlockImageHeader { bimg_info: u8 at 4; }
    // Before version 16, its name is RelFileNode.
    struct RelFileLocator size 12 {
        spcOid: u32 at 0;
        dbOid: u32 at 4;
        relNumber: u32 at 8;
    }

    struct CheckPoint {
        redo: u64 at 0;
        nextXid: u64 at 24;
    }
    struct xl_parameter_change {
        MaxConnections: u32 at 0;
        max_worker_processes: u32 at 4;
        max_wal_senders: u32 at 8;
        max_prepared_xacts: u32 at 12;
        max_locks_per_xact: u32 at 16;
    }
    struct xl_xact_commit { xact_time: u64 at 0; }
    struct xl_xact_xinfo size 4 { xinfo: u32 at 0; }
    struct xl_xact_dbinfo size 8 {}
    struct xl_xact_subxacts {
        nsubxacts: u32 at 0;
        subxacts: () at 4;
    }
    struct xl_smgr_create {
        rlocator: () at 0;
        forkNum: u32 at 12;
    }
    struct xl_standby_locks {
        nlocks: u32 at 0;
        locks: () at 4;
    }
    struct xl_standby_lock { relOid: u32 at 8; }
    struct xl_logical_message { message: () at 24; }

    struct ReplicationSlotPersistentData size 184 since 17 {
        database: u32 at 64;
        persistency: u32 at 68;
        xmin: u32 at 72;
        catalog_xmin: u32 at 76;
        restart_lsn: u64 at 80;
        /// Older versions have the LSN `invalidated_at` here, which is also 0 in a valid slot.
        invalidated: u32 at 88 since 16;
        synced: u8 at 177 since 17;
        failover: u8 at 178 since 17;
    }
}

/// PostgreSQL defines this structure and its constants in `slot.c`, not in a header. The tests
/// compare them with the files of real slots.
pub mod ReplicationSlotOnDisk {
    use super::Field;

    pub const SLOT_MAGIC: u32 = 0x0105_1CA1;
    /// The value in PostgreSQL 17 and later.
    pub const SLOT_VERSION: u32 = 5;

    pub const magic: Field<u32> = Field::at(0);
    pub const checksum: Field<u32> = Field::at(4);
    pub const version: Field<u32> = Field::at(8);
    pub const slotdata: Field<()> = Field::at(16);
}
