//! Converts the JSON of a field to the value of its column.

use pgrx::prelude::*;

use crate::sql::types::{Json, Text, parse};

/// `None` stands for NULL. The error says why the column cannot hold the value.
pub(super) fn datum(json: &[u8], type_id: pg_sys::Oid) -> Result<Option<pg_sys::Datum>, String> {
    let json = std::str::from_utf8(json).map_err(|why| why.to_string())?;
    let plain = json.trim_matches('"');
    Ok(match type_id {
        _ if json == "null" => None,
        pg_sys::BOOLOID => (json == "true").into_datum(),
        pg_sys::INT8OID => {
            json.parse::<i64>().map_err(|_| format!("{json} needs the type numeric"))?.into_datum()
        }
        pg_sys::FLOAT4OID => plain.parse::<f32>().map_err(|why| why.to_string())?.into_datum(),
        pg_sys::FLOAT8OID => plain.parse::<f64>().map_err(|why| why.to_string())?.into_datum(),
        pg_sys::NUMERICOID => parse(pg_sys::numeric_in, json)?,
        pg_sys::TIMESTAMPTZOID => {
            parse(pg_sys::timestamptz_in, &plain.replace('T', " ").replace('Z', "+00"))?
        }
        pg_sys::TEXTOID => {
            let text: String = serde_json::from_str(json).map_err(|why| why.to_string())?;
            Text(text.replace('\0', "\u{fffd}")).into_datum()
        }
        pg_sys::BYTEAOID => match json.split('"').nth(3) {
            Some(hex) => parse(pg_sys::byteain, &format!("\\x{hex}"))?,
            None => {
                serde_json::from_str::<Vec<u8>>(json).map_err(|why| why.to_string())?.into_datum()
            }
        },
        _ => parse(pg_sys::jsonb_in, &Json::shown(json).0)?,
    })
}
