//! Privileges of roles to read and write keys.
//!
//! Members of `pgraft_reader` read all keys, members of `pgraft_writer` and `pgraft_admin` also
//! write them. Other roles need a grant for a prefix. Grants apply on all servers, so they are
//! stored in the key-value store itself, under keys that begin with a zero byte. SQL text cannot
//! contain this byte, so no other function can reach them.

pub(crate) mod commands;
mod grants;
pub(crate) mod reads;
mod version_1_0;

use std::cell::{Cell, OnceCell, RefCell};
use std::ffi::CStr;
use std::rc::Rc;

use pgrx::prelude::*;

use pgraft_client::pages::Span;
use pgraft_kv::{Command, DeleteRange, Put};

use crate::kv_client;
use crate::pages::{Shows, View, with_prefix};
use crate::role::User;
use crate::settings::{self, ReadConsistency};
use crate::sql::types::Text;
use crate::sql_error::SqlError;
use crate::{monitoring, role};

pub(crate) use grants::Privilege;
use grants::{covers, key_of};

const READER: &CStr = c"pgraft_reader";
const WRITER: &CStr = c"pgraft_writer";
/// A statement that needs more grants reads all of them at once.
const SINGLE_GRANTS_MAX: usize = 4;

/// The keys that the current role may read, or those that it may write. The grants are read at most
/// once, so a statement with many keys keeps one of these.
pub(crate) struct Access {
    privilege: Privilege,
    /// For reading the grants.
    consistency: ReadConsistency,
    /// The grants are those of the role at the first check.
    user: OnceCell<User>,
    /// The role is no member of a role that may use all keys.
    needs_grant: bool,
    /// Set from the beginning if the role needs no grant.
    allowed: OnceCell<Vec<Span>>,
    /// Whether the grants were read, and the role has one with any privilege.
    has_grant: Cell<bool>,
    /// The keys of the grants that were read one by one.
    confirmed: RefCell<Vec<Span>>,
    /// The SQL function, if version 1.0 had it.
    function: Option<&'static str>,
}

impl Access {
    /// For writes, and for reads with the consistency that the session has set.
    pub(crate) fn new(privilege: Privilege) -> Access {
        let access = Access::current(privilege);
        match privilege {
            Privilege::Read => Access { consistency: settings::read_consistency(), ..access },
            Privilege::Write => access,
        }
    }

    /// For requests that see current data, even if `pgraft.read_consistency` is `stale`.
    pub(crate) fn current(privilege: Privilege) -> Access {
        Access { user: OnceCell::new(), ..Access::of(User::current(), privilege) }
    }

    fn of(user: User, privilege: Privilege) -> Access {
        let all = user.is_member(role::ADMIN)
            || user.is_member(WRITER)
            || (privilege == Privilege::Read && user.is_member(READER));
        let allowed = if all { OnceCell::from(vec![Span::prefix(b"")]) } else { OnceCell::new() };
        let consistency = ReadConsistency::Linearizable;
        let (has_grant, confirmed, function) = Default::default();
        Access {
            privilege,
            consistency,
            user: user.into(),
            needs_grant: !all,
            allowed,
            has_grant,
            confirmed,
            function,
        }
    }

    /// Also accepts the privileges of version 1.0 for this function. A role with a grant for a
    /// prefix is always limited to its prefixes.
    pub(crate) fn in_function(self, function: Option<&'static str>) -> Access {
        Access { function, ..self }
    }

    fn user(&self) -> User {
        *self.user.get_or_init(User::current)
    }

    /// Whether [`Access::check`] needs no request.
    fn is_decided(&self) -> bool {
        self.allowed.get().is_some()
    }

    /// Whether the role may use all keys without a grant.
    pub(crate) fn is_unlimited(&self) -> bool {
        self.allowed.get().is_some_and(|allowed| allowed.contains(&Span::prefix(b"")))
    }

    fn allowed(&self) -> Result<&[Span], SqlError> {
        if let Some(allowed) = self.allowed.get() {
            return Ok(allowed);
        }
        let view = View::at(Rc::default(), Shows::FirstOrNewer, self.consistency);
        let own = grants::read_own(self.user(), view)?;
        self.has_grant.set(!own.is_empty());
        let own = own.iter().filter(|grant| grant.privilege >= self.privilege);
        let allowed = own.map(|grant| grant.keys.clone()).collect();
        Ok(self.allowed.get_or_init(|| allowed))
    }

    /// Whether a remembered grant permits it, and still exists.
    fn has_same_grant(&self, span: &Span) -> Result<bool, SqlError> {
        if self.confirmed.borrow().iter().any(|allowed| covers(allowed, span)) {
            return Ok(true);
        }
        if !self.is_decided()
            && self.confirmed.borrow().len() < SINGLE_GRANTS_MAX
            && let Some(grant) = grants::remembered(self.user(), self.privilege, span)
            && grant.confirm(self.consistency)?.is_some()
        {
            self.confirmed.borrow_mut().push(grant.keys.clone());
            return Ok(true);
        }
        Ok(false)
    }

    /// Like [`Access::check`], but trusts a remembered grant. `commands.rs` or `reads.rs` must
    /// check it again.
    ///
    /// # Errors
    /// As for [`Access::check`].
    pub(crate) fn check_early(&self, span: &Span) -> Result<(), SqlError> {
        let is_likely =
            !self.is_decided() && grants::remembered(self.user(), self.privilege, span).is_some();
        if is_likely { Ok(()) } else { self.check(span) }
    }

    /// Checks whether the role may use all keys of a span.
    ///
    /// # Errors
    /// If it may not, or if the grants cannot be read.
    pub(crate) fn check(&self, span: &Span) -> Result<(), SqlError> {
        if self.has_same_grant(span)?
            || self.allowed()?.iter().any(|allowed| covers(allowed, span))
            || (!self.has_grant.get() && self.function.is_some_and(version_1_0::allows))
        {
            return Ok(());
        }
        let start = String::from_utf8_lossy(&span.start);
        let keys = match &span.end {
            _ if *span == with_prefix("") => "all keys".to_owned(),
            _ if span.is_key() => format!("key \"{start}\""),
            _ if *span == Span::prefix(&span.start) => format!("keys that begin with \"{start}\""),
            Some(end) => format!("keys from \"{start}\" to \"{}\"", String::from_utf8_lossy(end)),
            None => format!("keys from \"{start}\" on"),
        };
        Err(denied(self.privilege, &keys))
    }
}

/// Checks whether the current role may write any key.
///
/// # Errors
/// As for [`Access::check`].
pub(crate) fn check_writer() -> Result<(), SqlError> {
    match Access::new(Privilege::Write).allowed()? {
        [] => Err(denied(Privilege::Write, "any key")),
        _ => Ok(()),
    }
}

/// Checks whether the current role may use all keys that begin with `prefix`.
///
/// # Errors
/// As for [`Access::check`].
pub(crate) fn check_prefix(privilege: Privilege, prefix: &str) -> Result<(), SqlError> {
    Access::new(privilege).check(&with_prefix(prefix))
}

fn denied(privilege: Privilege, what: &str) -> SqlError {
    let (verb, group) = match privilege {
        Privilege::Read => ("read", "pgraft_reader"),
        Privilege::Write => ("write", "pgraft_writer"),
    };
    let error = SqlError::new(
        PgSqlErrorCode::ERRCODE_INSUFFICIENT_PRIVILEGE,
        format!("permission denied to {verb} {what}"),
    );
    error.hint(format!(
        "An administrator can allow it with GRANT {group} TO ..., or with pgraft_grant() for the \
         keys that begin with a prefix."
    ))
}

/// Allows a role to read or write all keys that begin with a prefix, on all servers.
#[pg_extern(volatile, parallel_unsafe)]
fn pgraft_grant(
    role: Option<Text>,
    prefix: Option<Text>,
    privilege: default!(Option<Text>, "'read'"),
) -> bool {
    let granted = arguments(role, prefix).and_then(|(role, prefix)| {
        let Text(privilege) = privilege.ok_or_else(|| SqlError::null_argument("privilege"))?;
        let Some(known) = Privilege::parse(&privilege) else {
            return Err(SqlError::invalid(format!(
                "privilege \"{privilege}\" is unknown: it must be read or write"
            )));
        };
        if role::named(&role).next().is_none() {
            return Err(SqlError::new(
                PgSqlErrorCode::ERRCODE_UNDEFINED_OBJECT,
                format!("role \"{role}\" does not exist"),
            ));
        }
        let key = key_of(&role, &prefix)?;
        kv_client::command(&Command::Put(Put::new(key, known.name())))?;
        Ok(true)
    });
    granted.unwrap_or_else(|error| error.raise())
}

/// Takes back the grant of exactly this prefix. Returns whether there was one.
#[pg_extern(volatile, parallel_unsafe)]
fn pgraft_revoke(role: Option<Text>, prefix: Option<Text>) -> bool {
    let revoked = arguments(role, prefix).and_then(|(role, prefix)| {
        let key = key_of(&role, &prefix)?;
        kv_client::deleted(&Command::DeleteRange(DeleteRange::key(key)))
    });
    revoked.unwrap_or_else(|error| error.raise()) > 0
}

/// The grants of prefixes.
#[pg_extern(volatile, parallel_restricted)]
fn pgraft_get_grants() -> TableIterator<
    'static,
    (name!(role, Text), name!(prefix, Text), name!(privilege, &'static str), name!(revision, i64)),
> {
    let rows =
        monitoring::newest(|stale| grants::read(View::new(Shows::FirstOrNewer, stale), |_| true));
    TableIterator::new(rows.unwrap_or_else(|error| error.raise()).into_iter().map(|grant| {
        let prefix = String::from_utf8_lossy(&grant.keys.start).into_owned();
        (Text(grant.role), Text(prefix), grant.privilege.name(), grant.revision)
    }))
}

fn arguments(role: Option<Text>, prefix: Option<Text>) -> Result<(String, String), SqlError> {
    let Text(role) = role.ok_or_else(|| SqlError::null_argument("role"))?;
    let Text(prefix) = prefix.ok_or_else(|| SqlError::null_argument("prefix"))?;
    Ok((role, prefix))
}
