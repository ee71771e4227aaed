//! The comparisons that limit a key, and the values that fulfil them.

use pgrx::prelude::*;

use pgraft_client::pages::Span;
use pgraft_host::{Column, ColumnType};

use super::{collation, text};
use crate::encoding;
use crate::sql::machine_data::EPOCH_MS;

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
    pub(super) fn of(operator: pg_sys::Oid, collation: pg_sys::Oid) -> Option<Kind> {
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
    pub(super) fn mirrored(self) -> Option<Kind> {
        match self {
            Kind::Equal => Some(self),
            Kind::Below { or_equal } => Some(Kind::Above { or_equal }),
            Kind::Above { or_equal } => Some(Kind::Below { or_equal }),
            Kind::Prefix | Kind::Like => None,
        }
    }

    /// The keys that can fulfil the comparison with this text.
    pub(super) fn span(self, text: &str) -> Span {
        let after = |text: &str| [text.as_bytes(), b"\0"].concat();
        let (text, is_prefix) = match self {
            Kind::Like => literal_of(text),
            _ => (text.to_owned(), self == Kind::Prefix),
        };
        let with_prefix = |text: &str| Span::prefix(text.as_bytes());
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

/// The meaning of an operator for a column that is not a text.
pub(super) fn kind_of(operator: pg_sys::Oid, part: &Column) -> Option<Kind> {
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
pub(super) unsafe fn span(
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
