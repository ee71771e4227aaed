//! Runs the log on the machine as a native program. After every entry, outcomes, events, the next
//! wake-up and the rows must equal those of the module. The protocol has one line per request; it
//! is defined by `native::serve` in pgraft-sdk.

use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Child, ChildStdin, ChildStdout, Command, Stdio};

use pgraft_host::{EntryContext, HostCode, Outcome, Rejection, Specification, State, hex};
use pgraft_judge::Rank;
use pgraft_judge::inputs::{Caller, GENESIS};
use pgraft_sdk::native::serve::rows_digest;
use serde_json::{Value, json};

use crate::candidate::Candidate;
use crate::facts::grouped;
use crate::project::NATIVE_EXAMPLE;
use crate::run::{Entry, EntryKind, not_delivered};
use crate::test::log::Log;
use crate::verdicts::Part;

/// Name of this part in the output.
pub const NAME: &str = "native";

/// A running native program.
pub struct Program {
    child: Child,
    input: ChildStdin,
    output: BufReader<ChildStdout>,
}

impl Program {
    /// Builds and starts the native program of a project: `cargo run --example native`, or another
    /// example that the project names.
    ///
    /// # Errors
    /// When cargo cannot be started. The error is a message for the user.
    pub fn of_project(folder: &Path) -> Result<Program, String> {
        let named = pgraft_build::Rust::new(folder).native().map_err(|why| why.to_string())?;
        let example = named.as_deref().unwrap_or(NATIVE_EXAMPLE);
        let mut command = Command::new("cargo");
        command.args(["run", "--quiet", "--example", example]).current_dir(folder);
        // The tests of this program may set a target folder, which the project must not use.
        command.env_remove("CARGO_TARGET_DIR");
        Program::start(command)
    }

    /// Starts a program.
    ///
    /// # Errors
    /// When it cannot be started. The error is a message for the user.
    pub fn start(mut command: Command) -> Result<Program, String> {
        let shown = command.get_program().to_string_lossy().into_owned();
        command.stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut child = command.spawn().map_err(|why| format!("start {shown}: {why}"))?;
        let input = child.stdin.take().expect("it is piped");
        let output = BufReader::new(child.stdout.take().expect("it is piped"));
        Ok(Program { child, input, output })
    }

    fn ask(&mut self, ask: &Value) -> Result<Value, String> {
        writeln!(self.input, "{ask}").map_err(|why| format!("the native program: {why}"))?;
        let mut line = String::new();
        self.output.read_line(&mut line).map_err(|why| format!("the native program: {why}"))?;
        if line.is_empty() {
            let why = "the native program exited without an answer; see its output above";
            return Err(why.to_owned());
        }
        let answer = serde_json::from_str(&line);
        answer.map_err(|why| format!("the native program answered {:?}: {why}", line.trim_end()))
    }
}

impl Drop for Program {
    fn drop(&mut self) {
        // The program may have ended already, so errors are ignored.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Compares the results of the native program with those in the log.
///
/// # Errors
/// When the program does not answer. The error is a message for the user.
pub fn check(
    program: &mut Program,
    candidate: &Candidate,
    log: &Log,
    repeat: &str,
) -> Result<Part, String> {
    let function = &candidate.function;
    let failed = |says: String| Part {
        repeat: Some(repeat.to_owned()),
        ..Part::new(NAME, Rank::Fail, says)
    };
    let config = hex(&log.config);
    let ask = json!({ "call": "init", "turn": turn(function, &GENESIS), "config": config });
    let received = program.ask(&ask)?;
    let accepted: Vec<Outcome> = vec![Ok(Vec::new())];
    if let Some(other) = differs(&received, &accepted, &[], &log.initial) {
        return Ok(failed(format!("initial state: {other}")));
    }
    let mut traps = 0;
    for entry in &log.entries {
        let ask = match &entry.kind {
            EntryKind::Wake => json!({ "call": "wake", "turn": turn(function, &entry.turn) }),
            EntryKind::EffectDone(id) => {
                let (turn, outcome) = (turn(function, &entry.turn), outcome_json(&not_delivered()));
                json!({ "call": "effect-done", "turn": turn, "id": id, "outcome": outcome })
            }
            EntryKind::Commands(commands) => {
                let sent = commands.iter().map(|it| {
                    let Caller { principal, session, seq } = &it.caller;
                    json!({ "principal": principal, "session": session, "seq": seq,
                            "payload": hex(&it.operation.payload) })
                });
                let sent: Vec<Value> = sent.collect();
                json!({ "call": "apply", "turn": turn(function, &entry.turn), "commands": sent })
            }
        };
        // A node does not call the machine for an entry without commands.
        let received = match entry.outcomes.is_empty() {
            true => expected(&[], &[], &entry.state),
            false => program.ask(&ask)?,
        };
        traps += entry.outcomes.iter().filter(|outcome| is_trap(outcome)).count();
        if let Some(other) = differs(&received, &entry.outcomes, &entry.events, &entry.state) {
            return Ok(failed(format!("{}: {other}", shown(entry))));
        }
        for (query, answer) in &entry.answers {
            let query = &query.operation;
            let turn = json!({ "seed": 0, "index": entry.turn.index.0, "term": entry.turn.term,
                               "time_ms": entry.turn.time_ms });
            let ask = json!({ "call": "query", "turn": turn, "request": hex(&query.payload) });
            let received = program.ask(&ask)?;
            let same = [answer.clone()];
            if let Some(other) = differs(&received, &same, &[], &entry.state) {
                return Ok(failed(format!("after {}: {}: {other}", shown(entry), query.says)));
            }
        }
    }
    let traps = if traps == 0 { String::new() } else { format!(", {traps} traps") };
    Ok(Part::pass(
        NAME,
        format!(
            "the native program gives the same results: {} commands{traps}, {} queries, \
             {} wake-ups",
            grouped(log.commands()),
            grouped(log.queries()),
            grouped(log.wakes())
        ),
    ))
}

/// An outcome in the protocol of the native program.
fn outcome_json(outcome: &Outcome) -> Value {
    match outcome {
        Err(rejection) if rejection.code == HostCode::Trap as u32 => json!({ "trap": "" }),
        Err(Rejection { code, message }) => {
            json!({ "error": { "code": code, "message": message } })
        }
        Ok(reply) => json!({ "ok": hex(reply) }),
    }
}

/// The expected answer: outcomes, published events, next wake-up and a digest of the rows. A trap
/// contains no panic message, because the message is not part of the outcome.
pub fn expected(outcomes: &[Outcome], events: &[(Vec<u8>, Vec<u8>)], state: &State) -> Value {
    let outcomes: Vec<Value> = outcomes.iter().map(outcome_json).collect();
    let events: Vec<Value> =
        events.iter().map(|(topic, payload)| json!([hex(topic), hex(payload)])).collect();
    json!({
        "outcomes": outcomes, "events": events, "wake_at_ms": state.wake_ms().unwrap_or(0),
        "rows": rows_digest(state.rows()),
    })
}

/// Describes the first difference between an answer and the expected answer.
fn differs(
    received: &Value,
    outcomes: &[Outcome],
    events: &[(Vec<u8>, Vec<u8>)],
    state: &State,
) -> Option<String> {
    let mut received = received.clone();
    for outcome in received["outcomes"].as_array_mut().into_iter().flatten() {
        if let Some(message) = outcome.get_mut("trap") {
            *message = Value::from("");
        }
    }
    let expected = expected(outcomes, events, state);
    let fields = ["outcomes", "events", "wake_at_ms", "rows"].into_iter();
    let field = fields.into_iter().find(|field| received[field] != expected[field])?;
    Some(format!("{field}: native {}, the module {}", received[field], expected[field]))
}

fn shown(entry: &Entry) -> String {
    let index = entry.turn.index;
    match &entry.kind {
        EntryKind::Wake => format!("entry {index} (wake-up)"),
        EntryKind::EffectDone(_) => format!("entry {index} (outcome of a sent command)"),
        EntryKind::Commands(commands) => {
            let says: Vec<&str> = commands.iter().map(|it| it.operation.says.as_str()).collect();
            format!("entry {index} ({})", says.join("; "))
        }
    }
}

fn is_trap(outcome: &Outcome) -> bool {
    outcome.as_ref().is_err_and(|rejection| rejection.code == HostCode::Trap as u32)
}

fn turn(function: &Specification, turn: &EntryContext) -> Value {
    let seed = function.seed(turn);
    json!({ "index": turn.index.0, "term": turn.term, "time_ms": turn.time_ms, "seed": seed })
}
