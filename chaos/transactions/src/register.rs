//! Jepsen's model `cas-register`: one register, or independent ones whose operations have the value
//! `[KEY VALUE]`. A failed operation has no effect and proves nothing.

mod proof;

use std::collections::BTreeMap;
use std::io::Read;

use pgraft_judge::lin::{self, Budget, Entry, Specification, judge_partition};
use pgraft_judge::{Rank, Verdict};

use crate::Model;
use crate::atoms::{Atom, Atoms};
use crate::history::{History, Outcome};
use crate::jepsen::operations;
use crate::jepsen::value::Value;

/// The steps of the short and of the long search for one register, and more for each request.
const STEPS: [(u64, u64); 2] = [(200_000, 20), (30_000_000, 100)];

/// A read has only the first value, a write only the second, and a compare-and-set both.
#[derive(Clone, Copy, Default)]
struct Request {
    finds: Option<Atom>,
    writes: Option<Atom>,
}

/// The reply says whether the request has found its value.
type Call = Entry<Request, bool>;

/// The specification, with the initial value.
struct Register(Atom);

impl Specification for Register {
    type State = Atom;
    type Operation = Request;
    type Reply = bool;

    fn initial(&self) -> Atom {
        self.0
    }

    fn step(&self, state: &Atom, request: &Request) -> (Atom, bool) {
        let has_found = request.finds.is_none_or(|it| it == *state);
        (request.writes.filter(|_| has_found).unwrap_or(*state), has_found)
    }

    fn is_read(&self, request: &Request) -> bool {
        request.writes.is_none()
    }
}

/// A history of registers.
pub struct Registers {
    /// The times and outcomes of the requests, as transactions without steps.
    pub history: History,
    /// The key and the content of each.
    requests: Vec<(Option<Atom>, Request)>,
    initial: Atom,
}

impl Registers {
    /// Reads a history in EDN or JSON. A register begins with `initial`, or else with nil.
    ///
    /// # Errors
    /// The line and the reason, if the history is malformed, ambiguous or too large.
    pub fn read(input: &mut dyn Read, initial: Option<i64>) -> Result<Registers, String> {
        // Only the whole file shows whether the values have keys, so both meanings are kept.
        let (mut plain, mut keyed) = (Vec::new(), Vec::new());
        // The first line of each kind.
        let (mut without_key, mut read_with_key, mut other_key) = (None, None, None);
        let mut history =
            operations::read(input, Model::CasRegister, &mut |it, place, line, map| {
                let (function, value, atoms) =
                    (map.get("f").name(), map.get("value"), &mut it.atoms);
                if place < plain.len() && function != "read" {
                    return Ok(());
                }
                let whole = request(function, value, atoms).ok_or_else(|| expected(map))?;
                let pair = match value.items() {
                    Some([key, rest]) => {
                        request(function, rest, atoms).map(|it| (key.atom(atoms), it))
                    }
                    _ => None,
                };
                let key = pair.map(|it| it.0);
                if place == plain.len() {
                    without_key = without_key.or(key.is_none().then_some(line));
                    read_with_key =
                        read_with_key.or(key.filter(|_| function == "read").map(|_| line));
                    plain.push((None, whole));
                    keyed.push((key, pair.unwrap_or_default().1));
                } else {
                    other_key = other_key.or(key.filter(|_| key != keyed[place].0).map(|_| line));
                    (plain[place].1, keyed[place].1) = (whole, pair.map_or(whole, |it| it.1));
                }
                Ok(())
            })?;
        let has_keys = without_key.is_none();
        if let (Some(line), Some(other)) = (without_key, read_with_key) {
            return Err(format!(
                "line {line}: the operation names no register, but line {other} does; write \
                 [KEY VALUE] in all operations or in none"
            ));
        }
        if let Some(line) = other_key.filter(|_| has_keys) {
            return Err(format!("line {line}: the read must have the same key as its :invoke"));
        }
        history.reading.remarks.push(match has_keys {
            true => "independent registers, because each value is [KEY VALUE]".to_owned(),
            false => "one register".to_owned(),
        });
        let initial = initial.map_or(Value::Nil, Value::Integer).atom(&mut history.atoms);
        Ok(Registers { history, requests: if has_keys { keyed } else { plain }, initial })
    }

    /// The request at this place of the history, for people.
    pub fn show(&self, place: usize) -> String {
        let (key, Request { finds, writes }) = self.requests[place];
        let show = |atom: Option<Atom>| atom.map(|it| self.history.atoms.show(it));
        let request = match (show(finds), show(writes)) {
            (Some(old), Some(new)) => format!("change {old} to {new}"),
            (None, Some(new)) => format!("write {new}"),
            (Some(it), _) if self.history.transactions[place].is_committed() => {
                format!("read {it}")
            }
            _ => "read".to_owned(),
        };
        show(key).map_or(request.clone(), |key| format!("key {key}: {request}"))
    }

    /// Whether a request has found a value, and, if writes were tried, one had an effect.
    pub fn has_evidence(&self) -> bool {
        let all = self.history.transactions.iter().zip(&self.requests);
        let mut done = all.filter(|it| it.0.is_committed()).map(|(_, it)| it.1);
        done.clone().any(|it| it.finds.is_some())
            && (done.any(|it| it.writes.is_some() || it.finds != Some(self.initial))
                || self.requests.iter().all(|it| it.1.writes.is_none()))
    }

    /// Whether the history has writes, but no operation has a value.
    pub fn lacks_values(&self) -> bool {
        let mut values = self.requests.iter().flat_map(|it| [it.1.finds, it.1.writes]).flatten();
        self.requests.iter().any(|it| it.1.writes.is_some())
            && values.all(|it| self.history.atoms.show(it) == "nil")
    }

    /// Whether a request has found a value after a write of its register began. Also true for a
    /// history without writes, which tests the initial value.
    pub fn reads_after_a_write(&self) -> bool {
        let all = self.history.transactions.iter().zip(&self.requests);
        let mut first = BTreeMap::new();
        for (it, (key, request)) in all.clone() {
            if request.writes.is_some() && it.outcome != Outcome::Aborted {
                first.entry(*key).or_insert(it.began);
            }
        }
        let mut reads = all.filter(|(it, (_, own))| it.is_committed() && own.finds.is_some());
        first.is_empty()
            || reads.any(|(it, (key, _))| first.get(key).is_some_and(|began| *began <= it.ended))
    }

    /// Searches for a linearizable order of each register.
    pub fn check(&self) -> Verdict {
        let mut registers: BTreeMap<Option<Atom>, Vec<Call>> = BTreeMap::new();
        for ((op, it), &(key, operation)) in
            (0..).zip(&self.history.transactions).zip(&self.requests)
        {
            if it.is_committed() || (it.outcome == Outcome::Unknown && operation.writes.is_some()) {
                let reply = it.is_committed().then_some(true);
                let (called, returned) = (it.began.position, reply.map(|_| it.ended.position));
                let call = Call { op, called, returned, place: None, operation, reply };
                registers.entry(key).or_default().push(call);
            }
        }
        let mut verdict = match registers.values().flatten().filter_map(|it| it.reply).count() {
            0 => Verdict::unknown("no request has succeeded"),
            count => Verdict::pass(format!("an order explains all {count} answers")),
        };
        for calls in registers.values() {
            if verdict.rank != Rank::Fail {
                verdict = verdict.and(self.check_one(calls));
            }
        }
        verdict
    }

    fn check_one(&self, calls: &[Call]) -> Verdict {
        let register = Register(self.initial);
        let [short, long] = STEPS.map(|(least, more)| Budget {
            steps: least + more * calls.len() as u64,
            computed: usize::MAX,
        });
        let prove = |at| {
            let reason = "no other request can have written the values that are needed";
            Some(self.failure(calls, proof::find(&register, calls, at)?, reason))
        };
        let mut outcome = judge_partition(&register, calls, short);
        if outcome == lin::Outcome::Undecided {
            if let Some(verdict) = proof::suspect(&register, calls, short).and_then(prove) {
                return verdict;
            }
            outcome = judge_partition(&register, calls, long);
        }
        match outcome {
            lin::Outcome::Linearizable => Verdict::pass(""),
            lin::Outcome::Not(stuck) => prove(stuck.at).unwrap_or_else(|| {
                let near = stuck.concurrent.into_iter().chain(stuck.after).chain([stuck.at]);
                let reason = "these are near the violation; no short proof was found";
                self.failure(calls, near.collect(), reason)
            }),
            lin::Outcome::Undecided => Verdict::unknown(format!(
                "the search stopped at its limit of {} steps, for a register with {} unknown \
                 outcomes; record fewer requests for each key",
                long.steps,
                calls.iter().filter(|it| it.returned.is_none()).count()
            )),
        }
    }

    fn failure(&self, calls: &[Call], mut shown: Vec<usize>, last_line: &str) -> Verdict {
        shown.sort_unstable();
        let transaction = |at: &usize| &self.history.transactions[calls[*at].op as usize];
        let mut lines = Vec::from_iter(shown.iter().map(|at| {
            let (it, Call { op, called, returned, .. }) = (transaction(at), &calls[*at]);
            let end = returned.map_or("an unknown end".to_owned(), |it| it.to_string());
            let process = self.history.atoms.show(it.session.cast_signed());
            let request = self.show(*op as usize);
            format!("#{} (process {process}, from event {called} to {end}): {request}", it.number)
        }));
        lines.push(last_line.to_owned());
        if shown.len() == 1 {
            let initial = self.history.atoms.show(self.initial);
            lines.push(format!("a register begins with {initial}; --initial changes this"));
        }
        let says = "not linearizable: no order explains these requests";
        Verdict::fail(says, shown.iter().map(|at| transaction(at).number).collect())
            .with_window(lines)
    }
}

fn request(function: &str, value: &Value, atoms: &mut Atoms) -> Option<Request> {
    let (finds, writes) = match (function, value.items()) {
        ("read", _) => (Some(value), None),
        ("write", _) => (None, Some(value)),
        ("cas", Some([old, new])) => (Some(old), Some(new)),
        _ => return None,
    };
    Some(Request { finds: finds.map(|it| it.atom(atoms)), writes: writes.map(|it| it.atom(atoms)) })
}

fn expected(map: &Value) -> String {
    format!(
        "expected :f :read, :write, or :cas with [OLD NEW], but found :f {} with {}; another \
         workload needs another --model",
        map.get("f").quoted(),
        map.get("value").quoted()
    )
}
