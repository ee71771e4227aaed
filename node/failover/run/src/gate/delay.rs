//! The gate (the replication proxy) of a delayed standby. It stores the primary's WAL at once, and
//! *releases* it to PostgreSQL when the delay has passed. [`DelaySchedule`] decides which WAL is
//! due; the operator can also *hold* the replay. This file runs the loop that releases the WAL, and
//! describes the delay for the status.
//!
//! ```text
//! WAL receiver ◀─ feed ◀─ store ◀─ receive ══ TLS ══ lead :primary
//! ```
//!
//! * `receive`: fetches the WAL at once, as a WAL receiver does
//! * `store`: the files of the WAL and of the schedule
//! * `feed`: gives PostgreSQL the released WAL, as a WAL sender does

pub(super) mod feed;
mod receive;
mod store;

use std::cell::{Cell, RefCell};
use std::time::Duration;

use pgraft_failover::{Lsn, RecoveryTarget};
use pgraft_run_types::control::time_text;
use pgraft_run_types::delay::{DelayStatus, delay_text};
use pgraft_supervisor::delay::{BATCH_BYTES, DelaySchedule};
use pgraft_supervisor::keeper::{Keeper, Observation, PostgresEvent};
use tokio::time::sleep;

pub(crate) use self::store::DelayStore;
use super::{Gateway, RETRY};
use crate::error::Result;
use crate::hub::Hub;
use crate::instance::Instance;
use crate::invariants::require;
use crate::link::status::OTHER_DATABASE;
use crate::replay::replayed;
use crate::scope::run_blocking;
use crate::transactions;

const WORK: &str = "the delayed replay";
const POLL: Duration = Duration::from_millis(100);

/// What the status shows about the delayed replay.
#[derive(Default)]
pub(super) struct DelayProgress {
    /// The time of the last replayed commit.
    replayed_us: Cell<u64>,
    /// Why the standby stores no WAL although there is a primary, with the remedy. Otherwise empty.
    obstacle: RefCell<String>,
}

/// The part of the stored WAL in which the end of the next release is searched.
#[derive(Clone, Copy, PartialEq)]
struct ReleaseRange {
    released: Lsn,
    /// How far the WAL is due, and the target that selects a record before that LSN.
    due: Option<(Lsn, RecoveryTarget)>,
}

/// What one attempt to release WAL has found.
#[derive(Default)]
struct ReleaseOutcome {
    /// The time of the last replayed commit, if PostgreSQL had replayed all released WAL.
    replayed_us: Option<u64>,
    /// The range, if PostgreSQL was ready for more WAL, but none could be released from it.
    exhausted: Option<ReleaseRange>,
}

impl Gateway {
    /// Reads the schedule of the data directory.
    pub(crate) async fn load_schedule(&self) -> Result<()> {
        self.load_schedule_or(None).await
    }

    /// Like [`Self::load_schedule`], but a delayed standby that has no schedule yet gets one.
    pub(crate) async fn load_or_create_schedule(&self) -> Result<()> {
        let delay_ms = self.hub.keeper().delay_ms();
        self.load_schedule_or(delay_ms).await
    }

    /// `new_ms` is the delay of the schedule to create if there is none.
    async fn load_schedule_or(&self, new_ms: Option<u64>) -> Result<()> {
        let store = self.store;
        let loaded = run_blocking(move || store.load(new_ms)).await;
        self.report_schedule();
        loaded
    }

    /// Changes the schedule and writes it to disk, on another thread.
    pub(crate) async fn change_schedule<T: Send + 'static>(
        &self,
        change: impl FnOnce(&mut DelaySchedule, &DelayStore) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let store = self.store;
        let before = store.delay_ms();
        let result = run_blocking(move || store.change(|it| change(it, store))).await;
        if store.delay_ms() != before {
            self.report_schedule();
        }
        result
    }

    /// Tells the keeper, which makes this server's decisions, the delay that is on disk.
    fn report_schedule(&self) {
        self.hub.observe(Observation::StoredDelay(self.store.delay_ms()));
    }

    pub(crate) fn delay_status(&self) -> Option<DelayStatus> {
        let held = self.store.schedule().is_some_and(|it| it.hold.is_some());
        let replayed_us = self.delayed.replayed_us.get();
        Some(DelayStatus { ms: self.hub.keeper().delay_ms()?, held, replayed_us })
    }

    /// Why a delayed standby cannot keep up with the cluster, with the remedy.
    pub(crate) fn delay_obstacle(&self) -> Option<String> {
        let keeper = self.hub.keeper();
        let reinit = self.reinit_advice();
        // The cluster begins another *era* when a restore or a major upgrade replaces its database.
        let has_other_database = keeper.is_in_other_era()
            || keeper
                .cluster()
                .is_some_and(|it| it.system_id != keeper.persistent_state().system_id);
        if keeper.is_unstartable_delayed_standby() {
            Some(format!("its data directory cannot be started; {reinit}"))
        } else if has_other_database {
            keeper.runs_as_delayed_standby().then(|| format!("{OTHER_DATABASE}; {reinit}"))
        } else {
            Some(self.delayed.obstacle.borrow().clone()).filter(|it| !it.is_empty())
        }
    }

    fn reinit_advice(&self) -> String {
        let name = &self.hub.options.name;
        format!("when you no longer need its old data, run `pgraft failover reinit {name}`")
    }

    /// The parts of the note in the status.
    pub(crate) fn delay_note(&self) -> Vec<String> {
        let Some(DelayStatus { ms, held, replayed_us }) = self.delay_status() else {
            return Vec::new();
        };
        let parts = [
            Some(if ms > 0 {
                format!("delay {}", delay_text(ms))
            } else {
                "its delay ends".to_owned()
            }),
            held.then(|| "held".to_owned()),
            (replayed_us > 0).then(|| format!("replayed up to {}", time_text(replayed_us / 1000))),
            self.delay_obstacle(),
        ];
        parts.into_iter().flatten().collect()
    }
}

/// Receives and releases WAL whenever PostgreSQL runs as a delayed standby.
pub(super) async fn serve(hub: &'static Hub, gateway: &'static Gateway) {
    loop {
        let instance =
            hub.wait_for(|it| hub.instance().filter(|_| it.runs_as_delayed_standby())).await;
        let work = async {
            begin_store(hub, gateway, &instance).await?;
            tokio::select! {
                () = receive::run(hub, gateway, &instance) => Ok(()),
                () = keep_releasing(hub, gateway, &instance) => Ok(()),
            }
        };
        tokio::select! {
            biased;
            () = hub.wait_until(|keeper| !keeper.runs_as_delayed_standby()) => {}
            Some(failed) = instance.while_running(WORK, work) => hub.report_result(WORK, failed),
        }
        // The next start can have another data directory.
        gateway.delayed.replayed_us.take();
        gateway.delayed.obstacle.take();
        sleep(RETRY).await;
    }
}

/// If PostgreSQL's own WAL goes beyond the released WAL, begins the store with its last segment.
async fn begin_store(hub: &Hub, gateway: &Gateway, instance: &Instance) -> Result<()> {
    let wal = hub.keeper().wal().clone();
    let segment_bytes = instance.segment_bytes;
    let now_us = transactions::now().as_micros().try_into().unwrap_or(0);
    let begin = move |schedule: &mut DelaySchedule, store: &DelayStore| {
        if wal.end().lsn > schedule.released {
            store.copy_last_segment(wal.end(), segment_bytes)?;
            schedule.begin(wal, now_us);
        }
        Ok(())
    };
    gateway.change_schedule(begin).await
}

async fn keep_releasing(hub: &Hub, gateway: &Gateway, instance: &Instance) {
    let mut searched = None;
    loop {
        hub.report_result(WORK, release_next(hub, gateway, instance, &mut searched).await);
        sleep(POLL).await;
    }
}

/// Releases the next batch of WAL if PostgreSQL has replayed the previous one. Removes the store
/// when the delay has been turned off, and nothing is left to release. `searched` is the last range
/// in which nothing could be released, so that it is not read again.
async fn release_next(
    hub: &Hub,
    gateway: &Gateway,
    instance: &Instance,
    searched: &mut Option<ReleaseRange>,
) -> Result<()> {
    let replay_end = replayed(&instance.wal_report().await?);
    let sizes = instance.wal_sizes();
    let segment_bytes = sizes.segment_bytes;
    let last_searched = *searched;
    hub.on_postgres_event(instance, PostgresEvent::Replayed(replay_end.lsn));
    let step = move |schedule: &mut DelaySchedule, store: &DelayStore| {
        if replay_end.lsn < schedule.released {
            return Ok(ReleaseOutcome::default());
        }
        let replayed_us = Some(schedule.commit_us);
        let range = ReleaseRange { released: schedule.released, due: schedule.due_release() };
        let kept_from = replay_end.lsn.align_down(segment_bytes);
        require(kept_from <= schedule.released, "only released WAL may be removed")?;
        store.remove_before(replay_end.lsn, segment_bytes)?;
        if let Some((until, target)) = range.due
            && last_searched != Some(range)
        {
            let cut = store.find_release_end(schedule, sizes, until, target, BATCH_BYTES)?.cut;
            schedule.released = cut.lsn;
            schedule.commit_us = cut.commit_us.unwrap_or(schedule.commit_us);
        }
        let found_nothing = schedule.released == range.released;
        Ok(ReleaseOutcome { replayed_us, exhausted: found_nothing.then_some(range) })
    };
    let outcome = gateway.change_schedule(step).await?;
    *searched = outcome.exhausted;
    if let Some(us) = outcome.replayed_us {
        gateway.delayed.replayed_us.set(us);
    }
    // The delay is over when it is 0 on disk, and the cluster's state in Raft no longer lists it.
    let has_no_registered_delay =
        |it: &Keeper| it.cluster().is_some() && it.registered_delay_ms().is_none();
    let is_over = gateway.store.delay_ms() == Some(0) && has_no_registered_delay(&hub.keeper());
    if is_over && let Some(ReleaseRange { released, .. }) = outcome.exhausted {
        let store = gateway.store;
        let removed = run_blocking(move || store.remove_if_unchanged(released)).await;
        gateway.report_schedule();
        removed?;
    }
    Ok(())
}
