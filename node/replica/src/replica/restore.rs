//! Checks at start that the state on disk is consistent, like TiKV's `validate_states`.

use crate::{Config, Index, StoredState, Term};

/// Why a replica refuses to start. [`RestoreError::Timeouts`] is an error in the settings. The
/// others mean that data on disk was lost or changed: starting could break a vote or an
/// acknowledgement given earlier.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RestoreError {
    /// The election timeout is too short for the heartbeat interval.
    #[error(
        "the election timeout is {election} ticks; it must be more than twice the heartbeat \
         interval of {heartbeat} ticks"
    )]
    Timeouts {
        /// Election timeout in ticks.
        election: u32,
        /// Heartbeat interval in ticks.
        heartbeat: u32,
    },
    /// state.db has applied entries that are missing in raft.db.
    #[error(
        "state.db has applied entries up to {applied}, but raft.db ends at {last}; raft.db lost \
         entries"
    )]
    AppliedBeyondLog {
        /// Applied index in state.db.
        applied: Index,
        /// Last index in raft.db.
        last: Index,
    },
    /// Entries that state.db has not applied yet are truncated.
    #[error(
        "state.db has applied entries up to {applied}, but raft.db no longer has the entries up \
         to {truncated}; state.db is an older copy"
    )]
    TruncatedBeyondApplied {
        /// Index of the last truncated entry.
        truncated: Index,
        /// Applied index in state.db.
        applied: Index,
    },
    /// The term of the hard state is lower than the last term in the log.
    #[error(
        "raft.db is inconsistent: its stored term is {stored}, but its log contains term {found}"
    )]
    TermBehindLog {
        /// Term of the hard state.
        stored: Term,
        /// Highest term in the log.
        found: Term,
    },
    /// The commit index is beyond the end of the log.
    #[error(
        "entries up to {commit} are committed, but raft.db ends at {last}; raft.db lost entries"
    )]
    CommitBeyondLog {
        /// Commit index of the hard state.
        commit: Index,
        /// Last index in raft.db.
        last: Index,
    },
    /// The loaded end of the log has gaps, or begins after the first unapplied entry.
    #[error("raft.db is inconsistent: entries before index {at} are missing")]
    Tail {
        /// Index at which the problem was found.
        at: Index,
    },
    /// The list of terms does not match the log.
    #[error("raft.db is inconsistent: its list of terms is wrong at index {at}")]
    Terms {
        /// Index at which the problem was found.
        at: Index,
    },
    /// The configuration is invalid.
    #[error("the cluster configuration is not valid: {0}")]
    Configuration(String),
}

/// Checks that `stored` is consistent and that the timeouts in `config` are usable.
pub(crate) fn validate(config: &Config, stored: &StoredState) -> Result<(), RestoreError> {
    let (election, heartbeat) = (config.election_ticks, config.heartbeat_ticks);
    if heartbeat == 0 || election / 2 <= heartbeat {
        return Err(RestoreError::Timeouts { election, heartbeat });
    }
    let StoredState { hard_state, truncated, tail, applied, conf, .. } = stored;
    // A node that waits to be added starts with the first configuration of the cluster, which does
    // not contain it. With an empty configuration it would apply only the later changes, not know
    // the first voters, and elect itself.
    if !conf.is_valid() {
        return Err(RestoreError::Configuration(format!("{conf:?}")));
    }
    if *applied < truncated.0 {
        return Err(RestoreError::TruncatedBeyondApplied {
            truncated: truncated.0,
            applied: *applied,
        });
    }
    // The tail is empty only if the log is empty.
    let last = tail.last().map_or(truncated.0, |entry| entry.index);
    if *applied > last {
        return Err(RestoreError::AppliedBeyondLog { applied: *applied, last });
    }
    if hard_state.commit > last {
        return Err(RestoreError::CommitBeyondLog { commit: hard_state.commit, last });
    }
    validate_tail(stored)?;
    validate_terms(stored, last)
}

fn validate_tail(stored: &StoredState) -> Result<(), RestoreError> {
    let Some(first) = stored.tail.first() else { return Ok(()) };
    let reaches_down = first.index > stored.truncated.0 && first.index.0 <= stored.applied.0 + 1;
    if !reaches_down {
        return Err(RestoreError::Tail { at: first.index });
    }
    for pair in stored.tail.windows(2) {
        if pair[1].index != pair[0].index.next() {
            return Err(RestoreError::Tail { at: pair[1].index });
        }
    }
    Ok(())
}

fn validate_terms(stored: &StoredState, last: Index) -> Result<(), RestoreError> {
    let StoredState { hard_state, truncated, terms, tail, .. } = stored;
    let mut before = *truncated;
    for (number, (first, term)) in terms.iter().enumerate() {
        let is_first = number == 0;
        let starts = if is_first { *first == truncated.0.next() } else { *first > before.0 };
        let rises = if is_first { *term >= before.1 } else { *term > before.1 };
        if !starts || !rises || *first > last {
            return Err(RestoreError::Terms { at: *first });
        }
        before = (*first, *term);
    }
    if terms.is_empty() && last > truncated.0 {
        return Err(RestoreError::Terms { at: last });
    }
    for entry in tail {
        let after = terms.partition_point(|(first, _)| *first <= entry.index);
        let term = after.checked_sub(1).map(|at| terms[at].1);
        if term != Some(entry.term) {
            return Err(RestoreError::Terms { at: entry.index });
        }
    }
    if hard_state.term < before.1 {
        return Err(RestoreError::TermBehindLog { stored: hard_state.term, found: before.1 });
    }
    Ok(())
}
