//! Typed calls. Each one returns [`ClientError::Failed`] if the node could not carry out the
//! request, and [`ClientError::Rejected`] if the machine refused it.

use pgraft_kv::{self as kv, DeleteRange, KeyValue, Put, RangeRequest};
use pgraft_membership as membership;

use super::{Client, ClientError};
use crate::report::Report;
use crate::rpc::{self, Answer, FrameError, Op};
use crate::system::{KV, MEMBERSHIP};

const UNEXPECTED: FrameError = FrameError::Malformed("the answer does not fit the request");

impl Client {
    /// The node's version of the protocol.
    pub fn version(&mut self) -> Result<u32, ClientError> {
        match self.call(Op::Hello { version: rpc::VERSION, own_consistency: false }) {
            Ok(Answer::Hello { version }) => Ok(version),
            Ok(_) => Err(UNEXPECTED.into()),
            Err(ClientError::Unsupported { .. }) => Ok(1),
            Err(error) => Err(error),
        }
    }

    /// The status of the node.
    pub fn status(&mut self) -> Result<Report, ClientError> {
        Ok(self.call(Op::Status)?.into_report()?)
    }

    /// Sends a command to a machine and returns its reply. The command is applied at most once.
    pub fn command(&mut self, machine: &str, payload: Vec<u8>) -> Result<Vec<u8>, ClientError> {
        self.reply(Op::Command { machine: machine.to_owned(), payload })
    }

    /// Sends a query to a machine and returns its reply.
    pub fn query(&mut self, machine: &str, payload: Vec<u8>) -> Result<Vec<u8>, ClientError> {
        self.reply(Op::Query { machine: machine.to_owned(), payload, stale: false })
    }

    /// Sends any command to the key-value store, for example a transaction.
    pub fn kv_command(&mut self, command: &kv::Command) -> Result<kv::Reply, ClientError> {
        kv::Reply::decode(&self.command(KV, command.encode())?).map_err(|_| UNEXPECTED.into())
    }

    /// Sends any query to the key-value store, for example for a range of keys.
    pub fn kv_query(&mut self, query: &kv::Query) -> Result<kv::Reply, ClientError> {
        kv::Reply::decode(&self.query(KV, query.encode())?).map_err(|_| UNEXPECTED.into())
    }

    /// Writes a key and returns the new revision of the store.
    pub fn put(
        &mut self,
        key: impl Into<Vec<u8>>,
        value: impl Into<Vec<u8>>,
    ) -> Result<i64, ClientError> {
        match self.kv_command(&kv::Command::Put(Put::new(key, value)))? {
            kv::Reply::Put { revision, .. } => Ok(revision),
            _ => Err(UNEXPECTED.into()),
        }
    }

    /// Reads a key.
    pub fn get(&mut self, key: impl Into<Vec<u8>>) -> Result<Option<KeyValue>, ClientError> {
        match self.kv_query(&kv::Query::Range(RangeRequest::key(key)))? {
            kv::Reply::Range(mut range) => Ok(range.kvs.pop()),
            _ => Err(UNEXPECTED.into()),
        }
    }

    /// Deletes a key and returns whether it existed.
    pub fn delete(&mut self, key: impl Into<Vec<u8>>) -> Result<bool, ClientError> {
        match self.kv_command(&kv::Command::DeleteRange(DeleteRange::key(key)))? {
            kv::Reply::DeleteRange { deleted, .. } => Ok(deleted > 0),
            _ => Err(UNEXPECTED.into()),
        }
    }

    /// All members, also removed ones.
    pub fn members(&mut self) -> Result<Vec<membership::Member>, ClientError> {
        let reply = self.query(MEMBERSHIP, membership::Query::Members.encode())?;
        match membership::Reply::decode(&reply) {
            Ok(membership::Reply::Members(members)) => Ok(members),
            _ => Err(UNEXPECTED.into()),
        }
    }

    /// Like [`Client::ask`], but [`Answer::Failed`] becomes an error.
    pub fn call(&mut self, op: Op) -> Result<Answer, ClientError> {
        match self.ask(op)? {
            Answer::Failed(failure) => Err(failure.into()),
            answer => Ok(answer),
        }
    }

    pub(crate) fn reply(&mut self, op: Op) -> Result<Vec<u8>, ClientError> {
        match self.call(op)? {
            Answer::Outcome { outcome, .. } => Ok(outcome?),
            _ => Err(UNEXPECTED.into()),
        }
    }
}
