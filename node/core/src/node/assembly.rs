//! Runs a node on its own thread: opens the files, starts the workers, and runs the driver until
//! the node ends.

use std::future::Future;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use pgraft_host::Applier;
use pgraft_monitor::Measurements;
use pgraft_replica::{Index, NodeId};
use pgraft_store::Disk;
use pgraft_transport::{AnyListener, Net, Transport, reused_id};
use pgraft_watch as watch;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio::time::Instant;

use crate::clients::auto_compaction;
use crate::clients::etcd;
use crate::clients::gateway::{self, Gateway, Leadership};
use crate::clients::{Rules, Service, Socket};
use crate::consensus::DriverEvent;
use crate::consensus::driver::status::{State, Status, StatusSink};
use crate::consensus::driver::{Driver, End, Parts};
use crate::consensus::log_writer::LogWriter;
use crate::environment::Environment;
use crate::environment::worker::WorkerEnded;
use crate::machines::module_loader::{ModuleLoader, load_built_in};
use crate::machines::{BuiltInModules, MEMBERSHIP, NODE};
use crate::node::create_or_join::create_or_join;
use crate::node::data_dir::{self, DataDir};
use crate::node::exclusion::{self, Start};
use crate::node::files::{Files, Unusable, ticks};
use crate::node::finding::{Cause, Finding};
use crate::node::founding::Founding;
use crate::node::joining::{ask_to_join, local};
use crate::node::rejoin::Rejoin;
use crate::node::settings::Settings;
use crate::node::state_check::StateCheck;
use crate::state::ApplierReport;
use crate::state::applier::ApplyWorker;
use crate::state::checkpointer::CheckpointWorker;
use crate::state::readers::Readers;
use crate::state::recovery::fetch_state;
use crate::state::snapshots::Snapshots;

/// Network events that may wait for the driver. When there are more, the node stops reading from
/// its connections.
const NET_EVENTS_MAX: usize = 4096;
/// Pause between two attempts to announce this node or to ask for the member list.
const RETRY_MS: u64 = 500;

/// How long a node that has failed waits for its workers to end.
const WORKERS_TIMEOUT: Duration = Duration::from_secs(1);

/// Rejection code of the membership machine: another data directory has already used this node id.
const INCARNATION_MISMATCH: u32 =
    pgraft_membership::Rejection::IncarnationMismatch { id: 0, known: 0, announced: 0 }.code();

/// Reason why a node ended by itself.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Ended {
    /// A failure of this node, with a message. Starting it again may help.
    Failed(String),
    /// The node is not a member of the cluster any more. Starting it again does not help.
    Removed,
}

/// Runs a node until it is stopped (`None`) or ends by itself.
pub(crate) fn run_node(
    env: &Arc<dyn Environment>,
    settings: &Settings,
    dir: DataDir,
    status_sink: Arc<dyn StatusSink>,
    stopping: watch::Receiver<bool>,
) -> Option<Ended> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = match runtime {
        Ok(runtime) => runtime,
        Err(error) => return Some(Ended::Failed(format!("start the runtime: {error}"))),
    };
    let dir = Arc::new(dir);
    let (env, settings, used) = (Arc::clone(env), settings.clone(), Arc::clone(&dir));
    // Outside of a task, each wake-up of the driver would cost a system call.
    let node =
        async move { run_node_on_runtime(&env, &settings, &used, status_sink, stopping).await };
    let ended = runtime.block_on(runtime.spawn(node));
    let ended = ended.unwrap_or_else(|error| std::panic::resume_unwind(error.into_panic()));
    runtime.shutdown_background();
    drop(dir);
    ended
}

/// Like [`run_node`], but on the caller's runtime.
pub(crate) async fn run_node_on_runtime(
    env: &Arc<dyn Environment>,
    settings: &Settings,
    dir: &DataDir,
    status_sink: Arc<dyn StatusSink>,
    mut stopping: watch::Receiver<bool>,
) -> Option<Ended> {
    let pid = u64::from(std::process::id());
    status_sink.publish(&Status { state: State::Starting, pid, ..Status::default() });
    let end = open_and_run(env, settings, dir, Arc::clone(&status_sink), stopping.clone()).await;
    status_sink.publish(&Status { pid, ..Status::default() });
    match end {
        Ok(End::Stopped) => None,
        Ok(End::Excluded(finding)) => {
            exclusion::remember(&finding, dir.path(), &mut stopping).await;
            if finding.cause == Cause::Removed {
                tracing::error!(
                    "this node was removed from the cluster and does not take part any more"
                );
                return Some(Ended::Removed);
            }
            Some(Ended::Failed(format!(
                "{finding}. The node keeps its files, and is excluded from now on. When it runs \
                 again, `pgraft member rejoin` makes it a new member"
            )))
        }
        Ok(End::Failed(why)) | Err(why) => Some(Ended::Failed(why)),
    }
}

async fn open_and_run(
    env: &Arc<dyn Environment>,
    settings: &Settings,
    dir: &DataDir,
    status_sink: Arc<dyn StatusSink>,
    mut stopping: watch::Receiver<bool>,
) -> Result<End, String> {
    let socket = Socket::bind(env.clients()).await.map_err(|error| error.to_string())?;
    let (service, seen) = watch::channel(Service::Starting);
    let clients = tokio::spawn(socket.serve(seen, Rules::new(settings)));
    let disk = env.disk(dir.path());
    let rejoin = Rejoin::new(env, settings, dir, &disk, &service);
    let (files, listener) = match open(rejoin, &*status_sink, &mut stopping).await? {
        ControlFlow::Continue(opened) => opened,
        ControlFlow::Break(end) => {
            clients.abort();
            let _cancelled = clients.await;
            return Ok(end);
        }
    };
    let check = StateCheck::begin(env, &disk, files.opened.generation, dir).await?;
    let (node, mut workers) = assemble(env, settings, dir, &disk, files, listener, status_sink)?;
    let checked = check.continue_in_background(&node.events);
    let etcd = etcd::start(env, settings, node.identity, node.gateway.clone(), node.measurements)?;
    service.send_replace(Service::Running(node.gateway.clone()));
    let (events, mut asked) = (node.events.clone(), stopping.clone());
    let stop = async move {
        let _stopped_or_gone = asked.wait_for(|stop| *stop).await;
        let _ended = events.send(DriverEvent::Stop);
    };
    let compact = auto_compaction::run(node.gateway.clone(), settings.retention.subscribe());
    let take_name = || node.gateway.clone().take_name(node.me.id.get(), settings.name.clone());
    let renaming =
        (settings.etcd.is_some() || node.me.was_added).then(|| tokio::spawn(take_name()));
    let founding = node.founding.run(Arc::clone(env), node.gateway.clone(), node.events.clone());
    let (env, settings, events) = (Arc::clone(env), settings.clone(), node.events.clone());
    let refresh = refresh_members(env, settings, node.me, events, node.requests);
    let announce = announce(node.gateway.clone(), node.events, node.me);
    let catch_up = node.gateway.clone().catch_up();
    let tasks = [
        tokio::spawn(stop),
        tokio::spawn(announce),
        tokio::spawn(refresh),
        tokio::spawn(compact),
        tokio::spawn(catch_up),
        tokio::spawn(founding),
    ];
    let readers = node.gateway.readers().clone();
    // Do not spawn the driver: the simulation pauses a node by not polling this future.
    let end = node.driver.run().await;
    // Open client connections continue, and get this reason as the answer to their requests.
    service.send_replace(Service::Ended(reason_for_clients(&end)));
    if end == End::Excluded(Finding::removed()) {
        leave(&node.gateway, dir, &mut stopping).await;
    }
    drop(etcd);
    tasks.iter().chain(&renaming).for_each(JoinHandle::abort);
    clients.abort();
    let _cancelled = clients.await;
    drop(node.gateway);
    workers.extend(readers.take_workers());
    wait_for(workers, &end).await;
    if end == End::Stopped && checked.load(Ordering::Relaxed) {
        dir.closed();
    }
    Ok(end)
}

/// Delays the end of a removed node, if one of its own clients has asked for the removal.
async fn leave(gateway: &Gateway, dir: &DataDir, stopping: &mut watch::Receiver<bool>) {
    exclusion::remember(&Finding::removed(), dir.path(), stopping).await;
    tokio::select! {
        biased;
        () = gateway.own_removal_answered() => {}
        _ = stopping.wait_for(|stop| *stop) => {}
    }
}

/// Takes all steps of the start until the files are open, unless the node ends before.
async fn open(
    mut rejoin: Rejoin<'_>,
    status_sink: &dyn StatusSink,
    stopping: &mut watch::Receiver<bool>,
) -> Result<ControlFlow<End, (Files, AnyListener)>, String> {
    let (env, settings, dir, disk) = (rejoin.env, rejoin.settings, rejoin.dir, rejoin.disk);
    let stopped = Ok(ControlFlow::Break(End::Stopped));
    let rejoined = match exclusion::before_start(&mut rejoin, status_sink, stopping).await? {
        Start::Continue(welcome) => welcome,
        Start::End(end) => return Ok(ControlFlow::Break(end)),
    };
    let pid = u64::from(std::process::id());
    status_sink.publish(&Status { state: State::Starting, pid, ..Status::default() });
    let (listener, address) = listen(&**env, settings).await?;
    let Some(modules) = built_in_modules(&**env, dir, stopping).await? else { return stopped };
    let mut port = Some(listener);
    let joined = tokio::select! {
        biased;
        joined = create_or_join(&mut rejoin, &modules, status_sink, &mut port) => joined?,
        _ = stopping.wait_for(|stop| *stop) => return stopped,
    };
    drop(rejoin);
    let listener = if let Some(open) = port { open } else { listen(&**env, settings).await?.0 };
    let opened = Files::open(env, settings, disk, &modules, joined.or(rejoined)).await;
    let finding = match opened.map(unless_too_old) {
        Ok(Some(files)) => return Ok(ControlFlow::Continue((files, listener))),
        lack @ (Ok(None) | Err(Unusable::StateLost(_))) => {
            if let Err(Unusable::StateLost(why)) = lack {
                tracing::error!(why, "state.db is damaged or incomplete; fetching it from a peer");
            }
            let is_member = tokio::select! {
                biased;
                fetched = fetch_state(env, settings, disk, listener) => fetched?,
                _ = stopping.wait_for(|stop| *stop) => return stopped,
            };
            if is_member {
                let opened = files_with_state(env, settings, disk, &modules, &address).await;
                return opened.map(ControlFlow::Continue);
            }
            Finding::removed()
        }
        Err(Unusable::LogLost(finding)) => finding,
        Err(Unusable::Other(why)) => return Err(why),
    };
    Ok(ControlFlow::Break(End::Excluded(finding)))
}

/// A node with a reused id begins with the state of a peer. From an older state, it would replay
/// the removal of the earlier member, and end.
fn unless_too_old(files: Files) -> Option<Files> {
    let me = ThisNode::of(&files);
    (!reused_id::is_marked(me.incarnation) || (me.announced && !me.applied_nothing))
        .then_some(files)
}

fn reason_for_clients(end: &End) -> String {
    match end {
        End::Failed(why) => why.clone(),
        End::Stopped => "it was stopped".to_owned(),
        End::Excluded(finding) => finding.to_string(),
    }
}

/// Loads the built-in modules. Returns `None` if the node was asked to stop while they were
/// compiled.
async fn built_in_modules(
    env: &dyn Environment,
    dir: &DataDir,
    stopping: &mut watch::Receiver<bool>,
) -> Result<Option<Arc<BuiltInModules>>, String> {
    if let Some(modules) = env.modules() {
        return Ok(Some(modules));
    }
    tokio::select! {
        biased;
        loaded = load_built_in(env, dir.path()) => Ok(Some(Arc::new(loaded?))),
        _ = stopping.wait_for(|stop| *stop) => Ok(None),
    }
}

/// Starts to listen for peers. Returns the listener and its address.
async fn listen(
    env: &dyn Environment,
    settings: &Settings,
) -> Result<(AnyListener, String), String> {
    let listen = settings.listen().map_err(|error| error.to_string())?;
    let own = settings.members().ok().into_iter().flatten().find(|one| one.name == settings.name);
    if let Some(own) = own.filter(|own| own.address.port() != listen.port()) {
        let (listen, address) = (listen.to_string(), own.address.to_string());
        tracing::warn!(
            listen,
            address,
            "this node's port in initial_cluster differs from the port in listen_address"
        );
    }
    let address = listen.to_string();
    let listener = env.peers().bind(&address).await;
    Ok((listener.map_err(|error| format!("listen at {address}: {error}"))?, address))
}

/// Waits until the workers have closed their files. After a failure, a worker may be blocked by a
/// disk that does not answer. In that case the node ends without waiting for it, and logs this.
async fn wait_for(workers: Vec<WorkerEnded>, end: &End) {
    let all = async {
        for worker in workers {
            let _reported_already = worker.await;
        }
    };
    if !matches!(end, End::Failed(_)) {
        all.await;
    } else if tokio::time::timeout(WORKERS_TIMEOUT, all).await.is_err() {
        tracing::error!("the node ends while one of its threads still waits for the disk");
    }
}

/// Asks other members for the current member list. This is done at the start if this node is
/// joining, and later when the driver requests it (`Driver::request_member_list`).
async fn refresh_members(
    env: Arc<dyn Environment>,
    settings: Settings,
    me: ThisNode,
    events: mpsc::UnboundedSender<DriverEvent>,
    mut requests: watch::Receiver<Vec<String>>,
) {
    let mut at_once = (settings.joins() || me.was_added) && me.applied_nothing;
    while at_once || requests.changed().await.is_ok() {
        at_once = false;
        let known = requests.borrow_and_update().clone();
        match ask_to_join(&*env, &settings, &known, me.incarnation).await {
            Ok(welcome) if reused_id::is_marked(me.incarnation) && welcome.is_removal_of(me.id) => {
                let _ended = events.send(DriverEvent::Excluded(Finding::removed()));
            }
            Ok(welcome) => {
                let _ended = events.send(DriverEvent::Welcomed(welcome.members()));
            }
            Err(why) => {
                tracing::warn!(why, "could not get the member list from the cluster; trying again");
            }
        }
        tokio::time::sleep(Duration::from_millis(RETRY_MS)).await;
    }
}

/// Opens the files after the state was fetched from a peer, and listens for peers again.
async fn files_with_state(
    env: &Arc<dyn Environment>,
    settings: &Settings,
    disk: &Disk,
    modules: &BuiltInModules,
    listen: &str,
) -> Result<(Files, AnyListener), String> {
    data_dir::clear_state_damaged(&disk.dir).map_err(|error| error.to_string())?;
    let opened = Files::open(env, settings, disk, modules, None).await;
    let files = opened.map_err(|unusable| unusable.to_string())?;
    let files =
        unless_too_old(files).ok_or("the fetched state is too old; start the node again")?;
    let listener = env.peers().bind(listen).await;
    Ok((files, listener.map_err(|error| format!("listen at {listen}: {error}"))?))
}

/// The assembled parts of a node.
struct RunningNode {
    driver: Driver,
    gateway: Gateway,
    identity: etcd::Identity,
    measurements: Measurements,
    events: mpsc::UnboundedSender<DriverEvent>,
    /// The driver's requests for the member list.
    requests: watch::Receiver<Vec<String>>,
    me: ThisNode,
    founding: Founding,
}

#[derive(Clone, Copy)]
struct ThisNode {
    id: NodeId,
    incarnation: u128,
    announced: bool,
    /// It is not one of the first members.
    was_added: bool,
    applied_nothing: bool,
}

impl ThisNode {
    fn of(Files { opened, applier, members, was_added, .. }: &Files) -> ThisNode {
        let (id, incarnation) = (opened.identity.node, opened.identity.incarnation);
        let announced = members.iter().any(|it| it.id == id.get() && it.incarnation == incarnation);
        let applied_nothing = applier.meta().applied == Index::ZERO;
        ThisNode { id, incarnation, announced, was_added: *was_added, applied_nothing }
    }
}

/// Starts the workers on the opened files and creates the driver.
fn assemble(
    env: &Arc<dyn Environment>,
    settings: &Settings,
    dir: &DataDir,
    disk: &Disk,
    files: Files,
    listener: AnyListener,
    status_sink: Arc<dyn StatusSink>,
) -> Result<(RunningNode, Vec<WorkerEnded>), String> {
    let me = ThisNode::of(&files);
    let Files { loader, log, opened, applier, replica, members, .. } = files;
    let (events, inbox) = mpsc::unbounded_channel();
    let (net, net_events) = mpsc::channel(NET_EVENTS_MAX);
    let identity = local(&**env, settings, &opened.identity)?;
    let transport = Transport::start(env.peers(), listener, identity, net);
    let founding = Founding::new(settings, dir.path(), &opened, &transport);
    let generation = opened.generation;
    let (first_report, applied_index) = (ApplierReport::of(&applier), applier.meta().applied);
    let io = |error: std::io::Error| format!("start a worker: {error}");
    let (applied, applied_seen) = watch::channel(applied_index);
    let (log, worker) = LogWriter::start(env, log, dir.lock(), disk, events.clone()).map_err(io)?;
    let mut workers = vec![worker];
    let started = start_state_workers(env, settings, disk, generation, &loader, applier, &events);
    let (applier, checkpointer, more) = started.map_err(io)?;
    workers.extend(more);
    let seen = (applied_seen.clone(), applier.committed.clone());
    let readers = Readers::new(env, loader.machines(), disk, generation, &events, seen);

    let (member_list_requests, requests) = watch::channel(Vec::new());
    let stored = replica.view();
    // Begin with the stored term, because clients of etcd stop using a node that reports a lower
    // term than before.
    let (leadership, leadership_seen) =
        watch::channel(Leadership::of(stored.role, stored.term.0, stored.leader));
    let parts = gateway::Parts {
        inbox: events.clone(),
        transport: transport.clone(),
        readers: readers.clone(),
        loader,
        leadership: leadership_seen,
        applied: applied_seen,
        space: Arc::clone(&applier.space),
        env: Arc::clone(env),
    };
    let gateway = Gateway::new(settings, parts);
    let measurements = measured_by(&gateway, &log, &applier, &checkpointer);
    let driver = Driver::new(Parts {
        env: Arc::clone(env),
        replica,
        transport,
        net: net_events,
        inbox,
        events: events.clone(),
        log,
        applier,
        checkpointer,
        readers,
        snapshots: Snapshots::new(Arc::clone(env), disk.clone(), generation, events.clone()),
        gateway: gateway.clone(),
        leadership,
        applied,
        status_sink,
        members,
        member_list_requests,
        report: first_report,
        genesis: Bytes::from(opened.genesis),
        incarnation: me.incarnation,
        first_members: settings.first_members(),
        founding: founding.report(),
        election_timeout: Duration::from_millis(settings.election_timeout_ms),
        heartbeat_ticks: ticks(settings.heartbeat_interval_ms),
    });
    let identity = etcd::Identity { cluster: opened.identity.cluster, node: me.id };
    let node =
        RunningNode { driver, gateway, identity, measurements, events, requests, me, founding };
    Ok((node, workers))
}

/// Starts the workers that write state.db: one applies entries, the other runs checkpoints.
fn start_state_workers(
    env: &Arc<dyn Environment>,
    settings: &Settings,
    disk: &Disk,
    generation: u64,
    loader: &Arc<ModuleLoader>,
    applier: Applier,
    events: &mpsc::UnboundedSender<DriverEvent>,
) -> std::io::Result<(ApplyWorker, CheckpointWorker, [WorkerEnded; 2])> {
    let is_wal_large = Arc::new(AtomicBool::new(false));
    let (machines, is_large) = (Arc::clone(loader), Arc::clone(&is_wal_large));
    let (applier, applier_ended) =
        ApplyWorker::start(env, machines, disk.clone(), applier, is_large, events.clone())?;
    let (checkpointer, checkpointer_ended) = CheckpointWorker::start(
        env,
        disk.clone(),
        generation,
        settings.checkpoint_ms,
        is_wal_large,
        events.clone(),
    )?;
    Ok((applier, checkpointer, [applier_ended, checkpointer_ended]))
}

/// Collects the measurements of the node's parts for monitoring.
fn measured_by(
    gateway: &Gateway,
    log: &LogWriter,
    applier: &ApplyWorker,
    checkpointer: &CheckpointWorker,
) -> Measurements {
    Measurements {
        requests: gateway.requests(),
        calls: Arc::default(),
        log_write: log.write_times(),
        apply: Arc::clone(&applier.times),
        checkpoint: Arc::clone(&checkpointer.times),
    }
}

/// Tells the membership machine once which data directory belongs to this node id. From then on,
/// another data directory with the same id is refused.
fn announce(
    gateway: Gateway,
    events: mpsc::UnboundedSender<DriverEvent>,
    me: ThisNode,
) -> impl Future<Output = ()> + Send {
    let command =
        pgraft_membership::Command::Announce { id: me.id.get(), incarnation: me.incarnation };
    let payload = Bytes::from(command.encode());
    async move {
        if me.announced {
            return;
        }
        loop {
            let deadline = Instant::now() + Duration::from_secs(5);
            let answer = gateway.command(MEMBERSHIP, NODE, payload.clone(), deadline).await;
            match answer {
                Ok((_, Ok(_))) => {
                    tracing::info!("announced this node's data directory to the cluster");
                    return;
                }
                Ok((_, Err(rejection))) if rejection.code == INCARNATION_MISMATCH => {
                    let _ended = events.send(DriverEvent::Excluded(Finding::id_taken(me.id)));
                    return;
                }
                _ => tokio::time::sleep(Duration::from_millis(RETRY_MS)).await,
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failed_node_ends_though_a_worker_waits_for_the_disk() {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
        let (_never_sent, stuck) = tokio::sync::oneshot::channel();
        let failed = End::Failed("the disk has not answered for 10000 ms".to_owned());
        runtime.block_on(wait_for(vec![stuck], &failed));
    }
}
