//! Limits of the transport. Assertions check at compile time that they fit together.

use std::time::Duration;

/// The only protocol version that this build supports. The handshake can negotiate a range.
pub const PROTOCOL_VERSION: u16 = 1;
/// Maximum size of a frame, including its header.
pub const FRAME_BYTES_MAX: usize = pgraft_replica::limits::MESSAGE_BYTES_MAX;
/// Maximum size of a frame before the handshake is complete.
pub const GREETING_BYTES_MAX: usize = 64 << 10;
/// Bytes read from a socket at once. A larger body gets its own buffer.
pub const READ_BYTES: usize = 16 << 10;
/// Initial size of the buffer for a large body. It doubles only when data has arrived, so a false
/// length cannot allocate much memory.
pub const BODY_BYTES_FIRST: usize = 64 << 10;
/// If at least this much of an incomplete frame arrives within the timeout, the connection is slow
/// but not dead.
pub const PROGRESS_BYTES_MIN: u64 = 16 << 10;

/// Maximum total size of the events waiting for the driver.
pub const EVENTS_BYTES_MAX: usize = 16 << 20;

/// Maximum number of Raft messages queued for one peer.
pub const OUTBOX_MESSAGES_MAX: usize = 4096;
/// Maximum total size of the Raft messages queued for one peer.
pub const OUTBOX_BYTES_MAX: usize = 12 << 20;
/// Maximum number of bytes per write. A larger message is written alone.
pub const TURN_BYTES_MAX: usize = 1 << 20;
/// Capacity that the write buffer keeps after a write.
pub const WRITE_BUFFER_BYTES_KEPT: usize = 256 << 10;

/// Maximum number of entries in one Raft message.
pub const ENTRIES_MAX: usize = 65_536;
/// Maximum size of the context of a Raft message.
pub const CONTEXT_BYTES_MAX: usize = 1 << 10;
/// Maximum number of nodes in each set of a Raft configuration.
pub const NODES_MAX: usize = 1024;

/// Maximum size of a request or reply between nodes.
pub const RPC_BYTES_MAX: usize = FRAME_BYTES_MAX - 64;
/// Maximum number of requests to one peer that are not written yet.
pub const CALLS_QUEUED_MAX: usize = 1024;
/// Maximum total size of the requests to one peer that are not written yet.
pub const CALLS_QUEUED_BYTES_MAX: usize = 8 << 20;
/// Maximum number of requests to one peer that wait for their reply.
pub const CALLS_IN_FLIGHT_MAX: usize = 1024;
/// A connection for requests is closed after this time without requests. Otherwise its pings
/// would keep waking an idle node.
pub const CALLS_UNUSED_MAX: Duration = Duration::from_secs(5);
/// Requests being handled are counted in units of this size. Each counts as at least one unit.
pub const HANDLED_BYTES_UNIT: usize = 4 << 10;
/// Maximum total size of the requests of one peer being handled on this node, in units of
/// [`HANDLED_BYTES_UNIT`] bytes.
pub const HANDLED_UNITS_MAX: usize = 4096;
/// Maximum number of encoded replies queued on one connection.
pub const ANSWERS_QUEUED_MAX: usize = 64;

/// Maximum size of a snapshot chunk.
pub const CHUNK_BYTES_MAX: usize = 1 << 20;
/// Maximum number of snapshot chunks that are sent but not acknowledged.
pub const CHUNKS_IN_FLIGHT_MAX: u64 = 32;
/// The receiver of a snapshot acknowledges after this many chunks.
pub const CHUNKS_PER_ACK: u64 = 8;

/// Maximum size of the cluster token.
pub const TOKEN_BYTES_MAX: usize = 1 << 10;
/// Maximum size of the explanation in a refusal or an abort.
pub const REASON_BYTES_MAX: usize = 256;
/// Maximum number of connections without a completed handshake.
pub const PENDING_HANDSHAKES_MAX: usize = 64;
/// If a connection lasted this long, the next reconnect delay starts at the minimum again.
pub const STABLE_AFTER: Duration = Duration::from_secs(1);
/// Minimum time between two warnings about the same peer. The next warning contains the number of
/// suppressed ones.
pub const WARNING_EVERY: Duration = Duration::from_secs(5);
/// Time that a refused node has to read the reason before the connection closes.
pub const REFUSAL_TIMEOUT: Duration = Duration::from_millis(500);
/// While encryption is optional, a node tries this often to encrypt an unencrypted connection.
pub const ENCRYPTION_RETRY: Duration = Duration::from_secs(10);
/// Delay after `accept` failed, for example because no file descriptor was free.
pub const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

const _: () = {
    assert!(RPC_BYTES_MAX < FRAME_BYTES_MAX);
    assert!(CHUNK_BYTES_MAX < FRAME_BYTES_MAX);
    assert!(FRAME_BYTES_MAX <= OUTBOX_BYTES_MAX);
    assert!(FRAME_BYTES_MAX <= EVENTS_BYTES_MAX);
    assert!(GREETING_BYTES_MAX <= FRAME_BYTES_MAX);
    // The largest request must fit into this limit. Otherwise it would wait forever.
    assert!(RPC_BYTES_MAX.div_ceil(HANDLED_BYTES_UNIT) <= HANDLED_UNITS_MAX);
    assert!(2 * CHUNKS_PER_ACK <= CHUNKS_IN_FLIGHT_MAX);
    // The queue has room for all appends in flight to a follower, so none is dropped while it
    // catches up, unless its entries are larger than `APPEND_BYTES_MAX`.
    assert!(
        pgraft_replica::limits::APPENDS_IN_FLIGHT_MAX
            * (pgraft_replica::limits::APPEND_BYTES_MAX as usize + (16 << 10))
            <= OUTBOX_BYTES_MAX
    );
    // The replica never creates a message that is too large for a frame.
    assert!(pgraft_replica::limits::APPEND_BYTES_MAX < FRAME_BYTES_MAX as u64 / 2);
};

/// Timeouts of the transport. The defaults suit a local network and an election timeout of one
/// second.
#[derive(Clone, Debug)]
pub struct Timing {
    /// Timeout of a connection attempt, including name resolution.
    pub connect: Duration,
    /// Timeout of the handshake, from the first byte to the answer.
    pub handshake: Duration,
    /// A connection without received data for this long is considered dead. At least four pings are
    /// sent in this time.
    pub silence: Duration,
    /// Minimum delay between two connection attempts.
    pub reconnect_min: Duration,
    /// Maximum delay between two connection attempts.
    pub reconnect_max: Duration,
    /// Timeout of one step of a snapshot, such as a chunk or an acknowledgement.
    pub snapshot_idle: Duration,
    /// Timeout for checking and installing a complete snapshot.
    pub snapshot_finish: Duration,
    /// Timeout for the answer to a request to join.
    pub join: Duration,
}

impl Timing {
    /// # Panics
    /// If a time is below 1 ms, or if `reconnect_min` is greater than `reconnect_max`.
    pub(crate) fn check(&self) {
        // No `..`: a new field must be checked too.
        let Timing {
            connect,
            handshake,
            silence,
            reconnect_min,
            reconnect_max,
            snapshot_idle,
            snapshot_finish,
            join,
        } = *self;
        let all =
            [connect, handshake, silence, reconnect_min, snapshot_idle, snapshot_finish, join];
        assert!(all.iter().all(|time| *time >= Duration::from_millis(1)), "{self:?}");
        assert!(reconnect_min <= reconnect_max, "{self:?}");
    }
}

impl Default for Timing {
    fn default() -> Timing {
        Timing {
            connect: Duration::from_secs(1),
            handshake: Duration::from_secs(2),
            silence: Duration::from_secs(2),
            reconnect_min: Duration::from_millis(20),
            reconnect_max: Duration::from_millis(500),
            snapshot_idle: Duration::from_secs(10),
            snapshot_finish: Duration::from_secs(600),
            join: Duration::from_secs(10),
        }
    }
}
