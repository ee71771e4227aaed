//! The settings `site` and `zone`. A server of `pgraft run` registers them with its other settings,
//! and a witness does so here.

use std::path::{Path, PathBuf};
use std::time::Duration;

use pgraft_client::system::FAILOVER;
use pgraft_client::{Client, ClientError};
use pgraft_failover::{Command, PLACE_BYTES_MAX, Place, Query, SiteChange, Sites};
use pgraft_node::rpc::{Answer, Op};
use serde::de::IgnoredAny;
use serde_json::json;

const PAUSE: Duration = Duration::from_secs(2);

/// Names that differ only in case are the same, so that a slip cannot make a server a far one.
pub(super) fn checked(setting: &str, given: Option<&String>) -> Result<String, String> {
    let name = given.map(|it| it.trim().to_lowercase()).unwrap_or_default();
    if name.len() > PLACE_BYTES_MAX || name.contains(char::is_control) {
        let limit = format!("one line of at most {PLACE_BYTES_MAX} bytes");
        return Err(format!("setting {setting} is {name:?}; give a name with {limit}"));
    }
    Ok(name)
}

/// The machine of the failover may be installed later, and the node may join anew.
pub(super) fn keep_registered(socket: PathBuf, place: Place) {
    std::thread::spawn(move || {
        loop {
            if let Err(error) = register(&socket, &place) {
                tracing::debug!(%error, "the site of this witness is not registered yet");
            }
            std::thread::sleep(PAUSE);
        }
    });
}

fn register(socket: &Path, place: &Place) -> Result<(), ClientError> {
    let (mut node, machine) = (Client::connect(socket, PAUSE)?, FAILOVER.to_owned());
    let id = node.ask(Op::Status)?.into_report()?.node_id;
    let payload = json!(Query::All).to_string().into_bytes();
    let state = node.ask(Op::Query { machine: machine.clone(), payload, stale: true })?;
    let Answer::Outcome { outcome: Ok(state), .. } = state else { return Ok(()) };
    let state =
        serde_json::from_slice::<(Option<IgnoredAny>, IgnoredAny, IgnoredAny, Sites)>(&state);
    if state.is_ok_and(|(cluster, .., it)| cluster.is_some() && it.places.get(&id) != Some(place)) {
        let command = Command::Site(SiteChange::Place(id, place.clone()));
        node.ask(Op::Command { machine, payload: json!(command).to_string().into_bytes() })?;
    }
    Ok(())
}
