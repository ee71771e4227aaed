//! The state shared by all tasks of a transport, and the start of a task.

use std::collections::BTreeMap;
use std::future::Future;
use std::sync::{Arc, Mutex, OnceLock};

use pgraft_replica::NodeId;
use pgraft_watch as watch;
use tokio::sync::mpsc;

use crate::directory::{Directory, Local};
use crate::event::inbox::Inbox;
use crate::event::reports::{Reports, WarningLimiter};
use crate::net::Net;
use crate::stranger::Stranger;

/// The state shared by all tasks.
pub(crate) struct Shared<N: Net> {
    pub(crate) net: N,
    pub(crate) local: Local,
    pub(crate) directory: Directory,
    pub(crate) inbox: Inbox,
    pub(crate) reports: Reports,
    pub(crate) warnings: WarningLimiter,
    /// Bytes of the messages of each member.
    pub(crate) received: Mutex<BTreeMap<NodeId, u64>>,
    /// For introductions: the addresses of all members.
    pub(crate) addresses: Mutex<Vec<String>>,
    pub(crate) strangers: OnceLock<mpsc::Sender<Stranger>>,
    pub(crate) stop: watch::Receiver<bool>,
    /// Number of running tasks.
    pub(crate) tasks: Arc<watch::Sender<usize>>,
}

/// Counts a running task. The count decreases when the task ends for any reason.
struct TaskGuard(Arc<watch::Sender<usize>>);

impl Drop for TaskGuard {
    fn drop(&mut self) {
        self.0.send_modify(|tasks| *tasks -= 1);
    }
}

pub(crate) async fn stopped(mut stop: watch::Receiver<bool>) {
    // An error means that the last handle was dropped, which also stops the transport.
    let _ = stop.wait_for(|stop| *stop).await;
}

/// Starts a task that ends when the transport stops.
pub(crate) fn spawn<N: Net>(shared: &Shared<N>, task: impl Future<Output = ()> + Send + 'static) {
    shared.tasks.send_modify(|tasks| *tasks += 1);
    let counted = TaskGuard(Arc::clone(&shared.tasks));
    let stop = stopped(shared.stop.clone());
    tokio::spawn(async move {
        tokio::select! {
            biased;
            () = stop => {}
            () = task => {}
        }
        drop(counted);
    });
}
