//! `pgraft failover remove`. If a server removes itself, its `pgraft run` can end before it
//! answers. This command then recognizes the success by a file in the node's data directory.

use pgraft_run_types::control::{Request, Response};
use serde_json::json;

use super::{PROMOTION_TIME, QUESTION_TIME, carry_out, send};
use crate::{Connection, Error};

pub(super) fn run(connection: &Connection, name: &str) -> Result<(), Error> {
    // `Own` lists only the local server, which cannot be asked after its removal.
    let own = send(connection, &Request::Own, QUESTION_TIME)?;
    let own = if let Response::Servers(it) = own { it.servers } else { Vec::new() };
    let is_own = own.iter().any(|it| it.name == name);
    let result = carry_out(connection, &Request::Remove(name.to_owned()), PROMOTION_TIME);
    // A server that is removed ends before it answers, and leaves a file that says why.
    if result.is_ok()
        || !is_own
        || !connection.socket.parent().is_some_and(pgraft_node::was_removed)
    {
        return result;
    }
    let mut message = format!("{name} is removed");
    // A server keeps the database from before a restore or an upgrade, for `--undo`.
    if own.iter().any(|it| !it.eras.kept.is_empty()) {
        message += "\n--undo can no longer use its kept databases";
    }
    connection.print(&json!({ "message": message, "name": name }), &message);
    Ok(())
}
