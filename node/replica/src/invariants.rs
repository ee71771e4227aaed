//! The safety properties of Raft (Raft paper, figure 3) as functions over one replica or several.
//!
//! The replica checks [`local`] and [`monotonic`] after each step, in every build. The model
//! checker (`model`) and the simulation (`chaos`) check all of them. For each check there is a test
//! with a planted defect that it must detect.

use std::collections::BTreeMap;

use crate::{Committed, EntryKind, Index, NodeId, Role, Term, View};

/// Describes an invariant that does not hold.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct Violation(pub String);

/// Result of a check.
pub type Check = Result<(), Violation>;

fn require(holds: bool, otherwise: impl FnOnce() -> String) -> Check {
    if holds { Ok(()) } else { Err(Violation(otherwise())) }
}

/// Checks that the state of one replica is consistent.
///
/// # Errors
/// The first invariant that does not hold.
pub fn local(view: &View) -> Check {
    let View { id, role, leader, committed, applied, first_index, last_index, .. } = view;
    require(applied <= committed, || format!("{id}: applied {applied}, committed {committed}"))?;
    require(committed <= last_index, || {
        format!("{id}: committed {committed}, but the log ends at {last_index}")
    })?;
    require(view.installing || first_index.0 <= applied.0 + 1, || {
        format!("{id}: log begins at {first_index}, but only {applied} is applied")
    })?;
    let leads = *role == Role::Leader;
    require(!leads || *leader == Some(*id), || format!("{id}: leads, but follows {leader:?}"))?;
    require(leads || *leader != Some(*id), || format!("{id}: follows itself"))?;
    for peer in &view.peers {
        let (peer, matched, next) = (peer.id, peer.match_index, peer.next_index);
        require(matched <= *last_index, || {
            format!("{id}: peer {peer} has {matched}, own log ends at {last_index}")
        })?;
        require(matched < next, || format!("{id}: peer {peer} has {matched}, next is {next}"))?;
    }
    Ok(())
}

/// Compares the state of one replica before and after a step: term, commit index, applied index and
/// first index must not decrease, and the log of a leader must not shrink.
///
/// # Errors
/// The first value that decreased.
pub fn monotonic(before: &View, after: &View) -> Check {
    let id = after.id;
    let (old, new) = (before.term, after.term);
    require(old <= new, || format!("{id}: term went back from {old} to {new}"))?;
    let (old, new) = (before.committed, after.committed);
    require(old <= new, || format!("{id}: commit index went back from {old} to {new}"))?;
    let (old, new) = (before.applied, after.applied);
    require(old <= new, || format!("{id}: applied index went back from {old} to {new}"))?;
    let (old, new) = (before.first_index, after.first_index);
    require(old <= new, || format!("{id}: first index went back from {old} to {new}"))?;
    let stays = before.role == Role::Leader && after.role == Role::Leader;
    if stays && before.term == after.term {
        let (old, new) = (before.last_index, after.last_index);
        // Leader Append-Only: a leader never overwrites or deletes entries in its log.
        require(old <= new, || format!("{id}: a leader's log shrank from {old} to {new}"))?;
    }
    Ok(())
}

/// Election Safety: at most one leader is elected in a term. Remembers the leaders of all views
/// that it has observed.
#[derive(Clone, Debug, Default)]
pub struct Leaders {
    of_term: BTreeMap<Term, NodeId>,
}

impl Leaders {
    /// Records the replica with this view if it is a leader.
    ///
    /// # Errors
    /// When another node was the leader of the same term.
    pub fn observe(&mut self, view: &View) -> Check {
        if view.role != Role::Leader {
            return Ok(());
        }
        let first = *self.of_term.entry(view.term).or_insert(view.id);
        require(first == view.id, || format!("{first} and {} both lead {}", view.id, view.term))
    }
}

/// The indexes and terms of a log, without its data. Enough to compare two logs.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LogShape {
    /// Index of the last truncated entry.
    pub truncated: Index,
    /// First index of each term, in ascending order ([`crate::Replica::terms`]).
    pub terms: Vec<(Index, Term)>,
    /// Index of the last entry.
    pub last: Index,
}

impl LogShape {
    /// Term of the entry at `index`; `None` if it is truncated or after the end of the log.
    pub fn term(&self, index: Index) -> Option<Term> {
        if index <= self.truncated || index > self.last {
            return None;
        }
        let after = self.terms.partition_point(|(first, _)| *first <= index);
        after.checked_sub(1).map(|at| self.terms[at].1)
    }
}

/// Log Matching: if two logs have an entry with the same index and term, all entries before it are
/// equal too.
///
/// # Errors
/// When the logs differ before an entry that both contain.
pub fn log_matching(one: &LogShape, other: &LogShape) -> Check {
    let mut index = one.last.min(other.last);
    let low = one.truncated.max(other.truncated);
    let mut shared = None;
    while index > low {
        let (left, right) = (one.term(index), other.term(index));
        if left == right {
            shared.get_or_insert(index);
        } else if let Some(shared) = shared {
            return Err(Violation(format!(
                "logs share the entry at {shared} but differ at {index}: {left:?} and {right:?}"
            )));
        }
        index = Index(index.0 - 1);
    }
    Ok(())
}

/// The term of an entry, its kind, and a hash of its data.
type Content = (Term, EntryKind, u64);

/// All entries that any replica has committed, by index, each with the term of its commit.
#[derive(Clone, Debug, Default)]
pub struct Ledger {
    entries: BTreeMap<Index, (Content, Term)>,
}

impl Ledger {
    /// State Machine Safety: no two replicas apply different entries at the same index. `now` is
    /// the present term of the replica `by`.
    ///
    /// # Errors
    /// When another replica applied a different entry at this index.
    pub fn record(&mut self, by: NodeId, now: Term, committed: &Committed) -> Check {
        let entry = &committed.entry;
        let content = (entry.term, entry.kind, fingerprint(&entry.data));
        let (first, _) = *self.entries.entry(entry.index).or_insert((content, now));
        require(first == content, || {
            format!("{by} applies {content:?} at {}, another applied {first:?}", entry.index)
        })
    }

    /// Leader Completeness: the log of a leader contains all entries committed in earlier terms.
    /// An entry can be committed some terms after its own, and the leaders in between can lack it.
    ///
    /// # Errors
    /// The first committed entry that the leader does not have.
    pub fn leader_completeness(&self, view: &View, log: &LogShape) -> Check {
        if view.role != Role::Leader {
            return Ok(());
        }
        for (index, ((term, ..), committed_in)) in self.entries.range(log.truncated.next()..) {
            let found = log.term(*index);
            require(*committed_in >= view.term || found == Some(*term), || {
                format!(
                    "{} leads {} without the entry {index} of term {term}, it has {found:?}",
                    view.id, view.term
                )
            })?;
        }
        Ok(())
    }

    /// The highest committed index.
    pub fn last(&self) -> Index {
        self.entries.last_key_value().map_or(Index::ZERO, |(index, _)| *index)
    }
}

/// FNV-1a hash: sufficient to distinguish the entries of a test.
fn fingerprint(data: &[u8]) -> u64 {
    data.iter().fold(0xcbf2_9ce4_8422_2325, |hash, byte| {
        (hash ^ u64::from(*byte)).wrapping_mul(0x0000_0100_0000_01b3)
    })
}
