//! The grants of prefixes, as the store has them and as this backend has last read them.
//!
//! A remembered grant permits nothing. It only tells which key of the store must be checked.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::rc::Rc;

use pgraft_client::pages::Span;
use pgraft_kv::{Compare, CompareTarget, KEY_BYTES_MAX, KeyValue, RangeRequest};

use crate::pages::{Pages, View};
use crate::role::User;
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
    fn of(pair: KeyValue) -> Option<Grant> {
        let privilege = Privilege::parse(std::str::from_utf8(&pair.value).ok()?)?;
        let text = String::from_utf8_lossy(&pair.key[GRANTS.len()..]);
        let (role, prefix) = text.split_once('\0')?;
        let (role, keys) = (role.to_owned(), Span::prefix(prefix.as_bytes()));
        Some(Grant { key: pair.key, role, keys, privilege, revision: pair.mod_revision })
    }

    /// Whether the user has the privileges of the role of this grant.
    fn is_for(&self, user: User) -> bool {
        role::named(&self.role).any(|name| user.is_member(&name))
    }

    /// The condition that the store still has this grant. It does not compare the revision, which
    /// can mean another grant after the cluster was replaced.
    pub(super) fn condition(&self) -> Compare {
        kv_client::equal(&self.key, CompareTarget::Value(self.privilege.name().into()))
    }

    /// Reads the grant. If the store still has it, returns the revisions of its last change and of
    /// this read.
    ///
    /// # Errors
    /// If there is no reply.
    pub(super) fn confirm(
        &self,
        consistency: ReadConsistency,
    ) -> Result<Option<RangeInclusive<i64>>, SqlError> {
        let reply = kv_client::range_with(RangeRequest::key(&*self.key), consistency)?;
        let found = reply.kvs.iter().find(|it| it.value == self.privilege.name().as_bytes());
        if found.is_none() {
            forget();
        }
        Ok(found.map(|it| it.mod_revision..=reply.revision))
    }
}

/// Whether all keys of `span` are in `allowed`.
pub(super) fn covers(allowed: &Span, span: &Span) -> bool {
    allowed.start <= span.start && allowed.end.as_ref().is_none_or(|end| span.ends_before(end))
}

/// The grants of each prefix. The one that was used last comes first.
type ByPrefix = BTreeMap<Vec<u8>, Vec<Rc<Grant>>>;

thread_local! {
    /// The grants of the roles that this session has had, by the length of their prefix.
    static REMEMBERED: RefCell<BTreeMap<usize, ByPrefix>> = const { RefCell::new(BTreeMap::new()) };
}

/// A grant that would let the user use these keys. It may have been revoked.
pub(super) fn remembered(user: User, privilege: Privilege, span: &Span) -> Option<Rc<Grant>> {
    let permits =
        |it: &Grant| it.privilege >= privilege && covers(&it.keys, span) && it.is_for(user);
    REMEMBERED.with_borrow_mut(|all| {
        all.range_mut(..=span.start.len()).rev().find_map(|(length, by_prefix)| {
            let grants = by_prefix.get_mut(&span.start[..*length])?;
            let found = grants.iter().position(|grant| permits(grant))?;
            grants[..=found].rotate_right(1);
            Some(Rc::clone(&grants[0]))
        })
    })
}

/// Call this when a remembered grant has ended.
pub(super) fn forget() {
    REMEMBERED.take();
}

/// Reads the grants that are `wanted`.
///
/// # Errors
/// If there is no reply.
pub(super) fn read(
    view: Rc<View>,
    wanted: impl Fn(&Grant) -> bool,
) -> Result<Vec<Grant>, SqlError> {
    let (mut pages, mut grants) = (Pages::new(view, vec![Span::prefix(GRANTS)], false), Vec::new());
    while let Some(page) = pages.next()? {
        grants.extend(page.into_iter().filter_map(Grant::of).filter(&wanted));
    }
    Ok(grants)
}

/// Reads the grants of the user, and remembers them.
///
/// # Errors
/// If there is no reply.
pub(super) fn read_own(user: User, view: Rc<View>) -> Result<Vec<Rc<Grant>>, SqlError> {
    let earlier_roles: BTreeSet<String> = REMEMBERED.with_borrow(|all| {
        all.values().flat_map(ByPrefix::values).flatten().map(|it| it.role.clone()).collect()
    });
    let grants = read(view, |grant| earlier_roles.contains(&grant.role) || grant.is_for(user))?;
    let (mut own, mut all) = (Vec::new(), BTreeMap::<usize, ByPrefix>::new());
    for grant in grants.into_iter().map(Rc::new) {
        own.extend(grant.is_for(user).then(|| Rc::clone(&grant)));
        let prefix = grant.keys.start.clone();
        all.entry(prefix.len()).or_default().entry(prefix).or_default().push(grant);
    }
    REMEMBERED.set(all);
    Ok(own)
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
