//! Lets a primary that has lost its quorum find out whether it can have been replaced. Once a
//! second, it asks the other voters (its synchronous standbys) for their timelines. While a quorum
//! is still on its timeline, no successor serves. Otherwise the keeper (this server's decision
//! logic) ends the clients' idle sessions, which could hold advisory locks.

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
            // The role is `Unknown` if the voter has not answered. Timeline 0 matches no primary's.
            if status.role != Role::Unknown {
                let timeline = status.wal.timeline.unwrap_or(Timeline(0));
                hub.observe(Observation::OnTimeline { server: id, timeline });
            }
        });
    }
}
