//! Tests `pgraft-chaos judge` with histories of other programs.

use std::fs::{self, File};
use std::path::Path;
use std::process::Command;

use pgraft_judge::History;
use pgraft_judge::history::{EventKind, Reply};

const WRITE_SKEW: &str = r#"{:process 0 :type :ok :value [[:r "<i>x" []] [:append :y 1]]}
    {:process :nemesis :type :info :f :start :value "<i>cut"}
    {:process 1 :type :ok :value [[:r :y []] [:append "<i>x" 1]]}"#;

fn expect(folder: &Path, words: &str, code: i32, expected: &str) -> String {
    let mut command = Command::new(env!("CARGO_BIN_EXE_pgraft-chaos"));
    let output = command.args(words.split(' ')).current_dir(folder).output().expect("it runs");
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    assert!(output.status.code() == Some(code) && text.contains(expected), "{words}: {text}");
    text
}

#[test]
fn a_file_gets_its_verdict_and_a_cycle_is_drawn() {
    let folder = tempfile::tempdir().unwrap();
    let folder = folder.path();
    fs::write(folder.join("skew"), WRITE_SKEW).unwrap();
    fs::write(folder.join("one"), r#"[{"process":0,"type":"ok","f":"read","value":0}]"#).unwrap();
    File::create(folder.join("huge")).unwrap().set_len(5 << 30).unwrap();
    for (words, code, expected) in [
        ("skew --model list-append --level repeatable-read", 0, "PASSED"),
        ("skew --model list-append --report page", 1, "not strict-serializable: G2"),
        ("skew --model list-append --json", 1, r#""overall": "fail""#),
        ("one --model cas-register --initial 0", 0, "PASSED"),
        ("one --model cas-register", 1, "not linearizable"),
        ("one --model list-append", 2, "needs another --model"),
        ("skew --model cas-register", 2, "skew: line 1: expected :f"),
        ("skew", 2, "needs --model"),
        ("skew --level serializable", 2, "needs --model list-append"),
        ("skew --model list-append --report skew", 2, "looks like a history"),
        ("skew --model list-append --report one", 2, "looks like a history"),
        ("huge --model list-append", 2, "the limit is 4 GiB"),
        ("huge", 2, "the limit is 4 GiB"),
    ] {
        expect(folder, &format!("judge {words}"), code, expected);
    }
    let page = fs::read_to_string(folder.join("page")).unwrap();
    assert_eq!(page.matches("<tspan>read-write</tspan>").count(), 2);
    assert!(page.contains("&lt;i&gt;x") && page.contains("&lt;i&gt;cut") && !page.contains("<i>"));
}

#[test]
fn a_huge_operation_is_refused_with_little_memory() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let line = "ulimit -d 100000; exec \"$0\" judge \"$1\" --model list-append";
    for (mib, words) in [(17, "more than 16 MiB"), (15, "does not fit into memory")] {
        let list = "1 ".repeat(mib << 19);
        fs::write(&file, format!("{{:type :ok :value [[:r 1 [{list}]]]}}")).unwrap();
        let mut command = Command::new("sh");
        command.args(["-c", line, env!("CARGO_BIN_EXE_pgraft-chaos")]).arg(file.path());
        let output = command.output().unwrap();
        assert!(String::from_utf8_lossy(&output.stderr).contains(words), "{output:?}");
    }
}

#[test]
fn a_history_of_another_program_needs_no_log() {
    let folder = tempfile::tempdir().unwrap();
    let (folder, file) = (folder.path(), folder.path().join("history"));
    expect(folder, "run register-hot-key --seed 7 --history history", 0, "PASSED");
    let mut history = History::read(&file).unwrap();
    history.events.retain(|it| {
        use EventKind::{Fail, Invoke, Ok, Run, Unknown};
        matches!(it.kind, Run(_) | Invoke(_) | Ok(_) | Fail(_) | Unknown(_))
    });
    history.events.truncate(60);
    fs::write(&file, history.to_text()).unwrap();
    expect(folder, "judge history", 1, "does not contain the committed log");
    fs::write(&file, history.to_text().replace("register-hot-key", "converted")).unwrap();
    expect(folder, "judge history", 0, "PASSED");
    for event in &mut history.events[50..] {
        if let EventKind::Ok(done) = &mut event.kind {
            done.reply = Reply::Accepted(Vec::new());
        }
    }
    fs::write(&file, history.to_text().replace("register-hot-key", "converted")).unwrap();
    let text = expect(folder, "judge history", 1, "not linearizable");
    assert!((1..=12).contains(&text.matches("\n      #").count()), "{text}");
}
