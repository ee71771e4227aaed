//! `pgraft machine`: creates, tests, installs and manages state machines.
//!
//! The subcommands that need a compiler or a simulation (new, build, test, check) are run by the
//! program `pgraft-check`, which is in the same folder as `pgraft`.

mod change;
mod rows;

use std::io::IsTerminal as _;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};

use clap::{Args, Subcommand};
use pgraft_host::limits::LimitName;
use pgraft_host::system::FAILOVER;
use pgraft_host::{Change, NewLimits, Sha256Bytes};
use pgraft_node::rpc::{Answer, Op};
use pgraft_node::staging::{Module, with_built_in_limits};
use serde_json::value::RawValue;
use serde_json::{Value, json};

use self::change::{ChangeOptions, limit, submit};
use super::{Connection, Error, outcome, show};

/// The program that runs the subcommands new, build, dev, test and check.
const CHECK_PROGRAM: &str = "pgraft-check";

#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// Create a project: `new NAME [--lang rust|c|zig|js|ts]`.
    New(ForwardedArguments),
    /// Build the module of a project.
    Build(ForwardedArguments),
    /// Start a node, and build and upgrade the machine whenever a source is saved.
    Dev(ForwardedArguments),
    /// Test that native code and WASM give the same results, also after restarts and snapshots.
    Test(ForwardedArguments),
    /// Check a module in all orders of events up to a limit, and in clusters with faults.
    Check(ForwardedArguments),
    /// Give a project in Rust or TypeScript the SDK of this version.
    UpdateSdk(ForwardedArguments),
    /// Install a module as a new machine.
    Install {
        /// Name of the machine: lower-case letters, digits, _ and -.
        name: String,
        /// File of the module, a WebAssembly component.
        file: PathBuf,
        /// Initial configuration, in the format that the machine expects.
        #[arg(long, default_value = "")]
        config: String,
        #[command(flatten)]
        options: ChangeOptions,
    },
    /// Replace the module of a machine and keep its data.
    Upgrade {
        /// Name of the machine.
        name: String,
        /// File of the new module, a WebAssembly component. Default: the built-in module of that
        /// name.
        file: Option<PathBuf>,
        /// Keep a copy of the current data, so that `rollback --restore` can restore it.
        #[arg(long)]
        keep_copy: bool,
        /// Allow a version that is not higher than the current one.
        #[arg(long)]
        any_version: bool,
        /// Continue even if the trial finds that rows would be misread, left behind or damaged.
        #[arg(long)]
        anyway: bool,
        #[command(flatten)]
        options: ChangeOptions,
    },
    /// Return to the previous module of a machine.
    Rollback {
        /// Name of the machine.
        name: String,
        /// Restore the data from the copy. Everything written since the upgrade is lost.
        #[arg(long)]
        restore: bool,
        /// Continue even if the trial finds that rows would be misread, left behind or damaged.
        #[arg(long)]
        anyway: bool,
        #[command(flatten)]
        options: ChangeOptions,
    },
    /// Delete the copy of a machine's data that an upgrade has kept.
    DropCopy {
        /// Name of the machine.
        name: String,
    },
    /// Set limits of a machine.
    Limits {
        /// Name of the machine.
        name: String,
        /// One or more limits, name=value. `show` prints the names.
        #[arg(required = true, value_parser = limit)]
        limits: Vec<(LimitName, u64)>,
    },
    /// Remove a machine and all its data permanently.
    Remove {
        /// Name of the machine.
        name: String,
    },
    /// Call a machine as if its timer had expired. This starts a timer again that has failed.
    Wake {
        /// Name of the machine.
        name: String,
    },
    /// Print the rows of a machine as lines of JSON.
    Rows(rows::Arguments),
    /// List all machines.
    List,
    /// Show all information about a machine.
    Show {
        /// Name of the machine.
        name: String,
    },
    /// Send a command to a machine. The exit code is 1 if the machine rejects it.
    Call(Payload),
    /// Send a read-only query to a machine.
    Query {
        #[command(flatten)]
        payload: Payload,
        /// Read this node's state, which may be out of date.
        #[arg(long)]
        stale: bool,
    },
    /// Show stored events of a machine.
    Events {
        /// Name of the machine.
        name: String,
        /// Number of the first event to show.
        #[arg(long, default_value_t = 0)]
        since: u64,
        /// Maximum number of events to show.
        #[arg(long, default_value_t = 100)]
        limit: u32,
    },
}

/// Arguments that are passed to `pgraft-check` unchanged.
#[derive(Debug, Args)]
#[command(disable_help_flag = true)]
pub(super) struct ForwardedArguments {
    /// Arguments of the command. See `pgraft machine COMMAND --help`.
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    arguments: Vec<std::ffi::OsString>,
}

/// A command or query for a machine.
#[derive(Debug, Args)]
pub(super) struct Payload {
    /// Name of the machine.
    name: String,
    /// JSON text, or hexadecimal bytes with --hex.
    payload: String,
    /// The payload is hexadecimal.
    #[arg(long)]
    hex: bool,
}

pub(super) fn run(connection: &Connection, command: Command) -> Result<(), Error> {
    match command {
        Command::New(rest) => run_check_program("new", rest),
        Command::Build(rest) => run_check_program("build", rest),
        Command::Dev(rest) => run_check_program("dev", rest),
        Command::Test(rest) => run_check_program("test", rest),
        Command::Check(rest) => run_check_program("check", rest),
        Command::UpdateSdk(rest) => run_check_program("update-sdk", rest),
        Command::Install { name, file, config, options } => {
            install(connection, name, &file, config, options)
        }
        Command::Upgrade { name, file, keep_copy, any_version, anyway, options } => {
            let module = match &file {
                Some(file) => read(file)?,
                None => built_in(&name)?,
            };
            let expect = current_module(connection, &name)?;
            let sha256 = stage(connection, &module)?;
            let limits: NewLimits = match file {
                Some(_) => options.limits.clone(),
                None => with_built_in_limits(&name, options.limits.clone()),
            };
            let machine = name;
            let change =
                Change::Upgrade { machine, sha256, expect, any_version, keep_copy, limits };
            submit(connection, &change, &ChangeOptions { anyway, ..options })
        }
        Command::Rollback { name, restore, anyway, options } => {
            let expect = current_module(connection, &name)?;
            let change = Change::Rollback { machine: name, expect, restore };
            submit(connection, &change, &ChangeOptions { anyway, ..options })
        }
        Command::DropCopy { name } => {
            submit_with_defaults(connection, &Change::DropCopy { machine: name })
        }
        Command::Limits { name, limits } => {
            submit_with_defaults(connection, &Change::Limit { machine: name, limits })
        }
        Command::Remove { name } => {
            let expect = current_module(connection, &name)?;
            submit_with_defaults(connection, &Change::Remove { machine: name, expect })
        }
        Command::Wake { name } => submit_with_defaults(connection, &Change::Wake { machine: name }),
        Command::Rows(arguments) => rows::run(connection, arguments),
        Command::List => list(connection),
        Command::Show { name } => find(connection, &name).map(|machine| println!("{machine:#}")),
        Command::Call(payload) if payload.name == FAILOVER => Err(Error::Other(format!(
            "only `pgraft run` sends commands to \"{FAILOVER}\"; use `pgraft failover`"
        ))),
        Command::Call(payload) => {
            let (machine, payload) = payload.bytes()?;
            reply(connection, Op::Command { machine, payload })
        }
        Command::Query { payload, stale } => {
            let (machine, payload) = payload.bytes()?;
            reply(connection, Op::Query { machine, payload, stale })
        }
        Command::Events { name, since, limit } => events(connection, name, since, limit),
    }
}

/// Replaces this process with `pgraft-check`.
fn run_check_program(command: &str, rest: ForwardedArguments) -> Result<(), Error> {
    let sibling = std::env::current_exe().ok().map(|own| own.with_file_name(CHECK_PROGRAM));
    let sibling = sibling.filter(|path| path.exists());
    let program = sibling.unwrap_or_else(|| PathBuf::from(CHECK_PROGRAM));
    let error = std::process::Command::new(&program).arg(command).args(rest.arguments).exec();
    Err(Error::Other(format!(
        "run {}: {error}; install {CHECK_PROGRAM} in the folder of pgraft or in PATH \
         (see docs/INSTALL.md)",
        program.display()
    )))
}

fn read(file: &Path) -> Result<Vec<u8>, Error> {
    std::fs::read(file).map_err(|error| Error::Other(format!("{}: {error}", file.display())))
}

fn built_in(name: &str) -> Result<Vec<u8>, Error> {
    if name == FAILOVER {
        return Ok(pgraft_bundle::failover().component.to_vec());
    }
    let mut modules = pgraft_bundle::modules().iter().chain([pgraft_bundle::auth()]);
    let found = modules.find(|module| module.name == name);
    found.map(|module| module.component.to_vec()).ok_or_else(|| {
        Error::Other(format!("no module for \"{name}\" comes with this program; give a file"))
    })
}

/// Uploads a module and returns its SHA-256.
fn stage(connection: &Connection, bytes: &[u8]) -> Result<Sha256Bytes, Error> {
    let module = Module::new(bytes).map_err(Error::Other)?;
    for (staged_bytes, op) in module.stage() {
        outcome(connection.ask(op)?)?;
        progress(connection, &format!("staged {staged_bytes} of {} bytes", module.size()));
    }
    progress(connection, "waiting until every voter has loaded the module");
    Ok(module.sha256())
}

fn progress(connection: &Connection, text: &str) {
    if !connection.json && std::io::stderr().is_terminal() {
        eprintln!("{text}");
    }
}

fn install(
    connection: &Connection,
    machine: String,
    file: &Path,
    config: String,
    options: ChangeOptions,
) -> Result<(), Error> {
    let sha256 = stage(connection, &read(file)?)?;
    let (config, limits) = (config.into_bytes(), options.limits.clone());
    submit(connection, &Change::Install { machine, sha256, config, limits }, &options)
}

fn submit_with_defaults(connection: &Connection, change: &Change) -> Result<(), Error> {
    submit(connection, change, &ChangeOptions::default())
}

fn machines(connection: &Connection) -> Result<Vec<Value>, Error> {
    match connection.ask(Op::Machines { stale: false })? {
        Answer::Json(text) => {
            serde_json::from_str(&text).map_err(|error| Error::Other(error.to_string()))
        }
        other => Err(Error::Other(format!("the node answered {other:?}"))),
    }
}

fn find(connection: &Connection, name: &str) -> Result<Value, Error> {
    let found = machines(connection)?.into_iter().find(|machine| machine["name"] == name);
    found.ok_or_else(|| Error::Other(format!("there is no machine \"{name}\"")))
}

/// SHA-256 of the module that a machine runs or is being migrated to. A change contains it, and is
/// rejected if another client has changed the module in the meantime.
fn current_module(connection: &Connection, name: &str) -> Result<Sha256Bytes, Error> {
    let machine = find(connection, name)?;
    let text = machine["migrating_to"].as_str().or(machine["sha256"].as_str()).unwrap_or("");
    pgraft_host::from_hex(text)
        .and_then(|bytes| bytes.try_into().ok())
        .ok_or_else(|| Error::Other(format!("the node returned an invalid SHA-256 \"{text}\"")))
}

fn list(connection: &Connection) -> Result<(), Error> {
    let machines = machines(connection)?;
    if connection.json {
        println!("{}", Value::from(machines));
        return Ok(());
    }
    println!("name\tversion\tschema\tstate\trows\tbytes\tsha256");
    for machine in machines {
        let text = |field: &str| match &machine[field] {
            Value::String(text) => text.clone(),
            other => other.to_string(),
        };
        let columns = ["name", "version", "schema", "state", "rows", "bytes"].map(text).join("\t");
        println!("{columns}\t{:.12}", text("sha256"));
    }
    Ok(())
}

impl Payload {
    fn bytes(self) -> Result<(String, Vec<u8>), Error> {
        let Payload { name, payload, hex } = self;
        let bytes = match hex {
            false => payload.into_bytes(),
            true => pgraft_host::from_hex(&payload)
                .ok_or_else(|| Error::Other(format!("\"{payload}\" is not hexadecimal")))?,
        };
        Ok((name, bytes))
    }
}

fn reply(connection: &Connection, op: Op) -> Result<(), Error> {
    let (index, reply) = connection.ask_machine(op)?;
    match connection.json {
        false => println!("{}", show::text(&reply)),
        true => {
            // Parsing would round large numbers.
            let value = match serde_json::from_slice::<&RawValue>(&reply) {
                Ok(json) => json.get().replace(['\r', '\n'], ""),
                Err(_) => json!({ "hex": pgraft_host::hex(&reply) }).to_string(),
            };
            println!("{{\"index\":{index},\"reply\":{value}}}");
        }
    }
    Ok(())
}

fn events(connection: &Connection, machine: String, since: u64, limit: u32) -> Result<(), Error> {
    let events = match connection.ask(Op::Events { machine, since, limit })? {
        Answer::Events(events) => events,
        answer => {
            return outcome(answer).map(|_| ());
        }
    };
    // The escapes for other bytes than UTF-8 cannot be told from text.
    let exact = |bytes: &[u8]| std::str::from_utf8(bytes).err().map(|_| pgraft_host::hex(bytes));
    for event in events {
        let (topic, payload) = (show::text(&event.topic), show::text(&event.payload));
        match connection.json {
            false => println!("{}\t{}\t{topic}\t{payload}", event.number, event.index),
            true => println!(
                "{}",
                json!({
                    "number": event.number, "index": event.index,
                    "topic": topic, "payload": payload,
                    "topic_hex": exact(&event.topic), "payload_hex": exact(&event.payload)
                })
            ),
        }
    }
    Ok(())
}
