//! Compares the format in which bytes were written with that in which they would be read.

use crate::format::{Coding, Format, Member};

/// The error is a difference that can give a stored value another meaning. The list has those that
/// can only make some values unreadable.
pub(crate) type Differences = Result<Vec<String>, String>;

/// `path` names the compared part in messages, for example `value`.
pub(crate) fn between(old: &Format, new: &Format, path: &str) -> Differences {
    let changed = || format!("{path} is stored as {old}, and would be read as {new}");
    match (old, new) {
        _ if old == new => Ok(Vec::new()),
        (Format::Raw, _) | (_, Format::Raw) | (Format::Char, Format::String) => Ok(Vec::new()),
        (Format::Integer(a), Format::Integer(b))
            if a.is_signed == b.is_signed && [a.coding, b.coding] == [Coding::Varint; 2] =>
        {
            Ok(Vec::from_iter((b.bits < a.bits).then(changed)))
        }
        (Format::Option(a), Format::Option(b)) | (Format::List(a), Format::List(b)) => {
            between(a, b, path)
        }
        (Format::Map(a), Format::Map(b)) => of_parts(&a[..], &b[..], path),
        (Format::Tuple(a), Format::Tuple(b)) if a.len() == b.len() => of_parts(a, b, path),
        (Format::Enum(a), Format::Enum(b)) => of_members(a, b, path, "variant"),
        (Format::Struct(a), Format::Struct(b)) => {
            let found = of_members(a, b, path, "field")?;
            match a.get(b.len()).or(b.get(a.len())) {
                None => Ok(found),
                Some(Member { name, .. }) => Err(format!(
                    "only one of the modules has the field {name:?} of {path}, which is not a \
                     last field of the row itself"
                )),
            }
        }
        (Format::Record { size, fields: a }, Format::Record { size: new_size, fields: b })
            if size == new_size =>
        {
            of_records(a, b, path)
        }
        _ => Err(changed()),
    }
}

/// Like [`between`], for a whole value. Its last fields may be missing, because its end is known.
pub(crate) fn between_values(old: &Format, new: &Format) -> Differences {
    let (Format::Struct(a), Format::Struct(b)) = (old, new) else {
        return between(old, new, "value");
    };
    if a.iter().zip(b).any(|(field, _)| reaches(&field.format, 1)) {
        return between(old, new, "value");
    }
    let mut found = of_members(a, b, "value", "field")?;
    for (place, Member { name, default, .. }) in b.iter().enumerate() {
        match a.get(place).map(|old| &old.default) {
            None if default.is_none() => {
                return Err(format!(
                    "the new field {name:?} lacks #[serde(default)], in TypeScript .default(...)"
                ));
            }
            Some(old @ Some(_)) if old != default => {
                found.push(format!("the default of the field {name:?} has changed"));
            }
            _ => {}
        }
    }
    Ok(found)
}

/// Whether a format contains the one that encloses it, `levels` further out.
fn reaches(format: &Format, levels: usize) -> bool {
    let inner = |format: &Format| reaches(format, levels + 1);
    match format {
        Format::Recursive(own) => *own == levels,
        Format::Option(one) | Format::List(one) => inner(one),
        Format::Map(pair) => pair.iter().any(inner),
        Format::Tuple(parts) => parts.iter().any(inner),
        Format::Struct(all) | Format::Enum(all) => all.iter().any(|one| inner(&one.format)),
        _ => false,
    }
}

fn of_parts(old: &[Format], new: &[Format], path: &str) -> Differences {
    let mut found = Vec::new();
    for (place, (a, b)) in old.iter().zip(new).enumerate() {
        found.extend(between(a, b, &format!("{path}.{place}"))?);
    }
    Ok(found)
}

fn of_members(old: &[Member], new: &[Member], path: &str, kind: &str) -> Differences {
    let mut found = Vec::new();
    for (place, a @ Member { name, .. }) in old.iter().enumerate() {
        match new.get(place) {
            Some(b) if a.is(b) => {
                found.extend(between(&a.format, &b.format, &format!("{path}.{name}"))?);
            }
            Some(b) => {
                let hint = match new.iter().any(|it| it.is(a)) || old.iter().any(|it| it.is(b)) {
                    true => format!("{kind}s are stored by position"),
                    false => format!(
                        "if it is only renamed, add #[serde(alias = {name:?})], in TypeScript \
                         .alias({name:?})"
                    ),
                };
                let other = &b.name;
                return Err(format!(
                    "the {kind} {name:?} of {path} would be read as {other:?} ({hint})"
                ));
            }
            None => found.push(format!("the module lacks the {kind} {name:?} of {path}")),
        }
    }
    Ok(found)
}

fn of_records(old: &[Member], new: &[Member], path: &str) -> Differences {
    for (ours, theirs) in [(old, new), (new, old)] {
        for a @ Member { name, at, .. } in ours {
            let Some(b) = theirs.iter().find(|b| a.is(b) && b.at == *at) else {
                return Err(format!(
                    "only one of the modules has the field {name:?} at byte {at} of {path}"
                ));
            };
            if std::ptr::eq(ours, old) {
                between(&a.format, &b.format, &format!("{path}.{name}"))?;
            }
        }
    }
    Ok(Vec::new())
}
