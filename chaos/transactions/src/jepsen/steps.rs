//! Turns the operations of Jepsen's workloads into steps.

use std::collections::{HashMap, HashSet};
use std::io::Read;

use super::operations;
use super::value::Value;
use crate::history::{History, Step};
use crate::{Atom, Model};

/// Reads a history of `list-append` in EDN or JSON.
///
/// # Errors
/// The line and the reason, if the history is malformed, ambiguous or too large.
pub fn read(input: &mut dyn Read) -> Result<History, String> {
    read_as(input, Model::ListAppend)
}

/// Reads a history of any model but `cas-register`.
///
/// # Errors
/// As [`read`].
pub fn read_as(input: &mut dyn Read, model: Model) -> Result<History, String> {
    let (mut ranks, mut has_keys) = (HashMap::new(), None);
    operations::read(input, model, &mut |history, place, _, map| {
        let (function, value) = (map.get("f").name(), map.get("value"));
        let is_answer = history.transactions[place].is_committed();
        let is_pair = matches!(value.items(), Some([_, _]));
        if model == Model::Mutex && !is_answer && *has_keys.get_or_insert(is_pair) != is_pair {
            return Err("all operations must name their lock with [KEY nil], or none".to_owned());
        }
        let steps = match model {
            Model::ListAppend | Model::RwRegister | Model::LongFork => {
                Some(transaction(history, place, value)?)
            }
            _ if function != "read" && is_answer => {
                let asked = history.transactions[place].steps.to_vec();
                let repeats = is_pair || model == Model::Bank;
                if repeats && change(history, function, value).is_some_and(|it| it != asked) {
                    let value = value.quoted();
                    return Err(format!("{value} differs from its :invoke; make them equal"));
                }
                Some(asked)
            }
            _ if function != "read" => change(history, function, value),
            Model::Mutex => None,
            _ if is_answer => answer(history, value, &mut ranks),
            _ => Some(Vec::new()),
        };
        let found = || format!(":f {} with {}", map.get("f").quoted(), value.quoted());
        let it = &mut history.transactions[place];
        it.steps = steps.ok_or_else(|| expected(model, &found()))?.into();
        if let Some(server) = map.get("pgraft/server").integer() {
            let is = |name| map.get(name).name() == "true";
            (it.server, it.drawn) = (server, map.get("pgraft/nextval").integer());
            (it.is_on_standby, it.is_final) = (is("pgraft/standby"), is("pgraft/final"));
            it.is_committed_twice = is("pgraft/twice");
        }
        Ok(())
    })
}

fn expected(model: Model, found: &str) -> String {
    let form = match model {
        Model::ListAppend => "steps such as [[:append 1 2] [:r 1 [2]]] as :value",
        Model::Bank => ":f :transfer with {:from 1 :to 2 :amount 3}, or :read with {1 97, 2 3}",
        Model::Set | Model::SetFull => ":f :add with an element, or :read with those of one set",
        Model::Counter => ":f :add or :read with an integer",
        Model::Mutex => ":f :acquire or :release, with nil or [KEY nil]",
        _ => "steps such as [[:w 1 2] [:r 1 2]] as :value, without a write of nil",
    };
    format!("expected {form}, but found {found}; another workload needs another --model")
}

fn transaction(history: &mut History, place: usize, value: &Value) -> Result<Vec<Step>, String> {
    let (model, is_answer) = (history.model, history.transactions[place].is_committed());
    let wrong = |found: &Value| expected(model, &found.quoted());
    let steps = value.items().ok_or_else(|| wrong(value))?.iter();
    let steps = steps.map(|it| step(history, it, is_answer).ok_or_else(|| wrong(it)));
    let steps: Vec<Step> = steps.collect::<Result<_, _>>()?;
    let is_append = |step: &&Step| matches!(step, Step::Append(..));
    let invoked = history.transactions[place].steps.iter();
    if is_answer && !invoked.filter(is_append).eq(steps.iter().filter(is_append)) {
        return Err(format!("{} has other {}s than its :invoke", value.quoted(), history.verb()));
    }
    if is_answer {
        let read_key = |step: &Step| if let Step::Read(key, _) = *step { Some(key) } else { None };
        let answered: HashSet<Atom> = steps.iter().filter_map(read_key).collect();
        let mut asked = history.transactions[place].steps.iter().filter_map(read_key);
        if let Some(key) = asked.find(|key| !answered.contains(key)) {
            let (value, key) = (value.quoted(), history.atoms.show(key));
            return Err(format!("{value} lacks the read of key {key} from its :invoke; add it"));
        }
    }
    Ok(steps)
}

fn step(history: &mut History, step: &Value, is_answer: bool) -> Option<Step> {
    let (function, key, value) = match step.items()? {
        [function, key, value] => (function, key, value),
        [function, key] if !is_answer && function.name() == "r" => (function, key, &Value::Nil),
        _ => return None,
    };
    let History { atoms, lists, model, .. } = history;
    let key = key.atom(atoms);
    match (function.name(), *model == Model::ListAppend, *value == Value::Nil) {
        ("append", true, _) | ("w" | "write", false, false) => {
            Some(Step::Append(key, value.atom(atoms)))
        }
        ("r" | "read", has_lists, is_nil) if is_answer => {
            let values = match has_lists {
                _ if is_nil => &[],
                true => value.items()?,
                false => std::slice::from_ref(value),
            };
            Some(Step::Read(key, Some(lists.add(key, values.iter().map(|it| it.atom(atoms))))))
        }
        ("r" | "read", ..) => Some(Step::Read(key, None)),
        _ => None,
    }
}

fn change(history: &mut History, function: &str, value: &Value) -> Option<Vec<Step>> {
    Some(match (history.model, function) {
        (Model::Bank, "transfer") => {
            let amount: i64 = value.get("amount").integer()?;
            let [from, to] = ["from", "to"].map(|it| account(history, value.get(it)));
            vec![Step::Append(from?, amount.checked_neg()?), Step::Append(to?, amount)]
        }
        (Model::Set | Model::SetFull, "add") if *value != Value::Nil => {
            vec![Step::Append(0, value.atom(&mut history.atoms))]
        }
        (Model::Counter, "add") => vec![Step::Append(0, value.integer()?)],
        (Model::Mutex, "acquire" | "release") => {
            let key = match value.items() {
                Some([key, rest]) => (*rest == Value::Nil).then_some(key)?,
                _ => &Value::Nil,
            };
            vec![Step::Append(key.atom(&mut history.atoms), (function == "acquire").into())]
        }
        _ => return None,
    })
}

/// As the key of a map, JSON has a number in quotes.
fn account(history: &mut History, name: &Value) -> Option<Atom> {
    let number = name.name().parse().ok().map(Value::Integer);
    (*name != Value::Nil).then(|| number.as_ref().unwrap_or(name).atom(&mut history.atoms))
}

/// Elements are sorted by their first appearance, so that the reads of a set share their memory.
fn answer(
    history: &mut History,
    value: &Value,
    ranks: &mut HashMap<Atom, usize>,
) -> Option<Vec<Step>> {
    let values = match (history.model, value) {
        (Model::Bank, Value::Map(items)) => {
            let mut seen = HashSet::new();
            let balances = items.chunks_exact(2).map(|it| {
                let key = account(history, &it[0]).filter(|it| seen.insert(*it))?;
                let balance = if it[1] == Value::Nil { None } else { Some(it[1].integer()?) };
                Some(Step::Read(key, Some(history.lists.add(key, balance))))
            });
            return balances.collect();
        }
        (Model::Counter, Value::Integer(sum)) => vec![*sum],
        (Model::Set | Model::SetFull, Value::Nil) => Vec::new(),
        // `[KEY ELEMENTS]` belongs to a history of several sets.
        (_, Value::List(it)) if matches!(&it[..], [key, Value::List(_)] if key.items().is_none()) =>
        {
            return None;
        }
        (Model::Set | Model::SetFull, Value::List(items)) => {
            let mut elements = Vec::from_iter(items.iter().map(|it| it.atom(&mut history.atoms)));
            elements.sort_by_cached_key(|element| {
                let next = ranks.len();
                *ranks.entry(*element).or_insert(next)
            });
            elements
        }
        _ => return None,
    };
    Some(vec![Step::Read(0, Some(history.lists.add(0, values)))])
}
