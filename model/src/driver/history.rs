//! The history of a cluster as far as the properties need it: the leader of each term, the
//! committed entries, and the answered requests. No single node knows all of this.

use std::collections::BTreeMap;

use pgraft_replica::invariants::{Leaders, Ledger, LogShape};
use pgraft_replica::{Committed, ConfState, Index, Term, View};

use super::disk::{self, Machine};
use super::fingerprint::{Fingerprint, Key};
use super::node::Outcome;
use super::properties::{Rule, Violation};
use super::scope::id;

#[derive(Clone, Debug)]
pub(super) struct History {
    /// Number of this history in the table.
    pub(super) id: u32,
    /// Leader by term. The same data as `leaders`, in a form that can be hashed.
    elected: BTreeMap<u64, u8>,
    leaders: Leaders,
    /// Content by index. The same data as `ledger`, in a form that can be hashed.
    entries: BTreeMap<u64, Key>,
    ledger: Ledger,
    /// The correct state of the machine: the result of applying all committed entries.
    machine: Machine,
    /// Fingerprint of the correct machine state by index.
    states: BTreeMap<Index, Key>,
    /// Waiting reads, with the last committed index at the time when each began.
    reads: BTreeMap<u8, Index>,
    /// One bit per ticket, set once the request was answered. `refused` has the same format.
    answered: u64,
    refused: u64,
    /// One bit per ticket, set once its command is committed.
    committed: u64,
}

impl History {
    /// An empty history. `machine` is the initial machine state of every node.
    pub(super) fn new(machine: Machine) -> History {
        History {
            id: 0,
            elected: BTreeMap::new(),
            leaders: Leaders::default(),
            entries: BTreeMap::new(),
            ledger: Ledger::default(),
            states: BTreeMap::from([(machine.applied, machine.visible())]),
            machine,
            reads: BTreeMap::new(),
            answered: 0,
            refused: 0,
            committed: 0,
        }
    }

    pub(super) fn key(&self) -> Key {
        let mut hash = Fingerprint::new(4);
        for (term, node) in &self.elected {
            hash.add(*term << 8 | u64::from(*node));
        }
        for (index, key) in &self.entries {
            hash.add(*index);
            hash.add(u64::try_from(key >> 64).expect("the upper half"));
        }
        for (ticket, index) in &self.reads {
            hash.add(index.0 << 8 | u64::from(*ticket));
        }
        hash.add(self.answered);
        hash.add(self.refused);
        hash.key()
    }

    pub(super) fn has_leader(&self) -> bool {
        !self.elected.is_empty()
    }

    /// The highest committed index.
    pub(super) fn last(&self) -> Index {
        self.ledger.last()
    }

    /// The history after a step of node `number`. Returns the violation if the step broke a
    /// property.
    pub(super) fn after(
        &self,
        number: u8,
        view: Option<&View>,
        out: &Outcome,
    ) -> Result<History, Violation> {
        let mut next = self.clone();
        if let Some(view) = view.filter(|view| view.is_leader()) {
            let checked = next.leaders.observe(view);
            checked.map_err(|why| Violation::new(Rule::ElectionSafety, why.0))?;
            next.elected.insert(view.term.0, number);
        }
        for committed in &out.committed {
            next.commit(number, view.map_or(committed.entry.term, |it| it.term), committed)?;
        }
        for (index, key) in &out.machine {
            if next.states.get(index) != Some(key) {
                let what = format!("the machine of {number} is not what it must be at {index}");
                return Err(Violation::new(Rule::StateMachineSafety, what));
            }
        }
        next.record_replies(out)?;
        Ok(next)
    }

    fn commit(&mut self, number: u8, now: Term, committed: &Committed) -> Result<(), Violation> {
        let recorded = self.ledger.record(id(number), now, committed);
        recorded.map_err(|why| Violation::new(Rule::StateMachineSafety, why.0))?;
        let entry = &committed.entry;
        if self.entries.contains_key(&entry.index.0) {
            return Ok(());
        }
        let mut hash = Fingerprint::new(5);
        entry.canonical(&mut |_, number| hash.add(number));
        hash.add(now.0);
        self.entries.insert(entry.index.0, hash.key());
        let before = self.machine.conf.clone();
        self.machine.apply(committed, None);
        self.states.insert(entry.index, self.machine.visible());
        let after = &self.machine.conf;
        if !quorums_overlap(&before, after) {
            let what = format!("majorities of {before:?} and {after:?} need not meet");
            return Err(Violation::new(Rule::MembershipSafety, what));
        }
        for (_, ticket) in disk::commands(entry) {
            self.committed |= 1 << ticket;
        }
        self.check_refused_not_committed()
    }

    fn check_refused_not_committed(&self) -> Result<(), Violation> {
        let broken = self.refused & self.committed;
        if broken == 0 {
            return Ok(());
        }
        let ticket = broken.trailing_zeros();
        let what = format!("request {ticket} was refused, and its command is committed");
        Err(Violation::new(Rule::ExactlyOnce, what))
    }

    fn record_replies(&mut self, out: &Outcome) -> Result<(), Violation> {
        let last = self.ledger.last();
        self.reads.extend(out.reads_begun.iter().map(|ticket| (*ticket, last)));
        for (ticket, index) in &out.reads {
            let floor = self.reads.remove(ticket).unwrap_or(Index::ZERO);
            if *index < floor {
                let what = format!(
                    "read {ticket} is answered at {index}, {floor} was committed when it began"
                );
                return Err(Violation::new(Rule::LinearizableReads, what));
            }
            self.record_reply(*ticket)?;
        }
        for ticket in &out.answered {
            self.record_reply(*ticket)?;
        }
        for ticket in &out.refused {
            self.record_reply(*ticket)?;
            self.reads.remove(ticket);
            self.refused |= 1 << ticket;
        }
        self.check_refused_not_committed()
    }

    fn record_reply(&mut self, ticket: u8) -> Result<(), Violation> {
        let bit = 1 << ticket;
        if self.answered & bit != 0 {
            let what = format!("request {ticket} is answered twice");
            return Err(Violation::new(Rule::ExactlyOnce, what));
        }
        self.answered |= bit;
        Ok(())
    }

    /// Checks that a leader has every entry that was committed before its term.
    pub(super) fn check_leader_completeness(
        &self,
        view: &View,
        shape: &LogShape,
    ) -> Result<(), Violation> {
        let checked = self.ledger.leader_completeness(view, shape);
        checked.map_err(|why| Violation::new(Rule::LeaderCompleteness, why.0))
    }
}

/// The incoming and the outgoing voters, each as a bit set.
pub(super) fn voters(conf: &ConfState) -> (u8, u8) {
    let bits = |ids: &std::collections::BTreeSet<pgraft_replica::NodeId>| {
        ids.iter().fold(0u8, |bits, id| bits | 1 << (id.get() - 1))
    };
    (bits(&conf.voters), bits(&conf.voters_outgoing))
}

/// Whether `nodes` contains a majority of both groups of voters. An empty group is ignored.
pub(super) fn is_quorum(nodes: u8, (incoming, outgoing): (u8, u8)) -> bool {
    let has_majority = |voter_set: u8| {
        voter_set == 0 || 2 * (nodes & voter_set).count_ones() > voter_set.count_ones()
    };
    has_majority(incoming) && has_majority(outgoing)
}

/// Whether every majority of one configuration overlaps with every majority of the other.
fn quorums_overlap(one: &ConfState, other: &ConfState) -> bool {
    let (one, other) = (voters(one), voters(other));
    (0..=u8::MAX).all(|nodes| !(is_quorum(nodes, one) && is_quorum(!nodes, other)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn conf(voters: &[u8], outgoing: &[u8]) -> ConfState {
        ConfState {
            voters: voters.iter().map(|number| id(*number)).collect(),
            voters_outgoing: outgoing.iter().map(|number| id(*number)).collect(),
            ..ConfState::default()
        }
    }

    #[test]
    fn quorums_of_successive_configurations_overlap() {
        assert!(quorums_overlap(&conf(&[1, 2, 3], &[]), &conf(&[1, 2, 3, 4], &[])));
        assert!(quorums_overlap(&conf(&[1, 2, 3], &[]), &conf(&[4, 5], &[1, 2, 3])));
    }

    #[test]
    fn canary_disjoint_quorums_are_found() {
        assert!(!quorums_overlap(&conf(&[1, 2, 3], &[]), &conf(&[1], &[])));
        assert!(!quorums_overlap(&conf(&[1, 2, 3], &[]), &conf(&[1, 4, 5], &[])));
    }
}
