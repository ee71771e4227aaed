//! Clients that use etcd's API (gRPC) instead of pgraft's own protocol.
//!
//! The workloads stay the same: [`translate`] turns their commands and queries into requests of
//! etcd's API, and the responses into replies of the state machine `kv`. A response contains the
//! revision of the store, but not the log index; `judging::etcd::indexes` finds the index.
//! [`watchers`] has additional clients that watch keys.

mod translate;
mod watchers;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::error::Error;
use std::future::Future;
use std::io;
use std::rc::Rc;
use std::time::Duration;

use hyper_util::rt::TokioIo;
use pgraft_judge::history::{Call, Reply};
use pgraft_kv::{Command, Op, Query, RangeRequest, Rejection};
use tokio::time::timeout;
use tonic::transport::{Channel, Endpoint, Uri};
use tonic::{Code, ConnectError, Status};
use tower::service_fn;

use super::roster::Roster;
use super::{CONNECT, GRACE};
use crate::journal::Journal;
use crate::workload::{End, Name, Operation, lock_lease};
use watchers::Watchers;

/// The port on which nodes serve etcd's API.
pub(crate) const ETCD_PORT: u16 = 2379;
/// Name of the sender that the API gives to commands of clients without a login.
pub(crate) const PRINCIPAL: &str = "etcd";
/// The URL in the requests. The connections do not use it.
const URL: &str = "http://node";
/// Maximum time that a client waits for a lock.
const LOCK_TIMEOUT: Duration = Duration::from_secs(20);

/// Texts with which a node says that it did not carry out a request and never will.
const NOT_DONE: [&str; 2] = ["etcdserver: no leader", "etcdserver: too many requests"];

/// How clients connect to the API of a node.
#[derive(Clone, Copy)]
pub(crate) enum Network {
    /// Over the simulated network.
    Simulated,
    /// Over TCP. The function returns the address of a place.
    Real(fn(u64) -> String),
}

/// The connections to the nodes. All clients share one per node, so that a connection carries
/// several requests at the same time. Each watching client has its own.
pub(crate) struct Etcd {
    network: Network,
    channels: RefCell<BTreeMap<u64, Channel>>,
    /// The clients that watch keys.
    pub(crate) watchers: Rc<Watchers>,
}

impl Etcd {
    pub(crate) fn new(network: Network, roster: &Rc<Roster>, journal: &Journal) -> Etcd {
        let watchers = Watchers::new(network, roster, journal);
        Etcd { network, channels: RefCell::default(), watchers }
    }

    /// Carries out an operation of `kv`. The log index in the result is 0.
    pub(super) async fn carry_out(
        &self,
        node: u64,
        operation: &Operation,
        deadline: Duration,
    ) -> End {
        let new = || self.network.channel(node, Endpoint::from_static(URL));
        let channel = self.channels.borrow_mut().entry(node).or_insert_with(new).clone();
        let lease = lock_lease(operation);
        let time_limit = if lease.is_some() { LOCK_TIMEOUT } else { deadline + GRACE };
        let request = async {
            let payload = &operation.payload;
            let stale = operation.call == Call::StaleQuery;
            match (operation.call, lease) {
                (Call::Command, Some(lease)) => translate::lock(&channel, lease).await,
                (Call::Command, None) => {
                    let command = Command::decode(payload).expect("encoded by a workload");
                    translate::command(&channel, command).await
                }
                (Call::Query | Call::StaleQuery, _) => {
                    let query = Query::decode(payload).expect("encoded by a workload");
                    translate::query(&channel, query, stale).await
                }
            }
        };
        match timeout(time_limit, request).await {
            Ok(Ok(reply)) => End::Ok { index: 0, reply: Reply::Accepted(reply.encode()) },
            Ok(Err(status)) => failed(operation, &status),
            Err(_elapsed) => {
                // The node may never answer on this connection.
                self.channels.borrow_mut().remove(&node);
                unanswered(operation, "no answer in time".to_owned())
            }
        }
    }
}

/// The first read of a transaction that only reads. A node answers such a transaction without the
/// log. The checkers have no query for a whole transaction, so they check only its first read.
pub(crate) fn first_read(call: Call, payload: &[u8]) -> Option<RangeRequest> {
    let Command::Txn(txn) = Command::decode(payload).ok()? else { return None };
    let reads = |ops: &[Op]| ops.iter().all(|op| matches!(op, Op::Range(_)));
    let only_reads = call == Call::Command && reads(&txn.success) && reads(&txn.failure);
    match txn.success.into_iter().next() {
        Some(Op::Range(read)) if only_reads && txn.compare.is_empty() => Some(read),
        _ => None,
    }
}

/// What a failed request means for the operation.
fn failed(operation: &Operation, status: &Status) -> End {
    let message = status.message().to_owned();
    // The service `Lock` sends several commands for one request. Only the error `NotFound` shows
    // that the first command was refused; other errors may come from a later one.
    let is_lock = operation.workload == Name::Locks;
    let is_refusal = match is_lock {
        true => status.code() == Code::NotFound,
        false => status.code() != Code::Unavailable,
    };
    if let (Some(code), true) = (rejection(&message), is_refusal) {
        return End::Ok { index: 0, reply: Reply::Rejected { code, message } };
    }
    let is_not_done = NOT_DONE.contains(&message.as_str()) || is_unsent(status);
    match is_not_done && !is_lock {
        true => End::Fail(message),
        false => unanswered(operation, message),
    }
}

/// The client has no answer. A read has no effect, so it counts as failed.
fn unanswered(operation: &Operation, why: String) -> End {
    match operation.call {
        Call::Command => End::Unknown(why),
        Call::Query | Call::StaleQuery => End::Fail(why),
    }
}

/// The code of a refusal by the state machine. The API passes on only its text.
fn rejection(message: &str) -> Option<u32> {
    let mut table = Rejection::TABLE.iter();
    table.find(|(_, text)| message.starts_with(text)).map(|(code, _)| *code)
}

/// Whether the request was not sent, because there was no connection.
fn is_unsent(status: &Status) -> bool {
    let mut cause = status.source();
    while let Some(error) = cause {
        if error.is::<ConnectError>() {
            return true;
        }
        cause = error.source();
    }
    false
}

impl Network {
    /// A connection to a node. It is opened when the first request is sent, and again after it
    /// broke.
    fn channel(self, node: u64, endpoint: Endpoint) -> Channel {
        match self {
            Network::Simulated => {
                let connect = move |_: Uri| async move {
                    let address = format!("n{node}:{ETCD_PORT}");
                    connect_with_timeout(turmoil::net::TcpStream::connect(address)).await
                };
                endpoint.connect_with_connector_lazy(service_fn(connect))
            }
            Network::Real(address) => {
                let connect = move |_: Uri| async move {
                    connect_with_timeout(tokio::net::TcpStream::connect(address(node))).await
                };
                endpoint.connect_with_connector_lazy(service_fn(connect))
            }
        }
    }
}

async fn connect_with_timeout<S>(
    connecting: impl Future<Output = io::Result<S>>,
) -> io::Result<TokioIo<S>> {
    Ok(TokioIo::new(timeout(CONNECT, connecting).await??))
}
