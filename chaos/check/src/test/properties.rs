//! Reports whether the invariant has held and the timer has come to rest, or the fewest commands
//! that show the opposite.

use pgraft_chaos::judging::{INVARIANT, TIMER};
use pgraft_chaos::progress::Ticker;
use pgraft_chaos::seed::Seed;
use pgraft_host::Fault;

use super::log::Log;
use crate::candidate::Candidate;
use crate::check::shortest::Reducer;
use crate::operations::Operations;
use crate::run::Property;
use crate::verdicts::Part;

pub(super) fn check(
    candidate: &Candidate,
    operations: &Operations,
    log: &Log,
    seed: Seed,
) -> Result<Vec<Part>, Fault> {
    let (entries, wakes, mut parts) = (log.entries.len(), log.wakes(), Vec::new());
    let held = candidate.has_invariant.then(|| format!("held after each of {entries} entries"));
    let rested = (wakes > 0).then(|| format!("{wakes} wake-ups"));
    let has_failed = log.entries.iter().any(|it| it.finding(Property::Wakes).is_some());
    let of_timer = if has_failed { Property::Wakes } else { Property::Rests };
    for (name, property, passed) in
        [(INVARIANT, Property::Invariant, held), (TIMER, of_timer, rested)]
    {
        let Some(finding) = log.entries.iter().find_map(|it| it.finding(property)) else {
            parts.extend(passed.map(|says| Part::pass(name, says)));
            continue;
        };
        let mut ticker = Ticker::new();
        let reducer = Reducer::new(&candidate.function, operations, seed, true)?;
        let shortest = reducer.reduce(&log.steps, property, &mut ticker)?;
        ticker.end();
        parts.push(shortest.map_or(Part::fail(name, &finding.says), |it| it.part(name)));
    }
    Ok(parts)
}
