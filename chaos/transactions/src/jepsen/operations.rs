//! Pairs each invocation with its completion, and refuses what is ambiguous in every model.

use std::collections::HashMap;
use std::io::Read;

use super::syntax::Reader;
use super::value::Value;
use crate::atoms::Atom;
use crate::history::{Fault, History, Moment, Outcome, Transaction};
use crate::model::Model;
use crate::notes::Note;

/// Without `:time`, the events are shown this far apart.
const SPACING_US: u64 = 1_000;

/// Gets the place, the line and the map of an operation: at its invocation, and again if it has
/// succeeded.
type Values<'a> = dyn FnMut(&mut History, usize, u64, &Value) -> Result<(), String> + 'a;

#[derive(Default)]
struct Pairing {
    history: History,
    /// The operation for which each process waits, with its line and its map.
    open: HashMap<Atom, (usize, u64, Value)>,
    /// Whether the first operation has an invocation. If not, none has, and all are concurrent.
    has_invocations: Option<bool>,
    has_processes: Option<bool>,
    last_index: u64,
    /// The number of the lines whose time is before that of an earlier line.
    early_lines: usize,
    first_ns: Option<u64>,
    now: Moment,
}

/// Reads a history. Each operation becomes a transaction without steps.
pub(crate) fn read(
    input: &mut dyn Read,
    model: Model,
    values: &mut Values<'_>,
) -> Result<History, String> {
    let (mut reader, mut pairing) = (Reader::new(input)?, Pairing::default());
    pairing.history.model = model;
    while let Some((line, map)) =
        reader.next_map().map_err(|why| format!("line {}: {why}", reader.line))?
    {
        pairing.add(line, map, values).map_err(|why| format!("line {line}: {why}"))?;
        pairing.now.position += 1;
    }
    let Pairing { mut history, open, early_lines, has_processes, .. } = pairing;
    if history.transactions.is_empty() && history.plan().is_none() {
        return Err("the file has no operation of a client".to_owned());
    }
    let remarks = [
        (has_processes == Some(false), "no :process, so one session".to_owned()),
        (history.reading.without_invocation.is_some(), "no :invoke, so no real time".to_owned()),
        (!open.is_empty(), format!("{} operations without an end count as unknown", open.len())),
        (early_lines > 0, format!("the order of the lines overrules {early_lines} of their times")),
    ];
    history.reading.remarks.extend(remarks.into_iter().filter(|it| it.0).map(|it| it.1));
    Ok(history)
}

impl Pairing {
    fn advance_time(&mut self, map: &Value) -> Result<(), String> {
        let (last, index) = (self.last_index, map.get("index").integer());
        if let Some(index) = index.filter(|it| *it < last) {
            return Err(format!(":index {index} follows {last}; sort the lines, or remove :index"));
        }
        let us = match map.get("time").integer::<u64>() {
            Some(ns) => ns.saturating_sub(*self.first_ns.get_or_insert(ns)) / 1000,
            None => self.now.us + SPACING_US,
        };
        self.early_lines += usize::from(us < self.now.us);
        (self.last_index, self.now.us) = (index.unwrap_or(last), us.max(self.now.us));
        Ok(())
    }

    fn add(&mut self, line: u64, event: Value, values: &mut Values<'_>) -> Result<(), String> {
        let map = &event;
        if let Some(key) = map.repeated_key() {
            return Err(format!("the operation has {key:?} twice; remove one"));
        }
        self.advance_time(map)?;
        let process = map.get("process");
        if map.get("f").name() == "pgraft/note" {
            return self.add_note(map.get("value"));
        }
        if process.name() == "nemesis" {
            self.add_fault(map);
            return Ok(());
        }
        let outcome = outcome(map)?;
        let has_process = *process != Value::Nil;
        let process = if has_process { process } else { &Value::Integer(0) };
        let session = process.atom(&mut self.history.atoms);
        let has_invocations = *self.has_invocations.get_or_insert(outcome.is_none());
        let wrong = |what: &str| Err(format!("process {} {what}", process.quoted()));
        let place = match (self.open.remove(&session), outcome, has_invocations) {
            (Some((place, line, invocation)), Some(outcome), _) => {
                compare(&invocation, line, map, outcome)?;
                place
            }
            (Some((_, line, _)), None, _) => {
                return wrong(&format!("has not completed line {line}; add :ok, :fail or :info"));
            }
            (None, Some(_), true) => return wrong("completes an operation without an :invoke"),
            (None, None, false) => {
                return wrong("has an :invoke, but the first operation has none");
            }
            (None, ..) => {
                let place = self.begin(session, map, has_invocations);
                if !has_invocations {
                    self.history.reading.without_invocation.get_or_insert(line);
                }
                values(&mut self.history, place, line, map)?;
                place
            }
        };
        if *self.has_processes.get_or_insert(has_process) != has_process {
            return Err("all operations must have a :process, or none".to_owned());
        }
        let Some(outcome) = outcome else {
            self.open.insert(session, (place, line, event));
            return Ok(());
        };
        let it = &mut self.history.transactions[place];
        let remark = map.get("error").in_words().or_else(|| map.get("remark").in_words());
        it.end(self.now, outcome, remark.as_deref());
        if it.is_committed() { values(&mut self.history, place, line, map) } else { Ok(()) }
    }

    fn begin(&mut self, session: Atom, map: &Value, has_invocation: bool) -> usize {
        let number = map.get("pgraft/number").integer().or(map.get("index").integer());
        self.history.transactions.push(Transaction {
            number: number.unwrap_or(self.now.position),
            session: session.cast_unsigned(),
            began: if has_invocation { self.now } else { Moment { position: 0, ..self.now } },
            ended: self.now,
            ..Transaction::default()
        });
        self.history.transactions.len() - 1
    }

    fn add_note(&mut self, value: &Value) -> Result<(), String> {
        let note = serde_json::from_value(value.json())
            .map_err(|why| format!("the note is damaged, or needs a later version: {why}"))?;
        if matches!(note, Note::Plan(_)) != self.history.notes.is_empty() {
            return Err("exactly the first note must be the plan; judge one whole test".to_owned());
        }
        if let Note::Committed { number, remark } = &note {
            let it = self.history.transactions.iter_mut().rfind(|it| it.number == *number);
            let it = it.ok_or_else(|| format!("T{number} is committed without an :invoke"))?;
            it.end(self.now, Outcome::Committed, remark.as_deref());
        } else {
            self.history.notes.push((self.now, note));
        }
        Ok(())
    }

    fn add_fault(&mut self, map: &Value) {
        let name = map.get("f").name();
        let heals = ["stop", "heal", "resume"].iter().any(|it| name.starts_with(it));
        let says = match map.get("value").in_words() {
            Some(value) if name == "start" || name == "stop" => value,
            Some(value) => format!("{name} {value}"),
            None => name.to_owned(),
        };
        self.history.faults.push(Fault { at: self.now, heals, says });
    }
}

/// Refuses a completion that describes another request than its invocation.
fn compare(invocation: &Value, line: u64, end: &Value, outcome: Outcome) -> Result<(), String> {
    let (function, asked) = (invocation.get("f").name(), invocation.get("value"));
    let (is_committed, value) = (outcome == Outcome::Committed, end.get("value"));
    // Other outcomes often have an error as their value.
    let fills_in = outcome == Outcome::Unknown
        && *asked.items().and_then(<[_]>::last).unwrap_or(asked) == Value::Nil
        && value.name().is_empty();
    let field = match (function, end.get("f").name()) {
        ("" | "txn", "" | "txn") => return Ok(()),
        (_, other) if other != function && (is_committed || !other.is_empty()) => "f",
        _ if *value == Value::Nil || value == asked || !(is_committed || fills_in) => return Ok(()),
        ("write" | "cas" | "add", _) if value.to_string() != asked.to_string() => "value",
        _ => return Ok(()),
    };
    let [ended, invoked] = [end, invocation].map(|it| it.get(field).quoted());
    Err(format!(
        ":{field} is {ended}, but {invoked} in the :invoke of line {line}; make them equal"
    ))
}

/// `None` for an invocation.
fn outcome(map: &Value) -> Result<Option<Outcome>, String> {
    match map.get("type").name() {
        "invoke" => Ok(None),
        "ok" => Ok(Some(Outcome::Committed)),
        "fail" => Ok(Some(Outcome::Aborted)),
        "info" => Ok(Some(Outcome::Unknown)),
        _ if map.get("event").name() == "run" => {
            Err("this history has the format of pgraft; judge it without --model".to_owned())
        }
        _ => Err(format!(":type must be :invoke, :ok, :fail or :info in {}", map.quoted())),
    }
}
