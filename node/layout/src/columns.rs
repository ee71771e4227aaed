//! Divides the rows of a table into columns, and finds the stored bytes of a value in a key.

use std::ops::Range;

use crate::format::{Coding, Format, Integer};
use crate::json;
use crate::tables::Table;

/// PostgreSQL gives these columns to every table.
const RESERVED: [&str; 6] = ["tableoid", "ctid", "xmin", "xmax", "cmin", "cmax"];

/// The type of a column.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "they are the types of SQL")]
pub enum ColumnType {
    Boolean,
    Bigint,
    Numeric,
    Real,
    Double,
    Text,
    Bytea,
    Timestamp,
    Json,
}

/// A part of a key or of a value.
#[derive(Clone, Debug)]
pub struct Column {
    /// Unique in its table.
    pub name: String,
    /// Its names in earlier versions of the module.
    pub aliases: Vec<String>,
    /// Its type.
    pub kind: ColumnType,
    /// Whether it is a part of the key.
    pub is_key: bool,
    /// Whether a value of it, and of each column before it, gives the beginning of a key.
    pub is_searchable: bool,
    is_optional: bool,
    /// Without the option and the time around an integer.
    format: Format,
}

impl Table {
    /// The columns of the key, and then those of the value.
    pub fn columns(&self) -> Vec<Column> {
        let mut columns = columns_of(&self.key, "key");
        let (mut is_searchable, mut offset) = (true, 0);
        for (place, column) in columns.iter_mut().enumerate() {
            if let Format::Record { fields, .. } = &self.key {
                is_searchable &= fields[place].at == offset && column.size().is_some();
                offset = offset.saturating_add(column.size().unwrap_or(0));
            }
            is_searchable &= column.is_sorted()
                || matches!(column.format, Format::Integer(_) | Format::String | Format::Bytes);
            (column.is_key, column.is_searchable) = (true, is_searchable);
        }
        columns.extend(columns_of(&self.value, "value"));
        let mut taken = std::collections::BTreeSet::from(RESERVED.map(String::from));
        for column in &mut columns {
            while column.name.is_empty() || !taken.insert(column.name.clone()) {
                column.name.push('_');
            }
        }
        columns
    }

    /// Appends a whole key or a value to `out` as JSON. Returns the place of each of its columns.
    ///
    /// # Errors
    /// When the bytes do not fit the description.
    pub fn cells(
        &self,
        is_key: bool,
        bytes: &[u8],
        out: &mut Vec<u8>,
    ) -> Result<Vec<Range<usize>>, String> {
        let (format, skipped) =
            if is_key { (&self.key, self.prefix().len()) } else { (&self.value, 0) };
        let (start, mut parts) = (out.len(), Vec::new());
        let is_divided =
            matches!(format, Format::Tuple(_) | Format::Struct(_) | Format::Record { .. });
        let bytes = bytes.get(skipped..).unwrap_or_default();
        json::write_parts(format, bytes, out, is_divided.then_some(&mut parts))?;
        if !is_divided && *format != Format::Unit {
            parts.push(start..out.len());
        }
        Ok(parts)
    }
}

fn columns_of(format: &Format, name: &str) -> Vec<Column> {
    match format {
        Format::Unit => Vec::new(),
        Format::Tuple(parts) => {
            (1..).zip(parts).map(|(n, it)| Column::new(&format!("{name}_{n}"), &[], it)).collect()
        }
        Format::Struct(fields) | Format::Record { fields, .. } => {
            fields.iter().map(|it| Column::new(&it.name, &it.aliases, &it.format)).collect()
        }
        _ => vec![Column::new(name, &[], format)],
    }
}

impl Column {
    fn new(name: &str, aliases: &[String], whole: &Format) -> Column {
        let (format, is_optional) = match whole {
            Format::Option(inner) => (&**inner, true),
            _ => (whole, false),
        };
        let kind = match format {
            Format::Bool => ColumnType::Boolean,
            Format::Integer(it) if it.bits - u32::from(it.is_signed) < 64 => ColumnType::Bigint,
            Format::Integer(_) => ColumnType::Numeric,
            Format::F32 => ColumnType::Real,
            Format::F64 => ColumnType::Double,
            Format::Char | Format::String | Format::KeyString | Format::Text => ColumnType::Text,
            Format::Enum(all) if all.iter().all(|it| it.format == Format::Unit) => ColumnType::Text,
            Format::Bytes | Format::KeyBytes | Format::Raw | Format::Array(_) => ColumnType::Bytea,
            Format::List(item) if item.to_string() == "u8" => ColumnType::Bytea,
            Format::Time(_) => ColumnType::Timestamp,
            _ => ColumnType::Json,
        };
        let format =
            if let Format::Time(ms) = format { Format::Integer(*ms) } else { format.clone() };
        let (name, aliases) = (name.to_owned(), aliases.to_vec());
        Column { name, aliases, kind, is_key: false, is_searchable: false, is_optional, format }
    }

    /// Whether the stored bytes sort like the values.
    pub fn is_sorted(&self) -> bool {
        match self.format {
            Format::Integer(it) => it.coding == Coding::Key || (it.bits == 8 && !it.is_signed),
            Format::Bool | Format::Array(_) | Format::KeyString | Format::KeyBytes => true,
            _ => self.is_rest(),
        }
    }

    /// Whether it takes all remaining bytes, so that one value can begin with another.
    pub fn is_rest(&self) -> bool {
        matches!(self.format, Format::Text | Format::Raw)
    }

    fn size(&self) -> Option<usize> {
        match self.format {
            Format::Integer(it) if it.coding != Coding::Varint => Some(it.bits as usize / 8),
            Format::Bool => Some(1),
            Format::Array(size) => Some(size),
            _ => None,
        }
    }

    /// The bytes of a value next to a decimal number, and whether the two are equal. A text that
    /// is no number counts as infinite. `None` if the column has no integers.
    pub fn nearest(&self, decimal: &str) -> Option<(Vec<u8>, bool)> {
        let Format::Integer(Integer { is_signed, bits, coding }) = self.format else { return None };
        let (whole, fraction) = decimal.split_once('.').unwrap_or((decimal, ""));
        let (is_negative, wanted) = (whole.starts_with('-'), whole.trim_start_matches('-').parse());
        let sign_bit = u128::from(is_signed) << (bits - 1);
        let limit = if is_negative { sign_bit } else { (u128::MAX >> (128 - bits)) - sign_bit };
        let size = wanted.clone().unwrap_or(limit).min(limit);
        let number = if is_negative { size.wrapping_neg() } else { size };
        let bytes = match coding {
            Coding::Key => (number ^ sign_bit).to_be_bytes()[16 - bits as usize / 8..].to_vec(),
            Coding::LittleEndian => number.to_le_bytes()[..bits as usize / 8].to_vec(),
            Coding::Varint if is_signed => varint(number << 1 ^ (number >> 127).wrapping_neg()),
            Coding::Varint => varint(number),
        };
        Some((bytes, wanted == Ok(size) && fraction.bytes().all(|digit| digit == b'0')))
    }

    /// The bytes that a key contains for a text, bytes, or a result of [`Column::nearest`].
    pub fn stored(&self, value: &[u8]) -> Vec<u8> {
        let mut bytes = Vec::from_iter(self.is_optional.then_some(1));
        match self.format {
            Format::KeyString | Format::KeyBytes => {
                let pieces: Vec<&[u8]> = value.split(|byte| *byte == 0).collect();
                bytes.extend(pieces.join(&[0, 255][..]));
                bytes.extend([0, 1]);
            }
            Format::String | Format::Bytes => {
                bytes.extend(varint(value.len() as u128));
                bytes.extend(value);
            }
            _ => bytes.extend(value),
        }
        bytes
    }

    /// Whether a value of this column can be as long as these bytes.
    pub fn has_size_of(&self, bytes: &[u8]) -> bool {
        self.size().is_none_or(|size| size == bytes.len())
    }

    /// The last value before `bound`, if `bound` is longer than the values of this column. In a
    /// key, its other bytes would be compared with the next column.
    pub fn last_before<'a>(&self, bound: &'a [u8]) -> Option<&'a [u8]> {
        self.size().filter(|size| *size < bound.len()).map(|size| &bound[..size])
    }
}

fn varint(mut number: u128) -> Vec<u8> {
    let mut bytes = Vec::new();
    while number >= 0x80 {
        bytes.push(number as u8 | 0x80);
        number >>= 7;
    }
    bytes.push(number as u8);
    bytes
}
