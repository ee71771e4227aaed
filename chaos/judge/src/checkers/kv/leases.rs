//! Checks that the keys of a lease exist until the lease expires, and not longer. Leases expire by
//! log time.
//!
//! The earliest end is exact: the time of the last grant or keep-alive, plus the time to live. The
//! latest end is not. The leader ends a lease some time after it has expired, and a new leader may
//! give each lease its full time to live again. When the log time jumps, because a clock jumped or
//! because there was no leader, the time in between does not count: nobody could end a lease then.

use std::collections::BTreeMap;

use super::keys::{Change, Keys, Read};
use crate::history::Fact;
use crate::prepared::{Operation, PreparedHistory, StateChanged};
use crate::verdict::Verdict;

/// Two successive entries count as at most this far apart, in milliseconds of log time.
const GAP_MS_MAX: u64 = 1_000;

/// A grant, a keep-alive, or the end of a lease.
#[derive(Clone, Copy, Debug)]
struct Step {
    /// Log index and position in the entry. `None`: not known.
    place: Option<(u64, u32)>,
    /// Line of the call.
    called: usize,
    changed: StateChanged,
    /// Whether a client received the reply.
    acknowledged: bool,
    kind: StepKind,
}

#[derive(Clone, Copy, Debug)]
enum StepKind {
    /// The lease lives for this time from here on, in milliseconds.
    Renewed(u64),
    /// The lease was revoked or had ended already.
    Ended,
}

/// The steps of each lease.
type Leases = BTreeMap<i64, Vec<Step>>;

/// Checks reads of keys that were put with a lease. A lease may end `slack_ms` late. `None`: no
/// lease was granted.
pub fn check(history: &PreparedHistory<'_>, slack_ms: u64) -> Option<Verdict> {
    let leases = leases(history);
    if leases.is_empty() {
        return None;
    }
    if !history.log.whole {
        return Some(Verdict::unknown(
            "the history does not contain the whole log, which has the times of the leases",
        ));
    }
    let revived =
        leases.iter().find_map(|(lease, steps)| check_no_late_renewal(history, *lease, steps));
    if revived.is_some() {
        return revived;
    }
    let keys = Keys::of(history);
    let mut checked = 0u64;
    for (key, reads) in &keys.reads {
        for read in reads {
            let (Some(put), possible) = keys.visible(key, read) else { continue };
            let (Some(lease), true) = (put.lease, possible.is_empty()) else { continue };
            let Some(steps) = leases.get(&lease) else { continue };
            checked += 1;
            let now_ms = history.log.time_ms(read.place.0).expect("the log is whole");
            let wrong = match read.value {
                None => check_not_ended_early(history, steps, read, now_ms),
                Some(value) if Some(value) == put.value => {
                    check_not_ended_late(history, steps, read, now_ms, slack_ms)
                }
                Some(_) => None,
            };
            if let Some(wrong) = wrong {
                return Some(fail(history, key, read, (put, lease), &wrong));
            }
        }
    }
    Some(Verdict::pass(format!("{} leases, {checked} reads of their keys", leases.len())))
}

/// Looks for a keep-alive that renewed a lease after it had expired. Within a term this check is
/// exact, because only grants and keep-alives give a lease more time.
fn check_no_late_renewal(
    history: &PreparedHistory<'_>,
    lease: i64,
    steps: &[Step],
) -> Option<Verdict> {
    let mut renewals: Vec<((u64, u32), u64)> = Vec::new();
    for step in steps.iter().filter(|step| step.changed != StateChanged::No) {
        let StepKind::Renewed(ttl_ms) = step.kind else { continue };
        // A keep-alive without a reply may have renewed the lease, so the check is skipped.
        let is_certain = step.acknowledged && step.changed == StateChanged::Yes;
        renewals.push((step.place.filter(|_| is_certain)?, ttl_ms));
    }
    renewals.sort_unstable();
    for pair in renewals.windows(2) {
        let [(one, ttl_ms), (other, _)] = pair else { continue };
        let deadline_ms = history.log.time_ms(one.0)? + ttl_ms;
        let late_ms = history.log.time_ms(other.0)?.saturating_sub(deadline_ms);
        let is_one_term = history.log.term(one.0) == history.log.term(other.0);
        if late_ms > 0 && is_one_term {
            let (from, to) = (one.0, other.0);
            let message =
                format!("lease {lease} of index {from} revived at {to}, {late_ms} ms late");
            return Some(Verdict::fail(message, Vec::new()));
        }
    }
    None
}

fn leases(history: &PreparedHistory<'_>) -> Leases {
    let mut ttl: BTreeMap<i64, u64> = BTreeMap::new();
    let mut leases = Leases::new();
    for operation in history.operations.iter() {
        for fact in operation.done().map_or(&[][..], |done| &done.facts) {
            let (lease, kind) = match fact {
                Fact::LeaseGranted { lease, ttl_ms } => {
                    ttl.insert(*lease, *ttl_ms);
                    (lease, StepKind::Renewed(*ttl_ms))
                }
                Fact::LeaseKept { lease, ttl_ms: 0 } => (lease, StepKind::Ended),
                Fact::LeaseKept { lease, ttl_ms } => (lease, StepKind::Renewed(*ttl_ms)),
                _ => continue,
            };
            leases.entry(*lease).or_default().push(step(history, operation, kind));
        }
    }
    for operation in history.operations.iter() {
        for fact in &operation.invoke.facts {
            let (lease, kind) = match fact {
                // Keep-alives with a reply were added above.
                Fact::LeaseKeep { lease } if operation.done().is_none() => {
                    (lease, StepKind::Renewed(ttl.get(lease).copied().unwrap_or(0)))
                }
                Fact::LeaseRevoke { lease } => (lease, StepKind::Ended),
                _ => continue,
            };
            if let Some(steps) = leases.get_mut(lease) {
                steps.push(step(history, operation, kind));
            }
        }
    }
    leases
}

fn step(history: &PreparedHistory<'_>, operation: &Operation<'_>, kind: StepKind) -> Step {
    let (place, changed) = (history.place(operation), history.state_changed(operation));
    let acknowledged = operation.done().is_some();
    Step { place, called: operation.called, changed, acknowledged, kind }
}

impl Step {
    /// Whether the step may have happened before the read.
    fn may_precede(&self, read: &Read<'_>) -> bool {
        let is_before = match self.place {
            Some(place) => place < read.place,
            None => self.called < read.returned,
        };
        self.changed != StateChanged::No && is_before
    }

    /// Whether the step certainly happened before the read.
    fn precedes(&self, read: &Read<'_>) -> bool {
        self.changed == StateChanged::Yes && self.may_precede(read)
    }

    fn time_ms(&self, history: &PreparedHistory<'_>) -> Option<u64> {
        history.log.time_ms(self.place?.0)
    }
}

/// The key does not exist: checks that its lease may have ended.
fn check_not_ended_early(
    history: &PreparedHistory<'_>,
    steps: &[Step],
    read: &Read<'_>,
    now_ms: u64,
) -> Option<String> {
    if steps.iter().any(|step| matches!(step.kind, StepKind::Ended) && step.may_precede(read)) {
        return None;
    }
    let certain = steps.iter().filter(|step| step.precedes(read));
    let deadlines_ms = certain.filter_map(|step| match step.kind {
        StepKind::Renewed(ttl_ms) => Some(step.time_ms(history)? + ttl_ms),
        StepKind::Ended => None,
    });
    let deadline_ms = deadlines_ms.max()?;
    (now_ms < deadline_ms)
        .then(|| format!("gone {} ms before the lease ends", deadline_ms - now_ms))
}

/// The key exists: checks that its lease may still live.
fn check_not_ended_late(
    history: &PreparedHistory<'_>,
    steps: &[Step],
    read: &Read<'_>,
    now_ms: u64,
    slack_ms: u64,
) -> Option<String> {
    if steps.iter().any(|step| matches!(step.kind, StepKind::Ended) && step.precedes(read)) {
        return Some("there, though the lease was ended".to_owned());
    }
    // The latest deadline that a renewal may have set, with the log index and time to live of that
    // renewal.
    let (mut deadline_ms, mut from, mut last_ttl_ms) = (0, 0, 0);
    for step in steps.iter().filter(|step| step.may_precede(read)) {
        let StepKind::Renewed(ttl_ms) = step.kind else { continue };
        // If the place is not known, the lease may have been renewed just before the read.
        let begins_ms = step.time_ms(history).unwrap_or(now_ms);
        if begins_ms + ttl_ms >= deadline_ms {
            deadline_ms = begins_ms + ttl_ms;
            from = step.place.map_or(read.place.0, |place| place.0);
            last_ttl_ms = ttl_ms;
        }
    }
    for (index, begins_ms) in changes_of_leader(history, from, read.place.0) {
        if late_ms(history, deadline_ms, index) <= slack_ms {
            deadline_ms = deadline_ms.max(begins_ms) + slack_ms + last_ttl_ms;
        }
    }
    let late_ms = late_ms(history, deadline_ms, read.place.0);
    let over_ms = late_ms.checked_sub(slack_ms).filter(|over_ms| *over_ms > 0);
    over_ms.map(|over_ms| format!("there {over_ms} ms after the lease must have ended"))
}

/// How long after a deadline the entry at `index` was created. Each gap between two entries counts
/// as at most [`GAP_MS_MAX`].
fn late_ms(history: &PreparedHistory<'_>, deadline_ms: u64, index: u64) -> u64 {
    let mut late_ms = 0;
    let mut later_ms = None;
    for (_, entry) in history.log.entries.range(..=index).rev() {
        let since_ms = entry.time_ms.max(deadline_ms);
        late_ms += later_ms.map_or(0, |later_ms: u64| (later_ms - since_ms).min(GAP_MS_MAX));
        if entry.time_ms <= deadline_ms {
            break;
        }
        later_ms = Some(entry.time_ms);
    }
    late_ms
}

/// Index and log time of the first entry of each term that begins after index `after` and no later
/// than index `until`.
fn changes_of_leader(history: &PreparedHistory<'_>, after: u64, until: u64) -> Vec<(u64, u64)> {
    let mut term = history.log.term(after).unwrap_or(0);
    let mut times = Vec::new();
    for (index, entry) in history.log.entries.range(after..=until) {
        if entry.term > term {
            term = entry.term;
            times.push((*index, entry.time_ms));
        }
    }
    times
}

fn fail(
    history: &PreparedHistory<'_>,
    key: &str,
    read: &Read<'_>,
    (put, lease): (&Change<'_>, i64),
    wrong: &str,
) -> Verdict {
    let message = format!("#{} read {key} (lease {lease}): {wrong}", read.op);
    let ops = vec![put.op, read.op];
    let window = history.operations.describe(&ops);
    Verdict::fail(message, ops).with_window(window)
}
