//! Runs many short random logs on the module alone, without a cluster, and judges each entry. This
//! finds mistakes of the machine much faster than the other parts.

use pgraft_chaos::progress::Ticker;
use pgraft_chaos::seed::Seed;
use pgraft_host::Fault;
use pgraft_judge::Rank;

use super::shortest::Reducer;
use crate::facts::grouped;
use crate::generator::{BATCH_MAX, Generator, Rounds};
use crate::operations::Operations;
use crate::outcomes::NONE_ACCEPTED;
use crate::run::EntryKind;
use crate::verdicts::Part;

/// Name of this part in the output and for `--only`.
pub const NAME: &str = "sequences";

/// The numbers of entries that a sequence can have.
const LENGTHS: [usize; 6] = [50, 50, 50, 100, 100, 300];

/// Runs the sequences. A failure shows the shortest sequence that was found. `repeat` lacks the
/// seed.
///
/// # Errors
/// When the engine fails.
pub fn check(
    reducer: &Reducer<'_>,
    operations: &Operations,
    seed: Seed,
    rounds: Rounds,
    repeat: &str,
) -> Result<Part, Fault> {
    let (mut ticker, mut commands, mut wakes, mut accepted) = (Ticker::new(), 0, 0_u64, false);
    for seed in rounds.seeds(seed) {
        ticker.show(&format!("{NAME}: {} commands", grouped(commands)));
        let mut generator = Generator::new(&operations.templates, seed, BATCH_MAX);
        generator.vary();
        let (mut run, mut steps) = (reducer.start.clone(), Vec::new());
        for _ in 0..*seed.stream(NAME).pick(&LENGTHS) {
            let (step, entry) = generator.advance(&mut run)?;
            commands += step.kind.commands().len();
            wakes += u64::from(matches!(step.kind, EntryKind::Wake));
            accepted |= entry.kind.commands().iter().zip(&entry.outcomes).any(|it| it.1.is_ok());
            steps.push(step);
            if let Some(finding) = entry.findings.first() {
                let reduced = reducer.reduce(&steps, finding.property, &mut ticker)?;
                ticker.end();
                let part = reduced.map_or(Part::fail(NAME, &finding.says), |it| it.part(NAME));
                return Ok(Part { repeat: Some(format!("{repeat} --seed {seed}")), ..part });
            }
        }
    }
    ticker.end();
    if !accepted {
        return Ok(Part::new(NAME, Rank::Unknown, NONE_ACCEPTED));
    }
    let held = match reducer.start.function.has_invariant()? {
        true => "the invariant held",
        false => "no call failed",
    };
    let (commands, wakes) = (grouped(commands), grouped(wakes));
    Ok(Part::pass(NAME, format!("{held} during {commands} random commands and {wakes} wake-ups")))
}
