//! Runs the [`Job`]s that the keeper, the logic that decides for this server, orders. Only one job
//! runs at a time, and the keeper can cancel it. Each gets the parts of the driver that it needs.

use std::path::Path;

use pgraft_failover::Era;
use pgraft_supervisor::directory::RewindResult;
use pgraft_supervisor::keeper::{Clearing, Event, Job, JobId, JobOutcome};

use crate::archive::segments;
use crate::directory::major_of;
use crate::error::{Error, Result, never_fatal};
use crate::files;
use crate::hub::OrderedJob;
use crate::invariants::require;
use crate::jobs::{self, admission, era_switch, leaving, promotion, resync, rewind, start, stop};
use crate::layout::{era_folder, old_folder};
use crate::options::Options;
use crate::parts::Parts;
use crate::postgres::own_files;
use crate::postgres::process_tree::require_stopped;
use crate::scope::{Scope, run_blocking};

/// Waits for each new job, runs it, and reports its outcome. A canceled job is reported as `Done`.
pub(crate) async fn serve(parts: &'static Parts) {
    let Parts { hub, jobs, .. } = *parts;
    let mut last = None;
    loop {
        let OrderedJob { id, job, .. } =
            hub.wait_for(|_| hub.ordered_job().filter(|it| Some(it.id) != last)).await;
        let scope = Scope::default();
        let work = Box::pin(perform_checked(parts, id, job));
        let result = tokio::select! {
            biased;
            () = hub.wait_until(|_| hub.ordered_job().is_some_and(|it| it.is_canceled)) => {
                Ok(JobOutcome::Done)
            }
            result = scope.run(job.description(), work) => result,
        };
        // The threads and processes of a canceled job must end before the next job begins.
        scope.ended().await;
        jobs.clear_progress();
        last = Some(id);
        let outcome = result.unwrap_or_else(|error| match error {
            Error::Retryable(why) => JobOutcome::Failed(why),
            Error::Fatal(why) => JobOutcome::Fatal(why),
        });
        hub.notify(Event::JobDone(id, outcome));
    }
}

/// A job that replaces the database begins only if its invariants hold in the file system.
async fn perform_checked(parts: &Parts, id: JobId, job: Job) -> Result<JobOutcome> {
    let options = parts.hub.options;
    let era = parts.hub.keeper().persistent_state().era;
    if job.replaces_database()
        && let Err(error) = run_blocking(move || check_files(options, job, era)).await
    {
        return match job {
            // The keeper would take any other failure for a half rewound data directory.
            Job::Rewind(_) => {
                Ok(JobOutcome::RewindFailed(RewindResult::Unconnected, error.to_string()))
            }
            _ => never_fatal(Err(error)),
        };
    }
    perform(parts, id, job).await
}

/// Checks what a job presupposes. An *era* is one database of the cluster; a restore or a major
/// upgrade begins the next. The databases of other eras lie in folders beside or inside the data
/// directory.
fn check_files(options: &Options, job: Job, era: Era) -> Result<()> {
    let pgdata = &options.pgdata;
    // These two wait by themselves until no process uses the data directory.
    if !matches!(job, Job::RemoveFailedCopy | Job::MoveEraOut) {
        require_stopped(pgdata)?;
    }
    match job {
        // `pg_rewind` overwrites the configuration with that of the primary.
        Job::Rewind(_) => require(
            files::exists(&own_files::saved_folder(options))?,
            "the server's own configuration must have been saved",
        ),
        // After a failure, whatever the data directory contains is deleted.
        Job::BaseBackup(_) | Job::RunCopyCommand => {
            require(major_of(pgdata)?.is_none(), "the data directory must have been emptied")
        }
        // This deletes the files from before the last copy, which an operator may be examining.
        Job::ClearFolders(Clearing::MoveAside) => require_stopped(&old_folder(pgdata)),
        Job::RestoreOldFiles => check_move(&old_folder(pgdata), pgdata),
        Job::MoveEraIn => check_move(&era_folder(pgdata, era), pgdata),
        _ => Ok(()),
    }
}

/// A move merges two folders, so that it can be repeated after a crash. It renames each file, so
/// if both folders have the file `PG_VERSION`, they are two databases.
fn check_move(kept: &Path, pgdata: &Path) -> Result<()> {
    require_stopped(kept)?;
    // The job itself deals with a folder that cannot be read.
    let has_database = |folder| matches!(major_of(folder), Ok(Some(_)));
    require(
        !(has_database(kept) && has_database(pgdata)),
        &format!("the data directory must have no database when {} moves in", kept.display()),
    )
}

async fn perform(parts: &Parts, id: JobId, job: Job) -> Result<JobOutcome> {
    let Parts { hub, links, config, history, archive, gateway, staging, jobs, .. } = *parts;
    let done = |()| JobOutcome::Done;
    match job {
        Job::InspectPgdata => {
            admission::inspect_pgdata(hub, gateway, jobs).await.map(JobOutcome::Inspected)
        }
        Job::AwaitCluster => admission::await_cluster(hub, config, jobs).await,
        Job::SyncPgdata => hub.programs.sync(&hub.options.pgdata).await.map(done),
        Job::Configure(mode) => start::configure(hub, config, history, gateway, jobs, mode).await,
        Job::Start(_) => start::start(hub, archive, jobs, id).await.map(JobOutcome::Started),
        Job::FindArchive => {
            start::has_archive(hub.options, hub.programs).await.map(JobOutcome::HasArchive)
        }
        Job::LowerLimits => start::lower_limits(hub, jobs).await.map(done),
        Job::ReadWal => promotion::read_wal(hub, history, gateway, jobs).await,
        Job::Promote(timeline) => promotion::promote(hub, archive, jobs, timeline).await,
        Job::Checkpoint => promotion::checkpoint(hub).await.map(done),
        Job::PrepareShutdown => jobs::prepare_shutdown(hub, links, archive, jobs).await.map(done),
        Job::Drain => jobs::drain(hub, links, gateway, jobs).await.map(done),
        Job::Stop(how) => {
            stop::stop(hub, archive, gateway, jobs, how).await;
            Ok(JobOutcome::Done)
        }
        Job::InitDb => resync::init_db(hub, jobs).await.map(done),
        Job::CheckSpace(primary) => resync::check_space(hub, links, primary).await.map(done),
        Job::SendUnarchivedWal(primary) => {
            segments::offer_before_resync(hub, archive, primary).await.map(done)
        }
        Job::InspectFolders(primary) => {
            resync::inspect_folders(hub, links, jobs, primary).await.map(JobOutcome::Folders)
        }
        Job::SaveConfig => resync::save_config(hub.options).await.map(done),
        Job::ClearFolders(how) => resync::clear_folders(hub.options, jobs, how).await.map(done),
        Job::BaseBackup(primary) => {
            resync::base_backup(hub, links, gateway, jobs, primary).await.map(done)
        }
        Job::RunCopyCommand => resync::run_copy_command(hub, links, gateway, jobs).await.map(done),
        Job::RestoreConfig => resync::restore_config(hub).await.map(JobOutcome::SystemId),
        Job::RemoveFailedCopy => resync::remove_failed_copy(hub, jobs).await,
        Job::RestoreOldFiles => resync::restore_old_files(hub).await,
        Job::Rewind(_) => Ok(rewind::rewind(hub, jobs).await),
        Job::RequestFlush(primary) => rewind::request_flush(hub, links, primary).await.map(done),
        Job::BecomeOnlyVoter(epoch) => {
            leaving::become_only_voter(hub, epoch).await.map(JobOutcome::LastRecord)
        }
        Job::Release(position) => leaving::record_release(hub.options, position).await.map(done),
        Job::RemoveMarkers => leaving::remove_markers(hub.options).await.map(done),
        // A fatal error would end `pgraft run`. But a server that fails in a restore or an upgrade
        // must keep running, because the operation may be undone.
        Job::FinishDatabase(_) => {
            never_fatal(era_switch::finish_database(hub, staging, jobs).await)
                .map(JobOutcome::SystemId)
        }
        Job::BeginEra { number, epoch, system } => {
            era_switch::begin_era(hub, number, epoch, system).await.map(done)
        }
        Job::ReadClusterState => era_switch::read_cluster_state(hub).await.map(done),
        Job::SaveEraState(_) => never_fatal(era_switch::save_era_state(hub, jobs).await).map(done),
        Job::MoveEraOut => era_switch::move_era_out(hub, jobs).await.map(done),
        Job::MoveEraIn => era_switch::move_era_in(hub).await.map(JobOutcome::EraMovedIn),
        Job::Abandon => leaving::abandon(hub, archive).await.map(done),
    }
}

#[test]
fn a_kept_database_is_not_mixed_into_another_one() {
    let [kept, pgdata] = [(); 2].map(|()| tempfile::tempdir().unwrap());
    files::write(&kept.path().join("PG_VERSION"), "17").unwrap();
    assert_eq!(check_move(kept.path(), pgdata.path()), Ok(()));
    assert_eq!(check_move(pgdata.path(), kept.path()), Ok(()), "a half done move goes on");
    files::write(&pgdata.path().join("PG_VERSION"), "17").unwrap();
    assert!(matches!(check_move(kept.path(), pgdata.path()), Err(Error::Retryable(_))));
}
