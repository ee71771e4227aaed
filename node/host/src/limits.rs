//! The limits of the host, each with its unit. Relations between them are checked at compile time.
//!
//! Most limits decide whether a command is rejected, so they must be equal on every replica.
//! [`Limits`] are stored with each machine, so a newer program does not change them. The others are
//! constants of the program. Never change them for existing clusters: nodes with different values
//! would compute different outcomes.

/// Keyspace of the host's own rows in state.db.
pub(crate) const HOST: u32 = 0;

/// The limits of one machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// Fuel for one command. A guest uses about 10 units per nanosecond, so the default is 50 ms.
    pub command_fuel: u64,
    /// Fuel for the commands of one entry in one call. If that call fails, each command runs alone
    /// with `command_fuel`.
    pub entry_fuel: u64,
    /// Bytes of linear memory.
    pub memory_bytes: u64,
    /// Bytes of a key.
    pub key_bytes: u64,
    /// Bytes of a value.
    pub value_bytes: u64,
    /// Bytes of the keys and values written in one call.
    pub written_bytes: u64,
    /// Bytes of the keys and values of all rows.
    pub total_bytes: u64,
    /// Fuel per second of log time. The thread that applies entries has about 10^10 per second for
    /// all machines together. `u64::MAX` = no limit.
    pub share_fuel: u64,
    /// Number of events that are stored for clients that reconnect.
    pub events_kept: u64,
}

impl Limits {
    /// The default for built-in machines.
    pub const DEFAULT: Limits = Limits {
        command_fuel: 500_000_000,
        entry_fuel: 1_000_000_000,
        memory_bytes: 64 << 20,
        key_bytes: 2 << 10,
        value_bytes: 2 << 20,
        written_bytes: 16 << 20,
        total_bytes: 64 << 30,
        share_fuel: u64::MAX,
        events_kept: 0,
    };

    /// The default for installed machines: a quarter of the time of the thread that applies
    /// entries, so that one machine cannot stop the others.
    pub const INSTALLED: Limits =
        Limits { share_fuel: 2_500_000_000, events_kept: 1_024, ..Limits::DEFAULT };

    /// The limits in which the module `kv` needs more than the default since its version 1.2.0.
    pub const OF_KV: [(LimitName, u64); 3] = [
        (LimitName::CommandFuel, 6_000_000_000),
        (LimitName::EntryFuel, 6_000_000_000),
        (LimitName::WrittenBytes, 64 << 20),
    ];

    /// The limits with which a new cluster runs a module. They must never change for a module.
    pub(crate) fn at_bootstrap(name: &str, version: &str) -> Limits {
        let is_raised = name == "kv" && !["1.0.0", "1.1.0"].contains(&version);
        let raised = if is_raised { &Limits::OF_KV[..] } else { &[] };
        Limits::DEFAULT.with(raised).expect("they are below the ceiling")
    }

    /// The highest value that can be set for each limit.
    const CEILING: Limits = Limits {
        command_fuel: 20_000_000_000,
        entry_fuel: 20_000_000_000,
        memory_bytes: pgraft_engine::MEMORY_BYTES_MAX as u64,
        key_bytes: 2 << 10,
        value_bytes: 2 << 20,
        written_bytes: 64 << 20,
        total_bytes: pgraft_store::limits::MACHINE_BYTES_MAX,
        share_fuel: u64::MAX,
        events_kept: 1_000_000,
    };

    /// The limit with this name.
    pub fn value_mut(&mut self, name: LimitName) -> &mut u64 {
        match name {
            LimitName::CommandFuel => &mut self.command_fuel,
            LimitName::EntryFuel => &mut self.entry_fuel,
            LimitName::MemoryBytes => &mut self.memory_bytes,
            LimitName::KeyBytes => &mut self.key_bytes,
            LimitName::ValueBytes => &mut self.value_bytes,
            LimitName::WrittenBytes => &mut self.written_bytes,
            LimitName::TotalBytes => &mut self.total_bytes,
            LimitName::ShareFuel => &mut self.share_fuel,
            LimitName::EventsKept => &mut self.events_kept,
        }
    }

    /// Returns these limits with `changes` applied.
    ///
    /// # Errors
    /// When a value is higher than any machine may have. The error is a message for the user.
    pub fn with(mut self, changes: &[(LimitName, u64)]) -> Result<Limits, String> {
        let mut ceiling = Limits::CEILING;
        for (name, value) in changes {
            let most = *ceiling.value_mut(*name);
            if *value > most {
                let name = name.as_str();
                return Err(format!("{name} = {value} is too high; at most {most} is allowed"));
            }
            *self.value_mut(*name) = *value;
        }
        self.entry_fuel = self.entry_fuel.max(self.command_fuel);
        Ok(self)
    }
}

/// The names of the [`Limits`], with the numbers under which they are stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[repr(u8)]
#[expect(missing_docs, reason = "the fields of Limits, one by one")]
pub enum LimitName {
    CommandFuel = 1,
    EntryFuel = 2,
    MemoryBytes = 3,
    KeyBytes = 4,
    ValueBytes = 5,
    WrittenBytes = 6,
    TotalBytes = 7,
    ShareFuel = 8,
    EventsKept = 9,
}

impl LimitName {
    /// All names, in the order in which the limits are stored.
    pub const ALL: [LimitName; 9] = [
        LimitName::CommandFuel,
        LimitName::EntryFuel,
        LimitName::MemoryBytes,
        LimitName::KeyBytes,
        LimitName::ValueBytes,
        LimitName::WrittenBytes,
        LimitName::TotalBytes,
        LimitName::ShareFuel,
        LimitName::EventsKept,
    ];

    /// The name in SQL, settings and messages.
    pub fn as_str(self) -> &'static str {
        match self {
            LimitName::CommandFuel => "command_fuel",
            LimitName::EntryFuel => "entry_fuel",
            LimitName::MemoryBytes => "memory_bytes",
            LimitName::KeyBytes => "key_bytes",
            LimitName::ValueBytes => "value_bytes",
            LimitName::WrittenBytes => "written_bytes",
            LimitName::TotalBytes => "total_bytes",
            LimitName::ShareFuel => "share_fuel",
            LimitName::EventsKept => "events_kept",
        }
    }

    /// Finds a limit by its name.
    pub fn parse(name: &str) -> Option<LimitName> {
        LimitName::ALL.into_iter().find(|limit| limit.as_str() == name)
    }
}

/// Seconds of unused share that a machine can save up.
pub const SHARE_BURST_S: u64 = 2;
/// Fuel of one migration step, as a multiple of `command_fuel`.
pub const MIGRATION_COMMANDS: u64 = 100;

/// Bytes of a module.
pub const MODULE_BYTES_MAX: u64 = 16 << 20;
/// Bytes of one part of a module in the log.
pub const STAGE_BYTES_MAX: usize = 256 << 10;
/// Bytes of all staged modules that no machine uses.
pub const STAGED_BYTES_MAX: u64 = 64 << 20;
/// Milliseconds of log time after which an unused staged module may be deleted.
pub const STAGED_MS_MAX: u64 = 3_600_000;
/// Bytes of a module's description of its commands and queries.
pub const API_BYTES_MAX: usize = 64 << 10;
/// Bytes of a machine's first configuration.
pub const CONFIG_BYTES_MAX: usize = 1 << 20;

/// Fuel of a query. It may be higher than for a command, because queries do not delay writes and
/// may read many rows.
pub const QUERY_FUEL: u64 = 2_000_000_000;
/// Fuel for instantiation: unlimited, because the amount that is used depends on the allocator
/// (wasmtime issue 14331). [`START_FUEL`] limits it when a module is loaded.
pub const INSTANTIATION_FUEL: u64 = u64::MAX;
/// Fuel that instantiation may use when a module is loaded: about 5 ms. Every call creates an
/// instance, so this time can be added to every call. Modules with QuickJS use 2 million.
pub const START_FUEL: u64 = 50_000_000;
/// Fuel of a host call that reads, plus one per byte. This fuel pays for 0.2 us, but a read takes
/// 1.6 to 2.3 us. So a command that only reads can run ten times as long as its fuel suggests.
pub const READ_FUEL: u64 = 2_000;
/// Fuel of a host call that writes, plus one per byte.
pub const WRITE_FUEL: u64 = 4_000;
/// Fuel per row that is scanned, counted or deleted as part of a range.
pub const ROW_FUEL: u64 = 200;
/// Fuel of a host call that touches no row.
pub const HOST_CALL_FUEL: u64 = 500;

/// Bytes that a guest may pass to the host in one call or reply.
pub const HOSTCALL_BYTES_MAX: usize = 16 << 20;
/// Bytes of one page of a scan.
pub const PAGE_BYTES_MAX: u32 = 4 << 20;
/// Rows of one page of a scan.
pub const PAGE_ROWS_MAX: u32 = 65_536;
/// Keys of one `get-many`.
pub const GET_MANY_KEYS_MAX: usize = 4_096;
/// Bytes of all values of one `get-many`.
pub const GET_MANY_BYTES_MAX: usize = 16 << 20;
/// Marks that may be open at the same time in one call. The store allows a few more savepoints.
pub const MARKS_MAX: usize = 32;
/// Bytes of the reply to a command or query.
pub const REPLY_BYTES_MAX: usize = 4 << 20;
/// Bytes of the message of a rejection. Longer messages are cut.
pub const MESSAGE_BYTES_MAX: usize = 1 << 10;
/// Bytes of topic and payload of one event. An event is stored in one row and sent to a client in
/// one frame.
pub const EVENT_BYTES_MAX: usize = 4 << 20;
/// Events published in one call.
pub const EVENTS_MAX: usize = 16_384;
/// Bytes of the topics and payloads of all events of one call.
pub const EVENTS_BYTES_MAX: usize = 16 << 20;
/// Effects requested in one call.
pub const CALL_EFFECTS_MAX: usize = 64;
/// Effects of one machine that may wait in the outbox.
pub const OUTBOX_EFFECTS_MAX: usize = 1_024;
/// Bytes of the kind of an effect.
pub const EFFECT_KIND_BYTES_MAX: usize = 64;
/// Bytes of the payload of an effect.
pub const EFFECT_BYTES_MAX: usize = 64 << 10;
/// Log lines of one call; further ones are dropped.
pub const LOG_LINES_MAX: u32 = 64;
/// Bytes of one log line; longer ones are cut.
pub const LOG_LINE_BYTES_MAX: usize = 1 << 10;

/// Bytes of the name of a machine.
pub const NAME_BYTES_MAX: usize = 64;
/// Bytes of the name of a command's sender.
pub const PRINCIPAL_BYTES_MAX: usize = 256;
/// Number of machines in a cluster.
pub const MACHINES_MAX: usize = 256;

/// Open sessions. If another one is opened, the least recently used session expires.
pub const SESSIONS_MAX: usize = 4_096;
/// Milliseconds of log time after which an unused session expires.
pub const SESSION_IDLE_MS_MAX: u64 = 3_600_000;
/// Replies that a session keeps. The next new command closes a session that is full. To avoid this,
/// the gateway sends no new command while the oldest unanswered one has a sequence number that is
/// this much lower.
pub const SESSION_REPLIES_MAX: usize = 4_096;
/// Bytes of the largest reply that is kept for a repeated command. If the reply was larger, the
/// repeated command gets [`crate::HostCode::ReplyNotKept`].
pub const KEPT_REPLY_BYTES_MAX: usize = 1 << 10;
/// Bytes of the kept replies of all sessions. Beyond this the least recently used sessions expire.
pub const SESSIONS_BYTES_MAX: usize = 16 << 20;

/// Bytes that the host adds when it stores a value of a guest in one of its own rows.
const ROW_FIELDS_BYTES: usize = 1 << 10;

/// Digests are taken at every index that is a multiple of this.
pub const DIGEST_STEP_ENTRIES: u64 = 64;
/// Number of indexes whose digests are kept.
pub const DIGESTS_KEPT: u64 = 64;

const _: () = {
    let limits = Limits::DEFAULT;
    let ceiling = Limits::CEILING;
    assert!(ceiling.key_bytes as usize <= pgraft_store::limits::KEY_BYTES_MAX);
    assert!(ceiling.value_bytes as usize <= pgraft_store::limits::VALUE_BYTES_MAX);
    assert!(ceiling.value_bytes + ceiling.key_bytes < HOSTCALL_BYTES_MAX as u64);
    assert!(STAGE_BYTES_MAX + 1024 < pgraft_replica::limits::COMMAND_BYTES_MAX);
    assert!(CONFIG_BYTES_MAX + 4096 < pgraft_replica::limits::COMMAND_BYTES_MAX);
    assert!(STAGE_BYTES_MAX <= pgraft_store::limits::VALUE_BYTES_MAX);
    assert!(limits.key_bytes as usize <= pgraft_store::limits::KEY_BYTES_MAX);
    assert!(limits.value_bytes as usize <= pgraft_store::limits::VALUE_BYTES_MAX);
    assert!(limits.memory_bytes as usize <= pgraft_engine::MEMORY_BYTES_MAX);
    assert!(limits.value_bytes + limits.key_bytes < HOSTCALL_BYTES_MAX as u64);
    assert!(limits.command_fuel <= limits.entry_fuel);
    // One savepoint for the transaction, one for the call.
    assert!(MARKS_MAX + 2 <= pgraft_store::limits::SAVEPOINTS_MAX);
    // The host's own rows contain a value of a guest and the fields that the host adds.
    assert!(EVENT_BYTES_MAX + ROW_FIELDS_BYTES < pgraft_store::limits::VALUE_BYTES_MAX);
    assert!(
        EFFECT_KIND_BYTES_MAX + EFFECT_BYTES_MAX + ROW_FIELDS_BYTES
            < pgraft_store::limits::VALUE_BYTES_MAX
    );
    assert!(
        ceiling.value_bytes as usize + ROW_FIELDS_BYTES < pgraft_store::limits::VALUE_BYTES_MAX
    );
    assert!(MACHINES_MAX * 3 * (4 + 16) + ROW_FIELDS_BYTES < pgraft_store::limits::VALUE_BYTES_MAX);
    // One row holds all replies of a session. The message of a rejection is always kept.
    assert!(MESSAGE_BYTES_MAX <= KEPT_REPLY_BYTES_MAX);
    assert!(
        SESSION_REPLIES_MAX * (KEPT_REPLY_BYTES_MAX + 64) < pgraft_store::limits::VALUE_BYTES_MAX
    );
    assert!(SESSION_REPLIES_MAX * (KEPT_REPLY_BYTES_MAX + 64) <= SESSIONS_BYTES_MAX);
};
