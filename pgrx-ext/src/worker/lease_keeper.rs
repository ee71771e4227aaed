//! The worker's thread that renews the leases of sessions, and ends a lease when its session ends.
//!
//! It uses the socket like any other client, so it needs no access to the node.

use std::collections::{BTreeMap, HashMap};
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use pgraft_client::pages::{Pager, Span};
use pgraft_client::{Client, ClientError};
use pgraft_kv::{Command, DeleteRange, LOCKS, Op, Put, Rejection, Reply, TXN_OPS_MAX, Txn};

use crate::held_leases::{self, OrphanTask, Task};
use crate::locks::queue;
use crate::socket_place;
use crate::worker::wakeup::{WakeAtEnd, Wakeup};

/// Time between two checks of the list of leases, unless a session signals.
const PAUSE: Duration = Duration::from_millis(250);
/// Maximum number of leases that are ended between two checks, so that renewals are not late.
const ENDED_MAX: usize = 256;
/// Maximum number of requests at the same time. They then share log entries.
const CONNECTIONS_MAX: usize = 16;
/// Time limit of a request. If the leader changes during this time, the node repeats the request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a worker that is asked to end waits for the sessions with leases to end.
const FINISH_TIMEOUT: Duration = Duration::from_secs(2);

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

/// Waits until all leases have ended. At a shutdown, the sessions end together with the worker, and
/// other servers must not wait for their locks. If only the worker ends, the leases stay.
pub(super) fn finish() {
    let started = Instant::now();
    while held_leases::tasks().next().is_some() && started.elapsed() < FINISH_TIMEOUT {
        std::thread::sleep(Duration::from_millis(5));
    }
}

/// Ends the thread after its current request.
pub(super) fn stop() {
    STOPPING.store(true, Ordering::Relaxed);
}

fn run() {
    // When each lease was renewed. A new worker renews all leases at once.
    let mut renewed: HashMap<i64, Instant> = HashMap::new();
    let mut connections: [Connection; CONNECTIONS_MAX] = Default::default();
    while !STOPPING.load(Ordering::Relaxed) {
        let (signals, now) = (held_leases::signals(), Instant::now());
        let (released, mut due): (Vec<Task>, Vec<Task>) =
            held_leases::tasks().partition(|task| task.is_released);
        let last = std::mem::take(&mut renewed);
        due.retain(|task| {
            let third = Duration::from_secs(task.ttl_seconds.unsigned_abs().into()) / 3;
            let recent = last.get(&task.lease).filter(|last| now - **last < third);
            renewed.extend(recent.map(|last| (task.lease, *last)));
            recent.is_none()
        });
        due.extend(released.iter().take(ENDED_MAX));
        let done = carry_out(&mut connections, &due);
        renewed.extend(done.iter().map(|lease| (*lease, now)));
        let orphans: Vec<OrphanTask> = held_leases::orphans().collect();
        if !orphans.is_empty() {
            let _tried_again = connections[0].with(|client| delete_orphans(client, &orphans));
        }
        if released.len() <= ENDED_MAX || done.len() < due.len() {
            held_leases::wait_for_signal(signals, PAUSE);
        }
    }
}

/// Returns the leases whose task is done.
fn carry_out(connections: &mut [Connection], tasks: &[Task]) -> Vec<i64> {
    let count = connections.len();
    let share = |number: usize, connection: &mut Connection| -> Vec<i64> {
        let own = tasks.iter().skip(number).step_by(count);
        let mut is_done = |task: &&Task| connection.with(|client| keep(client, task)).is_some();
        own.take_while(&mut is_done).map(|task| task.lease).collect()
    };
    std::thread::scope(|scope| {
        let (first, others) = connections.split_first_mut().expect("there are several");
        // If no thread can be started, the next round repeats its tasks.
        let threads: Vec<_> = (1..tasks.len())
            .zip(others)
            .filter_map(|(number, connection)| {
                let work = move || share(number, connection);
                std::thread::Builder::new().spawn_scoped(scope, work).ok()
            })
            .collect();
        let mut done = share(0, first);
        done.extend(threads.into_iter().flat_map(|thread| thread.join().unwrap_or_default()));
        done
    })
}

/// Renews or ends a lease.
fn keep(client: &mut Client, task: &Task) -> Result<(), ClientError> {
    let id = task.lease;
    if task.is_released {
        unless_ended(client.kv_command(&Command::LeaseRevoke { id }))?;
        task.has_ended();
    } else if task.take_if_unused() {
        // If this fails, the lease ends by itself.
        unless_ended(client.kv_command(&Command::LeaseRevoke { id }))?;
    } else if let Reply::LeaseKeepAlive { ttl: 0, .. } =
        client.kv_command(&Command::LeaseKeepAlive { id })?
    {
        tracing::warn!(lease = id, "the lease of a lock ended before it was renewed");
        task.has_ended();
    }
    Ok(())
}

/// Ignores the error that the lease does not exist.
fn unless_ended(reply: Result<Reply, ClientError>) -> Result<(), ClientError> {
    match reply {
        Err(ClientError::Rejected(why)) if why.code == Rejection::LeaseNotFound.code() => Ok(()),
        other => other.map(|_| ()),
    }
}

/// A key that is not found may still be on its way into the log. Its mark makes that write fail.
fn delete_orphans(client: &mut Client, orphans: &[OrphanTask]) -> Result<(), ClientError> {
    let mut open: BTreeMap<u64, &OrphanTask> = orphans.iter().map(|one| (one.id, one)).collect();
    delete_keys(client, &mut open)?;
    if open.is_empty() {
        return Ok(());
    }
    for (id, orphan) in &open {
        let mark = Put { lease: orphan.lease, ..Put::new(queue::mark(*id), "") };
        unless_ended(client.kv_command(&Command::Put(mark)))?;
    }
    delete_keys(client, &mut open)?;
    open.values().for_each(|orphan| orphan.is_done());
    Ok(())
}

/// Deletes the orphans that are in a queue, and removes them from `open`.
fn delete_keys(
    client: &mut Client,
    open: &mut BTreeMap<u64, &OrphanTask>,
) -> Result<(), ClientError> {
    let mut pager = Pager::new([Span::prefix(LOCKS)], true);
    while let Some(page) = client.next_page(&mut pager, 0, false)? {
        let orphan = |key: Vec<u8>| Some((open.remove(&queue::split(&key)?.1)?, key));
        let found: Vec<_> = page.kvs.into_iter().map(|pair| pair.key).filter_map(orphan).collect();
        for part in found.chunks(TXN_OPS_MAX) {
            let success = part.iter().map(|(_, key)| Op::DeleteRange(DeleteRange::key(&**key)));
            client
                .kv_command(&Command::Txn(Txn { success: success.collect(), ..Txn::default() }))?;
            part.iter().for_each(|(orphan, _)| orphan.is_done());
        }
    }
    Ok(())
}

/// A connection that is opened when it is needed, and again after a failure.
#[derive(Default)]
struct Connection(Option<Client>);

impl Connection {
    fn with(&mut self, work: impl FnOnce(&mut Client) -> Result<(), ClientError>) -> Option<()> {
        if STOPPING.load(Ordering::Relaxed) {
            return None;
        }
        let connect = || Client::connect(socket_place::path(), REQUEST_TIMEOUT).ok();
        let mut client = self.0.take().or_else(connect)?;
        work(&mut client).ok()?;
        self.0 = Some(client);
        Some(())
    }
}
