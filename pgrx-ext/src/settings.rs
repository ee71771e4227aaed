//! The settings `pgraft.*`: names, defaults and contexts, and their conversion for the node.
//!
//! PostgreSQL replaces an invalid value in postgresql.conf by the default and only logs a warning.
//! Therefore settings whose default could do harm are texts: `pgraft_core::settings` checks them,
//! and the combination of all values, when the worker starts. A node does not start with invalid
//! settings.

use std::ffi::{CStr, CString};
use std::os::unix::ffi::OsStrExt as _;
use std::path::PathBuf;
use std::sync::OnceLock;
use std::time::Duration;

use pgrx::guc::{GucContext, GucFlags, GucRegistry, GucSetting};
use pgrx::prelude::*;

use pgraft_core::settings::{
    ELECTION_TIMEOUT_MS_MAX, ELECTION_TIMEOUT_MS_MIN, HEARTBEAT_INTERVAL_MS_MIN, Settings,
};

mod encryption;
pub(crate) mod mistakes;
mod predecessor;

pub(crate) use encryption::certificates;
pub(crate) use predecessor::{request_bytes_max, retention, without_effect};

/// Maximum quota. All integers up to this one have an exact f64.
const QUOTA_BYTES_MAX: f64 = 1e15;
/// Maximum request timeout: one hour.
const REQUEST_TIMEOUT_MS_MAX: i32 = 3_600_000;

#[derive(Clone, Copy, PartialEq, Eq, PostgresGucEnum)]
pub(crate) enum ReadConsistency {
    #[name = c"linearizable"]
    Linearizable,
    #[name = c"stale"]
    Stale,
    #[name = c"lease"]
    Lease,
}

impl ReadConsistency {
    pub(crate) const ALL: [Self; 3] = [Self::Linearizable, Self::Stale, Self::Lease];
}

#[derive(Clone, Copy, PartialEq, Eq, PostgresGucEnum)]
enum LogLevel {
    #[name = c"error"]
    Error,
    #[name = c"warn"]
    Warn,
    #[name = c"info"]
    Info,
    #[name = c"debug"]
    Debug,
    #[name = c"trace"]
    Trace,
}

static NAME: GucSetting<Option<CString>> = GucSetting::<Option<CString>>::new(Some(c""));
static LISTEN_ADDRESS: GucSetting<Option<CString>> = GucSetting::<Option<CString>>::new(Some(c""));
static CLIENT_ADDRESS: GucSetting<Option<CString>> = GucSetting::<Option<CString>>::new(Some(c""));
static ADVERTISE_CLIENT_ADDRESS: GucSetting<Option<CString>> =
    GucSetting::<Option<CString>>::new(Some(c""));
static INITIAL_CLUSTER: GucSetting<Option<CString>> = GucSetting::<Option<CString>>::new(Some(c""));
/// Not an enum: PostgreSQL would replace a misspelled `existing` by the default `new`, and the node
/// would form its own cluster instead of joining.
static INITIAL_CLUSTER_STATE: GucSetting<Option<CString>> =
    GucSetting::<Option<CString>>::new(Some(c"new"));
static INITIAL_CLUSTER_TOKEN: GucSetting<Option<CString>> =
    GucSetting::<Option<CString>>::new(Some(c"pgraft"));
static DATA_DIR: GucSetting<Option<CString>> = GucSetting::<Option<CString>>::new(Some(c"pgraft"));
static NODE_SOCKET: GucSetting<Option<CString>> = GucSetting::<Option<CString>>::new(Some(c""));
static COMPILER: GucSetting<Option<CString>> = GucSetting::<Option<CString>>::new(Some(c""));
static ELECTION_TIMEOUT: GucSetting<i32> = GucSetting::<i32>::new(1000);
static HEARTBEAT_INTERVAL: GucSetting<i32> = GucSetting::<i32>::new(100);
static REQUEST_TIMEOUT: GucSetting<i32> = GucSetting::<i32>::new(5000);
/// Not an integer: PostgreSQL's integers end at 2 GB.
static QUOTA_BACKEND_BYTES: GucSetting<f64> = GucSetting::<f64>::new(0.0);
static READ_CONSISTENCY: GucSetting<ReadConsistency> =
    GucSetting::<ReadConsistency>::new(ReadConsistency::Linearizable);
static LOG_LEVEL: GucSetting<LogLevel> = GucSetting::<LogLevel>::new(LogLevel::Info);

/// The first misspelled restriction of the node, at the start of the server.
static MISTAKE: OnceLock<Option<String>> = OnceLock::new();

/// Checks that the node can obey each setting that restricts access.
///
/// # Errors
/// A message for the operator.
pub(crate) fn check_restrictions(settings: &Settings) -> Result<(), String> {
    match MISTAKE.get() {
        Some(Some(mistake)) => Err(mistake.clone()),
        _ => predecessor::check_restrictions(settings),
    }
}

/// Defines all settings and reserves their prefix.
pub(crate) fn define() {
    let mistake = mistakes::find().into_iter().find(|it| it.setting != "guard_commits");
    MISTAKE.get_or_init(|| mistake.map(|it| it.message));
    define_node();
    define_times();
    define_behaviour();
    encryption::define();
    predecessor::define();
    #[cfg(feature = "pg14")]
    // SAFETY: called by the postmaster while it loads libraries, with a static string.
    unsafe {
        pg_sys::EmitWarningsOnPlaceholders(c"pgraft".as_ptr());
    }
    #[cfg(not(feature = "pg14"))]
    // SAFETY: as above.
    unsafe {
        pg_sys::MarkGUCPrefixReserved(c"pgraft".as_ptr());
    }
}

/// Defines a text setting that can only change at server start.
fn text(name: &'static CStr, short: &'static CStr, setting: &'static GucSetting<Option<CString>>) {
    let (context, flags) = (GucContext::Postmaster, GucFlags::default());
    GucRegistry::define_string_guc(name, short, c"", setting, context, flags);
}

fn define_node() {
    text(
        c"pgraft.node_socket",
        c"Socket of a pgraft node to which this server attaches; empty: it runs its own node.",
        &NODE_SOCKET,
    );
    text(c"pgraft.name", c"Name of this node; pgraft.initial_cluster must contain it.", &NAME);
    text(
        c"pgraft.listen_address",
        c"Address on which this node listens for the other nodes, host:port.",
        &LISTEN_ADDRESS,
    );
    text(
        c"pgraft.client_address",
        c"Addresses at which this node serves clients of etcd, host:port,...; empty: none.",
        &CLIENT_ADDRESS,
    );
    text(
        c"pgraft.advertise_client_address",
        c"Address that clients of etcd are told to use; empty: pgraft.client_address.",
        &ADVERTISE_CLIENT_ADDRESS,
    );
    text(
        c"pgraft.initial_cluster",
        c"All first members, name=host:port,...; the same on every node.",
        &INITIAL_CLUSTER,
    );
    text(
        c"pgraft.initial_cluster_token",
        c"Token of the cluster; nodes with different tokens do not connect to each other.",
        &INITIAL_CLUSTER_TOKEN,
    );
    text(
        c"pgraft.data_dir",
        c"Folder of this node's log and state, relative to the data directory of the server.",
        &DATA_DIR,
    );
    text(
        c"pgraft.compiler",
        c"The program that compiles modules; empty: pgraft-compile beside postgres.",
        &COMPILER,
    );
    text(
        c"pgraft.initial_cluster_state",
        c"new: the first start forms a new cluster; existing: it joins a running one.",
        &INITIAL_CLUSTER_STATE,
    );
}

fn define_times() {
    let in_range = |value: u64| i32::try_from(value).expect("limits of milliseconds fit");
    GucRegistry::define_int_guc(
        c"pgraft.election_timeout",
        c"Maximum time until a follower notices that the leader has failed.",
        c"",
        &ELECTION_TIMEOUT,
        in_range(ELECTION_TIMEOUT_MS_MIN),
        in_range(ELECTION_TIMEOUT_MS_MAX),
        GucContext::Postmaster,
        GucFlags::UNIT_MS,
    );
    GucRegistry::define_int_guc(
        c"pgraft.heartbeat_interval",
        c"Time between two heartbeats of the leader, at most a fifth of pgraft.election_timeout.",
        c"",
        &HEARTBEAT_INTERVAL,
        in_range(HEARTBEAT_INTERVAL_MS_MIN),
        in_range(ELECTION_TIMEOUT_MS_MAX),
        GucContext::Postmaster,
        GucFlags::UNIT_MS,
    );
    GucRegistry::define_int_guc(
        c"pgraft.request_timeout",
        c"How long a function waits for the cluster.",
        c"A write that gets no answer in this time is reported with SQLSTATE 40003.",
        &REQUEST_TIMEOUT,
        1,
        REQUEST_TIMEOUT_MS_MAX,
        GucContext::Userset,
        GucFlags::UNIT_MS,
    );
}

fn define_behaviour() {
    GucRegistry::define_float_guc(
        c"pgraft.quota_backend_bytes",
        c"Maximum size of the data; 0: no limit.",
        c"If the data are larger, keys can only be read and deleted.",
        &QUOTA_BACKEND_BYTES,
        0.0,
        QUOTA_BYTES_MAX,
        GucContext::Postmaster,
        GucFlags::UNIT_BYTE,
    );
    GucRegistry::define_enum_guc(
        c"pgraft.read_consistency",
        c"Whether reads ask the cluster (linearizable), rely on the leader's lease (lease), or ask \
          this node alone (stale).",
        c"A stale read answers without a majority, from a state that may be old.",
        &READ_CONSISTENCY,
        GucContext::Userset,
        GucFlags::default(),
    );
    GucRegistry::define_enum_guc(
        c"pgraft.log_level",
        c"Least important level of messages that the node writes to the server's log.",
        c"",
        &LOG_LEVEL,
        GucContext::Sighup,
        GucFlags::default(),
    );
}

/// Maximum time that this session waits for a reply.
pub(crate) fn request_timeout() -> Duration {
    Duration::from_millis(u64::try_from(REQUEST_TIMEOUT.get()).expect("at least 1"))
}

/// How long a function for the status waits for an attached node. A copy of the status of this age
/// is out of date.
pub(crate) const ANSWER_TIMEOUT: Duration = Duration::from_secs(1);

/// Maximum age of a published status. An older one may no longer be true.
pub(crate) fn status_age_max() -> Duration {
    if is_attached() {
        return ANSWER_TIMEOUT;
    }
    Duration::from_millis(u64::try_from(ELECTION_TIMEOUT.get()).expect("at least 200"))
}

/// Maximum age of a published status that proves leadership.
///
/// A follower waits at least half an election timeout after the last heartbeat, and the leader may
/// have sent this heartbeat up to one heartbeat interval before it published its status. So if a
/// leader is suspended (SIGSTOP, a paused virtual machine), its status expires before another node
/// can become leader, and has expired when the old leader continues.
pub(crate) fn leadership_age_max() -> Duration {
    let millis = |setting: &GucSetting<i32>| u64::try_from(setting.get()).expect("limits are > 0");
    let (election_ms, heartbeat_ms) = (millis(&ELECTION_TIMEOUT), millis(&HEARTBEAT_INTERVAL));
    Duration::from_millis((election_ms / 2).saturating_sub(heartbeat_ms))
}

/// Whether this session accepts reads from an old state.
pub(crate) fn reads_stale() -> bool {
    READ_CONSISTENCY.get() == ReadConsistency::Stale
}

/// The consistency of a read that begins now. It must keep this value: a function can change the
/// setting while the read goes on.
pub(crate) fn read_consistency() -> ReadConsistency {
    READ_CONSISTENCY.get()
}

/// The log level as text.
pub(crate) fn log_level() -> &'static str {
    match LOG_LEVEL.get() {
        LogLevel::Error => "error",
        LogLevel::Warn => "warn",
        LogLevel::Info => "info",
        LogLevel::Debug => "debug",
        LogLevel::Trace => "trace",
    }
}

/// The settings in the form that the node needs, with an absolute `data_dir`. They are not yet
/// checked. The worker adds the path of the socket.
pub(crate) fn for_node() -> Settings {
    let text = |setting: &GucSetting<Option<CString>>| match setting.get() {
        Some(value) => value.to_string_lossy().trim().to_owned(),
        None => String::new(),
    };
    let millis = |setting: &GucSetting<i32>| u64::try_from(setting.get()).expect("limits are > 0");
    let compiler = Some(text(&COMPILER)).filter(|path| !path.is_empty()).map(PathBuf::from);
    let listen_address = match text(&LISTEN_ADDRESS) {
        address if address.is_empty() => predecessor::listen_peer_urls(),
        address => address,
    };
    let mut log_keep = Settings::defaults().log_keep;
    log_keep.entries = predecessor::log_entries_kept();
    Settings {
        name: text(&NAME),
        listen_address,
        initial_cluster: text(&INITIAL_CLUSTER),
        initial_cluster_state: text(&INITIAL_CLUSTER_STATE).to_ascii_lowercase(),
        initial_cluster_token: text(&INITIAL_CLUSTER_TOKEN),
        data_dir: data_dir(),
        election_timeout_ms: millis(&ELECTION_TIMEOUT),
        heartbeat_interval_ms: millis(&HEARTBEAT_INTERVAL),
        request_timeout_ms: millis(&REQUEST_TIMEOUT),
        // Sent with each request, because every session has its own setting.
        read_consistency: "linearizable".to_owned(),
        log_level: log_level().to_owned(),
        is_embedded: true,
        server_dir: Some(server_dir()),
        log_keep,
        compiler,
        client_address: text(&CLIENT_ADDRESS),
        advertise_client_address: text(&ADVERTISE_CLIENT_ADDRESS),
        certificates: certificates(),
        quota_backend_bytes: QUOTA_BACKEND_BYTES.get() as u64,
        ..Settings::defaults()
    }
}

/// The node's folder, absolute. It is empty if the setting is empty.
pub(crate) fn data_dir() -> PathBuf {
    let value = DATA_DIR.get().unwrap_or_default();
    let exact = std::ffi::OsStr::from_bytes(value.to_bytes().trim_ascii());
    // Earlier versions replaced bytes that are not UTF-8, and created the folder with that name.
    let replaced = server_dir().join(value.to_string_lossy().trim());
    match (exact.is_empty(), replaced.exists()) {
        (true, _) => PathBuf::new(),
        (false, true) => replaced,
        (false, false) => server_dir().join(exact),
    }
}

/// The socket of the node to which this server attaches, absolute. `None` if it runs its own node.
pub(crate) fn node_socket() -> Option<PathBuf> {
    let value = NODE_SOCKET.get()?;
    let path = std::ffi::OsStr::from_bytes(value.to_bytes().trim_ascii());
    (!path.is_empty()).then(|| server_dir().join(path))
}

/// Whether this server uses a node in another process, instead of running its own.
pub(crate) fn is_attached() -> bool {
    node_socket().is_some()
}

/// The settings that are set, but configure only a node that this server runs itself.
pub(crate) fn only_for_own_node() -> Vec<&'static str> {
    let (set, default) = (for_node(), Settings::defaults());
    let files = &set.certificates;
    let is_set = |path: &PathBuf| !path.as_os_str().is_empty();
    let all = [
        ("name", !set.name.is_empty()),
        ("listen_address", !set.listen_address.is_empty()),
        ("initial_cluster", !set.initial_cluster.is_empty()),
        ("initial_cluster_state", set.initial_cluster_state != default.initial_cluster_state),
        ("initial_cluster_token", set.initial_cluster_token != default.initial_cluster_token),
        ("data_dir", set.data_dir != server_dir().join("pgraft")),
        ("election_timeout", set.election_timeout_ms != default.election_timeout_ms),
        ("heartbeat_interval", set.heartbeat_interval_ms != default.heartbeat_interval_ms),
        ("compiler", set.compiler.is_some()),
        ("client_address", !set.client_address.is_empty()),
        ("advertise_client_address", !set.advertise_client_address.is_empty()),
        ("quota_backend_bytes", set.quota_backend_bytes != 0),
        ("auto_compaction_retention", retention() != Ok(None)),
        ("cert_file", is_set(&files.cert_file)),
        ("key_file", is_set(&files.key_file)),
        ("trusted_ca_file", is_set(&files.trusted_ca_file)),
        ("peer_cert_file", is_set(&files.peer_cert_file)),
        ("peer_key_file", is_set(&files.peer_key_file)),
        ("peer_trusted_ca_file", is_set(&files.peer_trusted_ca_file)),
        ("client_cert_auth", files.client_cert_auth),
        ("allow_unencrypted", files.allow_unencrypted),
    ];
    all.into_iter().filter_map(|(name, is_set)| is_set.then_some(name)).collect()
}

/// The server's data directory, absolute.
pub(crate) fn server_dir() -> PathBuf {
    // SAFETY: set before any library is loaded and never changed; a null-terminated string.
    let dir = unsafe { CStr::from_ptr(pg_sys::DataDir) };
    PathBuf::from(std::ffi::OsStr::from_bytes(dir.to_bytes()))
}
