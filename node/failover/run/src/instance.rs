//! The state that lasts from one start of PostgreSQL to its exit: the process, its settings, and
//! pgraft's sessions. Work that needs the running server is tied to the [`Instance`], and is
//! canceled with it, so that it cannot touch the files during a later rewind or copy.

use std::cell::{Cell, RefCell};
use std::time::SystemTime;

use pgraft_failover::Timeline;
use pgraft_formats::page::WalSizes;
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

/// One start of PostgreSQL. It dereferences to the postmaster's [`Process`].
pub(crate) struct Instance {
    /// The job that has started it.
    pub(crate) id: JobId,
    process: Process,
    /// The operator's settings at the start.
    pub(crate) configured: ConfiguredSettings,
    /// The limits, such as `max_connections`, that pgraft has set higher than configured.
    pub(crate) raised_limits: Vec<(&'static str, String)>,
    /// The sizes of a WAL segment and a WAL page.
    pub(crate) segment_bytes: u64,
    pub(crate) page_bytes: u64,
    /// Whether the data directory was that of a primary that had not shut down.
    pub(crate) follows_crash: bool,
    /// The modification time of `pg_control` before the start.
    pub(crate) control_written: Option<SystemTime>,
    /// The last successful login.
    pub(crate) login: RefCell<Option<Login>>,
    /// Held while a replication slot is created or dropped.
    pub(crate) slots_lock: Mutex<()>,
    /// The session that the periodic checks share.
    pub(crate) cached_session: Mutex<Option<CachedSession>>,
    /// When the postmaster has last taken a connection of a check.
    pub(crate) connected_at: Cell<Option<Instant>>,
    /// The timeline of its promotion, if it archives as the primary.
    pub(crate) own_timeline: Cell<Option<Timeline>>,
    reloads: Cell<u64>,
    work: Scope,
    exited: watch::Sender<bool>,
}

impl std::ops::Deref for Instance {
    type Target = Process;

    fn deref(&self) -> &Process {
        &self.process
    }
}

/// See [`Instance::config_generation`].
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct ConfigGeneration {
    start: JobId,
    reloads: u64,
}

#[derive(Clone, Default)]
pub(crate) struct Login {
    pub(crate) user: String,
    pub(crate) database: String,
}

impl Instance {
    pub(crate) fn new(
        id: JobId,
        process: Process,
        (configured, control): (ConfiguredSettings, ControlData),
        control_written: Option<SystemTime>,
        previous: Option<&Instance>,
    ) -> Instance {
        let raised = configured.raised(Some(&control));
        let WalSizes { segment_bytes, page_bytes } = control.wal_sizes();
        let login = previous.map(|it| it.login.clone()).unwrap_or_default();
        Instance {
            id,
            process,
            configured,
            raised_limits: raised,
            segment_bytes,
            page_bytes,
            follows_crash: control.is_in_production(),
            control_written,
            login,
            slots_lock: Mutex::default(),
            cached_session: Mutex::default(),
            connected_at: Cell::default(),
            own_timeline: Cell::default(),
            reloads: Cell::default(),
            work: Scope::default(),
            exited: watch::Sender::default(),
        }
    }

    pub(crate) fn port(&self) -> u16 {
        self.configured.get("port").parse().unwrap_or(0)
    }

    pub(crate) fn wal_sizes(&self) -> WalSizes {
        WalSizes { segment_bytes: self.segment_bytes, page_bytes: self.page_bytes }
    }

    pub(crate) fn reload(&self) {
        self.signal(Signal::HUP);
        self.reloads.set(self.reloads.get() + 1);
    }

    /// A value that changes with each start and each reload, and so shows that a cached result is
    /// old.
    pub(crate) fn config_generation(&self) -> ConfigGeneration {
        ConfigGeneration { start: self.id, reloads: self.reloads.get() }
    }

    /// Runs work that touches this server or its files. It is canceled when the server has ended.
    pub(crate) async fn while_running<T>(
        &self,
        name: &'static str,
        work: impl Future<Output = T>,
    ) -> Option<T> {
        let mut exited = self.exited.subscribe();
        tokio::select! {
            biased;
            _ = exited.wait_for(|it| *it) => None,
            result = self.work.run(name, work) => Some(result),
        }
    }

    pub(crate) fn has_exited(&self) -> bool {
        *self.exited.borrow()
    }

    /// Cancels all work in [`Self::while_running`], and waits for its threads and processes.
    pub(crate) async fn end_work(&self) {
        self.exited.send_replace(true);
        self.work.ended().await;
    }
}
