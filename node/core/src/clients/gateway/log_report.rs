//! Describes log entries as JSON, for administrators who look into the log.

use pgraft_host::{Command, hex};
use pgraft_replica::{Entry, EntryKind, body::Body};
use serde_json::{Value, json};

/// Maximum number of commands that are described for one entry.
const COMMANDS_MAX: usize = 1000;
/// Longest payload that is included, in bytes.
const PAYLOAD_BYTES_MAX: usize = 1 << 10;

pub(super) fn as_json(entries: &[Entry]) -> String {
    Value::from(entries.iter().map(entry).collect::<Vec<Value>>()).to_string()
}

fn entry(entry: &Entry) -> Value {
    let (index, term) = (entry.index.0, entry.term.0);
    if entry.kind == EntryKind::ConfChange {
        return json!({ "index": index, "term": term, "kind": "members" });
    }
    // A new leader begins its term with an empty entry.
    let Ok(body) = Body::decode(entry.data.clone()) else {
        return json!({ "index": index, "term": term, "kind": "empty" });
    };
    let commands =
        body.commands.iter().take(COMMANDS_MAX).map(|bytes| match Command::decode(bytes) {
            Ok(command) => self::command(&command),
            Err(error) => json!({ "kind": "unknown", "error": error.to_string() }),
        });
    json!({
        "index": index,
        "term": term,
        "kind": "commands",
        "time_ms": body.time_ms,
        "count": body.commands.len(),
        "commands": commands.collect::<Vec<Value>>(),
    })
}

fn command(command: &Command) -> Value {
    match command {
        Command::Machine { machine, principal, payload, .. } => json!({
            "kind": "command",
            "machine": machine,
            "sender": principal,
            "bytes": payload.len(),
            "payload": (payload.len() <= PAYLOAD_BYTES_MAX).then(|| hex(payload)),
        }),
        Command::OpenSession => json!({ "kind": "session" }),
        Command::Wake { machine } => json!({ "kind": "timer", "machine": machine }),
        Command::EffectDone { machine, .. } | Command::Perform { machine, .. } => {
            json!({ "kind": "effect", "machine": machine })
        }
        Command::Digest { .. } => json!({ "kind": "digest" }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::Bytes;
    use pgraft_replica::{Index, Term};

    fn described(kind: EntryKind, data: Bytes) -> Value {
        entry(&Entry { index: Index(7), term: Term(2), kind, data })
    }

    #[test]
    fn entries_name_machine_and_sender_and_leave_out_large_payloads() {
        let command = |bytes: usize| {
            let payload = Bytes::from(vec![255; bytes]);
            let (machine, principal) = ("kv".to_owned(), "alice".to_owned());
            Command::Machine { machine, principal, session: 1, seq: 2, acked_below: 1, payload }
        };
        let commands = vec![command(1).encode(), command(PAYLOAD_BYTES_MAX + 1).encode()];
        let data = Body { time_ms: 5, entropy: 1, commands }.encode();
        let shown = described(EntryKind::Normal, data);
        assert_eq!((&shown["index"], &shown["count"]), (&json!(7), &json!(2)));
        assert_eq!(shown["commands"][0]["sender"], "alice");
        assert_eq!(shown["commands"][0]["payload"], "ff");
        assert_eq!(shown["commands"][1]["payload"], Value::Null);
        assert_eq!(described(EntryKind::Normal, Bytes::new())["kind"], "empty");
        assert_eq!(described(EntryKind::ConfChange, Bytes::new())["kind"], "members");
    }
}
