//! `pgraft node`: runs a node. A setting is taken from the flags, else from the environment, else
//! from the file.

pub(super) mod events;
pub(super) mod file;
mod place;
mod readiness;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use clap::Args;
use pgraft_failover::Place;
use pgraft_node::settings::{
    CertificateSettings, Retention, Settings, SettingsError, misspelled_restriction, units,
};
use pgraft_node::status::NoStatusSink;
use pgraft_node::{Ended, Node};
use serde::Deserialize;

use super::Error;

use events::{Event, Events};

/// The default of `client_address`: the port of etcd, for programs on this computer.
const CLIENT_ADDRESS: &str = "127.0.0.1:2379";

/// The settings are the same as the extension's `pgraft.*`; see docs/INSTALL.md.
#[derive(Debug, Args)]
pub(super) struct Arguments {
    /// TOML file that may contain any of the settings below.
    #[arg(long, env = "PGRAFT_CONFIG")]
    config: Option<PathBuf>,
    #[command(flatten)]
    given: PartialSettings,
    #[arg(skip)]
    adjust: Option<Box<dyn Adjust>>,
}

/// Changes the settings after they were read, before they are checked.
pub(super) trait Adjust: std::fmt::Debug + Send + Sync {
    fn adjust(&self, settings: &mut Settings) -> Result<(), String>;
}

impl Arguments {
    pub(super) fn adjusted_by(self, adjust: impl Adjust + 'static) -> Arguments {
        Arguments { adjust: Some(Box::new(adjust)), ..self }
    }

    pub(super) fn place(&self, file: &PartialSettings) -> Result<Place, Error> {
        let site = place::checked("site", self.given.site.as_ref().or(file.site.as_ref()));
        let zone = place::checked("zone", self.given.zone.as_ref().or(file.zone.as_ref()));
        Ok(Place { site: site.map_err(Error::Other)?, zone: zone.map_err(Error::Other)? })
    }

    /// The error for a setting that has no default.
    pub(super) fn missing(&self, name: &str) -> Error {
        let file = self.config.as_ref().map(|it| format!("add it to {}, or ", it.display()));
        let (file, flag) = (file.unwrap_or_default(), name.replace('_', "-"));
        Error::Other(format!("the setting {name} is missing; {file}give it with --{flag}"))
    }

    /// Reads the file of `--config`. Without one, the result is the default.
    pub(super) fn read_file<T: Default>(
        &self,
        parse: fn(&[u8]) -> Result<T, String>,
    ) -> Result<T, Error> {
        let Some(path) = &self.config else { return Ok(T::default()) };
        let bytes = std::fs::read(path).map_err(|error| error.to_string());
        let parsed = bytes.and_then(|bytes| parse(&bytes));
        parsed.map_err(|why| Error::Other(format!("read {}: {why}", path.display())))
    }
}

/// Settings from one source. A setting that is not given there is `None`.
#[derive(Clone, Debug, Default, Args, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct PartialSettings {
    /// Name of this node. It must be in `initial_cluster`.
    #[arg(long, env = "PGRAFT_NAME")]
    name: Option<String>,
    /// Address on which to listen for peers, host:port.
    #[arg(long, env = "PGRAFT_LISTEN_ADDRESS")]
    listen_address: Option<String>,
    /// All first members, name=host:port,...
    #[arg(long, env = "PGRAFT_INITIAL_CLUSTER")]
    initial_cluster: Option<String>,
    /// `new` to create a cluster, `existing` to join one.
    #[arg(long, env = "PGRAFT_INITIAL_CLUSTER_STATE")]
    initial_cluster_state: Option<String>,
    /// Nodes with different tokens refuse each other's connections.
    #[arg(long, env = "PGRAFT_INITIAL_CLUSTER_TOKEN")]
    initial_cluster_token: Option<String>,
    /// Directory for the files of the node.
    #[arg(long, env = "PGRAFT_DATA_DIR")]
    pub(super) data_dir: Option<PathBuf>,
    /// For a server of `pgraft run` or its witness: the name of its site. A new server at another
    /// site than the primary becomes a copy.
    #[arg(long, env = "PGRAFT_SITE")]
    #[serde(default, deserialize_with = "file::text")]
    site: Option<String>,
    /// The name of a part of the site that can fail by itself.
    #[arg(long, env = "PGRAFT_ZONE")]
    #[serde(default, deserialize_with = "file::text")]
    zone: Option<String>,
    /// Path of a second socket, which all members of this process's group can use, for example a
    /// PostgreSQL server with `pgraft.node_socket`.
    #[arg(long, env = "PGRAFT_SHARED_SOCKET")]
    shared_socket: Option<PathBuf>,
    /// Maximum time until a follower that hears nothing from the leader starts an election, for
    /// example 1s. A time without a unit is milliseconds.
    #[arg(long, env = "PGRAFT_ELECTION_TIMEOUT", value_parser = units::milliseconds)]
    #[serde(default, deserialize_with = "file::milliseconds")]
    election_timeout: Option<u64>,
    /// Time between heartbeats, for example 100ms.
    #[arg(long, env = "PGRAFT_HEARTBEAT_INTERVAL", value_parser = units::milliseconds)]
    #[serde(default, deserialize_with = "file::milliseconds")]
    heartbeat_interval: Option<u64>,
    /// Time that a request may take, for example 5s.
    #[arg(long, env = "PGRAFT_REQUEST_TIMEOUT", value_parser = units::milliseconds)]
    #[serde(default, deserialize_with = "file::milliseconds")]
    request_timeout: Option<u64>,
    /// Consistency of reads: linearizable, lease or stale.
    #[arg(long, env = "PGRAFT_READ_CONSISTENCY")]
    read_consistency: Option<String>,
    /// Log level: error, warn, info, debug or trace.
    #[arg(long, env = "PGRAFT_LOG_LEVEL")]
    log_level: Option<String>,
    /// Address at which to serve clients of etcd, host:port; "" to serve none.
    #[arg(long, env = "PGRAFT_CLIENT_ADDRESS")]
    client_address: Option<String>,
    /// Address that clients of etcd are told to use, if it differs from `client_address`.
    #[arg(long, env = "PGRAFT_ADVERTISE_CLIENT_ADDRESS")]
    advertise_client_address: Option<String>,
    /// Maximum size of the data, for example 2GB; 0 for no limit. If they are larger, keys can only
    /// be read and deleted.
    #[arg(long, env = "PGRAFT_QUOTA_BACKEND_BYTES", value_parser = units::bytes)]
    #[serde(default, deserialize_with = "file::bytes")]
    quota_backend_bytes: Option<u64>,
    /// How much of the history of keys is kept, for example 30min, 7d or 1000; 0 keeps everything.
    #[arg(long, env = "PGRAFT_AUTO_COMPACTION_RETENTION")]
    #[serde(default, deserialize_with = "file::text")]
    auto_compaction_retention: Option<String>,
    /// Unit of `auto_compaction_retention`: periodic (time) or revision (changes).
    #[arg(long, env = "PGRAFT_AUTO_COMPACTION_MODE")]
    auto_compaction_mode: Option<String>,
    /// Certificate of this node, in PEM format. Without it, connections are not encrypted.
    #[arg(long, env = "PGRAFT_CERT_FILE")]
    cert_file: Option<PathBuf>,
    /// Private key of the certificate.
    #[arg(long, env = "PGRAFT_KEY_FILE")]
    key_file: Option<PathBuf>,
    /// Certificates of the authorities (CAs) whose certificates this node accepts.
    #[arg(long, env = "PGRAFT_TRUSTED_CA_FILE")]
    trusted_ca_file: Option<PathBuf>,
    /// Another certificate for connections between nodes.
    #[arg(long, env = "PGRAFT_PEER_CERT_FILE")]
    peer_cert_file: Option<PathBuf>,
    /// Private key of `peer_cert_file`.
    #[arg(long, env = "PGRAFT_PEER_KEY_FILE")]
    peer_key_file: Option<PathBuf>,
    /// Other authorities for connections between nodes.
    #[arg(long, env = "PGRAFT_PEER_TRUSTED_CA_FILE")]
    peer_trusted_ca_file: Option<PathBuf>,
    /// Clients of etcd need a certificate.
    #[arg(long, env = "PGRAFT_CLIENT_CERT_AUTH", num_args = 0..=1, default_missing_value = "on")]
    #[arg(value_parser = units::switch)]
    #[serde(default, deserialize_with = "file::switch")]
    client_cert_auth: Option<bool>,
    /// Also connect to nodes without certificates, while encryption is being introduced.
    #[arg(long, env = "PGRAFT_ALLOW_UNENCRYPTED", num_args = 0..=1, default_missing_value = "on")]
    #[arg(value_parser = units::switch)]
    #[serde(default, deserialize_with = "file::switch")]
    allow_unencrypted: Option<bool>,
    /// Record all inputs and outputs of the replica in this file, for `pgraft-chaos replay`. The
    /// file contains all commands and grows up to 4 GiB. Use it for tests and bug reports.
    #[arg(long, env = "PGRAFT_RECORD", value_name = "FILE")]
    record: Option<PathBuf>,
}

pub(super) fn run(arguments: &Arguments) -> Result<(), Error> {
    check_variables()?;
    let settings = settings(arguments)?;
    let place = arguments.place(&arguments.read_file(file::parse)?)?;
    let events = Events::begin(&settings)?;
    let node = start(&settings, &events)?;
    if place != Place::default() {
        place::keep_registered(settings.socket.clone(), place);
    }
    readiness::tell_systemd(&settings);
    while events.next() == Event::Reload {
        reload(&node, arguments);
    }
    match node.ended() {
        Some(Ended::Failed(why)) => Err(Error::Other(why)),
        Some(Ended::Removed) => Err(Error::Removed),
        None => {
            tracing::info!("stopping");
            stop(node, &settings)
        }
    }
}

/// Starts a node that sends [`Event::Ended`] if it ends by itself.
pub(super) fn start(settings: &Settings, events: &Events) -> Result<Node, Error> {
    let node = Node::start(settings.clone(), Arc::new(NoStatusSink), events.on_end());
    let node = node.map_err(|error| Error::Other(error.to_string()))?;
    tracing::info!(socket = %settings.socket.display(), "the node is starting");
    Ok(node)
}

pub(super) fn stop(node: Node, settings: &Settings) -> Result<(), Error> {
    match node.stop(Duration::from_millis(settings.election_timeout_ms * 2 + 3000)) {
        true => Ok(()),
        false => Err(Error::Other("the node did not stop in time".to_owned())),
    }
}

/// Refuses an environment variable that was probably meant to restrict access. Unknown flags and
/// unknown names in the file are errors anyway.
pub(super) fn check_variables() -> Result<(), Error> {
    for (variable, _) in std::env::vars_os() {
        let variable = variable.to_string_lossy();
        if let Some(setting) = variable.strip_prefix("PGRAFT_").and_then(misspelled_restriction) {
            let right = setting.to_uppercase();
            let why = format!("the variable {variable} is unknown; write PGRAFT_{right}");
            return Err(Error::Other(why));
        }
    }
    Ok(())
}

/// Reads the settings for certificates and compaction again. The other settings need a restart.
fn reload(node: &Node, arguments: &Arguments) {
    match settings(arguments) {
        Ok(settings) => {
            node.change_retention(*settings.retention.borrow());
            node.change_certificates(settings.certificates);
        }
        Err(error) => tracing::error!("the settings were not read again: {error}"),
    }
}

fn settings(arguments: &Arguments) -> Result<Settings, Error> {
    merged(arguments, &arguments.read_file(file::parse)?, CLIENT_ADDRESS)
}

/// Combines the flags and variables with the file. `client_address` is the default of this setting.
pub(super) fn merged(
    arguments: &Arguments,
    file: &PartialSettings,
    client_address: &str,
) -> Result<Settings, Error> {
    let given = &arguments.given;
    let mut settings =
        Settings { client_address: client_address.to_owned(), ..Settings::defaults() };
    let text = |to: &mut String, flag: &Option<String>, file: &Option<String>| {
        if let Some(value) = flag.as_ref().or(file.as_ref()) {
            to.clone_from(value);
        }
    };
    text(&mut settings.name, &given.name, &file.name);
    text(&mut settings.listen_address, &given.listen_address, &file.listen_address);
    text(&mut settings.initial_cluster, &given.initial_cluster, &file.initial_cluster);
    text(
        &mut settings.initial_cluster_state,
        &given.initial_cluster_state,
        &file.initial_cluster_state,
    );
    text(
        &mut settings.initial_cluster_token,
        &given.initial_cluster_token,
        &file.initial_cluster_token,
    );
    text(&mut settings.read_consistency, &given.read_consistency, &file.read_consistency);
    text(&mut settings.log_level, &given.log_level, &file.log_level);
    text(&mut settings.client_address, &given.client_address, &file.client_address);
    text(
        &mut settings.advertise_client_address,
        &given.advertise_client_address,
        &file.advertise_client_address,
    );
    for word in [
        &mut settings.initial_cluster_state,
        &mut settings.read_consistency,
        &mut settings.log_level,
    ] {
        *word = word.trim().to_ascii_lowercase();
    }
    let number = |to: &mut u64, flag: Option<u64>, file: Option<u64>| {
        *to = flag.or(file).unwrap_or(*to);
    };
    number(&mut settings.election_timeout_ms, given.election_timeout, file.election_timeout);
    number(&mut settings.heartbeat_interval_ms, given.heartbeat_interval, file.heartbeat_interval);
    number(&mut settings.request_timeout_ms, given.request_timeout, file.request_timeout);
    let quota = (given.quota_backend_bytes, file.quota_backend_bytes);
    number(&mut settings.quota_backend_bytes, quota.0, quota.1);
    if let Some(dir) = given.data_dir.as_ref().or(file.data_dir.as_ref()) {
        settings.data_dir.clone_from(dir);
    }
    settings.record = given.record.as_ref().or(file.record.as_ref()).cloned();
    let shared_socket = given.shared_socket.as_ref().or(file.shared_socket.as_ref());
    settings.shared_socket = shared_socket.filter(|path| !path.as_os_str().is_empty()).cloned();
    settings.certificates = certificates(given, file);
    settings.retention.send_replace(retention(given, file)?);
    settings.socket = settings.data_dir.join("pgraft.sock");
    arguments.adjust.iter().try_for_each(|it| it.adjust(&mut settings)).map_err(Error::Other)?;
    settings.validate().map_err(|error| match error {
        _ if settings.name.is_empty() => arguments.missing("name"),
        SettingsError::Empty(name) if arguments.config.is_some() => arguments.missing(name),
        error => Error::Other(error.to_string()),
    })?;
    Ok(settings)
}

fn retention(given: &PartialSettings, file: &PartialSettings) -> Result<Option<Retention>, Error> {
    let text = |field: fn(&PartialSettings) -> &Option<String>, default: &str| {
        field(given)
            .as_ref()
            .or(field(file).as_ref())
            .map_or_else(|| default.to_owned(), Clone::clone)
    };
    let retention = text(|from| &from.auto_compaction_retention, "0");
    let mode = text(|from| &from.auto_compaction_mode, "periodic");
    Retention::parse(&retention, &mode).map_err(|error| Error::Other(error.to_string()))
}

fn certificates(given: &PartialSettings, file: &PartialSettings) -> CertificateSettings {
    let path = |field: fn(&PartialSettings) -> &Option<PathBuf>| {
        field(given).as_ref().or(field(file).as_ref()).cloned().unwrap_or_default()
    };
    CertificateSettings {
        cert_file: path(|from| &from.cert_file),
        key_file: path(|from| &from.key_file),
        trusted_ca_file: path(|from| &from.trusted_ca_file),
        peer_cert_file: path(|from| &from.peer_cert_file),
        peer_key_file: path(|from| &from.peer_key_file),
        peer_trusted_ca_file: path(|from| &from.peer_trusted_ca_file),
        client_cert_auth: given.client_cert_auth.or(file.client_cert_auth).unwrap_or(false),
        allow_unencrypted: given.allow_unencrypted.or(file.allow_unencrypted).unwrap_or(false),
        chosen: None,
    }
}
