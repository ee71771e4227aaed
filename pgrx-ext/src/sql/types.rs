//! The SQL types `text` and `jsonb`, converted to UTF-8 and back for any database encoding.
//!
//! Keys and values are shared between databases, so they are UTF-8 everywhere except in SQL. pgrx's
//! own `&str` conversion fails if the database encoding is not UTF-8.
//!
//! Machines get the text of a `jsonb` exactly as PostgreSQL prints it, and numbers keep all digits,
//! because this code does not parse them. pgrx's own type converts numbers to floating point.

use std::ffi::{CStr, CString, c_char, c_int};

use pgrx::callconv::{Arg, ArgAbi, BoxRet, FcInfo};
use pgrx::datum::Datum;
use pgrx::fcinfo::direct_function_call_as_datum;
use pgrx::pg_sys::panic::CaughtError;
use pgrx::pgrx_sql_entity_graph::metadata::{
    ArgumentError, ReturnsError, ReturnsRef, SqlMappingRef, SqlTranslatable, TypeOrigin,
};
use pgrx::prelude::*;

use crate::encoding::{self, UTF8};
use crate::sql_error::SqlError;

/// A `text` argument or result. A result has escapes for the characters that the database lacks.
pub(crate) struct Text(pub(crate) String);

impl Text {
    /// # Errors
    /// Raises a PostgreSQL error if the text cannot be converted to UTF-8.
    pub(crate) fn from_server(bytes: &[u8]) -> Text {
        let length = c_int::try_from(bytes.len()).expect("a datum is below 1 GiB");
        // SAFETY: pointer and length belong to a slice. The result is the same pointer if no
        // conversion was needed, otherwise a new null-terminated string.
        let utf8 = unsafe {
            let converted = pg_sys::pg_server_to_any(bytes.as_ptr().cast::<c_char>(), length, UTF8);
            if std::ptr::eq(converted.cast::<u8>(), bytes.as_ptr()) {
                bytes
            } else {
                CStr::from_ptr(converted).to_bytes()
            }
        };
        // The database encoding SQL_ASCII allows any bytes.
        match std::str::from_utf8(utf8) {
            Ok(text) => Text(text.to_owned()),
            Err(_) => SqlError::not_utf8().raise(),
        }
    }

    fn into_server(self) -> Option<pg_sys::Datum> {
        (&*encoding::to_server(&self.0)).into_datum()
    }
}

impl FromDatum for Text {
    unsafe fn from_polymorphic_datum(
        datum: pg_sys::Datum,
        is_null: bool,
        kind: pg_sys::Oid,
    ) -> Option<Text> {
        // SAFETY: `text` and `bytea` have the same layout.
        let bytes = unsafe { <&[u8]>::from_polymorphic_datum(datum, is_null, kind) };
        bytes.map(Text::from_server)
    }
}

impl IntoDatum for Text {
    fn into_datum(self) -> Option<pg_sys::Datum> {
        self.into_server()
    }

    fn type_oid() -> pg_sys::Oid {
        pg_sys::TEXTOID
    }
}

// SAFETY: `text` and `bytea` have the same layout, and the SQL type below is `text`.
unsafe impl<'fcx> ArgAbi<'fcx> for Text {
    unsafe fn unbox_arg_unchecked(arg: Arg<'_, 'fcx>) -> Self {
        // SAFETY: the argument is a varlena, see above.
        let bytes: Option<&[u8]> = unsafe { arg.unbox_arg_using_from_datum() };
        Text::from_server(bytes.expect("PostgreSQL calls with NULL only where Option stands"))
    }
}

// SAFETY: the SQL type below is `text`.
unsafe impl BoxRet for Text {
    unsafe fn box_into<'fcx>(self, fcinfo: &mut FcInfo<'fcx>) -> Datum<'fcx> {
        match self.into_server() {
            // SAFETY: the datum is a varlena in the current memory context.
            Some(datum) => unsafe { fcinfo.return_raw_datum(datum) },
            None => fcinfo.return_null(),
        }
    }
}

// SAFETY: maps to the PostgreSQL type `text`, which has this layout.
unsafe impl SqlTranslatable for Text {
    const TYPE_IDENT: &'static str = pgrx::pgrx_resolved_type!(Text);
    const TYPE_ORIGIN: TypeOrigin = TypeOrigin::External;
    const ARGUMENT_SQL: Result<SqlMappingRef, ArgumentError> = Ok(SqlMappingRef::literal("TEXT"));
    const RETURN_SQL: Result<ReturnsRef, ReturnsError> =
        Ok(ReturnsRef::One(SqlMappingRef::literal("TEXT")));
}

/// A `jsonb` argument or result.
pub(crate) struct Json(pub(crate) String);

impl Json {
    /// Serialises a value. Its strings get escapes for the characters that the database lacks.
    pub(crate) fn of(value: &serde_json::Value) -> Json {
        Json::shown(&value.to_string())
    }

    /// Like [`Json::of`], for valid JSON. A `jsonb` cannot contain a zero byte or half of a
    /// surrogate pair, so the strings get escapes for these, too.
    pub(crate) fn shown(json: &str) -> Json {
        let unit = |text: &str| u16::from_str_radix(text.strip_prefix(r"\u")?.get(..4)?, 16).ok();
        let (mut rest, mut out) = (json, String::with_capacity(json.len()));
        while let Some(at) = rest.find('\\') {
            let plain = if unit(&rest[at..]).is_some() { at } else { at + 2 };
            out += &rest[..plain];
            rest = &rest[plain..];
            let units = std::iter::from_fn(|| unit(rest).inspect(|_| rest = &rest[6..]));
            out.extend(char::decode_utf16(units).map(|decoded| match decoded {
                Ok('\0') => r"\\0".to_owned(),
                Ok(ascii @ ..='\x7f') => format!(r"\u{:04x}", u32::from(ascii)),
                Ok(other) => other.to_string(),
                Err(half) => format!(r"\\u{:04x}", half.unpaired_surrogate()),
            }));
        }
        Json(encoding::escaped(&(out + rest), r"\\").into_owned())
    }
}

/// Calls the input function of a built-in type. If it refuses the text, returns its message.
pub(crate) fn parse(
    input: unsafe fn(pg_sys::FunctionCallInfo) -> pg_sys::Datum,
    text: &str,
) -> Result<Option<pg_sys::Datum>, String> {
    let class = |code: PgSqlErrorCode| code as isize & 0xfff;
    let refusals = [
        PgSqlErrorCode::ERRCODE_INVALID_TEXT_REPRESENTATION,
        PgSqlErrorCode::ERRCODE_PROGRAM_LIMIT_EXCEEDED,
    ];
    let text = CString::new(encoding::to_server(text)).map_err(|why| why.to_string())?;
    let arguments = [text.as_ptr().into(), 0.into(), (-1).into()].map(Some);
    // SAFETY: these are the arguments of an input function. It holds nothing but memory, so its
    // error needs no subtransaction.
    PgTryBuilder::new(|| Ok(unsafe { direct_function_call_as_datum(input, &arguments) }))
        .catch_others(|caught| match caught {
            CaughtError::PostgresError(it)
                if refusals.map(class).contains(&class(it.sql_error_code())) =>
            {
                Err(it.message().to_owned())
            }
            other => other.rethrow(),
        })
        .execute()
}

impl FromDatum for Json {
    unsafe fn from_polymorphic_datum(
        datum: pg_sys::Datum,
        is_null: bool,
        _type: pg_sys::Oid,
    ) -> Option<Json> {
        if is_null {
            return None;
        }
        // SAFETY: the datum is a jsonb. jsonb_out also accepts toasted values. It returns a
        // null-terminated string, which is copied at once.
        unsafe {
            let text = direct_function_call_as_datum(pg_sys::jsonb_out, &[Some(datum)])?;
            let text = CStr::from_ptr(text.cast_mut_ptr());
            Some(Json(Text::from_server(text.to_bytes()).0))
        }
    }
}

impl IntoDatum for Json {
    fn into_datum(self) -> Option<pg_sys::Datum> {
        let text = CString::new(self.0).expect("JSON text has no zero byte");
        // SAFETY: both functions take a null-terminated string and copy the data that they keep.
        unsafe {
            let length = i32::try_from(text.count_bytes()).expect("answers are below 1 GiB");
            let text = pg_sys::pg_any_to_server(text.as_ptr(), length, UTF8);
            let text = pg_sys::Datum::from(text.cast_const());
            direct_function_call_as_datum(pg_sys::jsonb_in, &[Some(text)])
        }
    }

    fn type_oid() -> pg_sys::Oid {
        pg_sys::JSONBOID
    }
}

// SAFETY: the SQL type below is `jsonb`.
unsafe impl<'fcx> ArgAbi<'fcx> for Json {
    unsafe fn unbox_arg_unchecked(arg: Arg<'_, 'fcx>) -> Self {
        // SAFETY: the argument is a jsonb, see above.
        let json: Option<Json> = unsafe { arg.unbox_arg_using_from_datum() };
        json.expect("PostgreSQL calls with NULL only where Option stands")
    }
}

// SAFETY: the SQL type below is `jsonb`.
unsafe impl BoxRet for Json {
    unsafe fn box_into<'fcx>(self, fcinfo: &mut FcInfo<'fcx>) -> Datum<'fcx> {
        match self.into_datum() {
            // SAFETY: the datum is a jsonb in the current memory context.
            Some(datum) => unsafe { fcinfo.return_raw_datum(datum) },
            None => fcinfo.return_null(),
        }
    }
}

// SAFETY: maps to the PostgreSQL type that the functions above read and write.
unsafe impl SqlTranslatable for Json {
    const TYPE_IDENT: &'static str = pgrx::pgrx_resolved_type!(Json);
    const TYPE_ORIGIN: TypeOrigin = TypeOrigin::External;
    const ARGUMENT_SQL: Result<SqlMappingRef, ArgumentError> = Ok(SqlMappingRef::literal("JSONB"));
    const RETURN_SQL: Result<ReturnsRef, ReturnsError> =
        Ok(ReturnsRef::One(SqlMappingRef::literal("JSONB")));
}
