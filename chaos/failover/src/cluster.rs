//! [`Cluster`] is the harness through which a scenario controls its servers. This file creates
//! their folders, starts and ends their processes, and runs SQL and `pgraft` commands on them. The
//! submodules add faults, waits and measurements.
//!
//! Member N has the name `nN` and runs in the network namespace N. A server runs PostgreSQL under
//! `pgraft run`.
//!
//! A *witness* is a Raft member without PostgreSQL. The *founder* is the first primary of a new
//! cluster. A *fault point* is a named I/O step of `pgraft run` at which a development build can
//! inject a fault.

mod clock;
mod faults;
mod points;
mod power;
mod programs;
mod roles;
mod transactions;
mod usage;
mod waits;

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::time::{Duration, Instant};

use pgraft_judge::history::{EventKind, Phase};
use pgraft_servers::disks::Disk;
use pgraft_servers::{Identity, Process, network, run, stalls};
use pgraft_transactions::check::Cycle;
use rand::SeedableRng as _;
use rand::rngs::ChaCha8Rng;

use crate::check::Verdicts;
use crate::clients::{self, Clients};
use crate::journal::Journal;
use crate::login::Login;
use crate::testbed::{Testbed, at, without_pg_variables};
use crate::timelines::file_names;
pub(crate) use faults::{GATE, RAFT, links_between};
pub(crate) use points::is_read;
use power::Power;
pub(crate) use programs::{PG_BASEBACKUP, PG_REWIND, POSTGRES};
use roles::RoleMonitor;
pub(crate) use waits::format_seconds;

/// The port of the health checks.
pub(crate) const HTTP_PORT: u16 = 8008;
/// With this `--failover-after` in seconds, a busy computer causes no takeover.
pub(crate) const CALM_FAILOVER_AFTER: u64 = 4;
/// A command that fails sooner has not missed a time limit.
const COMMAND_LIMIT_MIN: Duration = Duration::from_secs(1);
/// Only the command line of a running server's postmaster contains this.
pub(crate) const POSTMASTER: &str = "synchronous_standby_names=";
/// Settings of all servers. All that concern failover have their defaults.
const SETTINGS: [&str; 5] = [
    "listen_addresses=*",
    "shared_buffers=16MB",
    "max_prepared_transactions=20",
    // It could cancel the checker's queries on the standbys.
    "autovacuum=off",
    "log_line_prefix=%m [%p] ",
];

/// The first members of a cluster.
#[derive(Clone, Copy)]
pub(crate) struct Shape {
    pub(crate) servers: u64,
    pub(crate) witnesses: u64,
    /// Whether a kill is a real power cut, and there are more kinds of clients.
    pub(crate) is_harsh: bool,
}

/// A server or a witness. Changes take effect at its next start.
#[derive(Clone)]
pub(crate) struct Member {
    /// `nN`, unless it has got the name of a removed member.
    pub(crate) name: String,
    is_witness: bool,
    /// Whether it joins a running cluster, instead of being one of the first members.
    pub(crate) joins: bool,
    /// The library that changes the speed of its clock.
    clock: Option<PathBuf>,
    /// Whether the scenario expects it to be an asynchronous standby, which commands call `copy`.
    pub(crate) is_async_standby: bool,
    /// Whether faults can be injected at its fault points.
    pub(crate) has_fault_points: bool,
    /// Its folder, which has the socket of PostgreSQL.
    pub(crate) home: PathBuf,
    /// The folder of its Raft node, and of the state of `pgraft run`.
    pub(crate) data_dir: PathBuf,
    pub(crate) pgdata: PathBuf,
    pub(crate) bindir: PathBuf,
    /// The program `pgraft`: a name in the installation, or a path.
    pub(crate) program: String,
    /// The folder of its certificates, if it has any.
    pub(crate) certificates: Option<PathBuf>,
    /// More flags of `pgraft run`.
    pub(crate) flags: Vec<String>,
    /// More settings of PostgreSQL. A name without a value leaves that setting to the files.
    pub(crate) settings: Vec<&'static str>,
}

/// The members, clients and faults of one scenario.
pub(crate) struct Cluster<'a> {
    pub(crate) testbed: &'a Testbed,
    pub(crate) login: Login,
    pub(crate) journal: Arc<Journal>,
    pub(crate) rng: ChaCha8Rng,
    /// The temporary folder of all members.
    pub(crate) folder: PathBuf,
    /// `--failover-after` in seconds, if it is not the default.
    pub(crate) failover_after: Option<u64>,
    pub(crate) members: BTreeMap<u64, Member>,
    /// The first server in `initial_cluster`.
    pub(crate) founder: u64,
    /// File systems that the scenario has mounted. Dropping one unmounts it.
    pub(crate) disks: Vec<Disk>,
    pub(crate) is_skipped: bool,
    /// Whether PostgreSQL gets files at which it rightly ends with `PANIC`.
    pub(crate) may_panic: bool,
    /// After a major upgrade, the WAL begins anew with this timeline.
    pub(crate) first_timeline: u32,
    /// The verdicts of the checkers that only this scenario has.
    pub(crate) verdicts: Verdicts,
    /// What the checker for transactions has found at the end.
    pub(crate) cycles: Vec<Cycle>,
    /// The standbys whose reads must be fresh, from each of these times on.
    fresh_demands: Vec<(u64, Vec<u64>)>,
    /// The network link between two sites, as it is without a fault.
    pub(crate) line: network::Line,
    /// The members with a slow link.
    slow_links: Vec<u64>,
    shape: Shape,
    power: Power,
    logs: PathBuf,
    processes: BTreeMap<u64, Process>,
    clients: Option<Clients>,
    monitors: BTreeMap<u64, RoleMonitor>,
    /// The number of recorded events so far, which also numbers the cuts.
    faults: usize,
    /// The numbers of the network cuts that are not healed yet.
    cuts: Vec<usize>,
    notes: Vec<String>,
    /// How long the writers paused at each measured fault.
    pauses_us: Vec<u64>,
}

impl<'a> Cluster<'a> {
    /// Creates the folders and certificates of the members, but no data directory of PostgreSQL.
    pub(crate) fn new(
        testbed: &'a Testbed,
        shape: Shape,
        logs: &Path,
    ) -> Result<Cluster<'a>, String> {
        let mut cluster = Cluster {
            testbed,
            login: Login { user: "postgres".to_owned() },
            journal: Arc::new(Journal::new()),
            rng: ChaCha8Rng::seed_from_u64(testbed.seed),
            folder: testbed.installation.new_folder(),
            failover_after: testbed.options.quick.then_some(CALM_FAILOVER_AFTER),
            members: BTreeMap::new(),
            founder: 1,
            disks: Vec::new(),
            is_skipped: false,
            may_panic: false,
            first_timeline: 0,
            verdicts: Vec::new(),
            cycles: Vec::new(),
            fresh_demands: Vec::new(),
            line: network::Line::default(),
            slow_links: Vec::new(),
            shape,
            power: Power { is_real: shape.is_harsh, ..Power::default() },
            logs: logs.to_owned(),
            processes: BTreeMap::new(),
            clients: None,
            monitors: BTreeMap::new(),
            faults: 0,
            cuts: Vec::new(),
            notes: Vec::new(),
            pauses_us: Vec::new(),
        };
        run(testbed.command("pgraft").args(["cert", "init"]).arg(cluster.folder.join("ca")))?;
        (1..=shape.servers + shape.witnesses).try_for_each(|node| cluster.create_member(node))?;
        Ok(cluster)
    }

    /// Creates the files of a first member, or of a server that joins.
    pub(crate) fn create_member(&mut self, node: u64) -> Result<(), String> {
        let home = self.folder.join(format!("n{node}"));
        let joins = node > self.shape.servers + self.shape.witnesses;
        self.testbed.installation.folder(&home);
        let member = Member {
            name: format!("n{node}"),
            is_witness: node > self.shape.servers && !joins,
            joins,
            clock: None,
            is_async_standby: false,
            has_fault_points: false,
            data_dir: self.create_disk(node, &home, "node"),
            pgdata: self.create_disk(node, &home, "pgdata"),
            bindir: home.join("bin"),
            program: "pgraft".to_owned(),
            certificates: Some(self.folder.join("ca")),
            flags: Vec::new(),
            settings: Vec::new(),
            home,
        };
        self.testbed.create_data_dir(&member.data_dir);
        // The files that the harness has created must survive the first power cut.
        self.power.disks.get(&node).into_iter().flatten().try_for_each(Disk::sync)?;
        self.issue_certificate(&self.folder.join("ca"), node)?;
        if !member.is_witness {
            self.monitors.insert(node, RoleMonitor::start(node, &member.data_dir, &self.journal));
        }
        let bindir = member.bindir.clone();
        self.members.insert(node, member);
        self.create_bindir(node, &bindir, self.testbed.installation.programs())
    }

    pub(crate) fn issue_certificate(&self, authority: &Path, node: u64) -> Result<(), String> {
        let mut command = self.testbed.command("pgraft");
        command.args(["cert", "issue", "--name", &format!("n{node}")]).arg(authority);
        run(&mut command).map(drop)
    }

    pub(crate) fn member(&mut self, node: u64) -> &mut Member {
        self.members.get_mut(&node).expect("the scenario has created it")
    }

    /// The members that are not witnesses.
    pub(crate) fn servers(&self) -> Vec<u64> {
        self.members.iter().filter(|(_, it)| !it.is_witness).map(|(node, _)| *node).collect()
    }

    /// The servers except one.
    pub(crate) fn other_servers(&self, node: u64) -> Vec<u64> {
        self.servers().into_iter().filter(|other| *other != node).collect()
    }

    pub(crate) fn wal_dir(&self, node: u64) -> PathBuf {
        self.members[&node].pgdata.join("pg_wal")
    }

    /// The command line that starts a member.
    fn command(&self, node: u64) -> Command {
        let member = &self.members[&node];
        let namespace = network::namespace(node);
        let pgraft =
            without_pg_variables(self.testbed.installation.command_in(&namespace, &member.program));
        let first = 1..=self.shape.servers + self.shape.witnesses;
        let mut known = if member.joins {
            self.members.keys().copied().collect()
        } else {
            Vec::from_iter(first)
        };
        // The founder comes first, because `false` sorts before `true`.
        known.sort_by_key(|it| *it != self.founder);
        let mut identity = Identity::in_network(node, &known, member.joins);
        identity.name.clone_from(&member.name);
        // `identity.members` lists `nN=ADDRESS`, but a member may have another name.
        for (node, Member { name, .. }) in &self.members {
            identity.members = identity.members.replace(&format!("n{node}="), &format!("{name}="));
        }
        let subcommand = if member.is_witness { "node" } else { "run" };
        let mut command = identity.command(pgraft, subcommand, &member.data_dir);
        command.envs(member.clock.iter().map(|library| ("LD_PRELOAD", library)));
        command.envs(member.has_fault_points.then_some(("PGRAFT_TEST_FAULTS", &member.home)));
        if let Some(folder) = &member.certificates {
            command.arg("--cert-file").arg(folder.join(format!("{}.crt", member.name)));
            command.arg("--key-file").arg(folder.join(format!("{}.key", member.name)));
            command.arg("--trusted-ca-file").arg(folder.join("ca.crt"));
        }
        if !member.is_witness {
            command.arg("--pgdata").arg(&member.pgdata).arg("--bindir").arg(&member.bindir);
            command.arg(format!("--http-address={}:{HTTP_PORT}", network::host(node)));
            command.args(self.failover_after.map(|time| format!("--failover-after={time}s")));
            // PostgreSQL gets what follows `--`. `-k` is the folder of its socket.
            command.args(&member.flags).args(["--", "-k"]).arg(&member.home);
            let hba = format!("hba_file={}", self.testbed.hba_file().display());
            let all = [&*hba].into_iter().chain(SETTINGS).chain(member.settings.iter().copied());
            // A bare name in `member.settings` suppresses the setting with that name.
            let is_given = |(name, _)| !member.settings.contains(&name);
            let given = all.filter(|it| it.split_once('=').is_some_and(is_given));
            command.args(given.flat_map(|it| ["-c", it]));
        }
        command
    }

    pub(crate) fn start(&mut self, node: u64) -> Result<(), String> {
        assert!(!self.processes.contains_key(&node), "n{node} runs already");
        self.record_event(&format!("start n{node}"));
        let log = self.log_file(node);
        let process = Process::start(&mut self.command(node), &log).map_err(at(&log))?;
        self.processes.insert(node, process);
        Ok(())
    }

    /// Starts the members that do not run.
    pub(crate) fn start_all(&mut self) -> Result<(), String> {
        let stopped = self.members.keys().filter(|node| !self.processes.contains_key(node));
        stopped.copied().collect::<Vec<_>>().into_iter().try_for_each(|node| self.start(node))
    }

    /// Starts a new cluster and its clients, and returns the primary. Unless the founder has a data
    /// directory, it gets a copy of a template, which is faster than `initdb`.
    pub(crate) fn bootstrap(&mut self) -> Result<u64, String> {
        if !self.members[&1].pgdata.exists() {
            self.testbed.installation.copy_template(&self.members[&1].pgdata);
        }
        self.bootstrap_without_template()
    }

    /// Starts all members with the files that they have, creates the clients' tables, and starts
    /// the clients. Returns the primary.
    pub(crate) fn bootstrap_without_template(&mut self) -> Result<u64, String> {
        self.start_all()?;
        let primary = self.wait_until_stable()?;
        self.testbed.cache_compiled_modules(&self.members[&primary].data_dir);
        let lists = self.journal.workload.tables();
        self.sql(primary, &format!("CREATE EXTENSION amcheck; {}; {lists}", clients::TABLE))?;
        self.start_clients(&self.servers());
        self.phase("safety");
        self.wait_for_commits(20)?;
        self.wait_until_stable()
    }

    /// Starts new clients, which know these servers.
    pub(crate) fn start_clients(&mut self, servers: &[u64]) {
        self.stop_clients();
        let seed = self.testbed.seed;
        let is_harsh = self.shape.is_harsh;
        self.clients = Some(Clients::start(&self.login, &self.journal, servers, seed, is_harsh));
    }

    /// Waits for the clients' last operations, so the cluster should have a primary.
    pub(crate) fn stop_clients(&mut self) {
        self.clients = None;
    }

    pub(crate) fn write_large_rows(&self, often: bool) {
        self.clients.iter().for_each(|clients| clients.write_large_rows(often));
    }

    /// Lets the present clients make about a tenth of their operations.
    pub(crate) fn slow_clients_down(&self) {
        self.clients.iter().for_each(Clients::slow_down);
    }

    /// Runs statements in a new session of the superuser.
    pub(crate) fn sql(&self, node: u64, sql: &str) -> Result<String, String> {
        self.login
            .connect_to(node)
            .and_then(|mut it| it.ask(sql))
            .map_err(|it| format!("n{node}: {it}"))
    }

    /// Runs the statements that a query returns, one in each row.
    pub(crate) fn run_generated_sql(&self, node: u64, query: &str) -> Result<String, String> {
        self.sql(node, &self.sql(node, query)?.replace('\n', ";"))
    }

    /// The program `pgraft` with the socket of a node. Spaces separate the arguments in `words`.
    pub(crate) fn pgraft_command(&self, node: u64, words: &str) -> Command {
        let mut command = self.testbed.command("pgraft");
        command.arg("--socket").arg(self.members[&node].data_dir.join("pgraft.sock"));
        command.args(words.split(' '));
        command
    }

    /// Like [`Cluster::pgraft`], but it does not wait. The output goes to the log of the node.
    pub(crate) fn spawn_pgraft(&mut self, node: u64, words: &str) -> Result<Process, String> {
        self.record_event(&format!("on n{node}: {words}"));
        let log = self.log_file(node);
        Process::start(&mut self.pgraft_command(node, words), &log).map_err(at(&log))
    }

    /// Runs the program `pgraft` with the socket of a node, and returns all that it prints.
    pub(crate) fn pgraft(&self, node: u64, words: &str) -> Result<String, String> {
        let began = Instant::now();
        let output = self.pgraft_command(node, words).output().map_err(|it| it.to_string())?;
        let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
        match output.status.success() {
            true => Ok(text),
            false if began.elapsed() < COMMAND_LIMIT_MIN => {
                Err(format!("pgraft on n{node}: {}", text.trim()))
            }
            false => {
                Err(format!("pgraft on n{node}{}: {}", stalls::note(began.elapsed()), text.trim()))
            }
        }
    }

    fn log_file(&self, node: u64) -> PathBuf {
        self.logs.join(format!("n{node}.log"))
    }

    /// The log of a member, from this byte on.
    pub(crate) fn log_since(&self, node: u64, from: usize) -> String {
        let mut bytes = vec![0; self.log_bytes(node).saturating_sub(from)];
        let file = fs::File::open(self.log_file(node));
        let _is_empty = file.and_then(|it| it.read_exact_at(&mut bytes, from as u64));
        String::from_utf8_lossy(&bytes).into_owned()
    }

    pub(crate) fn log_bytes(&self, node: u64) -> usize {
        fs::metadata(self.log_file(node)).map_or(0, |it| it.len() as usize)
    }

    pub(crate) fn logs(&self) -> String {
        self.members.keys().map(|node| self.log_since(*node, 0)).collect()
    }

    /// Records that a phase of the scenario begins, for the report.
    pub(crate) fn phase(&self, name: &str) {
        self.journal.note(EventKind::Phase(Phase { name: name.to_owned() }));
    }

    /// Adds words to the line that is printed about the scenario.
    pub(crate) fn add_to_report(&mut self, words: String) {
        self.notes.push(words);
    }

    pub(crate) fn notes(&self) -> Vec<String> {
        let cuts = (self.power.cuts > 0).then(|| format!("{} power cuts", self.power.cuts));
        let counted = waits::describe_pauses(&self.pauses_us).into_iter().chain(cuts);
        counted.chain(self.notes.clone()).collect()
    }

    /// Ends all processes and faults. The logs and data directories remain only after a failure.
    pub(crate) fn end(mut self, has_failed: bool) -> Result<Arc<Journal>, String> {
        self.phase("end");
        self.monitors.clear();
        if has_failed {
            let text = format!(
                "{}\nThe data are in {}.\n",
                self.describe_servers(),
                self.folder.display()
            );
            fs::write(self.logs.join("state.txt"), text).map_err(at(&self.logs))?;
        }
        self.processes.values().for_each(Process::suspend);
        self.processes.values().for_each(power::remove_shared_memory);
        // Dropping a process kills it.
        self.processes.clear();
        self.stop_clients();
        self.line = network::Line::default();
        self.heal_all()?;
        self.disks.clear();
        self.power.disks.clear();
        if !has_failed {
            fs::remove_dir_all(&self.folder).map_err(at(&self.folder))?;
            let logs = file_names(&self.logs).into_iter().filter(|name| name != usage::FILE);
            let mut logs = logs.map(|name| self.logs.join(name));
            logs.try_for_each(fs::remove_file).map_err(at(&self.logs))?;
        }
        Ok(self.journal)
    }
}
