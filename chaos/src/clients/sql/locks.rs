//! Clients that take turns with a lock, and write their fencing token while they have it.
//! `judging::sql::locks` checks them.

use super::session::{Session, is_one_of, json};
use super::{Client, Seen};
use crate::progress::Stopwatch;

/// The name of the lock.
pub(crate) const LOCK: &str = "job";
/// The key that the lock protects. Its value is the token of the last writer.
pub(crate) const GUARDED: &str = "guarded";
/// Time to live of the lock, in seconds. Many faults last longer.
const TTL: u64 = 2;
/// Maximum time that a client has the lock before it writes, in milliseconds.
const WORK_MS_MAX: u64 = 50;
/// Maximum pause between two rounds, in milliseconds.
const PAUSE_MS_MAX: u64 = 60;
/// Values of `lock_timeout`, in milliseconds. With the short ones, a waiter often gives up, and so
/// leaves the middle of the queue.
const WAITS_MS: [u64; 5] = [10, 20, 1500, 1500, 1500];

impl Client {
    /// Takes and releases the lock until a statement fails, or the session ends.
    pub(super) async fn take_locks(&mut self, session: &Session) -> Option<()> {
        while self.goes_on() {
            self.pause(PAUSE_MS_MAX).await;
            let (take, release) = match self.rng.coin() {
                true => ("SELECT pgraft_lock", format!("SELECT pgraft_unlock('{LOCK}')")),
                false => ("BEGIN; SELECT pgraft_xact_lock", "COMMIT".to_owned()),
            };
            let wait = *self.rng.pick(&WAITS_MS);
            let take = format!("SET lock_timeout = {wait}; {take}('{LOCK}', {TTL})");
            let token: i64 = match self.sql.run(session, &take).await {
                Ok(output) => json(&output).ok()?,
                Err(failure) if is_one_of(&failure, &["55P03"]) => {
                    self.ask(session, "ROLLBACK; RESET lock_timeout").await?;
                    continue;
                }
                Err(_) => return None,
            };
            self.pause(WORK_MS_MAX).await;
            let write = format!(
                r#"RESET lock_timeout; SELECT pgraft_kv_txn('[{{"lock": "{LOCK}"}}]', '[{{"put":
                   {{"key": "{GUARDED}", "value": "{token}"}}}}]') -> 'succeeded'"#
            );
            let has_written: bool = self.value(session, &write).await?;
            self.release(session, &release, token).await?;
            if has_written {
                self.has_worked();
            }
        }
        Some(())
    }

    /// Releases the lock, and looks whether it is gone.
    async fn release(&self, session: &Session, statement: &str, token: i64) -> Option<()> {
        let stopwatch = Stopwatch::start();
        self.ask(session, statement).await?;
        let shown = format!("SELECT count(*) FROM pgraft.locks WHERE token = {token}");
        let is_still_shown = self.value::<u64>(session, &shown).await? > 0;
        let took_ms = stopwatch.elapsed().as_millis() as u64;
        self.note(session, &Seen::Release { token, took_ms, is_still_shown });
        Some(())
    }
}
