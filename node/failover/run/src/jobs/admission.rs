//! Finds out before a run what the data directory is, and whether there is a cluster.

use std::time::Duration;

use pgraft_client::report::Member;
use pgraft_client::rpc::Op;
use pgraft_supervisor::keeper::{Condition, Directory, Outcome};
use tokio::time::sleep;

use super::{Jobs, exchange, leaving};
use crate::directory::major_of;
use crate::node::REQUEST_LIMIT;
use crate::notes::found_in;
use crate::postgres::recovery;
use crate::scope::aside;
use crate::trouble::{Result, passing};
use crate::{config, directory, machine};

const RETRY: Duration = Duration::from_millis(100);

pub(super) async fn examine(server: &Jobs) -> Result<Directory> {
    let (options, notes) = (&server.surroundings().options, server.keeper().notes());
    let (pgdata, is_usable) = (&options.pgdata, notes.condition == Condition::Usable);
    if let Some(position) = aside(|| leaving::released_at(options)).await? {
        return Ok(Directory::Released(position));
    }
    // With a new folder for its node, an abandoned server can found a cluster.
    if aside(|| leaving::abandoned(pgdata))
        .await?
        .is_some_and(|(by, _)| by == notes.marker.identity)
    {
        return Ok(Directory::Abandoned);
    }
    if !is_usable || major_of(pgdata)?.is_none() {
        server.claim_directory().await?;
    }
    aside(|| directory::finish(pgdata)).await?;
    server.load_schedule(false).await?;
    if is_usable {
        aside(|| exchange::enable_again(options)).await?;
        directory::check_contents(pgdata)?;
    }
    if major_of(pgdata)?.is_none() {
        return Ok(Directory::Empty);
    }
    match server.programs.control_data(pgdata).await {
        Ok(it) => Ok(Directory::Found(found_in(pgdata, it.system())?, it.consistent_at())),
        Err(why) if is_usable => Err(why),
        Err(why) => {
            tracing::info!("the data directory is unusable, as the notes say: {why}");
            Ok(Directory::Empty)
        }
    }
}

/// Waits until a majority has shown that there is a cluster, or that this server may found it.
pub(super) async fn admit(server: &Jobs) -> Result<Outcome> {
    let options = &server.surroundings().options;
    // A request that went to a leader which has just failed uses up its whole time.
    let mut limit = RETRY * 2;
    loop {
        limit = (limit + RETRY).min(REQUEST_LIMIT);
        let read = machine::read_linearizably(server, limit).await;
        let is_founded = server.keeper().cluster().is_some();
        let waits_for = match read {
            Err(_) => "a majority of the nodes".to_owned(),
            Ok(()) if is_founded => break directory::check_not_abandoned(&options.pgdata)?,
            Ok(()) if options.is_founder() => match prepare_founding(server).await {
                Ok(()) => {
                    // `init_command` can have restored a backup.
                    if server.instance().is_none() {
                        recovery::check_finished(&server.programs, options).await?;
                    }
                    break aside(|| directory::forget_abandoning(&options.pgdata)).await?;
                }
                Err(trouble) => trouble.to_string(),
            },
            Ok(()) => "the first server of initial_cluster to found the cluster".to_owned(),
        };
        if !server.keeper().is_excluded() && server.transition().is_none() {
            server.tell(format!("waiting for {waits_for}"));
        } else {
            server.progress.take();
        }
        sleep(RETRY).await;
    }
    let is_outdated = server.instance().is_some() && config::forget_earlier_cluster(server).await?;
    Ok(if is_outdated { Outcome::NeedsStart } else { Outcome::Done })
}

/// A founder that has lost its disk could form a majority with a node that has never run. So all
/// first members must take part; one that knows the real cluster never does.
async fn prepare_founding(server: &Jobs) -> Result<()> {
    let report = server.node.report(Op::LeaderStatus).await.or(passing("a leader"))?;
    let takes_part = |it: &Member| it.leader || it.role == "gone" || it.match_index > Some(0);
    let is_first = |member: &&Member| server.options.first_members.contains(&member.name);
    let absent = report.members.iter().filter(is_first).filter(|member| !takes_part(member));
    let absent: Vec<&str> = absent.map(|member| member.name.as_str()).collect();
    if !absent.is_empty() {
        return passing(format!("{}: founding needs all first members", absent.join(" and ")));
    }
    let installed = server.node.install(&server.options.installation).await;
    installed.or_else(|trouble| passing(format!("the installation of the machine: {trouble}")))
}
