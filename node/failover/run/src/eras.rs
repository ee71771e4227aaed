//! The work for a restore or a major upgrade that runs beside the jobs. It changes only shelves.
//!
//! * `restore`, `backups`, `archive`: recover a backup, and show it to the operator
//! * `delayed`: uses a delayed standby instead of a backup
//! * `sources`: the WAL that the servers have, and the archive lacks
//! * `catch_up`: the archived WAL for a take-over
//! * `tails`: the last WAL of the kept databases
//! * `times`: reads and writes times in the zone of the server's log
//! * `upgrade`, `preflight`: run `pg_upgrade`, and find out beforehand whether it would work

mod archive;
mod backups;
mod catch_up;
pub(crate) mod delayed;
mod manifest;
pub(crate) mod sources;

pub(crate) mod preflight;
mod restore;
mod tails;
pub(crate) mod times;
pub(crate) mod upgrade;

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
use crate::postgres::children::{self, WRITER, run_server};
use crate::postgres::process_tree;
use crate::scope::{self, Scope, run_blocking};
use crate::slots::Slots;
use crate::{era_folders, files, layout};

const POLL: Duration = Duration::from_millis(100);
const RETRY: Duration = Duration::from_secs(1);
/// The port in the name of the socket of a second server.
const PORT: u16 = 5432;
const TIDYING: &str = "the removal of a former database";
const LISTING: &str = "the search for kept databases";

/// The state of the work on databases beside the data directory, for a restore or an upgrade.
pub(crate) struct Staging {
    hub: &'static Hub,
    links: &'static Links,
    config: &'static Configuration,
    history: &'static History,
    slots: &'static Slots,
    archive: &'static Archive,
    gateway: &'static Gateway,
    /// For the status.
    doing: RefCell<String>,
    shelves: RefCell<Vec<Era>>,
    usable: RefCell<Vec<Era>>,
    cannot_delete: Cell<bool>,
    tails: RefCell<tails::WalTails>,
    /// An upgrade's number and its `pg_upgrade`. To make this command runs many programs.
    prepared: Cell<Option<(Era, Command)>>,
    /// Held by the work that uses [`Staging::side`].
    turn: Mutex<()>,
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
            doing: RefCell::default(),
            shelves: RefCell::default(),
            usable: RefCell::default(),
            cannot_delete: Cell::default(),
            tails: RefCell::default(),
            prepared: Cell::default(),
            turn: Mutex::default(),
        }
    }

    pub(crate) fn shelves(&self) -> Vec<Era> {
        self.shelves.borrow().clone()
    }

    pub(crate) fn usable_shelves(&self) -> Vec<Era> {
        self.usable.borrow().clone()
    }

    pub(crate) fn cannot_delete(&self) -> bool {
        self.cannot_delete.get()
    }

    /// Deletes the shelves that are over, and tells the status and the machine of the others.
    async fn tend_shelves(&self) -> Result<()> {
        let (options, mut deleted) = (self.hub.options, Ok(()));
        let all = run_blocking(|| era_folders::all(options)).await?;
        self.shelves.replace(all.clone());
        for era in all.iter().filter(|era| self.hub.keeper().must_delete_era(**era)) {
            deleted = deleted.and(scope::named(TIDYING, self.discard(*era)).await.map(drop));
        }
        self.cannot_delete.set(deleted.is_err());
        self.hub.report_result(TIDYING, deleted);
        let is_usable = |era: &Era| {
            era_folders::has_files(options, *era) == Ok(true)
                && era_folders::stored_state(options, *era)
                    .is_ok_and(|it| it.is_some_and(|it| it.is_usable()))
        };
        self.usable
            .replace(run_blocking(move || all.into_iter().filter(is_usable).collect()).await);
        tails::report(self.hub, self).await
    }

    pub(crate) fn doing(&self) -> String {
        self.doing.borrow().clone()
    }

    /// The folder for the socket and the rules of a second server. Only this user can enter it.
    fn side(&self) -> PathBuf {
        self.hub.sockets.join("side")
    }

    fn side_id(&self) -> String {
        format!("{} beside", layout::identity(&self.hub.options.data_dir).unwrap_or_default())
    }

    /// Prepares a program that writes into a shelf.
    fn as_side<'a>(&self, command: &'a mut Command) -> &'a mut Command {
        command.env(WRITER, self.side_id()).stderr(Stdio::piped())
    }

    /// Ends the programs of earlier work on a shelf, and returns its path.
    async fn claim(&self, era: Era) -> Result<PathBuf> {
        let (id, shelf) = (self.side_id(), layout::era_folder(&self.hub.options.pgdata, era));
        run_blocking(move || children::end_all(None, Some(&id))).await;
        process_tree::wait_until_unused(&shelf).await?;
        let side = self.side();
        run_blocking(move || {
            files::remove(&side).and_then(|()| files::private_folder(&side))?;
            files::write(&side.join("hba"), "local all all trust\n")
        })
        .await?;
        Ok(shelf)
    }

    async fn discard(&self, era: Era) -> Result<PathBuf> {
        let shelf = self.claim(era).await?;
        let Hub { options, programs, .. } = *self.hub;
        run_blocking(move || era_folders::delete(options, era, programs.major())).await?;
        Ok(shelf)
    }

    async fn new_shelf(&self, era: Era) -> Result<PathBuf> {
        let folders =
            [era_folders::metadata_folder(self.hub.options, era), self.discard(era).await?];
        let shelf = folders[1].clone();
        run_blocking(move || folders.iter().try_for_each(|it| files::private_folder(it))).await?;
        Ok(shelf)
    }

    /// The settings with which a second server takes nothing that the first one needs.
    fn apart(&self, pgdata: &Path) -> Vec<String> {
        let side = self.side();
        let side = side.display();
        let fixed = "--listen_addresses= --ssl=off --logging_collector=off \
                     --synchronous_standby_names= --huge_pages=off --shared_buffers=128MB \
                     --wal_log_hints=on --lc_messages=C --log_destination=stderr";
        let own = [
            format!("--data_directory={}", pgdata.display()),
            format!("--port={PORT}"),
            format!("--unix_socket_directories={side}"),
            format!("--hba_file={side}/hba"),
            format!("--external_pid_file={side}/pid"),
        ];
        fixed.split(' ').map(str::to_owned).chain(own).collect()
    }

    /// Runs a second server during `work`, and then shuts it down.
    async fn with_server<T>(
        &self,
        (mut command, shelf): (Command, &Path),
        work: impl Future<Output = Result<T>>,
    ) -> Result<T> {
        let lock = shelf.join("postmaster.pid");
        run_blocking(move || files::remove(&lock)).await?;
        command.args(["--log_line_prefix=[beside] ", "--dynamic_shared_memory_type=mmap", "-D"]);
        let is_ready = || process_tree::is_ready(shelf);
        let mut runs = Box::pin(run_server("postgres", self.as_side(command.arg(shelf)), is_ready));
        let work = async {
            while !is_ready() {
                sleep(POLL).await;
            }
            work.await
        };
        let result = tokio::select! {
            ended = &mut runs => return ended.and(retryable("the second server has been stopped")),
            result = work => result,
        };
        process_tree::running_in(shelf)
            .inspect(|pid| process_tree::signal(pid.cast_signed(), Signal::INT));
        runs.await.and(result)
    }

    /// Repeats a step until the operation has left this stage.
    async fn leave(&self, it: &Operation, stage: OperationStage, step: EraChange) {
        let command = pgraft_failover::Command::Era(it.era.number, step);
        let is_same = |now: &Operation| now.era == it.era && now.stage == stage;
        let has_left = |keeper: &Keeper| !keeper.operation().is_some_and(is_same);
        while !has_left(&self.hub.keeper()) {
            let _is_repeated = self.hub.node.command(&command).await;
            self.hub.wait_at_most(RETRY, has_left).await;
        }
    }
}

pub(crate) async fn serve(hub: &'static Hub, staging: &'static Staging) {
    loop {
        hub.wait_at_most(RETRY, |keeper| keeper.staging_operation().is_some()).await;
        let _turn = staging.turn.lock().await;
        hub.report_result(LISTING, scope::named(LISTING, staging.tend_shelves()).await);
        // After a start, the own copy of the machine can show a stage that is over.
        let has_work = hub.keeper().staging_operation().is_some();
        if has_work && read_linearizably(hub, REQUEST_LIMIT).await.is_err() {
            sleep(POLL).await;
            continue;
        }
        let Some(it) = hub.keeper().staging_operation().cloned() else { continue };
        let is_same = |now: &Operation| {
            now.era == it.era
                && now.stage.max(OperationStage::StopPrimary)
                    == it.stage.max(OperationStage::StopPrimary)
        };
        let name = match it.kind {
            OperationKind::Restore { .. } => "the restore",
            OperationKind::Upgrade { .. } => "the upgrade",
            OperationKind::Undo(_) => "the undo",
        };
        let scope = Scope::default();
        tokio::select! {
            biased;
            () = hub.wait_until(|keeper| !keeper.staging_operation().is_some_and(is_same)) => {}
            () = scope.run(name, Box::pin(work(hub, staging, &it))) => {}
        }
        scope.ended().await;
        staging.doing.take();
    }
}

async fn work(hub: &Hub, staging: &Staging, it: &Operation) {
    let result = match (&it.kind, it.stage) {
        (OperationKind::Upgrade { slots, .. }, OperationStage::Open) => {
            upgrade::complete(hub, staging, slots).await
        }
        (OperationKind::Undo(_), _) | (_, OperationStage::Open) => Ok(()),
        (OperationKind::Upgrade { links, .. }, _) => {
            upgrade::prepare(hub, staging, &it.era, *links).await
        }
        (OperationKind::Restore { target, from }, _) => {
            restore::run(hub, staging, it, *target, from.as_deref()).await
        }
    };
    let stage = hub.keeper().operation().map_or(it.stage, |now| now.stage);
    let step = match result.map_err(|why| format!("on {}, {why}", hub.options.name)) {
        Err(why) if stage < OperationStage::AwaitingQuorum => EraChange::Cancel(why),
        result => EraChange::StageDone(stage, result.err().unwrap_or_default()),
    };
    staging.leave(it, stage, step).await;
}
