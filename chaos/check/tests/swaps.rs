//! Edits projects as their authors do, and runs the tools on them.

#![allow(clippy::unwrap_used, reason = "a panic is how a test fails")]

use std::fs;
use std::path::Path;
use std::process::Command;

use pgraft_check::candidate::Candidate;
use pgraft_host::{Comparison, EntryContext, Lines, Outcome, Request, State};
use pgraft_replica::Index;

const ENTRY: EntryContext = EntryContext { index: Index(1), term: 1, time_ms: 1, entropy: 0 };

struct Home(tempfile::TempDir);

impl Home {
    fn new() -> Home {
        let home = Home(tempfile::tempdir().unwrap());
        // The SDK's macros take a minute to compile.
        let guests = Path::new(env!("CARGO_TARGET_TMPDIR")).with_file_name("guests");
        home.write(".cargo/config.toml", &format!("[build]\nbuild-dir = {guests:?}\n"));
        home
    }

    fn write(&self, file: &str, text: &str) {
        let file = self.0.path().join(file);
        fs::create_dir_all(file.parent().unwrap()).unwrap();
        fs::write(file, text).unwrap();
    }

    #[track_caller]
    fn edit(&self, file: &str, old: &str, new: &str) {
        let text = fs::read_to_string(self.0.path().join(file)).unwrap();
        assert!(text.contains(old), "{old}");
        self.write(file, &text.replace(old, new));
    }

    /// Runs a line of the shell, in which `$tool` is the program.
    #[track_caller]
    fn run(&self, line: &str, code: i32, says: &str) {
        let mut shell = Command::new("sh");
        shell.env("tool", env!("CARGO_BIN_EXE_pgraft-check")).current_dir(&self.0);
        shell.env("root", Path::new(env!("CARGO_MANIFEST_DIR")).join("../.."));
        let output = shell.args(["-ec", &format!("exec 2>&1; {line}")]).output().unwrap();
        let text = String::from_utf8_lossy(&output.stdout);
        assert!(output.status.code() == Some(code) && text.contains(says), "{line}: {text}");
    }

    #[track_caller]
    fn build(&self, project: &str) -> Candidate {
        self.run(&format!("$tool build {project} --out built.wasm"), 0, "");
        Candidate::read(&self.0.path().join("built.wasm"), "built").unwrap()
    }
}

fn apply(module: &Candidate, command: impl AsRef<[u8]>) -> (State, Outcome) {
    let done = module.function.apply(&State::default(), &ENTRY, Request::new(command.as_ref()));
    done.map(|mut done| (done.state, done.outcomes.remove(0))).unwrap()
}

#[test]
fn projects_join_a_workspace() {
    let home = Home::new();
    let members = "cargo metadata --no-deps --format-version 1";
    home.write("Cargo.toml", "[workspace]\r\nresolver = '2'\r\nmembers = ['./crates/*/']\r\n");
    home.run("$tool new stock --within crates; cd crates; $tool new shop", 0, "");
    home.run("$tool new other --lang js --within crates", 2, "exclude");
    home.run("$tool new late", 0, "update-sdk");
    home.run(members, 0, "shop-native");
    home.edit("Cargo.toml", "['", "['late', '");
    home.run(&format!("$tool update-sdk late; {members}"), 0, "late/src/lib.rs");
    home.write("pgraft-sdk/src/typed.rs", "edited");
    home.run("$tool update-sdk crates/shop; cat pgraft-sdk/src/typed.rs", 0, "send_command");
    home.run("cat crates/shop/target/before-update/pgraft-sdk/src/typed.rs", 0, "edited");
}

#[test]
#[ignore = "builds several modules; scripts/test --all runs it"]
fn machines_of_the_released_and_of_this_sdk_work_together() {
    let home = Home::new();
    home.write("Cargo.toml", "[workspace]\nresolver = '2'\nmembers = ['crates/*']\n");
    home.run(
        "cp $root/Cargo.lock .; for n in depot shop; do $tool new $n --within crates; done",
        0,
        "",
    );
    let released =
        "tar -xmf $root/releases/486c60c/sdk.tar.xz; cp -r statemachines/sdk/src pgraft-sdk";
    home.run(&format!("{released}; mv statemachines/wit ."), 0, "");
    let [depot, shop] = ["crates/depot/src/lib.rs", "crates/shop/src/lib.rs"];
    home.edit(depot, ", tables = [STOCK]", "");
    let send = "pgraft_sdk::typed::send_command(\"other\", &Command::Put { what, amount: 9 });";
    home.edit(depot, "emit(&what, &left);", send);
    let old = home.build("crates/depot");
    home.run("mv built.wasm old.wasm; $tool update-sdk crates/depot", 0, "");
    home.run("$tool test crates/depot --from old.wasm --entries 30", 0, "answers as before");

    home.edit("crates/shop/Cargo.toml", "serde =", "depot = { path = '../depot' }\nserde =");
    home.edit(shop, "emit(&what, &left);", &send.replace("&Command", "&depot::Command"));
    let new = home.build("crates/shop");
    assert_eq!(new.manifest().name, "shop");
    for (sender, receiver) in [(&old, &new), (&new, &old)] {
        let (state, _) = apply(sender, r#"{"put":{"what":"a","amount":1}}"#);
        let (_, reply) = apply(receiver, &sender.function.effects(&state)[0].payload[9..]);
        assert_eq!(pgraft_sdk::typed::decode_reply(&Ok(reply.unwrap())), Ok(9_u64));
    }
}

#[test]
#[ignore = "builds several modules; scripts/test --all runs it"]
fn the_tools_find_slips_in_a_machine_with_a_configuration() {
    let (home, source) = (Home::new(), "store/src/lib.rs");
    let test = "$tool test store --entries 30 --seed 1";
    home.run("$tool new store", 0, "");
    home.edit(
        source,
        "type Config = ();",
        "type Config = Vec<u64>;
        fn init(_: &Context, all: Vec<u64>) -> Result<(), Error> { OWN.put(0, &all[0]); Ok(()) }",
    );
    home.edit(source, "const STOCK", "const OWN: Table<u8, u64> = Table::new(2); const STOCK");
    home.run(test, 2, "--config");
    home.run(&format!("{test} --config '[5]'"), 1, "lists no table for the row");
    home.edit(source, "[STOCK]", "[STOCK, OWN]");
    home.edit("store/operations.toml", "machine =", "config = [5]\nmachine =");
    home.run(test, 0, "all rows fit: stock, own");
    home.run("$tool check store --seeds 1 --only sequences --only orders --only quiet", 0, "");

    home.edit(source, "Ok(STOCK.get(&what).unwrap_or(0))", "Ok(STOCK.get(&what).unwrap_or(0) + 1)");
    home.run(test, 1, "add changed_in = \"0.1.0\"");
    home.edit("store/operations.toml", "query\"\n", "query\"\nchanged_in = \"0.1.0\"\n");
    home.run(test, 0, "answers as before");
    home.edit(source, "Table<u8,", "Table<i8,");
    home.run(test, 1, "key is stored as u8");
    home.edit(source, "new(2)", "new(1)");
    home.run("$tool build store", 2, "the table OWN has the number of another table");
}

#[test]
#[ignore = "needs zig and QuickJS: scripts/test --all"]
fn structs_of_c_and_zig_are_described() {
    let home = Home::new();
    home.run("$tool new c --lang c; $tool new zig --lang zig", 0, "");
    let fields = "PGRAFT_STRUCT(row, PGRAFT_FIELD(row, paid), PGRAFT_FIELD(row, owed))";
    home.edit("c/machine.c", "PGRAFT_NUMBER(uint64_t)", fields);
    home.edit("c/machine.c", "// List every", "typedef struct { int32_t paid, owed; } row; //");
    let row = "value = extern struct { paid: i32, owed: enum(u8) { no, yes } }";
    home.edit("zig/machine.zig", "value = u64", row);
    for (language, [from, to], owed) in
        [("c", ["paid, owed", "owed, paid"], "0"), ("zig", ["no, yes", "yes, no"], "\"no\"")]
    {
        let old = home.build(language);
        let ((state, _), mut line) = (apply(&old, r#"{"add":"a"}"#), Vec::new());
        let (key, value) = state.rows().next().unwrap();
        Lines::new(old.layout.clone(), None).unwrap().write(key, value, &mut line);
        let line = String::from_utf8(line).unwrap();
        assert!(line.contains(&format!(r#""a","value":{{"paid":1,"owed":{owed}}}"#)), "{line}");
        home.edit(&format!("{language}/machine.{language}"), from, to);
        let new = home.build(language).layout.unwrap();
        assert!(Comparison::new(old.layout.as_deref(), &new).kept_row(key, value).is_err());
    }
    let second = "{ pgraft_table(\"more\", \"\\1\", PGRAFT_BYTES, PGRAFT_JSON); pgraft_table(";
    home.edit("c/machine.c", "{ pgraft_table(", second);
    home.run("$tool build c", 2, "share rows");
}

#[test]
#[ignore = "needs zig and QuickJS: scripts/test --all"]
fn javascript_changes_no_value_silently() {
    let home = Home::new();
    home.write(
        "js/machine.js",
        r#"import { setTimer, storage } from "pgraft";
        export function apply(ctx, from, [value]) {
          setTimer(0);
          storage.put("key", value);
          return { nan: [NaN], map: new Map([[1, 2]]) }[value] ?? value;
        }"#,
    );
    let module = home.build("js");
    for same in ["9007199254740991", "0.30000000000000004", "1e+21", r#""\"9007199254740993""#] {
        let (state, reply) = apply(&module, format!("[{same}]"));
        assert_eq!((state.wake_ms(), reply), (Some(1), Ok(same.into())));
    }
    for (value, says) in [
        ("9007199254740993", "would round"),
        ("1e999", "would round"),
        ("{}", "are strings"),
        ("\"nan\"", "NaN"),
        ("\"map\"", "Map"),
    ] {
        let why = apply(&module, format!("[{value}]")).1.unwrap_err().message;
        assert!(why.contains(says), "{value}: {why}");
    }
}
