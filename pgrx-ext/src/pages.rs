//! Reads any number of keys in pages. All reads of one [`View`] see the same revision.

mod read_point;
mod read_set;

use std::cell::{Cell, RefCell};
use std::rc::Rc;

use pgrx::prelude::*;

use pgraft_client::pages::{Pager, Span};
use pgraft_client::report::UPGRADE_KV;
use pgraft_host::Rejection;
use pgraft_kv::{KeyValue, PageReply, Query, Rejection as Refused, Reply};

use crate::kv_client;
use crate::settings::ReadConsistency;
use crate::sql_error::SqlError;

pub(crate) use read_point::ReadPoint;
use read_set::ReadSet;

/// From this number of keys on, the old module is so slow that the user gets a warning.
const MANY_KEYS: i64 = 50_000;

/// The revision that a view shows.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Shows {
    /// The current one, for each page.
    Current,
    /// That of its first read. If a compaction deletes it, a newer one.
    FirstOrNewer,
    /// That of its first read. If a compaction deletes it, see [`View::after_compaction`].
    First,
    /// This one.
    Revision(i64),
}

/// The state of the store at one revision.
pub(crate) struct View {
    pub(crate) shows: Cell<Shows>,
    consistency: ReadConsistency,
    point: Rc<ReadPoint>,
    /// This node has the revision, so a read need not ask the cluster.
    is_here: Cell<bool>,
    /// Only for [`Shows::First`].
    reads: RefCell<ReadSet>,
}

impl View {
    /// With `stale`, the first read does not ask the cluster.
    pub(crate) fn new(shows: Shows, stale: bool) -> Rc<View> {
        let how = if stale { ReadConsistency::Stale } else { ReadConsistency::Linearizable };
        View::at(Rc::default(), shows, how)
    }

    /// A view with the consistency that the session has set.
    pub(crate) fn of_session(shows: Shows) -> Rc<View> {
        View::at(Rc::default(), shows, crate::settings::read_consistency())
    }

    /// A view that shares its revision with all that have this point and this consistency.
    pub(crate) fn at(point: Rc<ReadPoint>, shows: Shows, consistency: ReadConsistency) -> Rc<View> {
        if let Shows::Revision(it) = shows {
            point.begin_at(it);
        }
        let (is_here, reads) = Default::default();
        Rc::new(View { shows: Cell::new(shows), consistency, point, is_here, reads })
    }

    fn revision(&self) -> i64 {
        self.point.revision(self.consistency)
    }

    /// Reads the next page; `None` after the last one.
    fn read(&self, pager: &mut Pager, is_first_scan: bool) -> Result<Option<PageReply>, SqlError> {
        use ReadConsistency::{Linearizable, Stale};
        let shows = self.shows.get();
        let mut how = if self.is_here.get() { Stale } else { self.consistency };
        while let Some(query) = pager.query(0) {
            if let Some(reply) = self.reads.borrow().reply(&query) {
                return Ok(pager.accept(reply));
            }
            let hint = |error: SqlError| match error.is_timeout() && pager.is_old_module() {
                true => error.hint(UPGRADE_KV),
                false => error,
            };
            let revision = self.revision();
            let mut answer = ask(&query, revision, how).map_err(hint)?;
            let is_gone = answer.as_ref().is_err_and(|it| it.code == Refused::Compacted.code());
            if is_gone && shows == Shows::First && !is_first_scan {
                answer = self.after_compaction(&query, revision)?;
            }
            let rejection = match answer {
                Err(rejection) => rejection,
                Ok(reply) if revision == 0 && !self.choose(revision_of(&reply)?) => continue,
                Ok(reply) => {
                    self.is_here.set(shows != Shows::Current);
                    if shows == Shows::First {
                        self.reads.borrow_mut().add(&query, &reply);
                    }
                    return pager.accept(reply).map(Some).ok_or_else(no_keys);
                }
            };
            let is = |refused: Refused| refused.code() == rejection.code;
            match shows {
                Shows::Revision(_) if self.consistency == Stale && is(Refused::FutureRevision) => {
                    return Err(kv_client::refused(&rejection));
                }
                // The node has started again, or has not applied a write of this statement yet.
                _ if how != Linearizable && is(Refused::FutureRevision) => how = Linearizable,
                Shows::FirstOrNewer if is(Refused::Compacted) => {
                    self.point.replace(self.consistency, revision, 0);
                }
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

    /// Returns false if a parallel process has chosen another revision meanwhile.
    fn choose(&self, revision: i64) -> bool {
        if self.shows.get() == Shows::Current {
            return true;
        }
        self.point.replace(self.consistency, 0, revision);
        self.revision() == revision
    }

    /// Answers from the current revision, if all reads then still agree with one revision: either
    /// this reply is as it was at `old`, or all earlier replies are as they would be now.
    fn after_compaction(&self, query: &Query, old: i64) -> Result<Answer, SqlError> {
        let (answer, reads) = (ask(query, 0, ReadConsistency::Stale)?, self.reads.borrow());
        let Ok(reply) = &answer else { return Ok(answer) };
        let new = revision_of(reply)?;
        if new < old {
            // The node has started again.
            return Err(history_is_gone());
        }
        let again = |it: &Query| ask(it, new, ReadConsistency::Stale).map(Result::ok);
        let agrees = reads.proves(query, reply, old)
            || (reads.is_unchanged(again)? && self.point.replace_own(self.consistency, old, new));
        if agrees { Ok(answer) } else { Err(history_is_gone()) }
    }
}

type Answer = Result<Reply, Rejection>;

/// Sends a query of a pager for this revision; 0 is the current one.
fn ask(query: &Query, revision: i64, how: ReadConsistency) -> Result<Answer, SqlError> {
    let mut query = query.clone();
    match &mut query {
        Query::Range(it) => it.revision = revision,
        Query::Page(it) => it.revision = revision,
        _ => unreachable!("a pager has no other queries"),
    }
    Ok(kv_client::ask_with(&query, how)?.1)
}

fn revision_of(reply: &Reply) -> Result<i64, SqlError> {
    match reply {
        Reply::Range(it) => Ok(it.revision),
        Reply::Page(it) => Ok(it.revision),
        _ => Err(no_keys()),
    }
}

fn no_keys() -> SqlError {
    SqlError::protocol("no keys")
}

fn history_is_gone() -> SqlError {
    SqlError::new(
        PgSqlErrorCode::ERRCODE_T_R_SERIALIZATION_FAILURE,
        "a compaction has deleted the revision that this statement reads",
    )
    .hint(
        "Run the statement again. If this happens often, raise pgraft.auto_compaction_retention, \
         or run it with max_parallel_workers_per_gather = 0.",
    )
}

/// The keys of some spans, in ascending order.
pub(crate) struct Pages {
    view: Rc<View>,
    pager: Pager,
    /// It chooses the revision of the view, and keeps it or fails, as a cursor must.
    is_first_scan: bool,
    has_warned: bool,
    check: Option<Check>,
    /// The revision of the view at the last check.
    checked: Option<i64>,
}

/// Decides whether a page may be returned. The argument is the store's revision at its read.
type Check = Box<dyn Fn(i64) -> Result<(), SqlError>>;

impl Pages {
    /// The spans must be in ascending order, and must not overlap.
    pub(crate) fn new(view: Rc<View>, spans: Vec<Span>, keys_only: bool) -> Pages {
        let is_first_scan = view.revision() == 0;
        let pager = Pager::new(spans, keys_only);
        Pages { view, pager, is_first_scan, has_warned: false, check: None, checked: None }
    }

    /// Calls `check` for the first page, and for each one that shows another revision.
    pub(crate) fn checked_by(self, check: Check) -> Pages {
        Pages { check: Some(check), ..self }
    }

    /// Returns the next pairs, at least one; `None` after the last ones.
    ///
    /// # Errors
    /// If the request is refused, or if there is no reply.
    pub(crate) fn next(&mut self) -> Result<Option<Vec<KeyValue>>, SqlError> {
        while let Some(page) = self.view.read(&mut self.pager, self.is_first_scan)? {
            crate::user_code::check_for_interrupts();
            let shown = Some(self.view.revision());
            if let Some(check) = self.check.as_ref().filter(|_| self.checked != shown) {
                check(page.revision)?;
                self.checked = shown.filter(|revision| *revision != 0);
            }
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
