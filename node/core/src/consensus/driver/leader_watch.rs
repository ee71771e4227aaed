//! Logs an error when the cluster has been without a leader for longer than an election takes.

use super::Driver;

/// After this many election timeouts without a leader, an error is logged. An election takes one
/// election timeout, or a few if votes are split.
const ELECTIONS_MAX: u128 = 5;

/// Since when there is no leader.
#[derive(Debug, Default)]
pub(super) struct LeaderWatch {
    /// Milliseconds of CLOCK_BOOTTIME; `None` while there is a leader.
    since_ms: Option<u64>,
    is_logged: bool,
}

impl LeaderWatch {
    /// Whether to log an error now: once for each time without a leader that is longer than
    /// `max_ms`.
    fn check(&mut self, has_leader: bool, now_ms: u64, max_ms: u128) -> bool {
        if has_leader {
            *self = LeaderWatch::default();
            return false;
        }
        let since_ms = *self.since_ms.get_or_insert(now_ms);
        let is_long = u128::from(now_ms.saturating_sub(since_ms)) > max_ms;
        is_long && !std::mem::replace(&mut self.is_logged, is_long)
    }
}

impl Driver {
    pub(super) fn watch_leader(&mut self, now_ms: u64) {
        let has_leader = self.parts.leadership.borrow().leader.is_some();
        let max_ms = self.parts.election_timeout.as_millis() * ELECTIONS_MAX;
        if self.leader_watch.check(has_leader, now_ms, max_ms) {
            let connections = self.parts.transport.status();
            let missing = connections.iter().filter(|peer| !peer.connected);
            let missing: Vec<String> = missing.map(|peer| self.name_of(peer.node)).collect();
            tracing::error!(
                unreachable = missing.join(", "),
                "there is no leader, so changes fail; start the unreachable nodes, or repair the \
                 network"
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_time_without_a_leader_is_logged_once() {
        let mut watch = LeaderWatch::default();
        let mut check = |has_leader, now_ms| watch.check(has_leader, now_ms, 100);
        assert!(!check(true, 0));
        assert!(!check(false, 1000) && !check(false, 1100));
        assert!(check(false, 1101) && !check(false, 1102) && !check(false, 9999));
        assert!(!check(true, 10_000) && !check(false, 10_001));
        assert!(check(false, 20_000));
    }
}
