//! Nodes of another cluster that use names of this cluster's nodes. This happens if an
//! administrator copies a settings file and changes only the token and some addresses. No node of
//! this cluster may accept them. This module also starts a client that uses the name reserved for
//! nodes.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use pgraft_core::Observer;
use pgraft_core::rpc::{Answer, FailureKind, Op};
use pgraft_core::settings::Settings;
use pgraft_core::status::NoStatusSink;
use pgraft_host::Applied;
use pgraft_replica::{Config, Effects, Index, Input, Replica, StoredState};

use crate::clients::{Shared, send_request_as};
use crate::sim::cluster::{Cluster, run};
use crate::sim::environment::{PEER_PORT, SimEnvironment};
use crate::sim::process::Process;

/// Added to the place to get the host number of such a node. No place has such a high number.
const FOREIGN_NODES: u64 = 900;

/// Pause between two attempts of the client.
const PAUSE: Duration = Duration::from_millis(500);

/// An observer that ignores everything. The steps of these nodes are not checked.
pub(super) struct NoObserver;

impl Observer for NoObserver {
    fn started(&self, _config: &Config, _restored: &StoredState) {}

    fn stepped(&self, _input: &Input, _effects: &Effects, _replica: &Replica) {}

    fn applied(&self, _applied: &[Applied], _digests: &(Index, Vec<(u32, u128)>)) {}
}

/// Starts `count` nodes with the names of the last nodes of a cluster with `nodes` nodes. One of
/// these names belongs to the node that starts the first election of either cluster. So both
/// clusters get a leader with the same name and term.
pub(super) fn start(cluster: &mut Cluster, count: u64, nodes: u64) {
    let first = nodes + 1 - count;
    let address = |place| Cluster::address(if place >= first { FOREIGN_NODES } else { 0 } + place);
    let members: Vec<String> =
        (1..=nodes).map(|place| format!("n{place}={}", address(place))).collect();
    for place in first..=nodes {
        start_host(cluster, place, members.join(","));
    }
}

/// A client that uses the name with which nodes send requests to the membership state machine. Each
/// node must refuse it.
pub(super) async fn impersonate_node(shared: Rc<Shared>) {
    while !shared.roster.is_over() {
        tokio::time::sleep(PAUSE).await;
        for node in shared.roster.up() {
            let (machine, payload) = ("membership".to_owned(), Vec::new());
            let query = Op::Query { machine, payload, stale: true };
            match send_request_as("sys:node", &shared.roster, node, query).await {
                None => {}
                Some(Answer::Failed(failure)) if failure.kind == FailureKind::BadRequest => {}
                Some(answer) => {
                    let says = format!("n{node} answered one: {answer:?}");
                    shared.journal.violation("no client passes for a node", says);
                }
            }
        }
    }
}

fn start_host(cluster: &mut Cluster, place: u64, initial_cluster: String) {
    let number = FOREIGN_NODES + place;
    let settings = Settings {
        name: format!("n{place}"),
        initial_cluster_token: "another".to_owned(),
        listen_address: format!("0.0.0.0:{PEER_PORT}"),
        initial_cluster,
        initial_cluster_state: "new".to_owned(),
        data_dir: cluster.setup.folder.join(format!("stranger-{place}")),
        ..cluster.setup.template.clone()
    };
    let process = Arc::new(Process::new(number, cluster.setup.seed));
    process.set_job_ms_max(cluster.setup.disk_ms_max);
    let (links, journal) = (Arc::clone(&cluster.links), cluster.journal.clone());
    let modules = Arc::clone(&cluster.setup.modules);
    cluster.sim.host(format!("n{number}"), move || {
        let process = Arc::clone(&process);
        let environment = SimEnvironment {
            process: Arc::clone(&process),
            links: Arc::clone(&links),
            journal: journal.clone(),
            observer: Arc::new(NoObserver),
            modules: Arc::clone(&modules),
        };
        let status_sink = Arc::new(NoStatusSink);
        run(process, Arc::new(environment), settings.clone(), status_sink, journal.clone())
    });
}
