//! The other settings of the C extension pgraft 1.0, so that its postgresql.conf still works.
//!
//! A setting that has no effect is accepted, and the worker logs the reason. But if it would
//! restrict connections that the node has, the node does not start.

use std::ffi::{CStr, CString};

use pgrx::guc::{GucContext, GucFlags, GucRegistry, GucSetting};

use pgraft_core::settings::{Retention, Settings, SettingsError};

use super::mistakes::boolean;

type Text = GucSetting<Option<CString>>;

/// Settings without effect, and the reason that the log gives.
const WITHOUT_EFFECT: [(&CStr, &str); 22] = [
    (c"pgraft.initial_advertise_peer_urls", "initial_cluster contains the address"),
    (c"pgraft.listen_client_urls", "client_address serves clients of etcd"),
    (c"pgraft.advertise_client_urls", "advertise_client_address replaces it"),
    (c"pgraft.snapshot_count", "max_log_entries limits the log"),
    (c"pgraft.log_outputs", "the node writes to the log of the server"),
    (c"pgraft.log_package_levels", "log_level applies to the whole node"),
    (c"pgraft.max_snapshots", "a node keeps no snapshot files"),
    (c"pgraft.max_wals", "a node keeps one log file"),
    (c"pgraft.compaction_batch_limit", "compaction runs in small steps"),
    (c"pgraft.cors", "client_address sends no CORS headers"),
    (c"pgraft.host_whitelist", "client_address accepts every host name in a request"),
    (c"pgraft.listen_metrics_urls", "client_address serves the metrics"),
    (c"pgraft.metrics", "client_address always serves all metrics"),
    (c"pgraft.go_library_path", "there is no Go library"),
    (c"pgraft.batch_size", "the node chooses the size of a batch itself"),
    (c"pgraft.max_batch_delay", "the node never waits for more commands"),
    (c"pgraft.client_cert_file", "a node also uses cert_file to connect to others"),
    (c"pgraft.client_key_file", "a node also uses key_file to connect to others"),
    (c"pgraft.peer_client_cert_auth", "nodes with certificates always check each other"),
    (c"pgraft.peer_cert_allowed_cn", "a certificate must contain the name of its node"),
    (c"pgraft.peer_cert_allowed_hostname", "a certificate must contain the name of its node"),
    (c"pgraft.cipher_suites", "connections use the cipher suites of TLS 1.3"),
];

static IGNORED: [Text; WITHOUT_EFFECT.len()] =
    [const { Text::new(Some(c"")) }; WITHOUT_EFFECT.len()];
static LISTEN_PEER_URLS: Text = Text::new(Some(c""));
static COMPACTION_MODE: Text = Text::new(Some(c"periodic"));
static COMPACTION_RETENTION: Text = Text::new(Some(c"0"));
static MAX_REQUEST_BYTES: GucSetting<i32> = GucSetting::<i32>::new(1_572_864);
static MAX_LOG_ENTRIES: GucSetting<i32> = GucSetting::<i32>::new(5000);

pub(super) fn define() {
    let text = |name, about, setting, context| {
        GucRegistry::define_string_guc(name, about, c"", setting, context, GucFlags::default());
    };
    for ((name, _), setting) in WITHOUT_EFFECT.iter().zip(&IGNORED) {
        text(*name, description(name), setting, GucContext::Postmaster);
    }
    text(
        c"pgraft.listen_peer_urls",
        c"The same as pgraft.listen_address, with http:// before it.",
        &LISTEN_PEER_URLS,
        GucContext::Postmaster,
    );
    text(
        c"pgraft.auto_compaction_mode",
        c"Unit of pgraft.auto_compaction_retention: periodic (time) or revision (changes).",
        &COMPACTION_MODE,
        GucContext::Sighup,
    );
    text(
        c"pgraft.auto_compaction_retention",
        c"How much history of keys is kept, for example 10m, 12h or 1000; 0 keeps everything.",
        &COMPACTION_RETENTION,
        GucContext::Sighup,
    );
    GucRegistry::define_int_guc(
        c"pgraft.max_request_bytes",
        c"Maximum size of a change of keys by an SQL function.",
        c"It can only lower the limit of the store, 1.5 MiB.",
        &MAX_REQUEST_BYTES,
        1024,
        64 << 20,
        GucContext::Sighup,
        GucFlags::UNIT_BYTE,
    );
    GucRegistry::define_int_guc(
        c"pgraft.max_log_entries",
        c"Number of log entries that are kept for servers that were disconnected.",
        c"",
        &MAX_LOG_ENTRIES,
        100,
        1_000_000,
        GucContext::Postmaster,
        GucFlags::default(),
    );
}

/// The description of a setting in [`WITHOUT_EFFECT`]. It must agree with [`check_restrictions`].
fn description(name: &CStr) -> &'static CStr {
    match name.to_string_lossy().trim_start_matches("pgraft.") {
        "peer_client_cert_auth" => {
            c"If on, the node starts only with certificates and without pgraft.allow_unencrypted."
        }
        "listen_client_urls" | "advertise_client_urls" => {
            c"Not used. With https://, a node that serves clients unencrypted does not start."
        }
        "peer_cert_allowed_cn" | "peer_cert_allowed_hostname" | "cipher_suites" => {
            c"Not supported. If set, a node with certificates does not start."
        }
        "host_whitelist" => {
            c"Not supported. Unless empty or *, a node with unencrypted clients does not start."
        }
        _ => c"Has no effect; accepted from the C extension.",
    }
}

fn value(setting: &'static Text) -> String {
    setting.get().map(|value| value.to_string_lossy().trim().to_owned()).unwrap_or_default()
}

/// One line for each setting that has no effect although it is set.
pub(crate) fn without_effect() -> Vec<String> {
    let set = WITHOUT_EFFECT.iter().zip(&IGNORED).filter(|(_, setting)| !value(setting).is_empty());
    set.map(|((name, why), _)| format!("{} has no effect: {why}", name.to_string_lossy())).collect()
}

/// Checks that no setting without effect was meant to restrict connections that the node has.
pub(super) fn check_restrictions(settings: &Settings) -> Result<(), String> {
    let certificates = &settings.certificates;
    let nodes_encrypted = certificates.for_nodes() != Ok(None);
    let clients_unencrypted =
        !settings.client_address.is_empty() && certificates.for_clients() == Ok(None);
    for ((name, why), setting) in WITHOUT_EFFECT.iter().zip(&IGNORED) {
        let (name, text) = (name.to_string_lossy(), value(setting));
        let is_off = setting.get().is_some_and(|text| boolean(&text) == Some(false));
        if text.is_empty() || is_off {
            continue;
        }
        let why = match name.trim_start_matches("pgraft.") {
            "peer_client_cert_auth" if !nodes_encrypted || certificates.allow_unencrypted => {
                "it needs certificates, and allow_unencrypted must be off"
            }
            "listen_client_urls" | "advertise_client_urls"
                if clients_unencrypted && text.to_ascii_lowercase().contains("https://") =>
            {
                "without certificates, client_address is not encrypted"
            }
            "peer_cert_allowed_cn" | "peer_cert_allowed_hostname" | "cipher_suites"
                if nodes_encrypted =>
            {
                why
            }
            // etcd, too, applies it only to unencrypted connections.
            "host_whitelist" if clients_unencrypted && text != "*" => why,
            _ => continue,
        };
        return Err(format!("cannot obey {name} = '{text}': {why}"));
    }
    Ok(())
}

pub(super) fn listen_peer_urls() -> String {
    value(&LISTEN_PEER_URLS)
}

pub(super) fn log_entries_kept() -> u64 {
    u64::try_from(MAX_LOG_ENTRIES.get()).expect("at least 100")
}

/// Maximum size of a request.
pub(crate) fn request_bytes_max() -> usize {
    usize::try_from(MAX_REQUEST_BYTES.get()).expect("at least 1024")
}

/// How much of the history is kept. `None` keeps everything.
///
/// # Errors
/// If a value is invalid.
pub(crate) fn retention() -> Result<Option<Retention>, SettingsError> {
    Retention::parse(&value(&COMPACTION_RETENTION), &value(&COMPACTION_MODE))
}
