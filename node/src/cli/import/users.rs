//! Writes the users and roles of etcd. They replace those with the same names.

use pgraft_host::{Change, HostCode};
use pgraft_node::rpc::Op;
use pgraft_node::staging::Module;
use serde_json::{Value, json};

use super::source::Summary;
use crate::{Connection, Error, outcome};

const AUTH: &str = "auth";
/// Time limit for installing the state machine. All voters compile it first.
const INSTALL_MS_MAX: u32 = 120_000;

pub(super) fn write(connection: &Connection, summary: &Summary) -> Result<(), Error> {
    if summary.users.is_empty() && summary.roles.is_empty() {
        return Ok(());
    }
    install(connection)?;
    let send = |command: Value| {
        let payload = command.to_string().into_bytes();
        connection.ask_machine(Op::Command { machine: AUTH.to_owned(), payload }).map(drop)
    };
    // Returns whether the machine has accepted it. While it is enabled, it keeps `root`.
    let try_send = |command| match send(command) {
        Err(Error::Rejected { .. }) => Ok(false),
        sent => sent.map(|()| true),
    };
    for role in &summary.roles {
        try_send(json!({ "role_delete": role.name }))?;
        try_send(json!({ "role_add": role.name }))?;
        for it in &role.permissions {
            let kind = ["read", "write", "read_write"].get(it.perm_type as usize);
            let permission =
                json!({ "keys": { "key": it.key, "range_end": it.range_end }, "kind": kind });
            send(
                json!({ "role_grant_permission": { "role": role.name, "permission": permission } }),
            )?;
        }
    }
    for user in &summary.users {
        let has_password = !user.options.is_some_and(|options| options.no_password);
        let fields =
            json!({ "name": user.name, "password_hash": has_password.then_some(&user.password) });
        try_send(json!({ "user_delete": user.name }))?;
        if !try_send(json!({ "user_add": fields }))? && has_password {
            send(json!({ "user_change_password": fields }))?;
        }
        for role in &user.roles {
            send(json!({ "user_grant_role": { "user": user.name, "role": role } }))?;
        }
    }
    if summary.is_auth_enabled {
        send(json!("enable"))?;
        // During this time, a node may still serve the keys without a login.
        std::thread::sleep(pgraft_etcd::NOTICED_AFTER);
    }
    Ok(())
}

fn install(connection: &Connection) -> Result<(), Error> {
    let (machine, payload) = (AUTH.to_owned(), json!("status").to_string().into_bytes());
    match connection.ask_machine(Op::Query { machine: machine.clone(), payload, stale: false }) {
        Err(Error::Rejected { code, .. }) if code == HostCode::UnknownMachine as u32 => {}
        known => return known.map(drop),
    }
    let module = Module::new(pgraft_bundle::auth().component).map_err(Error::Other)?;
    module.stage().try_for_each(|(_, op)| connection.ask_machine(op).map(drop))?;
    let mut secret = [0_u8; 32];
    getrandom::fill(&mut secret).map_err(|error| Error::Other(error.to_string()))?;
    let config = json!({ "secret": secret }).to_string().into_bytes();
    let change = Change::Install { machine, sha256: module.sha256(), config, limits: Vec::new() };
    let op = Op::Change { change: change.encode(), dry_run: false, force: false };
    outcome(connection.ask_within(INSTALL_MS_MAX, op)?).map(drop)
}
