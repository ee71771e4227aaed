//! The models and the simulation of the failover run the native code of its state machine, and a
//! cluster runs version 1.3 or 1.4 of the module. All three must store and answer the same bytes.
//! The commands are written in JSON, so that a changed name in the encoding is noticed, too.

use pgraft_failover::{Cluster, Command, Epoch, Failover, SettingsState, decide};
use pgraft_sdk::typed::Random;
use serde_json::{Value, json};

use super::agree_with;
use crate::module::load;

fn pick(random: &mut Random, choices: Value) -> Value {
    let count = choices.as_array().expect("the choices are an array").len();
    choices[random.below(count as u64) as usize].clone()
}

fn statement(random: &mut Random, cluster: &Cluster) -> Value {
    let from = random.below(4);
    let voters = Vec::from_iter(0..=random.below(4));
    let leave = json!({"leave": {
        "position": {"timeline": cluster.timeline, "lsn": random.below(3)},
        "fitness": pick(random, json!(["fit", "fit", "unfit", "blank"])),
        "run": random.below(9),
    }});
    let quorum = json!({"quorum": {"standbys": voters.len() / 2, "voters": voters}});
    let statement = pick(random, json!(["follow", quorum, leave, leave, leave]));
    json!({"state": {"from": from, "ticket": cluster.ticket(from), "statement": statement}})
}

/// A step of a restore, an upgrade or an undo.
fn era_change(random: &mut Random, cluster: &Cluster) -> Value {
    let (eras, id) = (&cluster.eras, random.below(4));
    let kinds = json!([
        {"restore": {"target": {"lsn": 7}, "from": null}},
        {"upgrade": {"links": id == 0, "slots": ["a"]}},
        {"undo": "commits"},
    ]);
    let begin = json!({"begin": {
        "era": {"number": eras.last_operation.0 + 1, "major": 17 + id, "bindir": "b"},
        "kind": pick(random, kinds),
        "server": cluster.primary,
        "is_alone": id == 1,
        "present": eras.current,
    }});
    let pass = json!({"pass": [eras.stage().map_or(json!("due"), |it| json!(it)), ""]});
    let seal = json!({"seal": {"epoch": cluster.epoch, "system": id}});
    let rare = pick(random, json!(["alone", "finish", {"cancel": "c"}, {"object": [id, "o"]}]));
    json!({"era": [eras.last_operation, pick(random, json!([begin, pass, pass, seal, rare]))]})
}

fn other_command(random: &mut Random, cluster: &Cluster, task: u64) -> Value {
    let (id, Cluster { epoch, timeline, eras, .. }) = (random.below(4), cluster);
    let end = json!({"timeline": 1, "lsn": random.below(2)});
    let verdict = pick(random, json!(["good", "overruled", {"bad": "why"}]));
    let ended = cluster.discards.era_ends.keys().last().unwrap_or(timeline);
    let choices = json!([
        {"register": [id, {"name": format!("n{id}"), "gate": "g", "failover_after_ms": 2_000}]},
        {"enlist": id}, {"make_voter": id}, {"make_copy": id}, {"prefer": id}, {"force": id},
        {"switch": {"epoch": epoch, "to": id}}, {"delay": [3, id]},
        {"order": {"propose": {"after": task, "settings": {}, "testers": [id], "author": "a"}}},
        {"order": {"finish": {"job": task, "server": id, "verdict": verdict}}},
        {"order": {"opened": {"epoch": epoch, "pause_ms": id}}},
        {"site": {"place": [id, {"site": format!("s{}", id / 2), "zone": ""}]}},
        {"site": {"move": {"epoch": epoch, "successor": id, "voters": [id, id ^ 1]}}},
        {"forks": {"from": id, "era": eras.current.number, "forks": [[timeline, end]]}},
        {"discard": {"settled": epoch}}, {"discard": {"archive": [timeline, id == 0]}},
        {"discard": {"kept": [id, ended, {"end": end, "archived": 1, "is_whole": true}]}},
    ]);
    pick(random, choices)
}

fn agree_with_module(component: &[u8]) {
    let (mut cluster, mut settings) = (None::<Cluster>, SettingsState::default());
    let command = |random: &mut Random| {
        let json = match (&cluster, random.below(4)) {
            (None, _) => json!({"found": {
                "founder": 0, "run": 0, "system": u64::MAX, "timeline": 1,
                "wanted_voters": [0, 1, 2], "failover_after_ms": 2_000,
            }}),
            (Some(cluster), 0) => era_change(random, cluster),
            (Some(cluster), 1) => other_command(random, cluster, settings.task_number),
            (Some(cluster), _) => statement(random, cluster),
        };
        // The next command should fit the state after this one.
        let command: Command = serde_json::from_value(json.clone()).expect("it is a command");
        if let Ok(after) = decide(cluster.clone(), command.clone()) {
            if let Some(before) = cluster.take().filter(|before| before.epoch != after.epoch) {
                settings.on_appointment(before.primary, after.primary);
            }
            cluster = Some(after);
        }
        if let Command::Order(order) = command {
            let _may_be_refused = settings.apply(&order);
        }
        json.to_string()
    };
    let query = |random: &mut Random| {
        pick(random, json!(["whole", "history", {"version": 1}, {"forks": [0, 2]}])).to_string()
    };
    agree_with::<Failover>(load(component, "failover"), "failover", command, query);
    let epoch = cluster.unwrap_or_default().epoch;
    println!("epoch {epoch}, {} versions of the settings", settings.newest);
    assert!(epoch > Epoch(5), "too few appointments");
}

#[test]
fn version_1_3() {
    agree_with_module(include_bytes!("../../../../../released/failover-1.3.0.wasm"));
}

#[test]
fn version_1_4() {
    agree_with_module(include_bytes!("../../../../../released/failover-1.4.0.wasm"));
}
