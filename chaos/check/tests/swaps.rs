//! Edits projects as their authors do, and runs the tools on them.

#![allow(clippy::unwrap_used, reason = "a panic is how a test fails")]

mod home;

use pgraft_host::{Comparison, Lines};

use self::home::{Home, apply};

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
