//! What a server knows when it decides about a founding.

use serde::{Deserialize, Serialize};

/// All that [`decide`](crate::decide) depends on.
#[derive(Clone, Copy, Debug)]
pub struct Facts<'a> {
    /// How far the founding has come.
    pub stage: Stage<'a>,
    /// What the server's files say.
    pub past: Past,
    /// The call that the server has heard from a node which is not among its members.
    pub call: Option<Call>,
    /// Whether it has listened for [`LISTEN_MS`](crate::LISTEN_MS).
    pub has_listened: bool,
}

/// The moments at which a server decides.
#[derive(Clone, Copy, Debug)]
pub enum Stage<'a> {
    /// Its node has no Raft log.
    Node {
        /// The length of `initial_cluster`; 0 if `initial_cluster_state` is `existing`.
        first_members: usize,
        /// Whether it runs under `pgraft run`.
        has_failover: bool,
    },
    /// Its node has created a log, which has no entry yet.
    Electing,
    /// The nodes of `pgraft run` have a leader, but no database.
    Database {
        /// Whether this is the first server in `initial_cluster`.
        is_founder: bool,
        /// Its own database.
        own: &'a Database,
        /// The other first members.
        others: &'a [FirstMember],
    },
    /// Its node serves clients.
    Running {
        /// The members that the cluster has ever had.
        members: usize,
    },
}

/// What a server's files say about an earlier cluster.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Past {
    /// Nothing, or that the cluster had no other member.
    #[default]
    Unknown,
    /// The database has been in a cluster with other members.
    Member,
    /// An operator has taken the data out of their cluster, for one founding.
    Released,
}

/// What PostgreSQL's data directory shows under `pgraft run`.
#[derive(Clone, Copy, Debug, Default)]
pub struct Files {
    /// It is a base backup, so the other files describe the server from which it was taken.
    pub is_backup: bool,
    /// A cluster has started it.
    pub is_marked: bool,
    /// That cluster has never had a second member.
    pub was_alone: bool,
    /// It has the file of `abandon` or `release`, which the next founding removes.
    pub is_released: bool,
}

impl From<Files> for Past {
    fn from(files: Files) -> Past {
        match files {
            Files { is_backup: true, .. } => Past::Unknown,
            Files { is_released: true, .. } => Past::Released,
            Files { is_marked: true, was_alone: false, .. } => Past::Member,
            _ => Past::Unknown,
        }
    }
}

/// How a node has come into its cluster.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Origin {
    /// It has founded the cluster because of its settings alone.
    Settings,
    /// The cluster has begun with an operator's command.
    Operator,
    /// It has joined, or a release before 1.3 has created its files.
    #[default]
    #[serde(other)]
    Unknown,
}

impl Origin {
    /// That of a node which founds with this past.
    pub fn of(past: Past) -> Origin {
        if past == Past::Released { Origin::Operator } else { Origin::Settings }
    }

    /// The past with which the node judges a call. In doubt, a running cluster is not closed.
    pub fn past_of_node(self) -> Past {
        if self == Origin::Settings { Past::Unknown } else { Past::Released }
    }

    /// The past of a database beside the node. A restored snapshot is consent for it, too.
    pub fn past_of_database(self, files: Files) -> Past {
        if self == Origin::Operator { Past::Released } else { files.into() }
    }

    /// Whether the server with this name and id opens the first database. Settings that join a
    /// cluster have no `first_members`, so the list of a restored snapshot decides then.
    pub fn is_founder(self, first_members: &[String], name: &str, id: u64) -> bool {
        first_members.first().map_or(self == Origin::Operator && id == 1, |first| first == name)
    }

    /// The value of [`Files::was_alone`] in a cluster that has had so many members. Before an
    /// operator's command, there can have been others.
    pub fn is_alone(self, members: usize) -> bool {
        self != Origin::Operator && members == 1
    }
}

/// A node with a valid certificate that calls this server by its name.
#[derive(Clone, Copy, Debug)]
pub struct Caller {
    /// Its cluster has had a leader.
    pub has_cluster: bool,
    /// That cluster has the genesis that this server's settings give.
    pub has_same_genesis: bool,
    /// It knows this server with another data directory.
    pub knows_other_files: bool,
}

/// What a call shows, from the least to the most serious.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Deserialize, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Call {
    /// A first member with the same settings waits for its first election.
    Unformed,
    /// A cluster with the same settings expects these files, or has never seen this server.
    Invitation,
    /// A cluster with another genesis has this server as a member.
    OtherCluster,
    /// The cluster of these settings exists, and this server has lost its files.
    FormerCluster,
}

impl Caller {
    /// `None` for a new node with wrong settings, which must not close anybody.
    pub fn call(self) -> Option<Call> {
        match self {
            Caller { has_cluster: false, .. } => self.has_same_genesis.then_some(Call::Unformed),
            Caller { has_same_genesis: false, .. } => Some(Call::OtherCluster),
            Caller { knows_other_files: true, .. } => Some(Call::FormerCluster),
            Caller { .. } => Some(Call::Invitation),
        }
    }
}

/// A place in the WAL. In a cluster, a later timeline has all acknowledged commits of earlier ones.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Deserialize, Serialize)]
pub struct Position {
    /// The timeline.
    pub timeline: u32,
    /// The LSN.
    pub lsn: u64,
}

/// What a first member has in PostgreSQL's data directory.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Database {
    /// Nothing. This is also the answer of a witness, and of a release before 1.3.
    #[default]
    Empty,
    /// Files that cannot be read, for this reason.
    Unreadable(String),
    /// A database.
    Present {
        /// Its system identifier.
        system: u64,
        /// The end of its WAL.
        end: Position,
        /// Whether it comes from a cluster of `pgraft run`, and has not been released.
        is_managed: bool,
        /// If it is not managed: where its earlier timelines end.
        forks: Vec<Position>,
    },
}

impl Database {
    /// The end of its WAL.
    pub fn end(&self) -> Option<Position> {
        if let Database::Present { end, .. } = self { Some(*end) } else { None }
    }

    /// For a server without a cluster, which cannot ask the others how far they are.
    pub fn advice_to_abandon(&self) -> String {
        let own = self.end().map(|Position { timeline, lsn }| {
            format!(
                "; this one is on timeline {timeline}, at {:X}/{:X}",
                lsn >> 32,
                lsn & 0xffff_ffff
            )
        });
        format!(
            "compare this message on all servers, and see `pgraft failover abandon` on the one \
             with the highest timeline and then position{}",
            own.unwrap_or_default()
        )
    }

    /// Whether it may have commits of the same history that the founder lacks. A major upgrade
    /// changes the system identifier, but a database that a package has created does not count.
    pub(crate) fn exceeds(&self, founder: &Database) -> bool {
        let Database::Present { system, is_managed, end, .. } = *self else {
            return *self != Database::Empty;
        };
        let is_related = match *founder {
            // A recovery by hand begins a later timeline, whatever it has left out.
            Database::Present { system: own, is_managed: false, end: last, ref forks }
                if is_managed && system == own =>
            {
                let mut ends = forks.iter().chain([&last]);
                return !ends.any(|it| it.timeline == end.timeline && it.lsn >= end.lsn);
            }
            Database::Present { system: own, is_managed: is_own_managed, .. } => {
                system == own || (is_managed && is_own_managed)
            }
            Database::Empty | Database::Unreadable(_) => is_managed,
        };
        is_related && self.end() > founder.end()
    }
}

/// Another member of `initial_cluster`.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub struct FirstMember {
    /// Its name.
    pub name: String,
    /// `None` while it does not take part.
    pub database: Option<Database>,
}

/// What a node tells its `pgraft run` and the other nodes, in its status.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(default)]
pub struct Report {
    /// How the node has come into its cluster.
    pub origin: Origin,
    /// The most serious call since its start.
    pub call: Option<Call>,
    /// The addresses of that caller's cluster.
    pub callers: Vec<String>,
    /// See [`Facts::has_listened`].
    pub has_listened: bool,
    /// What the server had when it started.
    pub database: Database,
    /// On the founder, until there is a database: the answers of the other nodes.
    pub others: Vec<FirstMember>,
}

impl Report {
    /// Its name in the status of a node.
    pub const FIELD: &str = "founding";
    /// The name of the field with the text for [`would_found_again`](crate::would_found_again).
    pub const WARNING: &str = "warning";
}
