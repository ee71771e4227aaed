//! `pgraft member`: lists and changes the members of the cluster.

use clap::Subcommand;
use pgraft_membership::{Command as Change, Member, Query, Reply};
use pgraft_node::address::Address;
use pgraft_node::rpc::Op;
use serde_json::json;

use super::{Connection, Error};

const MACHINE: &str = "membership";

#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// List the members.
    List {
        /// Include removed members.
        #[arg(long)]
        all: bool,
    },
    /// Add a member. It starts as a learner and becomes a voter when it has caught up.
    Add {
        /// Name of the new member.
        name: String,
        /// Address at which its peers connect to it, host:port.
        address: String,
        /// Id of the new member; 0 = the next free one.
        #[arg(long, default_value_t = 0)]
        id: u64,
    },
    /// Change the address of a member. Then start its node at the new address.
    Update {
        /// Id of the member.
        id: u64,
        /// Address at which its peers connect to it from now on, host:port.
        address: String,
    },
    /// Remove a member permanently. When this has succeeded, its server can be stopped.
    Remove {
        /// Id of the member.
        id: u64,
    },
    /// Make this node a new member under its old name, if it is excluded or waits to be added. Its
    /// old files are kept.
    Rejoin,
    /// Make a learner a voter immediately.
    Promote {
        /// Id of the member.
        id: u64,
    },
}

pub(super) fn run(connection: &Connection, command: Command) -> Result<(), Error> {
    match command {
        Command::List { all } => list(connection, all),
        Command::Add { name, address, id } => {
            change(connection, &Change::Add { id, name, address: checked(&address)? })
        }
        Command::Update { id, address } => {
            change(connection, &Change::Update { id, address: checked(&address)? })
        }
        Command::Remove { id } => change(connection, &Change::Remove { id }),
        Command::Rejoin => rejoin(connection),
        Command::Promote { id } => change(connection, &Change::Promote { id }),
    }
}

fn checked(address: &str) -> Result<String, Error> {
    let parsed = Address::parse(address);
    let malformed =
        |why: &dyn std::fmt::Display| format!("address \"{address}\" is malformed: {why}");
    parsed.map(|it| it.to_string()).map_err(|why| Error::Other(malformed(&why)))
}

fn change(connection: &Connection, command: &Change) -> Result<(), Error> {
    let op = Op::Command { machine: MACHINE.to_owned(), payload: command.encode() };
    let (index, reply) = connection.ask_machine(op)?;
    let added = match Reply::decode(&reply) {
        Ok(Reply::Added { id }) => Some(id),
        _ => None,
    };
    match (connection.json, added) {
        (true, _) => println!("{}", json!({ "index": index, "id": added })),
        (false, Some(id)) => println!("added node {id}"),
        (false, None) => println!("accepted"),
    }
    Ok(())
}

fn rejoin(connection: &Connection) -> Result<(), Error> {
    let rejoined = connection.ask(Op::Rejoin)?.into_rejoined();
    let rejoined = rejoined.map_err(|error| Error::Other(error.to_string()))?;
    if connection.json {
        println!("{}", json!(rejoined));
        return Ok(());
    }
    println!("joined as node {}", rejoined.id);
    if let Some(folder) = rejoined.old_files {
        println!("the old files are in {folder}");
    }
    Ok(())
}

/// All members, including the removed ones.
pub(super) fn members(connection: &Connection) -> Result<Vec<Member>, Error> {
    let payload = Query::Members.encode();
    let op = Op::Query { machine: MACHINE.to_owned(), payload, stale: false };
    match Reply::decode(&connection.ask_machine(op)?.1) {
        Ok(Reply::Members(members)) => Ok(members),
        _ => Err(Error::Other("the membership machine answered something else".to_owned())),
    }
}

fn list(connection: &Connection, all: bool) -> Result<(), Error> {
    let members = members(connection)?;
    let shown = members.iter().filter(|one| all || one.role != pgraft_membership::Role::Gone);
    if connection.json {
        let shown: Vec<_> = shown.map(as_json).collect();
        println!("{}", json!(shown));
        return Ok(());
    }
    println!("{:>4} {:12} {:22} role", "id", "name", "address");
    for Member { id, name, address, role, .. } in shown {
        println!("{id:>4} {name:12} {address:22} {}", role.name());
    }
    Ok(())
}

fn as_json(member: &Member) -> serde_json::Value {
    json!({
        "id": member.id,
        "name": member.name,
        "address": member.address,
        "role": member.role.name(),
    })
}
