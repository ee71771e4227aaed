//! Tests sessions that remember the grants of prefixes.
#![allow(clippy::unwrap_used, reason = "a statement that fails fails the test")]

use std::time::Duration;

use pgraft_cluster_tests::{Cluster, Sql, until};

const WRITES: [&str; 9] = [
    "SELECT pgraft_kv_delete('app/a')",
    "SELECT pgraft_kv_put('app/a', '1')",
    "SELECT pgraft_kv_compare_and_set('app/a', '1', '1')",
    r#"SELECT pgraft_kv_txn('[]', '[{"put":{"key":"app/a","value":"1"}}]')"#,
    r#"SELECT pgraft_kv_txn('[{"key":"app/a","value":""}]', '[]', '[{"delete":{"key":"app/b"}}]')"#,
    "UPDATE pgraft.kv SET value = '1' WHERE key = 'app/a'",
    "SELECT pgraft_xact_lock('app/free')",
    "SELECT pgraft_try_lock('app/taken')",
    "SELECT pgraft_lock('app/own' || pg_backend_pid())",
];
const READS: [&str; 5] = [
    "SELECT * FROM pgraft_kv_history('app/')",
    "SELECT pgraft_kv_get('app/a')",
    "SELECT pgraft_kv_exists('app/a')",
    "SELECT * FROM pgraft_kv_range('app/')",
    "SELECT * FROM pgraft.kv WHERE key = 'app/a'",
];
/// These read current data, whatever the session has set.
const CURRENT_READS: [&str; 2] = [
    r#"SELECT pgraft_kv_txn('[]', '[{"get":{"key":"app/a"}}]')"#,
    "SELECT pgraft_elected('app/taken')",
];
const GRANT: &str = "SELECT pgraft_grant('app', 'app/', 'write')";
const REVOKE: &str = "SELECT pgraft_revoke('app', 'app/')";

/// Lets the session remember the grant, ends the grant, and expects a refusal.
fn check_end(admin: &mut Sql, app: &mut Sql, consistency: &str, (end, statement): (&str, &str)) {
    admin.run(GRANT).unwrap();
    app.run("RESET pgraft.read_consistency; SELECT pgraft_kv_get('app/a')").unwrap();
    app.run(statement).unwrap();
    app.run(&format!("SELECT pgraft_kv_revision(); SET pgraft.read_consistency = {consistency}"))
        .unwrap();
    app.run(statement).unwrap();
    let changes = "SELECT count(*) FROM pgraft_kv_history('app/')";
    let before: i64 = admin.one(changes).unwrap();
    admin.run(end).unwrap();
    assert_eq!(app.refused(statement).code, "42501", "{consistency}: {statement}");
    assert_eq!(admin.one::<i64>(changes).unwrap(), before, "{statement}");
}

#[test]
fn a_remembered_grant_ends_at_once_on_all_servers() {
    let cluster = Cluster::start(3);
    (0..3).for_each(|server| cluster.connect(server).run("CREATE ROLE app").unwrap());
    let leader = cluster.leader();
    let mut admin = cluster.connect((leader + 1) % 3);
    admin.run("SELECT pgraft_lock('app/taken')").unwrap();
    for server in [leader, (leader + 2) % 3] {
        let mut app = cluster.connect(server);
        app.run("SET ROLE app").unwrap();
        let mut check = |how, case| check_end(&mut admin, &mut app, how, case);
        for statement in WRITES {
            check("stale", (REVOKE, statement));
            check("lease", ("SELECT pgraft_grant('app', 'app/', 'read')", statement));
        }
        for statement in READS {
            check("linearizable", (REVOKE, statement));
            check("lease", (REVOKE, statement));
        }
        CURRENT_READS.into_iter().for_each(|statement| check("stale", (REVOKE, statement)));
    }
}

#[test]
fn a_remembered_grant_serves_only_its_role_and_lowers_no_limit() {
    let cluster = Cluster::start(1);
    let (mut admin, mut sql) = (cluster.connect(0), cluster.connect(0));
    admin.run(&format!("CREATE ROLE app; CREATE ROLE member IN ROLE app; {GRANT}")).unwrap();
    sql.run("SET pgraft.read_consistency = lease; SELECT pgraft_kv_get('secret')").unwrap();
    sql.run("SET ROLE member").unwrap();
    (0..2).for_each(|_| sql.put("app/a", "1").unwrap());
    assert_eq!(sql.get("app/a").unwrap().unwrap(), "1");
    assert_eq!(sql.get("secret").unwrap_err().code, "42501", "although the cache has it");
    let conditional = "SELECT count(*) FROM pgraft_get_log(1, 1000) WHERE command ? 'txn'";
    assert_eq!(admin.one::<i64>(conditional).unwrap(), 2, "each put checks the grant itself");
    let cursor = "BEGIN; DECLARE c CURSOR FOR
        SELECT (SELECT value FROM pgraft.kv WHERE key = 'app/' || n) FROM generate_series(1, 3) n;
        FETCH c; SET LOCAL ROLE pg_monitor; FETCH ALL c; END";
    sql.run(cursor).expect("a cursor keeps its role");
    admin.run("REVOKE app FROM member").unwrap();
    assert_eq!(sql.get("app/a").unwrap_err().code, "42501");
    assert_eq!(sql.put("app/a", "2").unwrap_err().code, "42501");

    admin.run(&format!("SELECT pgraft_grant('app', 'a', 'write'); {REVOKE}")).unwrap();
    sql.run("SET ROLE app").unwrap();
    sql.put("app/a", "another grant permits it").unwrap();
    assert_eq!(sql.refused("SELECT pgraft_kv_put('app/a', '', 77)").code, "42704");
    let put = |bytes| format!("SELECT pgraft_kv_put('app/a', repeat('x', {bytes}))");
    let sizes: Vec<usize> = (0..4 << 20).collect();
    let longest = sizes.partition_point(|bytes| admin.run(&put(*bytes)).is_ok()) - 1;
    sql.run(&put(longest)).unwrap();
}

#[test]
fn a_running_statement_loses_its_grant() {
    let cluster = Cluster::start(1);
    let (mut admin, mut app) = (cluster.connect(0), cluster.connect(0));
    admin.run(&format!("CREATE ROLE app; {GRANT}; SELECT pg_advisory_lock(2)")).unwrap();
    app.run("SET ROLE app").unwrap();
    app.send(
        "INSERT INTO pgraft.kv (key, value)
         SELECT 'app/' || n, pg_advisory_xact_lock(n)::text FROM generate_series(1, 2) n",
    );
    let waits = "SELECT EXISTS (SELECT FROM pg_locks WHERE NOT granted)";
    until("the second row waits", || admin.one::<bool>(waits).unwrap().then_some(()));
    admin.run(&format!("{REVOKE}; SELECT pg_advisory_unlock(2)")).unwrap();
    assert_eq!(app.receive(Duration::from_secs(60)).unwrap_err().code, "42501");
    assert_eq!(admin.get("app/2").unwrap(), None);

    admin.run(GRANT).unwrap();
    app.put("app/a", "").unwrap();
    admin.run(REVOKE).unwrap();
    assert_eq!(app.refused("SELECT pgraft_lock('app/a')").code, "42501");
    assert_eq!(admin.one::<i64>("SELECT count(*) FROM pgraft_get_leases()").unwrap(), 0);
}
