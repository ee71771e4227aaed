//! Tests real nodes with real faults. Each node is a process in its own network namespace. The
//! clients and the checkers are those of the simulation. The seed decides the faults and the
//! requests, but the result also depends on the timing of the computer. Faults of disks, clocks and
//! power exist only in the simulation.

mod nemesis;
mod nodes;
mod program;
mod role_monitor;
mod running;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::future::Future;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::time::Duration;

use pgraft_core::rpc::{Answer, Op};
use pgraft_host::hex;
use pgraft_judge::history::{
    Committed, Digest, EventKind, FORMAT, Genesis, HistoryEvent, Phase, Run,
};
use pgraft_replica::body::Body;
use pgraft_replica::{Entry, EntryKind, Fetch, Index};
use pgraft_servers::stalls;
use pgraft_store::{Disk, LogStore};
use sha2::{Digest as _, Sha256};
use tokio::task::{JoinHandle, LocalSet, spawn_local};
use tokio::time::sleep;

use crate::clients::admin::{Admin, Changes};
use crate::clients::etcd::{Etcd, Network};
use crate::clients::roster::{FindLeader, Roster};
use crate::clients::sql::Sql;
use crate::clients::{Client, Shared, send_request};
use crate::journal::Journal;
use crate::judging::recordings::{self, Replayed};
use crate::modules::KV;
use crate::plan::draw::Load;
use crate::plan::{Fault, Plan};
use crate::progress::Stopwatch;
use crate::scenario::{Kind, Scenario};
use crate::seed::Seed;
use crate::workload::{self, Mixed, Name};
use nemesis::Nemesis;
use nodes::Cluster;
pub use pgraft_servers::network::{check, enter};
use program::Site;
pub use program::{Program, pg_config};
use role_monitor::RoleMonitor;
pub use running::{test_running_cluster, without_log};

/// Pause between two checks of the cluster.
const TICK: Duration = Duration::from_millis(10);
/// Pause between two rounds of requests to all nodes.
const PAUSE: Duration = Duration::from_millis(200);
/// Maximum time until a new cluster has a leader, even on a busy computer.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum time until all nodes have applied the same entries. It is longer than the leases of the
/// clients, because a lease that expires adds an entry.
const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum share of lost packets, per mille.
const LOSS_MAX: u32 = 300;
/// The kinds of faults that are possible with real nodes.
const SUPPORTED_FAULTS: [Kind; 14] = [
    Kind::Partition,
    Kind::OneWay,
    Kind::Ring,
    Kind::Bridge,
    Kind::Isolate,
    Kind::Noise,
    Kind::Crash,
    Kind::CrashAll,
    Kind::Restart,
    Kind::Pause,
    Kind::AddNode,
    Kind::RemoveNode,
    Kind::Transfer,
    Kind::Hammer,
];

/// The workloads of SQL clients, with their weights. They replace those of the scenario. No two of
/// their operations write the same value, because only the value identifies one in the log.
const SQL_WORKLOADS: [(Name, u64); 2] = [(Name::Register, 1), (Name::Bank, 1)];

/// The input of a run.
pub struct RunInput<'a> {
    /// The scenario, after [`adapt_to_real_nodes`].
    pub scenario: &'a Scenario,
    /// The seed of the faults and the requests.
    pub seed: Seed,
    /// The faults.
    pub plan: &'a Plan,
    /// The workloads and the timing of the clients.
    pub load: Load,
    /// Commit of the source tree.
    pub commit: String,
    /// File to which the history is written during the run.
    pub history: Option<&'a Path>,
}

/// The result of a run.
pub struct Outcome {
    /// The events of the history.
    pub events: Vec<HistoryEvent>,
    /// Log lines of all nodes.
    pub log: String,
    /// The replays of the nodes' recordings.
    pub replays: Vec<Replayed>,
    /// The first time limit that was missed within a [stall](stalls).
    pub stall: Option<String>,
}

/// Checks that real nodes can get the faults that a scenario is about.
///
/// # Errors
/// If only the simulation has one of the required faults.
pub fn check_faults(scenario: &Scenario) -> Result<(), String> {
    let name = &scenario.name;
    match scenario.required_faults().find(|kind| !SUPPORTED_FAULTS.contains(kind)) {
        Some(kind) => {
            Err(format!("the fault {kind} is only simulated; use `pgraft-chaos run {name}`"))
        }
        None if scenario.clients.turnover => {
            Err(format!("changes of members are only simulated; use `pgraft-chaos run {name}`"))
        }
        None => Ok(()),
    }
}

/// Removes the faults, workloads and marks that only the simulation supports. If this program did
/// not start the cluster (`is_ours` is false), there are no faults, and the workloads are
/// `register` and `bank`.
pub fn adapt_to_real_nodes(mut scenario: Scenario, is_ours: bool) -> Scenario {
    scenario.faults.retain(|kind, _| is_ours && SUPPORTED_FAULTS.contains(kind));
    scenario.sometimes.run.retain(|mark| is_ours && mark == "leader_elected");
    scenario.workloads.retain(|name, _| !matches!(name, Name::Watch | Name::Members | Name::Large));
    if !is_ours || scenario.workloads.is_empty() {
        scenario.workloads = [(Name::Register, 3), (Name::Bank, 1)].into();
        scenario.clients.etcd = false;
    }
    scenario
}

/// Whether a history is from real nodes. Only a simulation records the genesis of `membership`.
pub(crate) fn is_real(run: &Run) -> bool {
    run.genesis.iter().all(|genesis| genesis.machine == KV)
}

/// Turns all network noise into packet loss. TCP hides duplicated and reordered packets from the
/// nodes, and the kernel drops damaged ones.
pub fn as_loss(plan: &mut Plan) {
    for step in &mut plan.steps {
        if let Fault::Noise { lose, duplicate, reorder, corrupt } = &mut step.fault {
            *lose = (*lose + *duplicate + *reorder + *corrupt).min(LOSS_MAX);
            (*duplicate, *reorder, *corrupt) = (0, 0, 0);
        }
    }
}

/// Runs a cluster. Call [`enter`] first.
///
/// # Errors
/// If the test cannot run.
pub fn run(input: &RunInput<'_>, program: &Program) -> Result<Outcome, String> {
    let folder = tempfile::tempdir().map_err(|error| format!("temporary folder: {error}"))?;
    on_one_thread(async {
        let mut run = RealRun::new(input, program, folder.path())?;
        let result = run.run(input).await;
        let log = run.cluster.log();
        let removed = run.cluster.network.remove();
        result.and(removed).map_err(|why| format!("{why}\n{log}"))?;
        let stall = run.journal.stall();
        let files = run.cluster.recordings();
        let replays: Result<_, String> =
            files.iter().map(|file| recordings::replay_file(file)).collect();
        let (events, _) = run.journal.end().map_err(|error| format!("history: {error}"))?;
        Ok(Outcome { events, log, replays: replays?, stall })
    })
}

fn on_one_thread<T>(work: impl Future<Output = Result<T, String>>) -> Result<T, String> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.map_err(|error| format!("start the runtime: {error}"))?;
    LocalSet::new().block_on(&runtime, work)
}

fn begin(
    input: &RunInput<'_>,
    nodes: u64,
    temp_path: String,
    clock: Stopwatch,
) -> Result<Journal, String> {
    let module = pgraft_bundle::modules().iter().find(|module| module.name == KV);
    let run = Run {
        format: FORMAT,
        scenario: input.scenario.name.clone(),
        seed: input.seed.number(),
        commit: input.commit.clone(),
        nodes: (1..=nodes).collect(),
        machines: vec![(KV.to_owned(), hex(&module.expect("kv is built in").sha256))],
        // The log on disk does not contain the results of membership's effects, so only `kv` can be
        // replayed.
        genesis: vec![Genesis { machine: KV.to_owned(), number: 2, config: Vec::new() }],
    };
    Journal::begin(run, input.history, temp_path, Box::new(move || clock.elapsed()))
        .map_err(|error| format!("write the history: {error}"))
}

fn shared(
    input: &RunInput<'_>,
    roster: &Rc<Roster>,
    journal: &Journal,
    leader: FindLeader,
    etcd: Option<Etcd>,
    sql: Option<Rc<Sql>>,
) -> Rc<Shared> {
    let workloads = if sql.is_some() { &SQL_WORKLOADS[..] } else { &input.load.workloads };
    Rc::new(Shared {
        workload: RefCell::new(Box::new(Mixed::new(workloads))),
        roster: Rc::clone(roster),
        journal: journal.clone(),
        leader,
        numbers: RefCell::new(0),
        operations: RefCell::new(0),
        deadline: Duration::from_millis(input.load.timeout_ms),
        think_ms_max: input.load.pause_ms_max,
        etcd,
        sql,
    })
}

fn start_clients(input: &RunInput<'_>, shared: &Rc<Shared>) -> Vec<JoinHandle<()>> {
    let client = |number: u64| Client {
        shared: Rc::clone(shared),
        rng: input.seed.stream(&format!("client {number}")),
        operations: input.plan.operations,
    };
    let clients = (0..input.plan.clients).map(|number| spawn_local(client(number).run()));
    let watchers = shared.etcd.as_ref().map_or(Vec::new(), |etcd| {
        etcd.watchers.clients(|number| input.seed.stream(&format!("watcher {number}")))
    });
    let watchers = watchers.into_iter().map(|client| spawn_local(client.run()));
    let others = shared.sql.iter().flat_map(|sql| sql.start_clients(input.seed));
    clients.chain(watchers).chain(others).collect()
}

fn phase(journal: &Journal, name: &str) {
    journal.note(EventKind::Phase(Phase { name: name.to_owned() }));
}

struct RealRun {
    cluster: Cluster,
    nemesis: Nemesis,
    monitor: Rc<RoleMonitor>,
    changes: Rc<Changes>,
    shared: Rc<Shared>,
    journal: Journal,
    clock: Stopwatch,
}

impl RealRun {
    fn new(input: &RunInput<'_>, program: &Program, folder: &Path) -> Result<RealRun, String> {
        let (clock, nodes) = (Stopwatch::start(), input.scenario.nodes);
        let journal = begin(input, nodes, format!("{}/", folder.display()), clock)?;
        let site = Rc::new(Site::new(program, folder)?);
        let sockets = Rc::clone(&site);
        let roster = Rc::new(Roster::of_sockets(move |place| sockets.socket(place)));
        let monitor = Rc::new(RoleMonitor::new(&journal, &roster));
        let known = Rc::clone(&monitor);
        let leader: FindLeader = Rc::new(move || known.leader());
        let cluster = Cluster::form(nodes, &site, (&journal, &roster), clock)?;
        (1..=nodes).for_each(|place| monitor.follow(place));
        let changes = Rc::new(Changes::default());
        let admin = Admin {
            changes: Rc::clone(&changes),
            roster: Rc::clone(&roster),
            leader: Rc::clone(&leader),
            journal: journal.clone(),
        };
        spawn_local(admin.run());
        let nemesis = Nemesis::new(input.plan, Rc::clone(&changes));
        let etcd = input.scenario.clients.etcd;
        let etcd =
            etcd.then(|| Etcd::new(Network::Real(program::client_address), &roster, &journal));
        let deadline = Duration::from_millis(input.load.timeout_ms);
        let folder = site.sql_folder().filter(|_| etcd.is_none());
        let leases = input.scenario.node.lease_reads;
        let sql = folder.map(|folder| Sql::new(folder, &roster, &journal, deadline, leases));
        let shared = shared(input, &roster, &journal, leader, etcd, sql);
        Ok(RealRun { cluster, nemesis, monitor, changes, shared, journal, clock })
    }

    /// Runs all phases.
    async fn run(&mut self, input: &RunInput<'_>) -> Result<(), String> {
        if !self.until(STARTUP_TIMEOUT, |run| run.monitor.leader().is_some()).await? {
            return Err(format!(
                "no leader within {STARTUP_TIMEOUT:?}{}",
                stalls::note(STARTUP_TIMEOUT)
            ));
        }
        let clients = start_clients(input, &self.shared);
        phase(&self.journal, "safety");
        let (start, lasts) = (self.clock.elapsed(), Duration::from_millis(input.plan.safety_ms));
        while self.clock.elapsed() < start + lasts && !self.journal.is_violated() {
            let at = self.clock.elapsed() - start;
            stalls::blocking_clients(|| self.nemesis.act(&mut self.cluster, &self.monitor, at))?;
            self.step().await?;
        }
        stalls::blocking_clients(|| self.nemesis.heal(&mut self.cluster))?;
        phase(&self.journal, "liveness");
        self.shared.roster.end_faults();
        self.recover(input).await?;
        self.shared.roster.end();
        for client in clients {
            client.await.map_err(|error| format!("a client: {error}"))?;
        }
        let last = self.agree().await;
        self.cluster.stop();
        if let Some(last) = last {
            for entry in committed_log(&self.cluster.log_folders(), last)? {
                self.journal.note(EventKind::Committed(entry));
            }
        }
        phase(&self.journal, "end");
        Ok(())
    }

    /// Waits until every node has carried out a write and answered a linearizable read, and all
    /// membership changes are done.
    async fn recover(&mut self, input: &RunInput<'_>) -> Result<(), String> {
        let bound = Duration::from_millis(input.scenario.phases.liveness_ms);
        let recovered = |run: &RealRun| {
            let roster = &run.shared.roster;
            run.changes.is_idle()
                && roster.up() == run.cluster.present()
                && roster.not_served_yet().is_empty()
                && run.shared.watchers_behind().is_empty()
        };
        if !self.until(bound, recovered).await? && !self.journal.is_violated() {
            let (up, missing) = (self.shared.roster.up(), self.shared.roster.not_served_yet());
            let unfinished = self.changes.unfinished();
            let behind = self.shared.watchers_behind();
            let says = format!(
                "not recovered {bound:?} after the faults ended: running nodes {up:?}; nodes \
                 without a write (true) or a linearizable read (false) {missing:?}; unfinished \
                 membership changes {unfinished:?}; watching or SQL clients that are behind \
                 {behind:?}"
            );
            self.journal.missed_limit("liveness", says, &stalls::note(bound));
        }
        Ok(())
    }

    /// Waits until all nodes have applied the same index. Writes digests of their answers into the
    /// history, and returns the index.
    async fn agree(&self) -> Option<u64> {
        let (places, stopwatch) = (self.cluster.present(), Stopwatch::start());
        while stopwatch.elapsed() < CONVERGENCE_TIMEOUT {
            let mut answers: Vec<Digest> = Vec::new();
            for node in places.iter().copied() {
                let (machine, payload) = (KV.to_owned(), workload::all_keys_query());
                let op = Op::Query { machine, payload, stale: true };
                let answer = send_request(&self.shared.roster, node, op).await;
                if let Some(Answer::Outcome { index, outcome: Ok(reply) }) = answer {
                    let digest = hex(&Sha256::digest(&reply)[..16]);
                    answers.push(Digest { node, index, machine: KV.to_owned(), digest });
                }
            }
            let is_one = answers.windows(2).all(|pair| pair[0].index == pair[1].index);
            if is_one && answers.len() == places.len() {
                let index = answers.first()?.index;
                answers.into_iter().for_each(|digest| self.journal.note(EventKind::Digest(digest)));
                return Some(index);
            }
            sleep(PAUSE).await;
        }
        let says = format!("not within {CONVERGENCE_TIMEOUT:?}");
        self.journal.missed_limit("replicas converge", says, &stalls::note(CONVERGENCE_TIMEOUT));
        None
    }

    async fn step(&mut self) -> Result<(), String> {
        self.cluster.update_nodes()?;
        sleep(TICK).await;
        Ok(())
    }

    async fn until(
        &mut self,
        bound: Duration,
        holds: impl Fn(&RealRun) -> bool,
    ) -> Result<bool, String> {
        let end = self.clock.elapsed() + bound;
        while self.clock.elapsed() < end && !self.journal.is_violated() {
            if holds(self) {
                return Ok(true);
            }
            self.step().await?;
        }
        Ok(holds(self))
    }
}

/// Reads the committed log, up to the entry `last`, from the files of the stopped nodes. Every node
/// must have applied these entries. The files do not contain the answers of the state machines, so
/// the judge replays the log.
///
/// # Errors
/// If a log cannot be read, two logs differ, or the first entries were truncated on all nodes.
fn committed_log(folders: &[PathBuf], last: u64) -> Result<Vec<Committed>, String> {
    let mut entries: BTreeMap<Index, Entry> = BTreeMap::new();
    for folder in folders {
        let shown = folder.display();
        let opened = LogStore::open(&Disk::new(folder)).map_err(|why| format!("{shown}: {why}"));
        let (mut log, found) = opened?;
        let (low, high) = (found.truncated.0.next(), Index(last + 1));
        let read = log.read(Fetch { low, high, bytes_max: u64::MAX });
        for entry in read.map_err(|why| format!("{shown}: {why}"))? {
            let known = entries.entry(entry.index).or_insert_with(|| entry.clone());
            if *known != entry {
                return Err(format!("{shown}: committed entry {} differs", entry.index));
            }
        }
    }
    if entries.len() as u64 != last {
        return Err(format!(
            "only {} of {last} log entries remain, the others were truncated; use a smaller \
             --seconds",
            entries.len()
        ));
    }
    let mut time_ms = 0;
    Ok(entries.into_values().map(|entry| committed_entry(&entry, &mut time_ms)).collect())
}

fn committed_entry(entry: &Entry, time_ms: &mut u64) -> Committed {
    let is_normal = entry.kind == EntryKind::Normal;
    let body = is_normal.then(|| Body::decode(entry.data.clone()).ok()).flatten();
    *time_ms = body.as_ref().map_or(*time_ms, |body| body.time_ms.max(*time_ms));
    Committed {
        index: entry.index.0,
        term: entry.term.0,
        time_ms: *time_ms,
        body: body.map_or(Vec::new(), |_| entry.data.to_vec()),
        outcomes: Vec::new(),
        events: Vec::new(),
    }
}
