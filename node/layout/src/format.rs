//! The formats in which keys and values are stored.

use std::fmt;

use serde::Deserialize;

#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Format {
    Unit,
    Bool,
    F32,
    F64,
    Char,
    String,
    Bytes,
    KeyString,
    KeyBytes,
    /// All remaining bytes, as UTF-8.
    Text,
    /// All remaining bytes, as JSON.
    Json,
    /// All remaining bytes, whose meaning is unknown.
    Raw,
    /// So many bytes.
    Array(usize),
    /// Unix milliseconds.
    Time(Integer),
    Option(Box<Format>),
    List(Box<Format>),
    Map(Box<[Format; 2]>),
    Tuple(Vec<Format>),
    Struct(Vec<Member>),
    /// A struct as it is in memory.
    Record {
        size: usize,
        fields: Vec<Member>,
    },
    Enum(Vec<Member>),
    /// The format that encloses this one, so many levels further out.
    Recursive(usize),
    #[serde(untagged)]
    Integer(Integer),
}

/// A field or a variant.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub(crate) struct Member {
    pub(crate) name: String,
    #[serde(default)]
    pub(crate) aliases: Vec<String>,
    pub(crate) format: Format,
    /// The bytes that stand for a field if the row ends before it.
    pub(crate) default: Option<Vec<u8>>,
    /// The offset in a [`Format::Record`].
    #[serde(default)]
    pub(crate) at: usize,
}

impl Member {
    pub(crate) fn is(&self, other: &Member) -> bool {
        let has = |name: &String| *name == other.name || other.aliases.contains(name);
        has(&self.name) || self.aliases.iter().any(has)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(try_from = "String")]
pub(crate) struct Integer {
    pub(crate) is_signed: bool,
    pub(crate) bits: u32,
    pub(crate) coding: Coding,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Coding {
    Varint,
    LittleEndian,
    /// Big endian, with the sign inverted.
    Key,
}

impl TryFrom<String> for Integer {
    type Error = String;

    fn try_from(text: String) -> Result<Integer, String> {
        let (rest, coding) = match (text.strip_suffix("le"), text.strip_suffix("key")) {
            (Some(rest), _) => (rest, Coding::LittleEndian),
            (_, Some(rest)) => (rest, Coding::Key),
            _ if text == "u8" || text == "i8" => (&*text, Coding::LittleEndian),
            _ => (&*text, Coding::Varint),
        };
        match rest.strip_prefix(['u', 'i']).and_then(|bits| bits.parse().ok()) {
            Some(bits @ (8 | 16 | 32 | 64 | 128)) => {
                Ok(Integer { is_signed: text.starts_with('i'), bits, coding })
            }
            _ => Err(text),
        }
    }
}

impl fmt::Display for Format {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Format::Integer(Integer { is_signed, bits, coding }) => {
                let end = if *coding == Coding::LittleEndian && *bits > 8 { "le" } else { "" };
                return write!(f, "{}{bits}{end}", if *is_signed { 'i' } else { 'u' });
            }
            Format::Array(size) => return write!(f, "{size} bytes"),
            Format::Tuple(parts) => return write!(f, "a tuple of {}", parts.len()),
            Format::Record { size, .. } => return write!(f, "a struct of {size} bytes"),
            Format::Time(ms) => return write!(f, "a time in {}", Format::Integer(*ms)),
            Format::Unit => "nothing",
            Format::Bool => "bool",
            Format::F32 => "f32",
            Format::F64 => "f64",
            Format::Char => "char",
            Format::String | Format::KeyString => "a string",
            Format::Bytes | Format::KeyBytes | Format::Raw => "bytes",
            Format::Text => "text",
            Format::Json => "JSON",
            Format::Option(_) => "an option",
            Format::List(_) => "a list",
            Format::Map(_) => "a map",
            Format::Struct(_) => "a struct",
            Format::Enum(_) => "an enum",
            Format::Recursive(_) => "a recursive type",
        })
    }
}
