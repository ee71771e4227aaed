//! SQL functions that add and remove nodes. They work on every node.

use std::cell::Cell;

use pgrx::prelude::*;

use pgraft_core::address::Address;
use pgraft_core::rpc::{Answer, Op};
use pgraft_core::status::State;
use pgraft_host::Rejection;
use pgraft_membership::{Command, ID_MAX, Rejection as Refused, Role};

use crate::client::{call_machine, call_node};
use crate::shared_status::{Phase, shared_status};
use crate::sql::types::Text;
use crate::sql_error::SqlError;

/// Adds a node as a learner. It becomes a voter automatically once it has caught up. Start the new
/// node with `pgraft.initial_cluster_state = 'existing'`. The member then takes that node's name.
///
/// Returns true when the new member list is durable on a majority of the nodes.
#[pg_extern(volatile, parallel_unsafe)]
fn pgraft_add_node(node_id: Option<i32>, address: Option<Text>, port: Option<i32>) -> bool {
    let named = id_of(node_id).and_then(|id| add(id, address, port, None));
    named.unwrap_or_else(|error| error.raise())
}

/// Like `pgraft_add_node(integer, text, integer)`, for a node that is not named after its id.
/// Other nodes accept its certificate only if this name is in it.
#[pg_extern(volatile, parallel_unsafe, name = "pgraft_add_node")]
fn pgraft_add_named_node(
    node_id: Option<i32>,
    address: Option<Text>,
    port: Option<i32>,
    name: Option<Text>,
) -> bool {
    let named = id_of(node_id).and_then(|id| {
        let Text(name) = name.ok_or_else(|| SqlError::null_argument("name"))?;
        add(id, address, port, Some(name))
    });
    named.unwrap_or_else(|error| error.raise())
}

/// Permanently removes a node. A leader transfers leadership first.
///
/// Returns true when the other nodes no longer need it, so that its server can be stopped.
#[pg_extern(volatile, parallel_unsafe)]
fn pgraft_remove_node(node_id: Option<i32>) -> bool {
    remove(node_id).unwrap_or_else(|error| error.raise())
}

/// Why this server's node does not take part in the cluster; NULL if it does.
#[pg_extern(volatile, parallel_restricted)]
fn pgraft_get_finding() -> Option<Text> {
    let shared = shared_status().unwrap_or_else(|error| error.raise());
    if shared.phase() == Phase::Removed {
        return Some(Text("it was removed from the cluster".to_owned()));
    }
    shared.fresh().filter(|status| status.state == State::Excluded)?;
    call_node(Op::Status).ok()?.into_report().ok()?.finding.map(Text)
}

/// Makes this server's node a new member under its old name, and returns the new id.
#[pg_extern(volatile, parallel_unsafe)]
fn pgraft_rejoin() -> i64 {
    let answer = call_node(Op::Rejoin);
    let rejoined = answer.and_then(|answer| answer.into_rejoined().map_err(SqlError::protocol));
    let rejoined = rejoined.unwrap_or_else(|error| error.raise());
    if let Some(folder) = rejoined.old_files {
        notice!("the old files of the node are in {folder}");
    }
    i64::try_from(rejoined.id).expect("ids end at ID_MAX")
}

/// Makes another node the leader.
#[pg_extern(volatile, parallel_unsafe)]
fn pgraft_transfer_leadership(target_node_id: Option<i32>) -> bool {
    let transferred = id_of(target_node_id).and_then(|to| match call_node(Op::Transfer { to })? {
        Answer::Done => Ok(true),
        _ => Err(SqlError::protocol("leadership was not transferred")),
    });
    transferred.unwrap_or_else(|error| error.raise())
}

fn add(
    id: u64,
    address: Option<Text>,
    port: Option<i32>,
    name: Option<String>,
) -> Result<bool, SqlError> {
    let Text(host) = address.ok_or_else(|| SqlError::null_argument("address"))?;
    let port = port.ok_or_else(|| SqlError::null_argument("port"))?;
    // Adds the brackets to an IPv6 address that has none, for example one of the type inet.
    let host =
        if host.contains(':') && !host.starts_with('[') { format!("[{host}]") } else { host };
    let address = Address::parse(&format!("{host}:{port}")).map_err(|why| {
        SqlError::invalid(why.to_string())
            .hint("Give a host name or an IP address, and a port from 1 to 65535.")
    })?;
    let add = |name| Command::Add { id, name, address: address.to_string() };
    if let Some(name) = name {
        return command(&add(name));
    }
    // The server of another member can have the name that this id suggests.
    let is_taken = Cell::new(false);
    let payload = add(format!("node{id}")).encode();
    let added = call_machine(Op::Command { machine: "membership".to_owned(), payload }, |why| {
        is_taken.set(why.code == Refused::DuplicateName(String::new(), 0).code());
        refused(why)
    });
    if is_taken.get() { command(&add(format!("unnamed{id}"))) } else { added.map(|_| true) }
}

fn remove(node_id: Option<i32>) -> Result<bool, SqlError> {
    command(&Command::Remove { id: id_of(node_id)? })
}

fn id_of(node_id: Option<i32>) -> Result<u64, SqlError> {
    let node_id = node_id.ok_or_else(|| SqlError::null_argument("node_id"))?;
    match u64::try_from(node_id) {
        Ok(id) if (1..=ID_MAX).contains(&id) => Ok(id),
        _ => {
            let most = ID_MAX.min(i32::MAX as u64);
            Err(SqlError::invalid(format!(
                "node_id {node_id} is out of range: it must be between 1 and {most}"
            )))
        }
    }
}

fn command(command: &Command) -> Result<bool, SqlError> {
    let (machine, payload) = ("membership".to_owned(), command.encode());
    call_machine(Op::Command { machine, payload }, refused)?;
    Ok(true)
}

/// Converts rejection codes of the membership machine to SQLSTATEs.
fn refused(rejection: &Rejection) -> SqlError {
    let error = SqlError::rejection(rejection);
    let is = |refused: Refused| refused.code() == rejection.code;
    if is(Refused::UnknownMember(0)) || is(Refused::MemberGone(0)) {
        error.with_code(PgSqlErrorCode::ERRCODE_UNDEFINED_OBJECT)
    } else if is(Refused::Id(0)) {
        // `id_of` has checked the range, so the id must have been used before.
        error
            .with_code(PgSqlErrorCode::ERRCODE_DUPLICATE_OBJECT)
            .hint("Choose a new id. Only that of a removed node that has never run can return.")
    } else if is(Refused::DuplicateName(String::new(), 0))
        || is(Refused::DuplicateAddress(String::new(), 0))
    {
        error.with_code(PgSqlErrorCode::ERRCODE_DUPLICATE_OBJECT)
    } else if is(Refused::Busy(0, Role::Joining)) {
        error
            .with_code(PgSqlErrorCode::ERRCODE_OBJECT_IN_USE)
            .hint("Only one change of membership runs at a time. Try again.")
    } else if is(Refused::LastVoter(0)) {
        error.with_code(PgSqlErrorCode::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE)
    } else {
        error
    }
}
