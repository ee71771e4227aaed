//! Sends sequences of random commands to the module alone, without a cluster, and checks its
//! invariant after each command. This finds simple mistakes much faster than the other parts.

use pgraft_chaos::progress::Ticker;
use pgraft_chaos::seed::Seed;
use pgraft_host::{EntryContext, Fault};
use pgraft_judge::Rank;
use pgraft_replica::Index;

use super::shortest::{Reducer, Step};
use crate::facts::grouped;
use crate::operations::Operations;
use crate::outcomes::NONE_ACCEPTED;
use crate::verdicts::Part;

/// Name of this part in the output and for `--only`.
pub const NAME: &str = "sequences";

const SEQUENCES: usize = 10;
/// Number of commands in one sequence.
const COMMANDS: usize = 100;
/// Maximum log time between two commands, in milliseconds.
const STEP_MS_MAX: u64 = 60_000;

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
        let mut time_ms = 0;
        let commands = operations.commands(seed, &format!("{NAME} {number}"), COMMANDS);
        let steps = commands.into_iter().zip(1..).map(|(command, index)| {
            time_ms += rng.scaled(1, STEP_MS_MAX);
            let entropy = rng.number();
            let entry = EntryContext { index: Index(index), term: 1, time_ms, entropy };
            Step { entry, principal: format!("client{}", index % 2), payload: command.payload }
        });
        let steps: Vec<Step> = steps.collect();
        sent += steps.len();
        if let Some(violation) = reducer.reduce(&steps, &mut ticker)? {
            ticker.end();
            return Ok(Part { repeat: Some(repeat), ..violation.part(NAME) });
        }
    }
    ticker.end();
    if reducer.accepted.get() == 0 {
        return Ok(Part::new(NAME, Rank::Unknown, NONE_ACCEPTED));
    }
    let says = format!("the invariant held after each of {} random commands", grouped(sent));
    Ok(Part::pass(NAME, says))
}
