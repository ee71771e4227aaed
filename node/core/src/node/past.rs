//! The files that say how a node has come into its cluster, and whether its server had one before.

use std::path::Path;
use std::{fs, io};

use pgraft_founding::{Origin, Past};

use crate::node::data_dir::{self, place, same_place};
use crate::node::finding::Finding;
use crate::node::genesis::Genesis;
use crate::node::settings::Settings;

/// In the node's data directory. It names the incarnation, and so ends when the node joins anew.
const ORIGIN: &str = "origin";
/// In the data directory of a server with an embedded node. It names that directory, and so does
/// not count in a backup.
const MEMBER: &str = "pgraft.member";

fn read(path: &Path) -> Result<String, String> {
    match fs::read(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(String::new()),
        Err(error) => Err(format!("read {}: {error}", path.display())),
        Ok(bytes) => Ok(String::from_utf8_lossy(&bytes).trim().to_owned()),
    }
}

fn write(dir: &Path, name: &str, text: &str) -> Result<(), String> {
    let written = data_dir::replace(dir, name, text);
    written.map_err(|error| format!("write {}: {error}", dir.join(name).display()))
}

fn origin_text(origin: Origin, incarnation: u128) -> String {
    let word = if origin == Origin::Operator { "operator" } else { "settings" };
    format!("{word} {incarnation}")
}

pub(super) fn store_origin(dir: &Path, origin: Origin, incarnation: u128) -> Result<(), String> {
    write(dir, ORIGIN, &origin_text(origin, incarnation))
}

pub(super) fn origin(dir: &Path, genesis: &Genesis, incarnation: u128) -> Origin {
    if genesis.snapshot.is_some() {
        return Origin::Operator;
    }
    let text = read(&dir.join(ORIGIN)).inspect_err(|why| tracing::warn!("{why}"));
    let is_stored = |origin: &Origin| text == Ok(origin_text(*origin, incarnation));
    [Origin::Settings, Origin::Operator].into_iter().find(is_stored).unwrap_or_default()
}

pub(super) fn of_server(settings: &Settings) -> Result<Past, String> {
    let Some(server) = &settings.server_dir else { return Ok(settings.past) };
    let here = place(server).map_err(|error| error.to_string())?;
    Ok(if same_place(&read(&server.join(MEMBER))?, &here) { Past::Member } else { Past::Unknown })
}

/// Records that the server with this data directory has other members.
pub(super) fn store_membership(server: &Path) -> Result<(), String> {
    let here = place(server).map_err(|error| error.to_string())?;
    if read(&server.join(MEMBER))? == here { Ok(()) } else { write(server, MEMBER, &here) }
}

/// Why a node does not found a cluster after [`Past::Member`].
pub(super) fn finding(settings: &Settings, dir: &Path) -> Finding {
    let remedy = match &settings.server_dir {
        Some(server) => format!(
            "run `pgraft snapshot restore`; or, to begin without keys, delete the file {} and \
             start again",
            server.join(MEMBER).display()
        ),
        None => settings.database.clone().unwrap_or_default().advice_to_abandon(),
    };
    Finding::without_consent(dir, &remedy)
}
