//! Plans a query again if a wait for the replay has brought a newer catalog. On a standby with
//! fresh reads, a statement waits until all acknowledged commits are replayed, unless the standby
//! has a *read lease*, during which commits wait for it.
//!
//! A statement in a function is planned before it can wait. Its locks do not hold back every
//! change: the replay can retire an index, attach a partition or replace an inlined function.
//!
//! So the planner's hook attaches an [`Origin`] to such a plan: a copy of the query, and the
//! session's *plan generation*, which grows when a wait changes the catalog. [`keep_current`]
//! compares the generation before the executor starts.
//!
//! A new plan starts from the parsed query, in which the names are already resolved to OIDs. That
//! is wrong if, for example, the replay has given a table's name to another table. So `hash_names`
//! is compared before and after the wait, and a difference fails the statement.

use std::ffi::{CStr, c_char, c_int, c_void};
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::ptr::null_mut;
use std::sync::OnceLock;

use pgrx::pg_sys::{List, ParamListInfo, PlannedStmt, Query, QueryDesc};
use pgrx::prelude::*;

use pgraft_fresh_session::ReadRefusal;

use super::{login, refusal, state};

type Plan = *mut PlannedStmt;

/// The planner hook of a library that was loaded earlier.
static NEXT: OnceLock<pg_sys::planner_hook_type> = OnceLock::new();

/// All that is needed to make a plan again.
///
/// A plan has no field for the data of an extension. So these fields are the three cells of a
/// `List`, which is appended to the plan's `invalItems`, and so is copied and freed with the plan.
/// PostgreSQL takes each entry there for a `PlanInvalItem`, and reads the list's length, 3, as its
/// `cacheId`. Plans do not depend on the cache with that id, so the entry never matches.
#[repr(C)]
struct Origin {
    query: *mut Query,
    /// A constant whose bytes are the [`Facts`].
    facts: *mut pg_sys::Const,
    /// The plan that replaces this one, or null.
    successor: Plan,
}

/// The circumstances in which a plan was made.
struct Facts {
    generation: u64,
    /// The planner's `cursorOptions`.
    options: c_int,
    has_parameters: bool,
    /// The result of [`hash_names`] at that time, if the catalog could be old.
    names: Option<u64>,
}

unsafe extern "C-unwind" {
    fn standard_planner(_: *mut Query, _: *const c_char, _: c_int, _: ParamListInfo) -> Plan;
    fn lappend(list: *mut List, node: *mut c_void) -> *mut List;
}

pub(crate) fn install() {
    // SAFETY: called by the postmaster while it loads libraries. The library is never unloaded.
    NEXT.get_or_init(|| unsafe { (&raw mut pg_sys::planner_hook).replace(Some(on_plan)) });
}

unsafe extern "C-unwind" fn on_plan(
    query: *mut Query,
    text: *const c_char,
    options: c_int,
    parameters: ParamListInfo,
) -> Plan {
    // SAFETY: the arguments are passed on unchanged.
    unsafe {
        let next = NEXT.get().copied().flatten().unwrap_or(standard_planner);
        // A query with another text than the client's comes from a function.
        let is_nested = text != pg_sys::debug_query_string;
        let lacks_lease = state::fence().is_some_and(|fence| !state::is_leased(fence));
        // Only a plan that may have to wait needs an origin. Without a lease, each may. With a
        // lease, a function's plan may, because it can still be in use after the lease has ended.
        // That applies only on a standby, and once the session needs fresh reads (the generation is
        // above 0).
        let may_wait_later = lacks_lease
            || (is_nested && state::plan_generation() > 0 && state::RecoveryInProgress());
        if !may_wait_later {
            return next(query, text, options, parameters);
        }
        let generation = state::plan_generation();
        let has_parameters = !parameters.is_null();
        let names = (lacks_lease && is_nested).then(|| hash_names(query));
        let origin = new_origin(query, &Facts { generation, options, has_parameters, names });
        let plan = next(query, text, options, parameters);
        (*plan).invalItems = lappend((*plan).invalItems, origin);
        plan
    }
}

/// Returns a new list with the layout of an [`Origin`], and with copies of both arguments.
#[pg_guard]
unsafe extern "C-unwind" fn new_origin(query: *mut Query, facts: *const Facts) -> *mut c_void {
    // SAFETY: the copy of a constant has its own bytes, with the largest alignment.
    unsafe {
        let no_oid = pg_sys::Oid::INVALID;
        let size = size_of::<Facts>() as c_int;
        let (is_null, by_value) = (false, false);
        let facts = pg_sys::makeConst(no_oid, -1, no_oid, size, facts.into(), is_null, by_value);
        let cells = [query.cast(), facts.cast(), null_mut()];
        let list = cells.into_iter().fold(null_mut(), |list, it| pg_sys::lappend(list, it));
        pg_sys::copyObjectImpl(list.cast())
    }
}

/// A cached plan may have been replaced before, even several times. This follows the chain of
/// successors, puts the last plan into `query`, and returns its origin, if it has one.
unsafe fn use_latest_plan<'a>(query: *mut QueryDesc) -> Option<(&'a mut Origin, &'a mut Facts)> {
    // SAFETY: a list is never empty, each node begins with its tag, and only we add a list.
    unsafe {
        loop {
            let items = (*(*query).plannedstmt).invalItems.as_ref()?;
            let last = (*items.elements.offset(items.length as isize - 1)).ptr_value;
            if !pgrx::is_a(last.cast(), pg_sys::NodeTag::T_List) {
                return None;
            }
            let origin = &mut *(*last.cast::<List>()).elements.cast::<Origin>();
            if origin.successor.is_null() {
                let facts = (*origin.facts).constvalue.cast_mut_ptr();
                return Some((origin, &mut *facts));
            }
            (*query).plannedstmt = origin.successor;
        }
    }
}

/// Runs `check`, which waits for the replay if the query's snapshot needs that, and then brings the
/// plan up to date. `waits` says whether `check` is expected to wait. If a new plan is needed, the
/// statement fails if the old one has no origin, or if its names now mean other objects.
///
/// # Safety
/// `query` must be about to start with these `flags`.
pub(super) unsafe fn keep_current(
    query: *mut QueryDesc,
    flags: c_int,
    waits: bool,
    check: impl FnOnce(),
) {
    // SAFETY: such a query has a plan, its locks, and an active snapshot.
    unsafe {
        let found = use_latest_plan(query);
        let generation_before = state::plan_generation();
        let Some((origin, facts)) = found else {
            check();
            if state::plan_generation() != generation_before {
                refusal::raise(&ReadRefusal::Outdated);
            }
            return;
        };
        // The hash from the planning serves only the first execution. Without it, one is computed
        // now, before the wait can change the catalog.
        let mut names_before = facts.names.take();
        if names_before.is_none() && waits {
            names_before = Some(hash_names(origin.query));
        }
        check();
        if facts.generation != state::plan_generation() {
            if names_before.is_some_and(|it| it != hash_names(origin.query)) {
                refusal::raise(&ReadRefusal::Outdated);
            }
            origin.successor = plan_again(&*query, flags, origin.query, facts);
            (*query).plannedstmt = origin.successor;
        }
    }
}

/// Makes a new plan in the memory of the old one, which a cursor or a caller can still use.
#[pg_guard]
unsafe extern "C-unwind" fn plan_again(
    old: &QueryDesc,
    flags: c_int,
    query: *mut Query,
    facts: &Facts,
) -> Plan {
    // The new plan must be able to run backwards if the executor expects that of the old one.
    let scrolls = flags.cast_unsigned() & pg_sys::EXEC_FLAG_BACKWARD != 0;
    let options = facts.options | if scrolls { pg_sys::CURSOR_OPT_SCROLL as c_int } else { 0 };
    let parameters = if facts.has_parameters { old.params } else { null_mut() };
    // SAFETY: after an error, the temporary context ends with its parent.
    unsafe {
        let (parent, name) = (pg_sys::CurrentMemoryContext, c"pgraft plan".as_ptr());
        // The sizes are `ALLOCSET_DEFAULT_SIZES`.
        let temporary = pg_sys::AllocSetContextCreateInternal(parent, name, 0, 8 << 10, 8 << 20);
        pg_sys::CurrentMemoryContext = temporary;
        let query = pg_sys::copyObjectImpl(query.cast()).cast();
        let plan = crate::user_code::planner(query, old.sourceText, options, parameters);
        pg_sys::CurrentMemoryContext = pg_sys::GetMemoryChunkContext(old.plannedstmt.cast());
        let plan = pg_sys::copyObjectImpl(plan.cast()).cast();
        pg_sys::CurrentMemoryContext = parent;
        pg_sys::MemoryContextDelete(temporary);
        plan
    }
}

/// A hash of what a new plan cannot repair: the names by which the session finds the objects of a
/// query, its right to use their schemas, and the roles that have selected its policies.
#[pg_guard]
unsafe extern "C-unwind" fn hash_names(query: *mut Query) -> u64 {
    let mut hasher = DefaultHasher::new();
    // SAFETY: the texts are null-terminated. The output functions accept the OID of no object.
    unsafe {
        let into_string = |text: *mut c_char| {
            let string = CStr::from_ptr(text).to_string_lossy().into_owned();
            pg_sys::pfree(text.cast());
            string
        };
        let text = into_string(pg_sys::nodeToString(query.cast()));
        // The text has each field of each node as " :name value". Built-in objects are left out.
        for (field, value) in text.split(" :").filter_map(|it| it.split_once(' ')) {
            let output = match field {
                "relid" => pg_sys::F_REGCLASSOUT,
                "funcid" | "aggfnoid" | "winfnoid" => pg_sys::F_REGPROCEDUREOUT,
                "opno" => pg_sys::F_REGOPERATOROUT,
                "consttype" | "resulttype" => pg_sys::F_REGTYPEOUT,
                _ => continue,
            };
            if let Ok(oid @ pg_sys::FirstNormalObjectId..) = value.parse::<u32>() {
                // The name includes the schema unless the search path finds this object. So it also
                // changes if another object now hides this one.
                into_string(pg_sys::OidOutputFunctionCall(output.into(), oid.into()))
                    .hash(&mut hasher);
                let schema = match output {
                    pg_sys::F_REGCLASSOUT => pg_sys::get_rel_namespace(oid.into()),
                    pg_sys::F_REGPROCEDUREOUT => pg_sys::get_func_namespace(oid.into()),
                    _ => continue,
                };
                let usage = pg_sys::cstring_to_text(c"USAGE".as_ptr());
                let arguments = [Some(schema.into()), Some(usage.into())];
                pgrx::direct_function_call::<bool>(pg_sys::has_schema_privilege_id, &arguments)
                    .hash(&mut hasher);
                pg_sys::pfree(usage.cast());
            }
        }
        // With row security, any change of a role or a membership changes the hash.
        text.contains(":hasRowSecurity true").then(login::role_changes).hash(&mut hasher);
    }
    hasher.finish()
}
