//! Checks once a second whether WAL arrives on a standby's stream, and whether its WAL receiver
//! still reports. This tells a slow standby from a stuck one. The flush LSN is not enough for that:
//! a stream begins at the start of a segment, so on a slow link, the LSN can stand still for
//! minutes while the standby works.

use std::cell::Cell;
use std::time::Duration;

use pgraft_supervisor::keeper::PostgresEvent;
use tokio::time::sleep_until;

use crate::periods;

const CHECK_EVERY: Duration = Duration::from_secs(1);
/// WAL counts as progress only after this many checks, because a receiver that fails fetches the
/// same WAL again and again, on short-lived streams.
const WARM_UP_CHECKS: u32 = 2;
/// A receiver that is silent for more checks is blocked. A working one reports each second, also in
/// the middle of a long message.
const SILENT_CHECKS_MAX: u32 = 3;
/// The length of a WAL sender's keepalive. A read of more than two of them counts as WAL.
const KEEPALIVE_BYTES: usize = 23;

#[derive(Default)]
pub(super) struct Traffic {
    /// The number of checks since the connection began.
    checks: Cell<u32>,
    /// Whether more than keepalives has arrived since the last check.
    has_wal: Cell<bool>,
    /// The number of checks since the receiver's last report. `None` while it does not stream.
    silent_checks: Cell<Option<u32>>,
}

impl Traffic {
    pub(super) fn set_streaming(&self, is_streaming: bool) {
        self.silent_checks.set(is_streaming.then_some(0));
    }

    pub(super) fn on_report(&self) {
        if self.silent_checks.get().is_some() {
            self.silent_checks.set(Some(0));
        }
    }

    pub(super) fn on_arrival(&self, piece: &[u8]) {
        self.has_wal.update(|has| has || piece.len() > 2 * KEEPALIVE_BYTES);
    }

    /// Runs the checks for ever, and passes their results to `report`.
    pub(super) async fn watch<T>(&self, report: impl Fn(PostgresEvent)) -> T {
        loop {
            sleep_until(periods::next(CHECK_EVERY)).await;
            self.check().into_iter().for_each(&report);
        }
    }

    fn check(&self) -> Option<PostgresEvent> {
        self.checks.update(|checks| checks.saturating_add(1));
        self.silent_checks.update(|checks| checks.map(|it| it.saturating_add(1)));
        let advances = self.has_wal.take() && self.checks.get() > WARM_UP_CHECKS;
        if self.silent_checks.get().is_some_and(|checks| checks > SILENT_CHECKS_MAX) {
            return Some(PostgresEvent::Blocked);
        }
        advances.then_some(PostgresEvent::Advancing)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wal_is_progress_only_on_a_lasting_stream_to_a_working_receiver() {
        use PostgresEvent::{Advancing, Blocked};
        let traffic = Traffic::default();
        traffic.set_streaming(true);
        let check = |bytes: usize| {
            traffic.on_arrival(&vec![0; bytes]);
            traffic.check()
        };
        // WAL arrives, but no report: two checks are the warm-up, and the fourth exceeds the
        // silence.
        assert!(matches!([999; 4].map(check), [None, None, Some(Advancing), Some(Blocked)]));
        traffic.on_report();
        assert!(matches!([KEEPALIVE_BYTES, 999].map(check), [None, Some(Advancing)]));
    }
}
