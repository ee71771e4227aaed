//! Judges histories like those of real nodes, whose log contains no outcomes.

use pgraft_host::hex;
use pgraft_judge::history::{FORMAT, Reply};
use pgraft_kv::{Command, DeleteRange, Put, Reply as KvReply};
use pgraft_replica::body::Body;
use serde_json::json;

use super::*;
use crate::clients::etcd::PRINCIPAL;
use crate::clients::sql::ROLE;

/// A key is written, and then the operations 2 and 3 delete it in one entry. `answers` contains
/// each of them with its number of deleted keys, in the order of their arrival.
fn judge_two_deletes(principal: &str, answers: [(u64, i64); 2]) -> Verdict {
    let put = Command::Put(Put::new("a", "1")).encode();
    let delete = Command::DeleteRange(DeleteRange::key("a")).encode();
    let invoke = |op: u64, payload: &[u8]| {
        json!({ "event": "invoke", "op": op, "client": op, "node": 1, "machine": KV, "says": "",
                "principal": principal, "call": "command", "payload": hex(payload), "key": "a" })
    };
    let answer = |op: u64, reply: KvReply| {
        let reply = Reply::Accepted(reply.encode());
        json!({ "event": "ok", "op": op, "index": 0, "reply": reply, "says": "" })
    };
    let entry = |index: u64, payload: &[u8], times: usize| {
        let command = pgraft_host::Command::Machine {
            machine: KV.to_owned(),
            principal: principal.to_owned(),
            session: 0,
            seq: 0,
            acked_below: 0,
            payload: payload.to_vec().into(),
        };
        let body = Body { time_ms: 1, entropy: 0, commands: vec![command.encode(); times] };
        json!({ "event": "committed", "index": index, "term": 1, "time_ms": 1,
                "body": hex(&body.encode()), "outcomes": [], "events": [] })
    };
    let kv = pgraft_bundle::modules().iter().find(|module| module.name == KV).unwrap();
    let [first, second] = answers.map(|(op, deleted)| {
        answer(op, KvReply::DeleteRange { revision: 3, deleted, prev_kvs: Vec::new() })
    });
    let lines = [
        json!({ "event": "run", "format": FORMAT, "scenario": "", "seed": 0, "commit": "",
                "nodes": [1], "machines": [[KV, hex(&kv.sha256)]],
                "genesis": [{ "machine": KV, "number": 2, "config": "" }] }),
        invoke(1, &put),
        answer(1, KvReply::Put { revision: 2, prev_kv: None }),
        invoke(2, &delete),
        invoke(3, &delete),
        first,
        second,
        entry(1, &put, 1),
        entry(2, &delete, 2),
    ];
    let event = |(line, at_us)| HistoryEvent { at_us, kind: serde_json::from_value(line).unwrap() };
    let history = history(lines.into_iter().zip(0..).map(event).collect());
    let judgement = judge_history(&history, None, &Modules::built_in()).unwrap();
    judgement.verdict(LINEARIZABILITY).unwrap().clone()
}

#[test]
fn equal_commands_of_one_entry_are_answered_in_any_order() {
    for principal in [ROLE, PRINCIPAL] {
        for answers in [[(2, 1), (3, 0)], [(3, 1), (2, 0)], [(2, 0), (3, 1)], [(3, 0), (2, 1)]] {
            let verdict = judge_two_deletes(principal, answers);
            assert_eq!(verdict.rank, Rank::Pass, "{principal}, {answers:?}: {}", verdict.says);
        }
    }
}

#[test]
fn canary_equal_commands_cannot_share_one_outcome() {
    for deleted in [0, 1] {
        assert_eq!(judge_two_deletes(PRINCIPAL, [(2, deleted), (3, deleted)]).rank, Rank::Fail);
    }
}
