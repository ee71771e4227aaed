//! Judges small histories as `pgraft-chaos judge --model` does.

use std::path::Path;

use clap::{Parser as _, ValueEnum as _};
use pgraft_transactions::Model;

use crate::models::Flags;

/// A failover that loses nothing. A line has a note, a fault, or a session and its event; sessions
/// from 20 on are on server 2.
const FAILOVER: &str = r#"
    plan :seed "1" :date "today" :unix_ms 3600000 :seconds 1 :demands "--level serializable" \
      :isolation "read-committed" :servers ["db1" "db2"] :sessions 1 :faults ["cut"]
    connected :server 1
    connected :server 2
    settings :server 1 :synchronous_commit "on" :synchronous_standby_names "" :fsync "on"
    10 invoke [[:append 1 1]]
    11 invoke,ok [[:r 1 []]]
    10 ok [[:append 1 1]]
    20 invoke,ok [[:r 1 []]] :pgraft/standby true
    start
    refused :server 1 :error "down"
    stop
    fault :place 0
    21 invoke,ok [[:r 1 [1]]] :pgraft/final true
    22 invoke,ok [[:append 2 1]] :pgraft/final true
    end :has_two_primaries false"#;

fn edn(script: &str) -> String {
    String::from_iter(script.replace("\\\n", "").trim().split(['\n', ';']).map(|line| {
        let (first, rest) = line.trim().split_once(' ').unwrap_or((line.trim(), ""));
        match (first.parse::<u64>(), rest.split_once(' ')) {
            _ if first.starts_with('#') => String::new(),
            (Ok(session), Some((kinds, value))) => {
                String::from_iter(kinds.split(',').map(|kind| {
                    let who = format!(":process {session} :pgraft/server {}", session / 10);
                    format!("{{{who} :type :{kind} :value {value}}}\n")
                }))
            }
            (_, None) => format!("{{:process :nemesis :f :{first} :value \"cut\"}}\n"),
            _ => format!("{{:f :pgraft/note :value {{:note \"{first}\" {rest}}}}}\n"),
        }
    }))
}

/// The text, and the page without its script. `command` has the model and the flags.
fn judge(command: &str, text: &str) -> Result<[String; 2], String> {
    let flags = Flags::parse_from(command.split(' '));
    let model =
        flags.validate(command.split(' ').find_map(|it| Model::from_str(it, false).ok()))?;
    flags.judge(model, &mut text.as_bytes(), |it| {
        let page = crate::page::render(it, Path::new("file"));
        let body = page.find("<body").unwrap()..page.find("<script").unwrap();
        [it.to_string(), page[body].to_owned()]
    })
}

#[test]
fn canary_a_test_that_fell_short_of_its_plan_does_not_pass() {
    let twice = "committed :number 4; end :";
    for (old, new, rank, words) in [
        ("refused", "#", "had no visible effect", "PASSED, but the fault \"cut\""),
        (":seconds 1", ":seconds 9", "after 0 of 9 s", "PASSED, but the test ended"),
        ("", "", "PASSED", "read as list-append --level serializable"),
        ("connected :server 2", "refused :server 2 :error \"full\"", "UNKNOWN", "server 2: full"),
        ("20 invoke,ok", "20 invoke,fail", "UNKNOWN", "succeeded on server 2"),
        ("[\"cut\"]", "[\"cut\" \"kill\"]", "UNKNOWN", "\"kill\" never ran"),
        (":place 0", ":place 0 :error \"broken\"", "UNKNOWN", "broken"),
        ("stop", "#", "UNKNOWN", "not healed"),
        ("11 invoke,ok [[:r 1", "11 invoke,ok [[:r 7", "UNKNOWN", "no transactions competed"),
        ("22 invoke", "#", "UNKNOWN", "no server has committed"),
        ("end :", "#", "UNKNOWN", "has no end"),
        ("false", "false :error \"25006\"", "UNKNOWN", "25006"),
        ("false", "true :error \"both\"", "FAILED", "both"),
        ("", "", "PASSED", "1 on server 2 (none after the last fault)"),
        ("end :", "23 invoke,ok [[:r 1 []]] :pgraft/final true; end :", "FAILED", "1 of 2 ackn"),
        ("end :", twice, "FAILED", "acknowledged twice"),
    ] {
        let [text, _] = judge("list-append", &edn(&FAILOVER.replace(old, new))).unwrap();
        assert!(text.ends_with(rank) && text.contains(words), "{new}: {text}");
    }
}

#[test]
fn lenient_keeps_the_recorded_demands() {
    let text = edn(&FAILOVER.replace("--level serializable", "--fresh-reads"));
    assert!(judge("list-append --lenient", &text).unwrap()[0].ends_with("FAILED"));
}

#[test]
fn canary_the_last_reading_of_the_transfers_counts() {
    let plan = FAILOVER.split("connected").next().unwrap().trim();
    let transfer = "10 invoke,ok {:from 1 :to 2 :amount 3} :f :transfer";
    let stored = "transfers :first 1 :last 9 :stored";
    let text = edn(&format!("{plan}; {transfer}; {stored} [1]; {stored} []"));
    assert!(judge("bank", &text).unwrap()[0].contains("1 of 1 acknowledged commits are lost"));
}

#[test]
fn canary_the_last_balances_must_have_each_stored_transfer() {
    let plan = FAILOVER.split("connected").next().unwrap().trim();
    let transfer = "10 invoke,ok {:from 1 :to 2 :amount 3} :f :transfer";
    for (balances, is_wrong) in [("{1 2 2 8}", false), ("{1 5 2 5}", true)] {
        let read = format!("11 invoke,ok {balances} :f :read :pgraft/final true");
        let text =
            edn(&format!("{plan}; {transfer}; {read}; transfers :first 1 :last 3 :stored [1]"));
        let [said, _] = judge("bank", &text).unwrap();
        assert_eq!(said.contains("the stored transfers give 2"), is_wrong, "{said}");
    }
}

#[test]
fn canary_a_register_without_values_does_not_pass() {
    let text = edn("0 invoke,ok nil :f :write; 1 invoke,ok nil :f :read");
    assert!(judge("cas-register", &text).unwrap()[0].ends_with("UNKNOWN"));
}

#[test]
fn canary_a_failed_transfer_must_not_be_stored() {
    let plan = FAILOVER.split("connected").next().unwrap().trim();
    for (end, rank) in [("fail", "FAILED"), ("info", "UNKNOWN")] {
        let transfer = format!("10 invoke,{end} {{:from 1 :to 2 :amount 3}} :f :transfer");
        let text = edn(&format!("{plan}; {transfer}; transfers :first 1 :last 9 :stored [1]"));
        assert!(judge("bank", &text).unwrap()[0].ends_with(rank), "{end}");
    }
}

#[test]
fn canary_a_history_in_which_all_writes_fail_does_not_pass() {
    for (model, write, reads) in [
        ("list-append", "[[:append 1 1]]", "[[:r 1 []]]"),
        ("cas-register", "1 :f :write", "nil"),
        ("bank", "{:from 1 :to 2 :amount 3} :f :transfer", "{1 3} :f :read; 2 invoke,ok {2 3}"),
    ] {
        let text = edn(&format!("0 invoke,fail {write}; 1 invoke,ok {reads} :f :read"));
        assert!(judge(model, &text).unwrap()[0].ends_with("UNKNOWN"), "{model}");
    }
}

#[test]
fn a_history_of_an_earlier_version_needs_final_reads_but_no_plan() {
    let old = String::from_iter(edn(FAILOVER).lines().filter(|it| !it.contains("pgraft/note")));
    for (text, rank) in [(old.replace(":pgraft/final true", ""), "UNKNOWN"), (old, "PASSED")] {
        assert!(judge("list-append", &text).unwrap()[0].ends_with(rank), "{text}");
    }
}

#[test]
fn the_page_explains_a_loss_in_the_words_of_postgresql() {
    let lost = FAILOVER.replace("[:r 1 [1]]", "[:r 1 []]");
    let crash = lost.replace("21 i", "12 i").replace("22 i", "13 i").replacen("\"on", "\"off", 1);
    for (script, event, cause) in [
        (&lost, "Server 2 was promoted", "synchronous_standby_names is empty"),
        (&lost.replace("\"\"", "\"*\""), "Server 2 was promoted", "waited for a standby"),
        (&crash, "No promotion", "does not wait for the disk"),
    ] {
        let [_, page] = judge("list-append", &edn(script)).unwrap();
        let when = "Server 1 acknowledged 1 of the lost commits, from 0.01 s (01:00:00.008 UTC)";
        for words in [when, event, cause, "db2", "read-committed", "2</dd><dt>sessions"] {
            assert!(page.contains(words), "{words}: {page}");
        }
        for words in [">leader", "term", "client", "node", "quer", "No violations"] {
            assert!(!page.contains(words), "{words}: {page}");
        }
    }
}

#[test]
fn canary_nothing_is_guessed_and_nothing_passes_without_evidence() {
    // An operation is `FUNCTION VALUE`, `FUNCTION ASKED>ANSWER`, or without invocation `F >ANSWER`.
    for (command, script, words) in [
        ("cas-register", "write >1; write >2; read >1", "line 1: the operations have no :invoke"),
        ("cas-register", "write nil>5; read nil", "line 2: :value is 5, but nil"),
        ("cas-register", "read [1 nil]; read nil>[1 nil]", "line 3: the operation names no"),
        ("cas-register", "read [1 nil]>[2 nil]", "line 2: the read must have the same key"),
        ("cas-register", "write [1 5]; read nil>[1 5]", "read as cas-register; one register"),
        ("cas-register", "read nil>1 :value 2", "line 2: the operation has \"value\" twice"),
        ("cas-register", "read nil :index 2>nil :index 1", "line 2: :index 1 follows 2"),
        ("list-append", "txn >[[:append 1 1]]; txn >[[:r 1 [1]]]", "have no :invoke"),
        ("list-append --fresh-reads", "txn [[:append 1 1]]; txn [[:r 1 [1]]]", "PASSED"),
        ("rw-register", "txn [[:w 1 1]]; txn [[:w 1 2]]; txn [[:r 1 1]]", "explains 3 trans"),
        ("rw-register", "txn [[:w 1 1]]; txn [[:r 1 3]]", "invented value: 1"),
        ("rw-register --lenient", "txn [[:w 1 1]]; txn [[:r 1 3]]", "PASSED"),
        ("rw-register", "txn [[:w 1 1]]", "UNKNOWN"),
        ("rw-register", "txn [[:r 1 nil]]>[[:r 2 nil]]", "line 2: [[:r 2 nil]] lacks the read"),
        ("rw-register --fresh-reads", "read 1", "needs --model list-append or set-full"),
        ("bank", "read {0 5}", "UNKNOWN"),
        ("bank --total-amount 6", "read {0 5}", "the total is 5, not 6"),
        ("bank", "read {0 5 1 0}; read {0 5 1 nil 2 0}", "missing balance: 1, unknown account"),
        ("bank --allow-negative-balances", "read {0 5 1 0}; read {\"0\" 6 1 -1}", "PASSED"),
        ("counter", "read 0; add 1", "UNKNOWN"),
        ("set", "add 1; read [1]; add 2", "UNKNOWN"),
        ("set", "add [7 1]; read [7 [1]]", "line 4: expected :f :add"),
        ("set-full", "add 1; read [1 1]", "duplicate element"),
        ("long-fork", "read [[:r 1 nil] [:r 2 nil]]", "UNKNOWN"),
        ("long-fork", "read [[:r 1 nil] [:r 2 nil]]; read [[:r 2 nil]]", "different groups"),
        ("mutex", "acquire [1 nil]; acquire [2 nil]", "locks: 2"),
        ("mutex", "acquire [1 nil]; acquire [2 nil]>[1 nil]", "line 4: [1 nil] differs"),
        ("mutex", "acquire [1 nil]; acquire nil", "line 3: all operations must name"),
        ("mutex", "acquire [1 :a]; release [2 :a]", "line 1: expected"),
        ("bank", "read {1 5 1 5}", "line 2: expected"),
        ("long-fork", "read [[:r 1 7] [:r 1 nil]]", "changed value"),
        ("cas-register", "write 1; write 2", "UNKNOWN"),
        ("cas-register", "read nil; write 1", "no read follows a write"),
        ("cas-register", "write [1 5]; read [2 nil]", "no read follows a write"),
        ("cas-register", "write [1 5]; read [1 5]", "PASSED"),
        ("list-append", "txn [[:r 1 []]]; txn [[:append 1 1]]", "no read follows an append"),
        ("set --lenient", "add 1; read [1 9]", "FAILED"),
    ] {
        let text = String::from_iter(script.split("; ").flat_map(|operation| {
            let (function, value) = operation.split_once(' ').unwrap();
            let (asked, answer) = value.split_once('>').unwrap_or((value, value));
            let events =
                [("invoke", asked), ("ok", answer)].into_iter().filter(|it| !it.1.is_empty());
            events.map(move |(kind, it)| {
                format!("{{:process 0 :type :{kind} :f :{function} :value {it}}}\n")
            })
        }));
        let text = judge(command, &text).map_or_else(|why| why, |[text, _]| text);
        assert!(text.contains(words), "{command}, {script}: {text}");
    }
}
