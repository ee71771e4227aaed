//! Tests the program `pgraft-chaos` from the command line.

use std::fs;
use std::path::Path;
use std::process::{Command, Output};

use pgraft_chaos::scenario::Scenario;
use pgraft_judge::History;
use pgraft_judge::history::{Call, EventKind, Reply};
use tempfile::TempDir;

fn program(arguments: &[&str]) -> Output {
    Command::new(env!("CARGO_BIN_EXE_pgraft-chaos")).args(arguments).output().expect("it runs")
}

fn printed(output: &Output) -> String {
    String::from_utf8_lossy(&output.stdout).into_owned()
}

/// The error message of a call that must fail with exit code 2.
fn refused(arguments: &[&str]) -> String {
    let output = program(arguments);
    assert_eq!(output.status.code(), Some(2), "{}", printed(&output));
    String::from_utf8_lossy(&output.stderr).into_owned()
}

fn path(folder: &TempDir, name: &str) -> String {
    folder.path().join(name).display().to_string()
}

#[test]
fn list_names_every_scenario() {
    let output = printed(&program(&["list"]));
    let names: Vec<&str> = output.lines().filter_map(|line| line.split(' ').next()).collect();
    let known: Vec<String> = Scenario::all().into_iter().map(|scenario| scenario.name).collect();
    assert_eq!(names, known);
}

/// Runs a scenario, and uses its history in all possible ways.
#[test]
fn a_run_is_judged_now_and_later_and_shown() {
    let folder = TempDir::new().unwrap();
    let [history, log, report, again] =
        ["history.jsonl", "log.txt", "report.html", "again.html"].map(|name| path(&folder, name));
    let files = ["--history", &history, "--log", &log, "--report", &report];
    let output = program(&[&["run", "quiet", "--seed", "7"], &files[..]].concat());
    let text = printed(&output);
    assert!(output.status.success(), "{text}");
    let (first, last) = (text.lines().next().unwrap(), text.lines().last().unwrap());
    assert!(first.contains("pgraft-chaos run quiet --seed 7  ("), "{first}");
    assert_eq!(first, last);
    assert!(text.contains("PASSED ("), "{text}");
    assert!(fs::read_to_string(&log).unwrap().contains("leader"));

    let judged = program(&["judge", &history, "--report", &again]);
    assert!(judged.status.success(), "{}", printed(&judged));
    assert!(text.contains(printed(&judged).trim()), "{}\n{text}", printed(&judged));
    assert_eq!(fs::read(&report).unwrap(), fs::read(&again).unwrap());
    assert!(fs::read_to_string(&report).unwrap().contains("PASSED"));

    canary_an_altered_answer_is_noticed(Path::new(&history));
    canary_a_history_of_another_module_is_refused(Path::new(&history));
}

/// Changes the answer to one read in the file. Only the specification, the module itself, can show
/// the error.
fn canary_an_altered_answer_is_noticed(file: &Path) {
    let mut history = History::read(file).expect("a history");
    let reads: Vec<u64> = history
        .events
        .iter()
        .filter_map(|event| match &event.kind {
            EventKind::Invoke(invoke) if invoke.machine == "kv" && invoke.call == Call::Query => {
                Some(invoke.op)
            }
            _ => None,
        })
        .collect();
    let altered = history.events.iter_mut().find_map(|event| match &mut event.kind {
        EventKind::Ok(done) if reads[reads.len() / 2..].contains(&done.op) => {
            let Reply::Accepted(bytes) = &mut done.reply else { return None };
            *bytes.last_mut()? ^= 1;
            Some(done.op)
        }
        _ => None,
    });
    let op = altered.expect("a read was answered");
    let altered = file.with_extension("altered");
    fs::write(&altered, history.to_text()).expect("writes");
    let output = program(&["judge", altered.to_str().expect("UTF-8")]);
    let text = printed(&output);
    assert_eq!(output.status.code(), Some(1), "{text}");
    let failed = text.lines().find(|line| line.contains("linearizability  failed"));
    assert!(failed.is_some_and(|line| line.contains(&format!("#{op} was told"))), "{text}");
}

fn canary_a_history_of_another_module_is_refused(file: &Path) {
    let mut history = History::read(file).expect("a history");
    let Some(EventKind::Run(run)) = history.events.first_mut().map(|event| &mut event.kind) else {
        panic!("a history begins with what was run");
    };
    for (_, sha256) in &mut run.machines {
        *sha256 = "00".repeat(32);
    }
    let other = file.with_extension("other");
    fs::write(&other, history.to_text()).expect("writes");
    let error = refused(&["judge", other.to_str().expect("UTF-8")]);
    let both = [&"00".repeat(32), "judge the history with it"];
    assert!(both.iter().all(|part| error.contains(*part)), "{error}");
}

/// Turns the history of a simulation into one of real nodes, which contains less.
#[test]
fn a_history_of_real_nodes_needs_no_marks_of_the_simulation() {
    let folder = TempDir::new().unwrap();
    let file = path(&folder, "history.jsonl");
    let output = program(&["run", "one-way", "--seed", "1", "--history", &file]);
    assert!(output.status.success(), "{}", printed(&output));
    let mut history = History::read(Path::new(&file)).expect("a history");
    history.events.retain_mut(|event| match &mut event.kind {
        EventKind::Run(run) => {
            run.machines.retain(|(machine, _)| machine == "kv");
            run.genesis.retain(|genesis| genesis.machine == "kv");
            true
        }
        EventKind::Committed(entry) => {
            entry.outcomes.clear();
            entry.events.clear();
            true
        }
        EventKind::Mark(mark) => mark.name == "leader_elected",
        _ => true,
    });
    let judge = |history: &History| {
        fs::write(&file, history.to_text()).unwrap();
        let output = program(&["judge", &file]);
        assert!(output.status.success(), "{}", printed(&output));
    };
    judge(&history);
    // The history of a cluster that the program did not start (`real --target`).
    history.events.retain(|event| {
        !matches!(event.kind, EventKind::Committed(_) | EventKind::Mark(_) | EventKind::Role(_))
    });
    judge(&history);
}

#[test]
fn the_command_that_repeats_a_test_names_the_target() {
    let output = program(&["real", "--target", "n1.sock,n2.sock", "--seed", "3"]);
    let text = printed(&output);
    let expected = "pgraft-chaos real outages --seed 3 --target n1.sock,n2.sock  (";
    assert!(text.contains(expected), "{text}");
}

#[test]
fn an_installed_program_does_not_use_the_checkout() {
    let folder = TempDir::new_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    fs::hard_link(env!("CARGO_BIN_EXE_pgraft-chaos"), folder.path().join("pgraft-chaos")).unwrap();
    for (arguments, expected) in [
        (&["real", "--postgres"][..], "pass --pg-config FILE"),
        (&["real", "--failover"], "pass --pg-config FILE"),
        (&["real", "--failover", "99", "--pg-config", "x"], "\"99\" is no scenario of --failover"),
        (&["real", "--failover", "2", "--seconds=9", "--pg-config=x"], "needs the scenario soak"),
        (&["real", "--quick"], "need --failover"),
        (&["real"], "install pgraft and pgraft-compile in the folder of pgraft-chaos"),
        (&["run", "--help"], "[default: pgraft-chaos-failures]"),
        (
            &["real", "--target", "n1.sock", "--seed", "3"],
            "\npgraft-chaos real outages --seed 3 --target n1.sock  (version ",
        ),
    ] {
        let mut program = Command::new("pgraft-chaos");
        program.env("PATH", folder.path()).current_dir(&folder);
        let output = program.args(arguments).output().unwrap();
        let text = format!("\n{}{}", printed(&output), String::from_utf8_lossy(&output.stderr));
        assert!(text.contains(expected), "{arguments:?}: {text}");
    }
}

#[test]
fn a_saved_case_replays_and_is_not_reduced_if_it_passes() {
    let folder = TempDir::new().unwrap();
    let case = path(&folder, "case.json");
    fs::write(
        &case,
        r#"{"scenario": "crashes", "seed": 5, "plan": {"operations": 20, "clients": 2,
            "safety_ms": 4000, "steps": [{"at_ms": 1000, "for_ms": 500,
            "fault": {"crash": {"target": "leader", "power": true}}}]}}"#,
    )
    .unwrap();
    let text = printed(&program(&["replay", &case]));
    assert!(text.contains("power loss of the leader"), "{text}");
    assert!(text.contains("leader_changed_with_write_in_flight") || text.contains("sometimes"));
    let text = printed(&program(&["shrink", &case, "--keep", &path(&folder, "kept")]));
    assert!(text.contains("history"), "{text}");
}

/// Replays recordings after the run and in a later call. A truncated file gives an error with its
/// name.
#[test]
fn a_recording_replays_and_a_truncated_one_is_reported() {
    let folder = TempDir::new().unwrap();
    let recordings = path(&folder, "recordings");
    let output = program(&["run", "quiet", "--seed", "9", "--record", &recordings]);
    let text = printed(&output);
    assert!(output.status.success(), "{text}");
    assert_eq!(text.lines().filter(|line| line.starts_with("same: ")).count(), 3, "{text}");

    let file = format!("{recordings}/n2.record");
    let output = program(&["replay", &file]);
    let text = printed(&output);
    assert!(output.status.success() && text.contains(" steps/s"), "{text}");
    let bytes = fs::read(&file).unwrap();
    fs::write(&file, &bytes[..bytes.len() - 1]).unwrap();
    let output = program(&["replay", &file]);
    let text = printed(&output);
    assert_eq!(output.status.code(), Some(1), "{text}");
    let incomplete = "n2.record: the recording is incomplete: record ";
    assert!(text.contains(incomplete) && text.contains("at offset"), "{text}");
}

/// The options for the example state machine and its operations.
fn counter(folder: &TempDir) -> [String; 4] {
    let module = pgraft_test_modules::test_module("counter");
    let file = path(folder, "counter.wasm");
    fs::write(&file, module.component).expect("writes");
    let fixtures = Path::new(env!("CARGO_MANIFEST_DIR")).join("../statemachines/test-modules");
    let operations = fixtures.join("counter/operations.toml").display().to_string();
    ["--machine".to_owned(), file, "--operations".to_owned(), operations]
}

#[test]
fn any_machine_is_judged_by_its_own_module() {
    let folder = TempDir::new().unwrap();
    let machine = counter(&folder);
    let machine: Vec<&str> = machine.iter().map(String::as_str).collect();
    let history = path(&folder, "history.jsonl");
    let output = program(
        &[&["run", "crashes", "--seed", "3", "--history", &history], &machine[..]].concat(),
    );
    let text = printed(&output);
    assert!(output.status.success(), "{text}");
    assert!(text.contains("linearizability  passed   counter: "), "{text}");
    let judged = program(&[&["judge", &history], &machine[..]].concat());
    assert!(text.contains(printed(&judged).trim()), "{}", printed(&judged));

    let error = refused(&["judge", &history]);
    assert!(error.contains("module counter") && error.contains("--machine"), "{error}");
    fs::write(machine[1], b"\0asmnonsense").unwrap();
    let error = refused(&[&["run", "crashes"], &machine[..]].concat());
    assert!(error.contains("counter.wasm"), "{error}");
    fs::write(machine[1], b"no machine").unwrap();
    let error = refused(&[&["run", "crashes"], &machine[..]].concat());
    assert!(error.contains("not WASM: the file begins with"), "{error}");
}

#[test]
fn a_sweep_prints_a_summary_of_its_runs() {
    let arguments = ["sweep", "quiet", "bank", "--seeds", "1", "--seed", "3"];
    let output = program(&arguments);
    let text = printed(&output);
    assert!(output.status.success(), "{text}");
    assert!(text.contains("quiet                  1      0       0\n"), "{text}");
    assert!(text.contains("all  2/2 runs"), "{text}");
    assert!(text.contains(" rare states: ") && text.contains("links_cut "), "{text}");
    assert_eq!(text.lines().next(), text.lines().last());
    assert!(!program(&["sweep", "--seconds", "0"]).status.success(), "it has made no run");
}

#[test]
fn argument_errors_name_the_value_and_the_valid_choices() {
    let folder = TempDir::new().unwrap();
    let (missing, empty) = (path(&folder, "missing"), path(&folder, "empty"));
    fs::write(&empty, "").unwrap();
    for (arguments, parts) in [
        (&["run", "calm", "--seed", "1"][..], ["there is no scenario \"calm\"", "quiet"]),
        (&["run", "quiet", "--seed", "one"], ["\"one\" is not a seed", "0x and hexadecimal"]),
        (&["sweep", "calm", "--seeds", "1"], ["there is no scenario \"calm\"", "quiet"]),
        (&["real", "rot"], ["rot_state is only simulated", "pgraft-chaos run rot"]),
        (&["sweep"], ["--seconds", "required"]),
        (&["judge", &missing], [&missing, "No such file"]),
        (&["judge", &empty], [&empty, "expected an event of kind"]),
        (&["replay", &empty], [&empty, "not a plan"]),
        (&["shrink", &missing], [&missing, "No such file"]),
    ] {
        let error = refused(arguments);
        assert!(parts.iter().all(|part| error.contains(part)), "{arguments:?}: {error}");
    }
}

#[test]
fn the_last_line_of_a_failover_simulation_repeats_it() {
    let output = program(&["failover-sim", "--seed", "7", "--seconds", "0"]);
    let text = printed(&output);
    assert!(output.status.success() && text.contains("1 of 1 runs passed"), "{text}");
    assert!(text.contains("pgraft-chaos failover-sim --seed 7 --seeds 1  ("), "{text}");
    let folder = TempDir::new().unwrap();
    let log = path(&folder, "log.txt");
    assert!(program(&["failover-sim", "--seed", "7", "--log", &log]).status.success());
    assert_eq!(fs::read_to_string(&log).unwrap(), pgraft_failover_sim::run(7, None).trace);
    assert!(refused(&["failover-sim", "--seeds", "2", "--log", &log]).contains("--log"));
}
