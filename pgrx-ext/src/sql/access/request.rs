//! Checks a remembered grant together with the request that needs it, so that a role with a grant
//! waits for the cluster only once. Whenever this does not succeed, [`Access`] decides.

use std::rc::Rc;

use pgraft_client::pages::Span;
use pgraft_kv::{Command, Op, RangeReply, RangeRequest, Reply, Txn, TxnReply};

use super::Access;
use super::grants::{self, Grant, Privilege};
use crate::kv_client::{self, Outcome};
use crate::role;
use crate::settings::{self, ReadConsistency};
use crate::sql_error::SqlError;

/// Reads one key for a function that version 1.0 had.
///
/// # Errors
/// If the role may not read the key, or if there is no reply.
pub(crate) fn read_key(
    function: &'static str,
    request: RangeRequest,
) -> Result<RangeReply, SqlError> {
    let key = Span::key(&request.key);
    if !role::is_superuser()
        && let Some(grant) = grants::remembered(Privilege::Read, &key)
    {
        let (index, reply) = kv_client::range_with(request.clone(), settings::read_consistency())?;
        // The node has applied the entry `index`, unless it has started again since.
        if grant.confirm(ReadConsistency::Stale)?.is_some_and(|at| at >= index) {
            return Ok(reply);
        }
    }
    Access::new(Privilege::Read).in_function(Some(function)).check(&key)?;
    kv_client::range(request)
}

/// The privileges that one command needs.
pub(crate) struct Privileges {
    read: Option<Access>,
    write: Access,
    /// The keys that only a remembered grant has permitted so far.
    unconfirmed: Vec<(Privilege, Span, Rc<Grant>)>,
}

impl Privileges {
    /// `function` is the SQL function, if version 1.0 had it.
    pub(crate) fn new(function: Option<&'static str>) -> Privileges {
        let write = Access::current(Privilege::Write).in_function(function);
        Privileges { read: None, write, unconfirmed: Vec::new() }
    }

    /// For a command that writes one key.
    ///
    /// # Errors
    /// As for [`Privileges::require`].
    pub(crate) fn to_write(
        function: Option<&'static str>,
        key: &str,
    ) -> Result<Privileges, SqlError> {
        let mut privileges = Privileges::new(function);
        privileges.require(Privilege::Write, Span::key(key.as_bytes()))?;
        Ok(privileges)
    }

    fn access(&mut self, privilege: Privilege) -> &Access {
        match privilege {
            Privilege::Read => self.read.get_or_insert_with(|| Access::current(privilege)),
            Privilege::Write => &self.write,
        }
    }

    /// Adds keys that the command uses. The role may learn nothing about them before
    /// [`Privileges::send`] or [`Privileges::confirm`] has succeeded.
    ///
    /// # Errors
    /// As for [`Access::check`], if no remembered grant permits it.
    pub(crate) fn require(&mut self, privilege: Privilege, keys: Span) -> Result<(), SqlError> {
        let access = self.access(privilege);
        match (!access.is_decided()).then(|| grants::remembered(privilege, &keys)).flatten() {
            Some(grant) => self.unconfirmed.push((privilege, keys, grant)),
            None => access.check(&keys)?,
        }
        Ok(())
    }

    /// Checks the privileges without a command.
    ///
    /// # Errors
    /// As for [`Access::check`].
    pub(crate) fn confirm(&mut self) -> Result<(), SqlError> {
        for (privilege, keys, _) in self.unconfirmed.clone() {
            self.access(privilege).check(&keys)?;
        }
        self.unconfirmed.clear();
        Ok(())
    }

    /// Like [`kv_client::send`], if the role has the privileges.
    ///
    /// # Errors
    /// If it does not have them, or if there is no reply.
    pub(crate) fn send(&mut self, command: &Command) -> Result<Outcome, SqlError> {
        // A rejected transaction has changed nothing. It may exceed a limit that `command` keeps.
        if let Some(conditional) = self.conditional(command)
            && let (index, Ok(reply)) = kv_client::send_encoded(conditional)?
            && let Reply::Txn(TxnReply { succeeded: true, mut responses, .. }) = reply
        {
            let reply = responses.pop().ok_or_else(|| SqlError::protocol("no result"))?;
            return Ok((index, Ok(reply)));
        }
        self.confirm()?;
        kv_client::send(command)
    }

    /// Like [`Privileges::send`], but a rejection is an error.
    ///
    /// # Errors
    /// As for [`Privileges::send`], and if the store refuses the command.
    pub(crate) fn command(mut self, command: &Command) -> Result<Reply, SqlError> {
        self.send(command)?.1.map_err(|rejection| kv_client::refused(&rejection))
    }

    /// An encoded transaction that runs the command only if the remembered grants still exist.
    fn conditional(&self, command: &Command) -> Option<Vec<u8>> {
        let operation = match command {
            _ if self.unconfirmed.is_empty() => return None,
            Command::Put(put) => Op::Put(put.clone()),
            Command::DeleteRange(delete) => Op::DeleteRange(delete.clone()),
            Command::Txn(txn) => Op::Txn(txn.clone()),
            _ => return None,
        };
        let mut compare: Vec<_> = self.unconfirmed.iter().map(|it| it.2.condition()).collect();
        compare.sort_by(|one, other| one.key.cmp(&other.key));
        compare.dedup();
        let txn = Command::Txn(Txn { compare, success: vec![operation], failure: Vec::new() });
        Some(txn.encode()).filter(|bytes| bytes.len() <= kv_client::command_bytes_max())
    }
}
