//! Converts between UTF-8 and the encoding of the database, without errors.
//!
//! Databases of all encodings share the keys. A character that an encoding lacks must not make a
//! whole listing fail, so it is written as in JSON: `\u65e5`.

use std::borrow::Cow;
use std::ffi::c_int;
use std::fmt::Write as _;

use pgrx::prelude::*;

pub(crate) const UTF8: c_int = pg_sys::pg_enc::PG_UTF8 as c_int;
const SQL_ASCII: c_int = pg_sys::pg_enc::PG_SQL_ASCII as c_int;
/// A conversion makes a text at most this many times as long.
const GROWTH: usize = 4;

fn of_database() -> c_int {
    // SAFETY: reads a variable of this process.
    unsafe { pg_sys::GetDatabaseEncoding() }
}

/// Whether the database stores the bytes of UTF-8 unchanged.
pub(crate) fn is_utf8() -> bool {
    [UTF8, SQL_ASCII].contains(&of_database())
}

/// The text that stands in a key for something that cannot be shown, or its beginning.
pub(crate) fn substitute() -> &'static str {
    if is_utf8() { "\u{fffd}" } else { "\\u" }
}

/// The text in the encoding of the database; `None` if that lacks one of its characters.
pub(crate) fn exact(text: &str) -> Option<Cow<'_, [u8]>> {
    if text.is_ascii() || is_utf8() {
        return Some(Cow::Borrowed(text.as_bytes()));
    }
    whole(text.as_bytes(), UTF8, of_database()).map(Cow::Owned)
}

/// The text in the encoding of the database, with escapes for the characters that it lacks.
pub(crate) fn to_server(text: &str) -> Cow<'_, [u8]> {
    exact(text).unwrap_or_else(|| {
        let escaped = escaped(text, "\\");
        Cow::Owned(exact(&escaped).unwrap_or_default().into_owned())
    })
}

/// Replaces the characters that the database lacks by `backslash`, `u` and four digits.
pub(crate) fn escaped<'a>(text: &'a str, backslash: &str) -> Cow<'a, str> {
    if text.is_ascii() || is_utf8() {
        return Cow::Borrowed(text);
    }
    let (mut rest, mut out) = (text, String::new());
    let mut buffer = vec![0; text.len() * GROWTH + 1];
    loop {
        let (fits, others) =
            rest.split_at(convert(rest.as_bytes(), UTF8, of_database(), &mut buffer));
        out += fits;
        let Some(missing) = others.chars().next() else { return Cow::Owned(out) };
        for unit in missing.encode_utf16(&mut [0; 2]) {
            write!(out, "{backslash}u{unit:04x}").expect("writing to a String cannot fail");
        }
        rest = &others[missing.len_utf8()..];
    }
}

/// The name of a role. Roles belong to all databases, so it can be UTF-8 in any of them.
pub(crate) fn role_name(name: &[u8]) -> String {
    let converted = || whole(name, of_database(), UTF8).filter(|_| !is_utf8());
    match std::str::from_utf8(name) {
        Ok(name) => name.to_owned(),
        Err(_) => String::from_utf8_lossy(converted().as_deref().unwrap_or(name)).into_owned(),
    }
}

fn whole(source: &[u8], from: c_int, to: c_int) -> Option<Vec<u8>> {
    let mut buffer = vec![0; source.len() * GROWTH + 1];
    let is_whole = convert(source, from, to, &mut buffer) == source.len();
    buffer.truncate(buffer.iter().position(|byte| *byte == 0)?);
    is_whole.then_some(buffer)
}

/// Converts as much as possible into `buffer`, and returns how many bytes of `source` that were.
fn convert(source: &[u8], from: c_int, to: c_int, buffer: &mut [u8]) -> usize {
    let length = |bytes: &[u8]| c_int::try_from(bytes.len()).unwrap_or(c_int::MAX);
    // SAFETY: the catalog is read only inside a transaction. The lengths belong to the slices, and
    // the conversion does not write to the source.
    unsafe {
        let function = match pg_sys::IsTransactionState() {
            true => pg_sys::FindDefaultConversionProc(from, to),
            false => pg_sys::InvalidOid,
        };
        if function == pg_sys::InvalidOid {
            return source.iter().take_while(|byte| byte.is_ascii()).count();
        }
        let (start, size, room) = (source.as_ptr().cast_mut(), length(source), length(buffer));
        let out = buffer.as_mut_ptr();
        pg_sys::pg_do_encoding_conversion_buf(function, from, to, start, size, out, room, true)
            .unsigned_abs() as usize
    }
}
