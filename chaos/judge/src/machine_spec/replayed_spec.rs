//! Uses a replayed log as the specification of a machine that receives the outcomes of effects.
//! Such a machine does not depend on commands alone, so a search cannot run its calls in another
//! order. Instead, replies are compared with the replay, and the order of the log with real time.

use std::sync::Arc;

use super::ReplayedLog;
use crate::checkers::linearizability::{MachineChecker, MachineEntry};
use crate::history::Reply;
use crate::lin::{Budget, Certificate, MachineRequest, Outcome, Purpose, Specification, certify};

/// The machines of a replayed log.
#[derive(Clone)]
pub struct ReplayedSpec(Arc<ReplayedLog>);

impl ReplayedSpec {
    /// Creates the specification from a replayed log.
    pub fn new(log: Arc<ReplayedLog>) -> ReplayedSpec {
        ReplayedSpec(log)
    }

    /// The reply in the replay. `None`: the replay does not know it.
    fn answer(&self, call: &MachineRequest) -> Option<Reply> {
        let at = call.at?;
        match call.purpose {
            Purpose::Query => {
                self.0.query(&call.machine, at.index, &call.payload).expect(super::ENGINE_RUNS)
            }
            Purpose::Check => {
                let request = super::request(call);
                self.0.check(&call.machine, at.index, request).expect(super::ENGINE_RUNS)
            }
            Purpose::Command | Purpose::Wake => {
                let position = usize::try_from(at.position).ok()?;
                self.0.outcome(at.index, position).cloned()
            }
        }
    }
}

/// A specification without a state, because the replay contains all replies.
struct Stateless<'a>(&'a ReplayedSpec);

impl Specification for Stateless<'_> {
    type State = ();
    type Operation = MachineRequest;
    type Reply = Reply;

    fn initial(&self) {}

    fn step(&self, _: &(), call: &MachineRequest) -> ((), Reply) {
        ((), self.0.answer(call).unwrap_or(Reply::Accepted(Vec::new())))
    }

    fn agrees(&self, call: &MachineRequest, _: &Reply, observed: &Reply) -> bool {
        self.0.answer(call).is_none_or(|answer| call.agrees(&answer, observed))
    }
}

impl MachineChecker for ReplayedSpec {
    fn certify(&self, entries: &[MachineEntry]) -> Certificate {
        certify(&Stateless(self), entries)
    }

    fn is_by_key(&self) -> bool {
        false
    }

    fn search(&self, partitions: &[Vec<MachineEntry>], _: Budget) -> (Outcome, usize) {
        match partitions.is_empty() {
            true => (Outcome::Linearizable, 0),
            false => (Outcome::Undecided, 0),
        }
    }
}
