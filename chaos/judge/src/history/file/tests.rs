//! Tests that history files are read as they were written, and that invalid files are refused.

use std::path::Path;

use super::*;
use crate::history::{
    Call, Committed, Digest, Done, Emitted, Ended, Fact, Fault, Genesis, Invoke, Mark, Message,
    Phase, Reply, Role, Violation, Watch, Watched,
};

fn run() -> Run {
    let (scenario, commit) = ("test".to_owned(), "none".to_owned());
    Run {
        format: FORMAT,
        scenario,
        seed: 1,
        commit,
        nodes: vec![1],
        machines: Vec::new(),
        genesis: Vec::new(),
    }
}

fn event(at_us: u64, op: u64) -> HistoryEvent {
    let why = "no \"answer\"\n".to_owned();
    HistoryEvent { at_us, kind: EventKind::Unknown(Ended { op, why }) }
}

fn written() -> String {
    let mut writer = Writer::begin(Vec::new(), run()).unwrap();
    writer.append(&event(5, 1)).unwrap();
    writer.append(&event(5, 2)).unwrap();
    String::from_utf8(writer.into_inner()).unwrap()
}

#[test]
fn a_written_history_is_read_back() {
    let text = written();
    let history = History::parse(&text).unwrap();
    assert_eq!(history.run(), &run());
    assert_eq!(history.events[1..], [event(5, 1), event(5, 2)]);
    assert_eq!(history.to_text(), text);
    assert!(!history.cut_short);
}

fn one_of_each() -> Vec<EventKind> {
    let text = str::to_owned;
    let emitted = Emitted { machine: text("kv"), key: vec![1], payload: vec![0xff, 0] };
    let rejected = Reply::Rejected { code: 3, message: text("no") };
    vec![
        EventKind::Run(Run {
            genesis: vec![Genesis { machine: text("kv"), number: 2, config: vec![7] }],
            ..run()
        }),
        EventKind::Invoke(Invoke {
            op: 1,
            client: 2,
            node: 3,
            machine: text("kv"),
            principal: text("me"),
            call: Call::StaleQuery,
            payload: vec![1, 2],
            key: Some(text("k")),
            says: text("get k"),
            facts: vec![Fact::Delete { key: text("k") }],
        }),
        EventKind::Ok(Done {
            op: 1,
            index: 9,
            reply: rejected,
            says: text("no"),
            facts: Vec::new(),
        }),
        EventKind::Fail(Ended { op: 2, why: text("no leader") }),
        EventKind::Unknown(Ended { op: 3, why: text("no answer") }),
        EventKind::Committed(Committed {
            index: 1,
            term: 1,
            time_ms: 5,
            body: vec![1],
            outcomes: vec![Reply::Accepted(vec![2])],
            events: vec![emitted.clone()],
        }),
        EventKind::Watch(Watch {
            client: 4,
            node: 1,
            machine: text("kv"),
            prefix: vec![9],
            after: Some(7),
        }),
        EventKind::Watched(Watched { client: 4, node: 1, index: 8, event: emitted }),
        EventKind::Message(Message { stream: 1, node: 2, sent: true, payload: vec![8, 1] }),
        EventKind::Digest(Digest { node: 1, index: 8, machine: text("kv"), digest: text("0f") }),
        EventKind::Fault(Fault { number: 0, begins: true, says: text("kill node 1") }),
        EventKind::Role(Role { node: 1, term: 2, role: text("leader") }),
        EventKind::Mark(Mark { name: text("leader_elected") }),
        EventKind::Violation(Violation { of: text("liveness"), says: text("nobody leads") }),
        EventKind::Phase(Phase { name: text("end") }),
    ]
}

#[test]
fn every_kind_of_line_is_read_as_it_was_written() {
    let events: Vec<HistoryEvent> = one_of_each()
        .into_iter()
        .enumerate()
        .map(|(at, kind)| HistoryEvent { at_us: at as u64, kind })
        .collect();
    let history = History { events, cut_short: false };
    assert_eq!(History::parse(&history.to_text()).unwrap(), history);
}

#[test]
fn facts_are_left_out_when_there_are_none() {
    let done = Done {
        op: 1,
        index: 2,
        reply: Reply::Accepted(vec![255]),
        says: "done".to_owned(),
        facts: Vec::new(),
    };
    let mut event = HistoryEvent { at_us: 1, kind: EventKind::Ok(done.clone()) };
    let text = serde_json::to_string(&event).unwrap();
    let expected =
        r#"{"at_us":1,"event":"ok","op":1,"index":2,"reply":{"accepted":"ff"},"says":"done"}"#;
    assert_eq!(text, expected);
    let facts = vec![Fact::Skipped, Fact::Got { key: "k".to_owned(), value: None, revision: 0 }];
    event.kind = EventKind::Ok(Done { facts, ..done });
    let text = serde_json::to_string(&event).unwrap();
    assert_eq!(serde_json::from_str::<HistoryEvent>(&text).unwrap(), event);
}

#[test]
fn a_line_that_was_cut_short_is_left_out() {
    let text = written();
    let history = History::parse(&text[..text.len() - 4]).unwrap();
    assert!(history.cut_short);
    assert_eq!(history.events.len(), 2);
}

#[test]
fn canary_an_invalid_file_is_refused_with_line_and_value() {
    let good = written();
    let parse_error = |text: &str| History::parse(text).unwrap_err().to_string();
    let bad = parse_error(&good.replace("\"op\":1", "\"op\":\"one\""));
    assert!(bad.starts_with("line 2: not an event: ") && bad.contains("\"op\":\"one\""), "{bad}");
    let first = good.lines().nth(1).unwrap().to_owned() + "\n";
    assert!(parse_error(&first).starts_with("line 1: expected an event of kind \"run\""));
    assert!(parse_error("").starts_with("line 1: expected an event of kind"));
    let back = good.replacen("\"at_us\":5", "\"at_us\":6", 1);
    assert_eq!(parse_error(&back), "line 3: at_us 5 goes back from 6");
    let newer = good.replacen("\"format\":1", "\"format\":9", 1);
    assert!(parse_error(&newer).starts_with("line 1: file format 9 is newer than 1, "));
    let missing = History::read(Path::new("/nonexistent/history")).unwrap_err().to_string();
    assert!(missing.starts_with("/nonexistent/history: "), "{missing}");
}
