//! The settings of `pgraft run` for PostgreSQL and the failover. The Raft node, which runs in the
//! same process, has its own.

use std::ffi::OsString;
use std::path::PathBuf;
use std::time::Duration;

use pgraft_client::rpc::Op;
use pgraft_failover::Place;
use pgraft_tls::Files;

/// What [`Run::start`](crate::Run::start) needs.
#[derive(Clone, Debug)]
pub struct Options {
    /// The name of the node.
    pub name: String,
    /// The absolute path of the node's data directory.
    pub data_dir: PathBuf,
    /// The names in `initial_cluster` if the node creates a cluster; empty if it joins one. The
    /// first is the *founder*, which becomes the first primary.
    pub first_members: Vec<String>,
    /// The absolute path of PostgreSQL's data directory.
    pub pgdata: PathBuf,
    /// The folder of PostgreSQL's programs. `None` searches for it.
    pub bindir: Option<PathBuf>,
    /// Options for the program `postgres`.
    pub postgres_options: Vec<OsString>,
    /// Where the gate, the proxy for all replication, listens: `host:port`.
    pub gate_address: String,
    /// Where the other servers reach the gate, `host:port`.
    pub advertised_gate_address: String,
    /// The certificates for connections between nodes. Without them, only loopback is allowed.
    pub certificates: Option<Files>,
    /// How long a standby waits for a silent primary.
    pub failover_after_ms: u32,
    /// The election timeout of the Raft node.
    pub election_timeout_ms: u64,
    /// Whether a new server becomes an asynchronous standby instead of a voter, which is a
    /// synchronous standby that can be promoted.
    pub joins_as_copy: bool,
    /// Whether a new server becomes a voter even at another site than the primary.
    pub joins_as_voter: bool,
    /// The site and the zone of this server.
    pub place: Place,
    /// A shell command that creates the founder's data directory instead of `initdb`.
    pub init_command: Option<String>,
    /// A shell command that fills an empty data directory instead of `pg_basebackup`.
    pub copy_command: Option<String>,
    /// A shell command that runs when this server has become the primary or a standby.
    pub on_role_change: Option<String>,
    /// The requests to the node that install the failover state machine, in this order.
    pub installation: Vec<Op>,
    /// The requests that upgrade that machine from an earlier version.
    pub upgrade: Vec<Op>,
    /// The requests that upgrade the state machine `membership`.
    pub membership_upgrade: Vec<Op>,
    /// A shell command that pauses a pool of connections, and points it to the primary.
    pub switchover_command: Option<String>,
    /// How long a planned stop waits for transactions, and for that command.
    pub switchover_wait: Duration,
    /// Whether reads on this standby see every acknowledged commit. `None` takes the cluster's
    /// value.
    pub fresh_reads: Option<bool>,
    /// The port of the health checks.
    pub http_port: Option<u16>,
    /// Whether the node serves etcd's API.
    pub serves_etcd: bool,
}

impl Options {
    pub(crate) fn is_founder(&self) -> bool {
        self.first_members.first() == Some(&self.name)
    }
}
