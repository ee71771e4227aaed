//! The settings of a node, and the checks for them. They are the same for the extension (PostgreSQL
//! settings) and the program (flags, environment variables and a file).

pub(crate) mod certificates;
mod etcd;
mod misspelling;
mod retention;
pub use pgraft_units as units;

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;

use pgraft_founding::{Database, Past};
use pgraft_replica::LogRetention;
use pgraft_watch as watch;

use crate::node::address::{Address, AddressError};

pub use certificates::{CertificateSettings, ChosenFiles};
pub use etcd::{EtcdSettings, Listener, Options, Port};
pub use misspelling::misspelled_restriction;
pub use retention::Retention;

/// The settings. [`Settings::validate`] checks them.
#[derive(Clone, Debug)]
pub struct Settings {
    /// This node's name. It must be in `initial_cluster`.
    pub name: String,
    /// The address on which to listen for peers, `host:port`.
    pub listen_address: String,
    /// All first members, `name=host:port,...`. A member's id is its position, starting at 1.
    pub initial_cluster: String,
    /// `new` to create a cluster, `existing` to join one.
    pub initial_cluster_state: String,
    /// Part of the cluster's identity: nodes with different tokens refuse each other's connections.
    pub initial_cluster_token: String,
    /// Directory for the files of the node.
    pub data_dir: PathBuf,
    /// Maximum time until a follower that hears nothing from the leader starts an election,
    /// milliseconds. The minimum is half of it.
    pub election_timeout_ms: u64,
    /// Milliseconds between heartbeats.
    pub heartbeat_interval_ms: u64,
    /// Deadline for requests that contain none, milliseconds.
    pub request_timeout_ms: u64,
    /// Consistency of reads: `linearizable` or `stale`.
    pub read_consistency: String,
    /// Log level: `error`, `warn`, `info`, `debug` or `trace`.
    pub log_level: String,
    /// Path of the Unix socket for clients.
    pub socket: PathBuf,
    /// Path of a second socket, which the members of the node's group can use, too. Only `pgraft
    /// node` has this setting.
    pub shared_socket: Option<PathBuf>,
    /// The node runs inside a PostgreSQL server.
    pub is_embedded: bool,
    /// The data directory of that server, in which the node records that it has other members.
    pub server_dir: Option<PathBuf>,
    /// Under `pgraft run`: what PostgreSQL's data directory says about an earlier cluster.
    pub past: Past,
    /// Under `pgraft run`: what that directory contains.
    pub database: Option<Database>,
    /// How much of the log is kept for slow or disconnected followers. In PostgreSQL, users can set
    /// the number of entries (`pgraft.max_log_entries`).
    pub log_keep: LogRetention,
    /// Program that compiles modules; `None` means `pgraft-compile` beside this program.
    pub compiler: Option<PathBuf>,
    /// File for a recording of the replica's inputs and outputs. Only `pgraft node` has this
    /// setting.
    pub record: Option<PathBuf>,
    /// Maximum time between two checkpoints of state.db, milliseconds. Users cannot set it yet.
    /// Entries of the Raft log are deleted only after a checkpoint contains their changes.
    pub checkpoint_ms: u64,
    /// Settings for encrypted connections.
    pub certificates: CertificateSettings,
    /// Whether the common name in a checked certificate logs a client of etcd in as this user. Only
    /// `pgraft etcd` can turn this off.
    pub certificates_name_users: bool,
    /// `None` except in `pgraft etcd`.
    pub etcd: Option<EtcdSettings>,
    /// The addresses at which to serve clients of etcd, `host:port,...`; empty to serve none.
    pub client_address: String,
    /// The address that this node reports to clients of etcd; empty to report `client_address`.
    pub advertise_client_address: String,
    /// Maximum size of the data, in bytes; 0 for no limit. If the data is larger, keys can only be
    /// read and deleted.
    pub quota_backend_bytes: u64,
    /// How much of the history of keys is kept; `None` keeps everything. Clones share this setting,
    /// so that [`Node::change_retention`](crate::Node::change_retention) changes it.
    pub retention: Arc<watch::Sender<Option<Retention>>>,
}

/// Smallest election timeout, milliseconds.
pub const ELECTION_TIMEOUT_MS_MIN: u64 = 200;
/// Largest election timeout, milliseconds.
pub const ELECTION_TIMEOUT_MS_MAX: u64 = 60_000;
/// Smallest heartbeat interval, milliseconds: one tick.
pub const HEARTBEAT_INTERVAL_MS_MIN: u64 = 10;
/// Largest number of members in `initial_cluster`.
pub const INITIAL_MEMBERS_MAX: usize = 31;
/// Longest name of a node, in bytes.
pub const NAME_BYTES_MAX: usize = 64;

/// Reason why settings are invalid. Each message contains the setting, the value and the limit.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SettingsError {
    /// The setting must not be empty.
    #[error("setting {0} is empty")]
    Empty(&'static str),
    /// The value is outside the allowed range.
    #[error("setting {name} is {value} ms, allowed are {min} to {max} ms")]
    Range {
        /// The name of the setting.
        name: &'static str,
        /// Its value.
        value: u64,
        /// Smallest allowed value.
        min: u64,
        /// Largest allowed value.
        max: u64,
    },
    /// The heartbeat interval is too long for the election timeout.
    #[error(
        "setting heartbeat_interval is {heartbeat} ms, at most a fifth of election_timeout \
         ({election} ms) is allowed"
    )]
    HeartbeatTooSlow {
        /// The heartbeat interval, milliseconds.
        heartbeat: u64,
        /// The election timeout, milliseconds.
        election: u64,
    },
    /// The value is not one of the allowed words.
    #[error("setting {name} is \"{value}\", allowed are {allowed}")]
    Word {
        /// The name of the setting.
        name: &'static str,
        /// Its value.
        value: String,
        /// The allowed words.
        allowed: &'static str,
    },
    /// An entry of `initial_cluster` is malformed: the entry, and the reason.
    #[error("setting initial_cluster: \"{0}\" is not name=host:port ({1})")]
    Member(String, String),
    /// A name or an address occurs twice in `initial_cluster`.
    #[error("setting initial_cluster contains {0} twice")]
    Twice(String),
    /// `initial_cluster` has too many members.
    #[error("setting initial_cluster has {0} members, at most {INITIAL_MEMBERS_MAX} are allowed")]
    TooMany(usize),
    /// This node's name is not in `initial_cluster`.
    #[error("setting name is \"{0}\", which is not in initial_cluster ({1})")]
    NameMissing(String, String),
    /// A name is empty, too long, or contains characters that are not allowed.
    #[error("name \"{0}\" is not 1 to {NAME_BYTES_MAX} letters, digits, '.', '_' or '-'")]
    Name(String),
    /// Only some of the files for encrypted connections are set. Contains the first empty setting.
    #[error(
        "setting {0} is empty, but other files for encrypted connections are set; set cert_file, \
         key_file and trusted_ca_file, or none of them"
    )]
    Certificates(&'static str),
    /// Clients need a certificate, but the node has none itself.
    #[error("setting client_cert_auth is on; set cert_file, key_file and trusted_ca_file too")]
    ClientCertAuth,
    /// The settings for automatic compaction are invalid: the retention, and the mode.
    #[error(
        "setting auto_compaction_retention is \"{0}\" and auto_compaction_mode is \"{1}\"; \
         examples are 30min, 12h or 7d with periodic, and 1000 with revision"
    )]
    Retention(String, String),
    /// An address is malformed: the setting, its value, and the reason.
    #[error("setting {0} is \"{1}\": {2}")]
    Address(&'static str, String, String),
}

/// One entry of `initial_cluster`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InitialMember {
    /// The node id: the position in `initial_cluster`, starting at 1.
    pub id: u64,
    /// Its name.
    pub name: String,
    /// The address at which its peers connect to it.
    pub address: Address,
}

impl Settings {
    /// The default settings. Name, cluster and data directory are empty and must be set.
    pub fn defaults() -> Settings {
        Settings {
            name: String::new(),
            listen_address: String::new(),
            initial_cluster: String::new(),
            initial_cluster_state: "new".to_owned(),
            initial_cluster_token: "pgraft".to_owned(),
            data_dir: PathBuf::new(),
            election_timeout_ms: 1000,
            heartbeat_interval_ms: 100,
            request_timeout_ms: 5000,
            read_consistency: "linearizable".to_owned(),
            log_level: "info".to_owned(),
            socket: PathBuf::new(),
            shared_socket: None,
            is_embedded: false,
            server_dir: None,
            past: Past::Unknown,
            database: None,
            log_keep: LogRetention::default(),
            compiler: None,
            record: None,
            checkpoint_ms: 10_000,
            certificates: CertificateSettings::default(),
            certificates_name_users: true,
            etcd: None,
            client_address: String::new(),
            advertise_client_address: String::new(),
            quota_backend_bytes: 0,
            retention: Arc::new(watch::Sender::new(None)),
        }
    }

    /// The names in `initial_cluster` if the node would found a cluster; none if it would join one.
    pub fn first_members(&self) -> Vec<String> {
        let members = self.members().unwrap_or_default().into_iter();
        members.filter(|_| !self.joins()).map(|it| it.name).collect()
    }

    /// Checks the settings without using the disk or the network.
    ///
    /// # Errors
    /// The first invalid setting.
    pub fn validate(&self) -> Result<(), SettingsError> {
        check_name(&self.name)?;
        self.listen()?;
        if self.initial_cluster_token.is_empty() {
            return Err(SettingsError::Empty("initial_cluster_token"));
        }
        if self.data_dir.as_os_str().is_empty() {
            return Err(SettingsError::Empty("data_dir"));
        }
        word("initial_cluster_state", &self.initial_cluster_state, "new, existing")?;
        word("read_consistency", &self.read_consistency, "linearizable, lease, stale")?;
        word("log_level", &self.log_level, "error, warn, info, debug, trace")?;
        self.check_times()?;
        self.certificates.for_nodes()?;
        if !self.client_addresses()?.is_empty() {
            self.certificates.for_clients()?;
        }
        self.advertised()?;
        self.members().map(|_| ())
    }

    fn check_times(&self) -> Result<(), SettingsError> {
        let (election, heartbeat) = (self.election_timeout_ms, self.heartbeat_interval_ms);
        if !(ELECTION_TIMEOUT_MS_MIN..=ELECTION_TIMEOUT_MS_MAX).contains(&election) {
            let (min, max) = (ELECTION_TIMEOUT_MS_MIN, ELECTION_TIMEOUT_MS_MAX);
            return Err(SettingsError::Range {
                name: "election_timeout",
                value: election,
                min,
                max,
            });
        }
        if heartbeat < HEARTBEAT_INTERVAL_MS_MIN {
            let (min, max) = (HEARTBEAT_INTERVAL_MS_MIN, election / 5);
            let name = "heartbeat_interval";
            return Err(SettingsError::Range { name, value: heartbeat, min, max });
        }
        if heartbeat > election / 5 {
            return Err(SettingsError::HeartbeatTooSlow { heartbeat, election });
        }
        if self.request_timeout_ms == 0 {
            let (name, max) = ("request_timeout", u64::from(u32::MAX));
            return Err(SettingsError::Range { name, value: 0, min: 1, max });
        }
        Ok(())
    }

    /// The address to listen on.
    ///
    /// # Errors
    /// When it is not `host:port`.
    pub fn listen(&self) -> Result<Address, SettingsError> {
        self.listening(&self.listen_address).map_err(|why| {
            SettingsError::Address("listen_address", self.listen_address.clone(), why.to_string())
        })
    }

    /// Parses `client_address`.
    ///
    /// # Errors
    /// When it is not `host:port,...`.
    pub fn client_addresses(&self) -> Result<Vec<Address>, SettingsError> {
        addresses("client_address", &self.client_address, |one| self.listening(one))
    }

    /// All addresses at which the node serves clients of etcd.
    pub(crate) fn listeners(&self) -> Result<Vec<Listener>, SettingsError> {
        let listener = |address| Listener { address, is_plain: false, port: Port::All };
        match &self.etcd {
            Some(etcd) => Ok(etcd.listeners.clone()),
            None => Ok(self.client_addresses()?.into_iter().map(listener).collect()),
        }
    }

    fn advertised(&self) -> Result<Vec<Address>, SettingsError> {
        addresses("advertise_client_address", &self.advertise_client_address, Address::parse)
    }

    /// Parses an address to listen on. `*` has the IP version of this node's own address.
    ///
    /// # Errors
    /// When it is not `host:port`.
    pub fn listening(&self, text: &str) -> Result<Address, AddressError> {
        let ipv6 = self.own_member().is_some_and(|own| own.address.host().contains(':'));
        Address::parse_listening(text, ipv6)
    }

    /// This node's entry in `initial_cluster`, if this setting is valid.
    pub fn own_member(&self) -> Option<InitialMember> {
        self.members().ok()?.into_iter().find(|one| one.name == self.name)
    }

    /// The address at which clients of etcd reach this node; empty if it does not serve them. If
    /// the node listens on all addresses, this is the host of its address for other nodes.
    pub fn client_address_for_others(&self) -> String {
        let advertised = self.advertised();
        let (advertised, listen) = (advertised.unwrap_or_default(), self.client_addresses());
        let Some(listen) = listen.unwrap_or_default().into_iter().next() else {
            return String::new();
        };
        self.for_others(advertised.into_iter().next().unwrap_or(listen)).to_string()
    }

    /// Replaces a host that stands for all addresses by this node's host in `initial_cluster`.
    pub fn for_others(&self, address: Address) -> Address {
        match self.own_member().filter(|_| ["0.0.0.0", "::"].contains(&address.host())) {
            Some(own) => own.address.with_port(address.port()),
            None => address,
        }
    }

    /// Parses `initial_cluster`.
    ///
    /// # Errors
    /// When an entry is malformed or occurs twice, or this node is not in the list.
    pub fn members(&self) -> Result<Vec<InitialMember>, SettingsError> {
        if entries(&self.initial_cluster).next().is_none() {
            return Err(SettingsError::Empty("initial_cluster"));
        }
        let (mut members, mut seen) = (Vec::new(), BTreeSet::new());
        for (position, text) in entries(&self.initial_cluster).enumerate() {
            let bad = |why: &str| SettingsError::Member(text.trim().to_owned(), why.to_owned());
            let (name, address) = text.trim().split_once('=').ok_or_else(|| bad("no '='"))?;
            check_name(name.trim())?;
            let address = Address::parse(address).map_err(|why| bad(&why.to_string()))?;
            for one in [name.trim().to_owned(), address.to_string()] {
                if !seen.insert(one.clone()) {
                    return Err(SettingsError::Twice(one));
                }
            }
            members.push(InitialMember {
                id: position as u64 + 1,
                name: name.trim().to_owned(),
                address,
            });
        }
        if members.len() > INITIAL_MEMBERS_MAX {
            return Err(SettingsError::TooMany(members.len()));
        }
        if !members.iter().any(|member| member.name == self.name) {
            return Err(SettingsError::NameMissing(
                self.name.clone(),
                self.initial_cluster.clone(),
            ));
        }
        Ok(members)
    }

    /// Whether this node joins an existing cluster.
    pub fn joins(&self) -> bool {
        self.initial_cluster_state == "existing"
    }
}

/// The entries of a list with commas, without the empty ones.
fn entries(list: &str) -> impl Iterator<Item = &str> {
    list.split(',').filter(|one| !one.trim().is_empty())
}

fn addresses(
    name: &'static str,
    text: &str,
    parse: impl Fn(&str) -> Result<Address, AddressError>,
) -> Result<Vec<Address>, SettingsError> {
    let parsed: Result<_, _> = entries(text).map(parse).collect();
    parsed.map_err(|why| SettingsError::Address(name, text.to_owned(), why.to_string()))
}

fn check_name(name: &str) -> Result<(), SettingsError> {
    let allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
    if name.is_empty() || name.len() > NAME_BYTES_MAX || !name.bytes().all(allowed) {
        return Err(SettingsError::Name(name.to_owned()));
    }
    Ok(())
}

fn word(name: &'static str, value: &str, allowed: &'static str) -> Result<(), SettingsError> {
    if allowed.split(", ").any(|known| known == value) {
        return Ok(());
    }
    Err(SettingsError::Word { name, value: value.to_owned(), allowed })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn readme() -> Settings {
        Settings {
            name: "node1".to_owned(),
            listen_address: "0.0.0.0:7001".to_owned(),
            initial_cluster: "node1=10.0.1.11:7001,node2=10.0.1.12:7002,node3=10.0.1.13:7003"
                .to_owned(),
            data_dir: PathBuf::from("/var/lib/postgresql/pgraft"),
            ..Settings::defaults()
        }
    }

    #[test]
    fn the_predecessors_readme_works_literally() {
        let settings = readme();
        assert_eq!(settings.validate(), Ok(()));
        let members = settings.members().unwrap();
        assert_eq!(members[2].id, 3);
        assert_eq!(members[2].address.to_string(), "10.0.1.13:7003");
    }

    #[test]
    fn etcd_style_urls_are_taken_as_addresses() {
        let settings = Settings {
            initial_cluster: "node1=http://localhost:2380, b=http://[::1]:2381".to_owned(),
            ..readme()
        };
        assert_eq!(settings.members().unwrap()[1].address.to_string(), "[::1]:2381");
    }

    #[test]
    fn additional_commas_do_not_change_the_members() {
        let with = |list: &str| Settings { initial_cluster: list.to_owned(), ..readme() }.members();
        let plain = with("node1=Db1:1,b=db2:1").unwrap();
        assert_eq!((plain[0].address.host(), plain[1].id), ("Db1", 2));
        for list in ["node1=Db1:1,b=db2:1,", ",node1=HTTP://Db1:1, ,,\n b=db2:1 , "] {
            assert_eq!(with(list).unwrap(), plain, "{list}");
        }
        assert_eq!(with(" , "), Err(SettingsError::Empty("initial_cluster")));
    }

    #[test]
    fn a_star_is_valid_only_for_listening() {
        for (own, all) in [("db1", "0.0.0.0:7"), ("[fd00::1]", "[::]:7")] {
            for any in ["*:7", ":7", "Http://*:7"] {
                let settings = Settings {
                    initial_cluster: format!("b=[fd00::2]:7,node1={own}:7"),
                    listen_address: any.to_owned(),
                    client_address: any.to_owned(),
                    ..readme()
                };
                assert_eq!(settings.validate(), Ok(()));
                assert_eq!(settings.listen().unwrap().to_string(), all);
                assert_eq!(settings.client_addresses().unwrap()[0].to_string(), all);
                assert_eq!(settings.client_address_for_others(), format!("{own}:7"));
            }
        }
        for settings in [
            Settings { initial_cluster: "node1=*:7".to_owned(), ..readme() },
            Settings { advertise_client_address: ":7".to_owned(), ..readme() },
        ] {
            let error = settings.validate().unwrap_err().to_string();
            assert!(error.contains("others connect to this address"), "{error}");
        }
    }

    #[test]
    fn errors_name_the_value_and_the_limit() {
        let error_of = |change: fn(&mut Settings)| {
            let mut settings = readme();
            change(&mut settings);
            settings.validate().unwrap_err().to_string()
        };
        assert_eq!(
            error_of(|s| s.election_timeout_ms = 5),
            "setting election_timeout is 5 ms, allowed are 200 to 60000 ms"
        );
        assert_eq!(
            error_of(|s| s.heartbeat_interval_ms = 500),
            "setting heartbeat_interval is 500 ms, at most a fifth of election_timeout (1000 ms) \
             is allowed"
        );
        assert!(error_of(|s| s.name = "node9".to_owned()).contains("is not in initial_cluster"));
        assert!(error_of(|s| s.initial_cluster = "node1".to_owned()).contains("no '='"));
        assert!(error_of(|s| s.initial_cluster = "node1=a:1,b=a:1".to_owned()).contains("twice"));
        assert!(error_of(|s| s.initial_cluster_state = "old".to_owned()).contains("new, existing"));
        assert!(error_of(|s| s.listen_address = "x".to_owned()).contains("listen_address"));
    }
}
