//! The control socket of `pgraft run`. A client sends one [`Request`] as a line of JSON, and gets
//! one [`Response`] in the same form. Later versions may add fields, requests and roles.

use std::io::{self, BufRead, BufReader, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;

use pgraft_failover::{Epoch, Era, Lsn, Timeline};
use serde::{Deserialize, Serialize};

/// The folder of `pgraft run` in the data directory of its node.
pub const FOLDER: &str = "run";

/// The control socket for this data directory of a node.
pub fn socket_in(data_dir: &Path) -> PathBuf {
    data_dir.join(FOLDER).join("control.sock")
}

/// Sends a request and waits at most `limit` for the response.
///
/// # Errors
/// `NotFound` or `ConnectionRefused` if no `pgraft run` uses this data directory.
pub fn ask(data_dir: &Path, request: &Request, limit: Duration) -> io::Result<Response> {
    let mut stream = pgraft_client::socket::connect(&socket_in(data_dir), limit)?;
    stream.set_read_timeout(Some(limit))?;
    stream.write_all(format!("{}\n", serde_json::to_string(request)?).as_bytes())?;
    let mut line = String::new();
    BufReader::new(stream).read_line(&mut line)?;
    Ok(serde_json::from_str(&line)?)
}

/// Servers are given by the names of their nodes.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Request {
    /// All servers. Needs no majority, and waits half a second for those that do not answer.
    Servers,
    /// Like `Servers`, but lists only this server, and waits for nothing.
    Own,
    /// Makes another server the primary.
    Switch {
        /// `None` selects one.
        to: Option<String>,
        /// Answer only when the new primary is open. Otherwise when the old one has been asked.
        wait: bool,
    },
    /// Standbys wait for a silent primary without a limit.
    Pause,
    /// Ends `Pause`.
    Resume,
    /// Makes a server a voter or a copy.
    Role {
        /// The server.
        name: String,
        /// Whether it is to be a voter.
        is_voter: bool,
    },
    /// Sets the delay of a copy, or moves its replay.
    Delay {
        /// The server.
        name: String,
        /// What it is to do.
        order: crate::delay::Order,
    },
    /// Names the server that is appointed if several are equally far.
    Prefer(Option<String>),
    /// Appoints a server although commits can be lost.
    Force {
        /// The server.
        name: String,
        /// Without this, the request is refused with what would be lost.
        lose_commits: bool,
    },
    /// Replaces the data directory of this standby by a copy. The answer does not wait for it.
    Reinit(String),
    /// Makes this server an ordinary one, outside of the cluster.
    Abandon,
    /// Only says what `Abandon` would lose.
    CheckAbandon,
    /// Stops PostgreSQL for good, and leaves an ordinary data directory with all commits.
    Release,
    /// Like `Servers`, but each server first looks for pending restarts.
    Pending,
    /// Restarts PostgreSQL on this server, and answers when it is back. It keeps its role.
    Restart(String),
    /// The changes of the primary, oldest first.
    History,
    /// Shows or changes the settings of the cluster. The answer can contain secrets.
    Config(crate::config::Request),
    /// A restore to a time, or a major upgrade.
    Era(crate::eras::Request),
    /// Moves the primary, the voters and the votes of the nodes to this site.
    Move(String),
    /// Continues with the servers at this site that are left. The answer does not wait for it.
    TakeOver {
        /// Without this, the request is refused with what would be lost.
        lose_commits: bool,
    },
    /// Admits servers that a take-over has closed. The answer does not wait for them.
    Rejoin {
        /// These servers.
        names: Vec<String>,
        /// And those of this site.
        site: Option<String>,
    },
    /// Removes a server or a witness.
    Remove(String),
    /// Carries out the steps of a request, and answers with [`Begun`]. The value is `null`, or the
    /// consent to a plan that was shown. A plan with other losses is then refused.
    Begin(Box<Request>, serde_json::Value),
    /// Asks for the [`Progress`](crate::eras::Progress) towards this goal.
    Watch(serde_json::Value),
}

impl Request {
    /// Whether it can change something.
    pub fn changes(&self) -> bool {
        use crate::config::Request::{Change, Rollback};
        match self {
            Request::Config(request) => matches!(request, Change { .. } | Rollback { .. }),
            Request::Era(request) => *request != crate::eras::Request::Progress,
            Request::Servers | Request::Own | Request::Pending | Request::History => false,
            Request::Watch(_) | Request::CheckAbandon => false,
            _ => true,
        }
    }
}

/// The answer to a [`Request`].
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "snake_case")]
#[expect(clippy::large_enum_variant, reason = "each connection has one, for a moment")]
pub enum Response {
    /// For `Servers` and `Own`.
    Servers(Overview),
    /// The request was carried out.
    Done {
        /// What happened, in lower case and without a full stop.
        message: String,
        /// The server that the request has selected or changed.
        name: Option<String>,
    },
    /// The request was refused, or its outcome is unknown. The text names the remedy.
    Refused(String),
    /// For `History`, and for those of `Config` that change nothing.
    Data(serde_json::Value),
}

/// The answer to [`Request::Begin`].
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub struct Begun {
    /// What the plan does and loses.
    pub message: String,
    /// The agreement to this plan.
    pub consent: serde_json::Value,
    /// For [`Request::Watch`].
    pub goal: serde_json::Value,
}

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
    /// The losses of servers, zones and sites that the cluster would survive now. Only `Servers`
    /// reports these four.
    pub survives: Vec<String>,
    /// The other losses.
    pub does_not_survive: Vec<String>,
    /// The nodes with a vote that have named neither a site nor a zone.
    pub unplaced: Vec<String>,
    /// What `status --wait=all` still waits for. 1.1.0 does not report it.
    pub awaited: Option<Vec<String>>,
    /// The number of take-overs.
    pub take_overs: usize,
    /// The servers, ordered by id.
    pub servers: Vec<Server>,
}

/// One PostgreSQL server.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(default)]
pub struct Server {
    /// The id of its node.
    pub id: u64,
    /// The name of its node.
    pub name: String,
    /// What it does now.
    pub role: Role,
    /// Whether it counts for commits.
    pub voter: bool,
    /// Whether it has the role of a copy. A new server is neither a voter nor a copy.
    pub copy: bool,
    /// Whether it is a copy at another site than the primary.
    pub far: bool,
    /// Its site. May be empty.
    pub site: String,
    /// Its zone. May be empty.
    pub zone: String,
    /// Whether a take-over has closed it, and it has not joined the new cluster of nodes.
    pub replaced: bool,
    /// Whether it wins a tie.
    pub preferred: bool,
    /// Whether its PostgreSQL process runs.
    pub running: bool,
    /// Whether it serves clients.
    pub open: bool,
    /// The timeline of `position`.
    pub timeline: Option<Timeline>,
    /// The end of its flushed WAL.
    pub position: Option<Lsn>,
    /// The bytes of the primary's WAL that it has not replayed. `None` without a primary.
    pub lag_bytes: Option<u64>,
    /// The age of the oldest WAL that it has not replayed. On a standby that hears no primary, it
    /// is at least the time since the last pulse.
    pub lag_seconds: Option<u64>,
    /// On the primary: the lag of each other server, also of one that is cut off.
    pub standbys: Vec<Lag>,
    /// Whether it may have lost commits. It then does not count until it has caught up.
    pub blank: bool,
    /// Whether it is a standby that has yet to store the WAL that the primary had when this server
    /// began to follow it, or a voter that lacks WAL older than `failover_after`. A delayed standby
    /// is neither. Also true while any server awaits a `reinit`. Always false up to release 1.1.0.
    pub catches_up: bool,
    /// Whether it can be appointed.
    pub fit: bool,
    /// Whether it is not fit only because it has a defect that the primary does not have. It is
    /// still appointed if no other server can be.
    pub drifted: bool,
    /// What it lacks to serve all databases as the primary.
    pub defects: Vec<Defect>,
    /// Whether its data directory needs nothing from a primary.
    pub complete: bool,
    /// Whether its gate has accepted the connection, but has given no status.
    pub listens: bool,
    /// How long its oldest file of WAL has waited for the archiver. 0 if none waits.
    pub archive_delay_seconds: u64,
    /// Whether it knows that a recovery from the archive would not reach the primary's timeline.
    pub archive_leads_elsewhere: bool,
    /// Why it is not fit or not open, or the progress of a copy. May be empty.
    pub note: String,
    /// How many of its steps have failed since `pgraft run` started.
    pub failures: u64,
    /// The last of these, with its message. It stays when the server works again.
    pub last_failure: String,
    /// The host of its gate.
    pub host: String,
    /// The port of its health checks.
    pub http_port: Option<u16>,
    /// On a standby: the end of its replayed WAL.
    pub replayed: Option<Lsn>,
    /// The version of the cluster's settings in its files. `None` for release 486c60c.
    pub settings_version: Option<u64>,
    /// Whether the accepted version has failed on it. The reason can contain secrets.
    pub settings_failed: bool,
    /// Whether its `switchover_command` has yet to resume the pool.
    pub pool_waits: bool,
    /// `resume` or `pause`, if the last such step of that command has not succeeded.
    pub pool_failure: Option<String>,
    /// Whether its node serves etcd's API.
    pub serves_etcd: bool,
    /// Whether it shows every acknowledged commit now. `None` unless it is a standby with
    /// `fresh_reads`.
    pub fresh: Option<bool>,
    /// On a primary with fresh standbys: how long recent commits have waited for their replay.
    pub fresh_delay_us: Option<u64>,
    /// The earliest expiry in its chains of certificates, in seconds since 1970. `None` without
    /// certificates, and up to release 3509273.
    pub certificate_expires: Option<i64>,
    /// The eras of which it has a record. `None` up to release 3509273.
    pub shelves: Option<Vec<Era>>,
    /// `None` unless it is a delayed standby. Such a server is `fit` while it can store WAL.
    pub delay: Option<crate::delay::Delay>,
    /// The version of its `pgraft run`. `None` if it does not answer, and up to release 3509273.
    pub pgraft_version: Option<String>,
    /// The commit of that program, if it knows it.
    pub pgraft_commit: Option<String>,
    /// Whether the program `postgres` was replaced since its start. `None` up to release 1.1.0.
    pub programs_replaced: Option<bool>,
    /// Whether it keeps WAL that a quorum had confirmed, and that a rewind has removed.
    pub has_removed_wal: bool,
    /// The era of its data directory. `None` up to release 1.1.0.
    pub era: Option<Era>,
    /// Whether it is a delayed standby that has kept the database of a former era.
    pub left_behind: bool,
    /// Whether it is a primary that is closed only because too few standbys answer.
    pub lacks_standbys: bool,
    /// Whether a step has failed, and has not succeeded since.
    pub failing: bool,
    /// Whether its PostgreSQL runs, and could be promoted with the WAL that it has.
    pub consistent: bool,
    /// Whether it founds the cluster of a take-over.
    pub founds: bool,
    /// The other eras of which it has a usable database.
    pub kept: Vec<Era>,
    /// Whether the deletion of such a database has failed.
    pub cannot_delete: bool,
    /// The operator's physical slots that are on its disk.
    pub slots: Vec<String>,
    /// Its permanent and valid logical slots with the option `failover`. `None` right after a
    /// start, and up to release 1.2.0.
    pub failover_slots: Option<Vec<String>>,
    /// Its other logical slots, which no standby gets.
    pub local_slots: Vec<String>,
    /// What its PostgreSQL has said when it was last asked.
    pub postgres: Postgres,
}

impl Server {
    /// Whether it serves clients, and is complete. It can still be [behind](Self::is_behind).
    pub fn works(&self) -> bool {
        self.open && (self.fit || self.drifted)
    }

    /// Whether it has yet to catch up with the present primary, which is one of `servers`. Until
    /// then it confirms no commit, although it can serve clients.
    pub fn is_behind(&self, servers: &[Server]) -> bool {
        // It may not have heard of that primary yet.
        let is_ahead = |it: &Server| it.role == Role::Primary && it.timeline > self.timeline;
        self.catches_up || (self.delay.is_none() && servers.iter().any(is_ahead))
    }
}

/// How far a standby is behind, by its last report. If it has sent none to this primary, the lag
/// counts from the promotion.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(default)]
pub struct Lag {
    /// The id of the standby.
    pub id: u64,
    /// Its name.
    pub name: String,
    /// Its site.
    pub site: String,
    /// See [`Server::lag_bytes`].
    pub bytes: u64,
    /// See [`Server::lag_seconds`].
    pub seconds: u64,
}

/// Something that a server lacks.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(default)]
pub struct Defect {
    /// One of [`Defect::KINDS`].
    pub kind: String,
    /// What is missing, and the remedy.
    pub text: String,
}

impl Defect {
    /// The kinds that this version knows.
    pub const KINDS: [&str; 6] = ["collation", "database", "extension", "file", "senders", "slots"];
}

/// Facts about a running PostgreSQL server.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(default)]
pub struct Postgres {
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
    /// Whether it would lower a limit that the standbys must have, too.
    pub lowers: bool,
    /// The cluster's settings that are overruled or have failed on this server.
    pub not_in_force: Vec<String>,
}

impl Postgres {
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
    /// It has no primary: it starts, has left, or waits for the cluster to be founded.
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

/// Milliseconds since 1970 as in RFC 3339, for example `2026-01-31T09:30:00+00:00`.
pub fn time_text(ms: u64) -> String {
    let at = time::OffsetDateTime::from_unix_timestamp((ms / 1000).cast_signed());
    let at = at.unwrap_or(time::OffsetDateTime::UNIX_EPOCH);
    format!("{}T{:02}:{:02}:{:02}+00:00", at.date(), at.hour(), at.minute(), at.second())
}
