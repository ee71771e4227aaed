//! The clients of a run, for simulated and for real nodes. Each client sends one request at a time
//! to a node and writes the answer into the history. [`admin`] makes an administrator's changes.
//! [`etcd`] sends the same requests through etcd's API, and [`sql`] as SQL statements.
//!
//! All clients share one thread (in the simulation: one host), so the events in the history are in
//! the right order. After a request with an unknown outcome, a client continues under a new number,
//! as in Jepsen.

pub(crate) mod admin;
pub(crate) mod etcd;
pub(crate) mod hostile;
pub(crate) mod roster;
pub(crate) mod slips;
pub(crate) mod sql;
mod upgrades;

use std::cell::RefCell;
use std::future::Future;
use std::io;
use std::rc::Rc;
use std::time::Duration;

use pgraft_core::rpc::{Answer, FailureKind, Op, Request};
use pgraft_host::HostCode;
use pgraft_judge::history::{Call, Done, Ended, EventKind, Invoke, Reply};
use pgraft_judge::inputs;
use pgraft_judge::machine_spec::reply;
use pgraft_servers::stalls;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::{sleep, timeout};
use turmoil::net::TcpStream;

use crate::journal::Journal;
use crate::seed::Rng;
use crate::workload::{End, Name, Operation, Workload};
use etcd::Etcd;
use roster::{Connection, FindLeader, Roster};
use sql::{Sql, Way};

/// The port on which simulated nodes listen for clients.
pub(crate) const CLIENT_PORT: u16 = 7401;
/// Deadline of a request that is not part of the workload.
const DEADLINE: Duration = Duration::from_millis(2_000);
/// Additional time that the client waits after the deadline.
const GRACE: Duration = Duration::from_millis(500);
/// Maximum number of operations that a client draws while it looks for a write or for a read.
const DRAWS_MAX: usize = 100;
/// Maximum time to connect.
const CONNECT: Duration = Duration::from_millis(300);

/// State that all clients share.
pub(crate) struct Shared {
    /// Creates the operations.
    pub(crate) workload: RefCell<Box<dyn Workload>>,
    /// The nodes that clients can reach.
    pub(crate) roster: Rc<Roster>,
    /// The history of the run.
    pub(crate) journal: Journal,
    /// Returns the place of the leader.
    pub(crate) leader: FindLeader,
    /// Number of client numbers used so far.
    pub(crate) numbers: RefCell<u64>,
    /// Number of operations so far.
    pub(crate) operations: RefCell<u64>,
    /// The deadline of a request, which the client sends to the node.
    pub(crate) deadline: Duration,
    /// Maximum pause between two operations of a client, in milliseconds.
    pub(crate) think_ms_max: u64,
    /// Set if the clients use etcd's API.
    pub(crate) etcd: Option<Etcd>,
    /// Set if the clients use SQL.
    pub(crate) sql: Option<Rc<Sql>>,
}

pub(crate) struct Client {
    /// State that all clients share.
    pub(crate) shared: Rc<Shared>,
    pub(crate) rng: Rng,
    /// Number of operations that this client may still invoke in the safety phase.
    pub(crate) operations: u64,
}

impl Client {
    /// Sends requests until the run ends.
    pub(crate) async fn run(mut self) {
        let mut number = self.shared.next_number();
        let mut node = None;
        let mut faults_ended = false;
        loop {
            if self.shared.roster.is_over() {
                return;
            }
            sleep(Duration::from_millis(self.rng.below(self.shared.think_ms_max + 1))).await;
            faults_ended |= self.shared.roster.have_faults_ended();
            if !faults_ended && self.operations == 0 {
                continue;
            }
            // After the faults, every node must carry out a write and answer a linearizable read.
            let missing = match faults_ended {
                true => self.shared.roster.not_served_yet(),
                false => Vec::new(),
            };
            let missing = (!missing.is_empty()).then(|| *self.rng.pick(&missing));
            let operation = self.shared.next(number, missing, &mut self.rng);
            let operation = operation.filter(|it| self.shared.roster.allows(it));
            let Some(operation) = operation else { continue };
            self.operations = self.operations.saturating_sub(1);
            node = node.filter(|at| !faults_ended || self.shared.roster.up().contains(at));
            if let Some((at, _)) = missing {
                node = Some(at);
            } else if node.is_none() || self.rng.permille(100) {
                node = self.shared.roster.pick(&mut self.rng);
            }
            node = node.filter(|at| !self.shared.roster.is_barred(*at));
            let Some(at) = node else { continue };
            if !self.shared.ask(number, at, operation, &mut self.rng).await {
                number = self.shared.next_number();
                node = None;
            }
        }
    }
}

/// The result of a request.
enum Exchange {
    Answered(Answer),
    NotSent(String),
    Lost(String),
    /// The node did not answer until well after the deadline.
    Late,
}

impl Shared {
    /// Draws the next operation. `missing` names a node that still has to carry out a write
    /// (`true`) or a linearizable read (`false`); the operation is then of this kind. If the
    /// workload has no such operation, the node need not carry out one.
    fn next(&self, client: u64, missing: Option<(u64, bool)>, rng: &mut Rng) -> Option<Operation> {
        let mut workload = self.workload.borrow_mut();
        let Some((node, writes)) = missing else { return workload.next(client, rng) };
        for _ in 0..DRAWS_MAX {
            let next = workload.next(client, rng);
            let kind = next.as_ref().and_then(|next| writes_or_reads(next, self.etcd.is_some()));
            if kind == Some(writes) {
                return next;
            }
        }
        self.roster.has_served(node, writes);
        None
    }

    /// The watching clients that have not yet received all changes from before the end of the
    /// faults, and the additional SQL clients that have not done their work since then.
    pub(crate) fn watchers_behind(&self) -> Vec<u64> {
        match &self.sql {
            Some(sql) => sql.behind(),
            None => self.etcd.as_ref().map_or(Vec::new(), |etcd| etcd.watchers.behind()),
        }
    }

    pub(crate) fn next_number(&self) -> u64 {
        *self.numbers.borrow_mut() += 1;
        *self.numbers.borrow()
    }

    /// Carries out one operation and writes its start and end into the history. Returns false if
    /// the client does not know whether the operation had an effect.
    async fn ask(&self, client: u64, node: u64, mut operation: Operation, rng: &mut Rng) -> bool {
        let counts = self.roster.have_faults_ended();
        *self.operations.borrow_mut() += 1;
        let op = *self.operations.borrow();
        let sql = self.sql.as_ref().map(|sql| (sql, Way::choose(&mut operation, rng)));
        let principal = match (&self.etcd, sql) {
            (Some(_), _) => etcd::PRINCIPAL.to_owned(),
            (None, Some((_, way))) => way.principal().to_owned(),
            // A user's machine may keep data for each caller. A client has only one open request,
            // so the log entries of its operations can still be told apart.
            (None, None) if operation.workload == Name::Custom => inputs::principal(client - 1),
            // This name is unique, so it identifies the log entry of the operation.
            (None, None) => format!("c{client}.{op}"),
        };
        let writes = operation.call == Call::Command;
        if writes {
            self.journal.write_begins(op);
        }
        self.journal.note(EventKind::Invoke(Invoke {
            op,
            client,
            node,
            machine: operation.machine.clone(),
            principal: principal.clone(),
            call: operation.call,
            payload: operation.payload.clone(),
            key: operation.key.clone(),
            says: operation.says.clone(),
            facts: operation.facts.clone(),
        }));
        let end = match (&self.etcd, sql) {
            (Some(etcd), _) => etcd.carry_out(node, &operation, self.deadline).await,
            (None, Some((sql, way))) => sql.carry_out(node, &operation, way).await,
            (None, None) => {
                let request = request(op, &principal, self.deadline, &operation);
                let connection = &self.roster.connection;
                let exchange = exchange(connection, node, &request, self.deadline).await;
                self.end_of(node, &operation, exchange)
            }
        };
        let is_known = !matches!(end, End::Unknown(_));
        let kind = writes_or_reads(&operation, self.etcd.is_some());
        if let (true, End::Ok { .. }, Some(writes)) = (counts, &end, kind) {
            self.roster.has_served(node, writes);
        }
        let observed = self.workload.borrow_mut().on_end(client, op, &operation, &end);
        if writes {
            self.journal.write_ends(op);
        }
        self.journal.note(match end {
            End::Ok { index, reply } => {
                let says = observed.says;
                EventKind::Ok(Done { op, index, reply, says, facts: observed.facts })
            }
            End::Fail(why) => EventKind::Fail(Ended { op, why }),
            End::Unknown(why) => {
                self.journal.mark("unknown_operation");
                EventKind::Unknown(Ended { op, why })
            }
        });
        is_known
    }

    /// Decides what the result of a request means for the operation.
    fn end_of(&self, node: u64, operation: &Operation, exchange: Exchange) -> End {
        match exchange {
            Exchange::Answered(Answer::Outcome { outcome: Err(refusal), .. })
                if matches!(
                    refusal.host_code(),
                    Some(HostCode::Migrating | HostCode::Throttled)
                ) =>
            {
                End::Fail(refusal.message)
            }
            Exchange::Answered(Answer::Outcome { index, outcome }) => {
                if (self.leader)().is_some_and(|leader| leader != node) {
                    self.journal.mark("follower_forwarded");
                }
                let reply: Reply = reply(&outcome);
                End::Ok { index, reply }
            }
            Exchange::Answered(Answer::Failed(failure)) => {
                let why = failure.message;
                match failure.kind {
                    FailureKind::Unknown | FailureKind::Internal => End::Unknown(why),
                    FailureKind::NoQuorum | FailureKind::NoLeader => {
                        if operation.call == Call::Query {
                            self.journal.mark("read_refused_without_quorum");
                        }
                        End::Fail(why)
                    }
                    _ => End::Fail(why),
                }
            }
            Exchange::Answered(other) => End::Unknown(format!("unexpected answer: {other:?}")),
            Exchange::NotSent(why) => End::Fail(why),
            Exchange::Lost(why) => End::Unknown(why),
            Exchange::Late => {
                if !self.roster.was_paused(node) {
                    let says = format!("n{node}: {}", operation.says);
                    let stall = match self.roster.connection {
                        Connection::Simulated => String::new(),
                        Connection::Sockets(_) => stalls::note_within(self.deadline + GRACE, GRACE),
                    };
                    self.journal.missed_limit("requests end by their deadline", says, &stall);
                }
                End::Unknown("no answer in time".to_owned())
            }
        }
    }
}

/// Returns `true` for a write, `false` for a linearizable read, and `None` for a stale read.
fn writes_or_reads(operation: &Operation, uses_etcd: bool) -> Option<bool> {
    if uses_etcd && etcd::first_read(operation.call, &operation.payload).is_some() {
        return Some(false);
    }
    match operation.call {
        Call::Command => Some(true),
        Call::Query => Some(false),
        Call::StaleQuery => None,
    }
}

fn request(id: u64, principal: &str, deadline: Duration, operation: &Operation) -> Request {
    let (machine, payload) = (operation.machine.clone(), operation.payload.clone());
    let op = match operation.call {
        Call::Command => Op::Command { machine, payload },
        Call::Query => Op::Query { machine, payload, stale: false },
        Call::StaleQuery => Op::Query { machine, payload, stale: true },
    };
    let deadline_ms = deadline.as_millis() as u32;
    Request { id, deadline_ms, principal: principal.to_owned(), op }
}

/// Sends a request to a node over a new connection.
async fn exchange(
    connection: &Connection,
    node: u64,
    request: &Request,
    deadline: Duration,
) -> Exchange {
    match connection {
        Connection::Simulated => {
            let connecting = TcpStream::connect(format!("n{node}:{CLIENT_PORT}"));
            send_and_receive(connecting, request, deadline).await
        }
        Connection::Sockets(socket) => {
            send_and_receive(pgraft_client::socket::connect_async(&socket(node)), request, deadline)
                .await
        }
    }
}

async fn send_and_receive<S: AsyncRead + AsyncWrite + Unpin>(
    connecting: impl Future<Output = io::Result<S>>,
    request: &Request,
    deadline: Duration,
) -> Exchange {
    let mut stream = match timeout(CONNECT, connecting).await {
        Ok(Ok(stream)) => stream,
        Ok(Err(error)) => return Exchange::NotSent(format!("connect: {error}")),
        Err(_elapsed) => return Exchange::NotSent("connect: no answer".to_owned()),
    };
    match timeout(deadline + GRACE, pgraft_client::exchange::call(&mut stream, request)).await {
        Ok(Ok(answer)) => Exchange::Answered(answer),
        Ok(Err(error)) => Exchange::Lost(format!("connection: {error}")),
        Err(_elapsed) => Exchange::Late,
    }
}

/// Sends a request that is not part of the workload. Returns `None` if there is no answer.
pub(crate) async fn send_request(roster: &Roster, node: u64, op: Op) -> Option<Answer> {
    send_request_as("nemesis", roster, node, op).await
}

/// Like [`send_request`], with another client name.
pub(crate) async fn send_request_as(
    name: &str,
    roster: &Roster,
    node: u64,
    op: Op,
) -> Option<Answer> {
    let deadline_ms = DEADLINE.as_millis() as u32;
    let request = Request { id: 1, deadline_ms, principal: name.to_owned(), op };
    match exchange(&roster.connection, node, &request, DEADLINE).await {
        Exchange::Answered(answer) => Some(answer),
        Exchange::NotSent(_) | Exchange::Lost(_) | Exchange::Late => None,
    }
}

#[cfg(test)]
mod tests {
    use pgraft_kv::{Command, RangeRequest, Txn};

    use super::*;

    /// If such a transaction counted as a write, a run could end before the checker for liveness
    /// has seen a write on each node.
    #[test]
    fn a_transaction_that_only_reads_is_no_write_in_the_api_of_etcd() {
        let success = vec![pgraft_kv::Op::Range(RangeRequest::prefix(b"a"))];
        let operation = Operation {
            workload: Name::Transactions,
            machine: crate::modules::KV.to_owned(),
            call: Call::Command,
            payload: Command::Txn(Txn { success, ..Txn::default() }).encode(),
            key: None,
            says: String::new(),
            facts: Vec::new(),
        };
        assert_eq!(writes_or_reads(&operation, true), Some(false));
        assert_eq!(writes_or_reads(&operation, false), Some(true));
    }
}
