//! The worker's thread that renews the leases of sessions, and ends a lease when its session ends.
//!
//! It uses the socket like any other client, so it needs no access to the node.

use std::collections::HashMap;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use pgraft_kv::{Command, Rejection, Reply};
use pgraft_node::client::Client;
use pgraft_node::rpc::{Answer, Op};

use crate::held_leases::{self, Task};
use crate::socket_place;
use crate::worker::wakeup::{WakeAtEnd, Wakeup};

/// Time between two checks of the list of leases.
const PAUSE: Duration = Duration::from_millis(250);
/// Maximum number of leases that are ended between two checks.
const ENDED_MAX: usize = 32;
/// Time limit of a request. If the leader changes during this time, the node repeats the request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// Set when the process ends.
static STOPPING: AtomicBool = AtomicBool::new(false);

/// Starts the thread. The main thread must end the process if this thread ends.
///
/// # Errors
/// If the system cannot start one.
pub(super) fn start(wakeup: &Arc<Wakeup>) -> io::Result<JoinHandle<()>> {
    let wakeup = WakeAtEnd(Arc::clone(wakeup));
    std::thread::Builder::new().name("pgraft-leases".to_owned()).spawn(move || {
        let _wakeup = wakeup;
        run();
    })
}

/// Ends the thread after its current request.
pub(super) fn stop() {
    STOPPING.store(true, Ordering::Relaxed);
}

fn run() {
    // When each lease was renewed. A new worker renews all leases at once.
    let mut renewed: HashMap<i64, Instant> = HashMap::new();
    let mut client = None;
    loop {
        std::thread::sleep(PAUSE);
        if STOPPING.load(Ordering::Relaxed) {
            return;
        }
        let mut current = HashMap::new();
        let (ended, mut tasks): (Vec<_>, Vec<_>) =
            held_leases::tasks().partition(|(_, task)| matches!(task, Task::End { .. }));
        // Renewals come first, and only a few leases are ended, so held leases are renewed in time.
        tasks.extend(ended.into_iter().take(ENDED_MAX));
        for (number, task) in tasks {
            if STOPPING.load(Ordering::Relaxed) {
                return;
            }
            match task {
                Task::Renew { lease, ttl_seconds } => {
                    let third = Duration::from_secs(u64::from(ttl_seconds.unsigned_abs())) / 3;
                    let last = renewed.get(&lease).copied();
                    let now = Instant::now();
                    if last.is_some_and(|last| now.duration_since(last) < third) {
                        current.extend(last.map(|last| (lease, last)));
                        continue;
                    }
                    match send(&mut client, &Command::LeaseKeepAlive { id: lease }) {
                        Some(Ok(Reply::LeaseKeepAlive { ttl: 0, .. })) => {
                            tracing::warn!(
                                lease,
                                "the lease of a lock ended before it was renewed"
                            );
                            held_leases::mark_lost(number, lease);
                        }
                        Some(_) => {
                            current.insert(lease, now);
                        }
                        None => {}
                    }
                }
                Task::End { lease } => {
                    if send(&mut client, &Command::LeaseRevoke { id: lease }).is_some() {
                        held_leases::free(number);
                    }
                }
            }
        }
        renewed = current;
    }
}

/// Sends a command. `Some(Err)` if the lease does not exist, and `None` after any other failure.
fn send(client: &mut Option<Client>, command: &Command) -> Option<Result<Reply, u32>> {
    match call_node(client, Op::Command { machine: "kv".to_owned(), payload: command.encode() })? {
        Answer::Outcome { outcome: Ok(reply), .. } => Reply::decode(&reply).ok().map(Ok),
        Answer::Outcome { outcome: Err(rejection), .. } => {
            let is_gone = rejection.code == Rejection::LeaseNotFound.code();
            is_gone.then_some(Err(rejection.code))
        }
        _ => None,
    }
}

fn call_node(client: &mut Option<Client>, op: Op) -> Option<Answer> {
    let mut connected = match client.take() {
        Some(connected) => connected,
        None => Client::connect(socket_place::path(), REQUEST_TIMEOUT).ok()?,
    };
    let answer = connected.ask(op).ok()?;
    *client = Some(connected);
    Some(answer)
}
