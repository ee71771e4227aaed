//! `pgraft kv`: reads and writes the key-value store.

mod history;

use std::time::Duration;

use clap::Subcommand;
use pgraft_client::pages::{Pager, Span};
use pgraft_client::{Client, ClientError, Rejection};
use pgraft_kv::{
    Command as Change, DeleteRange, KeyValue, Put, Query, RangeReply, RangeRequest,
    Rejection as Refusal, Reply,
};
use pgraft_node::rpc::Op;
use serde_json::{Value, json};

use super::{Connection, Error, show, txn};

pub(super) const MACHINE: &str = "kv";

#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// Write a key.
    Put {
        /// The key, 1 to 2000 bytes.
        key: String,
        /// The value, up to 2,000,000 bytes.
        value: String,
        /// Lease to which the key is attached; 0 = none.
        #[arg(long, default_value_t = 0, value_parser = lease_id, allow_negative_numbers = true)]
        lease: i64,
    },
    /// Read a key. The exit code is 1 if it does not exist.
    Get {
        /// The key.
        key: String,
        /// Read this node's state, which may be out of date.
        #[arg(long)]
        stale: bool,
        /// Read the state at this revision; 0 = the current one.
        #[arg(long, default_value_t = 0)]
        revision: i64,
    },
    /// Delete a key, or all keys with a prefix.
    Del {
        /// The key.
        key: String,
        /// Delete all keys that start with KEY.
        #[arg(long)]
        prefix: bool,
    },
    /// List keys and values.
    Range {
        /// List only keys that start with this prefix. Default: all keys.
        #[arg(default_value = "")]
        prefix: String,
        /// Maximum number of keys; 0 = no limit.
        #[arg(long, default_value_t = 0)]
        limit: i64,
        /// Read the state at this revision; 0 = the current one.
        #[arg(long, default_value_t = 0)]
        revision: i64,
        /// Do not show the values.
        #[arg(long)]
        keys_only: bool,
        /// Read this node's state, which may be out of date.
        #[arg(long)]
        stale: bool,
    },
    /// Compare values, then run one of two lists of operations, all at one revision.
    Txn(txn::Arguments),
    /// List the changes of a key, or of all keys with a prefix, from the oldest to the newest.
    History(history::Arguments),
    /// Delete the history before a revision. The current values stay.
    Compact {
        /// The oldest revision that can still be read afterwards.
        #[arg(value_parser = clap::value_parser!(i64).range(1..))]
        revision: i64,
    },
}

pub(super) fn run(connection: &Connection, command: Command) -> Result<(), Error> {
    match command {
        Command::Put { key, value, lease } => {
            let put = Put { lease, ..Put::new(key, value) };
            let reply = change_with_lease(connection, &Change::Put(put), lease)?;
            print(connection, &reply)
        }
        Command::Get { key, stale, revision } => {
            let request = RangeRequest { revision, ..RangeRequest::key(key.clone()) };
            let reply = read(connection, request, stale)?;
            match &reply {
                Reply::Range(range) if range.kvs.is_empty() => {
                    Err(Error::Other(format!("key \"{key}\" does not exist")))
                }
                Reply::Range(range) if !connection.json => {
                    println!("{}", show::text(&range.kvs[0].value));
                    Ok(())
                }
                reply => print(connection, reply),
            }
        }
        Command::Del { key, prefix } => {
            let range =
                if prefix { DeleteRange::prefix(key.as_bytes()) } else { DeleteRange::key(key) };
            print(connection, &change(connection, &Change::DeleteRange(range))?)
        }
        Command::Range { prefix, limit, revision, keys_only, stale } => {
            let pager = Pager::new([Span::prefix(prefix.as_bytes())], keys_only);
            let whole = RangeRequest { limit, revision, ..RangeRequest::prefix(prefix.as_bytes()) };
            list(connection, pager, whole, stale)
        }
        Command::Txn(arguments) => {
            let txn = arguments.parse().map_err(Error::Other)?;
            print(connection, &change(connection, &Change::Txn(txn))?)
        }
        Command::History(arguments) => history::list(connection, &arguments),
        Command::Compact { revision } => history::compact(connection, revision),
    }
}

/// Prints a range. It is read in pages, all at the revision of the first one.
fn list(
    connection: &Connection,
    mut pager: Pager,
    mut whole: RangeRequest,
    stale: bool,
) -> Result<(), Error> {
    let time_limit = Duration::from_millis(connection.timeout.into());
    let mut client = Client::connect(&connection.socket, time_limit)?;
    let limit = if whole.limit > 0 { whole.limit } else { i64::MAX };
    let mut all = RangeReply::default();
    while !all.more {
        let mut page = match client.next_page(&mut pager, whole.revision, stale) {
            Ok(Some(page)) => page,
            Ok(None) => break,
            Err(ClientError::Rejected(Rejection { code, message })) => {
                return Err(Error::Rejected { code, message });
            }
            Err(error) => return Err(error.into()),
        };
        if all.revision == 0 {
            all.revision = page.revision;
            whole.revision = if whole.revision > 0 { whole.revision } else { page.revision };
        }
        let room = usize::try_from(limit - all.count).unwrap_or(usize::MAX);
        all.more = page.kvs.len() > room;
        page.kvs.truncate(room);
        all.count += page.kvs.len() as i64;
        match connection.json {
            true => all.kvs.append(&mut page.kvs),
            false => print_pairs(&page.kvs),
        }
    }
    if all.more
        && let Reply::Range(counted) =
            read(connection, RangeRequest { count_only: true, ..whole }, stale)?
    {
        all.count = counted.count;
    }
    print(connection, &Reply::Range(all))
}

pub(super) fn change(connection: &Connection, command: &Change) -> Result<Reply, Error> {
    let op = Op::Command { machine: MACHINE.to_owned(), payload: command.encode() };
    decode(&connection.ask_machine(op)?.1)
}

/// Like [`change`], for a command that needs the lease `id`.
pub(super) fn change_with_lease(
    connection: &Connection,
    command: &Change,
    id: i64,
) -> Result<Reply, Error> {
    change(connection, command).map_err(|error| match is_refused(&error, Refusal::LeaseNotFound) {
        true => explained(error, &no_lease(id)),
        false => error,
    })
}

pub(super) fn no_lease(id: i64) -> String {
    format!("lease {id} has ended or never existed; `pgraft lease grant` creates a new one")
}

/// Reads the id of a lease: decimal as in SQL, or hexadecimal after `0x`.
pub(super) fn lease_id(text: &str) -> Result<i64, &'static str> {
    let id = match text.strip_prefix("0x") {
        Some(digits) => u64::from_str_radix(digits, 16).map(u64::cast_signed),
        None => text.parse(),
    };
    id.map_err(|_| "the id of a lease is a number; write 0x before an id that etcdctl has printed")
}

pub(super) fn is_refused(error: &Error, refusal: Refusal) -> bool {
    matches!(error, Error::Rejected { code, .. } if *code == refusal.code())
}

/// Adds an explanation to a rejection. The machine uses etcd's messages, which name no values.
pub(super) fn explained(error: Error, explanation: &str) -> Error {
    match error {
        Error::Rejected { code, message } => {
            Error::Rejected { code, message: format!("{message}: {explanation}") }
        }
        other => other,
    }
}

/// The error for a reply of the wrong type.
pub(super) fn unexpected(reply: &Reply) -> Error {
    Error::Other(format!("the node answered {reply:?}"))
}

pub(super) fn read(
    connection: &Connection,
    request: RangeRequest,
    stale: bool,
) -> Result<Reply, Error> {
    query(connection, &Query::Range(request), stale)
}

pub(super) fn query(connection: &Connection, query: &Query, stale: bool) -> Result<Reply, Error> {
    let payload = query.encode();
    decode(&connection.ask_machine(Op::Query { machine: MACHINE.to_owned(), payload, stale })?.1)
}

fn decode(reply: &[u8]) -> Result<Reply, Error> {
    Reply::decode(reply).map_err(|error| Error::Other(error.to_string()))
}

fn print(connection: &Connection, reply: &Reply) -> Result<(), Error> {
    if connection.json {
        println!("{}", as_json(reply));
    } else {
        print_plain(reply);
    }
    Ok(())
}

fn print_pairs(pairs: &[KeyValue]) {
    for kv in pairs {
        println!("{}\t{}", show::text(&kv.key), show::text(&kv.value));
    }
}

fn print_plain(reply: &Reply) {
    match reply {
        Reply::Put { revision, .. } => println!("OK revision {revision}"),
        Reply::DeleteRange { deleted, revision, .. } => {
            println!("deleted {deleted} revision {revision}");
        }
        Reply::Range(range) => {
            print_pairs(&range.kvs);
            if range.more {
                println!("... {} keys in all", range.count);
            }
        }
        Reply::Txn(txn) => {
            println!("{}", if txn.succeeded { "succeeded" } else { "failed" });
            txn.responses.iter().for_each(print_plain);
        }
        other => println!("{other:?}"),
    }
}

fn as_json(reply: &Reply) -> Value {
    match reply {
        Reply::Put { revision, prev_kv } => {
            json!({ "revision": revision, "prev_kv": prev_kv.as_ref().map(show::pair) })
        }
        Reply::DeleteRange { revision, deleted, prev_kvs } => {
            let pairs: Vec<Value> = prev_kvs.iter().map(show::pair).collect();
            json!({ "revision": revision, "deleted": deleted, "prev_kvs": pairs })
        }
        Reply::Range(range) => {
            let kvs: Vec<Value> = range.kvs.iter().map(show::pair).collect();
            json!({
                "revision": range.revision, "kvs": kvs, "more": range.more, "count": range.count
            })
        }
        Reply::Txn(txn) => {
            let responses: Vec<Value> = txn.responses.iter().map(as_json).collect();
            json!({
                "revision": txn.revision, "succeeded": txn.succeeded, "responses": responses
            })
        }
        other => Value::String(format!("{other:?}")),
    }
}
