//! Observes one stream of WAL on a standby. A stream begins at the start of a segment, so on a slow
//! link, the end of the WAL can stand still for minutes while the standby works.

use std::cell::Cell;
use std::time::Duration;

use pgraft_supervisor::keeper::PostgresEvent;
use tokio::time::sleep_until;

use crate::rhythm;

const LOOK_EVERY: Duration = Duration::from_secs(1);
/// A receiver that fails fetches the same WAL again and again, on shorter streams.
const LASTING_LOOKS: u32 = 2;
/// A receiver reports each second, also in the middle of a long message.
const SILENT_LOOKS_MAX: u32 = 3;
const KEEPALIVE_BYTES: usize = 23;

#[derive(Default)]
pub(super) struct Traffic {
    looks: Cell<u32>,
    has_wal: Cell<bool>,
    /// While it streams: the number of looks since the last report of the receiver.
    silent_looks: Cell<Option<u32>>,
}

impl Traffic {
    pub(super) fn set_streaming(&self, is_streaming: bool) {
        self.silent_looks.set(is_streaming.then_some(0));
    }

    pub(super) fn on_report(&self) {
        self.silent_looks.update(|looks| looks.and(Some(0)));
    }

    pub(super) fn on_arrival(&self, piece: &[u8]) {
        self.has_wal.update(|has| has || piece.len() > 2 * KEEPALIVE_BYTES);
    }

    /// This never returns.
    pub(super) async fn watch<T>(&self, report: impl Fn(PostgresEvent)) -> T {
        loop {
            sleep_until(rhythm::next(LOOK_EVERY)).await;
            self.look().into_iter().for_each(&report);
        }
    }

    fn look(&self) -> Option<PostgresEvent> {
        self.looks.update(|looks| looks.saturating_add(1));
        self.silent_looks.update(|looks| looks.map(|it| it.saturating_add(1)));
        let advances = self.has_wal.take() && self.looks.get() > LASTING_LOOKS;
        if self.silent_looks.get() > Some(SILENT_LOOKS_MAX) {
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
        let look = |bytes: usize| {
            traffic.on_arrival(&vec![0; bytes]);
            traffic.look()
        };
        assert!(matches!([999; 4].map(look), [None, None, Some(Advancing), Some(Blocked)]));
        traffic.on_report();
        assert!(matches!([KEEPALIVE_BYTES, 999].map(look), [None, Some(Advancing)]));
    }
}
