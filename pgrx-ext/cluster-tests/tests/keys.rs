//! Tests the SQL interface of the key-value store: the table pgraft.kv, transactions, leases,
//! notifications and privileges.
#![allow(clippy::unwrap_used, reason = "a statement that fails fails the test")]

use pgraft_cluster_tests::{Cluster, Psql, Sql, until};

fn text(sql: &mut Sql, statement: &str) -> String {
    sql.one::<Option<String>>(statement).unwrap().unwrap_or_default()
}

/// In the C extension, if a program wrote more than 100 keys at once, writes failed.
#[test]
fn the_table_reads_only_the_wanted_keys_and_loses_no_update() {
    let cluster = Cluster::start(3);
    let leader = cluster.leader();
    let (mut sql, mut other) = (cluster.connect((leader + 1) % 3), cluster.connect(leader));
    sql.run(
        "INSERT INTO pgraft.kv (key, value)
             SELECT 'app/' || i, i::text FROM generate_series(1, 300) i;
         INSERT INTO pgraft.kv (key, value) VALUES ('other', 'x')",
    )
    .unwrap();
    assert_eq!(
        other.get("app/7").unwrap().as_deref(),
        Some("7"),
        "the other servers have the rows"
    );
    conditions_limit_the_keys_that_are_read(&mut sql);
    assert_eq!(
        sql.refused("INSERT INTO pgraft.kv (key, value) VALUES ('other', 'y')").code,
        "23505"
    );
    assert_eq!(sql.refused("INSERT INTO pgraft.kv (key) VALUES ('new')").code, "23502");
    let added = "INSERT INTO pgraft.kv (key, value) VALUES ('other', 'y'), ('app/301', '301')
        ON CONFLICT DO NOTHING RETURNING key";
    assert_eq!(text(&mut sql, added), "app/301", "the other key exists");
    let deleted = "DELETE FROM pgraft.kv WHERE key = 'app/300' RETURNING value || '/' || version";
    assert_eq!(text(&mut sql, deleted), "300/1", "the whole row is returned");
    let changed = "UPDATE pgraft.kv SET value = value || '!' WHERE key = 'other' RETURNING value";
    assert_eq!(text(&mut sql, changed), "x!");
    sql.run("UPDATE pgraft.kv SET key = 'renamed' WHERE key = 'other'").unwrap();
    assert_eq!(
        (sql.get("other").unwrap(), sql.get("renamed").unwrap().as_deref()),
        (None, Some("x!"))
    );
    // `slow` changes the row after the statement has read it, as another session could.
    sql.run(
        "CREATE FUNCTION slow(value text) RETURNS text VOLATILE LANGUAGE plpgsql AS $$
         BEGIN PERFORM pgraft_kv_put('renamed', 'theirs'); RETURN value; END $$",
    )
    .unwrap();
    let failure = sql.refused("UPDATE pgraft.kv SET value = slow(value) WHERE key = 'renamed'");
    assert_eq!(failure.code, "40001", "{failure}");
    assert_eq!(sql.get("renamed").unwrap().as_deref(), Some("theirs"), "no update is lost");
    reads_one_revision_and_locks_nothing(&mut sql);
    // The history is deleted after the statement has read the first rows.
    sql.run(
        "CREATE FUNCTION compacting(value text) RETURNS text VOLATILE LANGUAGE plpgsql AS $$
         BEGIN
             IF value = '100' THEN PERFORM pgraft_kv_compact(pgraft_kv_revision()); END IF;
             RETURN value;
         END $$;
         UPDATE pgraft.kv SET value = compacting(value) || '!' WHERE key ^@ 'app/'",
    )
    .unwrap();
    let unchanged = "SELECT count(*) FROM pgraft.kv WHERE key ^@ 'app/' AND value NOT LIKE '%!'";
    assert_eq!(sql.one::<i64>(unchanged).unwrap(), 0);
    sql.run("DELETE FROM pgraft.kv WHERE key ^@ 'app/'").unwrap();
    assert_eq!(text(&mut other, "SELECT pgraft_kv_list_keys()"), r#"[ "renamed" ]"#);
    cluster.assert_never_crashed();
}

fn conditions_limit_the_keys_that_are_read(sql: &mut Sql) {
    for (condition, rows) in [
        ("key = 'app/7'", 1),
        ("key = ANY (ARRAY['app/7', 'other', 'missing', NULL])", 2),
        ("key ^@ 'app/29'", 11),
        ("key LIKE 'app/29%'", 11),
        (r"key LIKE 'app\/29%'", 11),
        (r"key LIKE 'app\/29'", 1),
        ("key = (SELECT 'oth' || 'er')", 1),
        ("key = NULL", 0),
        ("true", 301),
    ] {
        let plan = sql.rows(&format!("EXPLAIN ANALYZE SELECT * FROM pgraft.kv WHERE {condition}"));
        let plan: Vec<String> = plan.unwrap().iter().map(|row| row.get(0)).collect();
        let read_more = plan.iter().any(|line| line.contains("Rows Removed by Filter"));
        assert!(!read_more, "{condition} read more keys than it needs: {plan:?}");
        let count = format!("SELECT count(*) FROM pgraft.kv WHERE {condition}");
        assert_eq!(sql.one::<i64>(&count).unwrap(), rows, "{condition}");
    }
    let failure = "SELECT * FROM pgraft.kv
        WHERE key = (SELECT 1 / count(*) FROM pg_class WHERE relname = '')::text";
    assert_eq!(sql.refused(failure).code, "22012", "the value of a condition can fail");
    // Canary: a condition on another column cannot limit the keys.
    let plan = sql.rows("EXPLAIN ANALYZE SELECT * FROM pgraft.kv WHERE value = 'x'").unwrap();
    let removed = |row: &postgres::Row| row.get::<_, String>(0).contains("Removed by Filter: 300");
    assert!(plan.iter().any(removed));
}

fn reads_one_revision_and_locks_nothing(sql: &mut Sql) {
    // `writing` changes both rows after the statement has read the first one.
    sql.run(
        "CREATE FUNCTION writing(value text) RETURNS text VOLATILE LANGUAGE plpgsql AS $$
         BEGIN
             PERFORM pgraft_kv_txn('[]', '[{\"put\": {\"key\": \"app/1\", \"value\": \"new\"}},
                 {\"put\": {\"key\": \"app/2\", \"value\": \"new\"}}]');
             RETURN value;
         END $$",
    )
    .unwrap();
    let both = "SELECT string_agg(writing(value), ' ') FROM pgraft.kv
        WHERE key IN ('app/1', 'app/2')";
    assert_eq!(text(sql, both), "1 2", "both rows are from the same revision");
    assert_eq!(text(sql, both), "new new", "canary: the function changes them");
    assert_eq!(sql.refused("SELECT * FROM pgraft.kv FOR UPDATE").code, "0A000");
    sql.run("CREATE TABLE other (id int); SELECT 1 FROM pgraft.kv, other FOR UPDATE OF other")
        .unwrap();
}

/// In the C extension, there were no revisions, transactions, leases, ranges and notifications.
#[test]
fn revisions_transactions_and_leases_work_in_sql() {
    let cluster = Cluster::start(1);
    let mut sql = cluster.connect(0);
    let start: i64 = sql.one("SELECT pgraft_kv_revision()").unwrap();
    sql.run("SELECT pgraft_kv_put('a', '1'), pgraft_kv_put('a', '2'), pgraft_kv_delete('a')")
        .unwrap();
    let old = format!("SELECT value FROM pgraft_kv_range('a', revision => {})", start + 1);
    assert_eq!(text(&mut sql, &old), "1");
    let changes = format!(
        "SELECT string_agg(operation || coalesce(value, ''), ' ')
         FROM pgraft_kv_history('a', {start} + 1)"
    );
    assert_eq!(text(&mut sql, &changes), "put1 put2 delete");
    sql.run("SELECT pgraft_kv_put(k, k) FROM unnest('{b,c,d,e}'::text[]) k").unwrap();
    let between = "SELECT string_agg(key, '') FROM pgraft_kv_range('', 'b', 'e', 0, 2)";
    assert_eq!(text(&mut sql, between), "bc");

    let set = |expected: &str, value: &str| {
        format!("SELECT pgraft_kv_compare_and_set('cas', {expected}, {value})")
    };
    for (expected, value, changed) in [
        ("'1'", "'2'", false),
        ("NULL", "'1'", true),
        ("NULL", "'2'", false),
        ("'1'", "NULL", true),
    ] {
        assert_eq!(sql.one::<bool>(&set(expected, value)).unwrap(), changed, "{expected} {value}");
    }
    let txn = r#"SELECT pgraft_kv_txn('[{"key": "b", "value": "b"}, {"key": "x", "version": 0}]',
        '[{"put": {"key": "x", "value": "1"}}, {"delete": {"prefix": "c"}}]')"#;
    assert!(sql.one::<bool>(&format!("SELECT (({txn})->>'succeeded')::boolean")).unwrap());
    assert!(!sql.one::<bool>(&format!("SELECT (({txn})->>'succeeded')::boolean")).unwrap());
    assert_eq!(sql.get("c").unwrap(), None);
    let wrong = sql.refused(r#"SELECT pgraft_kv_txn('[{"key": "b", "valu": "b"}]', '[]')"#);
    assert_eq!(wrong.code, "22023", "{wrong}");

    let lease: i64 = sql.one("SELECT pgraft_lease_grant(2)").unwrap();
    sql.run(&format!("SELECT pgraft_kv_put('leased', '1', {lease})")).unwrap();
    until("the lease ends", || sql.get("leased").unwrap().is_none().then_some(()));
    assert_eq!(sql.refused(&format!("SELECT pgraft_lease_keep_alive({lease})")).code, "42704");
    let bytes =
        "SELECT pgraft_kv_put('bin', '\\xff00'::bytea), pgraft_kv_put('json', '{\"a\":1}'::jsonb)";
    sql.run(bytes).unwrap();
    assert_eq!(sql.one::<Vec<u8>>("SELECT pgraft_kv_get_bytea('bin')").unwrap(), [255, 0]);
    assert_eq!(sql.refused("SELECT pgraft_kv_get('bin')").code, "22021");
    assert_eq!(text(&mut sql, "SELECT pgraft_kv_get_jsonb('json')->>'a'"), "1");
    let txn = r#"SELECT pgraft_kv_txn('[]', '[{"get": {"key": "bin"}}]')#>>'{results,0,0}'"#;
    let binary: String = sql.one(txn).unwrap();
    assert!(binary.contains(r#""value": null"#), "{binary}");
    begins_the_history_after_a_compaction(&mut sql);
    only_an_update_keeps_the_lease(&mut sql);
}

fn only_an_update_keeps_the_lease(sql: &mut Sql) {
    let lease: i64 = sql.one("SELECT pgraft_lease_grant(60)").unwrap();
    let lease_of = "SELECT lease FROM pgraft.kv WHERE key = 'l'";
    for (change, kept) in [
        ("UPDATE pgraft.kv SET value = '2' WHERE key = 'l'", lease),
        ("SELECT pgraft_kv_put('l', '2')", 0),
        ("SELECT pgraft_kv_compare_and_set('l', '1', '2')", 0),
    ] {
        sql.run(&format!("SELECT pgraft_kv_put('l', '1', {lease})")).unwrap();
        sql.run(change).unwrap();
        assert_eq!(sql.one::<i64>(lease_of).unwrap(), kept, "{change}");
        assert_eq!(sql.get("l").unwrap().as_deref(), Some("2"), "canary: {change}");
    }
}

fn begins_the_history_after_a_compaction(sql: &mut Sql) {
    sql.run("SELECT pgraft_kv_put('h', '1'), pgraft_kv_put('h', '2')").unwrap();
    sql.run("SELECT pgraft_kv_compact()").unwrap();
    sql.put("h", "3").unwrap();
    let left = "SELECT string_agg(value, ' ') FROM pgraft_kv_history('h')";
    assert_eq!(text(sql, left), "2 3");
    let failure = sql.refused("SELECT * FROM pgraft_kv_history('h', 1)");
    assert_eq!(failure.code, "55000", "canary: the beginning is deleted");
    assert_eq!(failure.message, "required revision has been compacted");
}

#[test]
fn notifications_arrive_on_every_server_and_continue_from_a_revision() {
    let cluster = Cluster::start(3);
    let leader = cluster.leader();
    let mut writer = cluster.connect(leader);
    for position in 0..3 {
        let mut sql = cluster.connect(position);
        let since: i64 = sql.one("SELECT pgraft_kv_revision()").unwrap();
        writer.put(&format!("w/{position}"), "missed").unwrap();
        sql.run("LISTEN changes").unwrap();
        let watch = format!("SELECT pgraft_watch('w/', {since} + 1, 'changes')");
        sql.run(&watch).unwrap();
        writer.put("unrelated", "1").unwrap();
        writer.run(&format!("SELECT pgraft_kv_delete('w/{position}')")).unwrap();
        let mut received = Vec::new();
        until("both changes arrive", || {
            received.extend(sql.notifications());
            (received.len() >= 2).then_some(())
        });
        for (payload, operation) in received.iter().zip(["put", "delete"]) {
            let wanted = format!(r#"{{"key":"w/{position}","operation":"{operation}","revision":"#);
            assert!(payload.starts_with(&wanted), "{payload} instead of {wanted}");
        }
        assert_eq!(received.len(), 2, "{received:?}");
        assert!(sql.one::<bool>("SELECT pgraft_unwatch('w/', 'changes')").unwrap());
    }
    let mut psql = Psql::start(&cluster.installation, &cluster.servers[0]);
    let watch = "SELECT pgraft_watch('w/', channel => 'late');";
    let output = psql.run(&format!("BEGIN; LISTEN late; {watch} COMMIT;"));
    assert!(output.contains("WARNING: "), "LISTEN has no effect before the commit: {output}");
    let output = psql.run(watch);
    assert!(!output.contains("WARNING: "), "{output}");
    cluster.assert_never_crashed();
}

/// After a restart of the server, all programs connect again and ask for the changes that they have
/// missed.
#[test]
fn a_session_gets_all_changes_if_another_one_gets_them_already() {
    let cluster = Cluster::start(1);
    let (mut first, mut second) = (cluster.connect(0), cluster.connect(0));
    let since = first.one::<i64>("SELECT pgraft_kv_revision()").unwrap() + 1;
    // The notifier reads and sends only one of these changes at a time.
    first
        .run("SELECT pgraft_kv_put('w/' || i, repeat('x', 600000)) FROM generate_series(1, 3) i")
        .unwrap();
    for session in [&mut first, &mut second] {
        session.run("LISTEN changes").unwrap();
        session.run(&format!("SELECT pgraft_watch('w/', {since}, 'changes')")).unwrap();
    }
    let mut received = String::new();
    until("the second session gets all changes", || {
        received.extend(second.notifications());
        ["w/1", "w/2", "w/3"].iter().all(|key| received.contains(key)).then_some(())
    });
    let notifier: i32 = second
        .one("SELECT pid FROM pg_stat_activity WHERE backend_type = 'pgraft notifier'")
        .unwrap();
    reports_a_compaction(&cluster, &mut second, notifier.unsigned_abs());
    // Both sessions have a watch.
    second
        .run("SELECT pgraft_watch(i::text, channel => 'changes') FROM generate_series(3, 512) i")
        .unwrap();
    assert_eq!(second.refused("SELECT pgraft_watch('one more')").code, "53400");
    cluster.assert_never_crashed();
}

/// Deletes the history while the notifier is suspended.
fn reports_a_compaction(cluster: &Cluster, sql: &mut Sql, notifier: u32) {
    let server = &cluster.servers[0];
    let is_idle = "SELECT min(next_revision) > pgraft_kv_revision() FROM pgraft_get_watches()";
    until("all changes are delivered", || sql.one::<bool>(is_idle).unwrap().then_some(()));
    server.signal_child(notifier, libc::SIGSTOP);
    sql.run("SELECT pgraft_kv_put('w/lost', '1'), pgraft_kv_put('w/kept', '1')").unwrap();
    let revision: i64 = sql.one("SELECT pgraft_kv_revision()").unwrap();
    sql.run(&format!("SELECT pgraft_kv_compact({revision})")).unwrap();
    server.signal_child(notifier, libc::SIGCONT);
    let gap = format!(r#"{{"operation":"compacted","revision":{revision}}}"#);
    let mut received = Vec::new();
    until("the later change arrives", || {
        received.extend(sql.notifications());
        received.iter().any(|payload| payload.contains("w/kept")).then_some(())
    });
    assert!(received.contains(&gap), "{received:?} without {gap}");
}

/// In the C extension, every role could change everything, and NULL crashed the server.
#[test]
fn roles_access_only_granted_keys() {
    let cluster = Cluster::start(1);
    let mut sql = cluster.connect(0);
    sql.put("app/a", "1").unwrap();
    sql.put("secret", "1").unwrap();
    sql.run(
        "CREATE ROLE nobody2; CREATE ROLE one IN ROLE pgraft_reader;
         CREATE ROLE two IN ROLE pgraft_writer;
         CREATE ROLE three;
         SELECT pgraft_grant('three', 'app/'), pgraft_grant('three', 'app/w', 'write')",
    )
    .unwrap();
    let reads = ["SELECT pgraft_kv_get('app/a')", "SELECT * FROM pgraft.kv WHERE key = 'app/a'"];
    let all = [
        "SELECT pgraft_kv_get('secret')",
        "SELECT * FROM pgraft.kv",
        "SELECT pgraft_kv_list_keys()",
    ];
    let writes =
        ["SELECT pgraft_kv_put('app/a', '2')", "DELETE FROM pgraft.kv WHERE key = 'app/a'"];
    let part = ["SELECT pgraft_kv_put('app/w', '2')", "SELECT pgraft_lock('app/w')"];
    for (role, allowed, denied) in [
        ("nobody2", vec![], [&reads[..], &all, &writes, &part].concat()),
        ("one", [&reads[..], &all].concat(), [&writes[..], &part].concat()),
        ("three", [&reads[..], &part].concat(), [&all[..], &writes].concat()),
        ("two", [&reads[..], &all, &part, &writes].concat(), vec![]),
    ] {
        sql.run(&format!("SET ROLE {role}")).unwrap();
        for statement in allowed {
            sql.run(statement).unwrap_or_else(|e| panic!("{role}: {statement}: {e}"));
        }
        for statement in denied {
            let failure = sql.refused(statement);
            assert_eq!(failure.code, "42501", "{role}: {statement}: {failure}");
        }
        sql.run("RESET ROLE").unwrap();
    }
    let lease = sql.one::<i64>("SELECT pgraft_lease_grant(30)").unwrap();
    sql.run("SET ROLE one").unwrap();
    let failure = sql.refused(&format!("SELECT pgraft_lease_revoke({lease})"));
    assert_eq!(failure.code, "42501", "a lease without keys belongs to a writer, too");
    sql.run("RESET ROLE").unwrap();
    sql.run("SELECT pgraft_revoke('three', 'app/'); SET ROLE three").unwrap();
    assert_eq!(sql.refused(reads[0]).code, "42501", "a revoked grant ends at once");
}

/// Calls every function with NULLs, extreme values and garbage. The first role has no privileges:
/// nothing may change. The second one may write keys that begin with `fuzz/`: nothing else may
/// change.
///
/// In the C extension, keys and values could contain SQL that was executed.
#[test]
fn random_calls_crash_nothing_and_change_nothing() {
    fuzz(10_000);
}

#[test]
#[ignore = "takes one and a half minutes; scripts/test --all runs it"]
fn a_hundred_thousand_random_calls() {
    fuzz(100_000);
}

fn fuzz(calls_max: u32) {
    const BATCH: u32 = 5_000;
    let cluster = Cluster::start(1);
    let mut sql = cluster.connect(0);
    sql.put("secret", "1").unwrap();
    sql.run("CREATE ROLE plain; CREATE ROLE part; SELECT pgraft_grant('part', 'fuzz/', 'write')")
        .unwrap();
    sql.run(include_str!("fuzz.sql")).unwrap();
    let unchanged = "SELECT pgraft_kv_revision()::text || (SELECT string_agg(m::text, '')
        FROM (SELECT name, sha256, limits FROM pgraft.machines) m) || pgraft_get_nodes_from_raft()";
    let seed = std::env::var("PGRAFT_TEST_SEED").map_or(1, |seed| seed.parse().unwrap());
    println!("PGRAFT_TEST_SEED={seed}");
    let before = text(&mut sql, unchanged);
    let mut calls = 0;
    while calls < calls_max {
        if calls == calls_max / 2 {
            assert_eq!(
                text(&mut sql, unchanged),
                before,
                "a role without privileges changed something"
            );
        }
        let role = if calls < calls_max / 2 { "plain" } else { "part" };
        let run = format!("SET ROLE {role}; CALL fuzz({BATCH}, {seed} + {calls}); RESET ROLE");
        sql.run(&run).unwrap_or_else(|failure| panic!("{role}, {calls} calls: {failure}"));
        calls += BATCH;
    }
    let foreign = "SELECT count(*) FROM pgraft_kv_history('', 1) WHERE NOT key ^@ 'fuzz/'";
    assert_eq!(sql.one::<i64>(foreign).unwrap(), 1, "only the key of this test");
    let own = "SELECT count(*) FROM pgraft_kv_history('fuzz/', 1)";
    assert!(sql.one::<i64>(own).unwrap() > 0, "canary: some calls are allowed and have an effect");
    cluster.assert_never_crashed();
}
