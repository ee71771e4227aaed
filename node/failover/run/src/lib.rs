//! The driver of `pgraft run`: starts PostgreSQL, carries all replication through the gate, and
//! does what the supervisor (`node/failover/supervisor`) decides.
//!
//! Everything runs on one thread, which does not need the node: a primary continues when Raft has
//! trouble. The tasks on this thread share one `Server`.
//!
//! | module | content |
//! |---|---|
//! | `server` | the shared state; gives inputs to the supervisor, and applies its effects |
//! | `life` | one run of PostgreSQL after the other, and the supervisor's tasks |
//! | `gate` | WAL, pulses and copies between the servers |
//! | `machine`, `node` | read and change the state machine `failover`, through the node's socket |
//! | `duties` | what is done again and again: time, notes, registration |
//! | `fork` | gets a standby from a record that was cut off to the next timeline |
//! | `probes`, `readiness` | whether the server works, and could be the primary |
//! | `slots` | the replication slots of the operator's programs |
//! | `announcement` | the operator's command for a change of the role |
//! | `drain`, `pool` | let transactions end before a planned stop, and pause a pool |
//! | `config` | the settings for the whole cluster, and restarts |
//! | `archive` | keeps the WAL archive complete across failovers |
//! | `control` | the status, and the commands of operators |
//! | `postgres` | PostgreSQL's programs, files and protocol |
//! | `sql` | logging in to PostgreSQL, and its replication slots |
//! | `directory` | what the data directory contains |
//! | `layout` | the folders of its WAL and its tablespaces |
//! | `notes` | what is remembered about the data directory |
//! | `preparation` | the checks before anything is changed |
#![warn(missing_docs)]

mod announcement;
mod archive;
mod config;
mod control;
mod directory;
mod drain;
mod duties;
mod files;
mod fork;
mod gate;
mod layout;
mod life;
mod machine;
mod node;
mod notes;
mod options;
mod pool;
mod postgres;
mod preparation;
mod probes;
mod readiness;
mod server;
mod slots;
mod sql;
mod trouble;

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::rc::Rc;
use std::sync::{Arc, OnceLock, mpsc};
use std::thread::JoinHandle;

use pgraft_tls::{Files, Tls};
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::task::{LocalSet, spawn_local};

pub use control::status::seen;
pub use options::Options;
pub use pgraft_supervisor::restart;
use server::Server;

/// A running driver.
pub struct Run {
    /// Its end asks the driver to stop.
    reloads: UnboundedSender<Option<Files>>,
    ended: Arc<OnceLock<String>>,
    thread: JoinHandle<()>,
}

impl Run {
    /// Checks the options and the data directory, which may be in use. Changes no file.
    ///
    /// # Errors
    /// What is wrong, and the remedy.
    pub fn check(options: &mut Options) -> Result<(), String> {
        let checked = runtime()?.block_on(preparation::check(options));
        checked.map(drop).map_err(|trouble| trouble.to_string())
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
            if let Err(why) = result.unwrap_or_else(|_| Err("the driver has panicked".to_owned())) {
                shared.get_or_init(|| why);
                wake();
            }
        };
        let thread = std::thread::Builder::new().name("pgraft-run".to_owned()).spawn(work);
        let run = Run { reloads, ended, thread: thread.map_err(|error| error.to_string())? };
        has_started.recv().map_err(|_| run.ended().unwrap_or_default())?;
        Ok(run)
    }

    /// Why it has ended by itself, for example with a data directory of another cluster.
    pub fn ended(&self) -> Option<String> {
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

fn drive(
    options: Options,
    started: &mpsc::Sender<()>,
    reloads: UnboundedReceiver<Option<Files>>,
) -> Result<(), String> {
    let runtime = runtime()?;
    let result = LocalSet::new().block_on(&runtime, async {
        let (server, listeners) = preparation::prepare(options).await?;
        let _waits = started.send(());
        spawn_local(obey_signals(Rc::clone(&server), reloads));
        // A panic in one of these must end all. PostgreSQL ends with this thread.
        let mut tasks = tokio::task::JoinSet::new();
        tasks.spawn_local(machine::observe(Rc::clone(&server)));
        tasks.spawn_local(control::serve(Rc::clone(&server), listeners.control));
        tasks.spawn_local(announcement::announce(Rc::clone(&server)));
        tasks.spawn_local(pool::serve(Rc::clone(&server)));
        gate::start(&mut tasks, &server, listeners.gate);
        duties::start(&mut tasks, &server);
        let life = async {
            let result = life::live(&server).await;
            tokio::join!(announcement::finish(&server), pool::finish(&server));
            result
        };
        tokio::select! {
            result = life => result,
            _ = tasks.join_next() => trouble::refuse("a task of the driver has panicked"),
        }
    });
    // A probe can hang on a broken disk.
    runtime.shutdown_background();
    result.map_err(|trouble| trouble.to_string())
}

async fn obey_signals(server: Rc<Server>, mut reloads: UnboundedReceiver<Option<Files>>) {
    while let Some(certificates) = reloads.recv().await {
        match certificates.map(Tls::load) {
            Some(Ok(tls)) => server.change(|state| state.tls = Some(tls)),
            Some(Err(error)) => tracing::error!("the gate keeps its certificates: {error}"),
            None => {}
        }
        if let Some(process) = server.process() {
            process.signal(rustix::process::Signal::HUP);
            server.change(|state| {
                state.readiness.doubt();
                state.config.rollout.retry();
                state.config.inspected = None;
            });
        }
    }
    life::switchover::before_the_end(&server).await;
    server.change(|state| state.is_ending = true);
}

fn random() -> u64 {
    getrandom::u64().expect("Linux has random numbers")
}
