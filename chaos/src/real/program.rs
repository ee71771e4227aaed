//! The program that runs a real node, `pgraft node` or a PostgreSQL server, and its files.

use std::fs;
use std::io;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::rc::Rc;

use pgraft_servers::{Identity, Installation, Launcher, Server, default_major, network};

use crate::clients::etcd::ETCD_PORT;
use crate::origin;

/// The program that runs a node.
#[derive(Clone, Debug)]
pub enum Program {
    /// `pgraft node`, with the path of the program.
    Pgraft(PathBuf),
    /// A PostgreSQL server with the extension, with the path of its `pg_config`.
    Postgres(PathBuf),
}

impl Program {
    /// The program `pgraft` in the same folder as this program.
    ///
    /// # Errors
    /// If it is not there.
    pub fn pgraft() -> Result<Program, String> {
        let own = std::env::current_exe().map_err(|error| format!("this program: {error}"))?;
        let program = own.with_file_name("pgraft");
        match program.exists() {
            true => Ok(Program::Pgraft(program)),
            false if origin::is_installed() => Err(format!(
                "{} is missing; install pgraft and pgraft-compile in the folder of pgraft-chaos",
                program.display()
            )),
            false => Err(format!(
                "{} is missing; run cargo build --package pgraft-node, with --release if this \
                 program was built with it",
                program.display()
            )),
        }
    }
}

/// The given program `pg_config`, by default the one from scripts/setup.
///
/// # Errors
/// If none is given, and this program is installed or scripts/setup has not run.
pub fn pg_config(given: Option<&Path>) -> Result<PathBuf, String> {
    match given {
        Some(pg_config) => Ok(pg_config.to_owned()),
        None if origin::is_installed() => {
            let remedy = "pass --pg-config FILE, of a PostgreSQL that has the extension pgraft";
            Err(format!("this program does not know which PostgreSQL to run; {remedy}"))
        }
        None => pgraft_servers::pg_config(default_major()),
    }
}

/// The address at which a node serves etcd's API.
pub(super) fn client_address(node: u64) -> String {
    format!("{}:{ETCD_PORT}", network::host(node))
}

/// Creates the nodes of a run in a folder.
pub(super) struct Site {
    folder: PathBuf,
    kind: Kind,
}

enum Kind {
    Pgraft(PathBuf),
    Postgres(Installation),
}

/// A node that can be started.
pub(super) struct Node {
    /// Dropped before `server`, which deletes its files.
    launcher: Launcher,
    command: Command,
    /// The folder that contains raft.db.
    pub(super) log_folder: PathBuf,
    server: Option<Server>,
}

pgraft_servers::with_launcher!(Node);

impl Site {
    pub(super) fn new(program: &Program, folder: &Path) -> Result<Site, String> {
        // PostgreSQL servers run as another user, which needs access to the folder.
        fs::set_permissions(folder, fs::Permissions::from_mode(0o755))
            .map_err(|error| format!("{}: {error}", folder.display()))?;
        let kind = match program {
            Program::Pgraft(program) => Kind::Pgraft(program.clone()),
            Program::Postgres(file) => Kind::Postgres(Installation::at(file, folder)?),
        };
        Ok(Site { folder: folder.to_owned(), kind })
    }

    /// The folder of a node. That of a PostgreSQL server contains its socket for SQL.
    pub(super) fn home(&self, place: u64) -> PathBuf {
        self.folder.join(format!("n{place}"))
    }

    /// The socket for pgraft's own protocol.
    pub(super) fn socket(&self, place: u64) -> PathBuf {
        self.home(place).join(match self.kind {
            Kind::Pgraft(_) => "pgraft.sock",
            Kind::Postgres(_) => "data/pgraft.sock",
        })
    }

    /// If the nodes are PostgreSQL servers: a function that returns the folder of a socket for SQL.
    pub(super) fn sql_folder(self: &Rc<Site>) -> Option<impl Fn(u64) -> PathBuf + use<>> {
        let site = Rc::clone(self);
        matches!(self.kind, Kind::Postgres(_)).then_some(move |place| site.home(place))
    }

    /// Creates the node at a place. Once started, it ends when this program ends.
    pub(super) fn create(&self, place: u64, members: &[u64], joins: bool) -> Node {
        let identity = Identity::in_network(place, members, joins);
        let (home, client_address) = (self.home(place), client_address(place));
        match &self.kind {
            Kind::Pgraft(program) => {
                let mut command = network::within(place, "setpriv");
                command.args(["--pdeathsig", "KILL"]).arg(program);
                let mut command = identity.command(command, "node", &home);
                command.args(["--client-address", &client_address]);
                command.arg("--record").arg(home.with_extension("record"));
                let launcher = Launcher::new(home.with_extension("log"));
                Node { launcher, command, log_folder: home, server: None }
            }
            Kind::Postgres(installation) => {
                let mut settings = identity.settings();
                // The session of a client that has given up can remain for some seconds.
                settings.push(("max_connections", "100"));
                settings.push(("pgraft.client_address", &client_address));
                installation.folder(&home);
                let mut server = Server::create_in(installation, &home, &identity.name, &settings);
                server.set_network(&network::namespace(place));
                let launcher = Launcher::new(server.log_path());
                let (command, data) = (server.command(installation), server.data());
                Node { launcher, command, log_folder: data.join("pgraft"), server: Some(server) }
            }
        }
    }
}

impl Node {
    pub(super) fn start(&mut self) -> io::Result<()> {
        self.launcher.try_start(&mut self.command)
    }

    /// Whether this is a PostgreSQL server that runs on after its node was removed.
    pub(super) fn outlives_its_node(&self) -> bool {
        self.server.is_some() && self.log().contains("this node was removed")
    }
}
