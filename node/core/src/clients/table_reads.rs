//! Answers [`Op::Tables`] and [`Op::Scan`] from the snapshot of a connection.
//!
//! A thread holds the snapshot. It ends with the last connection that shares it, or when it gets no
//! request for [`CHUNK_TIMEOUT`] and no connection keeps it. A connection never gets a second
//! snapshot, so its reads always agree.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError, Weak};

use pgraft_host::{Fault, LoadedModules, Outcome, TableSnapshot, check_listed};
use tokio::sync::{OnceCell, Semaphore, mpsc, oneshot};
use tokio::time::{Instant, timeout, timeout_at};

use crate::chain;
use crate::clients::gateway::{Gateway, in_time};
use crate::clients::long_answers::CHUNK_TIMEOUT;
use crate::rpc::{Answer, Failure, FailureKind, Op, Request};
use crate::state::readers::unreadable;

type Read = Box<dyn FnOnce(&TableSnapshot, &LoadedModules) -> Result<Outcome, Fault> + Send>;
type Jobs = mpsc::Sender<(Read, oneshot::Sender<Result<Outcome, Fault>>)>;

#[derive(Default)]
struct Snapshot {
    /// Set by the first read.
    jobs: OnceCell<Jobs>,
    /// Each connection that keeps the snapshot has a clone.
    keepers: Arc<()>,
}

/// The snapshots of [`Op::ShareSnapshot`], by their ids.
#[derive(Default)]
pub(super) struct SharedSnapshots(Mutex<BTreeMap<u64, Weak<Snapshot>>>);

#[derive(Default)]
pub(super) struct TableReads {
    snapshot: Arc<Snapshot>,
    _keeper: Option<Arc<()>>,
}

impl TableReads {
    /// Answers [`Op::ShareSnapshot`].
    pub(super) fn share(&mut self, all: &SharedSnapshots, id: u64, keep: bool) -> Answer {
        if self.snapshot.jobs.initialized() {
            let failure = Failure::new(FailureKind::BadRequest, "this connection has a snapshot");
            return Answer::Failed(failure.hint("Share the snapshot before the first read."));
        }
        let mut all = all.0.lock().unwrap_or_else(PoisonError::into_inner);
        all.retain(|_, it| it.strong_count() > 0);
        let snapshot = all.get(&id).and_then(Weak::upgrade).unwrap_or_default();
        all.insert(id, Arc::downgrade(&snapshot));
        *self = TableReads { _keeper: keep.then(|| Arc::clone(&snapshot.keepers)), snapshot };
        Answer::Outcome { index: 0, outcome: Ok(vec![self.snapshot.jobs.initialized().into()]) }
    }

    /// The snapshot takes one of the `turns`.
    pub(super) async fn answer(
        &self,
        gateway: &Gateway,
        turns: &Arc<Semaphore>,
        request: Request,
    ) -> Result<Answer, Failure> {
        let deadline = gateway.deadline(request.deadline_ms);
        let listed = |name: String| match check_listed(&name) {
            Ok(()) => Ok(name),
            Err(why) => Err(Failure::new(FailureKind::BadRequest, why)),
        };
        let read: Read = match request.op {
            Op::Tables { machine, stale: true } => {
                let name = listed(machine)?;
                let outcome = gateway.readers().ask(move |querier| querier.tables(&name));
                return Ok(Answer::Outcome {
                    index: 0,
                    outcome: in_time(deadline, outcome).await?,
                });
            }
            Op::Tables { machine, .. } => {
                let name = listed(machine)?;
                Box::new(move |snapshot, modules| snapshot.tables(modules, &name))
            }
            Op::Scan { machine, ranges } => {
                let name = listed(machine)?;
                Box::new(move |snapshot, _| snapshot.scan(&name, &ranges))
            }
            _ => unreachable!("clients.rs passes only these"),
        };
        let Snapshot { jobs, keepers } = &*self.snapshot;
        let first = || open(gateway, turns, Arc::downgrade(keepers), deadline);
        let jobs = jobs.get_or_try_init(first).await?;
        let (reply, outcome) = oneshot::channel();
        // If the thread has ended, this drops `reply`.
        _ = jobs.send((read, reply)).await;
        let outcome = outcome.await.map_err(|_| {
            let message = "the snapshot of the machines was not read for a minute, and has ended";
            Failure::new(FailureKind::TimedOut, message)
                .hint("Copy the rows first, for example into a temporary table.")
        })?;
        Ok(Answer::Outcome { index: 0, outcome: outcome.map_err(|it| unreadable(chain(&it)))? })
    }
}

async fn open(
    gateway: &Gateway,
    turns: &Arc<Semaphore>,
    keepers: Weak<()>,
    deadline: Instant,
) -> Result<Jobs, Failure> {
    let turn = timeout_at(deadline, Arc::clone(turns).acquire_owned()).await.map_err(|_| {
        Failure::new(FailureKind::Busy, "too many statements are reading the tables of machines")
            .hint("Try again, and close the cursors that are not needed.")
    })?;
    gateway.wait_until_readable(deadline).await?;
    let (jobs, mut inbox): (Jobs, _) = mpsc::channel(1);
    let serve = async move |snapshot, modules: Arc<LoadedModules>| {
        while let Some((read, reply)) = next_job(&mut inbox, &keepers).await {
            let _gone = reply.send(read(&snapshot, &modules));
        }
        drop(turn);
    };
    gateway.readers().with_table_snapshot(serve).await?;
    Ok(jobs)
}

/// `None` if the snapshot ends.
async fn next_job<T>(inbox: &mut mpsc::Receiver<T>, keepers: &Weak<()>) -> Option<T> {
    loop {
        match timeout(CHUNK_TIMEOUT, inbox.recv()).await {
            Err(_) if keepers.strong_count() > 1 => {}
            job => return job.ok()?,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn an_unread_snapshot_lasts_while_a_connection_keeps_it() {
        let all = SharedSnapshots::default();
        let [mut reader, mut keeper, mut other]: [TableReads; 3] = Default::default();
        let is_open = |flag| Answer::Outcome { index: 0, outcome: Ok(vec![flag]) };
        assert_eq!(reader.share(&all, 1, false), is_open(0));
        let (jobs, mut inbox) = mpsc::channel(1);
        assert!(reader.snapshot.jobs.set(jobs).is_ok());
        assert_eq!(keeper.share(&all, 1, true), is_open(1));
        assert_eq!(other.share(&all, 2, true), is_open(0));
        assert!(matches!(reader.share(&all, 2, false), Answer::Failed(_)));

        let keepers = Arc::downgrade(&reader.snapshot.keepers);
        assert!(timeout(CHUNK_TIMEOUT * 100, next_job(&mut inbox, &keepers)).await.is_err());
        drop(keeper);
        assert!(timeout(CHUNK_TIMEOUT * 2, next_job(&mut inbox, &keepers)).await.is_ok());
        drop(reader);
        assert_eq!(other.share(&all, 1, false), is_open(0));
    }
}
