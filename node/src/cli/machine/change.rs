//! Sends a change of the machines, and shows its progress and its result.

use std::time::Duration;

use clap::Args;
use pgraft_host::Change;
use pgraft_host::limits::LimitName;
use pgraft_node::client::{Client, ClientError};
use pgraft_node::rpc::{Answer, Op};
use serde_json::{Value, json};

use crate::{Connection, Error, outcome};

/// Minimum deadline of a change, in milliseconds. Every voter must compile the module first.
const CHANGE_MS_MIN: u32 = 120_000;

/// Options of a change.
#[derive(Debug, Default, Args)]
pub(crate) struct ChangeOptions {
    /// Limit that differs from its default, name=value.
    #[arg(long = "limit", value_name = "NAME=VALUE", value_parser = limit)]
    pub(super) limits: Vec<(LimitName, u64)>,
    /// Only report what the change would do.
    #[arg(long)]
    pub(super) dry_run: bool,
    /// Require only a majority of the voters to be ready to run the module, not all.
    #[arg(long)]
    pub(super) force: bool,
    #[arg(skip)]
    pub(super) anyway: bool,
}

pub(super) fn limit(text: &str) -> Result<(LimitName, u64), String> {
    let (name, value) = text.split_once('=').ok_or("a limit is name=value")?;
    let known = || LimitName::ALL.map(LimitName::as_str).join(", ");
    let name = LimitName::parse(name)
        .ok_or_else(|| format!("there is no limit \"{name}\"; there are {}", known()))?;
    let value = value.parse().map_err(|_| format!("\"{value}\" is not a number"))?;
    Ok((name, value))
}

pub(super) fn submit(
    connection: &Connection,
    change: &Change,
    options: &ChangeOptions,
) -> Result<(), Error> {
    // The entry of a rollback has no limits, so a second one sets them.
    let limits = match change {
        Change::Rollback { machine, .. } if !options.limits.is_empty() => {
            Some(Change::Limit { machine: machine.clone(), limits: options.limits.clone() })
        }
        _ => None,
    };
    if let Some(limits) = &limits {
        send(connection, limits, &ChangeOptions { dry_run: true, ..ChangeOptions::default() })?;
    }
    let report = send(connection, change, options)
        .map_err(|error| Error::Other(with_flags(&error.to_string())))?;
    if options.dry_run {
        println!("{report}");
        let Some(refusal) = report["refusal"].as_str() else { return Ok(()) };
        // With --json, the report remains the only line of the output.
        eprintln!("pgraft: {}", with_flags(refusal));
        std::process::exit(1);
    }
    let second = limits.map(|limits| send(connection, &limits, options)).transpose()?;
    let reports = [&report].into_iter().chain(&second);
    let warnings = reports.filter_map(|report| report["warnings"].as_array()).flatten();
    let warnings: Vec<&str> = warnings.filter_map(Value::as_str).collect();
    if !connection.json {
        warnings.iter().for_each(|warning| eprintln!("warning: {warning}"));
    }
    let index = &report["index"];
    let json = json!({ "index": index, "warnings": warnings });
    connection.print(&json, &format!("OK at index {index}"));
    Ok(())
}

/// A refusal names the argument in SQL. The nodes store its text, so they must all keep it.
fn with_flags(refusal: &str) -> String {
    let refusal = refusal.replace(" (restore => true)", ""); // It follows the flag.
    refusal.replace("any_version => true", "--any-version").replace("restore => true", "--restore")
}

fn send(connection: &Connection, change: &Change, options: &ChangeOptions) -> Result<Value, Error> {
    let ChangeOptions { dry_run, force, anyway, .. } = *options;
    let deadline = Duration::from_millis(connection.timeout.max(CHANGE_MS_MIN).into());
    let mut client = Client::connect(&connection.socket, deadline)?;
    let op = Op::FollowChange { change: change.encode(), dry_run, force, anyway };
    let mut answer = match client.ask(op) {
        Err(ClientError::Unsupported { .. }) if !matches!(change, Change::Wake { .. }) => {
            if matches!(change, Change::Upgrade { .. } | Change::Rollback { .. }) {
                eprintln!("warning: {}", pgraft_node::staging::OLDER_NODE);
            }
            client.ask(Op::Change { change: change.encode(), dry_run, force })?
        }
        answer => answer?,
    };
    while let Answer::Chunk(text) = answer {
        if !text.is_empty() && !connection.json {
            eprintln!("{}", String::from_utf8_lossy(&text));
        }
        answer = client.next_answer()?;
    }
    match answer {
        Answer::Json(text) => {
            serde_json::from_str(&text).map_err(|it| Error::Other(it.to_string()))
        }
        Answer::Failed(failure) => Err(Error::Failed(failure)),
        answer => Ok(json!({ "index": outcome(answer)?.0 })),
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_refusal_names_flags_and_no_arguments_of_sql() {
        for (refusal, shown) in [
            ("use any_version => true to install it", "use --any-version to install it"),
            ("restore => true brings the old rows back", "--restore brings the old rows back"),
            ("with --restore (restore => true)", "with --restore"),
        ] {
            assert_eq!(super::with_flags(refusal), shown);
        }
    }
}
