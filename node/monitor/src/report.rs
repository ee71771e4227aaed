//! The status report of a node, as `pgraft status --json` prints it, and the list of machines. Only
//! the fields that are shown are read. The report of the leader can come from another version of
//! pgraft, so most fields may be missing.

use serde::{Deserialize, Serialize};

/// The status report of one node.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct Report {
    pub(crate) node_id: u64,
    pub(crate) state: String,
    pub(crate) term: u64,
    /// 0 if no leader is known.
    pub(crate) leader_id: u64,
    pub(crate) commit_index: u64,
    pub(crate) applied_index: u64,
    pub(crate) last_index: u64,
    pub(crate) first_index: u64,
    pub(crate) elections_started: u64,
    pub(crate) leader_changes: u64,
    pub(crate) snapshots_sent: u64,
    pub(crate) snapshots_failed: u64,
    pub(crate) snapshots_received: u64,
    /// Size of the data, and the quota for it; 0 if there is none.
    pub(crate) used_bytes: u64,
    pub(crate) quota_bytes: u64,
    /// The alarm NOSPACE is active: no keys can be written.
    pub(crate) no_space: bool,
    /// Time of the node's clock, Unix milliseconds.
    pub(crate) now_ms: u64,
    /// Which connections between the nodes are encrypted: `off`, `optional` or `required`.
    pub(crate) encryption: String,
    /// End of the validity of this node's certificate, Unix seconds; 0 without a certificate.
    pub(crate) certificate_expires: i64,
    pub(crate) members: Vec<Member>,
}

/// A member in the report of a node.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct Member {
    pub(crate) id: u64,
    pub(crate) name: String,
    pub(crate) address: String,
    pub(crate) role: String,
    /// Last index that the member has in its log. Only the leader knows it.
    pub(crate) match_index: Option<u64>,
    /// The reporting node has a connection to the member. It has none to itself.
    pub(crate) connected: Option<bool>,
    pub(crate) encrypted: Option<bool>,
    pub(crate) sent_bytes: Option<u64>,
    pub(crate) round_trip_us: Option<u64>,
}

/// A machine in the list of machines.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub(crate) struct Machine {
    pub(crate) name: String,
    pub(crate) version: Option<String>,
    /// `running` or `migrating`.
    pub(crate) state: String,
    pub(crate) rows: u64,
    pub(crate) bytes: u64,
    /// Error of the last migration that failed. Empty if there is none.
    pub(crate) last_failure: String,
}

impl Report {
    /// The members that have not been removed.
    pub(crate) fn current_members(&self) -> impl Iterator<Item = &Member> {
        self.members.iter().filter(|member| member.role != "gone")
    }

    /// The members with a vote.
    pub(crate) fn voters(&self) -> impl Iterator<Item = &Member> {
        // A leaving voter has its vote until the configuration has changed.
        self.current_members().filter(|member| ["voter", "leaving"].contains(&member.role.as_str()))
    }

    pub(crate) fn is_leader(&self) -> bool {
        self.state == "leader"
    }

    /// Whether the reporting node can reach the member.
    pub(crate) fn can_reach(&self, member: &Member) -> bool {
        member.id == self.node_id || member.connected == Some(true)
    }

    /// End of the validity of this node's certificate, Unix seconds, if it has one.
    pub(crate) fn certificate_expires(&self) -> Option<i64> {
        Some(self.certificate_expires).filter(|expires| *expires != 0)
    }

    /// Number of log entries that the member lacks, if this is the report of the leader.
    pub(crate) fn lag(&self, member: &Member) -> Option<u64> {
        let has = member.match_index.filter(|_| self.is_leader() && member.id != self.node_id)?;
        Some(self.last_index.saturating_sub(has))
    }

    pub(crate) fn name_of(&self, id: u64) -> Option<&str> {
        self.members.iter().find(|member| member.id == id).map(|member| member.name.as_str())
    }
}
