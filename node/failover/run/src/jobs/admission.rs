//! The two jobs that run before a server takes part in the cluster. One reports to the keeper (this
//! server's decision logic) what the data directory contains. The other waits until the server may
//! join an existing cluster, or *found* (bootstrap) a new one.
//!
//! A *node* is the Raft member of a server. The *first members* are those in `initial_cluster`.
//! Founding needs an answer from each of them, because one could have more commits than the
//! founder.
//!
//! A database that has been in a cluster with other members must not found a second one by
//! accident. It needs the operator's *consent*: a file that `pgraft failover release` or `abandon`
//! leaves in the data directory, and that counts only once. That directory is `pgdata`; `data_dir`
//! is pgraft's own folder, with the Raft log and the server's random *identity*.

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
use crate::state_files::describe_pgdata;
use crate::{founding, machine};

const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// Classifies the data directory, and completes a change of it that a crash has interrupted. An
/// operator may have taken it out of the cluster: in order (released), or in an emergency
/// (abandoned).
pub(crate) async fn inspect_pgdata(
    hub: &Hub,
    gateway: &Gateway,
    jobs: &Jobs,
) -> Result<InspectedDirectory> {
    let options = hub.options;
    let pgdata = &options.pgdata;
    let state = hub.keeper().persistent_state();
    let is_usable = state.condition == PgdataCondition::Usable;
    if let Some(position) = run_blocking(|| leaving::released_at(options)).await? {
        return Ok(InspectedDirectory::Released(position));
    }
    // The directory counts as abandoned only for the identity that has abandoned it. With a new
    // `data_dir`, the server has another identity, and can found a cluster from the directory.
    let abandonment = run_blocking(|| leaving::read_abandonment(pgdata)).await?;
    if abandonment.is_some_and(|it| it.identity == state.marker.identity) {
        return Ok(InspectedDirectory::Abandoned);
    }
    // A rewind, a base backup or `initdb` may be unfinished, and its program may have outlived a
    // killed `pgraft run`. `major_of` is `None` if the folder has no database.
    if !is_usable || major_of(pgdata)?.is_none() {
        jobs.claim_directory().await?;
    }
    // A complete base backup can still lie in its subfolder.
    run_blocking(|| directory::move_ready_content_up(pgdata)).await?;
    // A delayed standby has a stored schedule for its replay, so loading it shows whether this
    // server is one.
    gateway.load_schedule().await?;
    if is_usable {
        // An unfinished `pg_upgrade --link` has renamed `pg_control`.
        run_blocking(|| era_switch::restore_control_file(options)).await?;
        directory::check_contents(pgdata)?;
    }
    if major_of(pgdata)?.is_none() {
        return Ok(InspectedDirectory::Empty);
    }
    match hub.programs.control_data(pgdata).await {
        Ok(control) => Ok(InspectedDirectory::Found(
            describe_pgdata(pgdata, control.system_id())?,
            control.min_recovery_point(),
        )),
        Err(why) if is_usable => Err(why),
        Err(why) => {
            tracing::info!("the data directory is unusable, as the notes say: {why}");
            Ok(InspectedDirectory::Empty)
        }
    }
}

/// Waits until a majority has shown that there is a cluster, or that this server may found it.
pub(crate) async fn await_cluster(
    hub: &Hub,
    config: &Configuration,
    jobs: &Jobs,
) -> Result<JobOutcome> {
    // The timeout starts short, because a request to a leader that has just failed uses all of it.
    let mut limit = RETRY_INTERVAL * 2;
    loop {
        limit = (limit + RETRY_INTERVAL).min(REQUEST_LIMIT);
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
                Err(error) => error.to_string(),
            },
        };
        // "Waiting for" would mislead if the node is excluded from Raft because it has lost files,
        // or if the survivors of a disaster have formed a new Raft cluster (a take-over).
        if !hub.keeper().is_excluded() && hub.take_over_text().is_none() {
            jobs.show_and_log(format!("waiting for {waits_for}"));
        } else {
            jobs.progress.take();
        }
        sleep(RETRY_INTERVAL).await;
    }
    // PostgreSQL may have started with the stored settings of an earlier cluster.
    let has_outdated_settings =
        hub.instance().is_some() && config::forget_earlier_cluster(hub, config).await?;
    Ok(if has_outdated_settings { JobOutcome::NeedsRestart } else { JobOutcome::Done })
}

/// Refuses a data directory that must not join this cluster. Once PostgreSQL runs, an operator's
/// consent to found a cluster is used up, so that it cannot take effect later.
async fn prepare_joining(hub: &Hub, node: &Report) -> Result<()> {
    let options = hub.options;
    directory::check_not_abandoned(&options.pgdata)?;
    founding::check_same_cluster(options, hub.keeper().persistent_state().marker.identity, node)?;
    if hub.instance().is_none() {
        return Ok(());
    }
    run_blocking(|| founding::remove_consent(&options.pgdata)).await
}

/// If this server may found the cluster, installs the failover state machine and returns the status
/// of the node. Otherwise the error names what the server waits for.
async fn prepare_founding(hub: &Hub) -> Result<Report> {
    let options = hub.options;
    let state = hub.keeper().persistent_state();
    let leader = hub.node.report(Op::LeaderStatus).await.or(retryable("a leader"))?;
    let node = hub.node.report(Op::Status).await.or(retryable("its node"))?;
    let founding_report = founding::report_in(&node);
    let first_member = |member: &Member| {
        let answer = founding_report.others.iter().find(|it| it.name == member.name);
        // A member counts as absent (no `database`) until it has answered, and takes part in Raft.
        let has_raft_log = member.leader || member.match_index.is_some_and(|index| index > 0);
        FirstMember {
            name: member.name.clone(),
            database: if has_raft_log { answer.and_then(|it| it.database.clone()) } else { None },
        }
    };
    // Each voting node counts as a first member, too, because a restored Raft snapshot can have
    // more members than `initial_cluster`.
    let is_first = |it: &&Member| it.role == "voter" || options.first_members.contains(&it.name);
    let others = leader.current_members().filter(is_first).filter(|it| it.id != node.node_id);
    let others = Vec::from_iter(others.map(first_member));
    // A server that is to be an asynchronous standby (`joins_as_copy`) never founds the cluster.
    let is_founder =
        founding_report.origin.is_founder(&options.first_members, &options.name, node.node_id)
            && !options.joins_as_copy;
    // `past` says whether the database has been in a cluster before. The last two fields say
    // whether such a cluster has contacted this node, and whether the node has waited long enough
    // for that.
    let facts = Facts {
        stage: Stage::Database { is_founder, own: &founding_report.database, others: &others },
        past: founding_report
            .origin
            .past_of_database(founding::files_before_founding(&options.pgdata, state)?),
        call: founding_report.call,
        has_listened: founding_report.has_listened,
    };
    if let Some(reason) = reason_to_wait(decide(&facts), &founding_report) {
        return retryable(reason);
    }
    let installed = hub.node.install(&options.installation).await;
    installed.or_else(|why| retryable(format!("the installation of the machine: {why}")))?;
    Ok(node)
}

/// Returns the text that follows "waiting for" in the status, or `None` if the server may found the
/// cluster. A *call* is a connection from a cluster that counts this server as its member.
fn reason_to_wait(
    decision: Decision<'_>,
    founding_report: &pgraft_founding::Report,
) -> Option<String> {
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
            Some(theirs) if theirs.end() < founding_report.database.end() => format!(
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
            founding_report.callers.first().map(|it| format!(" at {it}")).unwrap_or_default()
        ),
        Decision::Refuse(Refusal::NoConsent) => {
            // The advice names the server with the most WAL. An unknown end (`None`) sorts first.
            let ends = founding_report
                .others
                .iter()
                .map(|it| (it.database.as_ref().and_then(Database::end), &*it.name));
            let furthest = ends.max().filter(|(end, _)| *end > founding_report.database.end());
            format!(
                "an operator: its database has been in a cluster with other members; only if that \
                 cluster is lost, see `pgraft failover abandon` on {}",
                furthest.map_or("this server", |(_, name)| name)
            )
        }
    })
}

/// The keeper can order `await_cluster` both before and after the start of PostgreSQL. Before the
/// start, this refuses an unfinished recovery. After it, this uses up the operator's consent, and
/// records whether the server is the only member, which may found its cluster again without one.
async fn begin_founding(hub: &Hub, node: Report) -> Result<()> {
    let options = hub.options;
    let marker = hub.keeper().persistent_state().marker;
    if hub.instance().is_none() {
        // `init_command` can have restored a backup.
        return recovery::check_finished(hub.programs, options).await;
    }
    run_blocking(move || {
        founding::remove_consent(&options.pgdata)?;
        let known_servers = 1;
        founding::record_if_alone(&options.pgdata, marker.identity, &node, known_servers)
    })
    .await
}
