//! Starts, kills, stops, pauses and restarts real nodes as processes. All of them end when this
//! program ends. `nemesis` decides when.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::rc::Rc;
use std::thread;
use std::time::Duration;

use pgraft_judge::history::{EventKind, Role};

use super::network::{self, Network, run};
use crate::clients::roster::Roster;
use crate::journal::{Causes, Journal};
use crate::progress::Stopwatch;

/// Time after which a node that ended by itself starts again.
const RESTART_DELAY: Duration = Duration::from_millis(500);
/// Maximum time in which a node must stop after a request.
const STOP_TIMEOUT: Duration = Duration::from_secs(15);

/// The program that runs a node.
#[derive(Clone, Debug)]
pub enum Program {
    /// `pgraft node`, with the path of the program.
    Pgraft(PathBuf),
    /// A PostgreSQL server with the extension.
    Postgres {
        /// The folder with PostgreSQL's programs.
        bin: PathBuf,
        /// The user that runs the servers.
        user: String,
        /// The numeric id of the user's group.
        group: String,
    },
}

impl Program {
    /// The program `pgraft` in the same folder as this program.
    ///
    /// # Errors
    /// If it has not been built.
    pub fn pgraft() -> Result<Program, String> {
        let own = std::env::current_exe().map_err(|error| format!("this program: {error}"))?;
        let program = own.with_file_name("pgraft");
        match program.exists() {
            true => Ok(Program::Pgraft(program)),
            false => Err(format!(
                "{} is missing; run cargo build --package pgraft-node, with --release if this \
                 program was built with it",
                program.display()
            )),
        }
    }

    /// PostgreSQL 17 from scripts/setup, with the extension from scripts/install.
    ///
    /// # Errors
    /// If PostgreSQL or the user does not exist.
    pub fn postgres() -> Result<Program, String> {
        let file = Path::new(env!("CARGO_MANIFEST_DIR")).join("../target/pgrx/config.toml");
        let text = fs::read_to_string(&file)
            .map_err(|error| format!("{}: {error}; run scripts/setup", file.display()))?;
        let line = text.lines().find_map(|line| line.strip_prefix("pg17 = "));
        let pg_config = line.ok_or("PostgreSQL 17 is missing; run scripts/setup")?;
        let pg_config = PathBuf::from(pg_config.trim_matches('"'));
        let bin = pg_config.parent().ok_or("pg_config lies in no folder")?.to_owned();
        let id = |what: &str, user: &str| run(Command::new("id").args([what, user]));
        let user = if id("--user", "postgres").is_ok() { "postgres" } else { "nobody" };
        Ok(Program::Postgres { bin, user: user.to_owned(), group: id("--group", user)? })
    }

    fn prepare(&self, home: &Path) -> Result<(), String> {
        let Program::Postgres { bin, user, group } = self else { return Ok(()) };
        fs::create_dir(home).map_err(|error| format!("{}: {error}", home.display()))?;
        run(Command::new("chown").arg(user).arg(home))?;
        let mut initdb = Command::new("setpriv");
        initdb.args([format!("--reuid={user}"), format!("--regid={group}")]).arg("--clear-groups");
        initdb.arg(bin.join("initdb")).args(["--auth=trust", "--username=postgres", "--no-sync"]);
        initdb.args(["--encoding=UTF8", "--locale=C", "--pgdata"]).arg(home).current_dir("/");
        run(&mut initdb).map(|_| ())
    }

    /// The command that starts the node at a place. The node ends when this program ends.
    fn command(&self, place: u64, home: &Path, members: &str, joins: bool) -> Command {
        let (name, address) = (format!("n{place}"), network::address(place));
        let client_address = network::client_address(place);
        let state = if joins { "existing" } else { "new" };
        let mut command = network::within(place, "setpriv");
        match self {
            Program::Pgraft(program) => {
                command.args(["--pdeathsig", "KILL"]).arg(program);
                command.args(["node", "--name", &name, "--listen-address", &address]);
                command.args(["--initial-cluster", members, "--initial-cluster-state", state]);
                command.args(["--client-address", &client_address]);
                command.arg("--data-dir").arg(home);
                command.arg("--record").arg(home.with_extension("record"));
            }
            Program::Postgres { bin, user, group } => {
                command.args([format!("--reuid={user}"), format!("--regid={group}")]);
                command.args(["--clear-groups", "--pdeathsig", "QUIT"]);
                command.arg(bin.join("postgres")).arg("-D").arg(home).current_dir("/");
                let sockets = home.display().to_string();
                for (setting, value) in [
                    ("listen_addresses", ""),
                    ("unix_socket_directories", &sockets),
                    ("shared_buffers", "16MB"),
                    ("max_connections", "30"),
                    // PostgreSQL's own files are not tested. The files of the node are still
                    // synced.
                    ("fsync", "off"),
                    ("shared_preload_libraries", "pgraft"),
                    ("pgraft.name", &name),
                    ("pgraft.listen_address", &address),
                    ("pgraft.client_address", &client_address),
                    ("pgraft.initial_cluster", members),
                    ("pgraft.initial_cluster_state", state),
                ] {
                    command.arg("-c").arg(format!("{setting}={value}"));
                }
            }
        }
        command
    }
}

struct Place {
    child: Option<Child>,
    members: String,
    joins: bool,
    /// The time at which the node starts again.
    starts: Option<Duration>,
    /// Set when the node was asked to stop: the time between its end and its next start.
    down_for: Option<Duration>,
    /// Whether the node leaves the cluster. It then ends by itself and does not start again.
    is_leaving: bool,
}

/// All nodes. They are killed when this value is dropped.
pub(super) struct Cluster {
    pub(super) network: Network,
    pub(super) journal: Journal,
    pub(super) roster: Rc<Roster>,
    places: BTreeMap<u64, Place>,
    program: Program,
    folder: PathBuf,
    clock: Stopwatch,
}

impl Cluster {
    pub(super) fn form(
        nodes: u64,
        program: &Program,
        folder: &Path,
        (journal, roster): (&Journal, &Rc<Roster>),
        clock: Stopwatch,
    ) -> Result<Cluster, String> {
        // PostgreSQL servers run as another user, which needs access to the folder.
        fs::set_permissions(folder, fs::Permissions::from_mode(0o755))
            .map_err(|error| format!("{}: {error}", folder.display()))?;
        let mut cluster = Cluster {
            network: Network::new()?,
            journal: journal.clone(),
            roster: Rc::clone(roster),
            places: BTreeMap::new(),
            program: program.clone(),
            folder: folder.to_owned(),
            clock,
        };
        let members: Vec<String> = (1..=nodes).map(member).collect();
        for place in 1..=nodes {
            cluster.start_new(place, members.join(","), false)?;
        }
        Ok(cluster)
    }

    /// Starts a node that waits to be added, and returns its place.
    pub(super) fn add(&mut self) -> Result<u64, String> {
        let place = self.places.keys().last().map_or(1, |last| last + 1);
        let members = self.present().into_iter().chain([place]).map(member);
        let members = members.collect::<Vec<String>>().join(",");
        self.start_new(place, members, true)?;
        Ok(place)
    }

    fn start_new(&mut self, number: u64, members: String, joins: bool) -> Result<(), String> {
        self.network.add(number)?;
        self.program.prepare(&self.home(number))?;
        let place =
            Place { child: None, members, joins, starts: None, down_for: None, is_leaving: false };
        self.places.insert(number, place);
        self.start(number)
    }

    fn home(&self, number: u64) -> PathBuf {
        self.folder.join(format!("n{number}"))
    }

    fn start(&mut self, number: u64) -> Result<(), String> {
        let home = self.home(number);
        let message = |error: std::io::Error| format!("start n{number}: {error}");
        let log = File::options().create(true).append(true).open(home.with_extension("log"));
        let log = log.map_err(message)?;
        let place = self.places.get_mut(&number).expect("the place exists");
        let mut command = self.program.command(number, &home, &place.members, place.joins);
        command.stdin(Stdio::null()).stdout(log.try_clone().map_err(message)?).stderr(log);
        place.child = Some(command.spawn().map_err(message)?);
        place.starts = None;
        self.roster.set_up(number, true);
        Ok(())
    }

    /// The places of all nodes that are members or will become members.
    pub(super) fn present(&self) -> Vec<u64> {
        self.places
            .iter()
            .filter(|(_, place)| !place.is_leaving)
            .map(|(number, _)| *number)
            .collect()
    }

    /// The places of the members that are running.
    pub(super) fn running(&self) -> impl Iterator<Item = u64> {
        let running =
            self.places.iter().filter(|(_, place)| !place.is_leaving && place.child.is_some());
        running.map(|(number, _)| *number)
    }

    /// Kills a node with SIGKILL. It starts again after `down_for`.
    pub(super) fn kill(&mut self, number: u64, down_for: Duration) {
        let back = self.clock.elapsed() + down_for;
        let Some(place) = self.places.get_mut(&number) else { return };
        let Some(mut child) = place.child.take() else { return };
        kill_with_children(&mut child);
        (place.down_for, place.starts) = (None, Some(back));
        self.note_down(number);
    }

    /// Kills all nodes at once. They are paused first, so that no node notices the end of another
    /// one.
    pub(super) fn kill_all(&mut self, down_for: Duration) {
        let places = self.present();
        signal(
            "STOP",
            &places.iter().flat_map(|place| self.process_ids(*place)).collect::<Vec<u32>>(),
        );
        places.into_iter().for_each(|place| self.kill(place, down_for));
    }

    /// Asks a node to stop. It starts again `down_for` after its end.
    pub(super) fn restart(&mut self, number: u64, down_for: Duration) {
        let Some(place) = self.places.get_mut(&number) else { return };
        if let Some(child) = &place.child {
            place.down_for = Some(down_for);
            signal("INT", &[child.id()]);
        }
    }

    /// Pauses a node with SIGSTOP.
    pub(super) fn pause(&self, number: u64) {
        self.roster.note_pause(number);
        signal("STOP", &self.process_ids(number));
    }

    /// Continues a node with SIGCONT.
    pub(super) fn resume(&self, number: u64) {
        signal("CONT", &self.process_ids(number));
    }

    /// Marks a node as leaving the cluster. If it never joined, it would wait forever, so it is
    /// killed.
    pub(super) fn mark_leaving(&mut self, number: u64, has_joined: bool) {
        if !has_joined {
            self.kill(number, Duration::ZERO);
        }
        self.places.get_mut(&number).expect("the place exists").is_leaving = true;
    }

    /// Continues all paused nodes, and starts all stopped nodes now.
    pub(super) fn heal(&mut self) {
        let now = self.clock.elapsed();
        for number in self.present() {
            self.resume(number);
            let place = self.places.get_mut(&number).expect("the place exists");
            place.starts = place.starts.map(|_| now);
            place.down_for = place.down_for.map(|_| Duration::ZERO);
        }
    }

    /// Notes which nodes have ended, and starts the nodes that are due.
    pub(super) fn update_nodes(&mut self) -> Result<(), String> {
        let now = self.clock.elapsed();
        let numbers: Vec<u64> = self.places.keys().copied().collect();
        for number in numbers {
            let place = self.places.get_mut(&number).expect("the place exists");
            let Some(child) = &mut place.child else {
                if !place.is_leaving && place.starts.is_some_and(|at| at <= now) {
                    self.start(number)?;
                }
                continue;
            };
            let ended = child.try_wait().map_err(|error| format!("wait for n{number}: {error}"))?;
            if ended.is_none() {
                continue;
            }
            place.child = None;
            let (down_for, is_leaving) = (place.down_for.take(), place.is_leaving);
            place.starts = Some(now + down_for.unwrap_or(RESTART_DELAY));
            self.note_down(number);
            if down_for.is_none() && !is_leaving {
                let log = self.log_of(number);
                let why = log.lines().last().unwrap_or("it wrote no line");
                // A real disk can be slow at any time.
                let causes = Causes { slow: true, ..Causes::default() };
                self.journal.note_end(number, why, causes);
            }
        }
        Ok(())
    }

    fn note_down(&self, node: u64) {
        self.roster.set_up(node, false);
        self.journal.note(EventKind::Role(Role { node, term: 0, role: "down".to_owned() }));
    }

    /// Stops all nodes as an administrator does.
    pub(super) fn stop(&mut self) -> Result<(), String> {
        let running = self.places.values().filter_map(|place| place.child.as_ref());
        signal("INT", &running.map(Child::id).collect::<Vec<u32>>());
        let stopwatch = Stopwatch::start();
        for (number, place) in &mut self.places {
            let Some(mut child) = place.child.take() else { continue };
            while child.try_wait().map_err(|error| format!("n{number}: {error}"))?.is_none() {
                if stopwatch.elapsed() > STOP_TIMEOUT {
                    kill_with_children(&mut child);
                    let says = format!("n{number} runs after {STOP_TIMEOUT:?}");
                    self.journal.violation("nodes stop when asked", says);
                    break;
                }
                thread::sleep(Duration::from_millis(10));
            }
        }
        Ok(())
    }

    /// The process ids of a node and its children.
    fn process_ids(&self, number: u64) -> Vec<u32> {
        let child = self.places.get(&number).and_then(|place| place.child.as_ref());
        child.map_or(Vec::new(), |child| [vec![child.id()], children(child.id())].concat())
    }

    /// The folders that contain the raft.db of each member.
    pub(super) fn log_folders(&self) -> Vec<PathBuf> {
        let homes = self.present().into_iter().map(|number| self.home(number));
        match self.program {
            Program::Pgraft(_) => homes.collect(),
            Program::Postgres { .. } => homes.map(|home| home.join("pgraft")).collect(),
        }
    }

    /// The recordings of the members.
    pub(super) fn recordings(&self) -> Vec<PathBuf> {
        let files = self.present().into_iter().map(|n| self.home(n).with_extension("record"));
        files.filter(|file| file.exists()).collect()
    }

    fn log_of(&self, number: u64) -> String {
        let bytes = fs::read(self.home(number).with_extension("log")).unwrap_or_default();
        String::from_utf8_lossy(&bytes).into_owned()
    }

    /// Log lines of all nodes.
    pub(super) fn log(&self) -> String {
        let one = |number: &u64| format!("== n{number}\n{}", self.log_of(*number));
        self.places.keys().map(one).collect()
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        self.places
            .values_mut()
            .filter_map(|place| place.child.as_mut())
            .for_each(kill_with_children);
    }
}

fn member(place: u64) -> String {
    format!("n{place}={}", network::address(place))
}

/// Kills a process and its children. The process is paused first, so that it cannot start more
/// children.
fn kill_with_children(child: &mut Child) {
    signal("STOP", &[child.id()]);
    let all = [vec![child.id()], children(child.id())].concat();
    signal("KILL", &all);
    let _reaped = child.wait();
    // A PostgreSQL server does not start while a process of its last run still uses the shared
    // memory.
    for _ in 0..5_000 {
        if !all.iter().any(|pid| runs(*pid)) {
            return;
        }
        thread::sleep(Duration::from_millis(1));
    }
}

/// Sends a signal. It is no error if a process has already ended.
fn signal(name: &str, pids: &[u32]) {
    if !pids.is_empty() {
        let mut kill = Command::new("kill");
        kill.args(["-s", name]).args(pids.iter().map(u32::to_string));
        let _gone_already = kill.stderr(Stdio::null()).status();
    }
}

fn children(parent: u32) -> Vec<u32> {
    let list = fs::read_to_string(format!("/proc/{parent}/task/{parent}/children"));
    list.unwrap_or_default().split_whitespace().filter_map(|pid| pid.parse().ok()).collect()
}

/// Whether a process is running. A zombie is not.
fn runs(pid: u32) -> bool {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    let state = stat.rsplit_once(") ").and_then(|(_, rest)| rest.chars().next());
    !matches!(state, None | Some('Z' | 'X'))
}
