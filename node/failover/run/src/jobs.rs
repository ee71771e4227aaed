//! A job is one piece of work on PostgreSQL or its files, which the keeper (this server's decision
//! logic) orders. `dispatch` runs one job at a time. This file has the state that the jobs share,
//! and the two jobs that precede a planned stop of the primary. The others are in these modules:
//!
//! * `admission`: inspects the data directory, and waits until the server may join or bootstrap
//! * `start`, `launch`: prepare the files and the command line, and start PostgreSQL
//! * `promotion`: reads the WAL to its end, and promotes
//! * `slots`: waits until a successor has the replication slots
//! * `stop`: prepares a shutdown, and stops PostgreSQL
//! * `resync`, `rewind`: create, copy and rewind the data directory
//! * `era_switch`: replaces the data directory after a restore or a major upgrade
//! * `leaving`: takes the server out of the cluster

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

use pgraft_supervisor::slots::SLOT_WAIT_MS;
use tokio::process::Command;
use tokio::sync::watch;

use crate::archive::Archive;
use crate::error::Result;
use crate::gate::Gateway;
use crate::hub::Hub;
use crate::instance::Instance;
use crate::layout;
use crate::link::Links;
use crate::postgres::children::{self, WRITER_VARIABLE};
use crate::postgres::process_tree;
use crate::scope::run_blocking;

/// The state that one job passes to a later one, or shows in the status.
pub(crate) struct Jobs {
    hub: &'static Hub,
    /// Publishes each newly started PostgreSQL to the rest of `pgraft run`.
    instance: watch::Sender<Option<Rc<Instance>>>,
    /// For the status: what the running job waits for, or how far it has come.
    progress: RefCell<String>,
    /// The job `Configure` stores the settings here, and `Start` takes them.
    launch: Cell<Option<launch::Launch>>,
    /// The job `InspectFolders` stores this for the later jobs of a rewind or a base backup.
    copy_target: RefCell<resync::CopyTarget>,
    /// The job `PrepareShutdown` stores this, so that `Drain` need not check the same slots again.
    approved: Cell<Option<slots::ApprovedSwitchover>>,
}

impl Jobs {
    pub(crate) fn new(hub: &'static Hub, instance: watch::Sender<Option<Rc<Instance>>>) -> Jobs {
        Jobs {
            hub,
            instance,
            progress: RefCell::default(),
            launch: Cell::default(),
            copy_target: RefCell::default(),
            approved: Cell::default(),
        }
    }

    pub(crate) fn progress(&self) -> String {
        self.progress.borrow().clone()
    }

    pub(crate) fn clear_progress(&self) {
        self.progress.take();
    }

    /// Shows a text in the status, and logs it if it is new.
    fn show_and_log(&self, text: impl Into<String>) {
        let previous = self.progress.replace(text.into());
        if previous != self.progress() {
            tracing::info!("{}", self.progress());
        }
    }

    /// Identifies the programs that write into this server's data directory, also across restarts
    /// of `pgraft run`.
    fn writer_id(&self) -> String {
        // The fallback is a random name of this process, which does not outlast a restart.
        layout::folder_identity(&self.hub.options.data_dir)
            .unwrap_or_else(|| self.hub.counter_name.clone())
    }

    /// Tags a program that writes into the data directory, so that `claim_directory` can end it.
    fn as_writer<'a>(&self, command: &'a mut Command) -> &'a mut Command {
        command.env(WRITER_VARIABLE, self.writer_id()).stderr(Stdio::piped())
    }

    /// Ends the tagged programs, also those of a killed `pgraft run`, and waits until no process
    /// uses the data directory.
    async fn claim_directory(&self) -> Result<()> {
        let id = self.writer_id();
        run_blocking(move || children::kill_all(None, Some(&id))).await;
        process_tree::wait_until_unused(&self.hub.options.pgdata).await
    }
}

/// Waits until the successor, if there is one, has the replication slots. Then makes a checkpoint,
/// so that the shutdown is short.
pub(crate) async fn prepare_shutdown(
    hub: &Hub,
    links: &Links,
    archive: &Archive,
    jobs: &Jobs,
) -> Result<()> {
    // An earlier check of the slots stays valid only if `pgraft run` is ending, which waits only
    // once.
    jobs.approved.set(jobs.approved.take().filter(slots::ApprovedSwitchover::is_for_stop));
    match slots::await_successor(hub, links, jobs, SLOT_WAIT_MS).await {
        Ok(slots::WaitOutcome::Withdrawn) => Ok(()),
        checked => {
            // A failed check, as of a damaged slot file, is reported but skips nothing.
            let prepared = stop::prepare(hub, archive).await;
            checked.and(prepared)
        }
    }
}

/// Lets the clients finish just before the stop. The slots are checked again, because there can be
/// a new slot or another successor since the preparation.
pub(crate) async fn drain(
    hub: &'static Hub,
    links: &'static Links,
    gateway: &Gateway,
    jobs: &Jobs,
) -> Result<()> {
    let patience_ms = 0;
    match slots::await_successor(hub, links, jobs, patience_ms).await {
        Ok(slots::WaitOutcome::Withdrawn) => Ok(()),
        checked => {
            // All steps run even after a failure, and the first error is returned.
            let drained = stop::drain(hub, links, gateway).await;
            let awaited = era_switch::await_subscribers(hub).await;
            checked.and(drained).and(awaited)
        }
    }
}
