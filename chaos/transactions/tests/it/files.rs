//! Histories as people save them, and damaged ones.

use std::io::{self, Read as _};

use pgraft_transactions::check::{Demands, Level, check};
use pgraft_transactions::history::{Fault, History, Moment};
use pgraft_transactions::jepsen;
use pgraft_transactions::register::Registers;
use rand::RngExt as _;

const EDN: &str = "{:type :invoke, :process 0, :value [[:append 1 2] [:r 1 nil] [:r 3 nil]]}\n\
                   {:type :ok, :process 0, :value [[:append 1 2] [:r 1 [2]] [:r 3 nil]]}\n";
const JSON: &str = r#"
    {"type":"invoke","process":0,"value":[["append",1,2],["r",1,null],["r",3,null]]}
    {"type" : "ok", "process":0, "value":[["append",1,2.0],["r",1,[2]],["r",3,[]]],"a":{"b":1e3}}"#;
const NEMESIS: &str = r#"{:process :nemesis :type :info :f :start :value {"n1" #{"n2" \] \"}}
    :at #inst "2020" :e #object[a.B 0x1f "\"\u00e9"] :n [##Inf 1/2 3M] :m #:a{:b #"c"} #_ #x [1]}"#;

fn written(history: &History) -> String {
    let mut text = Vec::new();
    jepsen::write(history, &mut text).expect("memory takes it");
    String::from_utf8(text).expect("it is text")
}

#[test]
fn all_forms_give_the_same_transactions() {
    let read = |text: &str| jepsen::read(&mut text.as_bytes()).unwrap().transactions;
    for text in [
        format!("[{EDN}]"),
        format!("; a comment [\n({EDN}) ; another"),
        format!("\u{feff}\r\n{}", EDN.replace('\n', "\r\n").trim()),
        format!("{EDN}{NEMESIS}"),
        EDN.replace('{', "#jepsen.history.Op{:index -1 :time -1 ").replace("[2]", "(2N)"),
        EDN.replace(", ", "\n\t"),
        EDN.replace(":process 0,", "").replace("[:r 1 nil]", "[:r 1]"),
        EDN.replace(":process", &format!(":large [{}] :process", "{1 2}".repeat(100_000))),
        JSON.to_owned(),
        format!("[\n{}\n]", JSON.trim().replace('\n', ",")),
    ] {
        assert_eq!(read(&text), read(EDN), "{text}");
    }
}

#[test]
fn a_written_history_is_read_back() {
    let mut history = crate::database::history(300, false, &mut crate::rng());
    let says = "kill \"$a\" \\\n\u{1b} é😀 ]}".to_owned();
    let it = history.transactions.iter_mut().find(|it| it.is_committed()).unwrap();
    (it.is_final, it.is_on_standby, it.is_committed_twice) = (true, true, true);
    (it.server, it.drawn, it.remark) = (3, Some(7), Some(says.as_str().into()));
    history.faults.push(Fault { at: Moment::default(), heals: true, says });
    let again = jepsen::read(&mut written(&history).as_bytes()).unwrap();
    assert_eq!(written(&again), written(&history));
    assert_eq!(again.faults[0].says, history.faults[0].says);
}

#[test]
fn a_malformed_file_gets_its_line() {
    let (invoke, ok) = EDN.split_once('\n').unwrap();
    for (rest, words) in [
        ("{:type :ok, :value [\n\n", "line 3: a bracket is not closed"),
        ("{:type :ok :value [1}", "line 3: a bracket is not closed"),
        ("{:type \"ok\n\n", "line 3: a text is not closed"),
        ("\n{:type}", "line 4: a key has no value"),
        ("{:type :done}", "line 3: :type must be"),
        ("{:type :invoke}", "line 3: expected steps"),
        ("INFO jepsen.util", "line 3: expected a map"),
        ("]", "line 3: unexpected ]"),
        (&EDN.replace(":process 0,", ""), "line 3: all operations must have a :process"),
        (&EDN.replace(":ok,", ":ok :f :read"), "line 4: :f is :read, but nil"),
        (ok, "line 3: process 0 completes"),
        (&format!("{invoke}\n{invoke}"), "line 4: process 0 has not completed line 3"),
        (&EDN.replacen('2', "5", 1), "other appends than its :invoke"),
        (&EDN.replace(":append", ":w"), "but found [:w 1 2]"),
        (&"[".repeat(1_000_000), "line 3: values are nested"),
        (&"#_".repeat(1_000_000), "line 3: values are nested"),
    ] {
        let error = jepsen::read(&mut format!("{EDN}{rest}").as_bytes()).err().unwrap();
        assert!(error.contains(words), "{words}: {error}");
    }
    for (start, byte, words) in
        [("{:a \"", b'a', "16 MiB"), ("", b' ', "16 MiB"), ("", 0, "binary")]
    {
        let error = jepsen::read(&mut start.as_bytes().chain(io::repeat(byte))).err().unwrap();
        assert!(error.contains(words), "{error}");
    }
    let twice = jepsen::read(&mut EDN.repeat(2).as_bytes()).unwrap();
    let error = check(&twice, &Demands::of(Level::Serializable)).unwrap_err();
    assert!(error.starts_with("T0 and T2 both append the value 2 of key 1"), "{error}");
}

#[test]
fn fuzzed_files_are_judged_or_refused_with_a_line() {
    const BYTES: &[u8] = b"[](){}\"\\#_:;, \n-0123456789u\xff\xc3";
    let (mut rng, mut judged) = (crate::rng(), 0);
    let long = written(&crate::database::history(6, false, &mut rng));
    let register = crate::registers::edn("0 invoke write 1; 1 invoke cas [1,2]; 1 ok cas [1,2]");
    let samples = [&format!("[{NEMESIS}{EDN}]"), JSON, &long, &register];
    for sample in samples.iter().cycle().take(40_000) {
        let mut bytes = sample.as_bytes().to_vec();
        for _ in 0..rng.random_range(1..4) {
            let [at, from] = [(); 2].map(|()| rng.random_range(0..bytes.len()));
            let part = from..bytes.len().min(from + rng.random_range(1..20));
            match rng.random_range(0..4) {
                0 => drop(bytes.drain(part)),
                1 => drop(bytes.splice(at..at, bytes[part].to_vec())),
                _ => bytes[at] = BYTES[rng.random_range(0..BYTES.len())],
            }
        }
        let demands = Demands::of(Level::StrictSerializable);
        let lists = jepsen::read(&mut &bytes[..]).map(|it| drop(check(&it, &demands)));
        for result in [lists, Registers::read(&mut &bytes[..], None).map(|it| drop(it.check()))] {
            match result {
                Ok(()) => judged += 1,
                Err(why) => {
                    assert!(why.starts_with("line ") || why.starts_with("the file"), "{why}")
                }
            }
        }
    }
    assert!(judged > 1_000, "{judged}");
}
