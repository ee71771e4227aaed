//! A node from start to stop. Its threads inherit the signal mask of the thread that calls
//! [`Node::start`].

pub mod address;
pub(crate) mod assembly;
mod calls;
pub(crate) mod certificates;
pub(crate) mod create_or_join;
pub(crate) mod data_dir;
mod etcd_data;
mod exclusion;
pub(crate) mod files;
pub(crate) mod finding;
mod founding;
pub(crate) mod genesis;
pub(crate) mod join_protocol;
pub(crate) mod joining;
mod new_log;
mod past;
pub(crate) mod rejoin;
pub mod restore;
pub mod settings;
mod state_check;
pub mod take_over;

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::PathBuf;
use std::sync::{Arc, Mutex, PoisonError};
use std::thread::JoinHandle;
use std::time::Duration;

use pgraft_watch as watch;

use crate::consensus::driver::status::StatusSink;
use crate::environment::os::{OperatingSystem, STACK_BYTES, raise_open_files};
use crate::environment::recording::{Recording, RecordingError};
use crate::environment::{Environment, Observer};

pub use assembly::Ended;
pub use certificates::CertificateError;
use certificates::Certificates;
use data_dir::{DataDir, DataDirError};
use settings::{CertificateSettings, Retention, Settings, SettingsError};

/// Reason why a node did not start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The settings are invalid.
    #[error(transparent)]
    Settings(#[from] SettingsError),
    /// The data directory cannot be used.
    #[error(transparent)]
    DataDir(#[from] DataDirError),
    /// The data directory belongs to etcd.
    #[error(transparent)]
    EtcdData(#[from] etcd_data::EtcdData),
    /// The certificates cannot be used.
    #[error(transparent)]
    Certificates(#[from] CertificateError),
    /// The recording cannot be started.
    #[error(transparent)]
    Recording(#[from] RecordingError),
    /// The node's thread could not be started.
    #[error("start the node's thread: {0}")]
    Thread(std::io::Error),
}

/// A running node. Dropping it stops the node in the background, without waiting for its end.
pub struct Node {
    stop: watch::Sender<bool>,
    ended: Arc<Mutex<Option<Ended>>>,
    thread: Option<JoinHandle<()>>,
    certificates: Certificates,
    retention: Arc<watch::Sender<Option<Retention>>>,
}

impl Node {
    /// Finds the reasons to refuse a start that need no change of any file.
    ///
    /// # Errors
    /// As [`Node::start`].
    pub fn check(settings: &Settings) -> Result<(), StartError> {
        settings.validate()?;
        let dir = absolute(&settings.data_dir);
        etcd_data::check(&dir)?;
        certificates::check(settings)?;
        Ok(data_dir::check_unused(&dir)?)
    }

    /// Checks the settings, locks the data directory, and starts the node's threads. Everything
    /// that may take long (opening files, joining) happens on these threads.
    ///
    /// `wake` is called on one of the node's threads when [`Node::ended`] becomes `Some`.
    ///
    /// # Errors
    /// When the settings are invalid, or the data directory, the certificates or the recording
    /// cannot be used.
    pub fn start(
        settings: Settings,
        status_sink: Arc<dyn StatusSink>,
        wake: Box<dyn Fn() + Send + Sync>,
    ) -> Result<Node, StartError> {
        settings.validate()?;
        etcd_data::check(&absolute(&settings.data_dir))?;
        raise_open_files();
        let dir = DataDir::open(&absolute(&settings.data_dir))?;
        let user_timeout = Duration::from_millis(settings.election_timeout_ms);
        let certificates = Certificates::start(&settings)?;
        let recording = settings.record.as_deref().map(Recording::on_own_thread).transpose()?;
        let observer = recording.clone().map(|recording| recording as Arc<dyn Observer>);
        let system = OperatingSystem::new(
            settings.socket.clone(),
            settings.compiler.clone(),
            user_timeout,
            observer,
            certificates.in_use(),
        );
        let env: Arc<dyn Environment> =
            Arc::new(system.with_shared_socket(settings.shared_socket.clone()));
        let retention = Arc::clone(&settings.retention);
        let (stop, stopping) = watch::channel(false);
        let ended = Arc::new(Mutex::new(None));
        let shared = Arc::clone(&ended);
        let work = move || {
            let node = || assembly::run_node(&env, &settings, dir, status_sink, stopping);
            let end = catch_unwind(AssertUnwindSafe(node)).unwrap_or_else(|_logged_by_the_hook| {
                Some(Ended::Failed("the node's thread panicked".to_owned()))
            });
            if let Some(recording) = recording {
                recording.end(&reason(end.as_ref()));
            }
            if end.is_some() {
                *shared.lock().unwrap_or_else(PoisonError::into_inner) = end;
                wake();
            }
        };
        // The start functions of the built-in modules run on this thread and may need a large
        // stack.
        let builder = std::thread::Builder::new().name("pgraft-node".to_owned());
        let thread = builder.stack_size(STACK_BYTES).spawn(work).map_err(StartError::Thread)?;
        Ok(Node { stop, ended, thread: Some(thread), certificates, retention })
    }

    /// Runs a node with another [`Environment`] on the caller's runtime, until it is stopped
    /// (`None`) or ends by itself. [`Environment::disk`] determines where the databases are; the
    /// data directory contains only small files, such as the lock.
    ///
    /// # Errors
    /// As [`Node::start`].
    pub async fn run_in(
        env: Arc<dyn Environment>,
        settings: Settings,
        status_sink: Arc<dyn StatusSink>,
        stopping: watch::Receiver<bool>,
    ) -> Result<Option<Ended>, StartError> {
        settings.validate()?;
        etcd_data::check(&absolute(&settings.data_dir))?;
        let dir = DataDir::open(&absolute(&settings.data_dir))?;
        Ok(assembly::run_node_on_runtime(&env, &settings, &dir, status_sink, stopping).await)
    }

    /// Uses these certificate settings from now on, and reads the files again. If they are invalid,
    /// this is logged, and the previous certificates stay in use.
    pub fn change_certificates(&self, settings: CertificateSettings) {
        self.certificates.change(settings);
    }

    /// Changes how much of the history of keys is kept. `None` keeps everything.
    pub fn change_retention(&self, retention: Option<Retention>) {
        self.retention.send_replace(retention);
    }

    /// Why the node ended by itself; `None` if it did not.
    pub fn ended(&self) -> Option<Ended> {
        self.ended.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Stops the node: transfers leadership to another node, then closes the files. Returns whether
    /// this was finished within `time_limit`.
    pub fn stop(mut self, time_limit: Duration) -> bool {
        let _already_ended = self.stop.send_replace(true);
        let Some(thread) = self.thread.take() else { return true };
        let (done, finished) = std::sync::mpsc::channel();
        let join = move || {
            let _result = thread.join();
            let _gone = done.send(());
        };
        // `JoinHandle::join` has no time limit, so another thread calls it. That thread may be left
        // running.
        match std::thread::Builder::new().name("pgraft-stop".to_owned()).spawn(join) {
            Ok(_detached) => finished.recv_timeout(time_limit).is_ok(),
            Err(_) => false,
        }
    }
}

/// The reason of the end, as text for the recording.
fn reason(end: Option<&Ended>) -> String {
    match end {
        None => "stopped".to_owned(),
        Some(Ended::Failed(why)) => format!("failed: {why}"),
        Some(Ended::Removed) => "removed".to_owned(),
    }
}

fn absolute(path: &PathBuf) -> PathBuf {
    std::path::absolute(path).unwrap_or_else(|_| path.clone())
}
