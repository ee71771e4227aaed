//! Privileges of roles to read and write keys.
//!
//! Members of `pgraft_reader` read all keys, members of `pgraft_writer` and `pgraft_admin` also
//! write them. Other roles need a grant for a prefix. Grants apply on all servers, so they are
//! stored in the key-value store itself, under keys that begin with a zero byte. SQL text cannot
//! contain this byte, so no other function can reach them.

mod version_1_0;

use std::cell::{Cell, OnceCell};
use std::ffi::CStr;
use std::rc::Rc;

use pgrx::prelude::*;

use pgraft_client::pages::Span;
use pgraft_kv::{Command, DeleteRange, KEY_BYTES_MAX, Put};

use crate::kv_client;
use crate::pages::{Pages, Shows, View, with_prefix};
use crate::settings::{self, ReadConsistency};
use crate::sql::types::Text;
use crate::sql_error::SqlError;
use crate::{monitoring, role};

const READER: &CStr = c"pgraft_reader";
const WRITER: &CStr = c"pgraft_writer";
/// Prefix of the keys that contain grants. The role and the granted prefix follow, separated by a
/// zero byte. The value is the name of the privilege.
const GRANTS: &[u8] = b"\0grant/";

/// The kind of access that a role has to keys. Writing includes reading.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Privilege {
    Read,
    Write,
}

impl Privilege {
    fn name(self) -> &'static str {
        match self {
            Privilege::Read => "read",
            Privilege::Write => "write",
        }
    }

    fn parse(text: &str) -> Option<Privilege> {
        [Privilege::Read, Privilege::Write].into_iter().find(|one| one.name() == text)
    }
}

struct Grant {
    role: String,
    prefix: String,
    privilege: Privilege,
    /// The revision in which it was granted.
    revision: i64,
}

impl Grant {
    /// Whether the current role has the privileges of the role of this grant.
    fn is_own(&self) -> bool {
        role::named(&self.role).any(|name| role::is_member(&name))
    }
}

/// The keys that the current role may read, or those that it may write. The grants are read at most
/// once, so a statement with many keys keeps one of these.
pub(crate) struct Access {
    privilege: Privilege,
    /// For reading the grants.
    consistency: ReadConsistency,
    /// Set from the beginning if the role needs no grant.
    allowed: OnceCell<Vec<Span>>,
    /// Whether the grants were read, and the role has one with any privilege.
    has_grant: Cell<bool>,
}

impl Access {
    pub(crate) fn new(privilege: Privilege) -> Access {
        let all = role::is_admin()
            || role::is_member(WRITER)
            || (privilege == Privilege::Read && role::is_member(READER));
        let allowed = if all { OnceCell::from(vec![Span::prefix(b"")]) } else { OnceCell::new() };
        // A revoked grant must not allow writes, even if `pgraft.read_consistency` is `stale`.
        let consistency = match privilege {
            Privilege::Read => settings::read_consistency(),
            Privilege::Write => ReadConsistency::Linearizable,
        };
        Access { privilege, consistency, allowed, has_grant: Cell::new(false) }
    }

    /// Whether the role may use all keys without a grant.
    pub(crate) fn is_unlimited(&self) -> bool {
        self.allowed.get().is_some_and(|allowed| allowed.contains(&Span::prefix(b"")))
    }

    fn allowed(&self) -> Result<&[Span], SqlError> {
        if let Some(allowed) = self.allowed.get() {
            return Ok(allowed);
        }
        let grants = grants_in(View::at(Rc::default(), Shows::FirstOrNewer, self.consistency))?;
        let own =
            grants.iter().filter(|grant| grant.is_own()).inspect(|_| self.has_grant.set(true));
        let own = own.filter(|grant| grant.privilege >= self.privilege);
        let allowed = own.map(|grant| Span::prefix(grant.prefix.as_bytes())).collect();
        Ok(self.allowed.get_or_init(|| allowed))
    }

    /// Checks whether the role may use all keys of a span.
    ///
    /// # Errors
    /// If it may not, or if the grants cannot be read.
    pub(crate) fn check(&self, span: &Span) -> Result<(), SqlError> {
        let covers = |allowed: &Span| {
            allowed.start <= span.start
                && allowed.end.as_ref().is_none_or(|end| span.ends_before(end))
        };
        if self.allowed()?.iter().any(covers) {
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

/// Checks whether the current role may use one key.
///
/// # Errors
/// As for [`Access::check`].
pub(crate) fn check_key(privilege: Privilege, key: &str) -> Result<(), SqlError> {
    Access::new(privilege).check(&Span::key(key.as_bytes()))
}

/// Checks whether the current role may use all keys that begin with `prefix`.
///
/// # Errors
/// As for [`Access::check`].
pub(crate) fn check_prefix(privilege: Privilege, prefix: &str) -> Result<(), SqlError> {
    Access::new(privilege).check(&with_prefix(prefix))
}

/// Like [`Access::check`], for a function that version 1.0 had. A role with a grant for a prefix is
/// always limited to its prefixes.
///
/// # Errors
/// As for [`Access::check`].
pub(crate) fn check_call(
    function: &str,
    privilege: Privilege,
    keys: &Span,
) -> Result<(), SqlError> {
    let access = Access::new(privilege);
    access.check(keys).or_else(|error| {
        let has_no_grant = access.allowed.get().is_some() && !access.has_grant.get();
        if has_no_grant && version_1_0::allows(function) { Ok(()) } else { Err(error) }
    })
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
    let rows = monitoring::newest(grants).unwrap_or_else(|error| error.raise()).into_iter();
    TableIterator::new(rows.map(|grant| {
        (Text(grant.role), Text(grant.prefix), grant.privilege.name(), grant.revision)
    }))
}

/// Reads all grants.
fn grants(stale: bool) -> Result<Vec<Grant>, SqlError> {
    grants_in(View::new(Shows::FirstOrNewer, stale))
}

fn grants_in(view: Rc<View>) -> Result<Vec<Grant>, SqlError> {
    let pages = Pages::new(view, vec![Span::prefix(GRANTS)], false);
    let mut grants = Vec::new();
    for pair in pages.all()? {
        let text = String::from_utf8_lossy(&pair.key[GRANTS.len()..]).into_owned();
        let privilege = std::str::from_utf8(&pair.value).ok().and_then(Privilege::parse);
        if let (Some((role, prefix)), Some(privilege)) = (text.split_once('\0'), privilege) {
            let (role, prefix) = (role.to_owned(), prefix.to_owned());
            grants.push(Grant { role, prefix, privilege, revision: pair.mod_revision });
        }
    }
    Ok(grants)
}

fn arguments(role: Option<Text>, prefix: Option<Text>) -> Result<(String, String), SqlError> {
    let Text(role) = role.ok_or_else(|| SqlError::null_argument("role"))?;
    let Text(prefix) = prefix.ok_or_else(|| SqlError::null_argument("prefix"))?;
    Ok((role, prefix))
}

fn key_of(role: &str, prefix: &str) -> Result<Vec<u8>, SqlError> {
    let key = [GRANTS, role.as_bytes(), b"\0", prefix.as_bytes()].concat();
    if key.len() > KEY_BYTES_MAX {
        let bytes_max = KEY_BYTES_MAX - (key.len() - prefix.len());
        return Err(SqlError::too_long("prefix", prefix.len(), bytes_max));
    }
    Ok(key)
}
