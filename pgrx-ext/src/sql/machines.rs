//! SQL functions that change machines (install, upgrade, rollback, limits, remove, wake).
//!
//! A change is an entry in the log, so all nodes carry it out at the same index. Before that, the
//! module is sent to all nodes in parts, every voter compiles it, and the change is rehearsed. This
//! takes seconds, and a failure in these steps changes nothing.

use std::time::Duration;

use pgrx::prelude::*;
use serde_json::{Value, json};

use pgraft_core::rpc::{Answer, Op};
use pgraft_core::staging::{Module, OLDER_NODE, with_built_in_limits};
use pgraft_host::limits::{CONFIG_BYTES_MAX, LimitName, MODULE_BYTES_MAX, NAME_BYTES_MAX};
use pgraft_host::{Change, NewLimits, Sha256Bytes, is_name, system};

use crate::client::{Answers, call_node, call_node_within, outcome};
use crate::settings;
use crate::sql::machine_data::list;
use crate::sql::types::{Json, Text};
use crate::sql_error::SqlError;

/// Minimum timeout of a change, because every voter must compile the module.
const CHANGE_TIMEOUT_MIN: Duration = Duration::from_secs(120);

/// Creates a machine. Returns the log index at which it was created, or with `dry_run` the result
/// of a rehearsal. All voters must be ready to run the module; with `force`, a majority is enough.
#[pg_extern(volatile, parallel_unsafe)]
fn pgraft_machine_install(
    name: Option<Text>,
    module: Option<&[u8]>,
    config: default!(Option<Text>, "''"),
    limits: default!(Option<Json>, NULL),
    dry_run: default!(Option<bool>, false),
    force: default!(Option<bool>, false),
) -> Json {
    let config = config.map(|Text(text)| text.into_bytes());
    let installed = ChangeOptions::of(dry_run, force)
        .and_then(|options| install(name, module, config, limits, options));
    installed.unwrap_or_else(|error| error.raise())
}

/// Like `pgraft_machine_install` with a text configuration, for machines with a binary
/// configuration.
#[pg_extern(volatile, parallel_unsafe, name = "pgraft_machine_install")]
fn pgraft_machine_install_bytea(
    name: Option<Text>,
    module: Option<&[u8]>,
    config: Option<&[u8]>,
    limits: default!(Option<Json>, NULL),
    dry_run: default!(Option<bool>, false),
    force: default!(Option<bool>, false),
) -> Json {
    let config = config.map(<[u8]>::to_vec);
    let installed = ChangeOptions::of(dry_run, force)
        .and_then(|options| install(name, module, config, limits, options));
    installed.unwrap_or_else(|error| error.raise())
}

/// Replaces the module of a machine and keeps its rows. Without `module`, a built-in machine gets
/// the version that is included in this server.
#[pg_extern(volatile, parallel_unsafe)]
fn pgraft_machine_upgrade(
    name: Option<Text>,
    module: default!(Option<&[u8]>, NULL),
    keep_copy: default!(Option<bool>, false),
    any_version: default!(Option<bool>, false),
    limits: default!(Option<Json>, NULL),
    dry_run: default!(Option<bool>, false),
    force: default!(Option<bool>, false),
) -> Json {
    let upgraded = ChangeOptions::of(dry_run, force)
        .and_then(|options| upgrade(name, module, [keep_copy, any_version], limits, options));
    upgraded.unwrap_or_else(|error| error.raise())
}

/// Returns a machine to its previous module. With `restore`, the rows return to the copy that the
/// upgrade kept, and all later changes are lost.
#[pg_extern(volatile, parallel_unsafe)]
fn pgraft_machine_rollback(
    name: Option<Text>,
    restore: default!(Option<bool>, false),
    dry_run: default!(Option<bool>, false),
    force: default!(Option<bool>, false),
) -> Json {
    let rolled_back =
        ChangeOptions::of(dry_run, force).and_then(|options| roll_back(name, restore, options));
    rolled_back.unwrap_or_else(|error| error.raise())
}

/// Like `pgraft_machine_upgrade`, even if rows would be misread, left behind or damaged.
#[pg_extern(volatile, parallel_unsafe)]
fn pgraft_machine_upgrade_anyway(
    name: Option<Text>,
    module: Option<&[u8]>,
    any_version: default!(Option<bool>, false),
    limits: default!(Option<Json>, NULL),
    dry_run: default!(Option<bool>, false),
    force: default!(Option<bool>, false),
) -> Json {
    let upgraded = ChangeOptions::of(dry_run, force).and_then(|options| {
        let options = ChangeOptions { anyway: true, ..options };
        upgrade(name, module, [Some(false), any_version], limits, options)
    });
    upgraded.unwrap_or_else(|error| error.raise())
}

/// Like `pgraft_machine_rollback`, even if rows would be misread or left behind.
#[pg_extern(volatile, parallel_unsafe)]
fn pgraft_machine_rollback_anyway(name: Option<Text>) -> Json {
    let options = ChangeOptions { anyway: true, ..ChangeOptions::default() };
    roll_back(name, Some(false), options).unwrap_or_else(|error| error.raise())
}

/// Calls a machine as if its timer had expired.
#[pg_extern(volatile, parallel_unsafe)]
fn pgraft_machine_wake(name: Option<Text>) -> Json {
    let woken = name_of(name).and_then(|name| {
        may_change(&name)?;
        carry_out(&name, &Change::Wake { machine: name.clone() }, ChangeOptions::default())
    });
    woken.unwrap_or_else(|error| error.raise())
}

/// Sets limits of a machine. `limits` is a JSON object of names and numbers.
#[pg_extern(volatile, parallel_unsafe)]
fn pgraft_machine_limits(name: Option<Text>, limits: Option<Json>) -> Json {
    let limited = name_of(name).and_then(|name| {
        may_change(&name)?;
        let limits = limits.ok_or_else(|| SqlError::null_argument("limits"))?;
        let limits = limits_of(Some(limits))?;
        if limits.is_empty() {
            let error = SqlError::invalid("limits must contain at least one limit");
            return Err(error.hint(limits_hint()));
        }
        let change = Change::Limit { machine: name.clone(), limits };
        carry_out(&name, &change, ChangeOptions::default())
    });
    limited.unwrap_or_else(|error| error.raise())
}

/// Permanently removes a machine with all its rows.
#[pg_extern(volatile, parallel_unsafe)]
fn pgraft_machine_remove(name: Option<Text>) -> Json {
    let removed = name_of(name).and_then(|name| {
        may_change(&name)?;
        let expect = current_module(&name)?;
        let change = Change::Remove { machine: name.clone(), expect };
        carry_out(&name, &change, ChangeOptions::default())
    });
    removed.unwrap_or_else(|error| error.raise())
}

/// Deletes the copy of a machine's rows that an upgrade has kept.
#[pg_extern(volatile, parallel_unsafe)]
fn pgraft_machine_drop_copy(name: Option<Text>) -> Json {
    let dropped = name_of(name).and_then(|name| {
        may_change(&name)?;
        let change = Change::DropCopy { machine: name.clone() };
        carry_out(&name, &change, ChangeOptions::default())
    });
    dropped.unwrap_or_else(|error| error.raise())
}

#[derive(Clone, Copy, Default)]
struct ChangeOptions {
    dry_run: bool,
    force: bool,
    anyway: bool,
}

impl ChangeOptions {
    fn of(dry_run: Option<bool>, force: Option<bool>) -> Result<ChangeOptions, SqlError> {
        Ok(ChangeOptions {
            dry_run: flag(dry_run, "dry_run")?,
            force: flag(force, "force")?,
            anyway: false,
        })
    }
}

fn install(
    name: Option<Text>,
    module: Option<&[u8]>,
    config: Option<Vec<u8>>,
    limits: Option<Json>,
    options: ChangeOptions,
) -> Result<Json, SqlError> {
    let name = name_of(name)?;
    may_change(&name)?;
    let module = check_module(module.ok_or_else(|| SqlError::null_argument("module"))?)?;
    let config = config.ok_or_else(|| SqlError::null_argument("config"))?;
    if config.len() > CONFIG_BYTES_MAX {
        return Err(SqlError::too_long("config", config.len(), CONFIG_BYTES_MAX));
    }
    let limits = limits_of(limits)?;
    if find(&name)?.is_some() {
        // Applying the change would fail as well. This check avoids sending the module for nothing.
        return Err(SqlError::new(
            PgSqlErrorCode::ERRCODE_DUPLICATE_OBJECT,
            format!("state machine \"{name}\" already exists"),
        )
        .hint("Choose another name, or use pgraft_machine_upgrade."));
    }
    stage(&name, module)?;
    let (machine, sha256) = (name.clone(), module.sha256());
    carry_out(&name, &Change::Install { machine, sha256, config, limits }, options)
}

fn upgrade(
    name: Option<Text>,
    module: Option<&[u8]>,
    [keep_copy, any_version]: [Option<bool>; 2],
    limits: Option<Json>,
    options: ChangeOptions,
) -> Result<Json, SqlError> {
    let name = name_of(name)?;
    let keep_copy = flag(keep_copy, "keep_copy")?;
    let any_version = flag(any_version, "any_version")?;
    let limits = limits_of(limits)?;
    if module.is_some() || keep_copy || !limits.is_empty() {
        may_change(&name)?;
    }
    let limits = if module.is_some() { limits } else { with_built_in_limits(&name, limits) };
    let bytes = module.map_or_else(|| built_in(&name), Ok)?;
    let module = check_module(bytes)?;
    let expect = current_module(&name)?;
    stage(&name, module)?;
    let (machine, sha256) = (name.clone(), module.sha256());
    let change = Change::Upgrade { machine, sha256, expect, any_version, keep_copy, limits };
    carry_out(&name, &change, options)
}

fn roll_back(
    name: Option<Text>,
    restore: Option<bool>,
    options: ChangeOptions,
) -> Result<Json, SqlError> {
    let name = name_of(name)?;
    let restore = flag(restore, "restore")?;
    may_change(&name)?;
    let expect = current_module(&name)?;
    let change = Change::Rollback { machine: name.clone(), expect, restore };
    carry_out(&name, &change, options)
}

fn name_of(name: Option<Text>) -> Result<String, SqlError> {
    let Text(name) = name.ok_or_else(|| SqlError::null_argument("name"))?;
    if is_name(&name) {
        return Ok(name);
    }
    let error = SqlError::invalid(format!("\"{name}\" cannot be the name of a state machine"));
    Err(error.hint(format!(
        "A name is a lower-case letter and up to {} lower-case letters, digits, _ and -; \
         \"machines\" is reserved.",
        NAME_BYTES_MAX - 1
    )))
}

/// Refuses the machine that appoints the primary. Any change of its rows or its rules could lose
/// commits, so it can only move to the module in this library.
pub(super) fn may_change(machine: &str) -> Result<(), SqlError> {
    if machine != system::FAILOVER {
        return Ok(());
    }
    Err(SqlError::new(
        PgSqlErrorCode::ERRCODE_INSUFFICIENT_PRIVILEGE,
        format!("only pgraft run can change the state machine \"{machine}\""),
    )
    .hint("Use pgraft_switchover and the functions that begin with pgraft_failover."))
}

fn flag(value: Option<bool>, name: &str) -> Result<bool, SqlError> {
    value.ok_or_else(|| SqlError::null_argument(name))
}

fn limits_of(limits: Option<Json>) -> Result<NewLimits, SqlError> {
    let Some(Json(text)) = limits else { return Ok(NewLimits::new()) };
    let value: Value = serde_json::from_str(&text).map_err(SqlError::protocol)?;
    let wrong = |what: String| SqlError::invalid(what).hint(limits_hint());
    let Value::Object(values) = value else {
        return Err(wrong(format!("limits is {text}, not an object of names and numbers")));
    };
    let limit = |(name, value): (&String, &Value)| {
        let limit =
            LimitName::parse(name).ok_or_else(|| wrong(format!("there is no limit \"{name}\"")))?;
        let value = value
            .as_u64()
            .ok_or_else(|| wrong(format!("limit {name} is {value}, not a whole number")))?;
        Ok((limit, value))
    };
    values.iter().map(limit).collect()
}

fn limits_hint() -> String {
    format!("Valid limits are {}.", LimitName::ALL.map(LimitName::as_str).join(", "))
}

/// The module of a built-in machine that is included in this library.
fn built_in(name: &str) -> Result<&'static [u8], SqlError> {
    if name == system::FAILOVER {
        return Ok(pgraft_bundle::failover().component);
    }
    let found = pgraft_bundle::modules().iter().find(|module| module.name == name);
    found.map(|module| module.component).ok_or_else(|| {
        SqlError::null_argument("module").hint(format!(
            "\"{name}\" is not a built-in state machine, so the argument module is required."
        ))
    })
}

fn check_module(bytes: &[u8]) -> Result<Module<'_>, SqlError> {
    let most = usize::try_from(MODULE_BYTES_MAX).expect("16 MiB");
    if bytes.len() > most {
        return Err(SqlError::too_long("module", bytes.len(), most));
    }
    Module::new(bytes).map_err(SqlError::invalid)
}

/// Sends the module to the cluster, part by part.
fn stage(machine: &str, module: Module<'_>) -> Result<(), SqlError> {
    let size = module.size();
    for (there, part) in module.stage() {
        let staged = call_node(part).and_then(|answer| {
            outcome(answer, |rejection| SqlError::machine_rejection(machine, rejection))
        });
        if let Err(error) = staged {
            // Parts that have arrived change no machine and can be used by the next attempt. So an
            // unknown outcome of this step is harmless.
            return Err(if error.is_unknown() {
                let detail = format!("The module was sent up to byte {there} of {size}.");
                error
                    .with_code(PgSqlErrorCode::ERRCODE_CANNOT_CONNECT_NOW)
                    .detail(detail)
                    .hint("No state machine was changed. Try again.")
            } else {
                error
            });
        }
        crate::user_code::check_for_interrupts();
    }
    Ok(())
}

fn carry_out(machine: &str, change: &Change, options: ChangeOptions) -> Result<Json, SqlError> {
    let report: Value = match send(change, options)? {
        Answer::Json(report) => serde_json::from_str(&report).map_err(SqlError::protocol)?,
        answer => {
            let refused = |rejection: &_| SqlError::machine_rejection(machine, rejection);
            json!({ "index": outcome(answer, refused)?.0, "warnings": [] })
        }
    };
    let warnings = &report["warnings"];
    let texts = warnings.as_array().into_iter().flatten().chain([&report["refusal"]]);
    texts.filter_map(Value::as_str).for_each(warn);
    let done = json!({ "machine": machine, "index": report["index"], "warnings": warnings });
    Ok(Json::of(if options.dry_run { &report } else { &done }))
}

/// Sends a change, shows its progress, and returns the last answer.
fn send(change: &Change, options: ChangeOptions) -> Result<Answer, SqlError> {
    let ChangeOptions { dry_run, force, anyway } = options;
    let timeout = settings::request_timeout().max(CHANGE_TIMEOUT_MIN);
    let op = Op::FollowChange { change: change.encode(), dry_run, force, anyway };
    let mut answers = Answers::to(op, timeout)?;
    loop {
        match answers.next() {
            Ok(Answer::Chunk(text)) if text.is_empty() => {}
            Ok(Answer::Chunk(text)) => notice!("{}", String::from_utf8_lossy(&text)),
            Err(error) if error.is_unsupported() && !matches!(change, Change::Wake { .. }) => {
                if matches!(change, Change::Upgrade { .. } | Change::Rollback { .. }) {
                    warn(OLDER_NODE);
                }
                let op = Op::Change { change: change.encode(), dry_run, force };
                return call_node_within(op, timeout);
            }
            last => return last,
        }
    }
}

fn warn(text: &str) {
    SqlError::new(PgSqlErrorCode::ERRCODE_WARNING, text).log(PgLogLevel::WARNING);
}

fn find(name: &str) -> Result<Option<Value>, SqlError> {
    Ok(list(false)?.into_iter().find(|machine| machine["name"] == name))
}

/// The module that a machine runs or is migrating to. The change is rejected if another change has
/// replaced this module in the meantime.
fn current_module(name: &str) -> Result<Sha256Bytes, SqlError> {
    let machine = find(name)?.ok_or_else(|| {
        SqlError::new(
            PgSqlErrorCode::ERRCODE_UNDEFINED_OBJECT,
            format!("state machine \"{name}\" does not exist"),
        )
        .hint("The view pgraft.machines lists all state machines.")
    })?;
    let text = machine["migrating_to"].as_str().or(machine["sha256"].as_str()).unwrap_or("");
    hash_of(text).ok_or_else(|| SqlError::protocol(format!("\"{text}\" as the hash of a module")))
}

fn hash_of(hex: &str) -> Option<Sha256Bytes> {
    let digits: Option<Vec<u8>> =
        hex.chars().map(|digit| u8::try_from(digit.to_digit(16)?).ok()).collect();
    let bytes: Vec<u8> = digits?.chunks_exact(2).map(|pair| pair[0] << 4 | pair[1]).collect();
    bytes.try_into().ok()
}
