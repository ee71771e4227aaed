//! Checks all rows of state.db once after each start. If state.db is damaged, the node ends. At
//! the next start, it rebuilds state.db from the log or fetches the state from a peer.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use pgraft_store::{Disk, Fault, OpenError, StateReader};
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;

use crate::chain;
use crate::consensus::DriverEvent;
use crate::environment::Environment;
use crate::node::data_dir::{self, DataDir};

/// Maximum time for which the start of the node waits for the check. With a large state.db, the
/// check continues while the node runs.
const WAIT_MAX: Duration = Duration::from_secs(1);

/// A check that may still be running.
pub(crate) struct StateCheck {
    running: Option<oneshot::Receiver<Result<bool, String>>>,
    passed: bool,
}

impl StateCheck {
    /// Begins a check. Waits for a short check.
    ///
    /// # Errors
    /// When state.db is damaged.
    pub(crate) async fn begin(
        env: &Arc<dyn Environment>,
        disk: &Disk,
        generation: u64,
        dir: &DataDir,
    ) -> Result<StateCheck, String> {
        if dir.unclean() {
            tracing::debug!("the last run has not ended cleanly");
        }
        let (result, mut running) = oneshot::channel();
        let (disk, path) = (disk.clone(), dir.path().to_owned());
        let check = async move {
            let _node_ended = result.send(check(&disk, generation, &path));
        };
        if let Err(error) = env.start("check", Box::pin(check)) {
            tracing::warn!(%error, "state.db is not checked");
        }
        match timeout(WAIT_MAX, &mut running).await {
            Ok(Ok(result)) => Ok(StateCheck { running: None, passed: result? }),
            Ok(Err(_not_started)) => Ok(StateCheck { running: None, passed: false }),
            Err(_elapsed) => Ok(StateCheck { running: Some(running), passed: false }),
        }
    }

    /// Lets a check that is still running end the node when it finds damage. The returned value
    /// becomes true when the check has passed.
    pub(crate) fn continue_in_background(
        self,
        events: &mpsc::UnboundedSender<DriverEvent>,
    ) -> Arc<AtomicBool> {
        let passed = Arc::new(AtomicBool::new(self.passed));
        if let Some(running) = self.running {
            let (events, passed) = (events.clone(), Arc::clone(&passed));
            tokio::spawn(async move {
                match running.await {
                    Ok(Ok(result)) => passed.store(result, Ordering::Relaxed),
                    Ok(Err(why)) => drop(events.send(DriverEvent::Failed(why))),
                    Err(_panicked) => {}
                }
            });
        }
        passed
    }
}

/// Returns whether all rows were checked and are correct.
///
/// # Errors
/// When state.db is damaged.
pub(super) fn check(disk: &Disk, generation: u64, dir: &Path) -> Result<bool, String> {
    let verified = StateReader::open(disk, generation)
        .map_err(|error| chain(&error))
        .map(|mut reader| reader.verify());
    match verified {
        Ok(Ok(())) => return Ok(true),
        // A snapshot has replaced the damaged file meanwhile.
        Ok(Err(Fault::Damaged { .. }))
            if matches!(StateReader::open(disk, generation), Err(OpenError::Missing { .. })) => {}
        Ok(Err(fault @ Fault::Damaged { .. })) => {
            let remembered = data_dir::mark_state_damaged(dir, generation);
            let not = remembered.err().map_or(String::new(), |error| format!(" ({error})"));
            let why = chain(&fault);
            return Err(format!("{why}; start again to fetch it from a peer{not}"));
        }
        // The check itself failed. It did not find any damage.
        Ok(Err(fault)) => tracing::warn!(fault = chain(&fault), "state.db was not checked"),
        Err(why) => tracing::warn!(why, "state.db was not checked"),
    }
    Ok(false)
}
