//! Reads the TOML file of `--config`. Its values are parsed like those of the flags.

use std::collections::BTreeMap;

use pgraft_node::settings::units;
use serde::de::{DeserializeOwned, Error, IgnoredAny};
use serde::{Deserialize, Deserializer};
use toml::{Spanned, Value};

use super::PartialSettings;

pub(super) fn parse(bytes: &[u8]) -> Result<PartialSettings, String> {
    toml::from_str(&normalized(bytes)?).map_err(|error| error.to_string())
}

/// Parses a file that may also contain the settings of `T`, which have these names.
pub(crate) fn parse_with<T: DeserializeOwned>(
    bytes: &[u8],
    names: &[&str],
) -> Result<(PartialSettings, T), String> {
    let text = normalized(bytes)?;
    let failed = |error: toml::de::Error| error.to_string();
    let more = toml::from_str(&text).map_err(failed)?;
    let entries: BTreeMap<Spanned<String>, Spanned<IgnoredAny>> =
        toml::from_str(&text).map_err(failed)?;
    // The settings of `T` are replaced by spaces, so that errors still show their line.
    let mut rest = text.into_bytes();
    for (name, value) in entries.iter().filter(|(name, _)| names.contains(&&**name.get_ref())) {
        let entry = rest.get_mut(name.span().start..value.span().end).unwrap_or_default();
        entry.iter_mut().filter(|byte| **byte != b'\n').for_each(|byte| *byte = b' ');
    }
    Ok((toml::from_str(&String::from_utf8_lossy(&rest)).map_err(failed)?, more))
}

pub(crate) fn data_dir(bytes: &[u8]) -> Result<Option<String>, String> {
    let all: BTreeMap<String, Value> =
        toml::from_str(&normalized(bytes)?).map_err(|error| error.to_string())?;
    Ok(all.get("data_dir").and_then(Value::as_str).map(str::to_owned))
}

/// The text of the file, with the names in lower case.
fn normalized(bytes: &[u8]) -> Result<String, String> {
    let mut text = decode(bytes).ok_or("the file is not valid UTF-8; save it in this encoding")?;
    let names: BTreeMap<Spanned<String>, IgnoredAny> =
        toml::from_str(&text).map_err(|error| error.to_string())?;
    // The names are changed in the text, so that errors still show their line.
    for name in names.keys() {
        if let Some(name) = text.get_mut(name.span()) {
            name.make_ascii_lowercase();
        }
    }
    Ok(text)
}

/// Decodes UTF-8, or UTF-16 with a byte order mark.
pub(crate) fn decode(bytes: &[u8]) -> Option<String> {
    let utf16 = |rest: &[u8], unit: fn([u8; 2]) -> u16| {
        let units = rest.chunks(2).map(|pair| pair.try_into().ok().map(unit));
        String::from_utf16(&units.collect::<Option<Vec<_>>>()?).ok()
    };
    match bytes {
        [0xff, 0xfe, rest @ ..] => utf16(rest, u16::from_le_bytes),
        [0xfe, 0xff, rest @ ..] => utf16(rest, u16::from_be_bytes),
        [0xef, 0xbb, 0xbf, rest @ ..] | rest => String::from_utf8(rest.to_vec()).ok(),
    }
}

/// Parses a value, whether it is written with or without quotes.
fn value<'de, D: Deserializer<'de>, T>(
    from: D,
    parse: fn(&str) -> Result<T, String>,
) -> Result<Option<T>, D::Error> {
    let text = match Value::deserialize(from)? {
        Value::String(text) => text,
        Value::Integer(number) => number.to_string(),
        Value::Float(number) => number.to_string(),
        Value::Boolean(switch) => switch.to_string(),
        other => {
            let kind = other.type_str();
            return Err(Error::custom(format!("write a number or a text in quotes, no {kind}")));
        }
    };
    parse(&text).map(Some).map_err(Error::custom)
}

pub(crate) fn milliseconds<'de, D: Deserializer<'de>>(from: D) -> Result<Option<u64>, D::Error> {
    value(from, units::milliseconds)
}

pub(super) fn bytes<'de, D: Deserializer<'de>>(from: D) -> Result<Option<u64>, D::Error> {
    value(from, units::bytes)
}

pub(crate) fn switch<'de, D: Deserializer<'de>>(from: D) -> Result<Option<bool>, D::Error> {
    value(from, units::switch)
}

pub(super) fn text<'de, D: Deserializer<'de>>(from: D) -> Result<Option<String>, D::Error> {
    value(from, |text| Ok(text.to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_is_read_as_editors_save_it() {
        let text = "\u{feff}# größer\r\nName = 'Node1'\r\nELECTION_TIMEOUT = '2s'\r\n\
                    request_timeout = 300\r\nquota_backend_bytes = '2GB'\r\n\
                    auto_compaction_retention = 1000\r\nclient_cert_auth = 'On'\r\n\
                    allow_unencrypted = false";
        let utf16 = |unit: fn(u16) -> [u8; 2]| text.encode_utf16().flat_map(unit).collect();
        for bytes in [text.as_bytes().to_vec(), utf16(u16::to_le_bytes), utf16(u16::to_be_bytes)] {
            let file = parse(&bytes).unwrap();
            assert_eq!(file.name.as_deref(), Some("Node1"));
            assert_eq!((file.election_timeout, file.request_timeout), (Some(2000), Some(300)));
            assert_eq!((file.quota_backend_bytes, file.heartbeat_interval), (Some(2 << 30), None));
            assert_eq!(file.auto_compaction_retention.as_deref(), Some("1000"));
            assert_eq!((file.client_cert_auth, file.allow_unencrypted), (Some(true), Some(false)));
        }
    }

    #[test]
    fn an_error_shows_the_line() {
        for (line, reason) in [
            ("NAME = 'b'", "duplicate key"),
            ("nmae = 'b'", "unknown field"),
            ("election_timeout = '1GB'", "\"1GB\" is not a time"),
            ("election_timeout = 1s", "quoted"),
            ("election_timeout = [1]", "no array"),
            ("client_cert_auth = 2", "neither on nor off"),
        ] {
            let error = parse(format!("name = 'a'\n{line}").as_bytes()).unwrap_err();
            assert!(error.contains("line 2") && error.contains(reason), "{error}");
        }
    }
}
