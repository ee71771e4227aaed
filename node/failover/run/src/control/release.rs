//! `pgraft failover release`: refuses unless the data directory has every commit, and no other
//! server can take commits.

use std::rc::Rc;
use std::time::Duration;

use pgraft_failover::{Cluster, Command, Position};
use pgraft_run_types::control::{Response, Role, lsn_text};
use tokio::time::{Instant, sleep};

use super::operator::{current, done, send};
use super::status;
use crate::life::abandoned;
use crate::life::released;
use crate::server::{Former, Server};
use crate::sql;
use crate::trouble::{Result, passing};

/// How long a standby asks a primary that does not answer. One question waits only for a moment.
const ANSWER_LIMIT: Duration = Duration::from_secs(10);
const RETRY: Duration = Duration::from_millis(100);

pub(super) async fn release(server: &Rc<Server>) -> Result<Response> {
    let (name, pgdata) = (&server.options.name, server.options.pgdata.display());
    if abandoned::is_abandoned(server) {
        return passing(format!("{name} has abandoned its cluster; just stop `pgraft run`"));
    }
    if released::is_released(server) {
        return done(format!("{name} is released already"), Some(name));
    }
    let cluster = current(server).await?;
    let is_primary = server.state().id == Some(cluster.primary);
    let (role, result) = match is_primary {
        true => ("primary", primary(server, &cluster).await),
        false => ("standby", standby(server, &cluster).await),
    };
    result.or_else(|why| passing(format!("{name} is not released: {why}")))?;
    done(format!("{name} is released: {pgdata} is a stopped {role} with all commits"), Some(name))
}

async fn primary(server: &Server, cluster: &Cluster) -> Result<()> {
    check_primary(server, cluster)?;
    // The checkpoint of the shutdown is then short.
    sql::run(server, "CHECKPOINT").await?;
    let attempt = async {
        send(server, &Command::Pause(true)).await?;
        check_primary(server, cluster)?;
        released::release(server, Former::Primary { epoch: cluster.epoch }).await
    };
    match attempt.await {
        Err(why) if !cluster.paused && send(server, &Command::Pause(false)).await.is_err() => {
            passing(format!("{why}. Failover may be paused; run `pgraft failover resume`"))
        }
        result => result,
    }
}

/// The shutdown sends the last WAL only to standbys that are near, and nothing sends it later.
fn check_primary(server: &Server, cluster: &Cluster) -> Result<()> {
    let state = server.state();
    if !state.leads() || state.is_stopping() || state.epoch() != cluster.epoch {
        return passing("it takes no commits now; see `pgraft failover status`");
    }
    let standbys = cluster.members.iter().filter(|(id, _)| **id != cluster.primary);
    let streams = |id| state.present.followers.get(id).is_some_and(|it| it.stream.is_some());
    let far = standbys.filter(|(id, _)| !streams(*id) || !state.is_near(**id));
    let far = far.map(|(_, member)| member.name.as_str());
    match far.collect::<Vec<_>>().join(" and ").as_str() {
        "" => Ok(()),
        far => passing(format!(
            "{far} would miss its last commits; wait until all standbys run and have caught up, \
             or remove them from the cluster"
        )),
    }
}

async fn standby(server: &Server, cluster: &Cluster) -> Result<()> {
    let (began, mut primary) = (Instant::now(), status::of(server, cluster.primary).await);
    while primary.role == Role::Unknown && began.elapsed() < ANSWER_LIMIT {
        sleep(RETRY).await;
        primary = status::of(server, cluster.primary).await;
    }
    let name = &primary.name;
    let (Role::Released, Some(timeline), Some(lsn)) =
        (primary.role, primary.timeline, primary.position)
    else {
        return passing(format!(
            "it would miss later commits; release the primary {name} first, and keep its `pgraft \
             run` running"
        ));
    };
    let end = server.state().present.flushed;
    if !pgraft_supervisor::release::has_all(end, Position { timeline, lsn }) {
        return passing(format!(
            "it may lack commits, because it has not read the WAL of {name} beyond {}; if it is \
             starting, try again, and otherwise replace its data directory by a copy",
            lsn_text(lsn)
        ));
    }
    released::release(server, Former::Standby(end)).await
}
