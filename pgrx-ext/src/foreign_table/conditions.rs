//! The conditions of a statement that limit the keys to read.

use std::ptr;

use pgrx::PgList;
use pgrx::prelude::*;

use pgraft_client::pages::Span;

use super::{KEY, collation};
use crate::encoding;
use crate::pages::with_prefix;
use crate::sql::types::Text;

/// Estimated number of all keys. PostgreSQL has no statistics.
pub(super) const ALL_KEYS: f64 = 10_000.0;
/// Estimated number of the elements of an array.
const ELEMENTS: f64 = 10.0;

/// PostgreSQL's id of the function `starts_with`.
const STARTS_WITH: u32 = 3696;

/// A condition on the column `key`.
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

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    Equal,
    Prefix,
    Like,
    Below { or_equal: bool },
    Above { or_equal: bool },
}

impl Kind {
    /// The meaning of one of PostgreSQL's operators on `text`, by its id.
    fn of(operator: pg_sys::Oid, collation: pg_sys::Oid) -> Option<Kind> {
        // SAFETY: looks up a collation in the catalog.
        let is_exact = || unsafe { pg_sys::get_collation_isdeterministic(collation) };
        let operator = operator.to_u32();
        if (664..=667).contains(&operator) && !collation::sorts_by_bytes(collation) {
            return None;
        }
        match operator {
            // With a nondeterministic collation, different texts can be equal. PostgreSQL 18 also
            // uses it for LIKE.
            98 if collation != pg_sys::InvalidOid && is_exact() => Some(Kind::Equal),
            1209 if collation != pg_sys::InvalidOid && is_exact() => Some(Kind::Like),
            3877 => Some(Kind::Prefix),
            // The second of each pair is ~<~, ~<=~, ~>~ or ~>=~, which always compare bytes.
            664 | 2314 => Some(Kind::Below { or_equal: false }),
            665 | 2315 => Some(Kind::Below { or_equal: true }),
            666 | 2318 => Some(Kind::Above { or_equal: false }),
            667 | 2317 => Some(Kind::Above { or_equal: true }),
            _ => None,
        }
    }

    /// The same comparison with the key on the other side.
    fn mirrored(self) -> Option<Kind> {
        match self {
            Kind::Equal => Some(self),
            Kind::Below { or_equal } => Some(Kind::Above { or_equal }),
            Kind::Above { or_equal } => Some(Kind::Below { or_equal }),
            Kind::Prefix | Kind::Like => None,
        }
    }

    /// The keys that can fulfil the comparison with this text.
    fn span(self, text: &str) -> Span {
        let after = |text: &str| [text.as_bytes(), b"\0"].concat();
        let (text, is_prefix) = match self {
            Kind::Like => literal_of(text),
            _ => (text.to_owned(), self == Kind::Prefix),
        };
        // Other encodings sort the characters that are not ASCII in another order.
        let unsorted = text.find(|c: char| !c.is_ascii()).filter(|_| !encoding::is_utf8());
        match (self, unsorted, text.find(encoding::substitute())) {
            (Kind::Below { .. }, Some(at), _) => {
                Span { start: Vec::new(), ..with_prefix(&text[..at]) }
            }
            (Kind::Above { .. }, Some(at), _) => Span { end: None, ..with_prefix(&text[..at]) },
            (Kind::Below { or_equal }, ..) => Span {
                start: Vec::new(),
                end: Some(if or_equal { after(&text) } else { text.into() }),
            },
            (Kind::Above { or_equal }, ..) => {
                Span { start: if or_equal { text.into() } else { after(&text) }, end: None }
            }
            // The stored key can have other bytes from here on.
            (_, _, Some(at)) => with_prefix(&text[..at]),
            _ if is_prefix => with_prefix(&text),
            _ => Span::key(text.as_bytes()),
        }
    }
}

/// The beginning of all texts that match a pattern of LIKE, and whether they can be longer.
fn literal_of(pattern: &str) -> (String, bool) {
    let (mut literal, mut rest) = (String::new(), pattern.chars());
    while let Some(next) = rest.next() {
        match next {
            '%' | '_' => return (literal, true),
            '\\' => literal.extend(rest.next()),
            other => literal.push(other),
        }
    }
    (literal, false)
}

impl Condition {
    /// The condition that follows from all `clauses`; `None` if they allow any key. `table` is the
    /// number of the table in the statement.
    ///
    /// # Safety
    /// The clauses must be expressions.
    pub(super) unsafe fn of_all(clauses: *mut pg_sys::List, table: u32) -> Option<Condition> {
        // SAFETY: see above.
        let mut parts: Vec<Condition> = unsafe {
            let clauses = PgList::<pg_sys::Node>::from_pg(clauses);
            clauses.iter_ptr().filter_map(|clause| Condition::of(clause, table)).collect()
        };
        parts.sort_by(|one, other| one.keys().total_cmp(&other.keys()));
        if parts.len() > 1 { Some(Condition::And(parts)) } else { parts.pop() }
    }

    /// Like [`Condition::of_all`], for one clause.
    pub(super) unsafe fn of(clause: *mut pg_sys::Node, table: u32) -> Option<Condition> {
        // SAFETY: the tag of a node tells its type.
        unsafe {
            let (operator, collation, arguments, is_any) = match (*clause).type_ {
                pg_sys::NodeTag::T_BoolExpr => return Condition::of_boolean(clause.cast(), table),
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
            let kind = || operator.map_or(Some(Kind::Prefix), |id| Kind::of(id, collation));
            let arguments = PgList::<pg_sys::Node>::from_pg(arguments);
            let (left, right) = (arguments.get_ptr(0)?, arguments.get_ptr(1)?);
            let (kind, value) = match (is_key(left, table), is_key(right, table)) {
                (true, _) => (kind()?, right),
                (_, true) => (kind()?.mirrored()?, left),
                _ => return None,
            };
            let mut own_columns = ptr::null_mut();
            pg_sys::pull_varattnos(value, table, &raw mut own_columns);
            let is_known = own_columns.is_null() && !pg_sys::contain_volatile_functions(value);
            is_known.then_some(Condition::Compare {
                kind,
                is_any,
                value,
                prepared: ptr::null_mut(),
            })
        }
    }

    unsafe fn of_boolean(clause: *mut pg_sys::BoolExpr, table: u32) -> Option<Condition> {
        // SAFETY: the arguments are expressions.
        unsafe {
            let parts = PgList::<pg_sys::Node>::from_pg((*clause).args);
            match (*clause).boolop {
                pg_sys::BoolExprType::AND_EXPR => Condition::of_all((*clause).args, table),
                pg_sys::BoolExprType::OR_EXPR => {
                    let parts = parts.iter_ptr().map(|part| Condition::of(part, table));
                    parts.collect::<Option<_>>().map(Condition::Or)
                }
                _ => None,
            }
        }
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

    /// The condition for EXPLAIN, without its values.
    pub(super) fn shown(&self) -> String {
        let join = |parts: &[Condition], word| {
            format!("({})", parts.iter().map(Condition::shown).collect::<Vec<_>>().join(word))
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
                format!("key {operator} {}", if *is_any { "ANY (...)" } else { "..." })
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
                    *prepared = pg_sys::ExecInitExpr(value.cast(), node);
                }
            }
        }
    }

    /// The keys that it allows now, in ascending order and without overlaps.
    ///
    /// # Safety
    /// The condition must be prepared for the node of this context.
    pub(super) unsafe fn spans(&self, context: *mut pg_sys::ExprContext) -> Vec<Span> {
        // SAFETY: see above. The operator takes a text, or an array of texts.
        unsafe {
            match *self {
                Condition::And(ref parts) => {
                    let mut spans = vec![with_prefix("")];
                    for part in parts {
                        // A join must not evaluate a long list again for each row.
                        if spans.len() > 1 || spans.iter().any(|span| !span.is_key()) {
                            spans = intersection(&spans, &part.spans(context));
                        }
                    }
                    spans
                }
                Condition::Or(ref parts) => {
                    union(parts.iter().flat_map(|part| part.spans(context)))
                }
                Condition::Compare { kind, is_any, prepared, .. } => {
                    let mut is_null = false;
                    let evaluate = (*prepared).evalfunc.expect("a prepared expression");
                    let datum = pg_sys::ffi::pg_guard_ffi_boundary(|| {
                        evaluate(prepared, context, &raw mut is_null)
                    });
                    // No key fulfils a comparison with NULL.
                    let texts: Vec<Text> = match is_any {
                        true => Array::<&[u8]>::from_datum(datum, is_null)
                            .map(|all| all.iter().flatten().map(Text::from_server).collect())
                            .unwrap_or_default(),
                        false => Text::from_datum(datum, is_null).into_iter().collect(),
                    };
                    let all = with_prefix("");
                    union(texts.iter().filter_map(|Text(text)| kind.span(text).intersection(&all)))
                }
            }
        }
    }
}

fn union(spans: impl Iterator<Item = Span>) -> Vec<Span> {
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

/// Whether an expression is the column `key`, perhaps with another collation.
///
/// # Safety
/// `node` must be an expression.
pub(super) unsafe fn is_key(node: *mut pg_sys::Node, table: u32) -> bool {
    // SAFETY: the tag of a node tells its type.
    unsafe {
        match (*node).type_ {
            pg_sys::NodeTag::T_RelabelType => {
                is_key((*node.cast::<pg_sys::RelabelType>()).arg.cast(), table)
            }
            pg_sys::NodeTag::T_Var => {
                let column = &*node.cast::<pg_sys::Var>();
                i64::from(column.varno) == i64::from(table) && column.varattno as usize == KEY
            }
            _ => false,
        }
    }
}
