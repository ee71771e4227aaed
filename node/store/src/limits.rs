//! Limits of the store. Assertions at the end check at compile time that they fit together.

/// Page size of raft.db.
pub const LOG_PAGE_BYTES: u32 = 8192;
/// Page size of state.db.
pub const STATE_PAGE_BYTES: u32 = 4096;
/// Page cache of the connection to raft.db, in KiB.
pub const LOG_CACHE_KIB: u32 = 2048;
/// Page cache of the writer of state.db, in KiB.
pub const STATE_CACHE_KIB: u32 = 8192;
/// Page cache of every other connection to state.db, in KiB.
pub const READER_CACHE_KIB: u32 = 2048;
/// Maximum number of log rows deleted in one transaction.
pub const TRUNCATE_ROWS_MAX: u64 = 2_000;
/// The log writer runs a checkpoint when it is idle and the WAL of raft.db is larger than this.
pub const LOG_WAL_IDLE_BYTES: u64 = 4 << 20;
/// The log writer checks the size of the WAL only after it has written about this many bytes,
/// because SQLite compiles the statement again for each check.
pub const LOG_WAL_CHECK_BYTES: u64 = 256 << 10;
/// A write to raft.db also runs a checkpoint when the WAL is larger than this.
pub const LOG_WAL_FORCED_BYTES: u64 = 32 << 20;
/// `PRAGMA journal_size_limit`: SQLite shortens a larger WAL file to this size when it restarts the
/// WAL.
pub const WAL_KEEP_BYTES: u64 = 64 << 20;
/// The writer of state.db restarts the WAL when it is larger than this.
pub const STATE_WAL_RESTART_BYTES: u64 = 64 << 20;
/// Number of pages of state.db that one step returns to the file system, at most.
pub const SHRINK_STEP_PAGES: u64 = 64;
/// With more unused pages than this, a step returns fewer, because SQLite searches the list of all
/// unused pages for each one.
pub const SHRINK_SEARCHED_PAGES: u64 = 65_536;
/// Unused pages of state.db that are kept for later writes: this number, plus the number of all
/// pages divided by [`FREE_PAGES_DIVISOR`].
pub const FREE_PAGES_KEPT: u64 = 256;
/// See [`FREE_PAGES_KEPT`].
pub const FREE_PAGES_DIVISOR: u64 = 8;
/// How long the writer of state.db waits for readers when it restarts the WAL, in milliseconds, for
/// each [`STATE_WAL_RESTART_BYTES`] of its size. If queries overlap, a restart takes up to twice as
/// long as a query: the writer first waits for the queries that are older than the last commit, and
/// then for those that began meanwhile.
pub const WAL_RESTART_BUSY_MS: u64 = 500;
/// The writer of state.db waits at most this many times [`WAL_RESTART_BUSY_MS`].
pub const WAL_RESTART_BUSY_FACTOR_MAX: u64 = 8;
/// Maximum size of the data of one log entry.
pub const ENTRY_BYTES_MAX: usize = 8 << 20;
/// Maximum size of the genesis stored in raft.db.
pub const GENESIS_BYTES_MAX: usize = 16 << 20;
/// Maximum size of a key in state.db. The host enforces smaller limits on machines.
pub const KEY_BYTES_MAX: usize = 4 << 10;
/// Maximum size of a value in state.db. The host enforces smaller limits on machines.
pub const VALUE_BYTES_MAX: usize = 16 << 20;
/// Maximum number of keyspaces (machines) in state.db.
pub const MACHINES_MAX: usize = 4_096;
/// Maximum number of nodes in each list of a Raft configuration.
pub const CONF_NODES_MAX: usize = 4_096;
/// A savepoint keeps up to this many bytes of old rows in memory. For later changes it uses a
/// savepoint of SQLite.
pub(crate) const UNDO_BYTES_MAX: usize = 1 << 20;
/// Maximum depth of nested savepoints.
pub const SAVEPOINTS_MAX: usize = 64;
/// Maximum size of a snapshot chunk, including its header.
pub const CHUNK_BYTES_MAX: usize = 256 << 10;
/// Size of the header of a snapshot chunk.
pub const CHUNK_HEADER_BYTES: usize = 24;
/// Maximum size of all keys and values of one machine in a snapshot.
pub const MACHINE_BYTES_MAX: u64 = 64 << 30;
/// Busy timeout of the writer of state.db, in milliseconds.
pub const WRITER_BUSY_MS: u64 = 10_000;
/// Size of the ballast file.
pub const BALLAST_BYTES: u64 = 64 << 20;
/// The ballast file is created only if the free space is at least this many times its size.
pub const BALLAST_FREE_FACTOR: u64 = 8;
/// Delay before the first retry on a full disk, in milliseconds. Each retry doubles it.
pub const FULL_RETRY_MS_MIN: u64 = 100;
/// The node stops when the disk has been full for this many milliseconds.
pub const FULL_STOP_MS: u64 = 10_000;
/// Number of generations probed on a simulated disk, because a SQLite VFS cannot list files.
pub const GENERATIONS_PROBED_MAX: u64 = 256;

const _: () = {
    assert!(LOG_WAL_IDLE_BYTES < LOG_WAL_FORCED_BYTES);
    assert!(LOG_WAL_FORCED_BYTES < WAL_KEEP_BYTES);
    assert!(ENTRY_BYTES_MAX >= pgraft_replica::limits::COMMAND_BYTES_MAX);
    // The trailer and the header of a snapshot must each fit into one chunk.
    assert!(CHUNK_HEADER_BYTES + 36 * MACHINES_MAX + 64 < CHUNK_BYTES_MAX);
    assert!(CHUNK_HEADER_BYTES + 4 * (4 + 8 * CONF_NODES_MAX) + 64 < CHUNK_BYTES_MAX);
    assert!(FULL_RETRY_MS_MIN < FULL_STOP_MS);
};
