//! Pairs each invocation with its completion. The values are left to the model.

use std::collections::HashMap;
use std::io::Read;

use super::syntax::Reader;
use super::value::Value;
use crate::atoms::Atom;
use crate::history::{Fault, History, Moment, Outcome, Transaction};

/// Without `:time`, the events are shown this far apart.
const SPACING_US: u64 = 1_000;

/// Gets the place of an operation and its map: at its invocation, and again if it has succeeded.
type Model<'a> = dyn FnMut(&mut History, usize, &Value) -> Result<(), String> + 'a;

#[derive(Default)]
struct Pairing {
    history: History,
    /// The operation for which each process waits, and its line.
    open: HashMap<Atom, (usize, u64)>,
    /// Whether the first operation has an invocation. If not, none has, and all are concurrent.
    has_invocations: Option<bool>,
    first_ns: Option<u64>,
    now: Moment,
}

/// Reads a history. Each operation becomes a transaction without steps.
pub(crate) fn read(input: &mut dyn Read, model: &mut Model<'_>) -> Result<History, String> {
    let (mut reader, mut pairing) = (Reader::new(input)?, Pairing::default());
    while let Some((line, map)) =
        reader.next_map().map_err(|why| format!("line {}: {why}", reader.line))?
    {
        pairing.add(line, &map, model).map_err(|why| format!("line {line}: {why}"))?;
        pairing.now.position += 1;
    }
    if pairing.history.transactions.is_empty() {
        return Err("the file has no operation of a client".to_owned());
    }
    Ok(pairing.history)
}

impl Pairing {
    fn add(&mut self, line: u64, map: &Value, model: &mut Model<'_>) -> Result<(), String> {
        self.now.us = match map.get("time").integer::<u64>() {
            Some(ns) => self.now.us.max(ns.saturating_sub(*self.first_ns.get_or_insert(ns)) / 1000),
            None => self.now.us + SPACING_US,
        };
        let process = map.get("process");
        if process.name() == "nemesis" {
            self.add_fault(map);
            return Ok(());
        }
        let outcome = outcome(map)?;
        // A history without processes has only one.
        let process = if *process == Value::Nil { &Value::Integer(0) } else { process };
        let session = process.atom(&mut self.history.atoms);
        let has_invocations = *self.has_invocations.get_or_insert(outcome.is_none());
        let wrong = |what: &str| Err(format!("process {} {what}", process.quoted()));
        let place = match (self.open.remove(&session), outcome, has_invocations) {
            (Some((place, _)), Some(_), _) => place,
            (Some((_, line)), None, _) => {
                return wrong(&format!("has not completed line {line}; add :ok, :fail or :info"));
            }
            (None, Some(_), true) => return wrong("completes an operation without an :invoke"),
            (None, None, false) => {
                return wrong("has an :invoke, but the first operation has none");
            }
            (None, ..) => {
                let place = self.begin(session, map, has_invocations);
                model(&mut self.history, place, map)?;
                place
            }
        };
        let Some(outcome) = outcome else {
            self.open.insert(session, (place, line));
            return Ok(());
        };
        let it = &mut self.history.transactions[place];
        let remark = map.get("error").in_words().or_else(|| map.get("remark").in_words());
        (it.ended, it.outcome, it.remark) = (self.now, outcome, remark.map(Into::into));
        if it.is_committed() { model(&mut self.history, place, map) } else { Ok(()) }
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
