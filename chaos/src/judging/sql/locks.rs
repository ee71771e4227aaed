//! Checks that only the first session in the queue of a lock writes the key that the lock protects,
//! that fencing tokens never go back, and that a released lock is gone at once.

use pgraft_judge::Verdict;
use pgraft_judge::machine_spec::ReplayedLog;

use super::{Applied, with_prefix};
use crate::clients::sql::Seen;
use crate::clients::sql::locks::{GUARDED, LOCK};

/// A release that takes longer may have given up, because the cluster did not answer. The lock then
/// ends later.
const RELEASE_MS_MAX: u64 = 500;

/// A successful write of the protected key.
pub(super) struct GuardedWrite {
    index: u64,
    /// The token that the writer got with the lock.
    token: i64,
    /// The tokens in the queue of the lock before the write.
    queue: Vec<i64>,
}

/// The writes in the order of the log.
pub(super) fn guarded_writes(
    commands: &[Applied],
    log: &ReplayedLog,
) -> Result<Vec<GuardedWrite>, String> {
    let prefix = format!("\0lock/{LOCK}\0");
    let mut writes = Vec::new();
    for command in commands {
        let (index, puts) = (command.index, command.puts().unwrap_or_default());
        let Some((_, value)) = puts.iter().find(|(key, _)| key == GUARDED.as_bytes()) else {
            continue;
        };
        let token = String::from_utf8_lossy(value).parse();
        let token = token.map_err(|error| format!("index {index}: the token: {error}"))?;
        let queue = with_prefix(log, index - 1, prefix.as_bytes())?;
        let queue = queue.iter().map(|pair| pair.create_revision).collect();
        writes.push(GuardedWrite { index, token, queue });
    }
    Ok(writes)
}

/// `None`: no client has written the key.
pub(super) fn check(writes: &[GuardedWrite], seen: &[(u64, Seen)]) -> Option<Verdict> {
    let fail = |says| Some(Verdict::fail(says, Vec::new()));
    let mut last = 0;
    for GuardedWrite { index, token, queue } in writes {
        if !queue.iter().filter(|other| *other <= token).eq([token]) {
            return fail(format!(
                "token {token} wrote at index {index}, but was not alone at the head of {queue:?}"
            ));
        }
        if *token <= last {
            return fail(format!("token {token} wrote at index {index}, after token {last}"));
        }
        last = *token;
    }
    let mut releases = 0;
    for (session, seen) in seen {
        let Seen::Release { token, took_ms: took_ms @ ..RELEASE_MS_MAX, is_still_shown } = seen
        else {
            continue;
        };
        if *is_still_shown {
            return fail(format!(
                "token {token} remained after its release by session {session} ({took_ms} ms)"
            ));
        }
        releases += 1;
    }
    let says = format!("{} writes, each by the only holder; {releases} releases", writes.len());
    (!writes.is_empty()).then(|| Verdict::pass(says))
}

#[cfg(test)]
mod tests {
    use pgraft_judge::Rank;

    use super::*;

    fn rank(writes: &[(i64, &[i64])], seen: &[(u64, Seen)]) -> Rank {
        let write = |(token, queue): &(i64, &[i64])| GuardedWrite {
            index: 1,
            token: *token,
            queue: queue.to_vec(),
        };
        check(&writes.iter().map(write).collect::<Vec<_>>(), seen).unwrap().rank
    }

    #[test]
    fn canary_a_second_holder_and_an_old_token_are_found() {
        assert_eq!(rank(&[(3, &[5, 3]), (5, &[5])], &[]), Rank::Pass);
        assert_eq!(rank(&[(5, &[5, 3])], &[]), Rank::Fail);
        assert_eq!(rank(&[(5, &[7])], &[]), Rank::Fail);
        assert_eq!(rank(&[(5, &[5]), (3, &[3])], &[]), Rank::Fail);
    }

    #[test]
    fn canary_a_late_release_is_found() {
        let release = |took_ms, is_still_shown| {
            rank(&[(3, &[3])], &[(1, Seen::Release { token: 3, took_ms, is_still_shown })])
        };
        assert_eq!(release(5, false), Rank::Pass);
        assert_eq!(release(5, true), Rank::Fail);
        assert_eq!(release(1000, true), Rank::Pass);
    }
}
