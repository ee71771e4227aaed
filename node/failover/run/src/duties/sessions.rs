//! Lets a closed primary find out whether it can have been replaced.

use pgraft_failover::Timeline;
use pgraft_run_types::status::Role;
use pgraft_supervisor::keeper::Observation;
use tokio::task::spawn_local;

use crate::hub::Hub;
use crate::link::{Links, status};

/// Does not wait for the answers, so that a silent voter delays no question to another one.
pub(super) fn ask_voters(hub: &'static Hub, links: &'static Links) {
    for id in hub.keeper().voters_to_ask() {
        spawn_local(async move {
            let status = status::ask(hub, links, id, status::COMMAND_LIMIT).await;
            if status.role != Role::Unknown {
                let timeline = status.wal.timeline.unwrap_or(Timeline(0));
                hub.observe(Observation::OnTimeline { server: id, timeline });
            }
        });
    }
}
