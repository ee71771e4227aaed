//! Converts stored bytes to JSON, in the form that serde_json gives the same value.

use std::io::Write as _;
use std::ops::Range;

use serde::Serialize;

use crate::format::{Coding, Format, Integer, Member};

/// Levels of a value. A description comes from a user, and must not exhaust the stack.
const DEPTH_MAX: usize = 1000;
/// Size of the JSON for one stored byte. A list of empty values could otherwise be of any size.
const BYTES_PER_BYTE: usize = 256;
/// Size of the JSON that any value may have, and that no value may exceed.
const BYTES: (usize, usize) = (1 << 20, 64 << 20);

/// Appends the value. After an error, `out` has an incomplete one.
pub(crate) fn write(format: &Format, bytes: &[u8], out: &mut Vec<u8>) -> Result<(), String> {
    write_parts(format, bytes, out, None)
}

/// Like [`write()`]. Adds to `parts` where each field or element of the value is in `out`.
pub(crate) fn write_parts(
    format: &Format,
    bytes: &[u8],
    out: &mut Vec<u8>,
    parts: Option<&mut Vec<Range<usize>>>,
) -> Result<(), String> {
    let end = out.len() + (bytes.len() * BYTES_PER_BYTE).clamp(BYTES.0, BYTES.1);
    let mut decoder = Decoder { rest: bytes, out, parts, end, depth: 0 };
    decoder.value(format, None)?;
    match decoder.rest.len() {
        0 => Ok(()),
        left => Err(format!("{left} bytes follow the value")),
    }
}

pub(crate) fn write_hex(bytes: &[u8], out: &mut Vec<u8>) {
    let digit = |half: u8| b"0123456789abcdef"[usize::from(half)];
    out.extend(b"{\"hex\":\"");
    out.extend(bytes.iter().flat_map(|byte| [digit(byte >> 4), digit(byte & 15)]));
    out.extend(b"\"}");
}

pub(crate) fn write_plain(value: &(impl Serialize + ?Sized), out: &mut Vec<u8>) {
    serde_json::to_writer(out, value).expect("it is a text or a number");
}

/// A format, and those that enclose it.
struct Scope<'a> {
    format: &'a Format,
    outer: Option<&'a Scope<'a>>,
}

struct Decoder<'a> {
    rest: &'a [u8],
    out: &'a mut Vec<u8>,
    parts: Option<&'a mut Vec<Range<usize>>>,
    /// The length that `out` may reach.
    end: usize,
    depth: usize,
}

impl<'a> Decoder<'a> {
    fn value(&mut self, format: &Format, outer: Option<&Scope<'_>>) -> Result<(), String> {
        self.depth += 1;
        if self.depth > DEPTH_MAX || self.out.len() > self.end {
            return Err("the value is too large or too deeply nested".to_owned());
        }
        let start = self.out.len();
        let scope = Some(&Scope { format, outer });
        match format {
            Format::Option(inner) => match self.flag()? {
                true => self.value(inner, scope)?,
                false => self.out.extend(b"null"),
            },
            Format::List(item) => {
                let count = self.length()?;
                self.each(*b"[]", 0..count, |own, _| own.value(item, scope))?;
            }
            Format::Map(pair) => {
                let count = self.length()?;
                self.each(*b"{}", 0..count, |own, _| own.entry(pair, scope))?;
            }
            Format::Tuple(parts) => self.each(*b"[]", parts, |own, it| own.value(it, scope))?,
            Format::Struct(fields) => self.each(*b"{}", fields, |own, field| {
                let is_missing = own.depth == 1 && own.rest.is_empty();
                own.member(field, field.default.as_deref().filter(|_| is_missing), scope)
            })?,
            Format::Record { size, fields } => {
                let bytes = self.take(*size)?;
                self.each(*b"{}", fields, |own, field| {
                    own.member(field, Some(bytes.get(field.at..).unwrap_or_default()), scope)
                })?;
            }
            Format::Enum(variants) => {
                let number = self.length()?;
                match variants.get(number).ok_or_else(|| format!("no variant {number} exists"))? {
                    Member { name, format: Format::Unit, .. } => write_plain(name, self.out),
                    variant => {
                        self.each(*b"{}", [variant], |own, it| own.member(it, None, scope))?
                    }
                }
            }
            Format::Recursive(levels) => {
                let found = std::iter::successors(scope, |scope| scope.outer).nth(*levels);
                let found = found.ok_or("the description refers to a type that it lacks")?;
                self.value(found.format, found.outer)?;
            }
            plain => self.plain(plain)?,
        }
        self.depth -= 1;
        if let (1, Some(parts)) = (self.depth, &mut self.parts) {
            parts.push(start..self.out.len());
        }
        Ok(())
    }

    fn plain(&mut self, format: &Format) -> Result<(), String> {
        match format {
            Format::Bool => write_plain(&self.flag()?, self.out),
            Format::Integer(integer) => self.integer(*integer)?,
            Format::Time(integer) => {
                let start = self.out.len();
                self.integer(*integer)?;
                let ms = text(&self.out.split_off(start))?.parse();
                write_plain(&time(ms.map_err(|_| "a time has more than 64 bits")?), self.out);
            }
            Format::F32 => write_float(f32::from_le_bytes(self.array()?), self.out),
            Format::F64 => write_float(f64::from_le_bytes(self.array()?), self.out),
            Format::Char | Format::String => write_plain(text(self.counted()?)?, self.out),
            Format::Bytes => write_hex(self.counted()?, self.out),
            Format::KeyString => write_plain(text(&self.escaped()?)?, self.out),
            Format::KeyBytes => write_hex(&self.escaped()?, self.out),
            Format::Array(size) => write_hex(self.take(*size)?, self.out),
            Format::Text => write_plain(text(std::mem::take(&mut self.rest))?, self.out),
            Format::Raw => write_hex(std::mem::take(&mut self.rest), self.out),
            Format::Json => {
                let json = text(std::mem::take(&mut self.rest))?;
                let parsed = serde_json::from_str::<serde::de::IgnoredAny>(json);
                parsed.map_err(|why| format!("it is not JSON: {why}"))?;
                self.out.extend(json.bytes().filter(|byte| !b"\r\n".contains(byte)));
            }
            _ => self.out.extend(b"null"),
        }
        Ok(())
    }

    fn each<T>(
        &mut self,
        [open, close]: [u8; 2],
        items: impl IntoIterator<Item = T>,
        mut write: impl FnMut(&mut Self, T) -> Result<(), String>,
    ) -> Result<(), String> {
        self.out.push(open);
        for (place, item) in items.into_iter().enumerate() {
            if place > 0 {
                self.out.push(b',');
            }
            write(self, item)?;
        }
        self.out.push(close);
        Ok(())
    }

    /// Writes the name and the value, which is in `bytes` or else follows in the row.
    fn member(
        &mut self,
        Member { name, format, .. }: &Member,
        bytes: Option<&[u8]>,
        scope: Option<&Scope<'_>>,
    ) -> Result<(), String> {
        write_plain(name, self.out);
        self.out.push(b':');
        let (end, depth, parts) = (self.end, self.depth, self.parts.as_deref_mut());
        let written = match bytes {
            Some(rest) => Decoder { rest, out: self.out, parts, end, depth }.value(format, scope),
            None => self.value(format, scope),
        };
        written.map_err(|why| if depth < 8 { format!("in {name:?}, {why}") } else { why })
    }

    /// A key that is no text becomes the text of its JSON.
    fn entry(&mut self, pair: &[Format; 2], scope: Option<&Scope<'_>>) -> Result<(), String> {
        let start = self.out.len();
        self.value(&pair[0], scope)?;
        if self.out[start] != b'"' {
            write_plain(text(&self.out.split_off(start))?, self.out);
        }
        self.out.push(b':');
        self.value(&pair[1], scope)
    }

    fn integer(&mut self, Integer { is_signed, bits, coding }: Integer) -> Result<(), String> {
        let append = |number: u128, byte: &u8| number << 8 | u128::from(*byte);
        let size = bits as usize / 8;
        let number = match coding {
            Coding::Varint if is_signed => {
                let zigzag = self.varint(bits)?;
                (zigzag >> 1) ^ (zigzag & 1).wrapping_neg()
            }
            Coding::Varint => self.varint(bits)?,
            Coding::LittleEndian => self.take(size)?.iter().rfold(0, append),
            Coding::Key => {
                self.take(size)?.iter().fold(0, append) ^ (u128::from(is_signed) << (bits - 1))
            }
        };
        let written = match is_signed {
            true => write!(self.out, "{}", (number << (128 - bits)).cast_signed() >> (128 - bits)),
            false => write!(self.out, "{number}"),
        };
        written.map_err(|why| why.to_string())
    }

    fn varint(&mut self, bits: u32) -> Result<u128, String> {
        let mut number = 0;
        for shift in (0..bits).step_by(7) {
            let [byte] = self.array()?;
            if bits - shift < 7 && byte >> (bits - shift) != 0 {
                break;
            }
            number |= u128::from(byte & 0x7f) << shift;
            if byte < 0x80 {
                return Ok(number);
            }
        }
        Err(format!("a number has more than {bits} bits"))
    }

    fn length(&mut self) -> Result<usize, String> {
        Ok(self.varint(32)? as usize)
    }

    fn flag(&mut self) -> Result<bool, String> {
        match self.array()? {
            [byte @ (0 | 1)] => Ok(byte == 1),
            [byte] => Err(format!("{byte} stands where 0 or 1 is expected")),
        }
    }

    fn counted(&mut self) -> Result<&'a [u8], String> {
        let size = self.length()?;
        self.take(size)
    }

    fn escaped(&mut self) -> Result<Vec<u8>, String> {
        let mut bytes = Vec::with_capacity(self.rest.len());
        loop {
            let plain = self.rest.iter().take_while(|byte| **byte != 0).count();
            bytes.extend(self.take(plain)?);
            match self.array()? {
                [0, 1] => return Ok(bytes),
                [0, 255] => bytes.push(0),
                _ => return Err("a string lacks its end".to_owned()),
            }
        }
    }

    fn array<const N: usize>(&mut self) -> Result<[u8; N], String> {
        Ok(self.take(N)?.try_into().expect("it has N bytes"))
    }

    fn take(&mut self, size: usize) -> Result<&'a [u8], String> {
        Ok(self.rest.split_off(..size).ok_or("the bytes end too early")?)
    }
}

fn text(bytes: &[u8]) -> Result<&str, &'static str> {
    std::str::from_utf8(bytes).map_err(|_| "a text is not UTF-8")
}

/// Unix milliseconds as in ISO 8601. Years before 1 and after 9999 are written as in PostgreSQL.
fn time(ms: i64) -> String {
    const DAY_MS: i64 = 86_400_000;
    // Days since 1 March of the year 0. In a year that begins then, a leap day is the last day.
    let (mut day, mut year, ms) = (ms.div_euclid(DAY_MS) + 719_468, 0, ms.rem_euclid(DAY_MS));
    for (years, days, most) in
        [(400, 146_097, i64::MAX), (100, 36_524, 3), (4, 1461, 24), (1, 365, 3)]
    {
        let count = day.div_euclid(days).min(most);
        (year, day) = (year + count * years, day - count * days);
    }
    // From March on, five months have 153 days.
    let month = (5 * day + 2) / 153;
    let (year, day, month) =
        (year + month / 10, day - (153 * month + 2) / 5 + 1, (month + 2) % 12 + 1);
    let (year, era) = if year > 0 { (year, "") } else { (1 - year, " BC") };
    let (hour, minute, second, ms) = (ms / 3_600_000, ms / 60_000 % 60, ms / 1000 % 60, ms % 1000);
    format!("{year:04}-{month:02}-{day:02}T{hour:02}:{minute:02}:{second:02}.{ms:03}Z{era}")
}

/// Numbers that JSON lacks become texts, as with PostgreSQL's `to_jsonb`.
fn write_float(number: impl Serialize + Into<f64> + Copy, out: &mut Vec<u8>) {
    match number.into() {
        f64::INFINITY => write_plain("Infinity", out),
        f64::NEG_INFINITY => write_plain("-Infinity", out),
        wide if wide.is_nan() => write_plain("NaN", out),
        _ => write_plain(&number, out),
    }
}
