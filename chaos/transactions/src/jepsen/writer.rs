//! Writes a history as Jepsen does: EDN, with one map on each line. The fields that only this
//! checker uses begin with `pgraft/`.

use std::io::{self, BufWriter, Write};

use super::value::Value;
use crate::history::{History, Outcome, Step, Transaction};

#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Event {
    Begin(usize),
    End(usize),
    Fault(usize),
}

/// Writes the history.
///
/// # Errors
/// Those of `output`.
pub fn write(history: &History, output: &mut dyn Write) -> io::Result<()> {
    let (all, faults) = (history.transactions.iter(), history.faults.iter());
    let mut events = Vec::from_iter(faults.enumerate().map(|(at, it)| (it.at, Event::Fault(at))));
    for (place, it) in all.enumerate() {
        events.extend([(it.began, Event::Begin(place)), (it.ended, Event::End(place))]);
    }
    events.sort_unstable();
    let mut out = BufWriter::new(output);
    for (index, (at, event)) in events.into_iter().enumerate() {
        write!(out, "{{:index {index}, :time {}, ", at.us * 1000)?;
        match event {
            Event::Begin(it) => operation(history, &history.transactions[it], false, &mut out)?,
            Event::End(it) => operation(history, &history.transactions[it], true, &mut out)?,
            Event::Fault(it) => {
                let name = if history.faults[it].heals { "stop" } else { "start" };
                let says = Value::Text(history.faults[it].says.clone());
                write!(out, ":type :info, :process :nemesis, :f :{name}, :value {says}")?;
            }
        }
        out.write_all(b"}\n")?;
    }
    out.flush()
}

fn operation(
    history: &History,
    it: &Transaction,
    is_end: bool,
    out: &mut impl Write,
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
    let steps = Vec::from_iter(steps).join(" ");
    write!(out, ":type :{kind}, :process {}, :f :txn, :value [{steps}]", it.session)?;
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
