//! Receives requests of clients and of other nodes, and selects the function that carries them out.

use std::future::Future;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use pgraft_host::{Change, MACHINES};
use pgraft_monitor::RequestKind;
use pgraft_replica::{Fetch, Index, NodeId};
use tokio::time::{Instant, timeout_at};

use super::changes::{ChangeOptions, Progress};
use super::{Gateway, in_time, log_report, stopping, unknown};
use crate::consensus::DriverRequest;
use crate::consensus::peer_rpc::{PeerReply, PeerRequest, refusal_text};
use crate::machines::{FAILOVER, MEMBERSHIP};
use crate::rpc::{Answer, Failure, FailureKind, Op, Request};
use crate::state::key_waiters::is_lock;
use crate::state::snapshots::Chunks;

/// Client requests that this node handles at the same time.
const REQUESTS_MAX: usize = 8192;
/// Prefix of the principals that stand for nodes and machines. Clients cannot use it.
const NODE_PREFIX: &str = "sys:";
/// Maximum number and total size of the log entries in one answer.
const SHOWN_ENTRIES_MAX: u32 = 1000;
const SHOWN_BYTES_MAX: u64 = 256 << 10;
/// Maximum number of keys for which one request waits.
const WAITED_KEYS_MAX: usize = 128;
/// Longest deadline that a client can ask for.
const DEADLINE_MS_MAX: u32 = 3_600_000;

/// Subtracts a request from the count of running ones when it ends or is dropped.
struct InFlight<'a>(&'a AtomicUsize);

impl Drop for InFlight<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

impl Gateway {
    /// Carries out a client's request.
    pub(crate) fn handle(&self, request: Request) -> impl Future<Output = Answer> {
        self.handle_with(request, None)
    }

    /// Like [`Gateway::handle`], for a client that follows the progress of a change.
    pub(crate) async fn handle_with(
        &self,
        request: Request,
        progress: Option<&Progress>,
    ) -> Answer {
        let measured = measured_as(&request.op).map(|kind| self.shared.requests.begin(kind));
        let waiting = self.shared.in_flight.fetch_add(1, Ordering::Relaxed);
        let _counted = InFlight(&self.shared.in_flight);
        let answer = if waiting < REQUESTS_MAX {
            self.carry_out(request, progress).await.unwrap_or_else(Answer::Failed)
        } else {
            let message =
                format!("{waiting} requests are in flight, at most {REQUESTS_MAX} may be");
            Answer::Failed(Failure::new(FailureKind::Busy, message).hint("Try again."))
        };
        if let Answer::Failed(failure) = &answer {
            self.shared.errors.fetch_add(1, Ordering::Relaxed);
            let is_refused =
                matches!(failure.kind, FailureKind::BadRequest | FailureKind::TooLarge);
            if let Some(measured) = measured.filter(|_| !is_refused) {
                measured.failed();
            }
        }
        answer
    }

    async fn carry_out(
        &self,
        request: Request,
        progress: Option<&Progress>,
    ) -> Result<Answer, Failure> {
        let deadline = self.deadline(request.deadline_ms);
        check_principal(&request.principal)?;
        let anyway = matches!(request.op, Op::FollowChange { anyway: true, .. });
        match request.op {
            Op::Command { machine, .. } if machine == MACHINES => {
                let message = "commands for \"machines\" are not allowed; use `pgraft machine`, \
                               which sends a request of its own";
                Err(Failure::new(FailureKind::BadRequest, message))
            }
            Op::Command { machine, payload } => {
                self.client_command(&machine, &request.principal, payload.into(), deadline).await
            }
            Op::Query { machine, payload, stale } => {
                let answer = self.readers().query(machine, request.principal, payload);
                self.read(stale, deadline, answer).await
            }
            Op::LeaseQuery { machine, payload } => {
                self.wait_under_lease(deadline).await?;
                self.read(true, deadline, self.readers.query(machine, request.principal, payload))
                    .await
            }
            Op::Evaluate { machine, payload, stale } => {
                let answer = self.readers().evaluate(machine, request.principal, payload);
                self.read(stale, deadline, answer).await
            }
            Op::Change { change, dry_run, force }
            | Op::FollowChange { change, dry_run, force, .. } => {
                let change = Change::decode(&change)
                    .map_err(|error| Failure::new(FailureKind::BadRequest, error.to_string()))?;
                let options = ChangeOptions { dry_run, force, anyway, progress };
                // Without the box, every request would need the memory of this large future.
                Box::pin(self.change(&request.principal, change, options, deadline)).await
            }
            Op::Machines { stale } => self.list(stale, deadline).await,
            Op::Events { machine, since, limit } => {
                self.events(machine, since, limit, deadline).await
            }
            Op::Status | Op::Attach { .. } => self.own_status().await,
            Op::LeaderStatus => self.leader_status(deadline).await,
            Op::Log { from, limit } => self.log_entries(from, limit, deadline).await,
            Op::Wait { above } => {
                let changed = self.readers.wait_until_applied(Index(above.saturating_add(1)));
                let _either = timeout_at(deadline, changed).await;
                let index = self.shared.applied.borrow().0;
                Ok(Answer::Outcome { index, outcome: Ok(Vec::new()) })
            }
            Op::WaitForKeys { keys, above, revision } => {
                self.wait_for_keys(&keys, (Index(above), revision), deadline).await
            }
            Op::Snapshot { .. }
            | Op::Rows { .. }
            | Op::Tables { .. }
            | Op::Scan { .. }
            | Op::ShareSnapshot { .. }
            | Op::SharedCache { .. }
            | Op::Hello { .. } => {
                unreachable!("clients.rs answers these")
            }
            Op::Rejoin => Err(Failure::new(FailureKind::BadRequest, "this node is not excluded")
                .hint(
                    "To make it a new member anyway, create the empty file rejoin in its data \
                 directory, and restart it.",
                )),
            Op::Transfer { to } => {
                self.transfer(NodeId::new(to), deadline).await?;
                Ok(Answer::Done)
            }
        }
    }

    async fn wait_for_keys(
        &self,
        keys: &[Vec<u8>],
        above: (Index, i64),
        deadline: Instant,
    ) -> Result<Answer, Failure> {
        if keys.len() > WAITED_KEYS_MAX || keys.iter().any(|key| !is_lock(key)) {
            let message = format!("a request can wait for at most {WAITED_KEYS_MAX} keys of locks");
            return Err(Failure::new(FailureKind::BadRequest, message));
        }
        let applied = || *self.shared.applied.borrow();
        let waiter = self.key_waiters().wait(keys, above, applied());
        self.readers.announce_wait();
        let _either = timeout_at(deadline, waiter.changed.notified()).await;
        // The driver runs on this thread, so it has reported all changes up to the applied index.
        let reply = waiter.changes().into_iter().map(|change| change as u8).collect();
        Ok(Answer::Outcome { index: applied().0, outcome: Ok(reply) })
    }

    async fn client_command(
        &self,
        machine: &str,
        principal: &str,
        payload: Bytes,
        deadline: Instant,
    ) -> Result<Answer, Failure> {
        if let Some(why) = self.check_space(machine, &payload).await {
            return Ok(Answer::Outcome { index: 0, outcome: Err(why) });
        }
        let checked = self.checked(machine, principal, &payload, deadline);
        if let Some(refused) = in_time(deadline, checked).await? {
            return Ok(refused);
        }
        let (index, outcome) = match machine {
            MEMBERSHIP => Box::pin(self.change_members(principal, payload, deadline)).await?,
            _ => self.command(machine, principal, payload, deadline).await?,
        };
        Ok(Answer::Outcome { index: index.0, outcome })
    }

    /// Waits until this node's state is current, unless `stale` is set. Then waits for the answer
    /// of a reader.
    async fn read(
        &self,
        stale: bool,
        deadline: Instant,
        answer: impl Future<Output = Result<pgraft_host::QueryResult, Failure>>,
    ) -> Result<Answer, Failure> {
        if !stale {
            self.wait_until_readable(deadline).await?;
        }
        let answer = in_time(deadline, answer).await?;
        Ok(Answer::Outcome { index: answer.index.0, outcome: answer.outcome })
    }

    /// Opens a snapshot of this node's state. Unless `stale` is set, it contains every write that
    /// was acknowledged before this call.
    pub(crate) async fn snapshot(&self, stale: bool, deadline_ms: u32) -> Result<Chunks, Failure> {
        if !stale {
            self.wait_until_readable(self.deadline(deadline_ms)).await?;
        }
        self.readers.snapshot().await
    }

    pub(crate) fn deadline(&self, asked_ms: u32) -> Instant {
        let wait = match asked_ms {
            0 => self.shared.default_deadline,
            ms => Duration::from_millis(u64::from(ms.min(DEADLINE_MS_MAX))),
        };
        Instant::now() + wait
    }

    /// Transfers leadership.
    async fn transfer(&self, to: Option<NodeId>, deadline: Instant) -> Result<(), Failure> {
        let leader = self.leader(deadline).await?;
        let refused = |why: String| Err(Failure::new(FailureKind::BadRequest, why));
        if to.is_some() && to == leader.leader {
            return Ok(());
        }
        if leader.own {
            let answer = self.ask(|reply| DriverRequest::Transfer { to, reply });
            return match timeout_at(deadline, answer).await {
                Ok(Some(Ok(()))) => Ok(()),
                Ok(Some(Err(refusal))) => refused(refusal_text(refusal)),
                Ok(None) => Err(unknown("this node stopped during the transfer")),
                Err(_elapsed) => Err(unknown("the transfer was not finished in time")),
            };
        }
        let id = leader.leader.expect("a leader that is not this node has an id");
        match self.call(id, &PeerRequest::Transfer(to), deadline).await {
            Ok(PeerReply::Done) => Ok(()),
            Ok(PeerReply::Refused(why)) => refused(why),
            Ok(_) | Err(_) => Err(unknown("the leader did not answer")),
        }
    }

    async fn own_status(&self) -> Result<Answer, Failure> {
        let status = self.ask(|reply| DriverRequest::Status { reply }).await;
        status.map(Answer::Status).ok_or_else(stopping)
    }

    /// Gets the status report of the leader.
    async fn leader_status(&self, deadline: Instant) -> Result<Answer, Failure> {
        let leader = self.leader(deadline).await?;
        if leader.own {
            return self.own_status().await;
        }
        let id = leader.leader.expect("a leader that is not this node has an id");
        match self.call(id, &PeerRequest::Status, deadline).await {
            Ok(PeerReply::Status(report)) => Ok(Answer::Json(report)),
            Ok(_) | Err(_) => {
                let message = format!("the leader, node {id}, did not send its status");
                Err(Failure::new(FailureKind::NoLeader, message).hint("Try again."))
            }
        }
    }

    /// Reads entries of this node's log.
    async fn log_entries(
        &self,
        from: u64,
        limit: u32,
        deadline: Instant,
    ) -> Result<Answer, Failure> {
        let low = Index(from.max(1));
        let entries = Fetch {
            low,
            high: Index(low.0.saturating_add(u64::from(limit.min(SHOWN_ENTRIES_MAX)))),
            bytes_max: SHOWN_BYTES_MAX,
        };
        let entries = self.ask(|reply| DriverRequest::Log { entries, reply });
        let entries = timeout_at(deadline, entries).await.ok().flatten().ok_or_else(|| {
            Failure::new(FailureKind::TimedOut, "the log was not read in time").hint("Try again.")
        })?;
        Ok(Answer::Json(log_report::as_json(&entries)))
    }

    /// Answers a request of another node. `None` if this node ends before it knows the answer; the
    /// other node then finds that its request was lost.
    pub(crate) async fn serve_peer(&self, from: NodeId, body: Bytes) -> Option<Bytes> {
        let reply = match PeerRequest::decode(&body) {
            // The driver has already taken the commands that a node may forward.
            Ok(PeerRequest::Propose(_)) => {
                PeerReply::Refused("not a command of a client".to_owned())
            }
            Ok(PeerRequest::ReadIndex | PeerRequest::ReadIndexIn(_)) => {
                let answer = self.ask(|reply| DriverRequest::ReadIndex { reply }).await?;
                answer.map_or_else(PeerReply::refused, PeerReply::ReadAt)
            }
            Ok(PeerRequest::Transfer(to)) => {
                let answer = self.ask(|reply| DriverRequest::Transfer { to, reply }).await?;
                answer.map_or_else(PeerReply::refused, |()| PeerReply::Done)
            }
            Ok(PeerRequest::Prepare(sha256)) => self.serve_prepare(&sha256).await,
            Ok(PeerRequest::KnowsVersion2) => PeerReply::Done,
            Ok(PeerRequest::LogTime) => PeerReply::LogTime(self.own_log_time().await?),
            Ok(PeerRequest::Status) => PeerReply::Status(
                self.ask(|reply| DriverRequest::Status { reply }).await?.to_json(),
            ),
            Ok(PeerRequest::ClientUrl) => {
                // Clients that get the URL may connect at once.
                self.caught_up().wait_for(|is_done| *is_done).await.ok()?;
                PeerReply::ClientUrl(self.client_url())
            }
            Ok(PeerRequest::State) => {
                let answer = self.ask(|reply| DriverRequest::State { to: from, reply }).await?;
                answer.map_or_else(PeerReply::refused, |()| PeerReply::Done)
            }
            Err(error) => PeerReply::Refused(error.to_string()),
        };
        Some(reply.encode())
    }
}

/// Names with the prefix identify nodes and machines, so a client must not use them.
fn check_principal(name: &str) -> Result<(), Failure> {
    if !name.starts_with(NODE_PREFIX) {
        return Ok(());
    }
    let message = format!("the name \"{name}\" is reserved: {NODE_PREFIX} stands for nodes");
    Err(Failure::new(FailureKind::BadRequest, message)
        .hint("Nothing was changed. Use a role with another name."))
}

/// How the metrics count this request; `None` if it is not measured.
fn measured_as(op: &Op) -> Option<RequestKind> {
    match op {
        Op::Command { .. } => Some(RequestKind::Write),
        // The node itself sends these queries, to check the permissions of clients.
        Op::Query { machine, .. } if machine == pgraft_bundle::auth().name => None,
        // `pgraft run` sends these, also when there is no client.
        Op::Query { machine, .. } if machine == FAILOVER => None,
        Op::Query { stale, .. } | Op::Evaluate { stale, .. } => {
            Some(if *stale { RequestKind::StaleRead } else { RequestKind::Read })
        }
        Op::LeaseQuery { .. } => Some(RequestKind::Read),
        Op::Change { .. } | Op::FollowChange { .. } => Some(RequestKind::Machine),
        _ => None,
    }
}
