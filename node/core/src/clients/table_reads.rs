//! Answers [`Op::Tables`] and [`Op::Scan`] from the snapshot of a connection.
//!
//! A thread holds the snapshot. It ends with the connection, or when it gets no request for
//! [`CHUNK_TIMEOUT`]. A connection never gets a second snapshot, so its reads always agree.

use std::sync::Arc;

use pgraft_host::{Fault, LoadedModules, Outcome, TableSnapshot, check_listed};
use tokio::sync::{Semaphore, mpsc, oneshot};
use tokio::time::{Instant, timeout, timeout_at};

use crate::chain;
use crate::clients::gateway::{Gateway, in_time};
use crate::clients::long_answers::CHUNK_TIMEOUT;
use crate::rpc::{Answer, Failure, FailureKind, Op, Request};
use crate::state::readers::unreadable;

type Read = Box<dyn FnOnce(&TableSnapshot, &LoadedModules) -> Result<Outcome, Fault> + Send>;
type Jobs = mpsc::Sender<(Read, oneshot::Sender<Result<Outcome, Fault>>)>;

#[derive(Default)]
pub(super) struct TableReads(Option<Jobs>);

impl TableReads {
    /// The snapshot takes one of the `turns`.
    pub(super) async fn answer(
        &mut self,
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
        let jobs = match &self.0 {
            Some(jobs) => jobs,
            None => self.0.insert(open(gateway, turns, deadline).await?),
        };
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
    deadline: Instant,
) -> Result<Jobs, Failure> {
    let turn = timeout_at(deadline, Arc::clone(turns).acquire_owned()).await.map_err(|_| {
        Failure::new(FailureKind::Busy, "too many statements are reading the tables of machines")
            .hint("Try again, and close the cursors that are not needed.")
    })?;
    gateway.wait_until_readable(deadline).await?;
    let (jobs, mut inbox): (Jobs, _) = mpsc::channel(1);
    let serve = async move |snapshot, modules: Arc<LoadedModules>| {
        while let Ok(Some((read, reply))) = timeout(CHUNK_TIMEOUT, inbox.recv()).await {
            let _gone = reply.send(read(&snapshot, &modules));
        }
        drop(turn);
    };
    gateway.readers().with_table_snapshot(serve).await?;
    Ok(jobs)
}
