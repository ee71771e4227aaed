//! Checks the grants for a read after that read, because a grant can end between two requests. The
//! node already has the state that was read, so this check needs no other node.

use std::rc::Rc;

use pgraft_client::pages::Span;
use pgraft_kv::{RangeReply, RangeRequest};

use super::Access;
use super::grants::{self, Grant, Privilege, covers};
use crate::kv_client;
use crate::pages::{Pages, View};
use crate::role::User;
use crate::settings::{self, ReadConsistency};
use crate::sql_error::SqlError;

/// Reads one key for a function that version 1.0 had.
///
/// # Errors
/// If the role may not read the key, or if there is no reply.
pub(crate) fn read_key(
    function: &'static str,
    request: &RangeRequest,
) -> Result<RangeReply, SqlError> {
    loop {
        let reply = kv_client::range(request.clone())?;
        let key = [Span::key(&request.key)];
        if check_read(User::current(), Some(function), &key, reply.revision)? <= reply.revision {
            return Ok(reply);
        }
    }
}

/// Checks that the role may see these keys, which were read when the store had this revision.
/// Returns a revision from which on it has the grants.
///
/// # Errors
/// As for [`Access::check`].
pub(crate) fn check_read(
    user: User,
    function: Option<&'static str>,
    spans: &[Span],
    revision: i64,
) -> Result<i64, SqlError> {
    if user.is_superuser() {
        return Ok(0);
    }
    let (mut since, mut access, mut last) = (0, None, None::<Rc<Grant>>);
    for span in spans {
        if last.as_ref().is_some_and(|grant| covers(&grant.keys, span)) {
            continue;
        }
        if let Some(grant) = grants::remembered(user, Privilege::Read, span)
            && let Some(revisions) = grant.confirm(ReadConsistency::Stale)?
            // A node that has started again can have an older state.
            && *revisions.end() >= revision
        {
            (since, last) = (since.max(*revisions.start()), Some(grant));
        } else {
            let consistency = settings::read_consistency();
            let new = || Access { consistency, function, ..Access::of(user, Privilege::Read) };
            access.get_or_insert_with(new).check(span)?;
            since = since
                .max(grants::remembered(user, Privilege::Read, span).map_or(0, |it| it.revision));
        }
    }
    Ok(since)
}

impl Access {
    /// Like [`Pages::new`], for keys that the role will see.
    ///
    /// # Errors
    /// As for [`Access::check_early`].
    pub(crate) fn pages(
        &self,
        view: Rc<View>,
        spans: Vec<Span>,
        keys_only: bool,
    ) -> Result<Pages, SqlError> {
        if !self.needs_grant {
            return Ok(Pages::new(view, spans, keys_only));
        }
        spans.iter().try_for_each(|span| self.check_early(span))?;
        let user = self.user();
        let (pages, function) = (Pages::new(view, spans.clone(), keys_only), self.function);
        // A grant that is newer than the read also permits it, as it permits the history.
        Ok(pages.checked_by(Box::new(move |at| check_read(user, function, &spans, at).map(drop))))
    }
}
