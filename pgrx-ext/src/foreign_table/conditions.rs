//! The conditions of a statement that limit the keys to read.

use std::ptr;

use pgrx::PgList;
use pgrx::prelude::*;

use pgraft_client::pages::Span;
use pgraft_host::{Column, ColumnType};

use super::KEY;
use super::comparison::{self, Kind};
use crate::pages::with_prefix;
use crate::sql::types::Text;
use crate::user_code;

/// Estimated number of all keys. PostgreSQL has no statistics.
pub(super) const ALL_KEYS: f64 = 10_000.0;
/// Estimated number of the elements of an array.
const ELEMENTS: f64 = 10.0;

/// PostgreSQL's id of the function `starts_with`.
const STARTS_WITH: u32 = 3696;
/// PostgreSQL's id of the conversion from `bigint` to `numeric`.
const TO_NUMERIC: u32 = 1781;

/// The column `key` of `pgraft.kv`, or a column of the key of a machine's table.
#[derive(Clone)]
pub(super) struct Key {
    /// The number of the table in the statement.
    pub(super) table: u32,
    pub(super) column: i16,
    /// `None` for `pgraft.kv`.
    pub(super) part: Option<Column>,
}

impl Key {
    pub(super) fn of_kv(table: u32) -> Key {
        Key { table, column: KEY as i16, part: None }
    }

    /// Whether an expression is this column, perhaps with another collation or as `numeric`.
    ///
    /// # Safety
    /// `node` must be an expression.
    pub(super) unsafe fn is(&self, node: *mut pg_sys::Node) -> bool {
        // SAFETY: the tag of a node tells its type.
        unsafe {
            match (*node).type_ {
                pg_sys::NodeTag::T_RelabelType => {
                    self.is((*node.cast::<pg_sys::RelabelType>()).arg.cast())
                }
                pg_sys::NodeTag::T_FuncExpr => {
                    let call = &*node.cast::<pg_sys::FuncExpr>();
                    call.funcid.to_u32() == TO_NUMERIC
                        && PgList::from_pg(call.args).head().is_some_and(|it| self.is(it))
                }
                pg_sys::NodeTag::T_Var => {
                    let it = &*node.cast::<pg_sys::Var>();
                    i64::from(it.varno) == i64::from(self.table) && it.varattno == self.column
                }
                _ => false,
            }
        }
    }

    fn other_than_text(&self) -> Option<&Column> {
        self.part.as_ref().filter(|part| part.kind != ColumnType::Text)
    }

    /// The meaning of an operator, or of `starts_with`, if it limits the keys.
    fn kind(&self, operator: Option<pg_sys::Oid>, collation: pg_sys::Oid) -> Option<Kind> {
        let kind = match self.other_than_text() {
            Some(part) => comparison::kind_of(operator?, part),
            None => operator.map_or(Some(Kind::Prefix), |id| Kind::of(id, collation)),
        };
        kind.filter(|kind| *kind == Kind::Equal || self.part.as_ref().is_none_or(Column::is_sorted))
    }

    fn all(&self) -> Span {
        if self.part.is_some() { Span::prefix(&[]) } else { with_prefix("") }
    }
}

/// A condition on a [`Key`].
pub(super) enum Condition {
    /// Begins with the part that allows the fewest keys.
    And(Vec<Condition>),
    Or(Vec<Condition>),
    Compare {
        kind: Kind,
        /// The value is an array, and one of its elements must match.
        is_any: bool,
        value: *mut pg_sys::Node,
        /// Null until [`Condition::prepare`].
        prepared: *mut pg_sys::ExprState,
    },
}

impl Condition {
    /// The condition that follows from all `clauses`; `None` if they allow any key.
    ///
    /// # Safety
    /// The clauses must be expressions.
    pub(super) unsafe fn of_all(clauses: *mut pg_sys::List, key: &Key) -> Option<Condition> {
        // SAFETY: see above.
        let mut parts: Vec<Condition> = unsafe {
            let clauses = PgList::<pg_sys::Node>::from_pg(clauses);
            clauses.iter_ptr().filter_map(|clause| Condition::of(clause, key)).collect()
        };
        parts.sort_by(|one, other| one.keys().total_cmp(&other.keys()));
        if parts.len() > 1 { Some(Condition::And(parts)) } else { parts.pop() }
    }

    /// Like [`Condition::of_all`], for one clause.
    pub(super) unsafe fn of(clause: *mut pg_sys::Node, key: &Key) -> Option<Condition> {
        // SAFETY: the tag of a node tells its type.
        unsafe {
            let (operator, collation, arguments, is_any) = match (*clause).type_ {
                pg_sys::NodeTag::T_Var => return Condition::of_flag(clause, true, key),
                pg_sys::NodeTag::T_BoolExpr => return Condition::of_boolean(clause.cast(), key),
                pg_sys::NodeTag::T_FuncExpr => {
                    let call = &*clause.cast::<pg_sys::FuncExpr>();
                    (call.funcid.to_u32() == STARTS_WITH).then_some(())?;
                    (None, call.inputcollid, call.args, false)
                }
                pg_sys::NodeTag::T_OpExpr => {
                    let operation = &*clause.cast::<pg_sys::OpExpr>();
                    (Some(operation.opno), operation.inputcollid, operation.args, false)
                }
                pg_sys::NodeTag::T_ScalarArrayOpExpr => {
                    let operation = &*clause.cast::<pg_sys::ScalarArrayOpExpr>();
                    operation.useOr.then_some(())?;
                    (Some(operation.opno), operation.inputcollid, operation.args, true)
                }
                _ => return None,
            };
            let kind = || key.kind(operator, collation);
            let arguments = PgList::<pg_sys::Node>::from_pg(arguments);
            let (left, right) = (arguments.get_ptr(0)?, arguments.get_ptr(1)?);
            let (kind, value) = match (key.is(left), key.is(right)) {
                (true, _) => (kind()?, right),
                (_, true) => (kind()?.mirrored()?, left),
                _ => return None,
            };
            let mut own_columns = ptr::null_mut();
            pg_sys::pull_varattnos(value, key.table, &raw mut own_columns);
            let is_known = own_columns.is_null() && !pg_sys::contain_volatile_functions(value);
            is_known.then_some(Condition::Compare {
                kind,
                is_any,
                value,
                prepared: ptr::null_mut(),
            })
        }
    }

    unsafe fn of_boolean(clause: *mut pg_sys::BoolExpr, key: &Key) -> Option<Condition> {
        // SAFETY: the arguments are expressions.
        unsafe {
            let parts = PgList::<pg_sys::Node>::from_pg((*clause).args);
            match (*clause).boolop {
                pg_sys::BoolExprType::AND_EXPR => Condition::of_all((*clause).args, key),
                pg_sys::BoolExprType::OR_EXPR => {
                    let parts = parts.iter_ptr().map(|part| Condition::of(part, key));
                    parts.collect::<Option<_>>().map(Condition::Or)
                }
                _ => Condition::of_flag(parts.head()?, false, key),
            }
        }
    }

    /// PostgreSQL replaces `column = true` by the column, and `column = false` by its negation.
    unsafe fn of_flag(node: *mut pg_sys::Node, wanted: bool, key: &Key) -> Option<Condition> {
        // SAFETY: the node is an expression.
        let value = unsafe { key.is(node).then(|| pg_sys::makeBoolConst(wanted, false))? };
        Some(Condition::Compare {
            kind: Kind::Equal,
            is_any: false,
            value,
            prepared: ptr::null_mut(),
        })
    }

    /// Estimated number of the keys that it allows.
    pub(super) fn keys(&self) -> f64 {
        let keys = match self {
            Condition::And(parts) => {
                parts.iter().fold(ALL_KEYS, |keys, part| keys * part.keys() / ALL_KEYS)
            }
            Condition::Or(parts) => parts.iter().map(Condition::keys).sum(),
            Condition::Compare { kind, is_any, .. } => {
                let each = match kind {
                    Kind::Equal => 1.0,
                    Kind::Prefix | Kind::Like => 20.0,
                    Kind::Below { .. } | Kind::Above { .. } => ALL_KEYS / 20.0,
                };
                if *is_any { each * ELEMENTS } else { each }
            }
        };
        keys.clamp(1.0, ALL_KEYS)
    }

    /// Whether it allows only single values, and no range.
    pub(super) fn is_list(&self) -> bool {
        match self {
            Condition::And(parts) => parts.iter().any(Condition::is_list),
            Condition::Or(parts) => parts.iter().all(Condition::is_list),
            Condition::Compare { kind, .. } => *kind == Kind::Equal,
        }
    }

    /// The condition for EXPLAIN, without its values.
    pub(super) fn shown(&self, key: &Key) -> String {
        let join = |parts: &[Condition], word| {
            format!("({})", parts.iter().map(|it| it.shown(key)).collect::<Vec<_>>().join(word))
        };
        match self {
            Condition::And(parts) => join(parts, " AND "),
            Condition::Or(parts) => join(parts, " OR "),
            Condition::Compare { kind, is_any, .. } => {
                let operator = match kind {
                    Kind::Equal => "=",
                    Kind::Prefix => "^@",
                    Kind::Like => "LIKE",
                    Kind::Below { or_equal } => ["<", "<="][usize::from(*or_equal)],
                    Kind::Above { or_equal } => [">", ">="][usize::from(*or_equal)],
                };
                let name = key.part.as_ref().map_or("key", |part| &part.name);
                format!("{name} {operator} {}", if *is_any { "ANY (...)" } else { "..." })
            }
        }
    }

    /// Prepares the values for [`Condition::spans`].
    ///
    /// # Safety
    /// The condition must belong to the plan of this node.
    pub(super) unsafe fn prepare(&mut self, node: *mut pg_sys::PlanState) {
        // SAFETY: see above.
        unsafe {
            match self {
                Condition::And(parts) | Condition::Or(parts) => {
                    parts.iter_mut().for_each(|part| part.prepare(node));
                }
                Condition::Compare { value, prepared, .. } => {
                    *prepared = user_code::ExecInitExpr(value.cast(), node);
                }
            }
        }
    }

    /// The keys that it allows now, in ascending order and without overlaps.
    ///
    /// # Safety
    /// The condition must be prepared for the node of this context.
    pub(super) unsafe fn spans(&self, key: &Key, context: *mut pg_sys::ExprContext) -> Vec<Span> {
        // SAFETY: see above. [`Key::kind`] has checked the type of the value.
        unsafe {
            match *self {
                Condition::And(ref parts) => {
                    let mut spans = vec![key.all()];
                    for part in parts {
                        // A join must not evaluate a long list again for each row.
                        if spans.len() > 1 || spans.iter().any(|span| !span.is_key()) {
                            spans = intersection(&spans, &part.spans(key, context));
                        }
                    }
                    spans
                }
                Condition::Or(ref parts) => {
                    union(parts.iter().flat_map(|part| part.spans(key, context)))
                }
                Condition::Compare { kind, is_any, prepared, value } => {
                    let type_id = pg_sys::getBaseType(pg_sys::exprType(value));
                    let (type_id, values) = match user_code::evaluate(prepared, context) {
                        // No key fulfils a comparison with NULL.
                        None => return Vec::new(),
                        Some(array) if is_any => elements(array),
                        Some(datum) => (type_id, vec![datum]),
                    };
                    let span = |datum| match key.other_than_text() {
                        Some(part) => comparison::span(kind, part, datum, type_id),
                        None => Some(kind.span(&Text::from_datum(datum, false)?.0)),
                    };
                    let all = key.all();
                    union(values.into_iter().filter_map(|it| span(it)?.intersection(&all)))
                }
            }
        }
    }
}

/// The base type of the elements of an array, and those that are not NULL.
unsafe fn elements(array: pg_sys::Datum) -> (pg_sys::Oid, Vec<pg_sys::Datum>) {
    // SAFETY: the caller passes an array. Its elements stay in the current memory context.
    unsafe {
        let array = pg_sys::pg_detoast_datum(array.cast_mut_ptr()).cast::<pg_sys::ArrayType>();
        let iterator = pg_sys::array_create_iterator(array, 0, ptr::null_mut());
        let (mut datum, mut is_null, mut all) = (pg_sys::Datum::null(), false, Vec::new());
        while pg_sys::array_iterate(iterator, &raw mut datum, &raw mut is_null) {
            all.extend((!is_null).then_some(datum));
        }
        (pg_sys::getBaseType((*array).elemtype), all)
    }
}

pub(super) fn union(spans: impl Iterator<Item = Span>) -> Vec<Span> {
    let mut spans: Vec<Span> = spans.collect();
    spans.sort_unstable();
    spans.dedup_by(|next, last| {
        let overlaps = !last.ends_before(&next.start);
        if overlaps {
            last.end = last.end.take().zip(next.end.take()).map(|(one, other)| one.max(other));
        }
        overlaps
    });
    spans
}

fn intersection(one: &[Span], other: &[Span]) -> Vec<Span> {
    let parts = one.iter().flat_map(|span| {
        let first = other.partition_point(|other| other.ends_before(&span.start));
        other[first..].iter().map_while(|other| span.intersection(other))
    });
    parts.collect()
}
