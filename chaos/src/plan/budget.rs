//! Limits the damage that a plan may cause, so that Raft can still guarantee safety. The idea comes
//! from TigerBeetle's `ClusterFaultAtlas`.
//!
//! Raft guarantees safety with any lost messages and crashes, if no node loses data that it has
//! acknowledged. Some faults cause such a loss: an older disk, a power failure after a sync that
//! was not done, and damage to the log. When the node is back, a message of the leader shows that
//! acknowledged entries are missing, and the node stops. This works only if the leader has these
//! entries. So two rules hold for these faults:
//!
//! - No other fault is active during such a fault, or shortly before or after it.
//! - The node stays down long enough for the others to elect a leader that has all acknowledged
//!   entries.
//!
//! Faults that remove a copy without a false acknowledgement (a wiped disk, a damaged state.db) may
//! affect a minority of the nodes at a time. All other faults are unlimited.

use super::{Fault, Plan, Step, Target};
use crate::scenario::Scenario;

/// The parameters of the limits. All times are in simulated milliseconds.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Budget {
    /// Number of voters at the start.
    pub voters: u64,
    /// Time without other faults before a node loses acknowledged data and after it is back.
    pub settle_ms: u64,
    /// Minimum down time of a node that loses acknowledged data. The others elect a leader in this
    /// time.
    pub away_ms: u64,
    /// Time until a new or wiped node counts as a voter with a full copy.
    pub rejoin_ms: u64,
}

/// Minimum number of voters in the cluster.
pub const VOTERS_MIN: u64 = 3;

/// Why safety cannot be guaranteed under a plan.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Excess {
    /// A fault ends after the safety phase.
    #[error("{step}: it ends {by_ms} ms after the safety phase")]
    Unhealed {
        /// The fault.
        step: String,
        /// How late it ends, in milliseconds.
        by_ms: u64,
    },
    /// Too few voters would remain.
    #[error("{step}: {voters} voters would be left, at least {VOTERS_MIN} are needed")]
    Members {
        /// The fault.
        step: String,
        /// Number of remaining voters.
        voters: u64,
    },
    /// Too many copies would be missing at the same time.
    #[error("{step}: {lost} of {voters} copies would be gone at once, at most {lost_max} may be")]
    Copies {
        /// The fault that exceeds the limit.
        step: String,
        /// Number of missing copies.
        lost: u64,
        /// Number of voters at that time.
        voters: u64,
        /// Maximum number of missing copies: a minority of the voters.
        lost_max: u64,
    },
    /// A node would lose acknowledged data while another fault is active.
    #[error("{step}: the node would lose acknowledged data during another fault: {other}")]
    Disturbed {
        /// The fault.
        step: String,
        /// The other fault.
        other: String,
    },
    /// A node that loses acknowledged data would be back too early.
    #[error(
        "{step}: the node loses acknowledged data and is down for {for_ms} ms; at least {away_ms} \
         ms are needed"
    )]
    BackTooSoon {
        /// The fault.
        step: String,
        /// Down time of the node, in milliseconds.
        for_ms: u64,
        /// Minimum down time, in milliseconds.
        away_ms: u64,
    },
}

impl Budget {
    /// The limits for a scenario.
    pub fn of(scenario: &Scenario) -> Budget {
        let election_ms = scenario.node.election_timeout_ms;
        Budget {
            voters: scenario.nodes,
            settle_ms: 3 * election_ms,
            away_ms: 4 * election_ms,
            rejoin_ms: 12 * election_ms,
        }
    }

    /// Checks whether safety can be guaranteed under `plan`.
    ///
    /// # Errors
    /// The first fault that exceeds a limit.
    pub fn check(&self, plan: &Plan) -> Result<(), Excess> {
        check_ends(plan)?;
        self.check_members(plan)?;
        self.check_copies(plan)?;
        self.check_disturbances(plan)
    }

    /// The number of certain voters at `at_ms`: the first nodes and those added long enough ago,
    /// without those whose removal has begun.
    fn voters(&self, plan: &Plan, at_ms: u64) -> u64 {
        let since = |step: &&Step, delay_ms: u64| step.at_ms + delay_ms <= at_ms;
        let added = plan.steps.iter().filter(|step| step.fault == Fault::AddNode);
        let added = added.filter(|step| since(step, self.rejoin_ms)).count() as u64;
        let removed = plan.steps.iter().filter(|step| is_removal(&step.fault));
        let removed = removed.filter(|step| since(step, 0)).count() as u64;
        (self.voters + added).saturating_sub(removed)
    }

    fn check_members(&self, plan: &Plan) -> Result<(), Excess> {
        for step in plan.steps.iter().filter(|step| is_removal(&step.fault)) {
            let voters = self.voters(plan, step.at_ms);
            if voters < VOTERS_MIN {
                return Err(Excess::Members { step: step.to_string(), voters });
            }
        }
        Ok(())
    }

    /// Counts the missing copies at the start of each fault that removes one.
    fn check_copies(&self, plan: &Plan) -> Result<(), Excess> {
        let losses: Vec<&Step> = plan.steps.iter().filter(|step| loses_copy(&step.fault)).collect();
        for step in &losses {
            let present = losses.iter().filter(|other| {
                other.at_ms <= step.at_ms && step.at_ms < other.ends_ms() + self.rejoin_ms
            });
            let lost = different(present.filter_map(|other| other.fault.target()));
            let voters = self.voters(plan, step.at_ms);
            let lost_max = voters.saturating_sub(1) / 2;
            if lost > lost_max {
                let step = step.to_string();
                return Err(Excess::Copies { step, lost, voters, lost_max });
            }
        }
        Ok(())
    }

    fn check_disturbances(&self, plan: &Plan) -> Result<(), Excess> {
        for (place, step) in plan.steps.iter().enumerate() {
            let skipped_sync = plan.steps.iter().position(|other| loses_power_during(other, step));
            if !loses_acknowledged(&step.fault) && skipped_sync.is_none() {
                continue;
            }
            if step.for_ms < self.away_ms {
                let (for_ms, away_ms) = (step.for_ms, self.away_ms);
                return Err(Excess::BackTooSoon { step: step.to_string(), for_ms, away_ms });
            }
            let from_ms = step.at_ms.saturating_sub(self.settle_ms);
            let until_ms = step.ends_ms() + self.settle_ms;
            let others = plan
                .steps
                .iter()
                .enumerate()
                .filter(|(other, _)| *other != place && Some(*other) != skipped_sync);
            let mut disturbing = others.map(|(_, other)| other).filter(|other| {
                let over_ms = other.ends_ms() + self.recovery_ms(&other.fault);
                disturbs(&other.fault) && other.at_ms <= until_ms && from_ms <= over_ms
            });
            if let Some(other) = disturbing.next() {
                let (step, other) = (step.to_string(), other.to_string());
                return Err(Excess::Disturbed { step, other });
            }
        }
        Ok(())
    }

    /// Additional time after the end of a fault until the cluster has recovered from it.
    fn recovery_ms(&self, fault: &Fault) -> u64 {
        let is_slow = loses_copy(fault) || is_removal(fault) || *fault == Fault::AddNode;
        if is_slow { self.rejoin_ms } else { 0 }
    }
}

fn check_ends(plan: &Plan) -> Result<(), Excess> {
    for step in &plan.steps {
        let by_ms = step.ends_ms().saturating_sub(plan.safety_ms);
        if by_ms > 0 {
            return Err(Excess::Unhealed { step: step.to_string(), by_ms });
        }
    }
    Ok(())
}

fn is_removal(fault: &Fault) -> bool {
    matches!(fault, Fault::RemoveNode { .. })
}

/// Whether the node comes back without data that it acknowledged.
fn loses_acknowledged(fault: &Fault) -> bool {
    match fault {
        Fault::OldDisk { .. } | Fault::Accident { .. } | Fault::Misdirect { .. } => true,
        Fault::RotEntry { .. } => true,
        Fault::BitFlip { state, .. } => !state,
        _ => false,
    }
}

/// Whether the node's copy of the data is missing for some time.
fn loses_copy(fault: &Fault) -> bool {
    loses_acknowledged(fault)
        || matches!(fault, Fault::Wipe { .. } | Fault::BitFlip { state: true, .. })
}

/// Whether `step` can cut the power of a node while `skipped_sync` keeps its disk from syncing.
fn loses_power_during(skipped_sync: &Step, step: &Step) -> bool {
    let Fault::LyingSync { target } = skipped_sync.fault else { return false };
    let may_hit = match step.fault {
        Fault::Crash { target: hit, power: true }
        | Fault::CrashAt { target: hit, power: true, .. } => target.may_be_same_node(hit),
        Fault::CrashAll { power: true } => true,
        _ => false,
    };
    // A crash that waits for its n-th call can happen at any time until `ends_ms`.
    may_hit && step.at_ms <= skipped_sync.ends_ms() && skipped_sync.at_ms <= step.ends_ms()
}

/// Whether the fault can delay the election or the replication of acknowledged entries.
fn disturbs(fault: &Fault) -> bool {
    !matches!(fault, Fault::Hammer { .. })
}

/// The maximum number of different nodes that the targets can mean.
fn different(targets: impl Iterator<Item = Target>) -> u64 {
    let mut known: Vec<Target> = Vec::new();
    for target in targets {
        let is_same = matches!(target, Target::Node(_)) && known.contains(&target);
        if !is_same {
            known.push(target);
        }
    }
    known.len() as u64
}

#[cfg(test)]
mod tests;
