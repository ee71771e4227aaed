//! The simulation. It runs a cluster of real nodes as hosts of turmoil, in one thread, with a
//! simulated network, disks, clocks and processes. The seed decides the order of all events.
//!
//! A run has two phases, like TigerBeetle's VOPR. In the safety phase, faults occur and every
//! answer must still be right. In the liveness phase, all faults have ended, and the cluster must
//! recover and answer. [`crate::plan`] defines the faults, [`crate::workload`] the requests, and
//! [`crate::judging`] judges the history.
//!
//! ```text
//!   nemesis        starts and ends the faults of the plan
//!      │
//!      ▼
//!   cluster        one host per node; restarts stopped nodes, and replaces damaged ones
//!      │
//!      ▼
//!   process        running, paused or dead; has the clocks and the disk of the node
//!      │
//!      ▼
//!   environment    what the node (pgraft-core) gets instead of the operating system;
//!      │           `net` and `links` carry its frames to the other nodes
//!      │ every step of the node
//!      ▼
//!   raft_checker   checks the rules of Raft, and writes the committed log into the journal
//! ```

mod accident;
mod cluster;
mod environment;
mod foreign_node;
mod links;
mod nemesis;
mod net;
mod points;
mod process;
mod raft_checker;
mod turnover;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use pgraft_core::BuiltInModules;
use pgraft_core::settings::Settings;
use pgraft_host::Place;
use pgraft_judge::history::{Digest, EventKind, Genesis, HistoryEvent, Phase, Run};
use pgraft_replica::LogRetention;
use tracing_subscriber::layer::SubscriberExt;

use crate::clients::admin::{Admin, Changes};
use crate::clients::etcd::{ETCD_PORT, Etcd, Network};
use crate::clients::hostile::call_hostile_modules;
use crate::clients::roster::{FindLeader, Roster};
use crate::clients::slips::make_slips;
use crate::clients::{Client, Shared};
use crate::journal::{Journal, LogLayer, log_panics};
use crate::modules::{self, KV};
use crate::plan::budget::Budget;
use crate::plan::draw::Load;
use crate::plan::{Fault, Plan};
use crate::scenario::Scenario;
use crate::seed::Seed;
use crate::workload::{Mixed, Workload};
use cluster::{Cluster, SharedSetup};
use nemesis::Nemesis;
use turnover::Turnover;

/// Simulated time of one step of the simulator.
const TICK: Duration = Duration::from_millis(2);
/// Maximum time until a new cluster has a leader.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(20);
/// Minimum length of the liveness phase, so that every client sends requests in it.
const LIVENESS_MIN: Duration = Duration::from_secs(4);
/// Length of the last part of the run, in which every request must be answered.
const FINAL_PERIOD: Duration = Duration::from_secs(2);
/// Maximum time until the last requests end, after the clients have stopped.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(4);

/// The input of a run.
pub struct RunInput<'a> {
    /// The scenario.
    pub scenario: &'a Scenario,
    /// The only source of randomness.
    pub seed: Seed,
    /// The faults.
    pub plan: &'a Plan,
    /// The other random settings.
    pub load: Load,
    /// Commit of the source tree; it is written into the history.
    pub commit: String,
    /// File to which the history is written during the run.
    pub history: Option<&'a Path>,
    /// Whether to keep the nodes' log lines.
    pub logs: bool,
    /// Folder for the recordings of the nodes' inputs and outputs, with one file per place.
    /// [`crate::judging::recordings`] replays them.
    pub record: Option<&'a Path>,
    /// The state machines and the workload. `None`: the built-in state machines and the workloads
    /// of `load`.
    pub custom_machine: Option<&'a CustomMachine>,
}

/// State machines that are not all built in, and their workload.
pub struct CustomMachine {
    /// The modules of every node.
    pub modules: Arc<BuiltInModules>,
    /// Creates the workload of a run.
    pub workload: Box<dyn Fn() -> Box<dyn Workload>>,
}

/// The result of a run.
pub struct Outcome {
    /// The events of the history.
    pub events: Vec<HistoryEvent>,
    /// Log lines of all nodes, with simulated time.
    pub log: String,
    /// How often each mark (see [`crate::scenario::mark`]) occurred.
    pub marks: BTreeMap<String, u64>,
    /// Simulated time.
    pub simulated: Duration,
    /// Number of operations that clients invoked.
    pub operations: u64,
}

/// Runs a cluster.
///
/// # Errors
/// If a file cannot be written or the simulator fails.
pub fn run(input: &RunInput<'_>) -> Result<Outcome, String> {
    if let Some(folder) = input.record {
        std::fs::create_dir_all(folder)
            .map_err(|error| format!("make {}: {error}", folder.display()))?;
    }
    let modules = match input.custom_machine {
        Some(machine) => Arc::clone(&machine.modules),
        None => {
            let built_in = BuiltInModules::new(Place::Simulation, &modules::built_in());
            Arc::new(built_in.map_err(|fault| format!("built-in modules: {fault}"))?)
        }
    };
    let other_build = match input.custom_machine {
        None if is_mixed(input.plan) => {
            let other = modules::other_build();
            Arc::new(other.map_err(|fault| format!("modules of the other build: {fault}"))?)
        }
        _ => Arc::clone(&modules),
    };
    let workload = match input.custom_machine {
        Some(machine) => (machine.workload)(),
        None => Box::new(Mixed::new(&input.load.workloads)),
    };
    pgraft_sim_disk::seed_sqlite_randomness(input.seed.derive("sqlite").number());
    let folder = tempfile::tempdir().map_err(|error| format!("temporary folder: {error}"))?;
    let machines =
        modules.names().map(|(name, sha256)| (name.to_owned(), pgraft_host::hex(sha256)));
    let header = Run {
        format: pgraft_judge::history::FORMAT,
        scenario: input.scenario.name.clone(),
        seed: input.seed.number(),
        commit: input.commit.clone(),
        nodes: (1..=input.scenario.nodes).collect(),
        machines: machines.collect(),
        genesis: genesis(input.scenario.nodes, &modules),
    };
    let temp_path = format!("{}/", folder.path().display());
    let clock = Box::new(|| turmoil::sim_elapsed().unwrap_or_default());
    let journal = Journal::begin(header, input.history, temp_path.clone(), clock)
        .map_err(|error| format!("write the history: {error}"))?;
    let layer = input.logs.then(|| LogLayer::new(journal.clone(), temp_path.clone()));
    let marks = (!input.logs).then(|| LogLayer::marks_only(journal.clone()));
    let level = if input.logs { "info" } else { "warn" };
    let filter = tracing_subscriber::EnvFilter::new(format!("off,pgraft={level},turmoil=info"));
    let subscriber = tracing_subscriber::registry().with(filter).with(layer).with(marks);
    let _collecting = tracing::subscriber::set_default(subscriber);
    log_panics();
    let builds = Builds { embedded: modules, other_build };
    let mut simulation = Simulation::new(input, workload, builds, &journal, folder.path());
    simulation.run(input)?;
    let Simulation { cluster, shared, .. } = simulation;
    let simulated = cluster.now();
    let operations = *shared.operations.borrow();
    cluster.end_recordings();
    drop(cluster);
    let marks = journal.marks();
    let (events, log) = journal.end().map_err(|error| format!("write the history: {error}"))?;
    Ok(Outcome { events, log, marks, simulated, operations })
}

/// The built-in modules of the two builds of the program.
struct Builds {
    embedded: Arc<BuiltInModules>,
    other_build: Arc<BuiltInModules>,
}

/// Whether some nodes run another build of the program.
fn is_mixed(plan: &Plan) -> bool {
    plan.steps.iter().any(|step| matches!(step.fault, Fault::OtherBuild { .. }))
}

/// The state of a run.
struct Simulation {
    cluster: Cluster,
    nemesis: Nemesis,
    changes: [Rc<Changes>; 2],
    turnover: Rc<Turnover>,
    shared: Rc<Shared>,
    journal: Journal,
}

impl Simulation {
    fn new(
        input: &RunInput<'_>,
        workload: Box<dyn Workload>,
        modules: Builds,
        journal: &Journal,
        folder: &Path,
    ) -> Simulation {
        let (scenario, seed) = (input.scenario, input.seed);
        let load = &input.load;
        let sim = turmoil::Builder::new()
            .rng_seed(seed.derive("turmoil").number())
            .epoch(SystemTime::UNIX_EPOCH)
            .simulation_duration(Duration::from_secs(1_000_000))
            .tick_duration(TICK)
            .min_message_latency(Duration::from_millis(1))
            .max_message_latency(Duration::from_millis(load.latency_ms_max.max(1)))
            .tcp_capacity(1 << 14)
            .enable_random_order()
            .build();
        let roster = Rc::new(Roster::default());
        let setup = SharedSetup {
            seed,
            folder: folder.to_owned(),
            template: template(scenario),
            disk_ms_max: load.disk_ms_max,
            queries_overlap: scenario.node.queries_overlap,
            mixed: is_mixed(input.plan),
            other_modules: Arc::clone(&modules.other_build),
            modules: modules.embedded,
            record: input.record.map(Path::to_owned),
        };
        let mut cluster = Cluster::new(sim, journal.clone(), Rc::clone(&roster), setup);
        cluster.form(scenario.nodes);
        foreign_node::start(&mut cluster, scenario.node.foreign_nodes, scenario.nodes);
        let changes = [Rc::new(Changes::default()), Rc::new(Changes::default())];
        let checker = Arc::clone(&cluster.checker);
        let leader: FindLeader = Rc::new(move || checker.leader());
        let shared = Rc::new(Shared {
            workload: RefCell::new(workload),
            roster: Rc::clone(&roster),
            journal: journal.clone(),
            leader: Rc::clone(&leader),
            numbers: RefCell::new(0),
            operations: RefCell::new(0),
            think_ms_max: load.pause_ms_max,
            deadline: Duration::from_millis(load.timeout_ms),
            etcd: scenario.clients.etcd.then(|| Etcd::new(Network::Simulated, &roster, journal)),
            sql: None,
        });
        let admin = |changes: &Rc<Changes>| Admin {
            changes: Rc::clone(changes),
            roster: Rc::clone(&roster),
            leader: Rc::clone(&leader),
            journal: journal.clone(),
        };
        let admins = changes.each_ref().map(admin);
        let settle = Duration::from_millis(Budget::of(scenario).settle_ms);
        let nemesis = Nemesis::new(input.plan, changes.clone(), load.disk_ms_max, settle);
        let (journal, turnover) = (journal.clone(), Rc::default());
        let mut simulation = Simulation { cluster, nemesis, changes, turnover, shared, journal };
        simulation.start_clients(input, admins);
        simulation
    }

    /// Starts all clients and administrators as tasks of one host.
    fn start_clients(&mut self, input: &RunInput<'_>, admins: [Admin; 2]) {
        let clients: Vec<Client> = (0..input.plan.clients)
            .map(|number| Client {
                shared: Rc::clone(&self.shared),
                rng: input.seed.stream(&format!("client {number}")),
                operations: input.plan.operations,
            })
            .collect();
        let impersonator = input.scenario.node.foreign_nodes > 0;
        let impersonator = impersonator.then(|| Rc::clone(&self.shared));
        let watchers = self.shared.etcd.as_ref().map_or(Vec::new(), |etcd| {
            etcd.watchers.clients(|number| input.seed.stream(&format!("watcher {number}")))
        });
        let hostile = input.scenario.clients.hostile_modules.clone();
        let hostile = call_hostile_modules(Rc::clone(&self.shared), hostile);
        let slips = || make_slips(Rc::clone(&self.shared), input.seed.stream("slips"));
        let slips = input.scenario.clients.slips.then(slips);
        let turnover = input.scenario.clients.turnover.then(|| {
            Rc::clone(&self.turnover).run(Rc::clone(&self.shared), input.seed.stream("turnover"))
        });
        self.cluster.sim.client("clients", async move {
            if let Some(shared) = impersonator {
                tokio::task::spawn_local(foreign_node::impersonate_node(shared));
            }
            tokio::task::spawn_local(hostile);
            slips.map(tokio::task::spawn_local);
            turnover.map(tokio::task::spawn_local);
            for admin in admins {
                tokio::task::spawn_local(admin.run());
            }
            for client in clients {
                tokio::task::spawn_local(client.run());
            }
            for watcher in watchers {
                tokio::task::spawn_local(watcher.run());
            }
            std::future::pending().await
        });
    }

    /// Runs all phases.
    fn run(&mut self, input: &RunInput<'_>) -> Result<(), String> {
        self.until(STARTUP_TIMEOUT, |run| run.cluster.checker.leader().is_some())?;
        self.phase("safety");
        let start = self.cluster.now();
        let lasts = Duration::from_millis(input.plan.safety_ms);
        while self.cluster.now() < start + lasts && !self.journal.is_violated() {
            let at = self.cluster.now() - start;
            self.nemesis.act(&mut self.cluster, at);
            self.step()?;
        }
        self.nemesis.heal(&mut self.cluster);
        self.phase("liveness");
        self.shared.roster.end_faults();
        let bound = Duration::from_millis(input.scenario.phases.liveness_ms);
        let earliest = self.cluster.now() + LIVENESS_MIN;
        let healed = self.until(bound.max(LIVENESS_MIN), |run| {
            run.cluster.now() >= earliest
                && run.are_idle()
                && run.has_converged()
                && run.shared.roster.not_served_yet().is_empty()
                && run.shared.watchers_behind().is_empty()
        })?;
        if !healed && !self.journal.is_violated() {
            self.journal.violation("liveness", self.describe_problems());
        }
        if healed {
            // From here on, every request must be answered.
            self.phase("steady");
            self.until(FINAL_PERIOD, |_| false)?;
        }
        self.shared.roster.end();
        self.until(DRAIN_TIMEOUT, |run| !run.journal.is_writing() && run.has_converged())?;
        self.until(DRAIN_TIMEOUT, |run| run.has_converged())?;
        self.compare_digests();
        self.phase("end");
        Ok(())
    }

    fn step(&mut self) -> Result<(), String> {
        self.cluster.update_nodes();
        self.turnover.act(&mut self.cluster);
        self.nemesis.replace_nodes(&mut self.cluster);
        self.cluster.sim.step().map_err(|error| format!("the simulator failed: {error}"))?;
        self.journal.advance(self.cluster.now());
        self.cluster.judge_errors();
        Ok(())
    }

    /// Runs steps until `holds` returns true. Returns false if this does not happen within `bound`,
    /// or if a violation is found.
    fn until(
        &mut self,
        bound: Duration,
        holds: impl Fn(&Simulation) -> bool,
    ) -> Result<bool, String> {
        let end = self.cluster.now() + bound;
        while self.cluster.now() < end && !self.journal.is_violated() {
            if holds(self) {
                return Ok(true);
            }
            self.step()?;
        }
        Ok(holds(self))
    }

    fn phase(&self, name: &str) {
        self.journal.note(EventKind::Phase(Phase { name: name.to_owned() }));
    }

    /// Whether the administrators have no changes left to make.
    fn are_idle(&self) -> bool {
        self.changes.iter().all(|changes| changes.is_idle()) && !self.turnover.is_busy()
    }

    /// Whether all nodes of the cluster are running and have applied all committed entries.
    fn has_converged(&self) -> bool {
        let cluster = &self.cluster;
        let last = cluster.checker.last_committed();
        let views = cluster.checker.views();
        let mut members = cluster.places.keys().filter(|place| cluster.is_member(**place));
        members.all(|place| cluster.is_up(*place) && views.contains_key(place))
            && views.values().all(|view| view.applied == last && view.leader.is_some())
            && views.values().any(pgraft_replica::View::is_leader)
    }

    fn describe_problems(&self) -> String {
        let cluster = &self.cluster;
        let (views, last) = (cluster.checker.views(), cluster.checker.last_committed());
        let mut says = Vec::new();
        for (place, node) in &cluster.places {
            let state = node.process.state();
            match views.get(place) {
                Some(view) => says.push(format!(
                    "n{place} is {state:?} as {}: {:?} of {}, term {}, applied {} of {last}",
                    view.id,
                    view.role,
                    view.leader.map_or("nobody".to_owned(), |leader| leader.to_string()),
                    view.term,
                    view.applied
                )),
                None if cluster.is_member(*place) => {
                    says.push(format!("n{place} is {state:?}, no replica runs"));
                }
                None => {}
            }
        }
        says.extend(self.changes.iter().flat_map(|changes| changes.unfinished()));
        says.extend(self.turnover.is_busy().then(|| "a change of the members waits".to_owned()));
        says.extend(self.shared.roster.not_served_yet().into_iter().map(|(place, writes)| {
            let what = if writes { "write" } else { "linearizable read" };
            format!("n{place} has completed no {what}")
        }));
        let behind = self.shared.watchers_behind().into_iter();
        says.extend(behind.map(|client| format!("watching client {client} lacks changes")));
        format!("the cluster did not recover after the faults ended: {}", says.join("; "))
    }

    fn compare_digests(&self) {
        for (place, index, digests) in self.cluster.checker.last_digests() {
            for (machine, digest) in digests {
                let (machine, digest) = (machine.to_string(), format!("{digest:032x}"));
                let digest = Digest { node: place, index, machine, digest };
                self.journal.note(EventKind::Digest(digest));
            }
        }
    }
}

/// The initial state machines of a new cluster. The nodes derive the same from their settings.
fn genesis(nodes: u64, modules: &BuiltInModules) -> Vec<Genesis> {
    let member = |place| pgraft_membership::Member {
        id: place,
        name: format!("n{place}"),
        address: Cluster::address(place),
        role: pgraft_membership::Role::Voter,
        incarnation: 0,
    };
    let members = pgraft_membership::Genesis { members: (1..=nodes).map(member).collect() };
    let mut others = 3..;
    let machine = |name: &str| {
        let (number, config) = match name {
            "membership" => (1, members.encode()),
            KV => (2, Vec::new()),
            _ => (others.next().expect("the range is unbounded"), modules.config.clone()),
        };
        Genesis { machine: name.to_owned(), number, config }
    };
    let mut genesis: Vec<Genesis> = modules.names().map(|(name, _)| name).map(machine).collect();
    genesis.sort_by_key(|machine| machine.number);
    genesis
}

/// The settings that all nodes share.
fn template(scenario: &Scenario) -> Settings {
    let node = &scenario.node;
    let usual = LogRetention::default();
    let entries = node.log_keep_entries.unwrap_or(usual.entries);
    let log_keep = match node.log_keep_entries {
        None => usual,
        Some(_) => LogRetention {
            entries,
            bytes: 0,
            bytes_max: node.log_bytes_max.unwrap_or(usual.bytes_max),
            truncate_entries_min: (entries / 4).max(1),
        },
    };
    let shipped = Settings::defaults();
    Settings {
        initial_cluster_token: "chaos".to_owned(),
        election_timeout_ms: node.election_timeout_ms,
        heartbeat_interval_ms: node.heartbeat_interval_ms,
        client_address: match scenario.clients.etcd {
            true => format!("0.0.0.0:{ETCD_PORT}"),
            false => String::new(),
        },
        socket: "/nowhere".into(),
        log_keep,
        read_consistency: if node.lease_reads { "lease" } else { "linearizable" }.to_owned(),
        checkpoint_ms: node.checkpoint_ms.unwrap_or(shipped.checkpoint_ms),
        ..shipped
    }
}
