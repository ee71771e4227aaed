//! Tests the tables of state machines as foreign tables.
#![allow(clippy::unwrap_used, reason = "a statement that fails fails the test")]

use std::time::Duration;

use pgraft_cluster_tests::{Cluster, Installation, Psql, Sql, bytea, until};
use pgraft_hostile::{Interface, Parts};

const TABLES: &str = r#"{"tables": [
    {"name": "wide", "number": 1, "key": "u64key", "value": "u8"},
    {"name": "parts", "number": 2, "key": {"tuple": ["key_string", "i64key", "bool"]},
     "value": "unit"},
    {"name": "times", "number": 3, "value": "unit",
     "key": {"tuple": [{"time": "i64key"}, {"array": 2}, {"option": "key_bytes"}]}},
    {"name": "unsorted", "number": 4, "key": {"tuple": ["i16le", "i32", "text"]}, "value": "unit"},
    {"name": "posts", "prefix": "p", "key": "text", "value": "json"},
    {"name": "it's \"odd\"", "prefix": "o", "key": "unit", "value": {"record": {"size": 5,
     "fields": [{"name": "x\\", "format": "u8", "at": 4}, {"name": "y", "format": "f32"}]}}},
    {"name": "items", "prefix": "i", "key": {"struct": [{"name": "id", "format": "u8key"}]},
     "value": {"struct": [{"name": "id", "format": {"option": "string"}},
        {"name": "xmin", "format": "f64"}, {"name": "at", "format": {"time": "i64key"}},
        {"name": "data", "format": {"list": "u8"}}, {"name": "tags", "format": {"list": "bool"}},
        {"name": "state", "format": {"enum": [{"name": "open", "format": "unit"}]}},
        {"name": "fee", "format": "u32", "default": [9]}]}}]}"#;

/// A module with this description, which stores the results of `pair` in machine_tables.sql.
fn module(tables: &str) -> String {
    let (size, text) = (tables.len(), tables.escape_default());
    let fields = &format!(
        r#"(data (i32.const 8192) "{text}")
        (func (export "pgraft:machine/layout@0.1.0#tables") (result i32)
          (i32.store (i32.const 0) (i32.const 8192)) (i32.store (i32.const 4) (i32.const {size}))
          (i32.const 0))
        (func $size (param i32) (result i32) (i32.add (i32.load8_u offset=1 (local.get 0))
          (i32.shl (i32.load8_u (local.get 0)) (i32.const 8))))"#
    );
    let body = "(local $key i32) (local.set $length (i32.add (local.get $in) (local.get $length)))
        (loop $next
          (local.set $key (call $size (local.get $in)))
          (local.set $n (call $size (i32.add (local.get $in) (i32.const 2))))
          (call $put (local.tee $in (i32.add (local.get $in) (i32.const 4))) (local.get $key)
            (local.tee $in (i32.add (local.get $in) (local.get $key))) (local.get $n))
          (local.set $in (i32.add (local.get $in) (local.get $n)))
          (br_if $next (i32.lt_u (local.get $in) (local.get $length))))";
    let changed = &[("export layout;", ""), ("export guest;", "export guest; export layout;")];
    let interface = Interface { changed };
    bytea(&Parts { fields, body, interface, ..Parts::default() }.component())
}

const IMPORT: &str = "IMPORT FOREIGN SCHEMA m FROM SERVER pgraft_machines INTO public";

#[track_caller]
fn is(sql: &mut Sql, query: &str, expected: &str) {
    let rows = format!("SELECT coalesce(string_agg(r::text, ' '), '') FROM ({query}) r");
    assert_eq!(sql.one::<String>(&rows).unwrap(), expected, "{query}");
}

#[track_caller]
fn refused(sql: &mut Sql, statement: &str, code: &str, words: &str) {
    let failure = sql.refused(statement);
    assert!(failure.code == code && failure.to_string().contains(words), "{failure}");
}

#[test]
fn postgresql_14() {
    tables(14);
}

#[test]
fn postgresql_17() {
    tables(17);
}

#[test]
fn postgresql_18() {
    tables(18);
}

fn tables(major: u32) {
    let cluster = Cluster::start_with(Installation::of(major), 1, &[]);
    let sql = &mut cluster.connect(cluster.leader());
    sql.run(&format!("SELECT pgraft_machine_install('m', {}); {IMPORT}", module(TABLES))).unwrap();
    sql.run(include_str!("machine_tables.sql")).unwrap();
    values_have_their_types(sql);
    conditions_lose_no_row(sql);
    only_the_wanted_rows_are_read(sql);
    no_row_hides_the_others(&cluster, sql);
    a_statement_has_one_snapshot(sql);
    programs_read_as_from_a_local_table(sql);
    parallel_workers_read_as_their_leader(sql);
    statistics_prevent_a_quadratic_join(sql);
    errors_of_the_application_arrive_whole(sql);
    privileges_and_mistakes(sql);

    sql.run("CREATE DATABASE restored").unwrap();
    let mut shell = cluster.installation.command("/bin/sh");
    shell.env("PGHOST", cluster.servers[0].socket_folder()).env("PGUSER", "postgres");
    shell.args(["-c", "./pg_dump postgres | ./psql -X --set=ON_ERROR_STOP=1 restored"]);
    let output = shell.current_dir(cluster.installation.programs()).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    let restored = &mut cluster.servers[0].try_connect("restored").unwrap();
    restored.run("SET ROLE clerk").unwrap();
    is(restored, "TABLE one", "(7)");

    an_upgrade_keeps_or_refuses_each_column(sql);
    cluster.assert_never_crashed();
}

fn values_have_their_types(sql: &mut Sql) {
    sql.run(
        r"SET timezone = 'UTC'; SELECT put('o', '\x0000c03f05'),
        put('\x6901', '\x01026100000000000000f07f' || i64key(951782400123) || '\x01ff010100')",
    )
    .unwrap();
    is(sql, r#"SELECT "x\", y FROM "it's ""odd""""#, "(5,1.5)");
    let query = "SELECT id + fee, id_, xmin_ / 2, at, get_byte(data, 0), tags->0, state FROM items";
    is(sql, query, "(10,a\u{fffd},Infinity,\"2000-02-29 00:00:00.123+00\",255,true,open)");
    is(sql, "SELECT count(*), max(key) FROM wide", "(3000,18446744073709551615)");
    let times = "FROM generate_series(2, 255) n, int8((n - 60) * 3456789012345) ms";
    let row = r"set_byte('ii', 1, n), '\x00' || int8send(0) || i64key(ms) || '\x000000'";
    sql.run(&format!("SELECT pgraft_call('m', string_agg(pair({row}), '')) {times}")).unwrap();
    let equal = "id = n AND extract(epoch FROM at) * 1000 = ms AND id_ IS NULL";
    is(sql, &format!("SELECT count(*) {times}, items WHERE {equal}"), "(254)");
}

fn conditions_lose_no_row(sql: &mut Sql) {
    let seed: f64 = sql.one("SELECT random()").unwrap();
    println!("SELECT setseed({seed})");
    sql.run(&format!("SELECT setseed({seed})")).unwrap();
    for (table, rounds) in [("wide", 40), ("parts", 300), ("times", 300), ("unsorted", 200)] {
        sql.run(&format!("DROP TABLE IF EXISTS copy; CREATE TABLE copy AS TABLE {table}")).unwrap();
        is(sql, &format!("SELECT difference('{table}', {rounds})"), "(none)");
    }
    sql.run("DELETE FROM copy WHERE (key_1, key_2, key_3) = (1, 0, 'a')").unwrap();
    is(sql, "SELECT difference('unsorted', 1000) <> 'none'", "(t)");
}

fn only_the_wanted_rows_are_read(sql: &mut Sql) {
    sql.run("CREATE TABLE orders AS SELECT n FROM generate_series(0, 2) n").unwrap();
    for (from, rows) in [
        ("wide WHERE key = 5", 1),
        ("wide WHERE key > 5 AND key <= 2000", 1995),
        ("wide WHERE key = ANY (ARRAY(SELECT generate_series(1, 2000, 2)))", 1000),
        ("orders JOIN wide ON key = n", 3),
        ("orders LEFT JOIN wide ON key = n - 0 LEFT JOIN items ON id = key + 1", 6),
        ("wide WHERE key IN (TABLE orders)", 3),
        ("parts WHERE key_1 LIKE 'a%'", 36),
        ("parts WHERE key_1 = '' AND key_2 = 1 AND NOT key_3", 1),
        ("orders JOIN parts ON key_1 = 'a' AND key_2 = n", 6),
        ("orders JOIN parts ON key_2 = n", 90),
        ("times WHERE key_1 > 'epoch'", 24),
        ("unsorted WHERE key_1 = -1 AND key_2 = 256 AND key_3 = 'a'", 1),
    ] {
        is(sql, &format!("SELECT keys_read($$SELECT * FROM {from}$$)"), &format!("({rows})"));
    }
}

fn no_row_hides_the_others(cluster: &Cluster, sql: &mut Sql) {
    sql.run(
        r#"SELECT put(('p' || n)::bytea, convert_to(t, 'UTF8')) FROM unnest(ARRAY[
            '"\ud83d \ude00\u0000\u0022\\u0041"', '"\ud83d\ude00"', '1e999999', '{',
            repeat('[', 16000) || repeat(']', 16000), '6']) WITH ORDINALITY v(t, n)"#,
    )
    .unwrap();
    sql.run("CREATE DATABASE latin ENCODING LATIN1 LOCALE 'C' TEMPLATE template0").unwrap();
    let mut psql = Psql::start(&cluster.installation, &cluster.servers[0]);
    let latin = format!("\\c latin\nCREATE EXTENSION pgraft; {IMPORT};");
    for (start, emoji) in [(r"\a \t", "😀"), (&latin, r"\ud83d\ude00")] {
        psql.run(&format!("{start}\nSET max_stack_depth = 500; SET client_encoding = UTF8;"));
        for from in ["posts", "pgraft_machine_rows('m', 'posts')"] {
            let text = psql.run(&format!("SELECT left(value #>> '{{}}', 30) FROM {from};"));
            let lines: Vec<&str> = text.lines().collect();
            assert_eq!(lines[..2], [r#"\ud83d \ude00\0"\u0041"#, emoji], "{text}");
            assert!(lines[5] == "6" && lines[7].contains(r#"the key "3""#), "{text}");
        }
    }
}

fn a_statement_has_one_snapshot(sql: &mut Sql) {
    let writing = r"SELECT (SELECT value FROM wide WHERE key = 2900 + n + length(done))
        FROM orders, put('\x01' || int8send(2900 + n), '\x08') done";
    is(sql, writing, "(7) (7) (7)");
    is(sql, writing, "(8) (8) (8)");
    // More statements than a node serves at once end early, or with an error.
    for _ in 0..130 {
        is(sql, "SELECT key FROM wide LIMIT 1", "(0)");
        refused(sql, "SELECT 1 / key FROM wide", "22012", "zero");
    }
}

fn programs_read_as_from_a_local_table(sql: &mut Sql) {
    sql.run(include_str!("statements.sql")).unwrap();
    // `conditions_lose_no_row` has printed and set the seed.
    for _ in 0..60 {
        let program = sql.one::<String>("SELECT drawn_program()").unwrap();
        sql.run(&program).unwrap_or_else(|why| panic!("{program}: {why}"));
    }
    refused(sql, "SELECT same(1, '1', 2)", "P0004", "the machine 2");
    // The planner calls the function for an estimate, with the snapshot of the block.
    sql.run(
        "DO $$ BEGIN PERFORM FROM watched WHERE n = unchanged(); PERFORM advance();
            PERFORM pgraft_kv_compact();
            PERFORM FROM watched WHERE n > unchanged(); END $$",
    )
    .unwrap();
}

const PARALLEL: &str = "SET parallel_setup_cost = 0; SET parallel_tuple_cost = 0; SET jit = off;
    SELECT set_config('test.leader', pg_backend_pid()::text, false)";

/// Waits until the workers of earlier queries have made room.
fn await_workers(sql: &mut Sql) {
    let query = "SELECT count(*) FROM pg_stat_activity WHERE backend_type = 'parallel worker'";
    until("the workers have ended", || (sql.one::<i64>(query).unwrap() == 0).then_some(()));
}

fn parallel_workers_read_as_their_leader(sql: &mut Sql) {
    sql.run(&format!("{PARALLEL}; SET parallel_leader_participation = off")).unwrap();
    for (query, expected) in [
        ("SELECT in_leader(), (TABLE in_workers)", "(1,4)"),
        ("SELECT (TABLE in_workers), (TABLE in_workers), in_leader()", "(4,4,1)"),
        ("SELECT nested(), nested(), in_leader()", "(4,4,1)"),
    ] {
        await_workers(sql);
        is(sql, query, expected);
    }
    sql.run(
        "BEGIN; DECLARE c CURSOR FOR SELECT nested() FROM generate_series(1, 2);
        FETCH c; FETCH c; COMMIT",
    )
    .unwrap();
    refused(sql, "SET pgraft.read_point = 2", "55P02", "cannot be set");
    sql.run("RESET ALL; DROP VIEW seen").unwrap();
}

fn errors_of_the_application_arrive_whole(sql: &mut Sql) {
    for query in [
        "SELECT FROM counter WHERE n = (SELECT refuse())",
        "SELECT FROM pgraft.kv WHERE key = (SELECT refuse()::text)",
        "SELECT FROM wide WHERE key = (SELECT refuse())",
        "SELECT FROM wide WHERE key = (SELECT version FROM pgraft.kv WHERE key = refuse()::text)",
        "UPDATE pgraft.kv SET value = refuse()",
        // The planner calls the function for its estimates.
        "EXPLAIN SELECT FROM parts WHERE key_2 = refuse()",
        "EXPLAIN SELECT FROM counter JOIN pgraft.kv ON key = n::text WHERE version = refuse()",
    ] {
        let error = sql.one::<String>(&format!("SELECT error_of('{query}')")).unwrap();
        assert_eq!(error, "PT401 no d h t c {refuse,error_of}", "{query}");
        refused(sql, query, "PT401", "no");
    }
    sql.run(PARALLEL).unwrap();
    for _ in 0..5 {
        await_workers(sql);
        refused(sql, "SELECT FROM spread WHERE refuse_in_worker(n) = 0", "PT401", "no");
    }
    sql.run("RESET ALL").unwrap();
}

#[test]
#[ignore = "takes more than a minute; scripts/test --all runs it"]
fn a_running_statement_keeps_its_snapshot_but_a_forgotten_cursor_does_not() {
    let cluster = Cluster::start(1);
    let (mut sql, mut idle) = (cluster.connect(0), cluster.connect(0));
    sql.run(&format!("SELECT pgraft_machine_install('m', {}); {IMPORT}", module(TABLES))).unwrap();
    sql.run(concat!(include_str!("machine_tables.sql"), include_str!("statements.sql"))).unwrap();
    idle.run("BEGIN; DECLARE c CURSOR FOR SELECT sql_stable() FROM spread; FETCH c").unwrap();
    let slow = "INSERT INTO sink
        SELECT sql_stable() + advance() + length(pg_sleep(70)::text) + sql_stable()";
    sql.ask_within(slow, Duration::from_secs(300)).unwrap();
    refused(&mut idle, "FETCH c", "57014", "a minute");
}

fn statistics_prevent_a_quadratic_join(sql: &mut Sql) {
    let rows = r"pair('\x02' || key_string('big') || i64key(n) || boolsend(true), '')";
    sql.run(&format!(
        "SELECT pgraft_call('m', string_agg({rows}, '')) FROM generate_series(1, 3000) n"
    ))
    .unwrap();
    sql.run("ANALYZE parts").unwrap();
    let join = "EXPLAIN SELECT FROM parts a (t, n) WHERE t = 'big'
        AND NOT EXISTS (SELECT FROM parts b (t, n) WHERE t = 'big' AND b.n / 2 = a.n)";
    let plan = sql.ask(join).unwrap();
    assert!(!plan.contains("Nested Loop"), "{plan}");
}

fn privileges_and_mistakes(sql: &mut Sql) {
    refused(sql, "DELETE FROM wide", "0A000", "cannot delete");
    refused(sql, "TABLE wide FOR UPDATE", "0A000", "cannot lock");
    refused(sql, &IMPORT.replace(" m ", " other "), "42704", "no machine");
    refused(sql, &IMPORT.replace(" m ", " auth "), "42501", "not shown");
    for (change, code, words) in [
        ("OPTIONS (SET machine 'auth')", "42501", "not shown"),
        ("OPTIONS (DROP machine)", "22023", "lacks the option"),
        ("OPTIONS (tabel 'x')", "22023", "tabel"),
        ("ALTER key TYPE text", "HV004", "numeric"),
    ] {
        refused(sql, &format!("ALTER FOREIGN TABLE wide {change}; TABLE wide"), code, words);
    }
    sql.run(
        "CREATE ROLE clerk IN ROLE pgraft_writer; GRANT CREATE ON SCHEMA public TO clerk;
        CREATE VIEW one AS SELECT value FROM wide WHERE key = 1; GRANT SELECT ON wide, one TO clerk;
        PREPARE kept AS TABLE wide; EXECUTE kept; SET ROLE clerk",
    )
    .unwrap();
    for statement in ["TABLE wide", "EXECUTE kept", "CREATE VIEW v AS TABLE wide; TABLE v", IMPORT]
    {
        refused(sql, statement, "42501", "the tables of state machine");
    }
    is(sql, "TABLE one", "(7)");
    sql.run("RESET ROLE; GRANT ALL ON FUNCTION pgraft_machine_rows TO clerk").unwrap();
    sql.run("SET ROLE clerk; EXECUTE kept; RESET ROLE").unwrap();
}

fn an_upgrade_keeps_or_refuses_each_column(sql: &mut Sql) {
    let tables = TABLES
        .replace(r#""fee", "format": "u32""#, r#""cost", "aliases": ["fee"], "format": "u64""#)
        .replace("[9]}", r#"[9]}, {"name": "added", "format": "u8", "default": [3]}"#)
        .replace(r#""id", "format": "u8key""#, r#""no", "aliases": ["id"], "format": "u8key""#)
        .replace("state", "phase")
        .replace("f64", "i64le")
        .replace("posts", "notes");
    sql.run(&format!(
        "PREPARE old AS SELECT xmin_ FROM items; EXECUTE old;
        BEGIN; DECLARE early CURSOR FOR SELECT state FROM items;
        SELECT pgraft_machine_upgrade_anyway('m', {}, true)",
        module(&tables)
    ))
    .unwrap();
    assert_eq!(sql.one::<String>("FETCH early").unwrap(), "open");
    sql.run("COMMIT").unwrap();
    refused(sql, "EXECUTE old", "HV004", "int8");
    refused(sql, "SELECT state FROM items", "HV005", "no field \"state\"");
    refused(sql, "TABLE posts", "HV00R", "no table \"posts\"");
    sql.run("ALTER TABLE items ADD added bigint, DROP at; ALTER TABLE items RENAME id TO n")
        .unwrap();
    is(sql, "SELECT fee, added FROM items WHERE n = 1", "(9,3)");
    sql.run("SELECT pgraft_machine_remove('m')").unwrap();
    refused(sql, "TABLE wide", "42704", "no machine");
}
