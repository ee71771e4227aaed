//! The settings of `pgraft run`: those of `pgraft node`, and those for PostgreSQL and the gate.

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use clap::builder::{OsStringValueParser, TypedValueParser};
use pgraft_failover::FAILOVER_AFTER_MS;
use pgraft_node::address::Address;
use pgraft_node::settings::{Settings, SettingsError, units};
use pgraft_run::Options;
use serde::Deserialize;

use crate::Error;
use crate::failover::Kind;
use crate::serve::{self, file};

const FAILOVER_AFTER_MS_DEFAULT: u64 = 2000;
/// The default of `client_address`. Without a login, every user of the computer could change the
/// members through etcd's API, and so end the failover.
const NO_CLIENT_ADDRESS: &str = "";
/// Contains the options of `postgres`, separated by spaces.
const OPTIONS_VARIABLE: &str = "PGRAFT_POSTGRES_OPTIONS";

#[derive(Debug, Args)]
#[group(skip)]
pub(crate) struct Arguments {
    /// Check the settings and the data directory, print the main settings, and change nothing.
    /// This also works while the server runs.
    #[arg(long)]
    pub(super) check: bool,
    /// The value of `data_dir` if neither a flag, a variable nor the file has one.
    #[arg(long, value_name = "DIR")]
    default_data_dir: Option<PathBuf>,
    #[command(flatten)]
    given: ServerSettings,
    /// Options for the program `postgres`, for example `-p 5433`. They can also be given in the
    /// variable `PGRAFT_POSTGRES_OPTIONS`, separated by spaces, or as the list `postgres_options`
    /// in the file.
    #[arg(last = true, value_name = "OPTIONS OF POSTGRES")]
    postgres_options: Vec<OsString>,
    #[command(flatten, next_help_heading = "Settings of the node")]
    node: serve::Arguments,
}

/// Settings from one source. A setting that is not given there is `None`.
#[derive(Clone, Debug, Default, Args, Deserialize)]
struct ServerSettings {
    /// Data directory of PostgreSQL. It must not contain `data_dir`.
    #[arg(long, env = "PGRAFT_PGDATA", value_name = "DIR", value_parser = any_path())]
    pgdata: Option<PathBuf>,
    /// Folder of PostgreSQL's programs. By default, they are searched for.
    #[arg(long, env = "PGRAFT_BINDIR", value_name = "DIR", value_parser = any_path())]
    bindir: Option<PathBuf>,
    /// Address on which to listen for replication, host:port. The default is the next port after
    /// `listen_address`.
    #[arg(long, env = "PGRAFT_GATE_ADDRESS")]
    gate_address: Option<String>,
    /// Address at which to answer the health checks of load balancers, host:port. The paths are
    /// those of Patroni, for example /primary and /replica.
    #[arg(long, env = "PGRAFT_HTTP_ADDRESS")]
    http_address: Option<String>,
    /// Time for which a standby waits for a silent primary, from 1s to 10min. The default is 2s.
    /// The cluster takes this value when this server is appointed.
    #[arg(long, env = "PGRAFT_FAILOVER_AFTER", value_parser = units::milliseconds)]
    #[serde(default, deserialize_with = "file::milliseconds")]
    failover_after: Option<u64>,
    /// The role that this server takes when it has joined the cluster. The default is voter, or
    /// copy at another site than the primary. Later, `pgraft failover role` changes it.
    #[arg(long, env = "PGRAFT_INITIAL_ROLE")]
    initial_role: Option<Kind>,
    /// Shell command that creates the first server's data directory, `$PGDATA`, instead of initdb.
    #[arg(long, env = "PGRAFT_INIT_COMMAND")]
    init_command: Option<String>,
    /// Shell command that fills the empty `$PGDATA` of a standby, instead of `pg_basebackup`.
    #[arg(long, env = "PGRAFT_COPY_COMMAND")]
    copy_command: Option<String>,
    /// Shell command that runs at the start and when this server has a new role. `$PGRAFT_ROLE` is
    /// primary or standby. Nothing waits for the command, and it is killed after 30 seconds.
    #[arg(long, env = "PGRAFT_ON_ROLE_CHANGE")]
    on_role_change: Option<String>,
    /// Shell command for a pool of connections, such as pgraft-pgbouncer. `$PGRAFT_STEP` is pause
    /// before a switchover, and resume whenever a primary begins to take commits.
    #[arg(long, env = "PGRAFT_SWITCHOVER_COMMAND")]
    switchover_command: Option<String>,
    /// Time for which a switchover or a restart waits for running transactions, and again for the
    /// pause of the pools, up to 2min. The default is 5s.
    #[arg(long, env = "PGRAFT_SWITCHOVER_WAIT", value_parser = units::milliseconds)]
    #[serde(default, deserialize_with = "file::milliseconds")]
    switchover_wait: Option<u64>,
    /// Whether this server, as a standby, shows every acknowledged commit or refuses the read. The
    /// default is the cluster's value in `pgraft config`, or else off.
    #[arg(long, env = "PGRAFT_FRESH_READS", value_name = "on|off", value_parser = units::switch)]
    #[arg(num_args = 0..=1, default_missing_value = "on")]
    #[serde(default, deserialize_with = "file::switch")]
    fresh_reads: Option<bool>,
    /// Only the file has this field.
    #[arg(skip)]
    #[serde(default)]
    postgres_options: Vec<String>,
}

/// Unlike clap's parser for paths, this one accepts an empty value.
fn any_path() -> impl TypedValueParser<Value = PathBuf> {
    OsStringValueParser::new().map(PathBuf::from)
}

/// The checked settings.
pub(super) struct All {
    pub(super) node: Settings,
    pub(super) options: Options,
    pub(super) http_address: Option<Address>,
    /// The settings for PostgreSQL in the file that a flag or a variable replaces.
    pub(super) overridden: Vec<&'static str>,
}

impl Arguments {
    /// Takes each setting from the flags, else from the environment, else from the file. An empty
    /// value selects the default.
    pub(super) fn read(&self) -> Result<All, Error> {
        let (mut node_file, file) = self.node.read_file(parse_file)?;
        node_file.data_dir = node_file.data_dir.or_else(|| self.default_data_dir.clone());
        let node = serve::merged(&self.node, &node_file, NO_CLIENT_ADDRESS)?;
        let given = &self.given;
        let text = |field: fn(&ServerSettings) -> &Option<String>| {
            field(given).clone().or_else(|| field(&file).clone()).filter(|it| !it.trim().is_empty())
        };
        let path = |field: fn(&ServerSettings) -> &Option<PathBuf>| {
            let path = field(given).as_deref().or(field(&file).as_deref());
            path.filter(|it| !it.as_os_str().is_empty()).map(absolute).transpose()
        };
        let address = |name, field| text(field).map(|it| listening(&node, name, &it)).transpose();
        let (gate, advertised) = gate(&node, address("gate_address", |it| &it.gate_address)?)?;
        let http_address = address("http_address", |it| &it.http_address)?;
        let options = Options {
            name: node.name.clone(),
            data_dir: absolute(&node.data_dir)?,
            first_members: node.first_members(),
            pgdata: path(|it| &it.pgdata)?.ok_or_else(|| self.node.missing("pgdata"))?,
            bindir: path(|it| &it.bindir)?,
            postgres_options: self.postgres_options(&file),
            gate_address: gate.to_string(),
            advertised_gate_address: advertised.to_string(),
            certificates: node.certificates.for_nodes().map_err(invalid)?,
            failover_after_ms: failover_after_ms(given.failover_after.or(file.failover_after))?,
            election_timeout_ms: node.election_timeout_ms,
            joins_as_copy: given.initial_role.or(file.initial_role) == Some(Kind::Copy),
            joins_as_voter: given.initial_role.or(file.initial_role) == Some(Kind::Voter),
            place: self.node.place(&node_file)?,
            init_command: text(|it| &it.init_command),
            copy_command: text(|it| &it.copy_command),
            on_role_change: text(|it| &it.on_role_change),
            installation: pgraft_node::failover::installation(),
            upgrade: pgraft_node::failover::upgrade(),
            membership_upgrade: pgraft_node::failover::membership_upgrade(),
            switchover_command: text(|it| &it.switchover_command),
            switchover_wait: switchover_wait(given.switchover_wait.or(file.switchover_wait))?,
            fresh_reads: given.fresh_reads.or(file.fresh_reads),
            http_port: http_address.as_ref().map(Address::port),
            serves_etcd: !node.client_address.is_empty(),
        };
        if options.joins_as_copy && options.first_members.first() == Some(&options.name) {
            return Err(Error::Other(format!(
                "initial_role is copy, but {} is the founder; put a voter first in initial_cluster",
                options.name
            )));
        }
        Ok(All { node, options, http_address, overridden: self.overridden(&file) })
    }

    fn overridden(&self, file: &ServerSettings) -> Vec<&'static str> {
        let has_options = !self.postgres_options(&ServerSettings::default()).is_empty();
        let all = [
            ("pgdata", self.given.pgdata.is_some() && file.pgdata.is_some()),
            ("bindir", self.given.bindir.is_some() && file.bindir.is_some()),
            ("postgres_options", has_options && !file.postgres_options.is_empty()),
        ];
        all.into_iter().filter(|(_, is_so)| *is_so).map(|(name, _)| name).collect()
    }

    fn postgres_options(&self, file: &ServerSettings) -> Vec<OsString> {
        match std::env::var(OPTIONS_VARIABLE) {
            _ if !self.postgres_options.is_empty() => self.postgres_options.clone(),
            Ok(text) => text.split_whitespace().map(OsString::from).collect(),
            Err(_) => file.postgres_options.iter().map(OsString::from).collect(),
        }
    }
}

fn parse_file(bytes: &[u8]) -> Result<(serve::PartialSettings, ServerSettings), String> {
    let flags = ServerSettings::augment_args(clap::Command::default());
    let names = flags.get_arguments().map(|flag| flag.get_id().as_str());
    file::parse_with(bytes, &names.chain(["postgres_options"]).collect::<Vec<_>>())
}

/// Where the gate listens, and where the other servers reach it.
fn gate(node: &Settings, given: Option<Address>) -> Result<(Address, Address), Error> {
    if let Some(given) = given {
        return Ok((given.clone(), node.for_others(given)));
    }
    let next = |address: Address| match address.port().checked_add(1) {
        Some(port) => Ok(address.with_port(port)),
        None => Err(Error::Other(format!("there is no port after {address}; set gate_address"))),
    };
    let own = node.own_member().expect("the settings are valid");
    // The two ports differ if a container's port is published under another number.
    Ok((next(node.listen().map_err(invalid)?)?, next(own.address)?))
}

fn failover_after_ms(given: Option<u64>) -> Result<u32, Error> {
    let value = given.unwrap_or(FAILOVER_AFTER_MS_DEFAULT);
    let (min, max) = (u64::from(*FAILOVER_AFTER_MS.start()), u64::from(*FAILOVER_AFTER_MS.end()));
    let allowed = u32::try_from(value).ok().filter(|ms| FAILOVER_AFTER_MS.contains(ms));
    allowed.ok_or_else(|| invalid(SettingsError::Range { name: "failover_after", value, min, max }))
}

fn switchover_wait(given: Option<u64>) -> Result<Duration, Error> {
    let (name, value, max) = ("switchover_wait", given.unwrap_or(5_000), 120_000);
    let allowed = (value <= max).then(|| Duration::from_millis(value));
    allowed.ok_or_else(|| invalid(SettingsError::Range { name, value, min: 0, max }))
}

fn listening(node: &Settings, name: &'static str, text: &str) -> Result<Address, Error> {
    let address = node.listening(text);
    address.map_err(|why| invalid(SettingsError::Address(name, text.to_owned(), why.to_string())))
}

fn absolute(path: &Path) -> Result<PathBuf, Error> {
    std::path::absolute(path).map_err(|error| Error::Other(format!("{}: {error}", path.display())))
}

#[expect(clippy::needless_pass_by_value, reason = "it is an argument of map_err")]
fn invalid(error: SettingsError) -> Error {
    Error::Other(error.to_string())
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Program {
        #[command(flatten)]
        arguments: Arguments,
    }

    const NODE: &str = "name = 'b'\ninitial_cluster = 'a=db1:7001,b=db2:9001'\ndata_dir = 'node'\n\
                        listen_address = '*:7001'\n";

    fn read(more: &str, flags: &[&str]) -> Result<All, String> {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, format!("{NODE}{more}")).unwrap();
        let line = [&["pgraft", "--config", file.path().to_str().unwrap()], flags].concat();
        Program::parse_from(line).arguments.read().map_err(|error| error.to_string())
    }

    #[test]
    fn the_defaults_follow_from_the_settings_of_the_node() {
        let All { node, options, http_address, .. } = read("", &["--pgdata", "pg"]).unwrap();
        let here = std::env::current_dir().unwrap();
        assert_eq!((options.data_dir, options.pgdata), (here.join("node"), here.join("pg")));
        assert_eq!(options.first_members, ["a", "b"]);
        assert_eq!(options.gate_address, "0.0.0.0:7002");
        assert_eq!(options.advertised_gate_address, "db2:9002");
        assert_eq!((options.failover_after_ms, options.bindir), (2000, None));
        assert_eq!((&*node.client_address, http_address), ("", None));
        let joining = read("pgdata = 'pg'\ninitial_cluster_state = 'existing'", &[]).unwrap();
        assert!(joining.options.first_members.is_empty());
    }

    #[test]
    fn others_reach_the_gate_at_its_own_host_unless_that_is_a_wildcard() {
        for (given, advertised) in [("10.1.1.1:5", "10.1.1.1:5"), ("*:5", "db2:5")] {
            let all = read("pgdata = 'pg'", &["--gate-address", given]).unwrap();
            assert_eq!(all.options.advertised_gate_address, advertised);
        }
        let last_port = read("pgdata = 'pg'", &["--listen-address", "*:65535"]);
        assert!(last_port.err().unwrap().contains("set gate_address"));
    }

    #[test]
    fn flags_override_the_file() {
        let file = "PGDATA = '/größer' # comment\nfailover_after = '1.5s'\nhttp_address = ':8008'\n\
                    init_command = \'\'\'\nmake\nit\'\'\'\npostgres_options = [\n'-p', '5433']\n\
                    \"bindir\" = '/bin'\nlog_level = 'warn'";
        let All { node, options, http_address, .. } = read(file, &[]).unwrap();
        assert_eq!((&*options.pgdata, options.failover_after_ms), (Path::new("/größer"), 1500));
        assert_eq!(options.init_command.as_deref(), Some("make\nit"));
        assert_eq!(options.postgres_options, ["-p", "5433"]);
        assert_eq!((http_address.unwrap().port(), &*node.log_level), (8008, "warn"));
        let flags = ["--failover-after=3s", "--http-address=", "--bindir=", "--", "-c", "a=b c"];
        let All { options, http_address, .. } = read(file, &flags).unwrap();
        assert_eq!((options.failover_after_ms, options.bindir, http_address), (3000, None, None));
        assert_eq!(options.postgres_options, ["-c", "a=b c"]);
    }

    #[test]
    fn only_the_founder_cannot_begin_as_a_copy() {
        let file = "pgdata = 'pg'\ninitial_role = 'copy'";
        assert!(read(file, &[]).unwrap().options.joins_as_copy);
        assert!(!read(file, &["--initial-role=voter"]).unwrap().options.joins_as_copy);
        assert!(read(file, &["--name=a"]).err().unwrap().contains("a is the founder"));
    }

    #[test]
    fn an_error_in_the_file_shows_its_line() {
        for (line, reason) in [("pgdta = 1", "unknown field"), ("failover_after = 'x'", "a time")] {
            let error = read(&format!("postgres_options = [\n]\n{line}"), &[]).err().unwrap();
            assert!(error.contains("line 7") && error.contains(reason), "{error}");
        }
    }
}
