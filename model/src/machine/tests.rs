//! Runs every model of the machines within its default bounds, and checks an example machine.

use super::file::MachineFile;
use super::{ACCEPTED, INVARIANT, Module, check_commands, models};
use crate::bounds::Bounds;
use crate::report::{End, Expected, Report};

#[test]
fn every_model_has_its_expected_result() {
    for model in models() {
        model.assert_expected_result();
    }
}

/// Checks the example machine `counter`, with options as on the command line.
fn counter(clients: &[&str], query: &str) -> Report {
    let component = pgraft_test_modules::test_module("counter").component;
    let compiled = pgraft_test_modules::compiled(component).unwrap();
    let file = MachineFile {
        path: "counter.wasm".into(),
        name: None,
        config: String::new(),
        clients: clients.iter().map(|client| (*client).to_owned()).collect(),
        commands: None,
        invariant_query: Some(query.to_owned()),
        expect: Some("0x0000000000000000".to_owned()),
        repeats: 1,
        wakes: 3,
        no_hosts: false,
    };
    let subject =
        file.subject_from(&Module::new("counter", component.to_vec(), compiled.to_vec())).unwrap();
    let (report, refused) = check_commands("counter", subject, &Bounds::everything(0));
    let failing = clients.iter().flat_map(|it| it.split(',')).filter(|it| it.starts_with('!'));
    let failing = Vec::from_iter(failing).join(", ");
    let expected = (!failing.is_empty()).then(|| format!("the machine never accepted {failing}"));
    assert_eq!(refused, Vec::from_iter(expected));
    print!("{report}");
    report
}

#[test]
fn any_module_can_be_a_subject() {
    // The batches also contain traps and rejections.
    let report = counter(&["a,!half", "!panic,0x61"], "never counted");
    report.verdict(Expected::Holds).unwrap();
    assert_eq!(report.end, End::Complete);
}

#[test]
fn canary_a_query_that_does_not_stay_the_same_is_noticed() {
    let report = counter(&["b", "a"], "a");
    report.verdict(Expected::Refuted(INVARIANT)).unwrap();
}

#[test]
fn canary_a_machine_that_accepts_no_command_does_not_pass() {
    let why = counter(&["!half"], "a").verdict(Expected::Holds).unwrap_err();
    assert!(why.contains(ACCEPTED), "{why}");
}

#[test]
fn a_file_that_is_no_module_is_refused() {
    let file = MachineFile {
        path: "/does/not/exist.wasm".into(),
        name: None,
        config: String::new(),
        clients: vec!["a".to_owned()],
        commands: None,
        invariant_query: None,
        expect: None,
        repeats: 0,
        wakes: 3,
        no_hosts: true,
    };
    assert!(file.subject().unwrap_err().contains("exist.wasm"));
    let odd = MachineFile { clients: vec!["0x123".to_owned()], ..file };
    assert!(odd.subject_from(&Module::built_in("kv")).unwrap_err().contains("even number"));
}
