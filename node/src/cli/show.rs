//! Prints keys, values and other bytes as text or JSON.

use pgraft_kv::KeyValue;
use serde_json::{Value, json};

/// Bytes as text: UTF-8 is unchanged, anything else is escaped.
pub(super) fn text(bytes: &[u8]) -> String {
    match std::str::from_utf8(bytes) {
        Ok(text) => text.to_owned(),
        Err(_) => bytes.escape_ascii().to_string(),
    }
}

/// Bytes as JSON: a string if they are UTF-8, otherwise `{"hex": ...}`.
pub(super) fn json(bytes: &[u8]) -> Value {
    match std::str::from_utf8(bytes) {
        Ok(text) => Value::String(text.to_owned()),
        Err(_) => {
            json!({ "hex": pgraft_host::hex(bytes) })
        }
    }
}

/// A key-value pair with its revisions, version and lease, as JSON.
pub(super) fn pair(kv: &KeyValue) -> Value {
    json!({
        "key": json(&kv.key),
        "value": json(&kv.value),
        "create_revision": kv.create_revision,
        "mod_revision": kv.mod_revision,
        "version": kv.version,
        "lease": kv.lease,
    })
}
