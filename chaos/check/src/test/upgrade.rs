//! Tests that a new version of a module can use the rows of the old version, after a migration if
//! necessary.

use pgraft_chaos::seed::Seed;
use pgraft_host::{EntryContext, Fault, Progress, State};
use pgraft_judge::Rank;

use crate::candidate::Candidate;
use crate::operations::Operations;
use crate::test::log::Log;
use crate::test::{answers, tables};
use crate::verdicts::Part;

/// Name of this part in the output.
pub const NAME: &str = "upgrade";
/// Maximum number of steps of a migration.
const STEPS_MAX: u32 = 1_000;
/// Number of states on which the two modules are compared.
const STATES: usize = 10;

/// Lets the old module write rows, then migrates them and runs the new module on them.
///
/// # Errors
/// When the engine fails. The error is a message for the user.
pub fn check(
    old: &Candidate,
    new: &Candidate,
    operations: &Operations,
    seed: Seed,
    entries: u64,
    repeat: &str,
) -> Result<Part, String> {
    let engine_error = |fault: Fault| fault.to_string();
    let version = &old.manifest().version;
    let failed = |says: String| Part { repeat: Some(repeat.to_owned()), ..Part::fail(NAME, says) };
    let before = Log::generate(old, operations, seed, entries).map_err(engine_error)?;
    let on_old_rows = |says: String| failed(format!("on the rows of version {version}: {says}"));
    let filled: Vec<_> = before.entries.iter().filter(|entry| entry.state.size() > 0).collect();
    let (mut last, mut compared) = (None, 0);
    for entry in filled.iter().rev().step_by(filled.len() / STATES + 1) {
        let mut turn = entry.turn;
        let state = match migrated(old, new, &entry.state, &mut turn).map_err(engine_error)? {
            Ok(state) => state,
            Err(says) => return Ok(failed(says)),
        };
        let sides = [(old, &entry.state), (new, &state)];
        if let Err(says) = tables::check_upgrade(sides[0], sides[1]) {
            let file = old.path.display();
            return Ok(on_old_rows(format!(
                "{says}. Keep the stored layout, or raise SCHEMA and convert the rows in migrate. \
                 If no cluster runs that version, delete {file}"
            )));
        }
        turn.index = turn.index.next();
        match answers::compare(sides, operations, seed, &turn).map_err(engine_error)? {
            Ok(count) => compared += count,
            Err(says) => return Ok(on_old_rows(says)),
        }
        last.get_or_insert((state, turn));
    }
    let Some((state, turn)) = last else {
        if before.entries.iter().flat_map(|entry| &entry.outcomes).all(Result::is_err) {
            let says = format!("version {version} accepts no command of operations.toml");
            return Ok(Part::new(NAME, Rank::Unknown, says));
        }
        return Ok(Part::pass(NAME, format!("version {version} wrote no row")));
    };
    // A node allows an upgrade from rows that the old module calls wrong, too.
    let held = before.violation.is_none();
    if held && let Some(Err(says)) = new.function.invariant(&state, &turn).map_err(engine_error)? {
        return Ok(on_old_rows(says));
    }
    let after = Log::continued(new, operations, seed, entries, (state, turn));
    let after = after.map_err(engine_error)?;
    if held && let Some((_, says)) = after.violation {
        return Ok(on_old_rows(says));
    }
    let outcomes = after.outcomes();
    if outcomes.rank == Rank::Fail {
        return Ok(on_old_rows(outcomes.says));
    }
    let says = format!(
        "goes on with the rows of version {version}: {compared} answers as before; {}",
        outcomes.says
    );
    Ok(Part::new(NAME, if compared == 0 { outcomes.rank } else { Rank::Pass }, says))
}

/// Migrates the rows of the old module for the new one. The inner error says why this is
/// impossible.
fn migrated(
    old: &Candidate,
    new: &Candidate,
    rows: &State,
    turn: &mut EntryContext,
) -> Result<Result<State, String>, Fault> {
    let (from, to) = (old.manifest().schema, new.manifest());
    if !(to.migrates_from..=to.schema).contains(&from) {
        let (low, high) = (to.migrates_from, to.schema);
        return Ok(Err(format!("the rows have schema {from}; the module reads {low} to {high}")));
    }
    let mut state = rows.clone();
    if from == to.schema {
        return Ok(Ok(state));
    }
    for step in 0..STEPS_MAX {
        turn.index = turn.index.next();
        let migrated = new.function.migrate(&state, turn, from, step)?;
        state = migrated.state;
        match migrated.progress {
            Ok(Progress::Done) => return Ok(Ok(state)),
            Ok(Progress::More) => {}
            Err(why) => return Ok(Err(format!("step {step} of the migration: {why}"))),
        }
    }
    Ok(Err(format!("the migration does not end within {STEPS_MAX} steps")))
}
