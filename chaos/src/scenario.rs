//! A scenario defines which faults a run may have, what clients do, and which marks must occur for
//! the run to be a valid test. Each scenario is a short TOML file in chaos/scenarios, included in
//! the program.
//!
//! Most values are ranges. `plan::draw` draws the values of a run from them.

mod kind;
pub mod mark;

use std::collections::BTreeMap;

use serde::Deserialize;

pub use kind::Kind;

use crate::modules;
use crate::seed::Range;
use crate::workload::Name;

/// A scenario.
#[derive(Clone, Debug, PartialEq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Scenario {
    /// The name of its file without `.toml`.
    pub name: String,
    /// A description in one sentence.
    pub about: String,
    /// Number of voters at the start.
    pub nodes: u64,
    /// The length of the phases.
    pub phases: Phases,
    /// The clients.
    pub clients: Clients,
    /// The workloads with their weights.
    pub workloads: BTreeMap<Name, u64>,
    /// Settings of the nodes.
    #[serde(default)]
    pub node: NodeSettings,
    /// The kinds of faults that may occur.
    #[serde(default)]
    pub faults: BTreeMap<Kind, Allowed>,
    /// The marks that must occur.
    pub sometimes: Sometimes,
}

/// The length of the phases, in simulated milliseconds.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Phases {
    /// Safety phase: faults occur, and every answer must still be right.
    pub safety_ms: Range,
    /// Liveness phase: after the faults have ended, the cluster must recover within this time.
    pub liveness_ms: u64,
}

/// The clients.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Clients {
    /// Number of clients.
    pub count: Range,
    /// Maximum number of operations per client in the safety phase.
    pub operations: Range,
    /// Time that a client waits for an answer, in milliseconds.
    pub timeout_ms: Range,
    /// Whether the clients use etcd's API. If so, additional clients watch keys through this API.
    #[serde(default)]
    pub etcd: bool,
    /// Modules of pgraft-hostile. One more client installs them and calls them again and again.
    #[serde(default)]
    pub hostile_modules: Vec<String>,
    /// Whether one more client upgrades machines of its own, and makes an operator's slips.
    #[serde(default)]
    pub slips: bool,
    /// Whether an administrator draws changes of the members. Only in the simulation.
    #[serde(default)]
    pub turnover: bool,
}

/// Settings of the nodes.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct NodeSettings {
    /// Election timeout, in milliseconds.
    pub election_timeout_ms: u64,
    /// Time between two heartbeats, in milliseconds.
    pub heartbeat_interval_ms: u64,
    /// Number of log entries kept for slow followers. A small number forces snapshots. `None`: the
    /// default of the node.
    pub log_keep_entries: Option<u64>,
    /// Time between two checkpoints of state.db, in milliseconds. Entries that are in no checkpoint
    /// cannot be truncated from the log. `None`: the default of the node.
    pub checkpoint_ms: Option<u64>,
    /// Size of the log, in bytes, above which it is truncated even if a follower needs the entries.
    /// `None`: the default of the node.
    pub log_bytes_max: Option<u64>,
    /// Number of nodes from another cluster that use the names of this cluster's last nodes.
    #[serde(rename = "strangers")]
    pub foreign_nodes: u64,
    /// Whether at least one query is always reading state.db, so that SQLite cannot empty its
    /// write-ahead log without waiting.
    pub queries_overlap: bool,
    /// Whether reads rely on the leader's lease. A pause then never stops the clocks, and every
    /// third node has three times the election timeout.
    pub lease_reads: bool,
}

impl Default for NodeSettings {
    fn default() -> NodeSettings {
        NodeSettings {
            election_timeout_ms: 500,
            heartbeat_interval_ms: 50,
            log_keep_entries: None,
            checkpoint_ms: None,
            log_bytes_max: None,
            foreign_nodes: 0,
            queries_overlap: false,
            lease_reads: false,
        }
    }
}

/// How often and how strongly one kind of fault may occur.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Allowed {
    /// Probability that this kind occurs in a run, per mille. 1000 means at least once in every
    /// run.
    #[serde(default = "chance_permille_default")]
    pub chance_permille: u64,
    /// Number of faults per simulated minute, in a run with this kind.
    pub per_minute: Range,
    /// Duration of each fault, in milliseconds.
    pub for_ms: Option<Range>,
    /// The nodes that the fault may hit. `None`: any node or the leader.
    pub targets: Option<Vec<TargetKind>>,
    /// Size of the effect, in milliseconds.
    pub ms: Option<Range>,
    /// Size of the effect, per mille.
    pub permille: Option<Range>,
    /// Number of calls before the effect.
    pub after: Option<Range>,
}

fn chance_permille_default() -> u64 {
    600
}

/// The node that a fault hits.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum TargetKind {
    /// A random node, drawn before the run.
    Any,
    /// The leader at the start of the fault.
    Leader,
    /// The first follower at the start of the fault.
    Follower,
}

/// Marks (see [`mark`]) that must occur. Without them, the run did not reach the situation
/// that the scenario tests.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Sometimes {
    /// Marks that must occur in every run. The effects of its faults need not be listed.
    pub run: Vec<String>,
    /// Marks that must occur at least once in a sweep of `sweep_runs` or more runs.
    pub sweep: Vec<String>,
    /// Minimum number of runs in a sweep before the marks of `sweep` are required.
    pub sweep_runs: u64,
}

/// An invalid scenario file, or an unknown scenario.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ScenarioError {
    /// The file is not TOML, or has an unknown key or a value of the wrong type.
    #[error("scenario {name}: {error}")]
    Malformed {
        /// Name of the file without `.toml`.
        name: String,
        /// The error with the key and the line.
        error: String,
    },
    /// The file has an invalid value.
    #[error("scenario {name}: {key} {why}")]
    Value {
        /// Name of the file without `.toml`.
        name: String,
        /// The key.
        key: String,
        /// The reason, with the value and the limit.
        why: String,
    },
    /// No scenario has this name.
    #[error("there is no scenario \"{name}\"; there are {known}")]
    Unknown {
        /// The requested name.
        name: String,
        /// The names of all scenarios.
        known: String,
    },
}

impl Scenario {
    /// Reads the text of a scenario file; `name` is the file name without `.toml`.
    ///
    /// # Errors
    /// If the text is malformed, or has an unknown key or an invalid value.
    pub fn parse(name: &str, text: &str) -> Result<Scenario, ScenarioError> {
        let scenario: Scenario = toml::from_str(text).map_err(|error| {
            ScenarioError::Malformed { name: name.to_owned(), error: error.to_string() }
        })?;
        match scenario.invalid_value(name) {
            Some((key, why)) => Err(ScenarioError::Value { name: name.to_owned(), key, why }),
            None => Ok(scenario),
        }
    }

    /// Returns the built-in scenario with this name.
    ///
    /// # Errors
    /// If there is none. The error lists all names.
    pub fn find(name: &str) -> Result<Scenario, ScenarioError> {
        let found = FILES.iter().find(|(known, _)| *known == name);
        let Some((name, text)) = found else {
            let known = FILES.map(|(name, _)| name).join(", ");
            return Err(ScenarioError::Unknown { name: name.to_owned(), known });
        };
        Scenario::parse(name, text)
    }

    /// Changes the number of nodes and the length of the safety phase.
    ///
    /// # Errors
    /// If the scenario does not allow this number of nodes, or `seconds` is 0.
    pub fn resized(
        mut self,
        nodes: Option<u64>,
        seconds: Option<u64>,
    ) -> Result<Scenario, ScenarioError> {
        self.nodes = nodes.unwrap_or(self.nodes);
        if let Some(ms) = seconds.map(|seconds| seconds * 1000) {
            self.phases.safety_ms = Range { low: ms, high: ms };
        }
        let name = self.name.clone();
        match self.invalid_value(&name) {
            Some((key, why)) => Err(ScenarioError::Value { name, key, why }),
            None => Ok(self),
        }
    }

    /// The kinds of faults that must strike in every run.
    pub fn required_faults(&self) -> impl Iterator<Item = Kind> {
        self.faults.iter().filter(|(_, it)| it.chance_permille == 1000).map(|(kind, _)| *kind)
    }

    /// All built-in scenarios.
    ///
    /// # Panics
    /// If a built-in file is invalid. A test reads all files, so this cannot happen in a tested
    /// build.
    pub fn all() -> Vec<Scenario> {
        let read = |(name, text)| Scenario::parse(name, text).expect("a test reads every file");
        FILES.into_iter().map(read).collect()
    }

    /// The first key with an invalid value, and the reason.
    fn invalid_value(&self, file: &str) -> Option<(String, String)> {
        let plain = |key: &str, why: Option<String>| why.map(|why| (key.to_owned(), why));
        let zero = |value: u64| (value == 0).then(|| "must not be 0".to_owned());
        let other_name = (self.name != file).then(|| format!("is \"{}\"", self.name));
        let no_about = self.about.is_empty().then(|| "is empty".to_owned());
        let even = (self.nodes.is_multiple_of(2) || self.nodes > 9)
            .then(|| format!("is {}, allowed are 1, 3, 5, 7 and 9", self.nodes));
        let slow_heartbeat = (5 * self.node.heartbeat_interval_ms > self.node.election_timeout_ms)
            .then(|| "is more than a fifth of election_timeout_ms".to_owned());
        let mut hostile = self.clients.hostile_modules.iter();
        let no_module = hostile.find(|name| !modules::HOSTILE.contains(&name.as_str()));
        let no_module =
            no_module.map(|name| format!("has {name}, known are {:?}", modules::HOSTILE));
        let no_work = (self.workloads.values().sum::<u64>() == 0).then(|| "is empty".to_owned());
        // Some requests exist only in one of the two protocols.
        let unsupported: &[Name] = match self.clients.etcd {
            true => &[Name::Members, Name::Watch],
            false => &[Name::Locks],
        };
        let unsupported = self.workloads.keys().find(|name| unsupported.contains(name));
        let etcd = self.clients.etcd;
        let unsupported =
            unsupported.map(|name| format!("is {etcd}, which the workload {name:?} cannot use"));
        plain("name", other_name)
            .or_else(|| plain("about", no_about))
            .or_else(|| plain("nodes", even))
            .or_else(|| plain("phases.safety_ms", zero(self.phases.safety_ms.low)))
            .or_else(|| plain("phases.liveness_ms", zero(self.phases.liveness_ms)))
            .or_else(|| plain("clients.count", zero(self.clients.count.low)))
            .or_else(|| plain("clients.operations", zero(self.clients.operations.low)))
            .or_else(|| plain("clients.timeout_ms", zero(self.clients.timeout_ms.low)))
            .or_else(|| plain("clients.etcd", unsupported))
            .or_else(|| plain("clients.hostile_modules", no_module))
            .or_else(|| plain("node.heartbeat_interval_ms", slow_heartbeat))
            .or_else(|| plain("workloads", no_work))
            .or_else(|| self.invalid_fault())
            .or_else(|| self.invalid_sometimes())
    }

    fn invalid_fault(&self) -> Option<(String, String)> {
        self.faults.iter().find_map(|(kind, allowed)| {
            let never = (allowed.per_minute.high == 0)
                .then(|| "has per_minute 0; the maximum must be above 0".to_owned());
            let permille = allowed.chance_permille;
            let no_share = (permille == 0 || permille > 1000)
                .then(|| format!("has chance_permille {permille}, allowed are 1 to 1000"));
            let parameter = kind.invalid_parameter(allowed, self.nodes);
            never.or(no_share).or(parameter).map(|why| (format!("faults.{kind}"), why))
        })
    }

    fn invalid_sometimes(&self) -> Option<(String, String)> {
        let Sometimes { run, sweep, sweep_runs } = &self.sometimes;
        let unknown = run.iter().chain(sweep).find(|name| !mark::is_known(name));
        let twice = run.iter().find(|name| sweep.contains(name));
        let why = unknown
            .map(|name| format!("requires the mark \"{name}\", which does not exist"))
            .or_else(|| twice.map(|name| format!("requires \"{name}\" in run and in sweep")))
            .or_else(|| run.is_empty().then(|| "requires no mark in every run".to_owned()))
            .or_else(|| {
                let no_number = !sweep.is_empty() && *sweep_runs == 0;
                no_number.then(|| "has a list sweep and no sweep_runs".to_owned())
            })?;
        Some(("sometimes".to_owned(), why))
    }
}

macro_rules! files {
    ($($name:literal),* $(,)?) => {
        [$(($name, include_str!(concat!("../scenarios/", $name, ".toml")))),*]
    };
}

/// The names and texts of the built-in files.
const FILES: [(&str, &str); 48] = files![
    "quiet",
    "register-hot-key",
    "crowd",
    "bank",
    "append",
    "leases",
    "watch",
    "etcd-api",
    "partitions",
    "one-way",
    "ring-bridge",
    "noisy-network",
    "strangers",
    "slow-link",
    "crashes",
    "restarts",
    "pauses",
    "clocks",
    "power-loss",
    "mid-commit-crash",
    "disk-errors",
    "disk-full",
    "lying-disk",
    "rot",
    "old-disk",
    "accidents",
    "wipe-and-rejoin",
    "membership",
    "turnover",
    "live-upgrade",
    "hostile-modules",
    "snapshots",
    "large-replies",
    "constant-writes",
    "slips",
    "slow-answers",
    "read-leases",
    "long-queries",
    "hanging-disk",
    "far-behind",
    "outages",
    "flapping",
    "late-reads",
    "migration-races",
    "rival-upgrades",
    "idle-timer",
    "rotten-entries",
    "everything",
];

#[cfg(test)]
mod tests;
