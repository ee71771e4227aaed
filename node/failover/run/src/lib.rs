//! The driver of `pgraft run`: starts PostgreSQL, and carries all replication through the *gate*, a
//! replication proxy. It does the I/O that the *keeper* (`node/failover/supervisor`) orders. The
//! *node* is the member of the Raft cluster that runs beside it.
//!
//! Everything runs on one thread, which does not need the node: a primary continues when Raft has
//! trouble. Only the changes of files run on other threads.
//!
//! The state is divided into *parts*, one for each subject, which stand side by side. A function
//! takes the parts that it needs, and a part keeps private references to those that its module
//! uses. Only the top layer sees `Parts`, which has them all.
//!
//! A module imports only those that come after it in this table, which `scripts/tidy` reads.
//! `gate`, `archive` and `config` do not import each other either.
//!
//! | module | part | content |
//! |---|---|---|
//! | **Top layer** | | **distributes the work** |
//! | `preparation` | | the checks before anything is changed |
//! | `control`, `rolling` | | the status, requests, and `pgraft failover restart` |
//! | `dispatch`, `duties` | | run the keeper's jobs, and the periodic work |
//! | `parts` | | creates the parts |
//! | **Subjects** | | **do the work** |
//! | `jobs` | `Jobs` | starts, promotes, stops, rewinds and copies PostgreSQL |
//! | `eras` | `Staging` | makes the database of a restore or a major upgrade |
//! | `gate` | `Gateway` | WAL and pulses |
//! | `archive` | `Archive` | keeps the WAL archive complete across failovers |
//! | `config` | `Configuration` | the settings for the whole cluster, and restarts |
//! | `slots` | `Slots` | the replication slots that follow the primary |
//! | `history` | `History` | the history files of the timelines |
//! | `take_over` | `TakeOverState` | take-overs |
//! | `discards` | | the subscriptions after a loss of commits |
//! | `replay` | `ReplayWatch` | how far the replay has come |
//! | `check_results` | `CheckResults` | the results of the periodic checks, for the status |
//! | `hooks` | | the operator's commands for roles and pools |
//! | **Core** | | **reaches the keeper, PostgreSQL and the other servers** |
//! | `link` | `Links` | the connections between the servers |
//! | `machine`, `transactions`, `sql` | | read the state machine, and ask PostgreSQL |
//! | `hub` | `Hub` | gives the events to the keeper, and applies its orders |
//! | **Base** | | **knows no part** |
//! | `era_folders` | | the databases of other eras |
//! | `generation`, `founding` | | what a server remembers of take-overs and earlier clusters |
//! | `instance`, `node`, `state_files` | | a running PostgreSQL, the node, the keeper's files |
//! | `postgres` | | PostgreSQL's programs, files and protocol |
//! | `layout`, `directory` | | the folders of a server, and what they contain |
//! | `interfaces` | | what the gate, the archive and the settings need from each other |
//! | `periods` | | the common clock of repeated work |
//! | `files`, `steps`, `scope` | | changes of files, and what each work is doing |
//! | `options`, `invariants`, `error` | | settings and errors |
#![warn(missing_docs)]

mod archive;
mod check_results;
mod config;
mod control;
mod directory;
mod discards;
mod dispatch;
mod duties;
mod era_folders;
mod eras;
mod error;
mod files;
mod founding;
mod gate;
mod generation;
mod history;
mod hooks;
mod hub;
mod instance;
mod interfaces;
mod invariants;
mod jobs;
mod layout;
mod link;
mod machine;
mod node;
mod options;
mod parts;
mod periods;
mod postgres;
mod preparation;
mod replay;
pub mod rolling;
mod scope;
mod slots;
mod sql;
mod state_files;
mod steps;
mod take_over;
mod transactions;

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock, mpsc};
use std::thread::JoinHandle;

use pgraft_founding::{Database, Past};
use pgraft_supervisor::keeper::{Keeper, KeeperRequest, Observation, SettingsEvent};
use pgraft_tls::{Files, Tls};
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::task::{LocalSet, spawn_local};

use gate::Gateway;
pub use generation::NodeStart;
use hooks::{announcement, pool};
use hub::Hub;
use link::Links;
pub use options::Options;
use parts::Parts;
use steps::PREPARATION;

/// A running driver.
pub struct Run {
    /// Each message asks for a reload, with the certificates to use. Dropping the sender asks the
    /// driver to stop.
    reloads: UnboundedSender<Option<Files>>,
    ended: Arc<OnceLock<Ended>>,
    thread: JoinHandle<()>,
    database: Database,
}

/// Why a driver has ended by itself.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Ended {
    /// For this reason, for example a data directory of another cluster.
    Failed(String),
    /// The survivors of a disaster have formed a new Raft cluster (a take-over), so the driver and
    /// the node must start again.
    Replaced,
}

impl Run {
    /// Checks the options and the data directory, which may be in use. Changes no file.
    /// Returns the folder of PostgreSQL's programs, and their major version.
    ///
    /// # Errors
    /// What is wrong, and the remedy.
    pub fn check(options: &mut Options) -> Result<(PathBuf, u32), String> {
        let checked = runtime()?.block_on(preparation::check(options));
        let (_, programs, _) = checked.map_err(|error| error.to_string())?;
        Ok((programs.bindir(), programs.major()))
    }

    /// What must be done with the node before it starts.
    ///
    /// # Errors
    /// What is wrong, and the remedy.
    pub fn node_start(options: &Options) -> Result<NodeStart, String> {
        let record = generation::read(options).map_err(|error| error.to_string())?;
        Ok(record.map_or(NodeStart::AsUsual, |it| it.node_start(options)))
    }

    /// Checks the options and the data directory, and starts the thread, which inherits the signal
    /// mask. `wake` is called when [`Run::ended`] becomes `Some`.
    ///
    /// # Errors
    /// What is wrong, and the remedy. Nothing has been changed.
    pub fn start(options: Options, wake: Box<dyn Fn() + Send + Sync>) -> Result<Run, String> {
        let (reloads, to_reload) = unbounded_channel();
        let (started, has_started) = mpsc::channel();
        let ended = Arc::new(OnceLock::new());
        let shared = Arc::clone(&ended);
        let work = move || {
            let result = catch_unwind(AssertUnwindSafe(|| drive(options, &started, to_reload)));
            let result = result.unwrap_or_else(|_| Err("the driver has panicked".to_owned()));
            if let Some(why) = result.unwrap_or_else(|why| Some(Ended::Failed(why))) {
                shared.get_or_init(|| why);
                wake();
            }
        };
        let thread = std::thread::Builder::new().name("pgraft-run".to_owned()).spawn(work);
        let thread = thread.map_err(|error| error.to_string())?;
        let run = Run { reloads, ended, thread, database: Database::Empty };
        // The thread sends the real `database` when its checks have passed. If they fail, it sets
        // `ended`, and the channel closes without a message.
        match (has_started.recv(), run.ended()) {
            (Err(_), Some(Ended::Failed(why))) => Err(why),
            (database, _) => Ok(Run { database: database.unwrap_or_default(), ..run }),
        }
    }

    /// What the data directory contained at the start. The node tells this to the server that is
    /// about to bootstrap the cluster.
    pub fn database(&self) -> Database {
        self.database.clone()
    }

    /// What a data directory says about an earlier cluster. An unreadable one counts as a member's,
    /// so that no new cluster is bootstrapped from it.
    pub fn past(pgdata: &Path) -> Past {
        founding::files_in(pgdata).map_or(Past::Member, Past::from)
    }

    /// Why it has ended by itself.
    pub fn ended(&self) -> Option<Ended> {
        self.ended.get().cloned()
    }

    /// Uses these certificates, and reloads PostgreSQL's configuration.
    pub fn reload(&self, certificates: Option<Files>) {
        let _ended = self.reloads.send(certificates);
    }

    /// Hands over if this is the primary, stops PostgreSQL, and waits for its end. The node must
    /// still run.
    pub fn stop(self) {
        drop(self.reloads);
        let _panic_is_caught = self.thread.join();
    }
}

fn runtime() -> Result<tokio::runtime::Runtime, String> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    runtime.map_err(|error| error.to_string())
}

/// The body of the driver's thread. Returns `Ok(None)` after a requested stop.
fn drive(
    options: Options,
    started: &mpsc::Sender<Database>,
    reloads: UnboundedReceiver<Option<Files>>,
) -> Result<Option<Ended>, String> {
    let runtime = runtime()?;
    let result = LocalSet::new().block_on(&runtime, async {
        let (parts, listeners) = scope::named(PREPARATION, preparation::prepare(options)).await?;
        let Parts { hub, links, gateway, staging, .. } = *parts;
        let state = hub.keeper().persistent_state();
        let _waits = started.send(founding::database(hub.programs, hub.options, state).await);
        spawn_local(obey_signals(hub, links, gateway, reloads));
        // A panic in one of these must end all. PostgreSQL ends with this thread.
        let mut tasks = tokio::task::JoinSet::new();
        tasks.spawn_local(hub.run_queued_orders(listeners.errands));
        tasks.spawn_local(dispatch::serve(parts));
        tasks.spawn_local(eras::serve(hub, staging));
        tasks.spawn_local(machine::observe(hub));
        tasks.spawn_local(control::serve(parts, listeners.control));
        tasks.spawn_local(control::peers::serve(parts, listeners.network));
        tasks.spawn_local(scope::named("the command for the pool", pool::serve(hub, links)));
        gate::start(&mut tasks, hub, gateway, listeners.gate);
        duties::start(&mut tasks, parts);
        let end = async {
            let result = hub.wait_for(Keeper::exit_result).await;
            pool::finish(hub).await;
            result.map(|()| hub.must_restart().then_some(Ended::Replaced)).or_else(error::fatal)
        };
        // `announce` runs the operator's command for role changes, whose end is awaited, too.
        let life = async {
            let (result, _) = tokio::join!(end, announcement::announce(hub));
            result
        };
        tokio::select! {
            result = life => result,
            _ = tasks.join_next() => error::fatal("a task of the driver has panicked"),
        }
    });
    // A probe can hang on a broken disk.
    runtime.shutdown_background();
    result.map_err(|error| error.to_string())
}

/// Carries out each [`Run::reload`], and then the shutdown, when [`Run::stop`] closes the channel.
async fn obey_signals(
    hub: &Hub,
    links: &Links,
    gateway: &Gateway,
    mut reloads: UnboundedReceiver<Option<Files>>,
) {
    while let Some(certificates) = reloads.recv().await {
        if let Some(Err(error)) = certificates.map(|it| links.use_certificates(Tls::load(it)?)) {
            tracing::error!("the gate keeps its certificates: {error}");
        }
        if let Some(instance) = hub.instance() {
            instance.reload();
            hub.observe(Observation::Settings(SettingsEvent::Reloaded));
        }
    }
    // A primary first hands over. It prefers a standby at its own site, and then the one that has
    // replayed most.
    let mut standbys = Vec::from_iter(gateway.standbys().keys().copied());
    let is_elsewhere = |id| hub.keeper().cluster().is_some_and(|it| it.is_at_other_site(id));
    standbys
        .sort_by_key(|id| (is_elsewhere(*id), std::cmp::Reverse(gateway.standbys()[id].applied)));
    let _never_refused = hub.request(KeeperRequest::ShutDown(standbys));
}
