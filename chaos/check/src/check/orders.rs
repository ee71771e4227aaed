//! Runs the model checker (pgraft-model) on a module. It draws a few random commands and tries
//! every order in which clients can add them to the log, with the module as a function and on four
//! hosts.

use std::time::Duration;

use pgraft_chaos::progress::{Stopwatch, Ticker};
use pgraft_chaos::seed::Seed;
use pgraft_chaos::workload::custom::Drawn;
use pgraft_judge::Rank;
use pgraft_model::bounds::Bounds;
use pgraft_model::machine::{self, ACCEPTED, INVARIANT, Subject};
use pgraft_model::report::{End, Example, Report};

use super::shortest::Reducer;
use crate::candidate::Candidate;
use crate::facts::grouped;
use crate::operations::Operations;
use crate::outcomes::NONE_ACCEPTED;
use crate::run::Property;
use crate::verdicts::Part;

/// Name of this part in the output and for `--only`.
pub const NAME: &str = "orders";
/// Maximum number of draws in a round, while the machine refuses all drawn commands.
const DRAWS_MAX: usize = 50;

/// Limits of this part.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// Number of rounds. Each round draws new commands.
    pub rounds: u64,
    /// Time for all rounds together.
    pub time: Duration,
}

/// The size of one round.
struct Shape {
    clients: usize,
    commands: usize,
    /// Whether to compare with four hosts. Running only the function is many times faster.
    hosts: bool,
}

const SHAPES: [Shape; 2] = [
    Shape { clients: 2, commands: 2, hosts: true },
    Shape { clients: 3, commands: 2, hosts: false },
];

/// Tries every order of a few random commands, in several rounds.
///
/// # Errors
/// When the machine refuses its initial configuration. The error is a message for the user.
pub fn check(
    candidate: &Candidate,
    reducer: &Reducer<'_>,
    operations: &Operations,
    seed: Seed,
    limits: Limits,
    repeat: String,
) -> Result<Part, String> {
    let watch = Stopwatch::start();
    let mut ticker = Ticker::new();
    let (mut rounds, mut generated, mut cut, mut accepted) = (0, 0, 0, false);
    for round in 0..limits.rounds {
        let left = limits.time.saturating_sub(watch.elapsed());
        if round > 0 && left.is_zero() {
            break;
        }
        ticker.show(&format!("orders: round {} of {}", round + 1, limits.rounds));
        let shape = &SHAPES[round as usize % SHAPES.len()];
        let drawn = draw(reducer, operations, seed, round, shape);
        let clients: Vec<Vec<Vec<u8>>> =
            drawn.iter().map(|own| own.iter().map(|one| one.written.clone()).collect()).collect();
        let subject = Subject::new(&candidate.module, operations.config(), clients);
        let subject = subject.map_err(|why| why.to_string())?;
        let kinds = drawn.iter().flatten().map(|one| one.template).collect();
        let subject = subject.with_evidence(operations.templates.evidence.clone(), kinds);
        let subject = if shape.hosts { subject } else { subject.without_hosts() };
        let seconds = left.as_secs().max(1);
        let bounds = Bounds { seconds, ..Bounds::everything(shape.clients) };
        let report = machine::check(NAME, subject, &bounds);
        if let Some(example) = report.refuted.first() {
            let commands = Vec::from_iter(drawn.iter().flatten().map(|one| one.operation.clone()));
            let length_max = if example.property == INVARIANT { commands.len() } else { 0 };
            let shortest = reducer.search(commands, length_max, Property::Invariant, &mut ticker);
            ticker.end();
            return Ok(match shortest.map_err(|why| why.to_string())? {
                Some(violation) => Part { repeat: Some(repeat), ..violation.part(NAME) },
                None => refuted(example, &drawn, repeat),
            });
        }
        rounds += 1;
        generated += report.generated;
        cut += usize::from(!is_complete(&report));
        accepted |= report.reached.iter().any(|example| example.property == ACCEPTED);
    }
    ticker.end();
    if !accepted {
        return Ok(Part::new(NAME, Rank::Unknown, NONE_ACCEPTED));
    }
    let incomplete = match cut {
        0 => String::new(),
        cut => format!(", {cut} of them stopped early by the time limit"),
    };
    Ok(Part::pass(
        NAME,
        format!(
            "every order of {rounds} draws of commands: {} states on a function, every \
             second draw also on four hosts{incomplete}{}",
            grouped(generated),
            if candidate.has_invariant { "; the invariant held" } else { "" }
        ),
    ))
}

fn is_complete(report: &Report) -> bool {
    report.end == End::Complete
}

/// Draws the commands of each client.
fn draw(
    reducer: &Reducer<'_>,
    operations: &Operations,
    seed: Seed,
    round: u64,
    shape: &Shape,
) -> Vec<Vec<Drawn>> {
    let purpose = format!("orders {round}");
    let count = shape.clients * shape.commands;
    let all = operations.commands(seed, &purpose, DRAWS_MAX * count);
    let first = all.iter().position(|one| reducer.accepts(&one.operation)).unwrap_or(0);
    let drawn = all.into_iter().skip(first / count * count).take(count);
    let drawn: Vec<Drawn> = drawn.collect();
    drawn.chunks(shape.commands).map(<[_]>::to_vec).collect()
}

fn refuted(example: &Example, clients: &[Vec<Drawn>], repeat: String) -> Part {
    let mut detail = Vec::new();
    for (number, commands) in clients.iter().enumerate() {
        let texts: Vec<&str> = commands.iter().map(|it| it.operation.says.as_str()).collect();
        detail.push(format!("client {number}: {}", texts.join(", then ")));
    }
    for (place, action) in example.actions.iter().enumerate() {
        detail.push(format!("{:>3} {action}", place + 1));
    }
    detail.extend(example.state.lines().map(|line| format!("    {line}")));
    let says = format!("violated after {} entries: {}", example.actions.len(), example.property);
    Part { detail, repeat: Some(repeat), ..Part::new(NAME, Rank::Fail, says) }
}
