//! A value of EDN or JSON.

use std::fmt::{self, Write as _};

use serde_json::Value as Json;

use crate::atoms::{Atom, Atoms, INTEGER_MIN};

/// A message quotes this number of characters of a value.
const QUOTED_MAX: usize = 80;

#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) enum Value {
    #[default]
    Nil,
    Integer(i64),
    /// A keyword with its colon, a symbol, a truth value or another number.
    Word(String),
    Text(String),
    /// A vector, a list or a set.
    List(Vec<Value>),
    /// Keys and values alternate.
    Map(Vec<Value>),
}

impl Value {
    /// The name of a keyword, which is a text in JSON. Empty for other values.
    pub(crate) fn name(&self) -> &str {
        match self {
            Value::Word(text) | Value::Text(text) => text.strip_prefix(':').unwrap_or(text),
            _ => "",
        }
    }

    pub(crate) fn integer<T: TryFrom<i64>>(&self) -> Option<T> {
        if let Value::Integer(number) = self { T::try_from(*number).ok() } else { None }
    }

    pub(crate) fn items(&self) -> Option<&[Value]> {
        if let Value::List(items) = self { Some(items) } else { None }
    }

    /// A field of a map.
    pub(crate) fn get(&self, name: &str) -> &Value {
        let Value::Map(items) = self else { return &Value::Nil };
        items.chunks_exact(2).find(|it| it[0].name() == name).map_or(&Value::Nil, |it| &it[1])
    }

    pub(crate) fn atom(&self, atoms: &mut Atoms) -> Atom {
        let integer = self.integer().filter(|it| *it >= INTEGER_MIN);
        integer.unwrap_or_else(|| atoms.of_text(self.to_string()))
    }

    /// A key that a map has twice.
    pub(crate) fn repeated_key(&self) -> Option<&str> {
        let Value::Map(items) = self else { return None };
        let mut names = Vec::from_iter(items.iter().step_by(2).map(Value::name));
        names.sort_unstable_by_key(|it| (it.len(), *it));
        names.windows(2).find(|it| it[0] == it[1] && !it[0].is_empty()).map(|it| it[0])
    }

    pub(crate) fn of_json(json: Json) -> Value {
        let field = |(name, value)| [Value::Word(format!(":{name}")), Value::of_json(value)];
        match json {
            Json::Null => Value::Nil,
            Json::String(text) => Value::Text(text),
            Json::Array(items) => Value::List(items.into_iter().map(Value::of_json).collect()),
            Json::Object(fields) => Value::Map(fields.into_iter().flat_map(field).collect()),
            Json::Bool(_) | Json::Number(_) => Value::Word(json.to_string()),
        }
    }

    /// Texts lose their control characters, so that they can be printed.
    pub(crate) fn json(&self) -> Json {
        match self {
            Value::Nil => Json::Null,
            Value::Integer(number) => (*number).into(),
            Value::Word(word) => word.parse().map_or_else(|_| self.to_string().into(), Json::Bool),
            Value::Text(text) => text.replace(char::is_control, " ").into(),
            Value::List(items) => items.iter().map(Value::json).collect(),
            Value::Map(all) => all.chunks_exact(2).map(|it| (it[0].name(), it[1].json())).collect(),
        }
    }

    /// A text as it is, and the beginning of any other value except nil.
    pub(crate) fn in_words(&self) -> Option<String> {
        match self {
            Value::Nil => None,
            Value::Text(text) => Some(text.clone()),
            other => Some(other.quoted()),
        }
    }

    /// The beginning of the value, for a message.
    pub(crate) fn quoted(&self) -> String {
        let mut text = self.to_string();
        if let Some((end, _)) = text.char_indices().nth(QUOTED_MAX) {
            text.replace_range(end.., "...");
        }
        text
    }
}

/// Writes EDN. The fields of a map are sorted, so that equal maps have the same text.
impl fmt::Display for Value {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let joined = |items: &[Value]| Vec::from_iter(items.iter().map(Value::to_string)).join(" ");
        match self {
            Value::Nil => f.write_str("nil"),
            Value::Integer(number) => write!(f, "{number}"),
            Value::Word(word) => f.write_str(&word.replace(char::is_control, "\u{fffd}")),
            Value::Text(text) => {
                f.write_char('"')?;
                text.chars().try_for_each(|it| match it {
                    '"' | '\\' => write!(f, "\\{it}"),
                    _ if it.is_control() => write!(f, "\\u{:04x}", u32::from(it)),
                    _ => f.write_char(it),
                })?;
                f.write_char('"')
            }
            Value::List(items) => {
                f.write_char('[')?;
                items.iter().take(1).try_for_each(|it| it.fmt(f))?;
                items.iter().skip(1).try_for_each(|it| write!(f, " {it}"))?;
                f.write_char(']')
            }
            Value::Map(items) => {
                let mut fields = Vec::from_iter(items.chunks(2).map(joined));
                fields.sort();
                write!(f, "{{{}}}", fields.join(", "))
            }
        }
    }
}
