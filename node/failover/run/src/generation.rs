//! The files of a server that has learned of a *take-over*, in which the survivors of a disaster
//! form a new Raft cluster. A cluster's *generation* lists its take-overs.
//!
//! The [`TakeOverRecord`] says what this server's Raft node does at its next start. It exists until
//! the node has joined the new cluster; from then on, the failover state machine knows the
//! generation. The other files are a snapshot of the node, and the list of the servers left out.

use std::collections::BTreeMap;
use std::path::PathBuf;

use pgraft_failover::{Cluster, Era, Eras, Generation, Member, ServerId, SiteChange, Sites};
use pgraft_run_types::control::FOLDER;
use pgraft_supervisor::take_over::LeftOut;
use serde::{Deserialize, Serialize};

use crate::error::Result;
use crate::files;
use crate::options::Options;

/// A take-over, and what the server must know about its cluster while it has no node to ask.
#[derive(Clone, Debug, PartialEq, Deserialize, Serialize)]
pub(crate) struct TakeOverRecord {
    pub(crate) generation: Generation,
    pub(crate) stage: TakeOverStage,
    /// This server's generation before the take-over.
    pub(crate) former: Generation,
    pub(crate) id: ServerId,
    /// PostgreSQL's system identifier.
    pub(crate) system: u64,
    pub(crate) members: BTreeMap<ServerId, Member>,
    /// The last state of the state machine, with three parts that are stored separately: its eras,
    /// its sites, and whether the machine had a version before 1.3. The encoding of `Cluster` skips
    /// these fields. Eras are the state of restores and major upgrades.
    #[serde(default)]
    pub(crate) machine: Option<(Cluster, Box<Eras>, Box<Sites>, bool)>,
}

/// Describes the [`snapshot_file`] of the node. Each server of the site makes one, so that it can
/// begin another take-over if the founder is lost.
#[derive(Deserialize, Serialize)]
pub(crate) struct SnapshotInfo {
    /// The Raft index that the node had applied.
    pub(crate) applied: u64,
    /// The name and the address of each node.
    pub(crate) nodes: BTreeMap<ServerId, (String, String)>,
}

#[derive(Clone, Debug, PartialEq, Deserialize, Serialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum TakeOverStage {
    /// The server was left out. It refuses clients, and waits for `pgraft failover rejoin`.
    Closed,
    /// The server's node joins the new cluster.
    Joining,
    /// Its node founds the new cluster, and adds these nodes, each with its name and address.
    Founding {
        change: SiteChange,
        nodes: BTreeMap<ServerId, (String, String)>,
        /// The database from before a restore or major upgrade, if the cluster first returns to it.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        former_era: Option<Era>,
    },
}

/// What becomes of the node at the start of `pgraft run`. The number identifies a take-over.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum NodeStart {
    /// It starts with its files.
    AsUsual,
    /// It must not run.
    Never,
    /// It joins the cluster of the take-over.
    Join(u64),
    /// It founds that cluster with this id and address, from this snapshot.
    Found(u64, (ServerId, String), PathBuf),
}

impl TakeOverRecord {
    pub(crate) fn node_start(&self, options: &Options) -> NodeStart {
        // The second part of the rank is the id of the last take-over.
        let (_, take_over) = self.generation.rank();
        match &self.stage {
            TakeOverStage::Closed => NodeStart::Never,
            TakeOverStage::Joining => NodeStart::Join(take_over),
            TakeOverStage::Founding { nodes, .. } => {
                let (_, address) = nodes.get(&self.id).cloned().unwrap_or_default();
                NodeStart::Found(take_over, (self.id, address), snapshot_file(options))
            }
        }
    }

    /// The cluster from which a further take-over would begin.
    pub(crate) fn cluster(&self) -> Cluster {
        let (cluster, eras, sites, is_old_machine) = self.machine.clone().unwrap_or_default();
        let mut cluster = Cluster { eras, sites, members: self.members.clone(), ..cluster };
        cluster.sites.generation = self.generation.clone();
        cluster.discards.is_unsupported = is_old_machine;
        cluster
    }

    /// Describes the stage for the status and the log.
    pub(crate) fn text(&self) -> String {
        // The name is empty if the servers have named no site.
        let site = self.generation.take_overs.last().map_or("", |it| &it.site);
        let who =
            if site.is_empty() { "another server".to_owned() } else { format!("site {site}") };
        match self.stage {
            TakeOverStage::Closed => format!(
                "{who} has taken over, so this server is closed; to bring it back, run `pgraft \
                 failover rejoin` there. If it was removed, add it as a new server"
            ),
            TakeOverStage::Joining => {
                format!("{who} has taken over, and this node joins its cluster")
            }
            TakeOverStage::Founding { .. } => {
                "this node founds the cluster of a take-over".to_owned()
            }
        }
    }
}

fn record_file(options: &Options) -> PathBuf {
    options.data_dir.join(FOLDER).join("take-over")
}

pub(crate) fn snapshot_file(options: &Options) -> PathBuf {
    files::with_suffix(&record_file(options), ".snapshot")
}

pub(crate) fn snapshot_info_file(options: &Options) -> PathBuf {
    files::with_suffix(&record_file(options), ".keys")
}

pub(crate) fn snapshot_info(options: &Options) -> Result<Option<SnapshotInfo>> {
    files::load(&snapshot_info_file(options), "remove it")
}

pub(crate) fn left_out_file(options: &Options) -> PathBuf {
    options.data_dir.join(FOLDER).join("left-out")
}

pub(crate) fn left_out(options: &Options) -> Result<LeftOut> {
    Ok(files::load(&left_out_file(options), "remove it")?.unwrap_or_default())
}

pub(crate) fn read(options: &Options) -> Result<Option<TakeOverRecord>> {
    files::load(
        &record_file(options),
        "remove it while this server reaches the site that has taken over",
    )
}

/// Stores the record. `None` removes it, together with the snapshot.
pub(crate) fn write(options: &Options, record: Option<&TakeOverRecord>) -> Result<()> {
    match record {
        Some(record) => files::store(&record_file(options), record),
        None => [record_file, snapshot_info_file, snapshot_file]
            .iter()
            .try_for_each(|it| files::remove(&it(options))),
    }
}
