//! Leases. If no client renews a lease in time, it ends and its keys are deleted.
//!
//! All times come from the log entries, not from a local clock. When a timer wakes the state
//! machine, it ends the leases whose deadline has passed.
//!
//! Keep-alives can be lost while the leader changes. Therefore every lease gets its full time again
//! when the state machine first uses leases in a new Raft term. As in etcd, a lease can live longer
//! than requested, but never shorter.

use pgraft_sdk::{prefix_end, scan_keys, storage};

use super::{Store, compaction_progress, current};
use crate::api::Reply;
use crate::limits::{
    LEASE_BYTES_PER_REVISION_MAX, LEASE_KEYS_PER_REVISION_MAX, LEASE_KEYS_PER_WAKE_SOFT_MAX,
    LEASE_TTL_SECONDS_MAX, LEASE_TTL_SECONDS_MIN, LEASES_ENDED_PER_WAKE_MAX,
};
use crate::rejection::Rejection;
use crate::rows::{
    LEASE, LEASE_TIME, Lease, TERM_START, TermStart, lease_keys, lease_row, lease_time_row, number,
    of_lease_time_row,
};

/// Returns whether keys can be attached to this lease.
pub(crate) fn is_alive(id: i64) -> bool {
    live_lease(id).is_some()
}

fn live_lease(id: i64) -> Option<Lease> {
    let lease = Lease::decode(&storage::get(&lease_row(id))?);
    (!lease.ending).then_some(lease)
}

/// Sets the timer to the next lease deadline or compaction step, whichever is earlier.
pub(crate) fn set_timer() {
    let lease = first_deadline().map(|(time_ms, _)| time_ms);
    let compaction = compaction_progress().and_then(|compaction| compaction.resume_at_ms);
    let next = lease.into_iter().chain(compaction).min();
    // 0 would stop the timer, so a deadline of 0 is changed to 1.
    storage::wake_at(next.map_or(0, |time_ms| time_ms.max(1)));
}

fn first_deadline() -> Option<(u64, i64)> {
    let page = storage::scan(&[LEASE_TIME], &[LEASE_TIME + 1], 1, 1 << 10, false, true);
    let mut rows = pgraft_sdk::Rows::new(&page.rows);
    rows.next().map(|(row, _)| of_lease_time_row(row))
}

fn term_start() -> Option<TermStart> {
    storage::get(TERM_START).map(|row| TermStart::decode(&row))
}

/// The time at which a lease ends, including the extra time after a change of leader.
fn deadline_ms(lease: &Lease, start: Option<TermStart>) -> u64 {
    let full_from_start = start.map_or(0, |start| start.time_ms + ttl_ms(lease.ttl_seconds));
    lease.deadline_ms.max(full_from_start)
}

fn ttl_ms(seconds: i64) -> u64 {
    assert!((LEASE_TTL_SECONDS_MIN..=LEASE_TTL_SECONDS_MAX).contains(&seconds), "ttl {seconds}");
    seconds as u64 * 1000
}

fn write(id: i64, lease: &Lease) {
    storage::put(&lease_row(id), &lease.encode());
    storage::put(&lease_time_row(lease.deadline_ms, id), &[]);
}

fn remove_time(id: i64, lease: &Lease) {
    let had = storage::delete(&lease_time_row(lease.deadline_ms, id));
    assert!(had, "lease {id} stands in the order of deadlines");
}

impl Store<'_> {
    /// Returns the start of the current term. Stores it if leases were not used in this term
    /// before.
    fn enter_term(&self) -> TermStart {
        let term = self.context.term;
        match term_start() {
            Some(start) if start.term >= term => start,
            _ => {
                let start = TermStart { term, time_ms: self.context.time_ms };
                storage::put(TERM_START, &start.encode());
                start
            }
        }
    }

    /// Creates a lease.
    pub(crate) fn grant(&mut self, requested_id: i64, ttl: i64) -> Result<Reply, Rejection> {
        if ttl > LEASE_TTL_SECONDS_MAX {
            return Err(Rejection::LeaseTtlTooLarge);
        }
        let ttl_seconds = ttl.max(LEASE_TTL_SECONDS_MIN);
        let id = if requested_id == 0 { self.free_lease() } else { requested_id };
        if storage::size_of(&lease_row(id)).is_some() {
            return Err(Rejection::LeaseExists);
        }
        self.enter_term();
        let deadline_ms = self.context.time_ms + ttl_ms(ttl_seconds);
        write(id, &Lease { ttl_seconds, deadline_ms, ending: false });
        set_timer();
        Ok(Reply::LeaseGrant { revision: self.header(), id, ttl: ttl_seconds })
    }

    /// Returns a positive id that is not in use, computed from the seed of the log entry.
    fn free_lease(&self) -> i64 {
        let mut number = self.context.seed;
        loop {
            // SplitMix64. All commands of a log entry have the same seed, so try numbers until one
            // is free.
            number = number.wrapping_add(0x9e37_79b9_7f4a_7c15);
            let mut id = (number ^ (number >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
            id = (id ^ (id >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
            let id = ((id ^ (id >> 31)) & i64::MAX as u64) as i64;
            if id != 0 && storage::size_of(&lease_row(id)).is_none() {
                return id;
            }
        }
    }

    /// Ends a lease at the request of a client.
    pub(crate) fn revoke(&mut self, id: i64) -> Result<Reply, Rejection> {
        let lease = live_lease(id).ok_or(Rejection::LeaseNotFound)?;
        self.enter_term();
        self.end_lease(id, lease);
        set_timer();
        Ok(Reply::LeaseRevoke { revision: self.header() })
    }

    /// Renews a lease. A lease whose deadline has passed is ended instead, because other clients
    /// may already treat it as ended.
    pub(crate) fn keep_alive(&mut self, id: i64) -> Reply {
        let Some(lease) = live_lease(id) else {
            return Reply::LeaseKeepAlive { revision: self.header(), id, ttl: 0 };
        };
        let start = self.enter_term();
        let over = deadline_ms(&lease, Some(start)) <= self.context.time_ms;
        let ttl = if over {
            self.end_lease(id, lease);
            0
        } else {
            remove_time(id, &lease);
            let deadline_ms = self.context.time_ms + ttl_ms(lease.ttl_seconds);
            write(id, &Lease { deadline_ms, ..lease });
            lease.ttl_seconds
        };
        set_timer();
        Reply::LeaseKeepAlive { revision: self.header(), id, ttl }
    }

    /// Ends all leases whose deadline has passed. Each of them gets its own revision.
    pub(crate) fn end_expired(&mut self) {
        if storage::count(&[LEASE_TIME], &[LEASE_TIME + 1], 1) == 0 {
            return;
        }
        let now_ms = self.context.time_ms;
        let start = self.enter_term();
        let end = lease_time_row(now_ms, -1);
        let due: Vec<(u64, i64)> = scan_keys(&[LEASE_TIME], &pgraft_sdk::successor(&end))
            .map(|(row, _)| of_lease_time_row(&row))
            .take(LEASES_ENDED_PER_WAKE_MAX)
            .collect();
        let mut deleted = 0;
        for (time_ms, id) in due {
            let row = storage::get(&lease_row(id)).expect("a deadline belongs to a lease");
            let lease = Lease::decode(&row);
            assert_eq!(lease.deadline_ms, time_ms, "lease {id} stands at its deadline");
            let deadline_ms = deadline_ms(&lease, Some(start));
            if lease.ending || deadline_ms <= now_ms {
                deleted += self.end_lease(id, lease);
                self.finish();
            } else {
                remove_time(id, &lease);
                write(id, &Lease { deadline_ms, ..lease });
            }
            // Limit the work of one log entry. The next wake-up handles the other leases.
            if deleted >= LEASE_KEYS_PER_WAKE_SOFT_MAX {
                break;
            }
        }
    }

    /// Deletes the keys of a lease in ascending order, and then the lease. If there are too many
    /// keys, the next wake-up deletes the rest; until then the lease cannot be used. Returns the
    /// number of deleted keys.
    fn end_lease(&mut self, id: i64, lease: Lease) -> usize {
        let prefix = lease_keys(id);
        let (mut keys, mut bytes, mut has_more) = (Vec::new(), 0, false);
        for (row, _) in scan_keys(&prefix, &prefix_end(&prefix)) {
            has_more =
                keys.len() == LEASE_KEYS_PER_REVISION_MAX || bytes >= LEASE_BYTES_PER_REVISION_MAX;
            if has_more {
                break;
            }
            bytes += row.len() - prefix.len();
            keys.push(row[prefix.len()..].to_vec());
        }
        for key in &keys {
            let state = current(key).expect("a key with a lease exists");
            assert_eq!(state.lease, id, "the key is attached to this lease");
            self.delete(key, state);
        }
        remove_time(id, &lease);
        if has_more {
            let deadline_ms = self.context.time_ms;
            write(id, &Lease { deadline_ms, ending: true, ..lease });
        } else {
            storage::delete(&lease_row(id));
        }
        keys.len()
    }

    /// Returns the remaining time of a lease.
    pub(crate) fn time_to_live(&mut self, id: i64, with_keys: bool) -> Reply {
        let revision = self.header();
        let Some(lease) = live_lease(id) else {
            // A lease whose keys are still being deleted has the granted time -1.
            let granted_ttl = -i64::from(storage::size_of(&lease_row(id)).is_some());
            let (ttl, keys) = (-1, Vec::new());
            return Reply::LeaseTimeToLive { revision, id, ttl, granted_ttl, keys };
        };
        let left_ms = deadline_ms(&lease, term_start()).saturating_sub(self.context.time_ms);
        let keys = if with_keys {
            let prefix = lease_keys(id);
            let rows = scan_keys(&prefix, &prefix_end(&prefix));
            rows.map(|(row, _)| row[prefix.len()..].to_vec()).collect()
        } else {
            Vec::new()
        };
        let (ttl, granted_ttl) = ((left_ms / 1000) as i64, lease.ttl_seconds);
        Reply::LeaseTimeToLive { revision, id, ttl, granted_ttl, keys }
    }

    /// Returns all leases.
    pub(crate) fn leases(&mut self) -> Reply {
        let rows = scan_keys(&[LEASE], &[LEASE + 1]);
        let ids = rows.map(|(row, _)| number(&row[1..]) as i64).filter(|id| is_alive(*id));
        Reply::Leases { revision: self.header(), ids: ids.collect() }
    }
}
