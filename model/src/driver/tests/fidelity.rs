//! Tests that the canonical value identifies the state of a node: random walks compare replicas
//! that keep running with the results in the table.
//!
//! The table computes each step on a replica that was rebuilt by the first sequence of inputs that
//! led to its state. The replica of the walk usually reached the same state by other inputs. At
//! every step, both must produce the same output and the same next state. If the canonical value
//! lacked an important field, the two would differ at some later step.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use pgraft_random::{Rng, mix};
use stateright::Model;

use crate::driver::cluster::{Cluster, State};
use crate::driver::fingerprint::Key;
use crate::driver::node::{LiveNode, Outcome};
use crate::driver::table::{NodeEvent, NodeState, carry_out, extend_path};

/// Counters of the walks.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct WalkCounts {
    /// Compared steps.
    pub(super) steps: u64,
    /// Compared steps from a state that the walk and the table reached by different inputs.
    pub(super) reached_differently: u64,
    /// States that were rebuilt from their sequence of inputs and compared.
    pub(super) rebuilt: u64,
}

/// A replica that is never rebuilt, with a fingerprint of its inputs.
struct Walker {
    live: LiveNode,
    path: Key,
}

/// Takes random walks through `model`.
///
/// # Errors
/// Describes the first difference between a replica and the table.
pub(super) fn walk(
    model: &Cluster,
    seed: u64,
    walks: u64,
    depth: u64,
) -> Result<WalkCounts, String> {
    let mut walked = WalkCounts::default();
    let mut rng = mix(seed);
    let mut below = |bound: usize| {
        rng = Rng::new(rng).number();
        usize::try_from(rng % bound as u64).expect("smaller than a usize")
    };
    for number in 0..walks {
        let mut state = model.init_states().remove(0);
        let mut walkers: Vec<Walker> =
            state.nodes.iter().map(|state| walker(model, state)).collect();
        for step in 0..depth {
            let mut actions = Vec::new();
            model.actions(&state, &mut actions);
            if actions.is_empty() {
                break;
            }
            let action = actions.swap_remove(below(actions.len()));
            let Some(next) = model.next_state(&state, action.clone()) else { continue };
            let place = format!("walk {number} of seed {seed}, step {step}, {action:?}");
            let walker = &mut walkers[action.node];
            compare(model, &state, action.node, &action.event, walker, &mut walked)
                .map_err(|what| format!("{place}: {what}"))?;
            if below(16) == 0 {
                walked.rebuilt += 1;
                let state = &next.nodes[action.node];
                if model.table().rebuild(state).key(None) != walker.live.key(None) {
                    return Err(format!("{place}: the rebuilt replica has another state"));
                }
            }
            state = next;
        }
    }
    Ok(walked)
}

fn walker(model: &Cluster, state: &Arc<NodeState>) -> Walker {
    Walker { live: model.table().rebuild(state), path: state.path }
}

fn compare(
    model: &Cluster,
    state: &State,
    node: usize,
    event: &NodeEvent,
    walker: &mut Walker,
    walked: &mut WalkCounts,
) -> Result<(), String> {
    let from = &state.nodes[node];
    let transition = model.table().transition(from, event);
    if transition.out.impossible {
        return Ok(());
    }
    walked.steps += 1;
    walked.reached_differently += u64::from(walker.path != from.path);
    let mut out = carry_out(&mut walker.live, event, &model.scope);
    let items: BTreeSet<Key> = out.items.drain(..).map(|item| item.key()).collect();
    let sent: BTreeSet<Key> = transition.sent.iter().map(|message| message.item.key()).collect();
    if items != sent {
        return Err(format!("sent {items:x?}, the table says {sent:x?}"));
    }
    let (done, expected) = (text(&out), text(&transition.out));
    if done != expected {
        return Err(format!("did {done}, the table says {expected}"));
    }
    if walker.live.key(model.table().omitted_field) != transition.to.key {
        let other = model.table().rebuild(&transition.to);
        return Err(format!(
            "it came to another state than the table says: {}",
            differences(&walker.live, &other)
        ));
    }
    walker.path = extend_path(walker.path, event);
    Ok(())
}

/// The fields of the canonical value in which two replicas differ.
fn differences(one: &LiveNode, other: &LiveNode) -> String {
    let numbers = |live: &LiveNode| {
        let mut fields: BTreeMap<&'static str, Vec<u64>> = BTreeMap::new();
        if let Some(replica) = &live.replica {
            replica.canonical(&mut |name, number| fields.entry(name).or_default().push(number));
        }
        fields
    };
    let (left, right) = (numbers(one), numbers(other));
    let names: BTreeSet<&'static str> = left.keys().chain(right.keys()).copied().collect();
    let differs = names.into_iter().filter(|name| left.get(name) != right.get(name));
    let texts = differs.map(|name| format!("{name} {:?} {:?}", left.get(name), right.get(name)));
    texts.collect::<Vec<String>>().join(", ")
}

/// The result of a step as text, without the sent messages.
fn text(out: &Outcome) -> String {
    let Outcome { committed, reads, answered, refused, machine, elected, violation, .. } = out;
    let committed: Vec<_> =
        committed.iter().map(|next| (next.entry.index, next.entry.term, &next.tickets)).collect();
    format!("{committed:?} {reads:?} {answered:?} {refused:?} {machine:?} {elected} {violation:?}")
}
