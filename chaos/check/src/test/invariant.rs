//! Reports whether the invariant has held after each entry, or the fewest commands that violate it.

use pgraft_chaos::judging::INVARIANT;
use pgraft_chaos::progress::Ticker;
use pgraft_chaos::seed::Seed;

use super::log::{EntryKind, Log, requests};
use crate::candidate::Candidate;
use crate::check::shortest::{Reducer, Step};
use crate::operations::Operations;
use crate::verdicts::Part;

pub(super) fn check(
    candidate: &Candidate,
    operations: &Operations,
    log: &Log,
    seed: Seed,
) -> Result<Part, String> {
    let Some((index, says)) = &log.violation else {
        return Ok(Part::pass(
            INVARIANT,
            format!("held after each of {} entries", log.entries.len()),
        ));
    };
    let (mut steps, mut ticker) = (Vec::new(), Ticker::new());
    for entry in &log.entries {
        let EntryKind::Commands(commands) = &entry.kind else { continue };
        steps.extend(requests(commands, &entry.turn).iter().map(|it| Step {
            entry: entry.turn,
            principal: it.principal.to_owned(),
            caller: (it.session, it.seq),
            payload: it.payload.to_vec(),
        }));
    }
    let shortest = Reducer::new(&candidate.function, operations, seed, true)
        .and_then(|it| it.reduce(&steps, &mut ticker));
    ticker.end();
    let whole = || Part::fail(INVARIANT, format!("violated after entry {index}: {says}"));
    Ok(shortest.map_err(|why| why.to_string())?.map_or_else(whole, |it| it.part(INVARIANT)))
}
