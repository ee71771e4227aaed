//! Puts parts of an earlier reply into a request: `{reply}`, or a field such as `{reply.seats.0}`.

use serde_json::Value;

/// The text before the first placeholder, its path, and the text after it.
fn split(text: &str) -> Option<(&str, &str, &str)> {
    let (before, rest) = text.split_once("{reply")?;
    let (path, after) = rest.split_once('}')?;
    (path.is_empty() || path.starts_with('.')).then_some((before, path, after))
}

/// Whether a request has a placeholder.
pub fn is_needed(request: &[u8]) -> bool {
    str::from_utf8(request).ok().and_then(split).is_some()
}

/// `None` if the reply lacks a field. A placeholder that is a whole string of JSON becomes the
/// value, with its type.
pub fn fill(request: &[u8], reply: &[u8]) -> Option<Vec<u8>> {
    let (mut rest, reply) = (str::from_utf8(request).ok()?, str::from_utf8(reply).ok()?);
    let (reply, mut filled) =
        (serde_json::from_str(reply).unwrap_or(Value::from(reply)), String::new());
    let is_json = serde_json::from_str::<Value>(rest).is_ok();
    while let Some((before, path, after)) = split(rest) {
        let value =
            reply.pointer(&path.replace('.', "/")).filter(|it| !it.is_null() && *it != "")?;
        let quoted = before.strip_suffix('"').zip(after.strip_prefix('"'));
        let plain = value.as_str().map_or(value.to_string(), str::to_owned);
        let escaped = Value::from(&*plain).to_string();
        let text = match quoted {
            Some(_) => &value.to_string(),
            None if is_json => &escaped[1..escaped.len() - 1],
            None => &plain,
        };
        let (before, after) = quoted.unwrap_or((before, after));
        filled.extend([before, text]);
        rest = after;
    }
    Some((filled + rest).into_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_value_keeps_its_type_and_a_missing_one_fills_nothing() {
        let (request, reply) =
            (br#"["{reply.a}","{reply.b.0}","no {reply.a}"]"#, br#"{"a":"x","b":[7]}"#);
        assert_eq!(fill(request, reply).unwrap(), br#"["x",7,"no x"]"#);
        assert_eq!(fill(br#""no {reply}""#, b"a\"b").unwrap(), br#""no a\"b""#);
        assert_eq!(fill(b"take {reply}", b"abc").unwrap(), b"take abc");
        assert_eq!(fill(request, br#"{"a":"x"}"#), None);
    }
}
