//! Installs, upgrades, migrates, rolls back and removes machines through the log.

use pgraft_engine::Options;
use sha2::{Digest, Sha256};

use super::fixtures::{Compiled, Node, code, entry, in_session, modules, to};
use super::probe::{ask, later};
use crate::HostCode::{
    BadModule, Conflict, Migrating, ModuleMissing, Quota, Throttled, Trap, UnknownMachine,
};
use crate::guest::call::{COMMAND, RequestedEffect};
use crate::host_rows::rows;
use crate::limits::{self, LimitName, Limits, STAGE_BYTES_MAX};
use crate::tables::saved_rows;
use crate::{Applier, Change, Command, Fault, HostCode, MACHINES, Outcome, Querier, Registration};

/// Id of the first machine that a test installs.
const ID: u32 = 5;

fn change(change: &Change) -> Command {
    to(MACHINES, change.encode())
}

fn sha256(component: &[u8]) -> [u8; 32] {
    Sha256::digest(component).into()
}

/// The commands that send a module through the log.
fn parts(component: &[u8], bytes: usize) -> Vec<Command> {
    let (sha256, total) = (sha256(component), component.len() as u64);
    let part = |(bytes, at): (&[u8], usize)| {
        change(&Change::Stage { sha256, total, offset: at as u64, bytes: bytes.to_vec() })
    };
    component.chunks(bytes).zip((0..).step_by(bytes)).map(part).collect()
}

fn load(node: &Node, component: &[u8]) {
    let compiled = Compiled::new("staged", component.to_vec(), Options::default());
    node.applier.modules.load(&compiled.code()).unwrap();
}

/// Stages a module and loads it, as a node does.
fn stage(node: &mut Node, component: &[u8]) -> [u8; 32] {
    let commands = parts(component, STAGE_BYTES_MAX);
    for outcome in node.entry(0, &commands).outcomes {
        outcome.unwrap();
    }
    load(node, component);
    sha256(component)
}

fn install(machine: &str, sha256: [u8; 32]) -> Command {
    let (config, limits) = (Vec::new(), Vec::new());
    change(&Change::Install { machine: machine.to_owned(), sha256, config, limits })
}

fn upgrade(machine: &str, expect: [u8; 32], sha256: [u8; 32], keep_copy: bool) -> Command {
    let (machine, limits) = (machine.to_owned(), Vec::new());
    change(&Change::Upgrade { machine, sha256, expect, any_version: false, keep_copy, limits })
}

/// The next step of a migration. The leader sends it.
fn migrate(machine: &str, step: u32) -> Command {
    let mut command = change(&Change::Migrate { machine: machine.to_owned(), step });
    if let Command::Machine { principal, .. } = &mut command {
        "sys:node".clone_into(principal);
    }
    command
}

fn roll_back(machine: &str, expect: [u8; 32], restore: bool) -> Command {
    change(&Change::Rollback { machine: machine.to_owned(), expect, restore })
}

/// A node with the machine `mine`, which runs version 1 of the probe and has five rows.
fn with_machine() -> (Node, [u8; 32]) {
    let mut node = Node::new(&modules());
    let first = stage(&mut node, &later(1, 1, 1, None));
    node.command(install("mine", first)).unwrap();
    write_rows(&mut node, 5);
    (node, first)
}

/// Writes `count` rows with keys of 1 to `count` bytes.
fn write_rows(node: &mut Node, count: u32) {
    for n in 1..=count {
        node.command(to("mine", ask(b'k', n))).unwrap();
    }
}

fn listed(querier: &mut Querier, machine: &str) -> Registration {
    let mut all = querier.machines().unwrap();
    all.retain(|listed| listed.name == machine);
    all.pop().expect("the machine is listed").row
}

fn assert_rejected(outcome: &Outcome, wanted: HostCode, text: &str) {
    assert_eq!(code(outcome), Some(wanted), "{outcome:?}");
    let message = &outcome.as_ref().unwrap_err().message;
    assert!(message.contains(text), "{message}");
}

fn refuses(node: &mut Node, command: Command, wanted: HostCode, text: &str) {
    assert_rejected(&node.command(command), wanted, text);
}

fn limit(name: LimitName, value: u64) -> Command {
    change(&Change::Limit { machine: "mine".to_owned(), limits: vec![(name, value)] })
}

#[test]
fn a_machine_is_installed_from_its_parts_and_answers() {
    let (mut node, first) = with_machine();
    let row = listed(&mut node.querier(), "mine");
    assert_eq!((row.id, row.sha256, row.schema), (ID, first, 1));
    assert_eq!((row.limits, &*row.changed_by), (Limits::INSTALLED, "test"));
    let listed = node.querier().machines().unwrap();
    let mine = listed.iter().find(|listed| listed.name == "mine").unwrap();
    assert_eq!((mine.rows, mine.manifest.as_ref().unwrap().version.as_str()), (5, "1.0.0"));
    let answer = node.querier().query("mine", "", &ask(b'?', 0)).unwrap();
    assert!(answer.outcome.is_ok(), "{answer:?}");
    // The machine is still there after a restart.
    let before = node.digests();
    let mut node = node.restarted();
    assert_eq!(node.digests(), before);
    node.command(to("mine", ask(b'k', 9))).unwrap();
}

#[test]
fn two_machines_of_one_module_do_not_see_each_others_rows() {
    let (mut node, first) = with_machine();
    node.command(install("other", first)).unwrap();
    let stored_size = |node: &mut Node, id| node.applier.store().size(id);
    assert_eq!(stored_size(&mut node, ID + 1), 0);
    node.command(to("other", ask(b'k', 3))).unwrap();
    assert!(stored_size(&mut node, ID + 1) > 0);
    let remove = Change::Remove { machine: "other".to_owned(), expect: first };
    let before = stored_size(&mut node, ID);
    node.command(change(&remove)).unwrap();
    assert_eq!((stored_size(&mut node, ID), stored_size(&mut node, ID + 1)), (before, 0));
    refuses(&mut node, to("other", ask(b'k', 3)), UnknownMachine, "no machine");
}

#[test]
fn parts_come_in_order_and_only_the_right_bytes_are_taken() {
    let mut node = Node::new(&modules());
    let component = later(7, 1, 1, None);
    let parts = parts(&component, 700);
    refuses(&mut node, parts[1].clone(), Conflict, "part at offset 700 does not follow");
    let id = sha256(&component);
    refuses(&mut node, install("mine", id), ModuleMissing, "are missing");
    for (number, part) in parts.iter().enumerate() {
        let received = node.command(part.clone()).unwrap();
        let expected = component.len().min(700 * (number + 1)) as u64;
        assert_eq!(received, expected.to_le_bytes());
        // A repeated part changes nothing.
        assert_eq!(node.command(part.clone()).unwrap(), expected.to_le_bytes());
    }
    assert_eq!(node.applier.component(&id).unwrap().unwrap(), component);
    let (total, bytes) = (4, vec![0; 4]);
    let wrong = Change::Stage { sha256: [7; 32], total, offset: 0, bytes };
    refuses(&mut node, change(&wrong), Conflict, "is not the one that was announced");
    assert_eq!(node.applier.component(&[7; 32]).unwrap(), None);
    let (total, bytes) = (limits::MODULE_BYTES_MAX + 1, vec![0; 4]);
    let large = Change::Stage { sha256: [7; 32], total, offset: 0, bytes };
    refuses(&mut node, change(&large), Quota, "16777217 bytes; 1 to 16777216");
}

#[test]
fn unused_staged_modules_are_deleted() {
    let (mut node, first) = with_machine();
    let part = |tag: u8, total: u64| {
        let (sha256, bytes) = ([tag; 32], vec![tag; 8]);
        change(&Change::Stage { sha256, total, offset: 0, bytes })
    };
    let has = |node: &Node, tag: u8| node.applier.rows.blobs.has_begun(&[tag; 32]);
    for tag in 1..=4 {
        node.entry(u64::from(tag), &[part(tag, limits::MODULE_BYTES_MAX)]);
    }
    assert!((1..=4).all(|tag| has(&node, tag)), "64 MiB may be staged");
    node.entry(5, &[part(5, 100)]);
    assert!(!has(&node, 1) && has(&node, 2) && has(&node, 5), "the oldest made room");
    node.entry(6 + limits::STAGED_MS_MAX, &[part(6, 100)]);
    assert!((1..=5).all(|tag| !has(&node, tag)) && has(&node, 6));
    assert!(node.applier.component(&first).unwrap().is_some(), "a module in use is kept");
}

#[test]
fn the_fault_for_an_unloaded_module_names_module_and_index() {
    let mut node = Node::new(&modules());
    let component = later(7, 1, 1, None);
    let staged: Vec<Command> = parts(&component, STAGE_BYTES_MAX);
    let at = node.applier.meta().applied;
    let batch = [
        entry(at.next(), 0, &staged),
        entry(at.next().next(), 0, &[install("mine", sha256(&component))]),
    ];
    match node.apply(&batch) {
        Err(Fault::MissingModule { machine, sha256: which, index }) => {
            assert_eq!((&*machine, which, index), ("mine", sha256(&component), at.next().next()));
        }
        other => panic!("{other:?}"),
    }
    // Nothing of the batch was applied. The first entry succeeds alone; then the bytes are stored.
    node.apply(&batch[..1]).unwrap();
    assert_eq!(node.applier.component(&sha256(&component)).unwrap().unwrap(), component);
    load(&node, &component);
    assert!(node.apply(&batch[1..]).unwrap()[0].outcomes[0].is_ok());
}

#[test]
fn a_module_with_an_invalid_manifest_is_refused() {
    let mut node = Node::new(&modules());
    let module = stage(&mut node, &later(7, 0, 1, None));
    refuses(&mut node, install("mine", module), BadModule, "from schema 1 to 0");
}

#[test]
fn names_are_checked() {
    let (mut node, first) = with_machine();
    for name in ["", "Mine", "1x", "a b", "machines", "ä"] {
        refuses(&mut node, install(name, first), Conflict, "not a valid machine name");
    }
    refuses(&mut node, install("mine", first), Conflict, "already, which runs module");
    refuses(&mut node, install("kv", first), Conflict, "already");
    let unknown = Change::DropCopy { machine: "nobody".to_owned() };
    refuses(&mut node, change(&unknown), UnknownMachine, "no machine \"nobody\"");
    let remove = Change::Remove { machine: "kv".to_owned(), expect: [0; 32] };
    refuses(&mut node, change(&remove), Conflict, "not 0000");
}

#[test]
fn an_upgrade_without_migration_keeps_the_rows_and_can_be_rolled_back() {
    let (mut node, first) = with_machine();
    let second = stage(&mut node, &later(2, 1, 1, None));
    let rows = node.applier.store().digest(ID);
    refuses(&mut node, upgrade("mine", second, second, false), Conflict, "runs module");
    node.command(upgrade("mine", first, second, false)).unwrap();
    assert_eq!(node.applier.store().digest(ID), rows);
    refuses(&mut node, upgrade("mine", first, second, false), Conflict, "runs module");
    // An older version needs a rollback or `any_version`.
    refuses(
        &mut node,
        upgrade("mine", second, first, false),
        Conflict,
        "1.0.0 is not higher than the running version 2.0.0",
    );
    node.command(to("mine", ask(b'k', 7))).unwrap();
    node.command(roll_back("mine", second, false)).unwrap();
    let row = listed(&mut node.querier(), "mine");
    assert_eq!((row.sha256, row.previous.unwrap().sha256), (first, second));
    assert_ne!(node.applier.store().digest(ID), rows, "later writes are kept");
    node.command(roll_back("mine", first, false)).unwrap();
    refuses(&mut node, roll_back("mine", second, true), Conflict, "no copy");
}

#[test]
fn a_migration_in_one_entry_happens_there_or_not_at_all() {
    let (mut node, first) = with_machine();
    let (rows, before) = (node.applier.store().digest(ID), listed(&mut node.querier(), "mine"));
    let traps = stage(&mut node, &later(2, 2, 1, Some(0)));
    assert_eq!(code(&node.command(upgrade("mine", first, traps, false))), Some(Trap));
    assert_eq!(node.applier.store().digest(ID), rows);
    assert_eq!(listed(&mut node.querier(), "mine"), before);
    node.command(to("mine", ask(b'k', 6))).unwrap();
    let good = stage(&mut node, &later(2, 2, 1, None));
    node.command(upgrade("mine", first, good, false)).unwrap();
    let row = listed(&mut node.querier(), "mine");
    assert_eq!((row.sha256, row.schema, row.has_copy), (good, 2, false));
    assert_eq!(node.applier.store().size(saved_rows::keyspace(ID)), 0);
    // The first module cannot read the rows of the second one.
    let back = node.command(roll_back("mine", good, false));
    assert_rejected(&back, Conflict, "schema 2, but the module supports only schemas 1 to 1");
    let newer = stage(&mut node, &later(3, 9, 1, None));
    node.command(upgrade("mine", good, newer, false)).unwrap();
}

#[test]
fn a_kept_copy_brings_the_rows_back() {
    let (mut node, first) = with_machine();
    let rows = node.applier.store().digest(ID);
    let second = stage(&mut node, &later(2, 2, 1, None));
    node.command(upgrade("mine", first, second, true)).unwrap();
    write_rows(&mut node, 9);
    assert_ne!(node.applier.store().digest(ID), rows);
    let mut node = node.restarted();
    let rehearse = |restore| {
        let change = Change::Rollback { machine: "mine".to_owned(), expect: second, restore };
        node.querier().rehearse(&change, &Default::default(), false).unwrap()
    };
    assert!(rehearse(false).unwrap_err().message.contains("restore => true"));
    let rehearsal = rehearse(true).unwrap();
    assert_eq!(
        (rehearsal.schema, rehearsal.manifest.unwrap().schema, rehearsal.complete),
        (2, 1, true)
    );
    node.command(roll_back("mine", second, true)).unwrap();
    assert_eq!(node.applier.store().digest(ID), rows);
    let row = listed(&mut node.querier(), "mine");
    assert_eq!((row.sha256, row.schema, row.has_copy), (first, 1, false));
    assert_eq!(node.applier.store().size(saved_rows::keyspace(ID)), 0);
    // After `DropCopy`, no more rows are saved.
    node.command(upgrade("mine", first, second, true)).unwrap();
    node.command(change(&Change::DropCopy { machine: "mine".to_owned() })).unwrap();
    write_rows(&mut node, 9);
    assert_eq!(node.applier.store().size(saved_rows::keyspace(ID)), 0);
}

#[test]
fn no_copy_is_kept_while_effects_wait() {
    let (mut node, first) = with_machine();
    node.command(to("mine", ask(b'e', 1))).unwrap();
    let second = stage(&mut node, &later(2, 2, 1, None));
    let refused = node.command(upgrade("mine", first, second, true));
    assert_rejected(&refused, Conflict, "effects that are not done yet");
    let id = node.applier.outbox()[0].id;
    let done = Command::EffectDone { machine: "mine".to_owned(), id, outcome: Ok(Vec::new()) };
    node.command(done).unwrap();
    node.command(upgrade("mine", first, second, true)).unwrap();
}

#[test]
fn a_migration_in_steps_refuses_commands_until_it_is_done() {
    let (mut node, first) = with_machine();
    let second = stage(&mut node, &later(2, 2, 3, None));
    node.command(to("mine", ask(b'w', 5))).unwrap();
    node.command(upgrade("mine", first, second, false)).unwrap();
    assert_eq!(node.applier.next_migration(), Some(("mine".to_owned(), 1)));
    assert_eq!(node.next_wake(), None, "nobody is woken in between");
    refuses(&mut node, to("mine", ask(b'k', 1)), Migrating, "being migrated");
    let answer = node.querier().query("mine", "", &ask(b'?', 0)).unwrap();
    assert_rejected(&answer.outcome, Migrating, "being migrated");
    let mut node = node.restarted();
    node.command(migrate("mine", 2)).unwrap();
    assert_eq!(node.applier.next_migration(), Some(("mine".to_owned(), 1)), "step 2 is too early");
    node.command(migrate("mine", 1)).unwrap();
    node.command(migrate("mine", 1)).unwrap();
    assert_eq!(node.applier.next_migration(), Some(("mine".to_owned(), 2)));
    node.command(migrate("mine", 2)).unwrap();
    let row = listed(&mut node.querier(), "mine");
    assert_eq!((row.sha256, row.schema, row.migration), (second, 2, None));
    assert_eq!(node.next_wake(), Some(("mine".to_owned(), 9)), "the migration set it");
    assert_eq!(node.applier.store().size(saved_rows::keyspace(ID)), 0);
}

#[test]
fn a_migration_in_steps_names_the_sender_of_the_upgrade() {
    let (mut node, first) = with_machine();
    let fails = stage(&mut node, &later(2, 2, 2, Some(1)));
    let second = stage(&mut node, &later(2, 2, 2, None));
    for to in [fails, second] {
        node.command(upgrade("mine", first, to, false)).unwrap();
        node.command(migrate("mine", 1)).unwrap();
        let row = listed(&mut node.querier(), "mine");
        assert_eq!((row.migration, &*row.changed_by), (None, "test"));
    }
}

#[test]
fn a_failed_migration_restores_the_wake_time() {
    let (mut node, first) = with_machine();
    node.command(to("mine", ask(b'w', 5))).unwrap();
    let fails = stage(&mut node, &later(2, 2, 2, Some(1)));
    node.command(upgrade("mine", first, fails, false)).unwrap();
    node.command(migrate("mine", 1)).unwrap();
    assert_eq!(node.next_wake(), Some(("mine".to_owned(), 5)));
}

#[test]
fn a_later_step_that_fails_brings_the_old_machine_back() {
    let (mut node, first) = with_machine();
    let rows = node.applier.store().digest(ID);
    let second = stage(&mut node, &later(2, 2, 3, Some(2)));
    node.command(upgrade("mine", first, second, false)).unwrap();
    node.command(migrate("mine", 1)).unwrap();
    assert_ne!(node.applier.store().digest(ID), rows);
    node.command(migrate("mine", 2)).unwrap();
    let row = listed(&mut node.querier(), "mine");
    assert_eq!((row.sha256, row.schema, row.migration), (first, 1, None));
    assert!(row.failure.contains("step 2: 1 the module trapped"), "{}", row.failure);
    assert_eq!(node.applier.store().digest(ID), rows);
    node.command(to("mine", ask(b'k', 1))).unwrap();
    // An administrator can also cancel a migration.
    let third = stage(&mut node, &later(3, 2, 3, None));
    node.command(upgrade("mine", first, third, false)).unwrap();
    refuses(&mut node, roll_back("mine", first, false), Conflict, "not");
    node.command(roll_back("mine", third, false)).unwrap();
    assert_eq!(listed(&mut node.querier(), "mine").failure, "rolled back");
    assert_eq!(node.applier.store().digest(ID), rows);
}

#[test]
fn limits_are_set_within_bounds_and_hold() {
    let (mut node, _) = with_machine();
    let most = (64 << 20) + 1;
    let refused = node.command(limit(LimitName::MemoryBytes, most));
    assert_rejected(&refused, Quota, "memory_bytes = 67108865 is too high; at most 67108864");
    node.command(limit(LimitName::TotalBytes, 10)).unwrap();
    assert_eq!(code(&node.command(to("mine", ask(b'k', 9)))), Some(Quota));
    node.command(limit(LimitName::TotalBytes, 1 << 20)).unwrap();
    node.command(to("mine", ask(b'k', 9))).unwrap();
}

#[test]
fn a_machine_that_used_up_its_share_waits_and_the_others_go_on() {
    let (mut node, _) = with_machine();
    node.command(limit(LimitName::ShareFuel, 100_000)).unwrap();
    node.command(to("mine", [&[b'e'][..], &1_u32.to_le_bytes()].concat())).unwrap();
    assert_eq!(node.applier.due_effects()[0].0, 0, "the leader may send its command now");
    let mut taken = 0;
    while node.entry(1_000, &[to("mine", ask(b'k', 1))]).outcomes[0].is_ok() {
        taken += 1;
        assert!(taken < 1_000, "the machine is never throttled");
    }
    assert!(taken > 2, "two seconds of its share are more than {taken} commands");
    let refused = node.entry(1_000, &[to("mine", ask(b'k', 1)), to("probe", ask(b'k', 1))]);
    assert_rejected(&refused.outcomes[0], Throttled, "its fuel per second");
    assert!(refused.outcomes[1].is_ok());
    let mut node = node.restarted();
    assert_eq!(code(&node.entry(1_000, &[to("mine", ask(b'k', 1))]).outcomes[0]), Some(Throttled));
    // Its commands for other machines wait, too.
    assert!(node.applier.due_effects()[0].0 > 1_000);
    // It is not woken either.
    let wake = || Command::Wake { machine: "mine".to_owned() };
    let (key, time) = (rows::key(rows::WAKE, &[&ID.to_be_bytes()]), 1_000_u64.to_le_bytes());
    node.applier.store().begin().unwrap();
    node.applier.store().put(limits::HOST, &key, &time).unwrap();
    node.applier.store().commit().unwrap();
    let mut node = node.restarted();
    assert_eq!(node.entry(1_000, &[wake()]).outcomes, [Ok(Vec::new())]);
    assert!(node.next_wake().is_some(), "it was woken");
    assert_eq!(code(&node.entry(4_000, &[wake()]).outcomes[0]), Some(Trap));
    assert!(node.entry(4_000, &[to("mine", ask(b'k', 1))]).outcomes[0].is_ok());
}

#[test]
fn a_machine_that_used_up_its_share_does_not_delay_the_wake_ups_of_others() {
    let (mut node, _) = with_machine();
    node.command(to("mine", ask(b'w', 5))).unwrap();
    node.command(to("probe", ask(b'w', 700))).unwrap();
    assert_eq!(node.next_wake(), Some(("mine".to_owned(), 5)));
    for fuel in [0, 1_000] {
        node.command(limit(LimitName::ShareFuel, fuel)).unwrap();
        assert_eq!(node.next_wake(), Some(("probe".to_owned(), 700)));
    }
    // The machine is woken as soon as its share has fuel again.
    node.command(to("probe", ask(b'w', 0))).unwrap();
    let (machine, time_ms) = node.next_wake().unwrap();
    let wake = || Command::Wake { machine: machine.clone() };
    assert_eq!(node.entry(time_ms - 1, &[wake()]).outcomes, [Ok(Vec::new())]);
    assert_eq!(code(&node.entry(time_ms, &[wake()]).outcomes[0]), Some(Trap));
}

#[test]
fn commands_that_run_alone_do_not_exceed_the_share() {
    let (mut node, _) = with_machine();
    node.command(limit(LimitName::ShareFuel, 100_000)).unwrap();
    // The first command traps, so all run again alone. Each of the others needs at least a tenth of
    // the share.
    let mut commands = vec![to("mine", ask(b'b', 10_000)); 40];
    commands[0] = to("mine", ask(b't', 0));
    let applied = node.entry(10_000, &commands);
    let codes: Vec<_> = applied.outcomes.iter().map(code).collect();
    assert_eq!(codes[..2], [Some(Trap), None]);
    assert_eq!(codes[39], Some(Throttled));
}

#[test]
fn a_command_waits_for_a_machine_that_used_up_its_share() {
    let (mut node, _) = with_machine();
    let Applier { state, rows, .. } = &mut node.applier;
    let (state, probe) = (state.as_mut().unwrap(), rows.registry.id_of("probe").unwrap());
    state.begin().unwrap();
    for id in 1..=66 {
        let target = if id == 66 { "kv" } else { "mine" };
        let length = u32::try_from(target.len()).unwrap().to_le_bytes();
        let payload = [&length[..], target.as_bytes(), &ask(b'k', 9)].concat();
        let effect = RequestedEffect { id, kind: COMMAND.to_owned(), payload };
        rows.outbox.add(state, probe, effect).unwrap();
    }
    state.commit().unwrap();
    // The five rows of the machine needed more than this.
    node.command(limit(LimitName::ShareFuel, 1_000)).unwrap();
    let perform = |id| Command::Perform { machine: "probe".to_owned(), id };
    assert_eq!(code(&node.command(perform(1))), Some(Throttled));
    let mut due = node.applier.due_effects();
    let (from_ms, effect) = due.remove(0);
    assert_eq!((from_ms > 0, effect.id), (true, 1));
    let (other_from_ms, other) = due.pop().unwrap();
    assert_eq!((other_from_ms, other.id), (0, 66), "the command for another machine is not late");
    let rows = node.applier.store().digest(ID);
    assert_eq!(node.entry(from_ms, &[perform(1)]).outcomes, [Ok(Vec::new())]);
    let changed = node.applier.store().digest(ID);
    assert_ne!(changed, rows);
    // Without a share, the machine never runs again. The sender gets an error, which it rejects.
    node.command(limit(LimitName::ShareFuel, 0)).unwrap();
    let (from_ms, effect) = node.applier.due_effects().remove(0);
    assert_eq!((from_ms, effect.id), (0, 2));
    assert_eq!(node.command(perform(2)).unwrap_err().code, 150);
    assert_eq!(node.applier.store().digest(ID), changed);
    assert_eq!(node.applier.outbox()[0].id, 3);
}

#[test]
fn a_change_applies_to_later_commands_of_the_same_entry() {
    let (mut node, first) = with_machine();
    let remove = change(&Change::Remove { machine: "mine".to_owned(), expect: first });
    let ask = || to("mine", ask(b'k', 1));
    let applied = node.entry(0, &[ask(), remove, ask(), install("mine", first), ask()]);
    let codes: Vec<_> = applied.outcomes.iter().map(code).collect();
    assert_eq!(codes, [None, None, Some(UnknownMachine), None, None]);
    assert_eq!(node.querier().machines().unwrap().len(), 5);
}

#[test]
fn a_change_is_applied_once_in_a_session() {
    let (mut node, first) = with_machine();
    let session = node.command(Command::OpenSession).unwrap();
    let session = u64::from_le_bytes(session.try_into().unwrap());
    let change = Change::Install {
        machine: "twice".to_owned(),
        sha256: first,
        config: Vec::new(),
        limits: Vec::new(),
    };
    let repeated = || in_session(MACHINES, change.encode(), session, 1, 0);
    let applied = node.entry(0, &[repeated(), repeated()]);
    assert!(applied.outcomes.iter().all(Result::is_ok), "{applied:?}");
    assert!(node.command(repeated()).is_ok());
}

#[test]
fn events_are_kept_and_the_oldest_forgotten() {
    let (mut node, _) = with_machine();
    node.command(limit(LimitName::EventsKept, 10)).unwrap();
    node.command(to("mine", ask(b'x', 25))).unwrap();
    let numbers = |node: &Node, since| -> Vec<u64> {
        let events = node.querier().events("mine", since, 100).unwrap().unwrap();
        events.iter().map(|event| event.number).collect()
    };
    let kept = numbers(&node, 0);
    assert_eq!(kept.len(), 10, "{kept:?}");
    let last = *kept.last().unwrap();
    assert_eq!(numbers(&node, last), [last]);
    node.command(limit(LimitName::EventsKept, 3)).unwrap();
    assert_eq!(numbers(&node, 0), kept[7..]);
    assert_eq!(node.querier().events("nobody", 0, 1).unwrap(), None);
    let mut node = node.restarted();
    node.command(to("mine", ask(b'x', 1))).unwrap();
    assert_eq!(numbers(&node, 0), [last - 1, last, last + 1]);
}

#[test]
fn an_effect_on_another_machine_runs_once_and_returns_its_outcome() {
    let mut node = Node::new(&modules());
    // The probe requests an effect of kind `command`. The payload of the effect is this whole
    // request.
    let request = [&[b'e'][..], &1_u32.to_le_bytes()].concat();
    node.command(to("probe", request)).unwrap();
    let effect = node.applier.outbox().remove(0);
    assert_eq!(effect.kind, "command");
    let perform = || Command::Perform { machine: "probe".to_owned(), id: effect.id };
    // That payload is not a valid command for another machine. The host reports this to the probe,
    // which rejects the report (code 150).
    let outcome = node.command(perform());
    assert_eq!(outcome.unwrap_err().code, 150);
    assert!(node.applier.outbox().is_empty());
    assert_eq!(node.command(perform()), Ok(Vec::new()), "a repetition is ignored");
}

#[test]
fn a_kept_copy_includes_the_wake_time() {
    let (mut node, first) = with_machine();
    node.command(to("mine", ask(b'w', 5_000))).unwrap();
    let second = stage(&mut node, &later(2, 2, 1, None));
    node.command(upgrade("mine", first, second, true)).unwrap();
    node.command(to("mine", ask(b'w', 0))).unwrap();
    assert_eq!(node.next_wake(), None);
    let mut node = node.restarted();
    node.command(roll_back("mine", second, true)).unwrap();
    assert_eq!(node.next_wake(), Some(("mine".to_owned(), 5_000)));
}

#[test]
fn a_command_refused_during_a_migration_stays_refused() {
    let (mut node, first) = with_machine();
    let session = node.command(Command::OpenSession).unwrap();
    let session = u64::from_le_bytes(session.try_into().unwrap());
    let second = stage(&mut node, &later(2, 2, 2, None));
    node.command(upgrade("mine", first, second, false)).unwrap();
    let command = || in_session("mine", ask(b'k', 7), session, 1, 0);
    refuses(&mut node, command(), Migrating, "being migrated");
    node.command(migrate("mine", 1)).unwrap();
    let rows = node.applier.store().digest(ID);
    // The client was told that this command was refused. This is an older copy of it.
    refuses(&mut node, command(), Migrating, "being migrated");
    assert_eq!(node.applier.store().digest(ID), rows);
    node.command(in_session("mine", ask(b'k', 7), session, 2, 0)).unwrap();
    assert_ne!(node.applier.store().digest(ID), rows);
}

#[test]
fn sessions_opened_before_and_after_a_change_get_different_ids() {
    let (mut node, first) = with_machine();
    let commands = [Command::OpenSession, roll_back("mine", first, false), Command::OpenSession];
    let outcomes = node.entry(0, &commands).outcomes;
    assert_eq!(code(&outcomes[1]), Some(Conflict));
    assert_ne!(outcomes[0].as_ref().unwrap(), outcomes[2].as_ref().unwrap());
}

#[test]
fn a_rehearsed_install_finds_no_rows() {
    let (node, first) = with_machine();
    let (machine, config, limits) = ("other".to_owned(), Vec::new(), Vec::new());
    let change = Change::Install { machine, sha256: first, config, limits };
    assert_eq!(
        node.querier().rehearse(&change, &Default::default(), false).unwrap().unwrap().steps,
        1
    );
}

#[test]
fn a_rehearsal_compares_the_size_of_all_rows_with_the_limit() {
    let (mut node, first) = with_machine();
    let second = stage(&mut node, &later(2, 2, 1, None));
    let bytes = node.applier.store().size(ID);
    // The migration adds a row of 6 bytes.
    for (total_bytes, fits) in [(bytes, false), (bytes + 6, true)] {
        let change = Change::Upgrade {
            machine: "mine".to_owned(),
            sha256: second,
            expect: first,
            any_version: false,
            keep_copy: false,
            limits: vec![(LimitName::TotalBytes, total_bytes)],
        };
        assert_eq!(
            node.querier().rehearse(&change, &Default::default(), false).unwrap().is_ok(),
            fits,
            "{total_bytes}"
        );
    }
}

#[test]
fn a_rehearsal_reads_the_rows_that_are_there() {
    let mut node = Node::new(&modules());
    let sha256 = |name: &str| pgraft_test_modules::test_module(name).sha256;
    let change = Change::Upgrade {
        machine: "counter".to_owned(),
        sha256: sha256("counter-narrow"),
        expect: sha256("counter"),
        any_version: true,
        keep_copy: false,
        limits: Vec::new(),
    };
    assert!(
        node.querier().rehearse(&change, &Default::default(), false).unwrap().is_ok(),
        "there are no rows yet"
    );
    node.command(to("counter", "apples")).unwrap();
    let why = node.querier().rehearse(&change, &Default::default(), false).unwrap().unwrap_err();
    assert!(why.message.contains("cannot read the rows that are there"), "{why}");
}
