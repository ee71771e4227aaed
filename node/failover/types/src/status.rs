//! The status of the cluster and of each server. The command line, SQL, the metrics and the health
//! checks show it, and the servers send it to each other as JSON.
//!
//! The groups of a [`ServerStatus`] exist only in Rust: in JSON, all their fields stand in one
//! object. A field that the sender's release lacks gets its default.
//!
//! A server's *node* is its Raft member, and its *gate* is its replication proxy. To *appoint* a
//! server is to choose it as the primary. An *era* is one database of the cluster; a restore or a
//! major upgrade begins the next. In a *take-over*, the survivors of a disaster form a new Raft
//! cluster. `Servers` is the request for the status of all servers.
//!
//! A *voter* is a server that counts for commits, which is not the same as a node's vote in Raft.
//! In the comments of a server's fields, "it" is that server. The releases 486c60c and 3509273 are
//! named by their commits, because both have the number 1.0.0.

use pgraft_failover::{Epoch, Era, Lsn, Timeline};
use serde::{Deserialize, Serialize};

use crate::open_enum::open_enum;

/// The cluster, as one server sees it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(default)]
pub struct Overview {
    /// The number of appointments; 0 before the cluster is founded.
    pub epoch: Epoch,
    /// PostgreSQL's system identifier. Empty before the cluster is founded.
    pub system: String,
    /// The server that was appointed last.
    pub primary: Option<String>,
    /// How many voters besides the primary must have a commit.
    pub standbys_needed: usize,
    /// Whether standbys wait for a silent primary without a limit.
    pub paused: bool,
    /// How long they wait otherwise.
    pub failover_after_ms: u32,
    /// Why no server takes commits. Only `Servers` reports it.
    pub problem: Option<String>,
    /// The state of a restore or a major upgrade. Only `Servers` reports it.
    pub operation: Option<String>,
    /// What a requested switchover waits for, while the primary serves. Only `Servers` reports it.
    pub switchover: Option<String>,
    /// The servers by their version of pgraft, if those that answer differ. Only `Servers` reports
    /// it.
    pub mixed_versions: Option<String>,
    /// The losses that the cluster would survive now: "any server", a zone or a site. Only
    /// `Servers` reports this field and the next three.
    pub survives: Vec<String>,
    /// The losses that it would not survive.
    pub does_not_survive: Vec<String>,
    /// The nodes with a vote that have named neither a site nor a zone.
    pub unplaced: Vec<String>,
    /// What `status --wait=all` still waits for. 1.1.0 does not report it.
    pub awaited: Option<Vec<String>>,
    /// The number of take-overs.
    pub take_overs: usize,
    /// The servers, ordered by id.
    pub servers: Vec<ServerStatus>,
}

/// One PostgreSQL server.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(default)]
pub struct ServerStatus {
    /// The id of its node.
    pub id: u64,
    /// The name of its node.
    pub name: String,
    /// What it does now.
    pub role: Role,
    /// Whether its PostgreSQL process runs.
    pub running: bool,
    /// Whether it serves clients.
    pub open: bool,
    /// Whether its gate has accepted the connection, but has given no status.
    pub listens: bool,
    /// Why it cannot be appointed or serves no clients, or the progress of a base backup. May be
    /// empty.
    pub note: String,
    /// `None` unless it is a delayed standby. Such a server is `fit` while it can store WAL.
    pub delay: Option<crate::delay::DelayStatus>,
    /// What its PostgreSQL has said when it was last asked.
    pub postgres: PostgresStatus,
    /// Its role in the quorum, and its location.
    #[serde(flatten)]
    pub membership: MembershipStatus,
    /// How far its WAL is flushed and replayed.
    #[serde(flatten)]
    pub wal: WalStatus,
    /// Whether it could be the primary, and what has failed.
    #[serde(flatten)]
    pub health: HealthStatus,
    /// What it knows about the WAL archive.
    #[serde(flatten)]
    pub archiver: ArchiverStatus,
    /// Which of the cluster's settings it uses.
    #[serde(flatten)]
    pub settings: SettingsStatus,
    /// The connection pool that its `switchover_command` controls.
    #[serde(flatten)]
    pub pool: PoolStatus,
    /// Its databases from before and after restores and major upgrades.
    #[serde(flatten)]
    pub eras: EraStatus,
    /// The replication slots of the operator's programs.
    #[serde(flatten)]
    pub slots: SlotStatus,
    /// The addresses, certificates and version of its `pgraft run`.
    #[serde(flatten)]
    pub process: ProcessStatus,
}

impl ServerStatus {
    /// Whether it serves clients and could be appointed, if only as the last resort. It can still
    /// be [behind](Self::is_behind).
    pub fn works(&self) -> bool {
        self.open && (self.health.fit || self.health.drifted)
    }

    /// Whether it has yet to catch up with the present primary, which is one of `servers`. Until
    /// then it confirms no commit, although it can serve clients.
    pub fn is_behind(&self, servers: &[ServerStatus]) -> bool {
        // A standby that has not heard of a new primary does not report `catches_up`. Its lower
        // timeline shows that it is behind.
        let is_ahead =
            |it: &ServerStatus| it.role == Role::Primary && it.wal.timeline > self.wal.timeline;
        self.wal.catches_up || (self.delay.is_none() && servers.iter().any(is_ahead))
    }
}

/// See [`ServerStatus::membership`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(default)]
pub struct MembershipStatus {
    /// Whether it counts for commits.
    pub voter: bool,
    /// Whether it has the role `copy`, an asynchronous standby. A new server has neither role.
    pub copy: bool,
    /// Whether it is an asynchronous standby at another site than the primary.
    #[serde(rename = "far")]
    pub remote: bool,
    /// Its site. May be empty.
    pub site: String,
    /// Its zone. May be empty.
    pub zone: String,
    /// Whether it is appointed if several servers have the same WAL.
    pub preferred: bool,
    /// Whether a take-over has closed it, and it has not joined the new cluster of nodes.
    pub replaced: bool,
    /// Whether it is bootstrapping the Raft cluster of a take-over.
    pub founds: bool,
}

/// See [`ServerStatus::wal`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(default)]
pub struct WalStatus {
    /// The timeline of `flush_lsn`.
    pub timeline: Option<Timeline>,
    /// The end of its flushed WAL.
    #[serde(rename = "position")]
    pub flush_lsn: Option<Lsn>,
    /// On a standby: the end of its replayed WAL.
    #[serde(rename = "replayed")]
    pub replay_lsn: Option<Lsn>,
    /// The bytes of the primary's WAL that it has not replayed. `None` without a primary.
    pub lag_bytes: Option<u64>,
    /// The age of the oldest WAL that it has not replayed. On a standby that hears no primary, it
    /// is at least the time since the primary's last heartbeat.
    pub lag_seconds: Option<u64>,
    /// On the primary: the lag of each other server, also of one that is cut off.
    pub standbys: Vec<StandbyLag>,
    /// Whether it is a standby that has yet to store the WAL that the primary had when this server
    /// began to follow it, or a voter that lacks WAL older than `failover_after`. A delayed standby
    /// is neither. Also true while any server awaits a `reinit`. Always false up to release 1.1.0.
    pub catches_up: bool,
    /// Whether it shows every acknowledged commit now. `None` unless it is a standby with
    /// `fresh_reads`.
    pub fresh: Option<bool>,
    /// On a primary with fresh standbys: how long recent commits have waited for their replay.
    pub fresh_delay_us: Option<u64>,
    /// Whether it keeps WAL that a quorum had confirmed, and that a rewind has removed.
    pub has_removed_wal: bool,
}

/// See [`ServerStatus::health`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(default)]
pub struct HealthStatus {
    /// Whether it may have lost commits. It then does not count until it has caught up.
    pub blank: bool,
    /// Whether it can be appointed.
    pub fit: bool,
    /// Whether it is not fit only because it has a defect that the primary does not have. It is
    /// still appointed if no other server can be.
    pub drifted: bool,
    /// What it lacks to serve all databases as the primary.
    pub defects: Vec<Defect>,
    /// Whether it has every commit that it has confirmed, with undamaged WAL, in the cluster's
    /// present era. `fit` also requires that the server is healthy.
    pub complete: bool,
    /// Whether its PostgreSQL runs, and could be promoted with the WAL that it has. Unlike a
    /// `complete` server, it may lack commits.
    pub consistent: bool,
    /// Whether it is a primary that is closed only because too few standbys answer.
    pub lacks_standbys: bool,
    /// Whether a step of its work, such as a start of PostgreSQL or a periodic check, has failed,
    /// and has not succeeded since.
    pub failing: bool,
    /// How many of its steps have failed since `pgraft run` started.
    pub failures: u64,
    /// The last of these, with its message. It stays when the server works again.
    pub last_failure: String,
}

/// See [`ServerStatus::archiver`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(default)]
pub struct ArchiverStatus {
    /// How long its oldest file of WAL has waited for the archiver. 0 if none waits.
    #[serde(rename = "archive_delay_seconds")]
    pub delay_seconds: u64,
    /// Whether it knows that a recovery from the archive would not reach the primary's timeline.
    #[serde(rename = "archive_leads_elsewhere")]
    pub leads_elsewhere: bool,
}

/// See [`ServerStatus::settings`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(default)]
pub struct SettingsStatus {
    /// The version of the cluster's settings in its files. `None` for release 486c60c.
    #[serde(rename = "settings_version")]
    pub version: Option<u64>,
    /// Whether the accepted version has failed on it. The reason can contain secrets.
    #[serde(rename = "settings_failed")]
    pub failed: bool,
}

open_enum! {
    /// What `switchover_command` is told to do with the connection pool.
    PoolStep {
        Pause = "pause",
        Resume = "resume",
    }
}

/// See [`ServerStatus::pool`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(default)]
pub struct PoolStatus {
    /// Whether its `switchover_command` has yet to resume the pool.
    #[serde(rename = "pool_waits")]
    pub waits: bool,
    /// `resume` or `pause`, if the last such step of that command has not succeeded.
    #[serde(rename = "pool_failure")]
    pub failure: Option<PoolStep>,
}

/// See [`ServerStatus::eras`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(default)]
pub struct EraStatus {
    /// The era of its data directory. `None` up to release 1.1.0.
    #[serde(rename = "era")]
    pub current: Option<Era>,
    /// The eras for which it has a folder besides its data directory, usable or not. `None` up to
    /// release 3509273.
    #[serde(rename = "shelves")]
    pub recorded: Option<Vec<Era>>,
    /// The other eras of which it has a usable database.
    pub kept: Vec<Era>,
    /// Whether it is a delayed standby that has kept the database of a former era.
    pub left_behind: bool,
    /// Whether it has failed to delete the database of another era.
    pub cannot_delete: bool,
}

/// See [`ServerStatus::slots`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(default)]
pub struct SlotStatus {
    /// The operator's physical slots that are on its disk.
    #[serde(rename = "slots")]
    pub physical: Vec<String>,
    /// Its permanent and valid logical slots with the option `failover`. `None` right after a
    /// start, and up to release 1.2.0.
    #[serde(rename = "failover_slots")]
    pub failover: Option<Vec<String>>,
    /// Its other logical slots, which no standby gets.
    #[serde(rename = "local_slots")]
    pub local: Vec<String>,
}

/// See [`ServerStatus::process`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(default)]
pub struct ProcessStatus {
    /// The host of its gate.
    pub host: String,
    /// The port of its health checks.
    pub http_port: Option<u16>,
    /// Whether its node serves etcd's API.
    pub serves_etcd: bool,
    /// The earliest expiry in its chains of certificates, in seconds since 1970. `None` without
    /// certificates, and up to release 3509273.
    pub certificate_expires: Option<i64>,
    /// The version of its `pgraft run`. `None` if it does not answer, and up to release 3509273.
    pub pgraft_version: Option<String>,
    /// The commit of that program, if it knows it.
    pub pgraft_commit: Option<String>,
    /// Whether the program `postgres` was replaced since its start. `None` up to release 1.1.0.
    pub programs_replaced: Option<bool>,
}

/// How far a standby is behind, by its last report. If it has sent none to this primary, the lag
/// counts from the promotion.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(default)]
pub struct StandbyLag {
    /// The id of the standby.
    pub id: u64,
    /// Its name.
    pub name: String,
    /// Its site.
    pub site: String,
    /// See [`WalStatus::lag_bytes`].
    pub bytes: u64,
    /// See [`WalStatus::lag_seconds`].
    pub seconds: u64,
}

/// Something that a server lacks.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(default)]
pub struct Defect {
    /// What it concerns.
    pub kind: DefectKind,
    /// What is missing, and the remedy.
    pub text: String,
}

open_enum! {
    /// What a [`Defect`] concerns.
    DefectKind {
        Collation = "collation",
        Database = "database",
        Extension = "extension",
        File = "file",
        Senders = "senders",
        Slots = "slots",
    }
}

/// Facts about a running PostgreSQL server.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(default)]
pub struct PostgresStatus {
    /// `server_version_num`; 0 if it has not answered since its start.
    pub version: u32,
    /// The setting `port`.
    pub port: u16,
    /// The setting `cluster_name`.
    pub cluster_name: String,
    /// The time of its start, in milliseconds since 1970.
    pub started_ms: u64,
    /// The settings that a restart would change.
    pub pending_restart: Vec<String>,
    /// Whether a restart would lower a limit, such as `max_connections`, that must be at least as
    /// high on the standbys.
    pub lowers: bool,
    /// The cluster's settings that are overruled or have failed on this server.
    pub not_in_force: Vec<String>,
}

impl PostgresStatus {
    /// The name of the cluster for programs that are made for Patroni.
    pub fn scope(&self) -> &str {
        if self.cluster_name.is_empty() { "pgraft" } else { &self.cluster_name }
    }
}

/// What a server does.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Role {
    /// It has been promoted. It takes commits only if it is also open.
    Primary,
    /// It follows the primary.
    Standby,
    /// It has no primary: it starts, has given up a lost one, or waits for the cluster to be
    /// founded.
    Waiting,
    /// It has been appointed.
    Promoting,
    /// It copies the primary's data directory.
    Copying,
    /// It removes WAL that the primary does not have.
    Rewinding,
    /// It stops PostgreSQL.
    Stopping,
    /// It runs as an ordinary server.
    Abandoned,
    /// Its data directory was given back to the operator, and only its node runs.
    Released,
    /// It does not answer, or has a role that this version does not know.
    #[default]
    #[serde(other)]
    Unknown,
}

impl Role {
    /// The name in SQL, in JSON and on the command line.
    pub fn name(self) -> &'static str {
        match self {
            Role::Primary => "primary",
            Role::Standby => "standby",
            Role::Waiting => "waiting",
            Role::Promoting => "promoting",
            Role::Copying => "copying",
            Role::Rewinding => "rewinding",
            Role::Stopping => "stopping",
            Role::Abandoned => "abandoned",
            Role::Released => "released",
            Role::Unknown => "unknown",
        }
    }
}

#[cfg(test)]
mod tests;
