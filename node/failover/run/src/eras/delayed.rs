//! Finds a recovery target in the WAL of a delayed standby, for `pgraft failover replay`, and
//! restores from that server instead of a backup.
//!
//! On a delayed standby, the gate (pgraft's replication proxy) keeps arriving WAL in a *store*, and
//! *releases* it to PostgreSQL after the delay. The *schedule* records how far it is released, and
//! a *hold* stops further releases. The *cut* is the LSN at which the replay must end for a target.
//!
//! `Staging` is the shared state of the work on restores and upgrades. The hub gives access to the
//! keeper, which makes this server's decisions and knows the primary's last heartbeat.

use std::time::Duration;

use pgraft_failover::{Era, Lsn, RecoveryTarget, Timeline};
use pgraft_run_types::status::Role;
use pgraft_supervisor::delay::DelaySchedule;
use pgraft_supervisor::keeper::Keeper;
use tokio::time::{Instant, sleep};

use super::archive::truncate_wal;
use super::backups::{self, LABEL, Source};
use super::{POLL_INTERVAL, Staging, times};
use crate::config::Configuration;
use crate::directory::WAL;
use crate::error::{Result, retryable};
use crate::files;
use crate::gate::Gateway;
use crate::gate::delay::DelayStore;
use crate::hub::Hub;
use crate::link::protocol::{Purpose, dial};
use crate::link::{Links, status};
use crate::postgres::records::wal_reader;
use crate::postgres::scan::{FoundCut, RestoreEnd, TargetSearch, TargetSearchOutcome};
use crate::postgres::wal_folder::WalFolder;
use crate::scope::{run_blocking, with_timeout};

/// How long the primary's answer, and then its last WAL, may take to arrive.
const ARRIVAL_LIMIT: Duration = Duration::from_secs(10);
/// How long the primary's heartbeat with its new flush LSN may take to arrive.
const HEARTBEAT_TIMEOUT: Duration = Duration::from_secs(2);

/// Lets a search read any amount of the stored WAL.
const NO_LIMIT: u64 = u64::MAX;

enum HoldOutcome {
    HeldAt(Lsn),
    /// The WAL is released up to `lsn`, where the last commit has the time `commit_us`.
    TargetPassed {
        lsn: Lsn,
        commit_us: u64,
    },
}

/// Holds the replay where it is, unless it has passed the target. Returns the position.
pub(crate) async fn hold(
    config: &Configuration,
    gateway: &Gateway,
    target: Option<RecoveryTarget>,
) -> Result<Lsn> {
    let hold = move |schedule: &mut DelaySchedule, _: &DelayStore| {
        if schedule.delay_ms == 0 {
            return retryable("its delay ends; set a new one with --delay");
        }
        let lsn = schedule.released;
        if target.is_some_and(|target| schedule.has_passed(target)) {
            return Ok(HoldOutcome::TargetPassed { lsn, commit_us: schedule.commit_us });
        }
        schedule.hold = Some(lsn);
        Ok(HoldOutcome::HeldAt(lsn))
    };
    match gateway.change_schedule(hold).await? {
        HoldOutcome::HeldAt(lsn) => Ok(lsn),
        HoldOutcome::TargetPassed { lsn, commit_us: us } => retryable(format!(
            "the replay has passed the target, and stands at {} ({}); restore a backup instead",
            times::format_time(config, us).await?,
            lsn
        )),
    }
}

/// Holds the replay, and searches the unreleased WAL for the cut. It releases nothing. If the
/// stored WAL ends before the target, `is_target_reached` is false in the result.
async fn find(hub: &Hub, staging: &Staging, target: RecoveryTarget) -> Result<FoundCut> {
    let sizes = hub.running_instance()?.wal_sizes();
    let store = staging.gateway.store;
    if let Some(last) = last_target_if_in_future(hub, staging, target).await? {
        return retryable(format!("the target lies in the future; the last one is {last}"));
    }
    hold(staging.config, staging.gateway, Some(target)).await?;
    // The search is repeated as WAL arrives, and begins at `schedule.released`. To continue from
    // the previous cut, it moves that field in a private copy of the schedule. After a change of
    // the timeline, it begins anew.
    let mut resume_at: Option<(Timeline, RestoreEnd)> = None;
    let mut search = async || {
        let mut schedule = store.schedule().unwrap_or_default();
        let end = schedule.end();
        if let Some((_, cut)) = resume_at.filter(|(timeline, _)| *timeline == end.timeline) {
            schedule.released = cut.lsn;
            schedule.commit_us = cut.commit_us.unwrap_or(schedule.commit_us);
        }
        let earlier_us = schedule.commit_us;
        let FoundCut { mut cut, is_target_reached } = run_blocking(move || {
            store.find_release_end(&schedule, sizes, end.lsn, target, NO_LIMIT)
        })
        .await?;
        cut.commit_us.get_or_insert(earlier_us);
        // `before_lock` is set if a table is locked at the cut: it is the last LSN without a lock.
        // A search that continued from such a cut would miss that lock.
        resume_at = cut.before_lock.is_none().then_some((end.timeline, cut));
        Result::Ok(FoundCut { cut, is_target_reached })
    };
    // Only a record after the target proves that nothing is missing, and an idle primary writes
    // none. So it is asked for a commit. If its clock is behind, that commit can still lie before a
    // target time, so the request is repeated.
    let mut found = search().await?;
    let began = Instant::now();
    while !found.is_target_reached
        && began.elapsed() < ARRIVAL_LIMIT
        && commit_on_primary(hub, staging.links).await
    {
        sleep(POLL_INTERVAL).await;
        found = search().await?;
    }
    if found.is_target_reached { Ok(found) } else { search().await }
}

/// Like [`find`], and returns the cut and whether the target is reached. But it refuses a cut at
/// which a transaction has locked a table or a database: the replay would stop with the lock held,
/// and the operator could not read the data.
///
/// The exception is a target that is an LSN, and after which no commit is stored. It replays all
/// stored commits, which `pgraft failover abandon` needs.
pub(crate) async fn find_readable(
    hub: &Hub,
    staging: &Staging,
    target: RecoveryTarget,
) -> Result<(RestoreEnd, bool)> {
    let FoundCut { cut, is_target_reached } = find(hub, staging, target).await?;
    let found = (cut, is_target_reached);
    let store = staging.gateway.store;
    let sizes = hub.running_instance()?.wal_sizes();
    let Some(before_lock) = cut.before_lock else { return Ok(found) };
    let rest = DelaySchedule { released: cut.lsn, ..store.schedule().unwrap_or_default() };
    // A target time is reached at the first commit after it. So a search of the rest for the time 0
    // reaches its target exactly if any commit follows the cut.
    let next_commit = run_blocking(move || {
        store.find_release_end(&rest, sizes, rest.end().lsn, RecoveryTarget::Time(0), NO_LIMIT)
    })
    .await;
    let alternative = match (next_commit, target) {
        (Ok(FoundCut { is_target_reached: true, .. }), _) => String::new(),
        (_, RecoveryTarget::Lsn(_)) => return Ok(found),
        _ => format!("For all stored commits with the lock, name {} instead. ", cut.lsn),
    };
    retryable(format!(
        "at this target, a transaction has locked a table or a database, so it could not be read. \
         The replay is held, and has not advanced. {alternative}To stop before the lock, \
         use --to {before_lock}"
    ))
}

/// The last possible target, if this one lies in the future.
async fn last_target_if_in_future(
    hub: &Hub,
    staging: &Staging,
    target: RecoveryTarget,
) -> Result<Option<String>> {
    let end = |keeper: &Keeper| {
        let stored = staging.gateway.store.schedule().unwrap_or_default().end();
        stored.max(keeper.live_primary_wal_end().unwrap_or_default()).lsn
    };
    let last = || end(&hub.keeper());
    match target {
        RecoveryTarget::Time(us) => match times::parse(staging.config, "now").await? {
            now if us > now => times::format_time(staging.config, now).await.map(Some),
            _ => Ok(None),
        },
        RecoveryTarget::Lsn(lsn) => {
            if lsn > last() && commit_on_primary(hub, staging.links).await {
                hub.wait_at_most(HEARTBEAT_TIMEOUT, |keeper| lsn <= end(keeper)).await;
            }
            Ok(Some(last()).filter(|last| lsn > *last).map(|lsn| lsn.to_string()))
        }
    }
}

/// Asks the primary for an empty commit, and returns whether it has made one. That commit follows
/// all commits that were acknowledged before this call, also the asynchronous ones. The primary
/// must be `open` to clients; otherwise another one may have replaced it, and have later commits.
async fn commit_on_primary(hub: &Hub, links: &Links) -> bool {
    // A primary that is known to be silent is not waited for.
    if hub.keeper().live_primary_wal_end().is_none() {
        return false;
    }
    let Some(primary) = hub.keeper().cluster().map(|it| it.primary) else { return false };
    let server = status::ask(hub, links, primary, ARRIVAL_LIMIT).await;
    server.role == Role::Primary
        && server.open
        && with_timeout(ARRIVAL_LIMIT, dial(hub, links, primary, Purpose::Flush)).await.is_ok()
}

/// Fills an era folder (a database kept beside the data directory) with a base backup of this
/// server, and with its WAL up to the target.
pub(super) async fn build(
    hub: &Hub,
    staging: &Staging,
    era: Era,
    target: RecoveryTarget,
) -> Result<(Timeline, RestoreEnd)> {
    hub.wait_until(|keeper| {
        keeper.runs_as_delayed_standby() || keeper.is_unstartable_delayed_standby()
    })
    .await;
    let FoundCut { cut, is_target_reached } = find(hub, staging, target).await?;
    if !is_target_reached {
        let lsn = cut.lsn;
        return retryable(format!("the stored WAL ends before the target; the last one is {lsn}"));
    }
    let era_folder = staging.new_era_folder(era).await?;
    let store = staging.gateway.store;
    staging.progress.replace("copying this server for the restore".to_owned());
    backups::fill(hub, staging, era, Source::RunningServer).await?;
    let control = hub.programs.control_data(&era_folder).await?;
    let label = era_folder.join(LABEL);
    let start = backups::start_of(&String::from_utf8_lossy(&files::required(&label)?))
        .unwrap_or_default()
        .lsn;
    let sizes = control.wal_sizes();
    // `path` is the chain of the stored timelines, with no end to the last one.
    let path = store.schedule().unwrap_or_default().wal().until(Lsn::MAX);
    let [live_wal, wal_folder] =
        [&hub.options.pgdata, &era_folder].map(|it| WalFolder::new(it, sizes.segment_bytes));
    run_blocking(move || {
        // Each segment from the backup's start to the cut comes from the store, or else `pg_wal`.
        let starts = start.starts_until(cut.lsn, sizes.segment_bytes);
        for (name, lsn) in wal_folder.segments(&path, start).zip(starts) {
            let stored = store.segment_path(lsn, sizes.segment_bytes);
            let is_absent = files::exists(&stored) == Ok(false);
            let from = if is_absent { live_wal.path(name) } else { stored };
            files::replace(&wal_folder.path(name), |to| files::copy_tree(&from, to))?;
        }
        // A search through the copy proves that its WAL is whole, and the backup ends by the cut.
        let reader = wal_reader(era_folder.join(WAL), path.clone(), sizes);
        let target = RecoveryTarget::Lsn(cut.lsn);
        let backup_end = Some(control.min_recovery_point().lsn);
        let mut search = TargetSearch::new(reader, target, start, backup_end);
        match search.advance()? {
            TargetSearchOutcome::Reached => {
                let cut = RestoreEnd { commit_us: cut.commit_us, ..search.cut };
                Ok((truncate_wal(&era_folder, &wal_folder, &path, cut.lsn)?, cut))
            }
            TargetSearchOutcome::NewTablespace => retryable(
                "a tablespace was created after the last checkpoint that this server has replayed; \
                 choose an earlier target, or first advance it with `pgraft failover replay`",
            ),
            _ => retryable("the replay has moved during the copy; try again"),
        }
    })
    .await
}
