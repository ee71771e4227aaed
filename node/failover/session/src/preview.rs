//! Looks at a client's messages before PostgreSQL reads them, and counts the first ones that are
//! *harmless*: they read neither data nor the catalog, as `COMMIT` or `SHOW`.
//!
//! On a standby with fresh reads, each other request first waits until the standby has replayed all
//! acknowledged commits. A harmless one skips that wait. An unknown or incomplete message is never
//! harmless.

use crate::protocol::frontend::{BIND, CLOSE, DESCRIBE, EXECUTE, FLUSH, PARSE, QUERY, SYNC};

/// The name of the unnamed prepared statement.
const UNNAMED: &[u8] = b"";
/// Stands for the SQL text of a message that runs nothing new. An empty text is harmless.
const NO_SQL: &[u8] = b"";
// The first byte in the body of a Describe message says what the client asks about.
const OF_STATEMENT: u8 = b'S';
const OF_PORTAL: u8 = b'P';

/// The prepared statements, the portals and the isolation level of a session.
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
    /// How many of the next messages are harmless.
    harmless: usize,
    /// Whether the unnamed prepared statement is harmless. A later request can bind it again.
    is_unnamed_harmless: bool,
}

impl Preview {
    pub(crate) const NONE: Preview = Preview { harmless: 0, is_unnamed_harmless: false };

    /// Counts the harmless messages at the start of `bytes`.
    pub(crate) fn scan(&mut self, mut bytes: &[u8], objects: &impl Objects) {
        // These lists have the names of the objects that harmless messages create.
        let mut statements = if self.is_unnamed_harmless { vec![UNNAMED] } else { Vec::new() };
        let mut portals = Vec::new();
        let mut is_repeatable = objects.is_repeatable();
        self.harmless = 0;
        while let Some((kind, body)) = next_message(&mut bytes) {
            // A body begins with strings that end in a zero byte. Query: text. Parse: statement,
            // text. Bind: portal, statement. Execute: portal. Describe: a byte and a name.
            let mut fields = body.split(|byte| *byte == 0);
            let first = fields.next().unwrap_or_default();
            let second = fields.next().unwrap_or_default();
            // This is the SQL text that the message refers to, or `None` if it is unknown.
            let text = match (kind, first, second) {
                (QUERY, text, _) | (PARSE, _, text) => Some(text),
                (BIND, _, name) | (DESCRIBE, [OF_STATEMENT, name @ ..], _)
                    if !statements.contains(&name) =>
                {
                    objects.statement(name)
                }
                (EXECUTE, name, _) | (DESCRIBE, [OF_PORTAL, name @ ..], _)
                    if !portals.contains(&name) =>
                {
                    objects.portal(name)
                }
                // The first three get here only for an object in the lists of harmless ones.
                (BIND | DESCRIBE | EXECUTE | CLOSE | FLUSH | SYNC, ..) => Some(NO_SQL),
                _ => None,
            };
            if text.is_none_or(|text| reads(text, is_repeatable)) {
                break;
            }
            self.harmless += 1;
            match kind {
                PARSE => statements.push(first),
                BIND => portals.push(first),
                // The executed statement can have changed the isolation level.
                EXECUTE => is_repeatable = true,
                // The later statements of a simple query can change the objects.
                QUERY => break,
                _ => {}
            }
        }
        self.is_unnamed_harmless = statements.contains(&UNNAMED);
    }

    /// Moves past the next message, and returns whether it is known to be harmless.
    pub(crate) fn pop_is_harmless(&mut self, kind: u8) -> bool {
        let is_harmless = self.harmless > 0;
        if is_harmless {
            self.harmless -= 1;
        } else if kind == PARSE {
            // This message may replace the unnamed statement.
            self.is_unnamed_harmless = false;
        }
        is_harmless
    }
}

/// Takes one message, and returns its type and body. The length includes its own four bytes.
fn next_message<'a>(bytes: &mut &'a [u8]) -> Option<(u8, &'a [u8])> {
    let (&[kind, length @ ..], rest) = bytes.split_first_chunk::<5>()?;
    let length = usize::try_from(u32::from_be_bytes(length)).ok()?.checked_sub(4)?;
    let (body, rest) = rest.split_at_checked(length)?;
    *bytes = rest;
    Some((kind, body))
}

/// Whether the first statement of this SQL text may read data or the catalog.
pub fn reads(mut text: &[u8], is_repeatable: bool) -> bool {
    let is_one_of = |word: &[u8], list: &str| {
        list.split(' ').any(|known| word.eq_ignore_ascii_case(known.as_bytes()))
    };
    let mut words = std::iter::from_fn(|| next_word(&mut text)).skip_while(|word| *word == b";");
    match words.next() {
        None => false,
        // These forms look a role up or import a snapshot. The keyword is at most the third word
        // after SET, as in SET LOCAL SESSION AUTHORIZATION.
        Some(word) if is_one_of(word, "set") => words
            .take(3)
            .any(|word| is_one_of(word, "role authorization session_authorization snapshot")),
        // These statements take a snapshot without using it, but the transaction may keep it.
        Some(word) if is_one_of(word, "close deallocate discard") => is_repeatable,
        // FETCH and MOVE use the snapshot that their cursor already has.
        Some(word) if is_one_of(word, "show reset fetch move") => false,
        Some(word) => !is_one_of(word, "begin start commit end rollback abort savepoint release"),
    }
}

/// Skips space and comments, and takes a word or one other byte.
fn next_word<'a>(text: &mut &'a [u8]) -> Option<&'a [u8]> {
    let mut comment_depth = 0_usize;
    loop {
        let skipped = match *text {
            [] => return None,
            [b'/', b'*', ..] => {
                comment_depth += 1;
                2
            }
            [b'*', b'/', ..] if comment_depth > 0 => {
                comment_depth -= 1;
                2
            }
            [byte, ..] if comment_depth > 0 || byte.is_ascii_whitespace() => 1,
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
        // Each word is a message: its type, then its body. The last `cut` bytes have not arrived.
        let count = |messages: &str, cut: usize| {
            let (mut preview, mut bytes) = (Preview::NONE, Vec::new());
            for message in messages.split(' ').map(str::as_bytes) {
                let length = u32::try_from(message.len() + 3).unwrap().to_be_bytes();
                bytes.extend([&message[..1], &length, &message[1..]].concat());
            }
            preview.scan(&bytes[..bytes.len() - cut], &["commit", "select"]);
            preview.harmless
        };
        assert_eq!(count("P\0begin DS B\0 DP E P\0select B\0 E S", 0), 5);
        assert_eq!(count("B\0commit E B\0select E", 0), 2);
        assert_eq!(count("Pname\0commit B\0", 0), 1);
        assert_eq!(count("Ecommit Eselect", 0), 1);
        assert_eq!(count("S Qending", 3), 1);
    }
}
