//! Reads any number of keys in pages. All reads of one [`View`] see the same revision.

use std::cell::Cell;
use std::rc::Rc;

use pgrx::prelude::*;

use pgraft_client::pages::{Pager, Span};
use pgraft_client::report::UPGRADE_KV;
use pgraft_kv::{KeyValue, PageReply, Rejection as Refused};

use crate::kv_client;
use crate::sql_error::SqlError;

/// From this number of keys on, the old module is so slow that the user gets a warning.
const MANY_KEYS: i64 = 50_000;

/// The revision that a view shows.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Shows {
    /// The current one, for each page.
    Current,
    /// That of its first read. If a compaction deletes it, a newer one.
    FirstOrNewer,
    /// That of its first read. If a compaction deletes it, the read fails.
    First,
    /// This one.
    Revision(i64),
}

/// The state of the store at one revision.
pub(crate) struct View {
    pub(crate) shows: Cell<Shows>,
    stale: bool,
    /// Whether the session's setting may choose the leader's lease.
    may_use_lease: Cell<bool>,
    /// 0 before the first read.
    revision: Cell<i64>,
    /// This node has the revision, so a read need not ask the cluster.
    is_here: Cell<bool>,
}

impl View {
    /// With `stale`, the first read does not ask the cluster.
    pub(crate) fn new(shows: Shows, stale: bool) -> Rc<View> {
        let revision = Cell::new(if let Shows::Revision(it) = shows { it } else { 0 });
        Rc::new(View {
            shows: Cell::new(shows),
            stale,
            revision,
            is_here: Cell::new(false),
            may_use_lease: Cell::new(false),
        })
    }

    /// A view with the consistency that the session has set.
    pub(crate) fn of_session(shows: Shows) -> Rc<View> {
        let view = View::new(shows, crate::settings::reads_stale());
        view.may_use_lease.set(true);
        view
    }

    /// Chooses the revision, unless a read has done that.
    pub(crate) fn begin_at(&self, revision: i64) {
        if self.revision.get() == 0 && self.shows.get() != Shows::Current {
            self.revision.set(revision);
        }
    }

    /// Reads the next page; `None` after the last one.
    fn read(&self, pager: &mut Pager) -> Result<Option<PageReply>, SqlError> {
        let mut stale = self.stale || self.is_here.get();
        while let Some(query) = pager.query(self.revision.get()) {
            let hint = |error: SqlError| match pager.is_old_module() {
                true => error.hint(UPGRADE_KV),
                false => error,
            };
            let answer = match self.may_use_lease.get() {
                true => kv_client::ask_for_session(&query, stale),
                false => kv_client::ask(&query, stale),
            };
            let rejection = match answer.map_err(|e| if e.is_timeout() { hint(e) } else { e })? {
                (_, Err(rejection)) => rejection,
                (_, Ok(reply)) => {
                    let page = pager.accept(reply).ok_or_else(|| SqlError::protocol("no keys"))?;
                    self.begin_at(page.revision);
                    self.is_here.set(self.revision.get() != 0);
                    return Ok(Some(page));
                }
            };
            let is = |refused: Refused| refused.code() == rejection.code;
            match self.shows.get() {
                Shows::Revision(_) if self.stale && is(Refused::FutureRevision) => {
                    return Err(kv_client::refused(&rejection));
                }
                // The node has started again, or has not applied a write of this statement yet.
                _ if stale && is(Refused::FutureRevision) => stale = false,
                Shows::FirstOrNewer if is(Refused::Compacted) => self.revision.set(0),
                Shows::First if is(Refused::Compacted) => return Err(history_is_gone()),
                _ if pager.retry(&rejection) => {}
                _ if pager.is_old_module() && rejection.host_code().is_some() => {
                    return Err(kv_client::refused(&rejection).hint(UPGRADE_KV));
                }
                _ => return Err(kv_client::refused(&rejection)),
            }
        }
        Ok(None)
    }
}

fn history_is_gone() -> SqlError {
    SqlError::new(
        PgSqlErrorCode::ERRCODE_T_R_SERIALIZATION_FAILURE,
        "a compaction has deleted the revision that this statement reads",
    )
    .hint("Run the statement again. If this happens often, raise pgraft.auto_compaction_retention.")
}

/// The keys of some spans, in ascending order.
pub(crate) struct Pages {
    view: Rc<View>,
    pager: Pager,
    has_warned: bool,
}

impl Pages {
    /// The spans must be in ascending order, and must not overlap.
    pub(crate) fn new(view: Rc<View>, spans: Vec<Span>, keys_only: bool) -> Pages {
        Pages { view, pager: Pager::new(spans, keys_only), has_warned: false }
    }

    /// Returns the next pairs, at least one; `None` after the last ones.
    ///
    /// # Errors
    /// If the request is refused, or if there is no reply.
    pub(crate) fn next(&mut self) -> Result<Option<Vec<KeyValue>>, SqlError> {
        while let Some(page) = self.view.read(&mut self.pager)? {
            pgrx::check_for_interrupts!();
            let keys = self.pager.counted_by_old_module();
            if keys >= MANY_KEYS && !std::mem::replace(&mut self.has_warned, true) {
                let message = format!("reading {keys} keys is slow in this cluster");
                let warning = SqlError::new(PgSqlErrorCode::ERRCODE_WARNING, message);
                warning.hint(UPGRADE_KV).log(PgLogLevel::WARNING);
            }
            if !page.kvs.is_empty() {
                return Ok(Some(page.kvs));
            }
        }
        Ok(None)
    }

    /// Returns all pairs.
    ///
    /// # Errors
    /// As for [`Pages::next`].
    pub(crate) fn all(mut self) -> Result<Vec<KeyValue>, SqlError> {
        let mut pairs = Vec::new();
        while let Some(page) = self.next()? {
            pairs.extend(page);
        }
        Ok(pairs)
    }

    /// Returns the pairs one by one, with memory for one page. An error ends the statement.
    pub(crate) fn rows(mut self) -> impl Iterator<Item = KeyValue> {
        std::iter::from_fn(move || self.next().unwrap_or_else(|error| error.raise())).flatten()
    }
}

/// The keys that begin with `prefix`. Keys that begin with a zero byte contain pgraft's own data,
/// such as locks and grants; they are left out.
pub(crate) fn with_prefix(prefix: &str) -> Span {
    match prefix {
        "" => Span { start: vec![1], end: None },
        prefix => Span::prefix(prefix.as_bytes()),
    }
}
