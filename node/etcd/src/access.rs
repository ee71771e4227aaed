//! Permissions: each request asks a [`Guard`] whether its caller may do it.

use pgraft_watch as watch;
use tonic::{Request, Status};

use crate::proto::etcdserverpb::{
    Compare, DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest, request_op,
};

/// Decides whether a caller may do something.
#[tonic::async_trait]
pub trait Guard: Send + Sync + 'static {
    /// Returns the name of the user, which the state machines get as the sender of a command.
    ///
    /// # Errors
    /// When the caller may not do it, with the status that the client gets.
    async fn check(&self, caller: &Caller, access: &Access) -> Result<String, Status>;

    /// Checks whether a watch may still send changes that this node has read. `opened_ms` is the
    /// time of its request, in Unix milliseconds: a watch goes on after the token has expired.
    ///
    /// # Errors
    /// As [`Guard::check`].
    async fn check_again(
        &self,
        _caller: &Caller,
        _access: &Access,
        _opened_ms: u64,
    ) -> Result<(), Status> {
        Ok(())
    }

    /// Changes whenever permissions have changed. `None`: they never change.
    fn revisions(&self) -> Option<watch::Receiver<(bool, u64)>> {
        None
    }
}

/// The sender of a request.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Caller {
    /// The token of an earlier `Authenticate`.
    pub token: Option<String>,
    /// The common name in the client's certificate, if it was checked.
    pub certificate_name: Option<String>,
}

/// The access that a request needs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Access {
    /// It reads or writes all these keys.
    Keys(Vec<KeyRange>),
    /// It reads or writes all these keys and attaches keys to these leases. The caller must be
    /// allowed to write all keys of the leases, as in etcd.
    KeysAndLeases(Vec<KeyRange>, Vec<i64>),
    /// It reads or writes all keys of these leases. To renew or revoke a lease counts as writing.
    Leases {
        /// The ids of the leases.
        ids: Vec<i64>,
        /// Whether the request writes the keys.
        write: bool,
    },
    /// It reads all these keys from this node's state, which may be out of date.
    StaleKeys(Vec<KeyRange>),
    /// Every known user may do it, for example create a lease.
    AnyUser,
    /// It changes or shows the cluster itself. Only the role `root` may do it.
    Root,
    /// It shows the roles of this user. Only the role `root` and this user may do it.
    RootOrUser(String),
    /// It shows the permissions of this role. Only users with the role `root` or this role may do
    /// it.
    RootOrRole(String),
}

/// Keys that a request reads or writes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyRange {
    /// The first key.
    pub key: Vec<u8>,
    /// The end: empty means only `key`, and "\0" means all keys from `key` on.
    pub range_end: Vec<u8>,
    /// Whether the request writes them.
    pub write: bool,
}

/// Allows everything.
#[derive(Clone, Copy, Debug)]
pub struct AllowAll;

#[tonic::async_trait]
impl Guard for AllowAll {
    async fn check(&self, _caller: &Caller, _access: &Access) -> Result<String, Status> {
        Ok("etcd".to_owned())
    }
}

impl Caller {
    /// Reads the caller from the metadata of a request and from its connection.
    pub fn of<T>(request: &Request<T>) -> Caller {
        let text = |name: &str| request.metadata().get(name)?.to_str().ok().map(str::to_owned);
        let token = text("token").or_else(|| text("authorization"));
        let token = token.map(|token| match token.strip_prefix("Bearer ") {
            Some(bare) => bare.to_owned(),
            None => token,
        });
        let certificate_name = request.extensions().get::<CertificateName>();
        Caller { token, certificate_name: certificate_name.and_then(|name| name.0.clone()) }
    }
}

/// The common name in the certificate of the client, in the extensions of its requests.
#[derive(Clone, Debug, Default)]
pub struct CertificateName(pub Option<String>);

impl Access {
    /// The keys of a read.
    pub fn range(request: &RangeRequest) -> Access {
        let keys = vec![read(&request.key, &request.range_end)];
        if request.serializable { Access::StaleKeys(keys) } else { Access::Keys(keys) }
    }

    /// The keys of a put.
    pub fn put(request: &PutRequest) -> Access {
        let mut needs = Needs::default();
        needs.put(request);
        needs.access()
    }

    /// The access to these keys for a request that attaches them to `lease` (0 = no lease).
    pub fn with_lease(keys: Vec<KeyRange>, lease: i64) -> Access {
        Needs { keys, leases: Vec::from_iter(Some(lease).filter(|lease| *lease != 0)) }.access()
    }

    /// The keys of a deletion.
    pub fn delete(request: &DeleteRangeRequest) -> Access {
        Access::Keys(delete(request))
    }

    /// The keys of a transaction: those of all conditions and of both branches, also in nested
    /// transactions.
    pub fn txn(request: &TxnRequest) -> Access {
        let mut needs = Needs::default();
        needs.txn(request);
        needs.access()
    }
}

fn read(key: &[u8], range_end: &[u8]) -> KeyRange {
    KeyRange { key: key.to_vec(), range_end: range_end.to_vec(), write: false }
}

fn write(key: &[u8], range_end: &[u8]) -> KeyRange {
    KeyRange { key: key.to_vec(), range_end: range_end.to_vec(), write: true }
}

fn delete(request: &DeleteRangeRequest) -> Vec<KeyRange> {
    let mut keys = vec![write(&request.key, &request.range_end)];
    if request.prev_kv {
        keys.push(read(&request.key, &request.range_end));
    }
    keys
}

/// The keys and leases of all parts of a request.
#[derive(Default)]
struct Needs {
    keys: Vec<KeyRange>,
    leases: Vec<i64>,
}

impl Needs {
    fn access(self) -> Access {
        match self.leases.is_empty() {
            true => Access::Keys(self.keys),
            false => Access::KeysAndLeases(self.keys, self.leases),
        }
    }

    /// A put that returns or keeps the old value also reads it.
    fn put(&mut self, request: &PutRequest) {
        self.keys.push(write(&request.key, &[]));
        if request.prev_kv || request.ignore_value {
            self.keys.push(read(&request.key, &[]));
        }
        self.leases.extend(Some(request.lease).filter(|lease| *lease != 0));
    }

    fn txn(&mut self, txn: &TxnRequest) {
        self.keys.extend(txn.compare.iter().map(|one: &Compare| read(&one.key, &one.range_end)));
        for RequestOp { request } in txn.success.iter().chain(&txn.failure) {
            match request {
                Some(request_op::Request::RequestRange(range)) => {
                    self.keys.push(read(&range.key, &range.range_end));
                }
                Some(request_op::Request::RequestPut(request)) => self.put(request),
                Some(request_op::Request::RequestDeleteRange(request)) => {
                    self.keys.extend(delete(request));
                }
                Some(request_op::Request::RequestTxn(nested)) => self.txn(nested),
                None => {}
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_transaction_needs_the_keys_of_nested_transactions_and_of_both_branches() {
        let op = |request| RequestOp { request: Some(request) };
        let put = |key: &[u8]| {
            let request = PutRequest { key: key.to_vec(), ..PutRequest::default() };
            op(request_op::Request::RequestPut(request))
        };
        let nested = TxnRequest { failure: vec![put(b"nested")], ..TxnRequest::default() };
        let txn = TxnRequest {
            compare: vec![Compare { key: b"compared".to_vec(), ..Compare::default() }],
            success: vec![put(b"then")],
            failure: vec![op(request_op::Request::RequestTxn(nested))],
        };
        let Access::Keys(keys) = Access::txn(&txn) else { panic!() };
        let keys: Vec<_> = keys.into_iter().map(|one| (one.key, one.write)).collect();
        let expected = [(&b"compared"[..], false), (b"then", true), (b"nested", true)];
        assert_eq!(keys, expected.map(|(key, write)| (key.to_vec(), write)));
    }
}
