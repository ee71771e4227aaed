//! The nodes of a simulated run: starts them, cleans up after crashes, and restarts them. `nemesis`
//! decides when a process is killed.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use pgraft_core::recording::Recording;
use pgraft_core::settings::Settings;
use pgraft_core::status::StatusSink;
use pgraft_core::{BuiltInModules, Ended, Environment, Node as PgraftNode, StartError};
use pgraft_sim_disk::Image;

use crate::clients::roster::Roster;
use crate::journal::{Causes, Journal, REMOVED};
use crate::seed::Seed;
use crate::sim::environment::{PEER_PORT, Pausable, SimEnvironment};
use crate::sim::links::Links;
use crate::sim::net::node_of;
use crate::sim::process::{CloseConnections, Process, ProcessState};
use crate::sim::raft_checker::RaftChecker;

/// Time after which a failed node restarts, as a supervisor would restart it.
const RESTART_DELAY: Duration = Duration::from_millis(500);
/// Maximum number of failures in a row before a node stays down.
const FAILURES_MAX: u32 = 40;
/// Number of failures in a row after which a node with a damaged disk is replaced.
const DAMAGED_FAILURES_MAX: u32 = 3;
/// If a node ran for this time, its next failure is the first in a row.
const STABLE_UPTIME: Duration = Duration::from_secs(5);
/// Part of the last message of a node that has stored a finding.
const IS_EXCLUDED: &str = "is excluded from now on";

/// When a stopped node starts again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum NextStart {
    /// At this time of the run.
    At(Duration),
    /// When [`Cluster::start`] is called.
    WhenAsked,
    /// Never: a new member with an empty disk replaces it.
    Replaced,
    /// Never: it is no longer a member.
    Never,
}

/// An address of the simulated cluster and the node that runs there. If a new member replaces the
/// node, the place stays and the node id changes.
pub(super) struct Place {
    /// The process and its computer.
    pub(super) process: Arc<Process>,
    settings: Rc<RefCell<Settings>>,
    /// Whether the computer loses power when the process next ends.
    pub(super) power: bool,
    /// Down time after the process next ends.
    pub(super) down_for: Option<Duration>,
    next_start: Option<NextStart>,
    failures: u32,
    up_since: Duration,
    /// The faults and changes that can explain why the node ends by itself.
    pub(super) causes: Causes,
    /// Whether the disk is empty. Then the nemesis has already planned the replacement.
    pub(super) wiped: bool,
    /// The node has ended with a finding, and no administrator has reacted yet.
    pub(super) excluded: bool,
    /// Older copies of the disk.
    pub(super) images: Vec<Image>,
    generation: u32,
    /// Whether the node runs the other build of the program, which has other modules.
    other_build: Rc<Cell<bool>>,
    /// The recording of the node, which contains all restarts.
    recording: Option<Arc<Recording>>,
}

/// All places, and the simulator.
pub(super) struct Cluster {
    /// The simulator: hosts, network and time.
    pub(super) sim: turmoil::Sim<'static>,
    /// By place, from 1.
    pub(super) places: BTreeMap<u64, Place>,
    /// The state of all network links.
    pub(super) links: Arc<Links>,
    /// Checks every step of all nodes.
    pub(super) checker: Arc<RaftChecker>,
    /// The history and the log lines.
    pub(super) journal: Journal,
    /// The nodes that clients can reach.
    pub(super) roster: Rc<Roster>,
    /// Settings and resources that all nodes share.
    pub(super) setup: SharedSetup,
}

/// Settings and resources that all nodes share.
pub(super) struct SharedSetup {
    /// The only source of randomness.
    pub(super) seed: Seed,
    /// The real folder for the nodes' marker files.
    pub(super) folder: PathBuf,
    /// The shared settings.
    pub(super) template: Settings,
    /// Maximum time of a job on a healthy disk, in milliseconds.
    pub(super) disk_ms_max: u64,
    /// Whether at least one query is always reading state.db.
    pub(super) queries_overlap: bool,
    /// The modules of the first build.
    pub(super) modules: Arc<BuiltInModules>,
    /// The modules of the other build.
    pub(super) other_modules: Arc<BuiltInModules>,
    /// Whether some of the nodes that join later run the other build.
    pub(super) mixed: bool,
    /// The folder for the recordings of the nodes, if they are recorded.
    pub(super) record: Option<PathBuf>,
}

impl SharedSetup {
    pub(super) fn has_lease_reads(&self) -> bool {
        self.template.read_consistency == "lease"
    }
}

impl Cluster {
    /// A cluster without nodes.
    pub(super) fn new(
        sim: turmoil::Sim<'static>,
        journal: Journal,
        roster: Rc<Roster>,
        setup: SharedSetup,
    ) -> Cluster {
        let links = Arc::new(Links::new(setup.seed, journal.clone()));
        let machines = setup.modules.names().map(|(name, _)| name.to_owned()).collect();
        let checker = RaftChecker::new(
            journal.clone(),
            machines,
            links.points.clone(),
            setup.modules.time_ms,
        );
        if setup.has_lease_reads() {
            checker.check_leases();
        }
        Cluster { sim, places: BTreeMap::new(), links, checker, journal, roster, setup }
    }

    /// The `host:port` of a place.
    pub(super) fn address(place: u64) -> String {
        format!("n{place}:{PEER_PORT}")
    }

    fn folder_of(&self, place: u64, generation: u32) -> PathBuf {
        self.setup.folder.join(format!("n{place}-{generation}"))
    }

    /// The name of the node at a place. It changes whenever the node gets a new disk.
    pub(super) fn name(&self, place: u64) -> String {
        match self.places.get(&place).map_or(0, |one| one.generation) {
            0 => format!("n{place}"),
            generation => format!("n{place}-{generation}"),
        }
    }

    fn settings(&self, place: u64, generation: u32, joins: bool, known: &[String]) -> Settings {
        let name = match generation {
            0 => format!("n{place}"),
            generation => format!("n{place}-{generation}"),
        };
        let own = format!("{name}={}", Cluster::address(place));
        let mut members = known.to_vec();
        if !members.contains(&own) {
            members.push(own);
        }
        let factor = if self.setup.has_lease_reads() && place % 3 == 2 { 3 } else { 1 };
        Settings {
            name,
            election_timeout_ms: self.setup.template.election_timeout_ms * factor,
            listen_address: format!("0.0.0.0:{PEER_PORT}"),
            initial_cluster: members.join(","),
            initial_cluster_state: if joins { "existing" } else { "new" }.to_owned(),
            data_dir: self.folder_of(place, generation),
            ..self.setup.template.clone()
        }
    }

    /// Starts the first nodes, which form the cluster.
    pub(super) fn form(&mut self, nodes: u64) {
        let members: Vec<String> =
            (1..=nodes).map(|place| format!("n{place}={}", Cluster::address(place))).collect();
        for place in 1..=nodes {
            let settings = self.settings(place, 0, false, &members);
            self.start_host(place, settings);
        }
    }

    /// Starts a node at the next free place and returns the place. The node waits until it is added
    /// to the cluster.
    pub(super) fn add(&mut self) -> u64 {
        let place = self.places.keys().last().map_or(1, |last| last + 1);
        let settings = self.settings(place, 0, true, &self.others(place));
        self.start_host(place, settings);
        place
    }

    /// The other members, as `name=host:port`, that a node at `place` can contact.
    fn others(&self, place: u64) -> Vec<String> {
        let others = self
            .places
            .iter()
            .filter(|(other, node)| **other != place && node.next_start != Some(NextStart::Never));
        others
            .map(|(other, _)| format!("{}={}", self.name(*other), Cluster::address(*other)))
            .collect()
    }

    fn start_host(&mut self, number: u64, settings: Settings) {
        let process = Arc::new(Process::new(number, self.setup.seed));
        process.set_job_ms_max(self.setup.disk_ms_max);
        process.disk.set_queries_overlap(self.setup.queries_overlap);
        let settings = Rc::new(RefCell::new(settings));
        // A node that joins later runs the other build if its place is an even number.
        let joins = settings.borrow().initial_cluster_state == "existing";
        let other_build = self.setup.mixed && joins && number.is_multiple_of(2);
        let other_build = Rc::new(Cell::new(other_build));
        let recording = self.start_recording(number);
        let place = Place {
            process: Arc::clone(&process),
            settings: Rc::clone(&settings),
            power: false,
            down_for: None,
            next_start: None,
            failures: 0,
            up_since: self.now(),
            causes: Causes::default(),
            wiped: false,
            excluded: false,
            images: Vec::new(),
            generation: 0,
            other_build: Rc::clone(&other_build),
            recording: recording.clone(),
        };
        self.places.insert(number, place);
        let (links, checker, journal) =
            (Arc::clone(&self.links), Arc::clone(&self.checker), self.journal.clone());
        let builds = [&self.setup.modules, &self.setup.other_modules].map(Arc::clone);
        self.sim.host(format!("n{number}"), move || {
            let process = Arc::clone(&process);
            let observer = checker.observer(&process, recording.clone());
            let status_sink = Arc::clone(&observer);
            let environment = SimEnvironment {
                process: Arc::clone(&process),
                links: Arc::clone(&links),
                journal: journal.clone(),
                observer,
                modules: Arc::clone(&builds[usize::from(other_build.get())]),
            };
            let settings = settings.borrow().clone();
            run(process, Arc::new(environment), settings, status_sink, journal.clone())
        });
        self.roster.set_up(number, true);
    }

    /// Starts the recording of a node, if the run is recorded. An error is a violation, so that the
    /// run fails.
    fn start_recording(&self, number: u64) -> Option<Arc<Recording>> {
        let file = self.setup.record.as_ref()?.join(format!("n{number}.record"));
        let recording = Recording::on_this_thread(&file);
        let note = |error| self.journal.violation("nodes are recorded", format!("{error}"));
        recording.map_err(note).ok()
    }

    /// Ends all recordings at the end of the run.
    pub(super) fn end_recordings(&self) {
        let recordings = self.places.values().filter_map(|place| place.recording.as_ref());
        recordings.for_each(|recording| recording.end("the run is over"));
    }

    /// Simulated time since the start.
    pub(super) fn now(&self) -> Duration {
        self.sim.elapsed()
    }

    /// Whether a node is running at a place.
    pub(super) fn is_up(&self, place: u64) -> bool {
        let node = self.places.get(&place);
        node.is_some_and(|node| node.process.state() == ProcessState::Up)
    }

    /// The places whose node must be replaced.
    pub(super) fn to_be_replaced(&self) -> Vec<u64> {
        let replaced = Some(NextStart::Replaced);
        let nodes = self.places.iter().filter(|(_, node)| node.next_start == replaced);
        let nodes = nodes.filter(|(_, node)| node.process.state() == ProcessState::Down);
        nodes.map(|(place, _)| *place).collect()
    }

    /// Whether the place belongs to the cluster: its node was not removed.
    pub(super) fn is_member(&self, place: u64) -> bool {
        self.places.get(&place).is_some_and(|node| node.next_start != Some(NextStart::Never))
    }

    /// Judges the errors in the log lines of the last step. If the disk is frozen, the process has
    /// been killed, so its errors have no effect.
    pub(super) fn judge_errors(&self) {
        self.journal.judge_errors(|host| {
            let place = node_of(host).and_then(|number| self.places.get(&number));
            place.map_or(Causes::default(), |place| Causes {
                damaged: place.causes.damaged || place.process.disk.frozen(),
                ..place.causes
            })
        });
    }

    /// Cleans up after processes that ended, and starts the nodes that are due.
    pub(super) fn update_nodes(&mut self) {
        let now = self.now();
        let numbers: Vec<u64> = self.places.keys().copied().collect();
        for number in numbers {
            let place = self.places.get_mut(&number).expect("the place exists");
            if place.process.follow_disk() {
                self.journal.mark("crash_inside_commit");
            }
            if place.process.take_rejoined() {
                place.causes.damaged = false;
                place.images.clear();
            }
            match place.process.state() {
                ProcessState::Up => {}
                ProcessState::Dead => self.clean_up(number, None),
                ProcessState::Ended(how) => self.clean_up(number, Some(how)),
                ProcessState::Down => {
                    if let Some(NextStart::At(at)) = place.next_start
                        && at <= now
                    {
                        self.start(number);
                    }
                }
            }
        }
    }

    /// Stops the host of an ended process, and applies the effects of the crash to its disk.
    fn clean_up(&mut self, number: u64, how: Option<Option<Ended>>) {
        let now = self.now();
        let place = self.places.get_mut(&number).expect("the place exists");
        let process = Arc::clone(&place.process);
        // A frozen disk returns errors, so the node may end by itself before it is marked as dead.
        let failing = place.causes.failing || process.disk.frozen();
        let causes = Causes { failing, ..place.causes };
        process.disk.freeze();
        process.mark_dead();
        self.sim.crash(format!("n{number}"));
        if place.power {
            process.disk.power_loss();
            let loss = process.disk.counters().last_loss;
            if loss.lost + loss.kept + loss.torn > 0 {
                self.journal.mark("crash_with_unsynced_writes");
            }
            if loss.torn > 0 {
                self.journal.mark("torn_write");
            }
        } else {
            process.disk.process_crash();
        }
        match &how {
            None => self.journal.mark(if place.power { "power_lost" } else { "node_killed" }),
            Some(None) => self.journal.mark("node_restarted"),
            Some(Some(_)) => {}
        }
        place.power = false;
        process.host_stopped();
        let down_for = place.down_for.take();
        let next_start = match how {
            Some(Some(Ended::Removed)) => {
                self.journal.note_end(number, REMOVED, causes);
                NextStart::Never
            }
            Some(Some(Ended::Failed(why))) => {
                let steady = now.saturating_sub(place.up_since) >= STABLE_UPTIME;
                place.failures = if steady { 1 } else { place.failures + 1 };
                self.journal.note_end(number, &why, causes);
                place.excluded |= why.contains(IS_EXCLUDED);
                after_failure(place, now)
            }
            Some(None) | None => NextStart::At(now + down_for.unwrap_or(RESTART_DELAY)),
        };
        // A decision that was made before the process ended stays valid.
        let decided = [NextStart::Never, NextStart::WhenAsked, NextStart::Replaced];
        if !place.next_start.is_some_and(|next_start| decided.contains(&next_start)) {
            place.next_start = Some(next_start);
        }
        self.checker.on_process_end(number);
        self.roster.set_up(number, false);
    }

    /// Starts a node that is down.
    pub(super) fn start(&mut self, number: u64) {
        let now = self.now();
        let place = self.places.get_mut(&number).expect("the place exists");
        place.next_start = None;
        place.up_since = now;
        self.sim.bounce(format!("n{number}"));
        self.roster.set_up(number, true);
    }

    /// Switches a node to the other build from its next start on.
    pub(super) fn change_build(&mut self, number: u64) {
        if let Some(place) = self.places.get(&number) {
            place.other_build.set(!place.other_build.get());
            self.journal.mark("other_build_started");
        }
    }

    /// Kills a node now.
    pub(super) fn kill(&mut self, number: u64, power: bool, down_for: Duration) {
        let Some(place) = self.places.get_mut(&number) else { return };
        match place.process.state() {
            ProcessState::Down => return,
            ProcessState::Up => {
                place.power |= power;
                place.down_for = Some(down_for);
                place.process.die();
            }
            // It has ended by itself, but its host is not stopped yet.
            ProcessState::Dead | ProcessState::Ended(_) => {}
        }
        self.update_nodes();
    }

    /// Sets how a node comes back, so that it does not restart by itself.
    pub(super) fn keep_down(&mut self, number: u64, next_start: NextStart) {
        if let Some(place) = self.places.get_mut(&number) {
            place.next_start = Some(next_start);
        }
    }

    /// Stops a node permanently if it still waits to be added. No other node would tell it that it
    /// was removed.
    pub(super) fn give_up_unless_joined(&mut self, number: u64) {
        if !self.checker.views().contains_key(&number) && self.is_up(number) {
            self.keep_down(number, NextStart::Never);
            self.kill(number, false, Duration::ZERO);
        }
    }

    /// Gives a stopped node an empty disk and the settings of a new member. Returns the new name.
    pub(super) fn renew(&mut self, number: u64) -> String {
        let generation = self.places[&number].generation + 1;
        let settings = self.settings(number, generation, true, &self.others(number));
        let place = self.places.get_mut(&number).expect("the place exists");
        place.generation = generation;
        place.process.disk.restore(&Image::default());
        (place.causes.damaged, place.causes.removed, place.wiped) = (false, false, false);
        (place.failures, place.excluded) = (0, false);
        place.images.clear();
        *place.settings.borrow_mut() = settings;
        self.name(number)
    }

    /// Replaces the marker files of a place by copies, as if its folder had been copied. The copies
    /// have other inode numbers.
    ///
    /// # Errors
    /// Errors of the real file system.
    pub(super) fn copy_markers(&self, number: u64) -> std::io::Result<()> {
        let folder = self.folder_of(number, self.places[&number].generation);
        let copy = folder.with_extension("copy");
        std::fs::create_dir(&copy)?;
        for item in std::fs::read_dir(&folder)? {
            let item = item?;
            std::fs::copy(item.path(), copy.join(item.file_name()))?;
        }
        std::fs::remove_dir_all(&folder)?;
        std::fs::rename(&copy, &folder)
    }

    /// Removes the marker files of a place when its disk is wiped. There are no such files if the
    /// node has not started since the previous wipe.
    ///
    /// # Errors
    /// Errors of the real file system.
    pub(super) fn wipe_markers(&self, number: u64) -> std::io::Result<()> {
        let folder = self.folder_of(number, self.places[&number].generation);
        match std::fs::remove_dir_all(folder) {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(()),
            done => done,
        }
    }
}

/// Decides how a node comes back after a failure.
fn after_failure(place: &Place, now: Duration) -> NextStart {
    let failed_too_often = place.causes.damaged && place.failures >= DAMAGED_FAILURES_MAX;
    if failed_too_often && !place.wiped && !place.excluded {
        NextStart::Replaced
    } else if place.failures > FAILURES_MAX {
        NextStart::WhenAsked
    } else {
        NextStart::At(now + RESTART_DELAY * place.failures.min(8))
    }
}

/// Runs the process of a node from start to end. After that the host stays until the cluster cleans
/// it up.
pub(super) async fn run(
    process: Arc<Process>,
    environment: Arc<dyn Environment>,
    settings: Settings,
    status_sink: Arc<dyn StatusSink>,
    journal: Journal,
) -> turmoil::Result {
    let _close_at_the_end = CloseConnections(Arc::clone(&process));
    let stopping = process.boot();
    let node = async move {
        let node = PgraftNode::run_in(environment, settings, status_sink, stopping);
        node.await
    };
    let ended = match Pausable::new(catch_panic(node), Arc::clone(&process)).await {
        Some(Ok(ended)) => ended,
        Some(Err(error @ StartError::DataDir(_))) => Some(Ended::Failed(error.to_string())),
        Some(Err(error)) => {
            journal.violation("a node starts", error.to_string());
            Some(Ended::Failed(error.to_string()))
        }
        None => Some(Ended::Failed("panicked".to_owned())),
    };
    process.ended(ended);
    std::future::pending().await
}

/// Returns the result of a future, or `None` if it panics.
async fn catch_panic<T>(work: impl Future<Output = T>) -> Option<T> {
    let mut work = Box::pin(work);
    std::future::poll_fn(move |context| {
        let poll = std::panic::AssertUnwindSafe(|| work.as_mut().poll(context));
        match std::panic::catch_unwind(poll) {
            Ok(std::task::Poll::Pending) => std::task::Poll::Pending,
            Ok(std::task::Poll::Ready(result)) => std::task::Poll::Ready(Some(result)),
            Err(_told_by_the_hook) => std::task::Poll::Ready(None),
        }
    })
    .await
}
