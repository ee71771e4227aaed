//! Makes the grants that a command needs a condition of that command. So the role waits for the
//! cluster only once, and the command fails if a grant is revoked before it in the log.

use pgraft_client::pages::Span;
use pgraft_kv::{Command, Op, Reply, Txn, TxnReply};

use super::Access;
use super::grants::{self, Privilege};
use crate::kv_client::{self, Outcome};
use crate::sql_error::SqlError;

/// The privileges that one command needs.
pub(crate) struct Privileges {
    read: Option<Access>,
    write: Access,
    /// The keys for which the role needs a grant.
    needed: Vec<(Privilege, Span)>,
}

impl Privileges {
    /// `function` is the SQL function, if version 1.0 had it.
    pub(crate) fn new(function: Option<&'static str>) -> Privileges {
        let write = Access::current(Privilege::Write).in_function(function);
        Privileges { read: None, write, needed: Vec::new() }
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
    /// As for [`Access::check_early`].
    pub(crate) fn require(&mut self, privilege: Privilege, keys: Span) -> Result<(), SqlError> {
        let access = self.access(privilege);
        if access.needs_grant {
            access.check_early(&keys)?;
            // Otherwise the privileges of version 1.0 permit it.
            if !access.is_decided() || access.has_grant.get() {
                self.needed.push((privilege, keys));
            }
        }
        Ok(())
    }

    /// Checks the privileges without a command.
    ///
    /// # Errors
    /// As for [`Access::check`].
    pub(crate) fn confirm(&self) -> Result<(), SqlError> {
        if self.needed.is_empty() {
            return Ok(());
        }
        let mut now = Privileges::new(self.write.function);
        self.needed.iter().try_for_each(|(privilege, keys)| now.access(*privilege).check(keys))
    }

    /// Like [`kv_client::send`], if the role has the privileges.
    ///
    /// # Errors
    /// If it does not have them, or if there is no reply.
    pub(crate) fn send(&self, command: &Command) -> Result<Outcome, SqlError> {
        while let Some(conditional) = self.conditional(command) {
            match kv_client::send_encoded(conditional)? {
                (index, Ok(Reply::Txn(TxnReply { succeeded: true, mut responses, .. }))) => {
                    let reply = responses.pop().ok_or_else(|| SqlError::protocol("no result"))?;
                    return Ok((index, Ok(reply)));
                }
                // A grant has ended, but the role may have another one.
                (_, Ok(_)) => {
                    grants::forget();
                    self.confirm()?;
                }
                // Nothing has changed. The conditions may exceed a limit that `command` keeps.
                (_, Err(_)) => break,
            }
        }
        self.confirm()?;
        kv_client::send(command)
    }

    /// Like [`Privileges::send`], but a rejection is an error.
    ///
    /// # Errors
    /// As for [`Privileges::send`], and if the store refuses the command.
    pub(crate) fn command(&self, command: &Command) -> Result<Reply, SqlError> {
        self.send(command)?.1.map_err(|rejection| kv_client::refused(&rejection))
    }

    /// Runs a transaction.
    ///
    /// # Errors
    /// As for [`Privileges::command`].
    pub(crate) fn run(&self, txn: Txn) -> Result<TxnReply, SqlError> {
        match self.command(&Command::Txn(txn))? {
            Reply::Txn(reply) => Ok(reply),
            other => Err(kv_client::unexpected(&other)),
        }
    }

    /// An encoded transaction that runs the command only if the remembered grants still exist.
    fn conditional(&self, command: &Command) -> Option<Vec<u8>> {
        let operation = match command {
            _ if self.needed.is_empty() => return None,
            Command::Put(put) => Op::Put(put.clone()),
            Command::DeleteRange(delete) => Op::DeleteRange(delete.clone()),
            Command::Txn(txn) => Op::Txn(txn.clone()),
            _ => return None,
        };
        let grants = self
            .needed
            .iter()
            .map(|(privilege, keys)| grants::remembered(self.write.user(), *privilege, keys));
        let mut compare = grants.map(|it| Some(it?.condition())).collect::<Option<Vec<_>>>()?;
        compare.sort_by(|one, other| one.key.cmp(&other.key));
        compare.dedup();
        let txn = Command::Txn(Txn { compare, success: vec![operation], failure: Vec::new() });
        Some(txn.encode()).filter(|bytes| bytes.len() <= kv_client::command_bytes_max())
    }
}
