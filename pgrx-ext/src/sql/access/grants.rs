//! The grants of prefixes, as the store has them and as this backend has last read them.
//!
//! A remembered grant permits nothing. It only tells which key of the store must be checked.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

use pgraft_client::pages::Span;
use pgraft_kv::{Compare, CompareTarget, KEY_BYTES_MAX, RangeRequest};

use crate::pages::{Pages, View};
use crate::settings::ReadConsistency;
use crate::sql_error::SqlError;
use crate::{kv_client, role};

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
    pub(super) fn name(self) -> &'static str {
        match self {
            Privilege::Read => "read",
            Privilege::Write => "write",
        }
    }

    pub(super) fn parse(text: &str) -> Option<Privilege> {
        [Privilege::Read, Privilege::Write].into_iter().find(|one| one.name() == text)
    }
}

pub(super) struct Grant {
    key: Vec<u8>,
    pub(super) role: String,
    /// The keys with the granted prefix.
    pub(super) keys: Span,
    pub(super) privilege: Privilege,
    /// The revision in which it was granted.
    pub(super) revision: i64,
}

impl Grant {
    /// Whether the current role has the privileges of the role of this grant.
    pub(super) fn is_own(&self) -> bool {
        role::named(&self.role).any(|name| role::is_member(&name))
    }

    /// The condition that the store still has this grant. It does not compare the revision, which
    /// can mean another grant after the cluster was replaced.
    pub(super) fn condition(&self) -> Compare {
        kv_client::equal(&self.key, CompareTarget::Value(self.privilege.name().into()))
    }

    /// Reads the grant. Returns the log index of this read, if the store still has the grant.
    ///
    /// # Errors
    /// If there is no reply.
    pub(super) fn confirm(&self, consistency: ReadConsistency) -> Result<Option<u64>, SqlError> {
        let (index, found) = kv_client::range_with(RangeRequest::key(&*self.key), consistency)?;
        let is_there = found.kvs.iter().any(|it| it.value == self.privilege.name().as_bytes());
        Ok(is_there.then_some(index))
    }
}

/// Whether all keys of `span` are in `allowed`.
pub(super) fn covers(allowed: &Span, span: &Span) -> bool {
    allowed.start <= span.start && allowed.end.as_ref().is_none_or(|end| span.ends_before(end))
}

/// The grants of each prefix. The one that was used last comes first.
type ByPrefix = BTreeMap<Vec<u8>, Vec<Rc<Grant>>>;

thread_local! {
    /// The grants of all roles, by the length of their prefix. A session can change its role.
    static REMEMBERED: RefCell<BTreeMap<usize, ByPrefix>> = const { RefCell::new(BTreeMap::new()) };
}

/// A grant that would let the current role use these keys. It may have been revoked.
pub(super) fn remembered(privilege: Privilege, span: &Span) -> Option<Rc<Grant>> {
    let permits = |it: &Grant| it.privilege >= privilege && covers(&it.keys, span) && it.is_own();
    REMEMBERED.with_borrow_mut(|all| {
        all.range_mut(..=span.start.len()).rev().find_map(|(length, by_prefix)| {
            let grants = by_prefix.get_mut(&span.start[..*length])?;
            let found = grants.iter().position(|grant| permits(grant))?;
            grants[..=found].rotate_right(1);
            Some(Rc::clone(&grants[0]))
        })
    })
}

/// Reads all grants, and remembers them.
///
/// # Errors
/// If there is no reply.
pub(super) fn read_all(view: Rc<View>) -> Result<Vec<Rc<Grant>>, SqlError> {
    let (mut grants, mut all) = (Vec::new(), BTreeMap::<usize, ByPrefix>::new());
    for pair in Pages::new(view, vec![Span::prefix(GRANTS)], false).all()? {
        let text = String::from_utf8_lossy(&pair.key[GRANTS.len()..]).into_owned();
        let privilege = std::str::from_utf8(&pair.value).ok().and_then(Privilege::parse);
        if let (Some((role, prefix)), Some(privilege)) = (text.split_once('\0'), privilege) {
            let (role, keys) = (role.to_owned(), Span::prefix(prefix.as_bytes()));
            let revision = pair.mod_revision;
            let grant = Rc::new(Grant { key: pair.key, role, keys, privilege, revision });
            let same_length = all.entry(prefix.len()).or_default();
            same_length.entry(prefix.into()).or_default().push(Rc::clone(&grant));
            grants.push(grant);
        }
    }
    REMEMBERED.set(all);
    Ok(grants)
}

/// The key of a grant in the store.
///
/// # Errors
/// If the prefix is too long.
pub(super) fn key_of(role: &str, prefix: &str) -> Result<Vec<u8>, SqlError> {
    let key = [GRANTS, role.as_bytes(), b"\0", prefix.as_bytes()].concat();
    if key.len() > KEY_BYTES_MAX {
        let bytes_max = KEY_BYTES_MAX - (key.len() - prefix.len());
        return Err(SqlError::too_long("prefix", prefix.len(), bytes_max));
    }
    Ok(key)
}
