//! Clients that follow the changes of keys, with notifications or with `pgraft_kv_history`.
//! `judging::sql::changes` checks them.

use serde::Deserialize;

use super::session::Session;
use super::{Change, Client, Seen};

/// The prefixes that the clients follow: the registers, and more often the accounts. A transfer
/// changes two accounts in one revision.
const PREFIXES: [&str; 3] = ["r/", "b/", "b/"];
/// Maximum pause between two statements, in milliseconds.
const PAUSE_MS_MAX: u64 = 100;
/// The highest value of the argument `max`.
const ROWS_MAX: u64 = 9;

/// The payload of a notification.
#[derive(Deserialize)]
struct Notification {
    revision: i64,
    operation: String,
    key: String,
}

impl Client {
    /// Watches keys from the last received revision on, until the session ends.
    pub(super) async fn listen(&mut self, session: &Session) -> Option<()> {
        let (prefix, since) = (*self.rng.pick(&PREFIXES), self.next);
        let channel = format!("session{}", session.number);
        self.ask(session, &format!("LISTEN {channel}")).await?;
        self.ask(session, &format!("SELECT pgraft_watch('{prefix}', {since}, '{channel}')"))
            .await?;
        while self.goes_on() {
            self.pause(PAUSE_MS_MAX).await;
            // A statement shows whether the session is still open.
            self.ask(session, "SELECT").await?;
            let mut changes: Vec<Change> = Vec::new();
            for payload in session.connection.notifications() {
                let parsed = serde_json::from_str(&payload);
                let Notification { revision, operation, key } =
                    parsed.inspect_err(|_| self.sql.violation("LISTEN", &payload)).ok()?;
                changes.push((revision, operation, key));
            }
            if self.has_received(&changes) {
                self.note(session, &Seen::Notified { prefix: prefix.to_owned(), since, changes });
            }
        }
        Some(())
    }

    /// Reads the history in small pages, as the manual says, until the session ends.
    pub(super) async fn read_pages(&mut self, session: &Session) -> Option<()> {
        let prefix = *self.rng.pick(&PREFIXES);
        while self.goes_on() {
            self.pause(PAUSE_MS_MAX).await;
            let (since, max) = (self.next, self.rng.between(1, ROWS_MAX));
            let page = format!(
                "SELECT coalesce(json_agg(json_build_array(revision, operation, key)), '[]') \
                 FROM pgraft_kv_history('{prefix}', {since}, max => {max})"
            );
            let changes: Vec<Change> = self.value(session, &page).await?;
            if self.has_received(&changes) {
                self.note(session, &Seen::Page { prefix: prefix.to_owned(), since, changes });
            }
        }
        Some(())
    }

    /// Continues after these changes. Returns whether there are any.
    fn has_received(&mut self, changes: &[Change]) -> bool {
        let Some((revision, ..)) = changes.last() else { return false };
        self.next = self.next.max(revision + 1);
        self.has_worked();
        true
    }
}
