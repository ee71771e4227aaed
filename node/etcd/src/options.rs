//! The settings of the API. Only the flags of `pgraft etcd` change them.

use std::time::Duration;

use pgraft_kv as kv;
use tonic::Status;

use crate::proto::etcdserverpb::{TxnRequest, request_op};

/// The settings of the API.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Options {
    /// After this time without changes, a watcher that asked for progress notifications gets one.
    pub progress_interval: Duration,
    /// Maximum size of a request that changes keys, in etcd's encoding.
    pub request_bytes_max: usize,
    /// Maximum number of operations in a transaction.
    pub txn_ops_max: usize,
    /// Maximum number of calls at the same time on one connection.
    pub streams_max: Option<u32>,
    /// The base-2 logarithm of the rounds with which new passwords are hashed.
    pub bcrypt_cost: u32,
    /// Whether the services are also available as JSON.
    pub serves_json: bool,
}

impl Default for Options {
    fn default() -> Options {
        Options {
            progress_interval: Duration::from_secs(60),
            request_bytes_max: kv::REQUEST_BYTES_MAX,
            txn_ops_max: kv::TXN_OPS_MAX,
            streams_max: None,
            bcrypt_cost: 10,
            serves_json: true,
        }
    }
}

impl Options {
    pub(crate) fn check_size(&self, request: &impl prost::Message) -> Result<(), Status> {
        if request.encoded_len() > self.request_bytes_max { Err(too_large()) } else { Ok(()) }
    }

    pub(crate) fn check_ops(&self, txn: &TxnRequest) -> Result<(), Status> {
        let too_many =
            || Status::invalid_argument("etcdserver: too many operations in txn request");
        fits(txn, self.txn_ops_max).then_some(()).ok_or_else(too_many)
    }
}

pub(crate) fn too_large() -> Status {
    Status::invalid_argument("etcdserver: request is too large")
}

/// The longest list counts, and each nested transaction must fit into the rest.
fn fits(txn: &TxnRequest, ops_max: usize) -> bool {
    let ops = txn.compare.len().max(txn.success.len()).max(txn.failure.len());
    ops <= ops_max
        && txn.success.iter().chain(&txn.failure).all(|op| match &op.request {
            Some(request_op::Request::RequestTxn(nested)) => fits(nested, ops_max - ops),
            _ => true,
        })
}
