//! Compares the answers of an old and a new module on the same data.

use pgraft_chaos::seed::Seed;
use pgraft_chaos::workload::Operation;
use pgraft_host::{EntryContext, Fault, Outcome, State};
use pgraft_judge::history::Call;
use pgraft_sdk::typed::MALFORMED;
use semver::Version;
use serde_json::Value;

use crate::candidate::Candidate;
use crate::operations::Operations;
use crate::test::log::request;

/// Operations for one state.
const OPERATIONS: usize = 40;

/// A module with its rows.
type Side<'a> = (&'a Candidate, &'a State);

/// Sends operations to both sides, each to the unchanged rows. Returns how many were compared, or
/// the first difference.
pub(super) fn compare(
    [old, new]: [Side<'_>; 2],
    operations: &Operations,
    seed: Seed,
    turn: &EntryContext,
) -> Result<Result<usize, String>, Fault> {
    let (from, to) = (&old.0.manifest().version, &new.0.manifest().version);
    let applies = |version: &str| match [from, version, to].map(Version::parse) {
        [Ok(from), Ok(version), Ok(to)] if from < version && version < to => true,
        _ => version == to,
    };
    let Some(templates) = operations.templates.unchanged(applies) else { return Ok(Ok(0)) };
    let operations = Operations { templates, path: operations.path.clone() };
    let mut compared = 0;
    for operation in operations.draw(seed, &format!("answers {}", turn.index), OPERATIONS) {
        let (before, now) = (answer(old, turn, &operation)?, answer(new, turn, &operation)?);
        let is_same = match (&before, &now) {
            // The old module does not know the operation, or fails at it.
            (Err(why), _) if why.code <= MALFORMED => continue,
            (Err(a), Err(b)) => a.code == b.code,
            (Ok(a), Ok(b)) => a == b || json(a).zip(json(b)).is_some_and(|(a, b)| contains(&b, &a)),
            _ => false,
        };
        if !is_same {
            let (says, path) = (&operation.says, operations.path.display());
            return Ok(Err(format!(
                "{says} gave {}, and now gives {}. If this is intended, add changed_in = \"{to}\" \
                 to its operation in {path}",
                shown(&before),
                shown(&now)
            )));
        }
        compared += 1;
    }
    Ok(Ok(compared))
}

fn answer((module, rows): Side<'_>, turn: &EntryContext, it: &Operation) -> Result<Outcome, Fault> {
    match it.call {
        Call::Command => Ok(module.function.apply(rows, turn, request(it))?.outcomes.remove(0)),
        Call::Query | Call::StaleQuery => module.function.query(rows, turn, &it.payload),
    }
}

fn json(bytes: &[u8]) -> Option<Value> {
    serde_json::from_slice(bytes).ok()
}

/// Whether the values are equal, except for further fields in `new`.
fn contains(new: &Value, old: &Value) -> bool {
    match (new, old) {
        (Value::Object(new), Value::Object(old)) => {
            old.iter().all(|(name, old)| new.get(name).is_some_and(|new| contains(new, old)))
        }
        (Value::Array(new), Value::Array(old)) => {
            new.len() == old.len() && new.iter().zip(old).all(|(new, old)| contains(new, old))
        }
        _ => new == old,
    }
}

fn shown(outcome: &Outcome) -> String {
    match outcome {
        Ok(reply) => {
            let text = json(reply).map_or_else(|| pgraft_host::hex(reply), |json| json.to_string());
            format!("{text:.300}")
        }
        Err(why) => format!("the rejection {} ({why})", why.code),
    }
}
