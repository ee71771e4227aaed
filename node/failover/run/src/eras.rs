//! Prepares the database of a restore or a major upgrade, while the present one keeps running.
//!
//! An era is one database of the cluster; a restore or a major upgrade begins the next. The
//! database of another era lies in an *era folder* beside the data directory, and a *second server*
//! is a temporary PostgreSQL that runs on it. The failover state machine leads each such
//! *operation* through stages. [`serve`] does this server's work for a stage, reports the result,
//! and deletes era folders that are no longer needed.
//!
//! The stages are `Preparing` (one server makes the new database), `Ready` (the operator can look
//! at a restored one), `Accepted` (its second server stops), `StopPrimary` (the old primary stops),
//! `AwaitingQuorum` (the new era has begun, and its primary waits for a standby), and `Open` (that
//! primary takes commits, and finishes the operation).
//!
//! * `restore`, `backups`, `manifest`, `archive`: recover a backup, and show it to the operator
//! * `delayed`: uses a delayed standby instead of a backup
//! * `sources`: the WAL that the servers have, and the archive lacks
//! * `catch_up`: the archived WAL for a take-over
//! * `tails`: the last WAL of the kept databases
//! * `times`: reads and writes times in the zone of the server's log
//! * `upgrade`, `upgrade_check`: run `pg_upgrade`, and find out beforehand whether it would work
//! * `inquiries`, `checks`: answer the requests of an operator's command, and check its conditions

mod archive;
mod backups;
mod catch_up;
pub(crate) mod checks;
pub(crate) mod delayed;
pub(crate) mod inquiries;
mod manifest;
mod restore;
pub(crate) mod sources;
mod tails;
pub(crate) mod times;
pub(crate) mod upgrade;
mod upgrade_check;

use std::cell::{Cell, RefCell};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use pgraft_failover::{Era, EraChange, Operation, OperationKind, OperationStage};
use pgraft_supervisor::keeper::Keeper;
use rustix::process::Signal;
use tokio::process::Command;
use tokio::sync::Mutex;
use tokio::time::sleep;

use crate::archive::Archive;
use crate::config::Configuration;
use crate::error::{Result, retryable};
use crate::gate::Gateway;
use crate::history::History;
use crate::hub::Hub;
use crate::link::Links;
use crate::machine::read_linearizably;
use crate::node::REQUEST_LIMIT;
use crate::postgres::children::{self, WRITER_VARIABLE, run_server};
use crate::postgres::process_tree;
use crate::scope::{self, Scope, run_blocking};
use crate::slots::Slots;
use crate::{era_folders, files, layout};

const POLL_INTERVAL: Duration = Duration::from_millis(100);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// The port in the name of the socket of a second server.
const PORT: u16 = 5432;
/// This and the next are names of activities, for the status and the log.
const DELETION_ACTIVITY: &str = "the removal of a former database";
const LISTING_ACTIVITY: &str = "the search for kept databases";

/// The state of the work on databases beside the data directory, for a restore or an upgrade.
pub(crate) struct Staging {
    hub: &'static Hub,
    links: &'static Links,
    config: &'static Configuration,
    history: &'static History,
    slots: &'static Slots,
    archive: &'static Archive,
    gateway: &'static Gateway,
    /// The text for the status that says what the operation is doing.
    progress: RefCell<String>,
    /// The eras for which this server has a folder, complete or not.
    recorded: RefCell<Vec<Era>>,
    /// The recorded eras whose database is complete and could be started.
    usable: RefCell<Vec<Era>>,
    /// Whether the last deletion of an era folder has failed.
    cannot_delete: Cell<bool>,
    /// Caches where the WAL of each kept database ends.
    tails: RefCell<tails::WalTails>,
    /// The `pg_upgrade` command for an era. It is built before the primary stops, because that runs
    /// many programs.
    upgrade_command: Cell<Option<(Era, Command)>>,
    /// Allows one piece of work on era folders at a time, because all share
    /// [`Staging::socket_folder`].
    work_lock: Mutex<()>,
}

impl Staging {
    pub(crate) fn new(
        hub: &'static Hub,
        links: &'static Links,
        config: &'static Configuration,
        history: &'static History,
        slots: &'static Slots,
        archive: &'static Archive,
        gateway: &'static Gateway,
    ) -> Staging {
        Staging {
            hub,
            links,
            config,
            history,
            slots,
            archive,
            gateway,
            progress: RefCell::default(),
            recorded: RefCell::default(),
            usable: RefCell::default(),
            cannot_delete: Cell::default(),
            tails: RefCell::default(),
            upgrade_command: Cell::default(),
            work_lock: Mutex::default(),
        }
    }

    pub(crate) fn recorded_eras(&self) -> Vec<Era> {
        self.recorded.borrow().clone()
    }

    pub(crate) fn usable_eras(&self) -> Vec<Era> {
        self.usable.borrow().clone()
    }

    pub(crate) fn cannot_delete(&self) -> bool {
        self.cannot_delete.get()
    }

    /// Deletes the era folders that are no longer needed. Reports the others in the status, and the
    /// ends of their WAL to the state machine.
    async fn maintain_era_folders(&self) -> Result<()> {
        let options = self.hub.options;
        let mut deleted = Ok(());
        let all = run_blocking(|| era_folders::recorded_eras(options)).await?;
        self.recorded.replace(all.clone());
        for era in all.iter().filter(|era| self.hub.keeper().must_delete_era(**era)) {
            let result = scope::named(DELETION_ACTIVITY, self.delete_era_folder(*era)).await;
            // All deletions are tried, and the first error is kept.
            if deleted.is_ok() {
                deleted = result.map(drop);
            }
        }
        self.cannot_delete.set(deleted.is_err());
        self.hub.report_result(DELETION_ACTIVITY, deleted);
        let is_usable = |era: &Era| {
            era_folders::has_files(options, *era) == Ok(true)
                && era_folders::stored_state(options, *era)
                    .is_ok_and(|it| it.is_some_and(|it| it.is_usable()))
        };
        self.usable
            .replace(run_blocking(move || all.into_iter().filter(is_usable).collect()).await);
        tails::report(self.hub, self).await
    }

    pub(crate) fn progress(&self) -> String {
        self.progress.borrow().clone()
    }

    /// The folder for the socket and the `pg_hba.conf` of a second server. Only this user can enter
    /// it.
    fn socket_folder(&self) -> PathBuf {
        self.hub.sockets.join("side")
    }

    /// The tag of [`Self::as_writer`]. It is the same after a restart of `pgraft run`.
    fn writer_id(&self) -> String {
        format!(
            "{} beside",
            layout::folder_identity(&self.hub.options.data_dir).unwrap_or_default()
        )
    }

    /// Tags a program that writes into an era folder with an environment variable, by which
    /// `claim_era_folder` can find and kill it.
    fn as_writer<'a>(&self, command: &'a mut Command) -> &'a mut Command {
        command.env(WRITER_VARIABLE, self.writer_id()).stderr(Stdio::piped())
    }

    /// Ends the programs of earlier work, resets the socket folder, and returns the era folder's
    /// path.
    async fn claim_era_folder(&self, era: Era) -> Result<PathBuf> {
        let id = self.writer_id();
        let era_folder = layout::era_folder(&self.hub.options.pgdata, era);
        run_blocking(move || children::kill_all(None, Some(&id))).await;
        process_tree::wait_until_unused(&era_folder).await?;
        let socket_folder = self.socket_folder();
        run_blocking(move || {
            files::remove(&socket_folder)
                .and_then(|()| files::create_private_folder(&socket_folder))?;
            files::write(&socket_folder.join("hba"), "local all all trust\n")
        })
        .await?;
        Ok(era_folder)
    }

    async fn delete_era_folder(&self, era: Era) -> Result<PathBuf> {
        let era_folder = self.claim_era_folder(era).await?;
        self.hub.keeper().check_era_deletion(era).or_else(retryable)?;
        let Hub { options, programs, .. } = *self.hub;
        run_blocking(move || era_folders::delete(options, era, programs.major())).await?;
        Ok(era_folder)
    }

    /// Replaces the era's folder and its metadata folder by empty ones, and returns the first.
    async fn new_era_folder(&self, era: Era) -> Result<PathBuf> {
        let metadata_folder = era_folders::metadata_folder(self.hub.options, era);
        let era_folder = self.delete_era_folder(era).await?;
        let folders = [metadata_folder, era_folder.clone()];
        run_blocking(move || folders.iter().try_for_each(|it| files::create_private_folder(it)))
            .await?;
        Ok(era_folder)
    }

    /// The options that keep a second server away from the port, the files and the memory of the
    /// running one.
    fn isolating_options(&self, pgdata: &Path) -> Vec<String> {
        let socket_folder = self.socket_folder();
        let socket_folder = socket_folder.display();
        let fixed = "--listen_addresses= --ssl=off --logging_collector=off \
                     --synchronous_standby_names= --huge_pages=off --shared_buffers=128MB \
                     --wal_log_hints=on --lc_messages=C --log_destination=stderr";
        let own = [
            format!("--data_directory={}", pgdata.display()),
            format!("--port={PORT}"),
            format!("--unix_socket_directories={socket_folder}"),
            format!("--hba_file={socket_folder}/hba"),
            format!("--external_pid_file={socket_folder}/pid"),
        ];
        fixed.split(' ').map(str::to_owned).chain(own).collect()
    }

    /// Runs a second server during `work`, and then shuts it down.
    async fn with_server<T>(
        &self,
        (mut command, era_folder): (Command, &Path),
        work: impl Future<Output = Result<T>>,
    ) -> Result<T> {
        let lock = era_folder.join("postmaster.pid");
        run_blocking(move || files::remove(&lock)).await?;
        command.args(["--log_line_prefix=[beside] ", "--dynamic_shared_memory_type=mmap", "-D"]);
        let is_ready = || process_tree::is_ready(era_folder);
        let mut server =
            Box::pin(run_server("postgres", self.as_writer(command.arg(era_folder)), is_ready));
        let work = async {
            while !is_ready() {
                sleep(POLL_INTERVAL).await;
            }
            work.await
        };
        let result = tokio::select! {
            ended = &mut server => {
                ended?;
                return retryable("the second server has been stopped");
            }
            result = work => result,
        };
        // SIGINT is PostgreSQL's fast shutdown.
        if let Some(pid) = process_tree::running_in(era_folder) {
            process_tree::signal(pid.cast_signed(), Signal::INT);
        }
        server.await?;
        result
    }

    /// Sends `change` to the state machine, again and again, until the operation has left `stage`.
    async fn end_stage(&self, operation: &Operation, stage: OperationStage, change: EraChange) {
        let command = pgraft_failover::Command::Era(operation.era.number, change);
        let is_same = |current: &Operation| current.era == operation.era && current.stage == stage;
        let has_left = |keeper: &Keeper| !keeper.operation().is_some_and(is_same);
        while !has_left(&self.hub.keeper()) {
            let _retried_on_error = self.hub.node.command(&command).await;
            self.hub.wait_at_most(RETRY_INTERVAL, has_left).await;
        }
    }
}

/// Runs for the life of `pgraft run`. It starts the work of a stage when the keeper (this server's
/// decision logic) has some, and cancels it when the operation moves on.
pub(crate) async fn serve(hub: &'static Hub, staging: &'static Staging) {
    loop {
        hub.wait_at_most(RETRY_INTERVAL, |keeper| keeper.staging_operation().is_some()).await;
        let _turn = staging.work_lock.lock().await;
        hub.report_result(
            LISTING_ACTIVITY,
            scope::named(LISTING_ACTIVITY, staging.maintain_era_folders()).await,
        );
        // After a start, the local replica of the state machine can show a stage that is over.
        let has_work = hub.keeper().staging_operation().is_some();
        if has_work && read_linearizably(hub, REQUEST_LIMIT).await.is_err() {
            sleep(POLL_INTERVAL).await;
            continue;
        }
        let Some(operation) = hub.keeper().staging_operation().cloned() else { continue };
        // One call of `run_stage` spans the early stages, so a change from one of them to the next
        // must not cancel it. Any other change of the stage or the operation does.
        let is_early = |it: &Operation| it.stage <= OperationStage::StopPrimary;
        let is_same = |current: &Operation| {
            current.era == operation.era
                && (current.stage == operation.stage || (is_early(current) && is_early(&operation)))
        };
        let name = match operation.kind {
            OperationKind::Restore { .. } => "the restore",
            OperationKind::Upgrade { .. } => "the upgrade",
            OperationKind::Undo(_) => "the undo",
        };
        let scope = Scope::default();
        tokio::select! {
            biased;
            () = hub.wait_until(|keeper| !keeper.staging_operation().is_some_and(is_same)) => {}
            () = scope.run(name, Box::pin(run_stage(hub, staging, &operation))) => {}
        }
        scope.ended().await;
        staging.progress.take();
    }
}

/// Does the work of the present stage, and reports it. An error cancels an operation before the
/// stage `AwaitingQuorum`; later it is only reported.
async fn run_stage(hub: &Hub, staging: &Staging, operation: &Operation) {
    let result = match (&operation.kind, operation.stage) {
        (OperationKind::Upgrade { slots, .. }, OperationStage::Open) => {
            upgrade::complete(hub, staging, slots).await
        }
        // An undo uses a database that exists, and only an upgrade has work left once it is open.
        (OperationKind::Undo(_), _) | (_, OperationStage::Open) => Ok(()),
        (OperationKind::Upgrade { links, .. }, _) => {
            upgrade::prepare(hub, staging, &operation.era, *links).await
        }
        (OperationKind::Restore { target, from }, _) => {
            restore::run(hub, staging, operation, *target, from.as_deref()).await
        }
    };
    // The operation can have advanced during the work, so the result is for its latest stage.
    let stage = hub.keeper().operation().map_or(operation.stage, |current| current.stage);
    let change = match result.map_err(|why| format!("on {}, {why}", hub.options.name)) {
        Err(why) if stage < OperationStage::AwaitingQuorum => EraChange::Cancel(why),
        Err(why) => EraChange::StageDone(stage, why),
        Ok(()) => EraChange::StageDone(stage, String::new()),
    };
    staging.end_stage(operation, stage, change).await;
}
