//! The status report of a node, as `pgraft status --json` prints it.
//!
//! A report can come from another version of pgraft. A missing field gets its default, and an
//! unknown field is kept in `other`.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::status::{State, Status};

/// What an administrator must know about a cluster with version 1.0.0 of the module `kv`.
pub const UPGRADE_KV: &str = "The cluster runs version 1.0.0 of the module kv, which lists many \
    keys slowly and keeps the history of locks. Run `pgraft machine upgrade kv` or SELECT \
    pgraft_machine_upgrade('kv').";

/// The status of one node, its members and its connections to them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(default)]
pub struct Report {
    /// Id of the cluster, in hexadecimal digits.
    pub cluster_id: String,
    /// Id of the node.
    pub node_id: u64,
    /// State of the node.
    pub state: State,
    /// In the state [`State::Excluded`]: why the node must not take part.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub finding: Option<String>,
    /// Present if the cluster runs the module `kv` of an earlier release: [`UPGRADE_KV`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub upgrade: Option<String>,
    /// The Raft term.
    pub term: u64,
    /// The leader of that term; 0 if unknown.
    pub leader_id: u64,
    /// For this many microseconds no other node can be elected, unless this node hands over
    /// leadership. 0 if it is not the confirmed leader. `None` with version 1 of the protocol.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub lease_us: Option<u64>,
    /// Of the PostgreSQL servers that are attached to the node, only this one may call itself the
    /// leader. See [`Op::Attach`](crate::rpc::Op::Attach).
    #[serde(skip_serializing_if = "Option::is_none")]
    pub main_server: Option<u64>,
    /// Highest index known to be committed.
    pub commit_index: u64,
    /// Highest index applied to the state machines.
    pub applied_index: u64,
    /// Last index in the log.
    pub last_index: u64,
    /// First index still in the log.
    pub first_index: u64,
    /// Last index whose entry was deleted from the log.
    pub snapshot_index: u64,
    /// Number of voters.
    pub voters: u64,
    /// The voters are being changed.
    pub joint: bool,
    /// Raft messages sent since the start.
    pub messages_sent: u64,
    /// Heartbeats sent since the start.
    pub heartbeats_sent: u64,
    /// Elections that this node has started.
    pub elections_started: u64,
    /// Failed requests since the start.
    pub errors: u64,
    /// Transactions of raft.db since the start.
    pub log_writes: u64,
    /// Id of the process that runs the node.
    pub pid: u64,
    /// Which connections between the nodes are encrypted: `off`, `optional` or `required`.
    pub encryption: String,
    /// End of the validity of this node's certificate, Unix seconds; 0 without a certificate.
    pub certificate_expires: i64,
    /// Changes of the leader since the start.
    pub leader_changes: u64,
    /// Snapshots delivered to other nodes.
    pub snapshots_sent: u64,
    /// Snapshots that could not be delivered.
    pub snapshots_failed: u64,
    /// Snapshots received from other nodes.
    pub snapshots_received: u64,
    /// Size of the data.
    pub used_bytes: u64,
    /// The quota for the data; 0 if there is none.
    pub quota_bytes: u64,
    /// The alarm NOSPACE is active: no keys can be written.
    pub no_space: bool,
    /// Time of the node's clock, Unix milliseconds.
    pub now_ms: u64,
    /// Index at which `digests` were computed.
    pub digest_index: u64,
    /// For the id of each machine, the digest of its rows in hexadecimal digits.
    pub digests: BTreeMap<String, String>,
    /// All members, also removed ones.
    pub members: Vec<Member>,
    /// Fields of a later version.
    #[serde(flatten)]
    pub other: BTreeMap<String, Value>,
}

/// The result of [`Op::Rejoin`](crate::rpc::Op::Rejoin).
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub struct Rejoined {
    /// Id of the new member.
    pub id: u64,
    /// The folder with the node's old files, if it had any.
    pub old_files: Option<String>,
}

/// A member in the report of a node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(default)]
pub struct Member {
    /// Id of the member.
    pub id: u64,
    /// Its name.
    pub name: String,
    /// The address at which the other nodes reach it.
    pub address: String,
    /// Its role in lower case, for example `voter`, `joining` or `gone`.
    pub role: String,
    /// It is the leader.
    pub leader: bool,
    /// Last index that the member has in its log. Only the leader knows it.
    pub match_index: Option<u64>,
    /// The member has answered the leader recently. Only the leader knows it.
    pub active: Option<bool>,
    /// The reporting node has a connection to the member. It has none to itself.
    pub connected: Option<bool>,
    /// That connection is encrypted.
    pub encrypted: Option<bool>,
    /// Bytes sent to the member.
    pub sent_bytes: Option<u64>,
    /// Bytes received from the member.
    pub received_bytes: Option<u64>,
    /// Messages that could not be sent to the member.
    pub dropped_messages: Option<u64>,
    /// Time until the member answers, microseconds.
    pub round_trip_us: Option<u64>,
    /// Fields of a later version.
    #[serde(flatten)]
    pub other: BTreeMap<String, Value>,
}

impl Report {
    /// The members that have not been removed.
    pub fn current_members(&self) -> impl Iterator<Item = &Member> {
        self.members.iter().filter(|member| member.role != "gone")
    }

    /// The members with a vote.
    pub fn voters(&self) -> impl Iterator<Item = &Member> {
        // A leaving voter has its vote until the configuration has changed.
        self.current_members().filter(|member| ["voter", "leaving"].contains(&member.role.as_str()))
    }

    /// Whether the node has the role of the leader. It may have lost its majority.
    pub fn is_leader(&self) -> bool {
        self.state == State::Leader
    }

    /// Whether the reporting node can reach the member.
    pub fn can_reach(&self, member: &Member) -> bool {
        member.id == self.node_id || member.connected == Some(true)
    }

    /// End of the validity of this node's certificate, Unix seconds, if it has one.
    pub fn certificate_expires(&self) -> Option<i64> {
        Some(self.certificate_expires).filter(|expires| *expires != 0)
    }

    /// Number of log entries that the member lacks, if this is the report of the leader.
    pub fn lag(&self, member: &Member) -> Option<u64> {
        let has = member.match_index.filter(|_| self.is_leader() && member.id != self.node_id)?;
        Some(self.last_index.saturating_sub(has))
    }

    /// The name of a member.
    pub fn name_of(&self, id: u64) -> Option<&str> {
        self.members.iter().find(|member| member.id == id).map(|member| member.name.as_str())
    }

    /// The report as JSON, with the fields in alphabetical order.
    pub fn to_json(&self) -> String {
        serde_json::to_value(self).expect("all keys are strings").to_string()
    }

    /// The short status, without the lease: `is_leader` is false.
    pub fn status(&self) -> Status {
        let followers = self.members.iter().filter(|one| one.id != self.node_id);
        let active = followers.filter(|one| one.active == Some(true));
        Status {
            node_id: self.node_id,
            state: self.state,
            term: self.term,
            leader_id: self.leader_id,
            is_leader: false,
            leader_until_ns: 0,
            commit: self.commit_index,
            applied: self.applied_index,
            last_index: self.last_index,
            first_index: self.first_index,
            snapshot_index: self.snapshot_index,
            members: self.current_members().count() as u64,
            voters: self.voters,
            messages_sent: self.messages_sent,
            heartbeats_sent: self.heartbeats_sent,
            elections_started: self.elections_started,
            replicated: active.filter_map(|one| one.match_index).min().unwrap_or(self.commit_index),
            errors: self.errors,
            log_writes: self.log_writes,
            pid: self.pid,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_report_of_a_later_version_is_read_and_keeps_its_fields() {
        let text = r#"{"term":3,"state":"new","mood":"good","members":[{"id":1,"zone":"a"}]}"#;
        let report: Report = serde_json::from_str(text).unwrap();
        assert_eq!((report.term, report.state, report.lease_us), (3, State::Unknown, None));
        let again: Value = serde_json::from_str(&report.to_json()).unwrap();
        assert_eq!(again["mood"], "good");
        assert_eq!(again["members"][0]["zone"], "a");
    }
}
