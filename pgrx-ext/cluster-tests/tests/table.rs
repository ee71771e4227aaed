//! Tests that `pgraft.kv` and the functions that list keys behave as a table does.
#![allow(clippy::unwrap_used, reason = "a statement that fails fails the test")]

use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use pgraft_cluster_tests::{Cluster, Installation, Psql, Server, Sql, free_ports};

const ALL: &str = "SELECT coalesce(string_agg(key || '=' || value, ' '), '') FROM pgraft.kv";

fn fill(sql: &mut Sql, prefix: &str, keys: i32) {
    let rows = format!("SELECT '{prefix}' || lpad(n::text, 5, '0'), n FROM generate_series");
    sql.run(&format!("INSERT INTO pgraft.kv {rows}(1, {keys}) n")).unwrap();
}

fn plan(sql: &mut Sql, statement: &str) -> String {
    let lines = sql.rows(&format!("EXPLAIN (ANALYZE, COSTS OFF) {statement}")).unwrap();
    lines.iter().map(|line| line.get::<_, String>(0) + "\n").collect()
}

fn revision(sql: &mut Sql) -> i64 {
    sql.one("SELECT pgraft_kv_revision()").unwrap()
}

#[test]
fn a_statement_reads_one_revision() {
    let cluster = Cluster::start(3);
    let (mut writer, mut sql) = (cluster.connect(0), cluster.connect(1));
    sql.run(
        "INSERT INTO pgraft.kv VALUES ('a', 100), ('b', 0);
        CREATE FUNCTION value_of(k text) RETURNS int STABLE LANGUAGE plpgsql
        AS 'BEGIN RETURN (SELECT value FROM pgraft.kv WHERE key = k); END'",
    )
    .unwrap();
    let is_done = AtomicBool::new(false);
    let sums = thread::scope(|scope| {
        scope.spawn(|| {
            let transfer = "UPDATE pgraft.kv
                SET value = value::int + CASE key WHEN 'a' THEN -1 ELSE 1 END";
            while !is_done.load(Ordering::Relaxed) {
                writer.run(transfer).unwrap();
            }
        });
        let statements = [
            "SELECT (SELECT value::int FROM pgraft.kv WHERE key = 'a' AND pg_sleep(0.01)::text = '')
                + (SELECT value::int FROM pgraft.kv WHERE key = 'b')",
            "SELECT value_of('a') + length(pg_sleep(0.01)::text) + value_of('b')",
            "SELECT sum(value::int)::int FROM (VALUES ('a'), ('b')) v (key)
                JOIN pgraft.kv USING (key)",
        ];
        let sums: Vec<_> =
            statements.iter().cycle().take(150).map(|it| sql.one::<i32>(it)).collect();
        is_done.store(true, Ordering::Relaxed);
        sums
    });
    assert_eq!(sums, vec![Ok(100); 150]);
    assert!(sql.one::<i32>("SELECT value_of('b')").unwrap() > 10, "canary: the keys were changed");
}

#[test]
fn a_cursor_keeps_its_revision_or_fails() {
    let cluster = Cluster::start(1);
    let (mut sql, mut other) = (cluster.connect(0), cluster.connect(0));
    fill(&mut sql, "k", 10_000);
    let open = |name| format!("DECLARE {name} CURSOR FOR TABLE pgraft.kv; FETCH 1 FROM {name}");
    sql.run(&format!("BEGIN; {}; {}", open("one"), open("two"))).unwrap();
    other.run("SELECT pgraft_kv_delete('k10000'), pgraft_kv_put('z', '')").unwrap();
    let rest = sql.rows("FETCH ALL FROM one").unwrap();
    assert_eq!((rest.len(), rest[9998].get(0)), (9999, "k10000"));
    other.run("SELECT pgraft_kv_compact()").unwrap();
    assert_eq!(sql.refused("FETCH ALL FROM two").code, "40001");
}

#[test]
fn a_statement_goes_on_after_a_compaction_if_its_reads_agree_with_one_revision() {
    let cluster = Cluster::start(1);
    let mut sql = cluster.connect(0);
    sql.run(
        "CREATE FUNCTION read(pattern text) RETURNS text STABLE LANGUAGE sql AS $$
            SELECT coalesce(string_agg(value, ''), '-') FROM pgraft.kv
            WHERE key = pattern OR key ^@ substring(pattern FROM '(.*)%') $$;
        CREATE FUNCTION change(keys text) RETURNS text LANGUAGE sql AS $$
            SELECT CASE WHEN key ^@ '-' THEN pgraft_kv_delete(ltrim(key, '-'))::text
                ELSE pgraft_kv_put(key, '2')::text END FROM string_to_table(keys, ' ') key;
            SELECT left(pgraft_kv_compact()::text, 0) $$",
    )
    .unwrap();
    for (before, changed, after, expected) in [
        ("a", "z", "a b c b%", Ok("111-1")),
        // The statement stays at its revision.
        ("a", "a", "a b", Ok("111")),
        ("c", "c", "c b", Ok("--1")),
        // It moves to the current one.
        ("a", "b c", "b c a", Ok("1221")),
        ("a%", "-b", "b", Ok("1-")),
        // Neither fits.
        ("a", "a b", "b", Err("40001")),
        ("a", "a -b", "b", Err("40001")),
        ("a%", "-a b", "b", Err("40001")),
        ("c%", "cc bb", "b%", Err("40001")),
    ] {
        sql.run("DELETE FROM pgraft.kv; INSERT INTO pgraft.kv VALUES ('a', '1'), ('b', '1')")
            .unwrap();
        let after = after.replace(' ', "') || read('");
        let query = format!("SELECT read('{before}') || change('{changed}') || read('{after}')");
        let found = sql.one::<String>(&query);
        assert_eq!(found.as_deref().map_err(|it| &*it.code), expected, "{query}");
    }
}

#[test]
fn a_statement_reads_only_the_keys_that_its_conditions_allow() {
    let cluster = Cluster::start(1);
    let mut sql = cluster.connect(0);
    ["a/", "app/", "z/"].iter().for_each(|prefix| fill(&mut sql, prefix, 100));
    sql.run(
        "CREATE ROLE app; SELECT pgraft_grant('app', 'app/', 'write');
        CREATE TABLE wanted AS SELECT 'app/0000' || n AS key FROM generate_series(1, 3) n;
        ANALYZE wanted; GRANT ALL ON wanted TO app; SET ROLE app",
    )
    .unwrap();
    let failure = sql.refused("TABLE pgraft.kv");
    assert!(failure.code == "42501" && failure.detail.contains("COLLATE"), "canary: {failure}");
    for (rest, keys) in [
        ("JOIN wanted USING (key)", 3),
        ("RIGHT JOIN wanted USING (key)", 3),
        ("WHERE key IN (TABLE wanted)", 3),
        ("WHERE key = ANY (ARRAY(TABLE wanted))", 3),
        ("WHERE key = 'app/00001' OR key = 'app/00002' OR key = 'app/00001'", 2),
        ("WHERE key = 'app/00050' OR key ^@ 'app/0000'", 10),
        ("WHERE key COLLATE \"C\" >= 'app/00010' AND key COLLATE \"C\" < 'app/00020'", 10),
        ("WHERE key >= 'app/00010' AND 'app/00020' > key", 10),
        ("WHERE key BETWEEN 'app/00010' AND 'app/00020'", 11),
        ("WHERE key > 'app/00098' AND key LIKE 'app/%'", 2),
        ("WHERE starts_with(key, 'app/0001')", 10),
    ] {
        let statement = format!("SELECT count(*) FROM pgraft.kv {rest}");
        assert_eq!(sql.one::<i64>(&statement), Ok(keys), "{statement}");
        let plan = plan(&mut sql, &statement);
        assert!(plan.contains(&format!("Keys Read: {keys}\n")), "{plan}");
        assert!(plan.contains("Values: not read") && !plan.contains("Keys: all"), "{plan}");
    }
    sql.run("UPDATE pgraft.kv SET value = 'x' FROM wanted WHERE kv.key = wanted.key").unwrap();
    sql.run("RESET ROLE").unwrap();
    let plan = plan(&mut sql, "DELETE FROM pgraft.kv WHERE value = 'x' OR key = 'a/00001'");
    assert!(plan.contains("Keys: all") && plan.contains("Keys Read: 300"), "{plan}");
    assert_eq!(sql.one::<i64>("SELECT count(*) FROM pgraft.kv").unwrap(), 296);
}

/// In most collations, `B` is between `a` and `c`, unlike in the order of the store.
#[test]
fn conditions_find_the_same_rows_as_in_a_table() {
    let cluster = Cluster::start(1);
    let mut sql = cluster.connect(0);
    sql.run(
        "CREATE COLLATION words (provider = icu, locale = 'en');
        CREATE COLLATION caseless
            (provider = icu, locale = 'en-u-ks-level2', deterministic = false);
        CREATE TABLE plain AS SELECT unnest('{a,A,B,b,b/1,b0,c,ä,é/1,z,_,%}'::text[]) AS key;
        INSERT INTO pgraft.kv SELECT key, '' FROM plain",
    )
    .unwrap();
    for condition in [
        "key COLLATE words >= 'a' AND key COLLATE words < 'c'",
        "key COLLATE caseless = 'a'",
        "key COLLATE caseless IN ('a', 'b')",
        "key > 'b' AND key <= 'é/1' OR key < 'B'",
        "key ~>=~ 'b' AND key ~<~ 'b0'",
        "key = NULL OR key = '' OR key >= NULL OR key > '' AND key < 'a'",
        "key <> ALL ('{a,b}') AND NOT key ^@ 'b'",
        "starts_with('b/12', key) OR 'b0' ^@ key",
        "key = ANY ('{a,NULL,z}') OR key LIKE '\\_' OR key LIKE 'b_1'",
        "key = lower(key) AND key > repeat('b', 2000)",
    ] {
        let mut keys = |table: &str| {
            let rows = format!("SELECT key FROM {table} WHERE {condition} ORDER BY 1");
            sql.one::<Vec<String>>(&format!("SELECT ARRAY({rows})")).unwrap()
        };
        assert_eq!(keys("pgraft.kv"), keys("plain"), "{condition}");
    }
}

#[test]
fn a_statement_within_the_limits_of_a_transaction_takes_effect_wholly_or_not_at_all() {
    let cluster = Cluster::start(1);
    let mut sql = cluster.connect(0);
    sql.run("INSERT INTO pgraft.kv VALUES ('a', 1), ('b', 0), ('c', 3)").unwrap();
    for (statement, code) in [
        ("INSERT INTO pgraft.kv VALUES ('new', 1), ('c', 1)", "23505"),
        ("INSERT INTO pgraft.kv VALUES ('new', 1), ('new', 2)", "23505"),
        ("INSERT INTO pgraft.kv VALUES ('new', 1), (NULL, 1)", "23502"),
        (
            "INSERT INTO pgraft.kv SELECT 'n' || n, 1 / (128 - n) FROM generate_series(1, 128) n",
            "22012",
        ),
        ("UPDATE pgraft.kv SET value = 6 / value::int", "22012"),
        ("UPDATE pgraft.kv SET key = 'same'", "23505"),
        ("DELETE FROM pgraft.kv WHERE 1 / value::int > 0", "22012"),
        ("COPY pgraft.kv (key, value) FROM PROGRAM 'echo new,1; echo a,1' CSV", "23505"),
        ("COPY pgraft.kv (key, value) FROM PROGRAM 'echo new,1; echo a,1,1' CSV", "22P04"),
    ] {
        assert_eq!(sql.refused(statement).code, code, "{statement}");
        assert_eq!(sql.one::<String>(ALL).unwrap(), "a=1 b=0 c=3", "{statement}");
    }
    let mut psql = Psql::start(&cluster.installation, &cluster.servers[0]);
    let script = "\\pset format unaligned \\pset tuples_only on
        INSERT INTO pgraft.kv VALUES ('a', 9), ('d', 4), ('d', 5) ON CONFLICT DO NOTHING
            RETURNING key, value, version;
        UPDATE pgraft.kv SET value = value || n FROM generate_series(1, 2) n WHERE key < 'c'
            RETURNING key, value, version;
        UPDATE pgraft.kv SET key = key || 'x' WHERE key = 'c' RETURNING key, value, version;
        DELETE FROM pgraft.kv WHERE key = 'd' RETURNING key, value;";
    let printed = psql.run(script).lines().skip(1).collect::<Vec<_>>().join(" ");
    assert_eq!(printed, "d|4|1 INSERT 0 1 a|11|2 b|01|2 UPDATE 2 cx|3|1 UPDATE 1 d|4 DELETE 1");
    let changing = "UPDATE pgraft.kv SET value = pgraft_kv_put('b', 'other')";
    assert_eq!(sql.refused(changing).code, "40001");
    assert_eq!(sql.one::<String>(ALL).unwrap(), "a=11 b=other cx=3");
}

#[test]
fn large_statements_write_batches_and_listings_return_every_key() {
    let cluster = Cluster::start(1);
    let mut sql = cluster.connect(0);
    let before = revision(&mut sql);
    fill(&mut sql, "k", 128 * 80);
    sql.run("COPY pgraft.kv (key, value) FROM PROGRAM 'seq -f c%g,1 1280' CSV").unwrap();
    assert_eq!(revision(&mut sql) - before, 90);
    // These need more than one page and more than one request, by their bytes.
    sql.run(
        "INSERT INTO pgraft.kv SELECT rpad('l' || n, 1024, 'x'), repeat('v', 300000)
        FROM generate_series(1, 20) n",
    )
    .unwrap();
    for listing in [
        "SELECT count(DISTINCT key) FROM pgraft.kv",
        "SELECT count(value) FROM pgraft.kv",
        "SELECT count(*) FROM pgraft_kv_range('')",
        "SELECT count(*) FROM pgraft_kv_history('', max => 100000)",
        "SELECT json_array_length(pgraft_kv_list_keys()::json)::bigint",
    ] {
        assert_eq!(sql.one::<i64>(listing), Ok(128 * 90 + 20), "{listing}");
    }
    // The statement does not see its own rows.
    sql.run("INSERT INTO pgraft.kv SELECT 'z' || key, '' FROM pgraft.kv WHERE length(key) < 9")
        .unwrap();
    assert_eq!(sql.one::<i64>("SELECT count(*) FROM pgraft.kv").unwrap(), 2 * 128 * 90 + 20);
    let rows = "SELECT 'n' || least(n, 299), '' FROM generate_series(1, 300) n";
    let failure = sql.refused(&format!("INSERT INTO pgraft.kv {rows}"));
    assert!(failure.detail.contains("first 256 rows stay changed"), "{failure}");
    sql.run("DELETE FROM pgraft.kv").unwrap();
    assert_eq!(sql.one::<String>(ALL).unwrap(), "");
}

#[test]
fn the_history_returns_whole_revisions() {
    let cluster = Cluster::start(1);
    let mut sql = cluster.connect(0);
    ["a", "b", "c"].iter().for_each(|prefix| fill(&mut sql, prefix, 3));
    for max in 1..10 {
        let (mut since, mut changes) = (1, 0);
        let next = |since| format!("SELECT revision FROM pgraft_kv_history('', {since}, {max})");
        while let rows @ [.., last] = &sql.rows(&next(since)).unwrap()[..] {
            (since, changes) = (last.get::<_, i64>(0) + 1, changes + rows.len());
        }
        assert_eq!(changes, 9, "max => {max}");
    }
}

#[test]
fn a_foreign_table_of_a_user_works_or_gets_an_error() {
    let cluster = Cluster::start(1);
    let mut sql = cluster.connect(0);
    sql.put("a", "1").unwrap();
    let numbers = "a bigint, b bigint, c bigint, d bigint";
    for columns in [
        "key text, value jsonb".to_owned(),
        format!("key text, value jsonb, {numbers}"),
        format!("key int, value text, {numbers}"),
        format!("key text, value text, {numbers}, more text"),
        "key text, value text, a text, b text, c text, d text".to_owned(),
    ] {
        sql.run(&format!("CREATE FOREIGN TABLE own ({columns}) SERVER pgraft")).unwrap();
        for statement in ["TABLE own", "INSERT INTO own VALUES ('1', '1')", "DELETE FROM own"] {
            assert_eq!(sql.refused(statement).code, "HV004", "{columns}: {statement}");
        }
        sql.run("DROP FOREIGN TABLE own").unwrap();
    }
    sql.run(&format!(
        "CREATE TABLE parts (key text, value text, {numbers}) PARTITION BY RANGE (key);
        CREATE TABLE low PARTITION OF parts FOR VALUES FROM ('0') TO ('9');
        CREATE FOREIGN TABLE own PARTITION OF parts DEFAULT SERVER pgraft;
        INSERT INTO parts VALUES ('1', 'local'), ('b', '2');
        UPDATE parts SET value = value || '!';
        CREATE FUNCTION mark() RETURNS trigger LANGUAGE plpgsql
        AS 'BEGIN NEW.value = NEW.value || ''?''; RETURN NEW; END';
        CREATE TRIGGER mark BEFORE INSERT OR UPDATE ON own FOR EACH ROW EXECUTE FUNCTION mark();
        INSERT INTO own VALUES ('c', '3'); UPDATE own SET value = 4 WHERE key = 'a'"
    ))
    .unwrap();
    assert_eq!(sql.one::<String>(ALL).unwrap(), "a=4? b=2! c=3?");
    cluster.assert_never_crashed();
}

#[test]
fn a_put_right_after_the_first_start_waits_for_the_node() {
    let installation = Installation::default_major();
    let address = format!("127.0.0.1:{}", free_ports(1)[0]);
    let settings = [
        ("shared_preload_libraries", "pgraft"),
        ("pgraft.name", "one"),
        ("pgraft.listen_address", &address),
        ("pgraft.initial_cluster", &format!("one={address}")),
        ("pgraft.request_timeout", "50s"),
    ];
    let mut server = Server::create(&installation, "one", &settings);
    server.start(&installation);
    let mut sql = server.connect();
    sql.run("CREATE EXTENSION pgraft; SELECT pgraft_kv_put('a', '1')").unwrap();
    // Programs on a standby rely on this.
    sql.run("BEGIN READ ONLY; SELECT pgraft_kv_put('b', '2'); ROLLBACK").unwrap();
    assert_eq!(sql.one::<String>(ALL).unwrap(), "a=1 b=2");
}
