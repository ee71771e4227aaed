//! The jobs that the keeper orders. `dispatch` runs one at a time. No job calls another one.
//!
//! * `admission`: examines the data directory, and asks the cluster
//! * `start`, `launch`: prepare the files and the command line, and start PostgreSQL
//! * `promotion`: reads the WAL to its end, and promotes
//! * `slots`: waits until a successor has the replication slots
//! * `stop`: prepares a shutdown, and stops PostgreSQL
//! * `resync`, `rewind`: create, copy and rewind the data directory
//! * `era_switch`: replaces it by the database of another era
//! * `leaving`: releases it, or abandons the cluster

pub(crate) mod admission;
pub(crate) mod era_switch;
mod launch;
pub(crate) mod leaving;
pub(crate) mod promotion;
pub(crate) mod resync;
pub(crate) mod rewind;
mod slots;
pub(crate) mod start;
pub(crate) mod stop;

use std::cell::{Cell, RefCell};
use std::process::Stdio;
use std::rc::Rc;

use pgraft_supervisor::slots::PATIENCE_MS;
use tokio::process::Command;
use tokio::sync::watch;

use crate::archive::Archive;
use crate::error::Result;
use crate::gate::Gateway;
use crate::hub::Hub;
use crate::instance::Instance;
use crate::layout;
use crate::link::Links;
use crate::postgres::children::{self, WRITER};
use crate::postgres::process_tree;
use crate::scope::run_blocking;

/// What the jobs leave for each other and for the status.
pub(crate) struct Jobs {
    hub: &'static Hub,
    instance: watch::Sender<Option<Rc<Instance>>>,
    /// For the status: what the running job waits for, or how far it has come.
    progress: RefCell<String>,
    /// What `Configure` leaves for `Start`, and `Survey` for the jobs of a copy.
    launch: Cell<Option<launch::Launch>>,
    plan: RefCell<resync::CopyTarget>,
    /// What `Prepare` leaves for `Drain`.
    cleared: Cell<Option<slots::Cleared>>,
}

impl Jobs {
    pub(crate) fn new(hub: &'static Hub, instance: watch::Sender<Option<Rc<Instance>>>) -> Jobs {
        Jobs {
            hub,
            instance,
            progress: RefCell::default(),
            launch: Cell::default(),
            plan: RefCell::default(),
            cleared: Cell::default(),
        }
    }

    pub(crate) fn progress(&self) -> String {
        self.progress.borrow().clone()
    }

    pub(crate) fn clear_progress(&self) {
        self.progress.take();
    }

    /// Shows a text in the status, and logs it if it is new.
    fn tell(&self, text: impl Into<String>) {
        if self.progress.replace(text.into()) != self.progress() {
            tracing::info!("{}", self.progress());
        }
    }

    fn writer_id(&self) -> String {
        layout::identity(&self.hub.options.data_dir)
            .unwrap_or_else(|| self.hub.counter_name.clone())
    }

    /// Prepares a program that writes into the data directory.
    fn as_writer<'a>(&self, command: &'a mut Command) -> &'a mut Command {
        command.env(WRITER, self.writer_id()).stderr(Stdio::piped())
    }

    /// Waits until no program uses the data directory, not even one of a killed `pgraft run`.
    async fn claim_directory(&self) -> Result<()> {
        let id = self.writer_id();
        run_blocking(move || children::end_all(None, Some(&id))).await;
        process_tree::wait_until_unused(&self.hub.options.pgdata).await
    }
}

pub(crate) async fn prepare(
    hub: &Hub,
    links: &Links,
    archive: &Archive,
    jobs: &Jobs,
) -> Result<()> {
    jobs.cleared.set(jobs.cleared.take().filter(slots::Cleared::is_final));
    match slots::await_successor(hub, links, jobs, PATIENCE_MS).await {
        Ok(false) => Ok(()),
        checked => checked.and(stop::prepare(hub, archive).await),
    }
}

/// There can be a new slot, or another successor, since the preparation.
pub(crate) async fn drain(hub: &Hub, links: &Links, gateway: &Gateway, jobs: &Jobs) -> Result<()> {
    match slots::await_successor(hub, links, jobs, 0).await {
        Ok(false) => Ok(()),
        checked => checked
            .and(stop::drain(hub, links, gateway).await)
            .and(era_switch::await_subscribers(hub).await),
    }
}
