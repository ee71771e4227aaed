//! Privileges of roles to read and write keys.
//!
//! Members of `pgraft_reader` read all keys, members of `pgraft_writer` and `pgraft_admin` also
//! write them. Other roles need a grant for a prefix. Grants apply on all servers, so they are
//! stored in the key-value store itself, under keys that begin with a zero byte. SQL text cannot
//! contain this byte, so no other function can reach them.

use std::ffi::{CStr, CString};

use pgrx::prelude::*;

use pgraft_kv::{Command, DeleteRange, KEY_BYTES_MAX, Put, RangeRequest, prefix_range};

use crate::role;
use crate::sql::kv;
use crate::sql::types::Text;
use crate::sql_error::SqlError;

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
        CString::new(&*self.role).is_ok_and(|name| role::is_member(&name))
    }
}

/// Checks whether the current role may write any key.
///
/// # Errors
/// As for [`check_key`].
pub(crate) fn check_writer() -> Result<(), SqlError> {
    if role::is_admin() || role::is_member(WRITER) {
        return Ok(());
    }
    let mut grants = grants(Privilege::Write)?.into_iter();
    match grants.any(|grant| grant.privilege == Privilege::Write && grant.is_own()) {
        true => Ok(()),
        false => Err(denied(Privilege::Write, "any key")),
    }
}

/// Checks whether the current role may use one key.
///
/// # Errors
/// If it may not, or if the grants cannot be read.
pub(crate) fn check_key(privilege: Privilege, key: &str) -> Result<(), SqlError> {
    check(privilege, key, &format!("key \"{key}\""))
}

/// Checks whether the current role may use all keys that begin with `prefix`.
///
/// # Errors
/// As for [`check_key`].
pub(crate) fn check_prefix(privilege: Privilege, prefix: &str) -> Result<(), SqlError> {
    let keys = match prefix {
        "" => "all keys".to_owned(),
        prefix => format!("keys that begin with \"{prefix}\""),
    };
    check(privilege, prefix, &keys)
}

fn check(privilege: Privilege, key: &str, what: &str) -> Result<(), SqlError> {
    let all = role::is_admin()
        || role::is_member(WRITER)
        || (privilege == Privilege::Read && role::is_member(READER));
    if all {
        return Ok(());
    }
    let grants = grants(privilege)?;
    let covers = |grant: &Grant| {
        grant.privilege >= privilege && key.starts_with(&grant.prefix) && grant.is_own()
    };
    if grants.iter().any(covers) { Ok(()) } else { Err(denied(privilege, what)) }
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
        if !CString::new(&*role).is_ok_and(|name| role::exists(&name)) {
            return Err(SqlError::new(
                PgSqlErrorCode::ERRCODE_UNDEFINED_OBJECT,
                format!("role \"{role}\" does not exist"),
            ));
        }
        let key = key_of(&role, &prefix)?;
        kv::command(&Command::Put(Put::new(key, known.name())))?;
        Ok(true)
    });
    granted.unwrap_or_else(|error| error.raise())
}

/// Takes back the grant of exactly this prefix. Returns whether there was one.
#[pg_extern(volatile, parallel_unsafe)]
fn pgraft_revoke(role: Option<Text>, prefix: Option<Text>) -> bool {
    let revoked = arguments(role, prefix).and_then(|(role, prefix)| {
        let key = key_of(&role, &prefix)?;
        kv::deleted(&Command::DeleteRange(DeleteRange::key(key)))
    });
    revoked.unwrap_or_else(|error| error.raise()) > 0
}

/// The grants of prefixes.
#[pg_extern(volatile, parallel_restricted)]
fn pgraft_get_grants() -> TableIterator<
    'static,
    (name!(role, Text), name!(prefix, Text), name!(privilege, &'static str), name!(revision, i64)),
> {
    let rows = grants(Privilege::Read).unwrap_or_else(|error| error.raise()).into_iter();
    TableIterator::new(rows.map(|grant| {
        (Text(grant.role), Text(grant.prefix), grant.privilege.name(), grant.revision)
    }))
}

/// Reads all grants. For [`Privilege::Write`], reads the current ones even if
/// `pgraft.read_consistency` is `stale`, so that a revoked grant does not allow writes.
fn grants(purpose: Privilege) -> Result<Vec<Grant>, SqlError> {
    let (key, range_end) = prefix_range(GRANTS);
    let request = RangeRequest { key, range_end, ..RangeRequest::default() };
    let mut grants = Vec::new();
    let pages = kv::Pages::new(request);
    let pages = if purpose == Privilege::Write { pages.current() } else { pages };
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
