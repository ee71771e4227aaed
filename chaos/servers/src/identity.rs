//! The settings that make a node a member of a cluster, for each of the three ways to run it.

use std::path::Path;
use std::process::Command;

use crate::{Setting, free_ports, network};

/// The place of a node in its cluster.
#[derive(Clone)]
pub struct Identity {
    /// The setting `name`.
    pub name: String,
    /// The setting `listen_address`.
    pub address: String,
    /// The setting `initial_cluster`.
    pub members: String,
    /// Whether it joins an existing cluster.
    pub joins: bool,
}

impl Identity {
    /// The first members `node1`, `node2`, ... of a cluster, with these ports on loopback.
    pub fn on_loopback(ports: &[u16]) -> Vec<Identity> {
        let all = (1..).zip(ports).map(|(id, it)| (format!("node{id}"), format!("127.0.0.1:{it}")));
        let members: Vec<_> = all.clone().map(|(name, at)| format!("{name}={at}")).collect();
        all.map(|(name, address)| Identity {
            name,
            address,
            members: members.join(","),
            joins: false,
        })
        .collect()
    }

    /// A node with a free port that joins these members.
    pub fn joining(name: &str, members: &str) -> Identity {
        let address = format!("127.0.0.1:{}", free_ports(1)[0]);
        let members = format!("{members},{name}={address}");
        Identity { name: name.to_owned(), address, members, joins: true }
    }

    /// The node `nN` in the network namespace N, which knows the nodes with the numbers `members`.
    pub fn in_network(node: u64, members: &[u64], joins: bool) -> Identity {
        let (name, address) = (format!("n{node}"), network::address(node));
        let members = members.iter().map(|it| format!("n{it}={}", network::address(*it)));
        Identity { name, address, members: Vec::from_iter(members).join(","), joins }
    }

    /// Adds the subcommand `node` or `run`, and the node's flags, to a command of `pgraft`.
    pub fn command(&self, mut pgraft: Command, subcommand: &str, data_dir: &Path) -> Command {
        pgraft.args([subcommand, "--name", &self.name, "--listen-address", &self.address]);
        pgraft.args(["--initial-cluster", &self.members, "--data-dir"]).arg(data_dir);
        pgraft.args(self.joins.then_some("--initial-cluster-state=existing"));
        // Cargo sets this variable for test threads. The nodes of users run without it.
        pgraft.env_remove("RUST_MIN_STACK");
        pgraft
    }

    /// The settings of a PostgreSQL server that runs this node.
    pub fn settings(&self) -> Vec<Setting<'_>> {
        let mut settings = vec![
            ("shared_preload_libraries", "pgraft"),
            ("pgraft.name", &self.name),
            ("pgraft.listen_address", &self.address),
            ("pgraft.initial_cluster", &self.members),
        ];
        settings.extend(self.joins.then_some(("pgraft.initial_cluster_state", "existing")));
        settings
    }
}
