//! Turns conditions on the columns of a key into ranges of stored keys.
//!
//! A condition gives spans of the values of one column: texts and bytes as they are, and integers
//! in their stored form. [`ranges`] combines the columns.

use pgrx::prelude::*;

use pgraft_client::pages::Span;
use pgraft_host::{Column, ColumnType};

use super::catalog::text;
use crate::foreign_table::conditions::{Condition, Key, Kind, union};
use crate::sql::machine_data::EPOCH_MS;

/// Lists of values for several columns multiply. Beyond this number, the later column is ignored.
const COMBINATIONS_MAX: usize = 100_000;

/// The meaning of an operator for a column that is not a text.
pub(crate) fn kind_of(operator: pg_sys::Oid, part: &Column) -> Option<Kind> {
    let allowed: &[pg_sys::Oid] = match part.kind {
        ColumnType::Boolean => &[pg_sys::BOOLOID],
        ColumnType::Bytea => &[pg_sys::BYTEAOID],
        ColumnType::Timestamp => &[pg_sys::TIMESTAMPTZOID],
        _ => &[pg_sys::INT2OID, pg_sys::INT4OID, pg_sys::INT8OID, pg_sys::NUMERICOID],
    };
    let mut types = [pg_sys::InvalidOid; 2];
    // SAFETY: the operator is a part of the statement, so it exists.
    let name = unsafe {
        pg_sys::op_input_types(operator, &raw mut types[0], &raw mut types[1]);
        text(pg_sys::get_opname(operator))
    };
    let is_built_in = operator.to_u32() < pg_sys::FirstGenbkiObjectId;
    match &*name {
        _ if !is_built_in || !types.iter().all(|it| allowed.contains(it)) => None,
        "=" => Some(Kind::Equal),
        "<" | "<=" => Some(Kind::Below { or_equal: name == "<=" }),
        ">" | ">=" => Some(Kind::Above { or_equal: name == ">=" }),
        _ => None,
    }
}

/// The values that can fulfil the comparison with `datum`.
///
/// # Safety
/// `datum` must have the type `type_id`, which [`kind_of`] allows for this column.
pub(crate) unsafe fn span(
    kind: Kind,
    part: &Column,
    datum: pg_sys::Datum,
    type_id: pg_sys::Oid,
) -> Option<Span> {
    // SAFETY: see above.
    let (value, is_exact) = unsafe {
        match type_id {
            pg_sys::BOOLOID => (vec![bool::from_datum(datum, false)?.into()], true),
            pg_sys::BYTEAOID => (<&[u8]>::from_datum(datum, false)?.to_vec(), true),
            pg_sys::TIMESTAMPTZOID => {
                let us = i64::from_datum(datum, false)?;
                part.nearest(&format!(
                    "{}.{}",
                    us.div_euclid(1000) + EPOCH_MS,
                    us.rem_euclid(1000)
                ))?
            }
            _ => {
                let (mut function, mut is_varlena) = (pg_sys::InvalidOid, false);
                pg_sys::getTypeOutputInfo(type_id, &raw mut function, &raw mut is_varlena);
                part.nearest(&text(pg_sys::OidOutputFunctionCall(function, datum)))?
            }
        }
    };
    let Span { start, end } = Span::key(&value);
    match kind {
        Kind::Below { or_equal: false } if is_exact => {
            Some(Span { start: Vec::new(), end: Some(start) })
        }
        Kind::Above { or_equal: false } if is_exact => Some(Span { start: end?, end: None }),
        Kind::Below { .. } => Some(Span { start: Vec::new(), end }),
        Kind::Above { .. } => Some(Span { start, end: None }),
        _ => is_exact.then_some(Span { start, end }),
    }
}

/// The conditions on the first columns of the key, up to one that is not a list of values.
///
/// # Safety
/// The clauses must be expressions.
pub(super) unsafe fn conditions(keys: &[Key], clauses: *mut pg_sys::List) -> Vec<(Key, Condition)> {
    let mut found: Vec<(Key, Condition)> = Vec::new();
    while let Some(key) = keys.get(found.len())
        && found.last().is_none_or(|(_, last)| last.is_list())
        // SAFETY: see above.
        && let Some(condition) = unsafe { Condition::of_all(clauses, key) }
    {
        found.push((key.clone(), condition));
    }
    found
}

/// The stored keys that have the allowed values in their first columns, in ascending order.
pub(super) fn ranges<'a>(
    table: &[u8],
    allowed: impl Iterator<Item = (&'a Column, Vec<Span>)>,
) -> Vec<Span> {
    let (mut prefixes, mut ranges) = (vec![table.to_vec()], Vec::new());
    for (part, spans) in allowed {
        if prefixes.len() * spans.len() > COMBINATIONS_MAX.max(prefixes.len()).max(spans.len()) {
            break;
        }
        for prefix in std::mem::take(&mut prefixes) {
            let (all, stored) =
                (Span::prefix(&prefix), |it: &[u8]| [&prefix[..], &part.stored(it)].concat());
            let bound = |value: &[u8]| match part.last_before(value) {
                Some(last) => Span::prefix(&stored(last)).end,
                None => Some(stored(value)),
            };
            for span in &spans {
                if span.is_key() && !part.is_rest() && part.has_size_of(&span.start) {
                    prefixes.push(stored(&span.start));
                } else if !part.is_sorted() {
                    ranges.push(all.clone());
                } else if let Some(start) = bound(&span.start) {
                    ranges.extend(
                        Span { start, end: span.end.as_deref().and_then(bound) }.intersection(&all),
                    );
                }
            }
        }
    }
    union(prefixes.iter().map(|prefix| Span::prefix(prefix)).chain(ranges))
}
