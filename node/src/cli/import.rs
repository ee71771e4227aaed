//! `pgraft import`: copies the keys, leases, users and roles of etcd.

mod bolt;
mod keys;
mod progress;
mod server;
mod snapshot;
mod source;
mod users;

use std::fs::File;
use std::path::{Path, PathBuf};

use clap::Args;
use serde_json::json;

use super::{Connection, Error};

use server::{Login, Server};
use snapshot::Snapshot;
use source::Source;

/// The shortest time limit for one part of the data, in milliseconds.
const TIMEOUT_MS_MIN: u32 = 30_000;

#[derive(Debug, Args)]
pub(super) struct Arguments {
    /// A file of `etcdctl snapshot save`.
    file: Option<PathBuf>,
    /// URLs of members of a running etcd, for example http://10.0.0.1:2379.
    #[arg(long, visible_alias = "endpoints", env = "ETCDCTL_ENDPOINTS")]
    #[arg(required_unless_present = "file")]
    from: Option<String>,
    #[command(flatten)]
    login: Login,
}

pub(super) fn run(connection: &Connection, arguments: &Arguments) -> Result<(), Error> {
    let timeout = connection.timeout.max(TIMEOUT_MS_MIN);
    let connection = &Connection { timeout, ..connection.clone() };
    let from = arguments.from.as_deref().unwrap_or_default();
    let file = arguments.file.as_deref().or(Some(Path::new(from)).filter(|it| it.is_file()));
    if let Some(file) = file {
        return copy(connection, &Snapshot::read(&file.display().to_string(), File::open(file))?);
    }
    let server = Server::connect(from, &arguments.login)?;
    let source = server.source()?;
    copy(connection, &*source)?;
    if let Ok(now) = server.revision()
        && now != source.summary().revision
    {
        eprintln!(
            "etcd has changed meanwhile, to revision {now}. Stop its writers, and import again."
        );
    }
    Ok(())
}

fn copy(connection: &Connection, source: &dyn Source) -> Result<(), Error> {
    let summary = source.summary();
    // The users come first, so that the keys are never open to everybody.
    let written = keys::write(connection, source, || users::write(connection, summary))?;
    let (users, roles) = (summary.users.len(), summary.roles.len());
    let mut lines = vec![format!("copied keys: {}", written.keys)];
    if written.left_out > 0 {
        lines.push(format!(
            "left out keys with a lease: {}. The holders of the leases write them again.",
            written.left_out
        ));
    }
    lines.push(format!(
        "copied leases: {}, users: {users}, roles: {roles}",
        written.leases.unwrap_or(0)
    ));
    lines.push(match written.leases {
        Some(_) => format!("the cluster continues after revision {}", summary.revision),
        None => {
            "the keys have new revisions; `pgraft machine upgrade kv` before an import keeps them"
                .to_owned()
        }
    });
    let result = json!({
        "keys": written.keys, "left_out": written.left_out, "leases": written.leases.unwrap_or(0),
        "users": users, "roles": roles, "revision": written.leases.map(|_| summary.revision),
    });
    connection.print(&result, &lines.join("\n"));
    Ok(())
}
