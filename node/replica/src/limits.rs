//! All limits of the replica. Relations between them are checked at compile time.

/// Duration of a tick in milliseconds.
pub const TICK_MS: u64 = 10;
/// Longest time for which a follower promises not to vote. A node keeps this promise after each
/// start, so no later release may lower it.
pub const PROMISE_MS_MAX: u64 = 450;
/// Size of the largest command that a client may propose.
pub const COMMAND_BYTES_MAX: usize = 2 << 20;
/// Commands packed into one entry.
pub const PACK_COMMANDS_MAX: usize = 256;
/// Total size of the commands packed into one entry. A larger command gets its own entry.
pub const PACK_BYTES_MAX: usize = 128 << 10;
/// Size of the entries in one append message. A larger entry gets its own message.
pub const APPEND_BYTES_MAX: u64 = 128 << 10;
/// Append messages in flight to one follower.
pub const APPENDS_IN_FLIGHT_MAX: usize = 64;
/// Bytes that are proposed and not yet committed.
pub const UNCOMMITTED_BYTES_MAX: u64 = 8 << 20;
/// Bytes that are passed to the log writer and not yet durable.
pub const UNPERSISTED_BYTES_MAX: usize = 8 << 20;
/// Bytes that are passed to the state machine and not yet applied.
pub const UNAPPLIED_BYTES_MAX: usize = 8 << 20;
/// Size of the recent log entries kept in memory.
pub const CACHE_BYTES_MAX: usize = 8 << 20;
/// Reads that wait for a quorum.
pub const READS_MAX: usize = 65_536;
/// Entries kept in the log in addition to those that the slowest active follower still needs.
pub const KEEP_ENTRIES: u64 = 5_000;
/// A learner that lags by at most this many entries is promoted to voter.
pub const PROMOTE_LAG_ENTRIES_MAX: u64 = 1_000;
/// Leadership is transferred only to a follower that lags by at most this many entries.
pub const TRANSFER_LAG_ENTRIES_MAX: u64 = 128;
/// A snapshot transmission without progress for this long counts as failed.
pub const SNAPSHOT_STALL_MS: u64 = 10_000;
/// Pause after a failed snapshot. It doubles with each failure in a row.
pub const SNAPSHOT_PAUSE_MS_MIN: u64 = 100;
/// Longest pause after a failed snapshot.
pub const SNAPSHOT_PAUSE_MS_MAX: u64 = 5_000;
/// The node stops when a single write to the log takes longer than this.
pub const DISK_STALL_STOP_MS: u64 = 10_000;
/// Like [`KEEP_ENTRIES`], but in bytes. The limit that keeps more of the log applies.
pub const KEEP_BYTES: u64 = 16 << 20;
/// Largest size of the log. A larger log is truncated even if a follower still needs the entries:
/// that follower gets a snapshot.
pub const LOG_BYTES_MAX: u64 = 64 << 20;
/// The log may be this many times larger while a follower receives a snapshot or catches up after
/// it. Without the log after the snapshot, the follower would need another one.
pub const SNAPSHOT_LOG_FACTOR: u64 = 16;
/// Smallest number of entries that is worth a truncation. A truncation is also worth it if it frees
/// a sixteenth of [`KEEP_BYTES`].
pub const TRUNCATE_ENTRIES_MIN: u64 = 512;
/// Bytes read from disk at once when a slow follower needs entries that are no longer in memory.
pub const FETCH_BYTES_MAX: u64 = 1 << 20;
/// Blocks of entries read from disk that are kept in memory.
pub const FETCH_BLOCKS_MAX: usize = 4;
/// Requests of followers that wait for the same block from disk.
pub const FETCH_WAITERS_MAX: usize = 16;
/// Size of the committed entries in one `Ready` of raft-rs.
pub const COMMITTED_BYTES_MAX: u64 = 1 << 20;
/// ReadIndex rounds in progress at the same time. Further reads wait and share the next round.
pub const READ_ROUNDS_MAX: usize = 4;
/// Largest index or term accepted from a peer. Far below the numbers at which arithmetic overflows.
pub const NUMBER_MAX: u64 = 1 << 62;
/// A message is dropped if its term is greater than this node's term by more than this. No cluster
/// holds so many elections while a node is disconnected, so the term must be corrupt.
pub const TERM_JUMP_MAX: u64 = 1 << 32;
/// Size of a message's context. A read context and the mark of a leadership transfer have 16 bytes
/// each.
pub const CONTEXT_BYTES_MAX: usize = 64;
/// Size of one entry: the largest command or a full pack, plus the header of the body.
pub const ENTRY_BYTES_MAX: usize = COMMAND_BYTES_MAX + PACK_BYTES_MAX;
/// A follower with more data that is not written or not applied drops new entries until it has
/// caught up.
pub const OVERLOAD_BYTES_MAX: usize = 2 * UNAPPLIED_BYTES_MAX;
/// Size of one message on the network: the largest reply of a machine (4 MiB) plus its header.
pub const MESSAGE_BYTES_MAX: usize = (4 << 20) + (64 << 10);

const _: () = {
    assert!(COMMAND_BYTES_MAX + PACK_BYTES_MAX < MESSAGE_BYTES_MAX);
    assert!(PACK_BYTES_MAX <= COMMAND_BYTES_MAX);
    assert!(COMMAND_BYTES_MAX as u64 <= UNCOMMITTED_BYTES_MAX);
    assert!(ENTRY_BYTES_MAX < MESSAGE_BYTES_MAX);
    assert!(APPEND_BYTES_MAX <= UNCOMMITTED_BYTES_MAX);
    assert!(KEEP_BYTES < LOG_BYTES_MAX);
    // The header of a body has 21 bytes, and each command adds a length of 4 bytes.
    assert!(PACK_BYTES_MAX > 21 + 4 * PACK_COMMANDS_MAX);
};
