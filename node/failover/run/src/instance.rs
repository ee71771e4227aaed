//! One start of PostgreSQL: its process, its settings, and the work that needs it.

use std::cell::{Cell, RefCell};
use std::time::SystemTime;

use pgraft_failover::Timeline;
use pgraft_supervisor::keeper::JobId;
use rustix::process::Signal;
use tokio::net::UnixStream;
use tokio::sync::{Mutex, watch};
use tokio::time::Instant;

use crate::postgres::process::Process;
use crate::postgres::programs::ControlData;
use crate::postgres::settings::ConfiguredSettings;
use crate::scope::Scope;

/// A session that stays open for a moment, because other checks are about to need it.
pub(crate) struct CachedSession {
    pub(crate) stream: UnixStream,
    pub(crate) until: Instant,
}

pub(crate) struct Instance {
    /// The job that has started it.
    pub(crate) id: JobId,
    process: Process,
    /// The operator's settings at its start, and those that were raised.
    pub(crate) configured: ConfiguredSettings,
    pub(crate) raised: Vec<(&'static str, String)>,
    pub(crate) segment_bytes: u64,
    pub(crate) page_bytes: u64,
    /// Whether the data directory was that of a primary that had not shut down.
    pub(crate) follows_crash: bool,
    /// The time of `pg_control` before the start.
    pub(crate) control_written: Option<SystemTime>,
    /// For `sql`: the role and the database with which logging in has worked, and a lock for the
    /// creation of slots.
    pub(crate) login: RefCell<Option<(String, String)>>,
    pub(crate) slots: Mutex<()>,
    /// Also for `sql`: the session of the present round of checks.
    pub(crate) checks: Mutex<Option<CachedSession>>,
    /// When the postmaster has last taken a connection of a check.
    pub(crate) connected_at: Cell<Option<Instant>>,
    /// The timeline of its promotion, if it archives as the primary.
    pub(crate) own_timeline: Cell<Option<Timeline>>,
    reloads: Cell<u64>,
    work: Scope,
    is_over: watch::Sender<bool>,
}

impl std::ops::Deref for Instance {
    type Target = Process;

    fn deref(&self) -> &Process {
        &self.process
    }
}

impl Instance {
    pub(crate) fn new(
        id: JobId,
        process: Process,
        (configured, control): (ConfiguredSettings, ControlData),
        control_written: Option<SystemTime>,
        last: Option<&Instance>,
    ) -> Instance {
        let (raised, (segment_bytes, page_bytes)) =
            (configured.raised(Some(&control)), control.sizes());
        let login = last.map(|it| it.login.clone()).unwrap_or_default();
        let (slots, checks, connected_at, reloads, work, is_over) = Default::default();
        Instance {
            id,
            process,
            configured,
            raised,
            segment_bytes,
            page_bytes,
            follows_crash: control.text("Database cluster state") == "in production",
            control_written,
            login,
            slots,
            checks,
            connected_at,
            own_timeline: Cell::default(),
            reloads,
            work,
            is_over,
        }
    }

    pub(crate) fn port(&self) -> u16 {
        self.configured.get("port").parse().unwrap_or(0)
    }

    pub(crate) fn wal_sizes(&self) -> (u64, u64) {
        (self.segment_bytes, self.page_bytes)
    }

    pub(crate) fn reload(&self) {
        self.signal(Signal::HUP);
        self.reloads.set(self.reloads.get() + 1);
    }

    /// Changes with each start and each reload.
    pub(crate) fn config_generation(&self) -> (JobId, u64) {
        (self.id, self.reloads.get())
    }

    /// Runs work that touches this server or its files. It is canceled when the server has ended.
    pub(crate) async fn while_running<T>(
        &self,
        name: &'static str,
        work: impl Future<Output = T>,
    ) -> Option<T> {
        let mut is_over = self.is_over.subscribe();
        tokio::select! {
            biased;
            _ = is_over.wait_for(|it| *it) => None,
            result = self.work.run(name, work) => Some(result),
        }
    }

    pub(crate) fn has_exited(&self) -> bool {
        *self.is_over.borrow()
    }

    /// Cancels all that work, and waits for its threads and processes.
    pub(crate) async fn end_work(&self) {
        self.is_over.send_replace(true);
        self.work.ended().await;
    }
}
