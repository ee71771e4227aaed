//! Finds out before a run what the data directory is, and whether there is a cluster.

use std::time::Duration;

use pgraft_client::report::{Member, Report};
use pgraft_client::rpc::Op;
use pgraft_founding::{Awaited, Database, Decision, Facts, FirstMember, Refusal, Stage, decide};
use pgraft_supervisor::keeper::{InspectedDirectory, JobOutcome, PgdataCondition};
use tokio::time::sleep;

use super::{Jobs, era_switch, leaving};
use crate::config::{self, Configuration};
use crate::directory::{self, major_of};
use crate::error::{Result, retryable};
use crate::gate::Gateway;
use crate::hub::Hub;
use crate::node::REQUEST_LIMIT;
use crate::postgres::recovery;
use crate::scope::run_blocking;
use crate::state_files::found_in;
use crate::{founding, machine};

const RETRY: Duration = Duration::from_millis(100);

pub(crate) async fn examine(
    hub: &Hub,
    gateway: &Gateway,
    jobs: &Jobs,
) -> Result<InspectedDirectory> {
    let (options, notes) = (hub.options, hub.keeper().persistent_state());
    let (pgdata, is_usable) = (&options.pgdata, notes.condition == PgdataCondition::Usable);
    if let Some(position) = run_blocking(|| leaving::released_at(options)).await? {
        return Ok(InspectedDirectory::Released(position));
    }
    // With a new folder for its node, an abandoned server can found a cluster.
    if run_blocking(|| leaving::abandoned(pgdata))
        .await?
        .is_some_and(|(by, _)| by == notes.marker.identity)
    {
        return Ok(InspectedDirectory::Abandoned);
    }
    if !is_usable || major_of(pgdata)?.is_none() {
        jobs.claim_directory().await?;
    }
    run_blocking(|| directory::finish(pgdata)).await?;
    gateway.load_schedule(false).await?;
    if is_usable {
        run_blocking(|| era_switch::enable_again(options)).await?;
        directory::check_contents(pgdata)?;
    }
    if major_of(pgdata)?.is_none() {
        return Ok(InspectedDirectory::Empty);
    }
    match hub.programs.control_data(pgdata).await {
        Ok(it) => Ok(InspectedDirectory::Found(found_in(pgdata, it.system())?, it.consistent_at())),
        Err(why) if is_usable => Err(why),
        Err(why) => {
            tracing::info!("the data directory is unusable, as the notes say: {why}");
            Ok(InspectedDirectory::Empty)
        }
    }
}

/// Waits until a majority has shown that there is a cluster, or that this server may found it.
pub(crate) async fn admit(hub: &Hub, config: &Configuration, jobs: &Jobs) -> Result<JobOutcome> {
    // A request that went to a leader which has just failed uses up its whole time.
    let mut limit = RETRY * 2;
    loop {
        limit = (limit + RETRY).min(REQUEST_LIMIT);
        let read = machine::read_linearizably(hub, limit).await;
        let is_founded = hub.keeper().cluster().is_some();
        let waits_for = match read {
            Err(_) => "a majority of the nodes".to_owned(),
            Ok(()) if is_founded => match hub.node.report(Op::Status).await {
                Ok(node) => break prepare_joining(hub, &node).await?,
                Err(_) => "its node".to_owned(),
            },
            Ok(()) => match prepare_founding(hub).await {
                Ok(node) => break begin_founding(hub, node).await?,
                Err(trouble) => trouble.to_string(),
            },
        };
        if !hub.keeper().is_excluded() && hub.take_over_state().is_none() {
            jobs.tell(format!("waiting for {waits_for}"));
        } else {
            jobs.progress.take();
        }
        sleep(RETRY).await;
    }
    let is_outdated =
        hub.instance().is_some() && config::forget_earlier_cluster(hub, config).await?;
    Ok(if is_outdated { JobOutcome::NeedsStart } else { JobOutcome::Done })
}

async fn prepare_joining(hub: &Hub, node: &Report) -> Result<()> {
    let options = hub.options;
    directory::check_not_abandoned(&options.pgdata)?;
    founding::check_same_cluster(options, hub.keeper().persistent_state().marker.identity, node)?;
    if hub.instance().is_none() {
        return Ok(());
    }
    run_blocking(|| founding::use_consent(&options.pgdata)).await
}

/// Returns the status of the node if this server may found the cluster, or else what it waits for.
async fn prepare_founding(hub: &Hub) -> Result<Report> {
    let (options, notes) = (hub.options, hub.keeper().persistent_state());
    let leader = hub.node.report(Op::LeaderStatus).await.or(retryable("a leader"))?;
    let node = hub.node.report(Op::Status).await.or(retryable("its node"))?;
    let known = founding::report_in(&node);
    let first_member = |member: &Member| {
        let answer = known.others.iter().find(|it| it.name == member.name);
        let answer = answer.filter(|_| member.leader || member.match_index > Some(0));
        FirstMember {
            name: member.name.clone(),
            database: answer.and_then(|it| it.database.clone()),
        }
    };
    // The list of a restored snapshot can have more members than the settings.
    let is_first = |it: &&Member| it.role == "voter" || options.first_members.contains(&it.name);
    let others = leader.current_members().filter(is_first).filter(|it| it.id != node.node_id);
    let others = Vec::from_iter(others.map(first_member));
    let is_founder = known.origin.is_founder(&options.first_members, &options.name, node.node_id)
        && !options.joins_as_copy;
    let facts = Facts {
        stage: Stage::Database { is_founder, own: &known.database, others: &others },
        past: known
            .origin
            .past_of_database(founding::files_before_founding(&options.pgdata, notes)?),
        call: known.call,
        has_listened: known.has_listened,
    };
    obstacle(decide(&facts), &known).map_or(Ok(()), retryable)?;
    let installed = hub.node.install(&options.installation).await;
    installed.or_else(|why| retryable(format!("the installation of the machine: {why}")))?;
    Ok(node)
}

/// Completes "waiting for".
fn obstacle(decision: Decision<'_>, known: &pgraft_founding::Report) -> Option<String> {
    Some(match decision {
        Decision::Found => return None,
        Decision::Join => "the first server of initial_cluster to found the cluster".to_owned(),
        Decision::Wait(Awaited::Calls) => "calls of an earlier cluster".to_owned(),
        Decision::Wait(Awaited::Absent(FirstMember { name, .. })) => {
            format!("{name}: founding needs all first members")
        }
        Decision::Wait(Awaited::Ahead(FirstMember { name, database })) => match database {
            Some(Database::Unreadable(why)) => format!(
                "{name}, which may have more commits, but {why}; repair its pgdata or move it \
                 away, and restart {name}"
            ),
            Some(theirs) if theirs.end() < known.database.end() => format!(
                "an operator: {name} has WAL that the recovery of this server has left out; move \
                 the pgdata of one of the two away, and restart that server"
            ),
            _ => format!(
                "an operator: {name} has more WAL than this server; put {name} first in \
                 initial_cluster on all servers, without initial_cluster_state, and restart them. \
                 To give its commits up, move its pgdata away and restart it"
            ),
        },
        Decision::Refuse(Refusal::Called) => format!(
            "an operator: another cluster{} calls this server as its member. To join it, name one \
             of its members in initial_cluster, create the empty file rejoin in data_dir, and \
             restart. To found a new cluster, stop the other one, and restart",
            known.callers.first().map(|it| format!(" at {it}")).unwrap_or_default()
        ),
        Decision::Refuse(Refusal::NoConsent) => {
            let ends = known
                .others
                .iter()
                .map(|it| (it.database.as_ref().and_then(Database::end), &*it.name));
            let furthest = ends.max().filter(|(end, _)| *end > known.database.end());
            format!(
                "an operator: its database has been in a cluster with other members; only if that \
                 cluster is lost, see `pgraft failover abandon` on {}",
                furthest.map_or("this server", |(_, name)| name)
            )
        }
    })
}

/// This runs before the first start of PostgreSQL, and again after it.
async fn begin_founding(hub: &Hub, node: Report) -> Result<()> {
    let (options, marker) = (hub.options, hub.keeper().persistent_state().marker);
    if hub.instance().is_none() {
        // `init_command` can have restored a backup.
        return recovery::check_finished(hub.programs, options).await;
    }
    run_blocking(move || {
        founding::use_consent(&options.pgdata)?;
        founding::note_members(&options.pgdata, marker.identity, &node, 1)
    })
    .await
}
