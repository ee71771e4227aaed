//! Writes a history as Jepsen does: EDN, with one map on each line. The fields that only this
//! checker uses begin with `pgraft/`.

use std::io::{self, BufWriter, Write};

use super::value::Value;
use crate::Model;
use crate::history::{History, Moment, Outcome, Step, Transaction};

/// A line of the file, with its place among the transactions, the faults or the notes.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
#[expect(missing_docs, reason = "the names say all")]
pub enum Event {
    Begin(usize),
    End(usize),
    Fault(usize),
    Note(usize),
}

/// Writes a history of lists or of a bank.
///
/// # Errors
/// Those of `output`.
pub fn write(history: &History, output: &mut dyn Write) -> io::Result<()> {
    let (all, faults) = (history.transactions.iter(), history.faults.iter());
    let mut events = Vec::from_iter(faults.enumerate().map(|(at, it)| (it.at, Event::Fault(at))));
    for (place, it) in all.enumerate() {
        events.extend([(it.began, Event::Begin(place)), (it.ended, Event::End(place))]);
    }
    events.extend(history.notes.iter().enumerate().map(|(at, it)| (it.0, Event::Note(at))));
    events.sort_unstable();
    let mut out = BufWriter::new(output);
    for (position, (at, event)) in (0..).zip(events) {
        write_event(history, Moment { position, ..at }, &event, &mut out)?;
    }
    out.flush()
}

/// Writes one line. A note belongs to the nemesis, so that Jepsen's checkers skip it.
///
/// # Errors
/// Those of `out`.
pub fn write_event(
    history: &History,
    at: Moment,
    event: &Event,
    out: &mut dyn Write,
) -> io::Result<()> {
    write!(out, "{{:index {}, :time {}, ", at.position, at.us * 1000)?;
    let mut nemesis =
        |name, value| write!(out, ":type :info, :process :nemesis, :f :{name}, :value {value}");
    match *event {
        Event::Begin(it) => operation(history, &history.transactions[it], false, out)?,
        Event::End(it) => operation(history, &history.transactions[it], true, out)?,
        Event::Fault(it) => {
            let name = if history.faults[it].heals { "stop" } else { "start" };
            nemesis(name, Value::Text(history.faults[it].says.clone()))?;
        }
        Event::Note(it) => {
            nemesis("pgraft/note", Value::of_json(serde_json::to_value(&history.notes[it].1)?))?;
        }
    }
    out.write_all(b"}\n")
}

fn operation(
    history: &History,
    it: &Transaction,
    is_end: bool,
    out: &mut dyn Write,
) -> io::Result<()> {
    let kind = match it.outcome {
        _ if !is_end => "invoke",
        Outcome::Committed => "ok",
        Outcome::Aborted => "fail",
        Outcome::Unknown => "info",
    };
    let show = |atom| history.atoms.show(atom);
    let steps = it.steps.iter().map(|step| match *step {
        Step::Append(key, value) => format!("[:append {} {}]", show(key), show(value)),
        Step::Read(key, Some(list)) if kind == "ok" => {
            let values = Vec::from_iter(history.lists.values(list).into_iter().map(show));
            format!("[:r {} [{}]]", show(key), values.join(" "))
        }
        Step::Read(key, _) => format!("[:r {} nil]", show(key)),
    });
    let (function, value) = match (history.model, &*it.steps) {
        (Model::Bank, &[Step::Append(from, _), Step::Append(to, amount)]) => {
            ("transfer", format!("{{:from {}, :to {}, :amount {amount}}}", show(from), show(to)))
        }
        (Model::Bank, _) if kind == "ok" => ("read", history.show_balances(it)),
        (Model::Bank, _) => ("read", "nil".to_owned()),
        _ => ("txn", format!("[{}]", Vec::from_iter(steps).join(" "))),
    };
    write!(out, ":type :{kind}, :process {}, :f :{function}, :value {value}", it.session)?;
    write!(out, ", :pgraft/server {}", it.server)?;
    let flags =
        [("standby", it.is_on_standby), ("final", it.is_final), ("twice", it.is_committed_twice)];
    flags.iter().filter(|it| it.1).try_for_each(|it| write!(out, ", :pgraft/{} true", it.0))?;
    if !is_end {
        return write!(out, ", :pgraft/number {}", it.number);
    }
    it.drawn.iter().try_for_each(|number| write!(out, ", :pgraft/nextval {number}"))?;
    let name = if it.is_committed() { "remark" } else { "error" };
    it.remark.iter().try_for_each(|it| write!(out, ", :{name} {}", Value::Text(it.to_string())))
}
