//! Finds the requests that need not wait, such as `COMMIT`, before PostgreSQL has read them.

/// The objects of a session.
pub trait Objects {
    /// The text of a named prepared statement.
    fn statement(&self, name: &[u8]) -> Option<&[u8]>;
    /// The text that a portal has yet to start. It is empty if the portal has its snapshot.
    fn portal(&self, name: &[u8]) -> Option<&[u8]>;
    /// Whether the transaction would keep its first snapshot.
    fn is_repeatable(&self) -> bool;
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Preview {
    /// This number of the next messages reads nothing.
    harmless: usize,
    is_unnamed_harmless: bool,
}

impl Preview {
    pub(crate) const NONE: Preview = Preview { harmless: 0, is_unnamed_harmless: false };

    pub(crate) fn read(&mut self, mut bytes: &[u8], objects: &impl Objects) {
        let (mut statements, mut portals) = (Vec::new(), Vec::new());
        statements.extend(self.is_unnamed_harmless.then_some(&b""[..]));
        let mut is_repeatable = objects.is_repeatable();
        self.harmless = 0;
        while let Some((kind, body)) = next_message(&mut bytes) {
            let mut fields = body.split(|byte| *byte == 0);
            let [first, second] = [(); 2].map(|()| fields.next().unwrap_or_default());
            let text = match (kind, first, second) {
                (b'Q', text, _) | (b'P', _, text) => Some(text),
                (b'B', _, name) | (b'D', [b'S', name @ ..], _) if !statements.contains(&name) => {
                    objects.statement(name)
                }
                (b'E', name, _) | (b'D', [b'P', name @ ..], _) if !portals.contains(&name) => {
                    objects.portal(name)
                }
                (b'B' | b'D' | b'E' | b'C' | b'H' | b'S', ..) => Some(&b""[..]),
                _ => None,
            };
            if text.is_none_or(|text| reads(text, is_repeatable)) {
                break;
            }
            self.harmless += 1;
            match kind {
                b'P' => statements.push(first),
                b'B' => portals.push(first),
                // It can have changed the isolation level.
                b'E' => is_repeatable = true,
                // Its later statements can change the objects.
                b'Q' => break,
                _ => {}
            }
        }
        self.is_unnamed_harmless = statements.contains(&&b""[..]);
    }

    /// Whether the next message is known to read nothing.
    pub(crate) fn take(&mut self, kind: u8) -> bool {
        let is_harmless = self.harmless > 0;
        self.harmless -= usize::from(is_harmless);
        self.is_unnamed_harmless &= is_harmless || kind != b'P';
        is_harmless
    }
}

fn next_message<'a>(bytes: &mut &'a [u8]) -> Option<(u8, &'a [u8])> {
    let (&[kind, length @ ..], rest) = bytes.split_first_chunk::<5>()?;
    let length = usize::try_from(u32::from_be_bytes(length)).ok()?.checked_sub(4)?;
    let (body, rest) = rest.split_at_checked(length)?;
    *bytes = rest;
    Some((kind, body))
}

/// Whether the first statement of this SQL text may read data or the catalog.
pub fn reads(mut text: &[u8], is_repeatable: bool) -> bool {
    let is = |word: &[u8], list: &str| {
        list.split(' ').any(|known| word.eq_ignore_ascii_case(known.as_bytes()))
    };
    let mut words = std::iter::from_fn(|| next_word(&mut text)).skip_while(|word| *word == b";");
    match words.next() {
        None => false,
        Some(word) if is(word, "set") => {
            words.take(3).any(|word| is(word, "role authorization session_authorization snapshot"))
        }
        // These take a snapshot, and do not use it.
        Some(word) if is(word, "close deallocate discard") => is_repeatable,
        Some(word) if is(word, "show reset fetch move") => false,
        Some(word) => !is(word, "begin start commit end rollback abort savepoint release"),
    }
}

/// Skips space and comments, and takes a word or one other byte.
fn next_word<'a>(text: &mut &'a [u8]) -> Option<&'a [u8]> {
    let mut depth = 0_usize;
    loop {
        let skipped = match *text {
            [] => return None,
            [b'/', b'*', ..] => {
                depth += 1;
                2
            }
            [b'*', b'/', ..] if depth > 0 => {
                depth -= 1;
                2
            }
            [byte, ..] if depth > 0 || byte.is_ascii_whitespace() => 1,
            [b'-', b'-', ..] => text.iter().take_while(|it| !b"\r\n".contains(it)).count(),
            _ => break,
        };
        *text = &text[skipped..];
    }
    let length = text.iter().take_while(|it| it.is_ascii_alphanumeric() || **it == b'_').count();
    text.split_off(..length.max(1))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_known_statements_read_nothing() {
        for text in ["", " ;; -- x", "/* /* */ TABLE t */ Commit", "SET a = 1; TABLE t", "CLOSE c"]
        {
            assert!(!reads(text.as_bytes(), false), "{text}");
        }
        for text in ["; TABLE t", "-- end\r(TABLE t)", "SET LOCAL ROLE a", "ending", "CLOSE c"] {
            assert!(reads(text.as_bytes(), true), "{text}");
        }
    }

    /// Each named object has its name as its text.
    impl Objects for [&str; 2] {
        fn statement(&self, name: &[u8]) -> Option<&[u8]> {
            self.iter().map(|it| it.as_bytes()).find(|it| *it == name)
        }

        fn portal(&self, name: &[u8]) -> Option<&[u8]> {
            self.statement(name)
        }

        fn is_repeatable(&self) -> bool {
            false
        }
    }

    #[test]
    fn the_preview_ends_at_the_first_message_that_may_read() {
        let count = |messages: &str, cut: usize| {
            let (mut preview, mut bytes) = (Preview::NONE, Vec::new());
            for message in messages.split(' ').map(str::as_bytes) {
                let length = u32::try_from(message.len() + 3).unwrap().to_be_bytes();
                bytes.extend([&message[..1], &length, &message[1..]].concat());
            }
            preview.read(&bytes[..bytes.len() - cut], &["commit", "select"]);
            preview.harmless
        };
        assert_eq!(count("P\0begin DS B\0 DP E P\0select B\0 E S", 0), 5);
        assert_eq!(count("B\0commit E B\0select E", 0), 2);
        assert_eq!(count("Pname\0commit B\0", 0), 1);
        assert_eq!(count("Ecommit Eselect", 0), 1);
        assert_eq!(count("S Qending", 3), 1);
    }
}
