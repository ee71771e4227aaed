//! Reads and validates a description.

use std::fmt;

use serde::Deserialize;
use serde_json::Value;

use crate::format::Format;

/// Size of a description.
const BYTES_MAX: usize = 1 << 20;
/// Number of its tables.
const TABLES_MAX: usize = 1024;

/// The tables of a module.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Layout {
    /// Ordered by prefix. No prefix begins with another one.
    pub(crate) tables: Vec<Table>,
    /// The tables that only `migrate` reads.
    pub(crate) old_tables: Vec<Table>,
    /// A command in the compact format.
    pub(crate) command: Option<Format>,
    text: String,
}

/// The rows whose keys begin with the same bytes.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub struct Table {
    /// Its name.
    pub name: String,
    pub(crate) number: Option<u8>,
    #[serde(default)]
    prefix: String,
    pub(crate) key: Format,
    pub(crate) value: Format,
    /// One line for each part that the formats show only as bytes.
    pub(crate) hidden: Option<String>,
}

#[derive(Deserialize)]
struct Description {
    tables: Vec<Value>,
    #[serde(default)]
    old_tables: Vec<Value>,
    command: Option<Format>,
}

impl Layout {
    /// Reads the text that a module has returned.
    ///
    /// # Errors
    /// When it is malformed, or two tables have the same name or the same rows.
    pub fn parse(text: &str) -> Result<Layout, String> {
        let too_large = || format!("at most {TABLES_MAX} tables and {BYTES_MAX} bytes are allowed");
        let text = Some(text).filter(|text| text.len() <= BYTES_MAX).ok_or_else(too_large)?;
        let Description { tables, old_tables, command } =
            serde_json::from_str(text).map_err(|why| why.to_string())?;
        if tables.len() + old_tables.len() > TABLES_MAX {
            return Err(too_large());
        }
        let parse = |all: &[Value]| all.iter().map(Table::parse).collect::<Result<Vec<_>, _>>();
        let mut tables = parse(&tables)?;
        tables.sort_by(|a, b| a.prefix().cmp(b.prefix()));
        for (place, a) in tables.iter().enumerate() {
            for b in &tables[place + 1..] {
                if b.prefix().starts_with(a.prefix()) {
                    return Err(format!(
                        "{a} and {b} share rows; give each its own number or prefix"
                    ));
                }
                if a.name.eq_ignore_ascii_case(&b.name) {
                    return Err(format!("{a} and {b} have one name; rename one of them"));
                }
            }
        }
        Ok(Layout { tables, old_tables: parse(&old_tables)?, command, text: text.to_owned() })
    }

    /// The text that was parsed.
    pub fn text(&self) -> &str {
        &self.text
    }

    /// The tables, in the order of their rows.
    pub fn tables(&self) -> &[Table] {
        &self.tables
    }

    /// The position in [`Layout::tables`] of the table that contains this row.
    pub fn place_of(&self, key: &[u8]) -> Option<usize> {
        let place = self.tables.partition_point(|table| table.prefix() <= key).checked_sub(1)?;
        key.starts_with(self.tables[place].prefix()).then_some(place)
    }
}

impl Table {
    fn parse(json: &Value) -> Result<Table, String> {
        let name = &json["name"];
        for part in ["key", "value"] {
            if Format::deserialize(&json[part]).is_err() {
                return Err(format!(
                    "the {part} of table {name} is {:.200}, which is no format; docs/FORMATS.md \
                     lists them",
                    json[part].to_string()
                ));
            }
        }
        let table = Table::deserialize(json).map_err(|why| format!("table {name}: {why}"))?;
        if table.number.is_some() && !table.prefix.is_empty() {
            return Err(format!("table {name} has a number and a prefix; give only one"));
        }
        Ok(table)
    }

    /// The first bytes of its keys.
    pub fn prefix(&self) -> &[u8] {
        self.number.as_ref().map_or(self.prefix.as_bytes(), std::slice::from_ref)
    }
}

impl fmt::Display for Table {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.number {
            Some(number) => write!(f, "table {:?} (number {number})", self.name),
            None => write!(f, "table {:?} (prefix {:?})", self.name, self.prefix),
        }
    }
}
