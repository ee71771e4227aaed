//! Sends sequences of random commands to the module alone, without a cluster, and checks its
//! invariant after each command. This finds simple mistakes much faster than the other parts.

use pgraft_chaos::progress::Ticker;
use pgraft_chaos::seed::Seed;
use pgraft_chaos::workload::Workload as _;
use pgraft_host::{EntryContext, Fault};
use pgraft_judge::Rank;
use pgraft_judge::history::Call;
use pgraft_judge::machine_spec::reply;
use pgraft_replica::Index;

use super::shortest::{Reducer, Step};
use crate::facts::grouped;
use crate::operations::{DRAWS_MAX, Operations};
use crate::outcomes::NONE_ACCEPTED;
use crate::test::log::next_entry;
use crate::verdicts::Part;

/// Name of this part in the output and for `--only`.
pub const NAME: &str = "sequences";

const SEQUENCES: usize = 10;
/// Number of commands in one sequence.
const COMMANDS: usize = 100;

/// Runs the sequences. A failure shows the shortest sequence that was found.
///
/// # Errors
/// When the engine fails.
pub fn check(
    reducer: &Reducer<'_>,
    operations: &Operations,
    seed: Seed,
    repeat: String,
) -> Result<Part, Fault> {
    let (mut rng, mut ticker, mut sent) = (seed.stream(NAME), Ticker::new(), 0);
    for number in 1..=SEQUENCES {
        ticker.show(&format!("{NAME}: {number} of {SEQUENCES}"));
        let (mut time_ms, mut run) = (0, reducer.start.clone());
        let (mut templates, mut draws) =
            (operations.templates.clone(), seed.stream(&format!("{NAME} {number}")));
        for client in (0..DRAWS_MAX).map(|it| it % 4) {
            let Some(it) =
                templates.next(client, &mut draws).filter(|_| run.steps.len() < COMMANDS)
            else {
                break;
            };
            let index = run.steps.len() as u64 + 1;
            if it.call != Call::Command {
                let last = EntryContext { index: Index(index - 1), term: 1, time_ms, entropy: 0 };
                templates.on_reply(
                    &it,
                    &reply(&reducer.function.query(&run.state, &last, &it.payload)?),
                );
                continue;
            }
            let entry = next_entry(&mut rng, index, &mut time_ms, &run.state);
            let (principal, payload) = (format!("client{}", index % 2), it.payload.clone());
            let step = Step { entry, principal, caller: (1 + index % 2, index), payload };
            sent += 1;
            if let Some(found) = reducer.apply(&mut run, step)? {
                let violation = reducer.reduce(&found.steps, &mut ticker)?.unwrap_or(found);
                ticker.end();
                return Ok(Part { repeat: Some(repeat), ..violation.part(NAME) });
            }
            templates.on_reply(&it, &reply(&run.outcomes[0]));
        }
    }
    ticker.end();
    if reducer.accepted.get() == 0 {
        return Ok(Part::new(NAME, Rank::Unknown, NONE_ACCEPTED));
    }
    let says = format!("the invariant held after each of {} random commands", grouped(sent));
    Ok(Part::pass(NAME, says))
}
