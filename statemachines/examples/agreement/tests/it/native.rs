//! Tests that each state machine in Rust gives the same results natively and as a module. Compares
//! outcomes, events, timers, invariants and rows after every log entry.

mod failover;

use pgraft_host::{EntryContext, Outcome, Request, Specification, State, Transition};
use pgraft_replica::Index;
use pgraft_sdk::Machine;
use pgraft_sdk::native::serve::{
    self, CallOutcome, Hex, Response, SentCommand, Server, rows_digest,
};
use pgraft_sdk::typed::Random;

use crate::module::module;
use crate::random;

/// A function that returns a random command or query in JSON.
type RequestGenerator = fn(&mut Random) -> String;

fn call_outcome(outcome: &Outcome) -> CallOutcome {
    match outcome {
        Ok(reply) => CallOutcome::Ok(Hex(reply.clone())),
        Err(why) => CallOutcome::Error { code: why.code, message: why.message.clone() },
    }
}

/// Converts a result of the module to the response that the native program would give.
fn expected_response(transition: &Transition) -> Response {
    let Transition { state, outcomes, events } = transition;
    let events = events.iter().map(|event| (Hex(event.topic.clone()), Hex(event.payload.clone())));
    Response {
        outcomes: outcomes.iter().map(call_outcome).collect(),
        events: events.collect(),
        effects: Vec::new(),
        wake_at_ms: state.wake_ms().unwrap_or(0),
        rows: rows_digest(state.rows()),
    }
}

struct Pair<M> {
    specification: Specification,
    state: State,
    native: Server<M>,
    time_ms: u64,
    replies: u32,
}

impl<M: Machine> Pair<M> {
    fn contexts(&self, index: u64) -> (EntryContext, serve::EntryContext) {
        let turn =
            EntryContext { index: Index(index), term: 1, time_ms: self.time_ms, entropy: index };
        let seed = self.specification.seed(&turn);
        (turn, serve::EntryContext { index, term: 1, time_ms: self.time_ms, seed })
    }

    /// Applies one log entry on both sides and compares the results.
    fn entry(&mut self, index: u64, commands: &[String]) {
        let (turn, context) = self.contexts(index);
        let requests: Vec<Request<'_>> =
            commands.iter().map(|command| Request::new(command.as_bytes())).collect();
        let sent = |command: &String| SentCommand {
            principal: String::new(),
            session: 0,
            seq: 0,
            payload: Hex(command.clone().into_bytes()),
        };
        let applied = self.specification.apply_all(&self.state, &turn, &requests);
        let applied = applied.expect("the host does not fail");
        let commands_sent = commands.iter().map(sent).collect();
        let request = serve::Request::Apply { turn: context, commands: commands_sent };
        let native = self.native.answer(request);
        assert_eq!(native, expected_response(&applied), "{commands:?}");
        self.replies += applied.outcomes.iter().filter(|outcome| outcome.is_ok()).count() as u32;
        self.state = applied.state;
        self.compare_invariants(index);
    }

    /// Wakes the state machine on both sides if its timer has expired.
    fn wake(&mut self, index: u64) -> bool {
        if self.state.wake_ms().is_none_or(|due| due > self.time_ms) {
            return false;
        }
        let (turn, context) = self.contexts(index);
        let woken = self.specification.wake(&self.state, &turn).expect("the host does not fail");
        let native = self.native.answer(serve::Request::Wake { turn: context });
        assert_eq!(native, expected_response(&woken));
        self.state = woken.state;
        self.compare_invariants(index);
        true
    }

    fn query(&mut self, index: u64, query: &str) {
        let (turn, context) = self.contexts(index);
        let answer = self.specification.query(&self.state, &turn, query.as_bytes());
        let request = Hex(query.as_bytes().to_vec());
        let native = self.native.answer(serve::Request::Query { turn: context, request });
        let expected = call_outcome(&answer.expect("the host does not fail"));
        assert_eq!(native.outcomes, [expected], "{query}");
    }

    fn compare_invariants(&mut self, index: u64) {
        let (turn, context) = self.contexts(index);
        let held = self.specification.invariant(&self.state, &turn);
        assert_eq!(held.expect("the host does not fail"), Some(Ok(())));
        let native = self.native.answer(serve::Request::Invariant { turn: context });
        assert_eq!(native.outcomes, [CallOutcome::Ok(Hex(Vec::new()))]);
    }
}

fn agree<M: Machine>(name: &str, command: RequestGenerator, query: RequestGenerator) {
    agree_with::<M>(module(name, name), name, command, query);
}

fn agree_with<M: Machine>(
    specification: Specification,
    name: &str,
    mut command: impl FnMut(&mut Random) -> String,
    query: RequestGenerator,
) {
    let state = specification.initial(b"", 0).expect("the default configuration is sound");
    let mut native: Server<M> = Server::default();
    let context = serve::EntryContext { index: 0, term: 0, time_ms: 0, seed: 0 };
    native.answer(serve::Request::Init { turn: context, config: Hex(Vec::new()) });
    let mut pair = Pair { specification, state, native, time_ms: 0, replies: 0 };
    let (mut random, mut woken) = (random(), 0);
    for index in 1..=400 {
        pair.time_ms += random.below(40);
        if pair.wake(index) {
            woken += 1;
            continue;
        }
        let commands: Vec<String> =
            (0..1 + random.below(4)).map(|_| command(&mut random)).collect();
        pair.entry(index, &commands);
        pair.query(index, &query(&mut random));
    }
    println!("{name}: {} replies, {woken} wake-ups", pair.replies);
    assert!(pair.replies > 100, "too little happened");
}

#[test]
fn counter() {
    agree::<pgraft_example_counter::Counter>(
        "counter",
        |random| match random.below(5) {
            0 => format!(r#"{{"reset":"n{}"}}"#, random.below(3)),
            _ => format!(r#"{{"add":"n{}"}}"#, random.below(3)),
        },
        |random| format!(r#"{{"get":"n{}"}}"#, random.below(3)),
    );
}

#[test]
fn bank() {
    agree::<pgraft_example_bank::Bank>(
        "bank",
        |random| {
            let (from, to) = (random.below(11), random.below(11));
            let amount = random.below(60);
            format!(r#"{{"transfer":{{"from":"a{from}","to":"a{to}","amount":{amount}}}}}"#)
        },
        |random| match random.below(3) {
            0 => r#""total""#.to_owned(),
            _ => format!(r#"{{"balance":"a{}"}}"#, random.below(11)),
        },
    );
}

#[test]
fn limiter() {
    agree::<pgraft_example_limiter::Limiter>(
        "limiter",
        |random| {
            let (client, tokens) = (random.below(4), random.below(12));
            format!(r#"{{"take":{{"client":"c{client}","tokens":{tokens}}}}}"#)
        },
        |random| format!(r#"{{"left":"c{}"}}"#, random.below(4)),
    );
}

#[test]
fn lock() {
    agree::<pgraft_example_lock::Lock>(
        "lock",
        |random| {
            let (lock, other) = (random.below(3), random.below(300));
            match random.below(4) {
                0 => format!(r#"{{"release":{{"name":"l{lock}","token":{}}}}}"#, random.below(60)),
                1 => format!(
                    r#"{{"renew":{{"name":"l{lock}","token":{},"ttl_ms":{other}}}}}"#,
                    random.below(60)
                ),
                _ => format!(
                    r#"{{"acquire":{{"name":"l{lock}","owner":"o{}","ttl_ms":{other}}}}}"#,
                    random.below(3)
                ),
            }
        },
        |random| format!(r#"{{"holder":"l{}"}}"#, random.below(3)),
    );
}

#[test]
fn queue() {
    agree::<pgraft_example_queue::Queue>(
        "queue",
        |random| match random.below(5) {
            0..=1 => format!(r#"{{"put":{{"body":"job","delay_ms":{}}}}}"#, random.below(200)),
            2..=3 => format!(r#"{{"take":{{"for_ms":{}}}}}"#, random.below(300)),
            _ => format!(
                r#"{{"done":{{"id":{},"attempt":{}}}}}"#,
                random.below(300),
                1 + random.below(3)
            ),
        },
        |_| r#""counts""#.to_owned(),
    );
}

/// Proves that the test detects a difference between the native program and the module.
#[test]
#[should_panic(expected = "assertion `left == right` failed")]
fn canary_another_state_machine_is_detected() {
    agree::<pgraft_example_counter::Counter>(
        "bank",
        |_| r#"{"add":"n"}"#.to_owned(),
        |_| r#"{"get":"n"}"#.to_owned(),
    );
}
