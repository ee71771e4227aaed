//! The place of the socket between the backends and the node. `pgraft_client::socket` explains why
//! it is not in the server's data directory.

use std::fs;
use std::os::unix::fs::FileTypeExt as _;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use pgrx::prelude::*;

use pgraft_client::socket;

use crate::settings;
use crate::sql_error::SqlError;

static PATH: OnceLock<PathBuf> = OnceLock::new();

/// The path of the socket. A relative path begins in the server's data directory, which is the
/// working directory of all its processes. The postmaster calls this first, so they all agree.
pub(crate) fn path() -> &'static Path {
    PATH.get_or_init(|| match (settings::node_socket(), settings::data_dir()) {
        (Some(attached), _) => attached,
        (None, folder) if is_copied_with_server(&folder) => socket::IN_SERVER.into(),
        (None, folder) => folder.join(socket::NAME),
    })
}

/// Whether the node's folder is in a place that PostgreSQL's tools copy.
pub(crate) fn is_folder_inside() -> bool {
    path() == Path::new(socket::IN_SERVER)
}

fn is_copied_with_server(folder: &Path) -> bool {
    let server = settings::server_dir();
    let tablespaces = fs::read_dir(server.join("pg_tblspc")).into_iter().flatten().flatten();
    let mut linked = tablespaces.map(|link| link.path()).chain([server.join("pg_wal")]);
    let real = socket::resolved(folder);
    socket::server_around(folder).is_some()
        || linked.any(|link| real.starts_with(socket::resolved(&link)))
}

/// Deletes the sockets that a killed process, an earlier version or a copy has left in the places
/// that are not used now. Called by the worker.
pub(crate) fn remove_unused() {
    let in_folder = settings::data_dir().join(socket::NAME);
    let in_folder = is_folder_inside().then_some(in_folder.as_path());
    let real = |path: &Path| socket::resolved(&settings::server_dir().join(path));
    for place in [socket::NAME, socket::IN_SERVER].map(Path::new).into_iter().chain(in_folder) {
        let is_socket = fs::symlink_metadata(place).is_ok_and(|it| it.file_type().is_socket());
        if is_socket && real(place) != real(path()) {
            let _not_ours = fs::remove_file(place);
        }
    }
}

/// Lets the program `pgraft` find the socket if it is given the server's data directory. Called by
/// the worker, with all signals blocked.
pub(crate) fn publish() -> Result<(), SqlError> {
    if is_folder_inside() {
        // PostgreSQL 15 and later also run without this folder.
        let _exists = fs::create_dir(path().parent().expect("the path has a folder"));
    }
    let server = settings::server_dir();
    let real = server.join(path());
    socket::start_locator(&server, real.clone()).map_err(|error| {
        let message = format!("pgraft: could not publish the path of the socket: {error}");
        SqlError::new(PgSqlErrorCode::ERRCODE_WARNING, message)
            .hint(format!("Run the program pgraft with --socket {}.", real.display()))
    })
}
