//! Reads the transactions of Jepsen's workload `list-append`.

use std::io::Read;

use super::operations;
use super::value::Value;
use crate::history::{History, Step};

/// Reads a history in EDN or JSON.
///
/// # Errors
/// The line and the reason, if the history is malformed or too large.
pub fn read(input: &mut dyn Read) -> Result<History, String> {
    operations::read(input, &mut |history, place, map| {
        let (value, is_answer) = (map.get("value"), history.transactions[place].is_committed());
        let steps = value.items().ok_or_else(|| expected(value))?.iter();
        let steps = steps.map(|it| step(history, it, is_answer).ok_or_else(|| expected(it)));
        let steps: Box<[Step]> = steps.collect::<Result<_, _>>()?;
        let it = &mut history.transactions[place];
        let is_append = |step: &&Step| matches!(step, Step::Append(..));
        if is_answer && !it.steps.iter().filter(is_append).eq(steps.iter().filter(is_append)) {
            return Err(format!("{} has other appends than its :invoke", value.quoted()));
        }
        it.steps = steps;
        if let Some(server) = map.get("pgraft/server").integer() {
            let is = |name| map.get(name).name() == "true";
            (it.server, it.drawn) = (server, map.get("pgraft/nextval").integer());
            (it.is_on_standby, it.is_final) = (is("pgraft/standby"), is("pgraft/final"));
            it.is_committed_twice = is("pgraft/twice");
        }
        Ok(())
    })
}

fn expected(found: &Value) -> String {
    format!(
        "expected steps such as [[:append 1 2] [:r 1 [2]]] as :value, but found {}; a register \
         needs --model cas-register",
        found.quoted()
    )
}

fn step(history: &mut History, step: &Value, is_answer: bool) -> Option<Step> {
    let (function, key, value) = match step.items()? {
        [function, key, value] => (function, key, value),
        [function, key] if !is_answer && function.name() == "r" => (function, key, &Value::Nil),
        _ => return None,
    };
    let History { atoms, lists, .. } = history;
    let key = key.atom(atoms);
    match function.name() {
        "append" => Some(Step::Append(key, value.atom(atoms))),
        "r" | "read" if is_answer => {
            let values = if *value == Value::Nil { &[] } else { value.items()? };
            Some(Step::Read(key, Some(lists.add(key, values.iter().map(|it| it.atom(atoms))))))
        }
        "r" | "read" => Some(Step::Read(key, None)),
        _ => None,
    }
}
