//! Derives the description of the tables from their types. docs/FORMATS.md has its syntax.
//!
//! The crate serde-reflection does similar work. But its user must name each nested enum, and give
//! samples of types such as UUIDs and dates. It also does not report defaults.

mod probe;
mod trace;

use serde::Serialize;
use serde::de::DeserializeOwned;

use self::probe::Shape;
use self::trace::{Kind, Obstacle, Part};
use super::key::Key;
use super::row;

const RAW: &str = "\"raw\"";

/// The description of a module whose commands have the type `C`.
#[doc(hidden)]
pub fn describe<C: Serialize + DeserializeOwned>(tables: &[String], old: &[String]) -> String {
    let command = trace::trace(probe::ask::<C>).map_or(RAW.into(), |it| format(&it, "", &[]));
    let (tables, old) = (tables.join(","), old.join(","));
    format!(r#"{{"tables":[{tables}],"old_tables":[{old}],"command":{command}}}"#)
}

/// `path` is that of the table's constant.
pub(super) fn table<K: Key, V: Serialize + DeserializeOwned>(path: &str, number: u8) -> String {
    let name = json(&path.rsplit([':', ' ']).next().unwrap_or(path).to_ascii_lowercase());
    let key = K::key_format().unwrap_or(RAW.into());
    let value = match trace::trace(probe::ask::<V>) {
        Ok(part) => {
            let values = part.samples.iter().filter_map(|bytes| row::decode::<V>(bytes).ok());
            let written: String = values.filter_map(|it| serde_json::to_string(&it).ok()).collect();
            format(&part, &written, &defaults::<V>(&part).unwrap_or_default())
        }
        Err(Obstacle::Hidden) => RAW.into(),
        Err(Obstacle::Unreadable(path)) => panic!(
            "in table {name}, value{path} could never be read. A row cannot contain a \
             serde_json::Value, or use the serde attributes untagged, tag and flatten"
        ),
    };
    format!(r#"{{"name":{name},"number":{number},"key":{key},"value":{value}}}"#)
}

/// For each field of a struct, what it becomes if the row ends before it.
fn defaults<V: Serialize + DeserializeOwned>(part: &Part) -> Option<Vec<Option<Vec<u8>>>> {
    let (_, fields) = row::fields_of::<V>(part.samples.first()?)?;
    let default = |place: usize| {
        let (value, _) = row::fields_of::<V>(&fields[..place].concat())?;
        let bytes = row::encode(&value).ok()?;
        Some(row::fields_of::<V>(&bytes)?.1.get(place)?.to_vec())
    };
    Some((0..fields.len()).map(default).collect())
}

/// `written` is the JSON of samples, which tells a name from its aliases.
fn format(part: &Part, written: &str, defaults: &[Option<Vec<u8>>]) -> String {
    let inner = part.parts.iter().enumerate().map(|(place, part)| {
        let format = format(part, written, &[]);
        let mut names = part.names.clone();
        if names.len() > 1 {
            let own = names.iter().position(|name| written.contains(&json(name)));
            names.swap(0, own.unwrap_or(0));
        }
        let Some((name, aliases)) = names.split_first() else { return format };
        let (name, aliases, default) = (json(name), json(aliases), json(&defaults.get(place)));
        format!(r#"{{"name":{name},"aliases":{aliases},"format":{format},"default":{default}}}"#)
    });
    let inner = inner.collect::<Vec<_>>().join(",");
    match part.kind {
        Kind::Recursive(levels) => format!(r#"{{"recursive":{levels}}}"#),
        Kind::Own(Shape::Plain(name)) => json(name),
        Kind::Own(Shape::Option) => format!(r#"{{"option":{inner}}}"#),
        Kind::Own(Shape::List) => format!(r#"{{"list":{inner}}}"#),
        Kind::Own(Shape::Map) => format!(r#"{{"map":[{inner}]}}"#),
        Kind::Own(Shape::Tuple(_)) => format!(r#"{{"tuple":[{inner}]}}"#),
        Kind::Own(Shape::Struct(_)) => format!(r#"{{"struct":[{inner}]}}"#),
        Kind::Own(Shape::Enum(_)) => format!(r#"{{"enum":[{inner}]}}"#),
        Kind::Own(Shape::Any) => RAW.into(),
    }
}

fn json(value: &(impl Serialize + ?Sized)) -> String {
    serde_json::to_string(value).expect("it consists of texts and numbers")
}
