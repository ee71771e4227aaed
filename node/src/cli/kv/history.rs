//! `pgraft kv history` and `pgraft kv compact`: read and delete old revisions.

use clap::Args;
use pgraft_kv::{
    Command, Event, EventKind, HistoryReply, HistoryRequest, LargeRevision, PageRequest, Query,
    RangeRequest, Rejection, Reply,
};
use pgraft_node::rpc::Op;
use serde_json::{Value, json};

use super::{MACHINE, change, explained, is_refused, query, unexpected};
use crate::{Connection, Error, show};

#[derive(Debug, Args)]
pub(crate) struct Arguments {
    /// The key.
    key: String,
    /// List the changes of all keys that start with KEY.
    #[arg(long)]
    prefix: bool,
    /// The first revision to list. Default: the oldest one that is not compacted.
    #[arg(long, value_name = "REVISION", value_parser = clap::value_parser!(i64).range(1..))]
    from: Option<i64>,
    /// Read this node's state, which may be out of date.
    #[arg(long)]
    stale: bool,
}

/// Prints the changes up to the revision that is current at the first reply.
pub(super) fn list(connection: &Connection, arguments: &Arguments) -> Result<(), Error> {
    let RangeRequest { key, range_end, .. } = match (arguments.prefix, arguments.key.as_bytes()) {
        (true, prefix) => RangeRequest::prefix(prefix),
        (false, []) => {
            return Err(Error::Other("the key is empty; add --prefix to list all keys".to_owned()));
        }
        (false, key) => RangeRequest::key(key),
    };
    let start_revision = match arguments.from {
        Some(revision) => revision,
        None => *revisions(connection, arguments.stale)?.start(),
    };
    let mut request = HistoryRequest { key, range_end, start_revision };
    let (mut last, mut collected) = (i64::MAX, Vec::new());
    while request.start_revision <= last {
        let reply = query(connection, &Query::History(request.clone()), arguments.stale);
        let page = match reply {
            Ok(Reply::History(page)) => page,
            Ok(other) => return Err(unexpected(&other)),
            Err(error) if is_refused(&error, Rejection::RevisionTooLarge) => {
                large_revision(connection, LargeRevision::new(request.clone()))?
            }
            Err(error) if is_refused(&error, Rejection::Compacted) => {
                let oldest = *revisions(connection, arguments.stale)?.start();
                let asked = request.start_revision;
                let why = format!("revision {asked} is deleted; use --from {oldest} or higher");
                return Err(explained(error, &why));
            }
            Err(error) => return Err(error),
        };
        last = last.min(page.revision);
        for event in page.events.iter().filter(|event| event.kv.mod_revision <= last) {
            match connection.json {
                true => collected.push(as_json(event)),
                false => println!("{}", as_line(event)),
            }
        }
        request.start_revision = page.next_revision;
    }
    if connection.json {
        println!("{}", json!({ "revision": last, "events": collected }));
    }
    Ok(())
}

fn large_revision(
    connection: &Connection,
    mut parts: LargeRevision,
) -> Result<HistoryReply, Error> {
    loop {
        // This node has the revision, because it has just refused it.
        let query = Op::Query { machine: MACHINE.to_owned(), payload: parts.query(), stale: true };
        let whole = parts.accept(&connection.ask_machine(query)?.1);
        if let Some(whole) = whole.map_err(|error| Error::Other(error.to_string()))? {
            return Ok(whole);
        }
    }
}

pub(super) fn compact(connection: &Connection, revision: i64) -> Result<(), Error> {
    match change(connection, &Command::Compact { revision }) {
        Ok(Reply::Compact { revision: current }) => {
            let json = json!({ "revision": current, "compact_revision": revision });
            connection.print(&json, &format!("compacted revision {revision}"));
            Ok(())
        }
        Ok(other) => Err(unexpected(&other)),
        Err(error @ Error::Rejected { .. }) => {
            let Ok(kept) = revisions(connection, false) else { return Err(error) };
            let (oldest, current) = kept.into_inner();
            let why = format!(
                "cannot compact revision {revision}; the history begins at revision {oldest} and \
                 ends at {current}"
            );
            Err(explained(error, &why))
        }
        Err(error) => Err(error),
    }
}

/// The revisions that can be read.
fn revisions(connection: &Connection, stale: bool) -> Result<std::ops::RangeInclusive<i64>, Error> {
    // Version 1.0.0 of the module knows only the query for the status, which reads every key.
    let reply = match query(connection, &Query::Page(PageRequest::default()), stale) {
        Err(Error::Rejected { .. }) => query(connection, &Query::Status, stale),
        reply => reply,
    };
    let (compacted, current) = match reply? {
        Reply::Page(page) => (page.compact_revision, page.revision),
        Reply::Status(status) => (status.compact_revision, status.revision),
        other => return Err(unexpected(&other)),
    };
    Ok(compacted.max(1)..=current)
}

fn as_line(event: &Event) -> String {
    let (revision, key) = (event.kv.mod_revision, show::text(&event.kv.key));
    match event.kind {
        EventKind::Put => format!("{revision}\tput\t{key}\t{}", show::text(&event.kv.value)),
        EventKind::Delete => format!("{revision}\tdelete\t{key}"),
    }
}

fn as_json(event: &Event) -> Value {
    match event.kind {
        EventKind::Put => json!({ "type": "put", "kv": show::pair(&event.kv) }),
        EventKind::Delete => {
            let key = show::json(&event.kv.key);
            json!({ "type": "delete", "kv": { "key": key, "mod_revision": event.kv.mod_revision } })
        }
    }
}
