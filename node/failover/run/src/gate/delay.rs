//! The gate of a delayed standby. [`DelaySchedule`] decides.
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
use pgraft_run_types::delay::{DelayStatus, text};
use pgraft_supervisor::delay::{BATCH_BYTES, DelaySchedule};
use pgraft_supervisor::keeper::{Keeper, Observation, PostgresEvent};
use tokio::time::sleep;

pub(crate) use self::store::Store;
use super::{Gateway, RETRY};
use crate::error::Result;
use crate::hub::Hub;
use crate::instance::Instance;
use crate::link::status::OTHER_DATABASE;
use crate::replay::replayed;
use crate::scope::run_blocking;
use crate::transactions;

const WORK: &str = "the delayed replay";
const POLL: Duration = Duration::from_millis(100);

#[derive(Default)]
pub(super) struct DelayProgress {
    /// The time of the last replayed commit.
    replayed_us: Cell<u64>,
    /// Why it stores no WAL although there is a primary, with the remedy.
    obstacle: RefCell<String>,
}

impl Gateway {
    /// Reads the schedule of the data directory. With `begins`, a new delay gets one.
    pub(crate) async fn load_schedule(&self, begins: bool) -> Result<()> {
        let (store, new_ms) = (self.store, self.hub.keeper().delay_ms().filter(|_| begins));
        let loaded = run_blocking(move || store.load(new_ms)).await;
        self.report_schedule();
        loaded
    }

    pub(crate) async fn change_schedule<T: Send + 'static>(
        &self,
        change: impl FnOnce(&mut DelaySchedule, &Store) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let (store, before) = (self.store, self.store.delay_ms());
        let result = run_blocking(move || store.change(|it| change(it, store))).await;
        if store.delay_ms() != before {
            self.report_schedule();
        }
        result
    }

    fn report_schedule(&self) {
        self.hub.observe(Observation::Delayed(self.store.delay_ms()));
    }

    pub(crate) fn delay(&self) -> Option<DelayStatus> {
        let held = self.store.schedule().is_some_and(|it| it.hold.is_some());
        let replayed_us = self.delayed.replayed_us.get();
        Some(DelayStatus { ms: self.hub.keeper().delay_ms()?, held, replayed_us })
    }

    /// Why a delayed standby cannot keep up with the cluster, with the remedy.
    pub(crate) fn delay_obstacle(&self) -> Option<String> {
        let (keeper, reinit) = (self.hub.keeper(), self.reinit_advice());
        let is_other = keeper.is_in_other_era()
            || keeper
                .cluster()
                .is_some_and(|it| it.system_id != keeper.persistent_state().system_id);
        if keeper.is_stranded() {
            Some(format!("its data directory cannot be started; {reinit}"))
        } else if is_other {
            keeper.replays_late().then(|| format!("{OTHER_DATABASE}; {reinit}"))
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
        let Some(DelayStatus { ms, held, replayed_us }) = self.delay() else { return Vec::new() };
        let parts = [
            Some(if ms > 0 { format!("delay {}", text(ms)) } else { "its delay ends".to_owned() }),
            held.then(|| "held".to_owned()),
            (replayed_us > 0).then(|| format!("replayed up to {}", time_text(replayed_us / 1000))),
            self.delay_obstacle(),
        ];
        parts.into_iter().flatten().collect()
    }
}

pub(super) async fn serve(hub: &'static Hub, gateway: &'static Gateway) {
    loop {
        let instance = hub.wait_for(|it| hub.instance().filter(|_| it.replays_late())).await;
        let work = async {
            begin(hub, gateway, &instance).await?;
            tokio::select! {
                () = receive::run(hub, gateway, &instance) => Ok(()),
                () = release(hub, gateway, &instance) => Ok(()),
            }
        };
        tokio::select! {
            biased;
            () = hub.wait_until(|keeper| !keeper.replays_late()) => {}
            Some(failed) = instance.while_running(WORK, work) => hub.report_result(WORK, failed),
        }
        // The next start can have another data directory.
        gateway.delayed.replayed_us.take();
        gateway.delayed.obstacle.take();
        sleep(RETRY).await;
    }
}

/// The store begins with the segment in which PostgreSQL's own WAL ends.
async fn begin(hub: &Hub, gateway: &Gateway, instance: &Instance) -> Result<()> {
    let (wal, sizes) = (hub.keeper().wal().clone(), instance.wal_sizes());
    let now_us = transactions::now().as_micros().try_into().unwrap_or(0);
    let begin = move |it: &mut DelaySchedule, store: &Store| {
        if wal.end().lsn > it.released {
            store.adopt(wal.end(), sizes.0)?;
            it.begin(wal, now_us);
        }
        Ok(())
    };
    gateway.change_schedule(begin).await
}

async fn release(hub: &Hub, gateway: &Gateway, instance: &Instance) {
    let mut searched = None;
    loop {
        hub.report_result(WORK, release_next(hub, gateway, instance, &mut searched).await);
        sleep(POLL).await;
    }
}

/// Releases more WAL when PostgreSQL has replayed the last. `searched` is the last range in which
/// nothing could be released.
async fn release_next(
    hub: &Hub,
    gateway: &Gateway,
    instance: &Instance,
    searched: &mut Option<(Lsn, Option<(Lsn, RecoveryTarget)>)>,
) -> Result<()> {
    let (at, sizes, known) =
        (replayed(&instance.wal_report(false).await?), instance.wal_sizes(), *searched);
    hub.on_postgres_event(instance, PostgresEvent::Replayed(at.lsn));
    let step = move |it: &mut DelaySchedule, store: &Store| {
        let (before, shown_us) = (it.released, (at.lsn >= it.released).then_some(it.commit_us));
        let range = (before, it.due());
        if shown_us.is_some() {
            store.remove_before(at.lsn, sizes.0)?;
            if let Some((until, target)) = range.1.filter(|_| known != Some(range)) {
                let cut = store.cut(it, sizes, (until, target), BATCH_BYTES)?.0;
                (it.released, it.commit_us) = (cut.lsn, cut.commit_us.unwrap_or(it.commit_us));
            }
        }
        Ok((shown_us, (shown_us.is_some() && it.released == before).then_some(range)))
    };
    let shown_us;
    (shown_us, *searched) = gateway.change_schedule(step).await?;
    shown_us.into_iter().for_each(|us| gateway.delayed.replayed_us.set(us));
    let is_free = |it: &Keeper| it.cluster().is_some() && it.registered_delay_ms().is_none();
    let is_over = gateway.store.delay_ms() == Some(0) && is_free(&hub.keeper());
    if let Some((released, _)) = searched.filter(|_| is_over) {
        let store = gateway.store;
        let removed = run_blocking(move || store.end_at(released)).await;
        gateway.report_schedule();
        removed?;
    }
    Ok(())
}
