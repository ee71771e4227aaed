//! One suite for the libraries of all languages, with the machines in the folder `behaviour`.
//!
//! A command is a key in quotes. The machine stores a value that fills a page of a scan under it.
//! It then rejects a key that begins with `r`, fails an assertion for one that begins with `a`, and
//! otherwise returns a random number. A query counts the rows with a scan.

#![allow(clippy::unwrap_used, reason = "a panic is how a test fails")]

mod home;

use std::collections::BTreeSet;

use pgraft_check::candidate::Candidate;
use pgraft_host::limits::Limits;
use pgraft_host::{Comparison, Lines, Outcome, Progress, Request, State};

use self::home::{ENTRY, Home, apply};

const JAVASCRIPT: &str = include_str!("behaviour/js/machine.js");

fn home() -> Home {
    let home = Home::new();
    home.run("cp -r $root/chaos/check/tests/behaviour/* .", 0, "");
    home
}

/// `expected` is the reply, or `!` and a part of the rejection.
#[track_caller]
fn assert_outcome(outcome: Outcome, expected: &str) {
    match (outcome, expected.strip_prefix('!')) {
        (Ok(reply), _) => assert_eq!(String::from_utf8_lossy(&reply), expected),
        (Err(why), part) => {
            let text = format!("{} {}", why.code, why.message);
            assert!(part.is_some_and(|part| text.contains(part)), "{expected}: {text}");
        }
    }
}

fn common_suite(module: &Candidate, file: &str, source: &str) {
    let (function, empty) = (&module.function, State::default());
    let line = 1 + source.lines().position(|line| line.ends_with("the assertion")).unwrap();
    for (command, says) in [("\"r\"", "!101 rejected"), ("\"a\"", &format!("!{file}:{line}"))] {
        let (state, outcome) = apply(module, command);
        assert_outcome(outcome, says);
        assert_eq!(state.rows().count(), 0);
    }

    let equal = [(1, 1), (1, 2), (2, 1), (2, 2)].map(|(session, seq)| Request {
        session,
        seq,
        ..Request::new(b"\"x\"")
    });
    let numbers = function.apply_all(&empty, &ENTRY, &equal).unwrap().outcomes;
    assert_eq!(numbers.iter().flatten().collect::<BTreeSet<_>>().len(), 4);
    assert_eq!(function.apply_all(&empty, &ENTRY, &equal[3..]).unwrap().outcomes, numbers[3..]);

    for length in [9, 2048] {
        let limits = Limits { key_bytes: length as u64, ..Limits::DEFAULT };
        let function = function.clone().with_limits(limits);
        let keys = [1, 2, 3].map(|number| format!("\"{number:0length$}\""));
        let puts = keys.each_ref().map(|key| Request::new(key.as_bytes()));
        let state = function.apply_all(&empty, &ENTRY, &puts).unwrap().state;
        assert_outcome(function.query(&state, &ENTRY, b"[]").unwrap(), "3");
    }
}

fn javascript_suite(module: &Candidate) {
    common_suite(module, "machine.js", JAVASCRIPT);
    let (function, mut state) = (&module.function, State::default());
    let cases = function.query(&state, &ENTRY, b"\"cases\"").unwrap().unwrap();
    for (expected, case) in serde_json::from_slice::<Vec<String>>(&cases).unwrap().iter().zip(0..) {
        let outcome;
        (state, outcome) = apply(module, format!("{{\"case\":{case}}}"));
        assert_eq!(state.rows().count() > 0, outcome.is_ok(), "{expected}");
        assert_outcome(outcome, expected);
    }
    let ((key, value), mut line) = (state.rows().next().unwrap(), Vec::new());
    Lines::new(module.layout.clone(), None).unwrap().write(key, value, &mut line);
    assert_outcome(Ok(line), include_str!("behaviour/js/row.json"));
    assert_eq!(state.wake_ms(), Some(1));

    for same in ["9007199254740991", "0.30000000000000004", "1e+21", r#""\"9007199254740993""#] {
        assert_outcome(apply(module, format!("[{same}]")).1, &format!("[{same}]"));
    }
    assert_outcome(apply(module, "[5.00,0.10000000000000001,0e5]").1, "[5,0.1,0]");
    let large = ["9007199254740993", "9007199254740993.00", "9.007199254740993E15", "1e999"];
    for number in large.iter().chain(&["1e-999", "1234567890123456.78"]) {
        assert_outcome(apply(module, format!("[{number}]")).1, "!would round");
    }
    let check = |command: &str| function.check(&state, &ENTRY, Request::new(command.as_bytes()));
    for returned in [r#"{"put":1}"#, "[0]", r#""next""#, r#"{"error":"a"}"#, r#"{"result":"0"}"#] {
        assert_outcome(check(returned).unwrap(), "");
    }
    for result in
        ["false", r#""too many""#, r#"{"error":"too many"}"#, r#"{"result":1,"error":"no"}"#]
    {
        let command = serde_json::json!({ "result": result, "error": "too many" }).to_string();
        assert_outcome(check(&command).unwrap(), "!the result of check");
    }
    let steps = [0, 1, 2, 3, 4, 5].map(|step| function.migrate(&state, &ENTRY, 0, step).unwrap());
    let (more, done) = (Some(Progress::More), Some(Progress::Done));
    assert_eq!(steps.map(|it| it.progress.ok()), [more, done, done, None, None, None]);
    let (state, _) = apply(module, "{\"send\":true}");
    let events = |id| function.effect_done(&state, &ENTRY, id, Ok(vec![])).unwrap().events;
    assert_ne!(events(1)[0], events(2)[0]);
}

#[test]
fn javascript() {
    javascript_suite(&home().build("js"));
}

#[test]
fn the_engine_agrees_with_node_or_refuses() {
    let (home, seed) = (home(), pgraft_chaos::seed::Seed::fresh().number() % (1 << 31));
    println!("seed {seed}");
    let (function, state) = (home.build("engine").function, State::default());
    let group = |number| function.query(&state, &ENTRY, format!("[{seed},{number}]").as_bytes());
    let groups = (0..).map(|it| String::from_utf8(group(it).unwrap().unwrap()).unwrap());
    let all = format!("[{}]", Vec::from_iter(groups.take_while(|it| it != "null")).join(","));
    for (text, code, says) in
        [(all.replacen("true", "planted", 1), 1, "planted"), (all, 0, "agree")]
    {
        home.write("engine/results.json", &text);
        home.run(
            &format!("cd engine; cp machine.js cases.mjs; TZ=UTC node compare.mjs {seed}"),
            code,
            says,
        );
    }
}

#[test]
fn the_build_of_javascript_names_mistakes() {
    let home = Home::new();
    for (code, says) in [
        ("Date.now()", "cannot use the time"),
        ("try { crypto.randomUUID() } catch {}", "cannot use random numbers"),
        ("pgraft.storage.get('a')", "cannot use the storage"),
        ("Math.random()", "machine.js:2"),
        ("let = = 1", "machine.js:2"),
        ("import 'zod'", "npm install"),
        ("await new Promise(() => {})", "never ends"),
        ("export const schema = 1.5", "schema must be"),
        ("export const tables = [{ name: 'a', value: 'jsno' }]", "no format"),
    ] {
        let text =
            format!("import * as pgraft from 'pgraft'; export function apply() {{}}\n{code}");
        home.write("machine.js", &text);
        home.run("$tool build", 2, says);
    }
}

#[test]
#[ignore = "builds a module; scripts/test --all runs it"]
fn rust() {
    let home = home();
    home.run("$tool new rust; cp lib.rs.in rust/src/lib.rs", 0, "");
    common_suite(&home.build("rust"), "lib.rs", include_str!("behaviour/lib.rs.in"));
}

#[test]
#[ignore = "needs zig: scripts/test --all"]
fn c_and_zig() {
    let home = home();
    common_suite(&home.build("c"), "machine.c", include_str!("behaviour/c/machine.c"));
    common_suite(&home.build("zig"), "machine.zig", include_str!("behaviour/zig/machine.zig"));
    let old = home.build("zig");
    for (from, to) in [("?[2]u8", "?[2][1]u8"), ("?[2][1]u8", "?[2]i8")] {
        home.edit("zig/machine.zig", from, to);
        let new = home.build("zig");
        let comparison = Comparison::new(new.layout.as_deref(), old.layout.as_ref().unwrap());
        assert_eq!(comparison.wrong_tables().count(), 1, "{to}");
    }
    home.edit("c/machine.c", "name[4]", "*name");
    home.run("$tool build c", 2, "cannot contain a pointer: name");
    home.edit("zig/machine.zig", "?[2]i8", "?[2]union { text: []u8 }");
    home.run("$tool build zig", 2, "pointer, but rows.value.name.text has");
}

#[test]
#[ignore = "needs npm: scripts/test --all"]
fn typescript_and_packages() {
    let (home, packages) = (home(), "zod@4.6.7 decimal.js@10.6.0 uuid@14.0.3 lodash@4.18.1");
    home.run(&format!("$tool new ts --lang ts; cd ts; npm install --no-audit {packages}"), 0, "");
    home.run("mv js ts; cp ts/package.json ts/js", 0, "");
    javascript_suite(&home.build("ts/js"));

    home.write("ts/js/machine.js", "import { random } from 'lodash'; export const apply = random;");
    home.run("$tool build ts/js", 0, "the package lodash uses the time while it loads");
    home.run(
        "echo 'random();' >> ts/js/machine.js; $tool build ts/js",
        2,
        "cannot use random numbers",
    );
    let old = home.build("ts");
    let (state, _) = apply(&old, r#"{"put":{"what":"a","amount":3}}"#);
    home.edit("ts/machine.ts", "changed: t.date", "seen: t.date");
    home.run("$tool build ts", 2, "'changed' does not exist");
    home.run("cp packages/machine.ts ts; rm ts/pgraft.d.ts; $tool update-sdk ts", 0, "");
    let new = home.build("ts");
    home.run("mv ts moved; $tool build moved; cmp built.wasm moved/target/moved.wasm", 0, "");
    let (key, value) = state.rows().next().unwrap();
    let comparison = Comparison::new(old.layout.as_deref(), new.layout.as_ref().unwrap());
    comparison.kept_row(key, value).unwrap();
    for (what, expected) in
        [("\"a\"", "[\"0.3\",true]"), ("1", "!machine.ts:14"), ("\"b\"", "!must be a string")]
    {
        let command = format!("{{\"what\":{what}}}");
        let done = new.function.apply(&state, &ENTRY, Request::new(command.as_bytes()));
        assert_outcome(done.unwrap().outcomes.remove(0), expected);
    }
    for (number, expected) in [
        ("1700000000123000000", "!would round"),
        ("1700000000123000000.0", "!would round"),
        ("1000000000000000000", "!machine.ts:14"),
    ] {
        assert_outcome(apply(&new, format!("{{\"what\":{number}}}")).1, expected);
    }
    let date = "new Date('a'.localeCompare('b')).toLocaleDateString('en', { timeZone: 'Japan' })";
    home.write("moved/machine.ts", date);
    home.run("$tool build moved", 2, "the options of toLocaleDateString must be left out");
    for value in ["12n", "[12]"] {
        let code = format!("({value}).toLocaleString('en', {{ style: 'percent' }})");
        home.write("moved/machine.ts", &code);
        home.run("$tool build moved", 2, "the options of toLocaleString must be left out");
    }
}

#[test]
#[ignore = "compiles QuickJS in a node; scripts/test --all runs it"]
fn equal_commands_of_a_machine_get_different_random_numbers() {
    let script = r#"mv js behaviour; cd behaviour; $tool dev > log 2>&1 & trap "kill $!" EXIT
        machine() { ${tool%-check} --socket target/dev/pgraft.sock machine "$@"; }
        until grep '^ready\|^failed' log; do kill -0 $!; sleep 0.2; done; cat log
        $tool dev 2>&1 | grep already
        machine call behaviour '{"send":true}'
        until [ $(machine events behaviour | grep -c random) = 3 ]; do kill -0 $!; sleep 0.2; done
        echo "$(machine query behaviour []) tickets""#;
    home().run(script, 0, "3 tickets");
}
