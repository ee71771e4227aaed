//! Tests that the four counters (Rust, C, Zig, JavaScript) give the same replies, events and keys.

use pgraft_host::{EntryContext, Outcome, Request, Specification, State, Transition};
use pgraft_replica::Index;
use pgraft_sdk::typed::{MALFORMED, Random};

use crate::module::module;
use crate::random;

/// One folder per language. The results of the others are compared with those of the first.
const FOLDERS: [&str; 4] = ["counter", "counter-c", "counter-zig", "counter-js"];

/// Names as JSON text: with escapes, surrogates and spaces, too long, and empty.
fn name(random: &mut Random) -> String {
    match random.below(12) {
        0 => "\"\"".to_owned(),
        1 => format!("\"{}\"", "x".repeat(64 + random.below(2) as usize)),
        2 => format!("\"{}\"", "ü".repeat(32 + random.below(2) as usize)),
        3 => r#""\u00fc\n\"\\\/""#.to_owned(),
        4 => r#""\ud83d\ude00 \u20AC""#.to_owned(),
        _ => format!("\"name{}\"", random.below(4)),
    }
}

fn command(random: &mut Random) -> String {
    const MALFORMED: [&str; 12] = [
        "",
        "add",
        "{}",
        "[1]",
        "\"add\"",
        "{\"add\":5}",
        "{\"add\":\"a\"",
        "{\"add\":\"a\"} x",
        "{\"subtract\":\"a\"}",
        "{\"add\":\"\\ud800\"}",
        "{\"add\":\"a\nb\"}",
        "{\"add\":\"a\",\"reset\":\"b\"}",
    ];
    match random.below(10) {
        0 => MALFORMED[random.below(MALFORMED.len() as u64) as usize].to_owned(),
        1..=2 => format!("{{ \"reset\" : {} }} ", name(random)),
        _ => format!("{{\"add\":{}}}", name(random)),
    }
}

/// The part of an outcome that must be equal. The message for malformed commands may differ.
fn comparable(outcome: &Outcome) -> Result<String, (u32, String)> {
    match outcome {
        Ok(reply) => Ok(String::from_utf8(reply.clone()).expect("replies are JSON")),
        Err(why) if why.code == MALFORMED => Err((why.code, String::new())),
        Err(why) => Err((why.code, why.message.clone())),
    }
}

/// Applies the same log entry to all counters. Returns the first difference.
fn step(
    counters: &mut [(Specification, State)],
    turn: &EntryContext,
    random: &mut Random,
) -> Result<(), String> {
    let commands: Vec<String> = (0..1 + random.below(3)).map(|_| command(random)).collect();
    let query = format!("{{\"get\":{}}}", name(random));
    let mut results = Vec::new();
    for ((specification, state), folder) in counters.iter_mut().zip(FOLDERS) {
        let requests: Vec<Request<'_>> =
            commands.iter().map(|command| Request::new(command.as_bytes())).collect();
        let applied = specification.apply_all(state, turn, &requests);
        let Transition { state: next, outcomes, events } =
            applied.map_err(|why| why.to_string())?;
        *state = next;
        let outcomes: Vec<_> = outcomes.iter().map(comparable).collect();
        let events: Vec<_> = events.into_iter().map(|event| (event.topic, event.payload)).collect();
        let answer = specification.query(state, turn, query.as_bytes());
        let answer = comparable(&answer.map_err(|why| why.to_string())?);
        let keys: Vec<_> = commands
            .iter()
            .map(|command| specification.command_key(command.as_bytes()).expect("keys are pure"))
            .collect();
        let rows = state.rows().count();
        results.push((folder, outcomes, events, answer, keys, rows));
    }
    let (_, outcomes, events, answer, keys, rows) = &results[0];
    for (folder, o, e, a, k, r) in &results[1..] {
        if (o, e, a, k, r) != (outcomes, events, answer, keys, rows) {
            return Err(format!(
                "{commands:?} {query}: {folder} says {o:?} {e:?} {a:?} {k:?} {r}, \
                 the first {outcomes:?} {events:?} {answer:?} {keys:?} {rows}"
            ));
        }
    }
    Ok(())
}

#[test]
#[ignore = "needs zig and QuickJS: scripts/test --all"]
fn four_counters_give_the_same_results() {
    let mut counters: Vec<(Specification, State)> = FOLDERS
        .iter()
        .map(|folder| {
            let specification = module(folder, "counter");
            let manifest = specification.manifest();
            assert_eq!((manifest.name.as_str(), manifest.keyed), ("counter", true), "{folder}");
            let state = specification.initial(b"", 0).expect("it needs no configuration");
            (specification, state)
        })
        .collect();
    let mut random = random();
    for index in 1..=300 {
        let turn = EntryContext { index: Index(index), term: 1, time_ms: index, entropy: index };
        step(&mut counters, &turn, &mut random).unwrap();
    }
    let rows = counters[0].1.rows().count();
    assert!(rows >= 3, "too little happened: {rows} rows");

    // Proves that the test detects a counter that missed a log entry.
    let turn = EntryContext { index: Index(301), term: 1, time_ms: 301, entropy: 301 };
    let (specification, state) = &mut counters[2];
    for name in 0..4 {
        let add = format!("{{\"add\":\"name{name}\"}}");
        *state = specification.apply(state, &turn, Request::new(add.as_bytes())).unwrap().state;
    }
    let noticed = (302..330).find_map(|index| {
        let turn = EntryContext { index: Index(index), term: 1, time_ms: index, entropy: index };
        step(&mut counters, &turn, &mut random).err()
    });
    assert!(noticed.expect("the difference is detected").contains("counter-zig says"));
}

/// A JavaScript state machine that uses the clock and random numbers, which must be equal on all
/// replicas.
const USES_CLOCK_AND_RANDOM: &str = r#"
import { storage } from "pgraft";
export function apply(ctx, from, what) {
  if (what === "chance") return Math.random();
  if (what === "clock") return [Date.now(), new Date().getTimezoneOffset()];
  if (what === "throw") throw new TypeError("as asked");
  if (what === "deep") return (function down(n) { return 1 + down(n + 1); })(0);
  globalThis.kept = (globalThis.kept ?? 0) + 1;
  storage.put("kept", String(globalThis.kept));
  return globalThis.kept;
}
export const query = () => [...storage.scan()];
"#;

#[test]
#[ignore = "needs zig and QuickJS: scripts/test --all"]
fn javascript_gets_time_and_random_numbers_from_the_log_entry() {
    let folder = std::path::Path::new(env!("CARGO_TARGET_TMPDIR")).join("clock");
    std::fs::create_dir_all(&folder).unwrap();
    std::fs::write(folder.join("machine.js"), USES_CLOCK_AND_RANDOM).unwrap();
    let machine = module(folder.to_str().unwrap(), "clock");
    let empty = machine.initial(b"", 0).unwrap();
    let ask = |what: &str, time_ms: u64, entropy: u64| {
        let turn = EntryContext { index: Index(9), term: 1, time_ms, entropy };
        let command = format!("{what:?}");
        let applied = machine.apply(&empty, &turn, Request::new(command.as_bytes())).unwrap();
        comparable(&applied.outcomes[0])
    };
    let random_reply = ask("chance", 1, 1);
    assert!(random_reply.as_ref().is_ok_and(|number| number.starts_with("0.")), "{random_reply:?}");
    assert_eq!(ask("chance", 2, 1), random_reply, "a function of the entry's chance");
    assert_ne!(ask("chance", 1, 2), random_reply);
    assert_eq!(ask("clock", 1_700_000_000_123, 1), Ok("[1700000000123,0]".to_owned()));
    assert_eq!(ask("throw", 1, 1).unwrap_err().0, 1, "what is no rejection ends the call");
    assert_eq!(ask("deep", 1, 1).unwrap_err().0, 1);
    assert_eq!((ask("keep", 1, 1), ask("keep", 1, 1)), (Ok("1".to_owned()), Ok("1".to_owned())));

    let turn = EntryContext { index: Index(9), term: 1, time_ms: 1, entropy: 1 };
    let numbered = |seq| Request { session: 1, seq, ..Request::new(b"\"chance\"") };
    let alone = |seq| machine.apply(&empty, &turn, numbered(seq)).unwrap().outcomes.remove(0);
    let together = machine.apply_all(&empty, &turn, &[numbered(1), numbered(2)]).unwrap();
    assert_eq!(together.outcomes, [alone(1), alone(2)]);
    assert_ne!(alone(1), alone(2), "each command has its own random numbers");
    let kept = machine.apply(&empty, &turn, Request::new(b"\"keep\"")).unwrap().state;
    assert_eq!(machine.query(&kept, &turn, b"[]").unwrap(), Ok(br#"[["kept","1"]]"#.to_vec()));
}
