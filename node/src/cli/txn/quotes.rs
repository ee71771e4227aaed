//! Reads texts in quotes as etcdctl does: single quotes contain their text literally, and double
//! quotes have the escapes of Go.

/// The bytes between the quotes with which `text` begins, and the text after them. `None` if it
/// begins with no quote, or the quote is not closed.
pub(super) fn split(text: &str) -> Option<(Result<Vec<u8>, String>, &str)> {
    let text = text.trim_start();
    if let Some(rest) = text.strip_prefix('\'') {
        return rest.split_once('\'').map(|(inner, rest)| (Ok(inner.into()), rest));
    }
    let (rest, mut is_escaped) = (text.strip_prefix('"')?, false);
    let end = rest.find(|it: char| {
        let closes = it == '"' && !is_escaped;
        is_escaped = it == '\\' && !is_escaped;
        closes
    })?;
    Some((unescape(&rest[..end]), &rest[end + 1..]))
}

/// The bytes between the quotes if all of `text` is in one pair of them; otherwise `text` itself.
pub(super) fn whole(text: &str) -> Result<Vec<u8>, String> {
    match split(text) {
        Some((inner, rest)) if rest.trim().is_empty() => inner,
        _ => Ok(text.into()),
    }
}

fn unescape(mut text: &str) -> Result<Vec<u8>, String> {
    let mut bytes = Vec::new();
    while let Some((before, after)) = text.split_once('\\') {
        let (meant, length) = escape(after).ok_or_else(|| {
            let letter: String = after.chars().take(1).collect();
            format!("the escape \\{letter} is invalid; write \\\\, or use single quotes")
        })?;
        bytes.extend(before.bytes().chain(meant));
        text = &after[length..];
    }
    bytes.extend(text.bytes());
    Ok(bytes)
}

/// The meaning and the length of the escape that follows a backslash.
fn escape(text: &str) -> Option<(Vec<u8>, usize)> {
    let number = |from: usize, to: usize, radix: u32| {
        text.get(from..to)?.chars().try_fold(0, |sum, it| Some(sum * radix + it.to_digit(radix)?))
    };
    let byte = |from, to, radix| Some((vec![u8::try_from(number(from, to, radix)?).ok()?], to));
    let character = |to| Some((char::from_u32(number(1, to, 16)?)?.to_string().into_bytes(), to));
    match text.chars().next()? {
        'x' => byte(1, 3, 16),
        '0'..='7' => byte(0, 3, 8),
        'u' => character(5),
        'U' => character(9),
        letter => Some((vec![b"\x07\x08\x0c\n\r\t\x0b\\\""["abfnrtv\\\"".find(letter)?]], 1)),
    }
}
