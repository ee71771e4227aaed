//! Compares the answers of an old and a new module on the same data.

use pgraft_host::Outcome;
use serde_json::Value;

/// Describes how the answers differ, if they do by more than new fields or the text of a rejection.
pub(super) fn difference(before: &Outcome, now: &Outcome) -> Option<String> {
    let is_same = match (before, now) {
        (Err(a), Err(b)) => a.code == b.code,
        (Ok(a), Ok(b)) => a == b || json(a).zip(json(b)).is_some_and(|(a, b)| contains(&b, &a)),
        _ => false,
    };
    (!is_same).then(|| format!("gave {}, and now gives {}", shown(before), shown(now)))
}

fn json(bytes: &[u8]) -> Option<Value> {
    serde_json::from_slice(bytes).ok()
}

/// Whether the values are equal, except for further fields in `new`.
fn contains(new: &Value, old: &Value) -> bool {
    match (new, old) {
        (Value::Object(new), Value::Object(old)) => {
            old.iter().all(|(name, old)| new.get(name).is_some_and(|new| contains(new, old)))
        }
        (Value::Array(new), Value::Array(old)) => {
            new.len() == old.len() && new.iter().zip(old).all(|(new, old)| contains(new, old))
        }
        _ => new == old,
    }
}

fn shown(outcome: &Outcome) -> String {
    match outcome {
        Ok(reply) => {
            let text = json(reply).map_or_else(|| pgraft_host::hex(reply), |json| json.to_string());
            format!("{text:.300}")
        }
        Err(why) => format!("the rejection {} ({why})", why.code),
    }
}
