//! Replaces the C extension pgraft 1.0 by this one, with `ALTER EXTENSION pgraft UPDATE`.
#![allow(clippy::unwrap_used, reason = "a statement that fails fails the test")]

use std::collections::BTreeMap;

use pgraft_cluster_tests::{Cluster, Sql, until};

const OLD_SCRIPT: &str = include_str!("../predecessor-1.0.sql");

/// Names of the functions with the types of their arguments and results, and names of the views and
/// tables with their columns.
type SqlInterface = BTreeMap<String, String>;

fn sql_interface(sql: &mut Sql) -> SqlInterface {
    let functions = "SELECT p.oid::regprocedure::text, pg_get_function_result(p.oid)
        FROM pg_depend d JOIN pg_proc p ON d.classid = 'pg_proc'::regclass AND p.oid = d.objid
        WHERE d.deptype = 'e'
            AND d.refobjid = (SELECT oid FROM pg_extension WHERE extname = 'pgraft')";
    let relations = "SELECT c.oid::regclass::text, (SELECT string_agg(attname || ' ' ||
            atttypid::regtype, ', ' ORDER BY attnum) FROM pg_attribute
            WHERE attrelid = c.oid AND attnum > 0)
        FROM pg_depend d JOIN pg_class c ON d.classid = 'pg_class'::regclass AND c.oid = d.objid
        WHERE d.deptype = 'e'
            AND d.refobjid = (SELECT oid FROM pg_extension WHERE extname = 'pgraft')";
    let mut found = SqlInterface::new();
    for statement in [functions, relations] {
        found.extend(sql.rows(statement).unwrap().iter().map(|row| (row.get(0), row.get(1))));
    }
    found
}

#[test]
fn dependent_objects_work_after_the_c_extension_is_replaced() {
    let cluster = Cluster::start(1);
    let scripts = cluster.installation.scripts();
    std::fs::write(scripts.join("pgraft--1.0.sql"), OLD_SCRIPT).unwrap();
    cluster.connect(0).put("before", "1").unwrap();
    cluster.connect(0).run("CREATE DATABASE old").unwrap();
    let mut sql = cluster.servers[0].try_connect("old").unwrap();
    sql.run("CREATE EXTENSION pgraft VERSION '1.0'").unwrap();
    let old = sql_interface(&mut sql);
    assert_eq!(old.len(), 34 + 19 + 3, "the surface of the C extension");
    sql.run(
        "CREATE ROLE app; GRANT EXECUTE ON FUNCTION pgraft_is_leader() TO app;
         CREATE VIEW config AS SELECT pgraft_kv_get('before') AS value;
         CREATE VIEW members AS SELECT n.port, m.status, h.health
             FROM pgraft_get_nodes() n, pgraft.member_list m, pgraft.cluster_health h",
    )
    .unwrap();

    sql.run("ALTER EXTENSION pgraft UPDATE").unwrap();
    let value = sql.one::<String>("SELECT value FROM config").unwrap();
    assert_eq!(value, "1", "a user's view calls the new function, and the key is there");
    assert_eq!(sql.one::<String>("SELECT status || health FROM members").unwrap(), "leaderhealthy");
    let granted = "SELECT has_function_privilege('app', 'pgraft_is_leader()', 'EXECUTE')";
    assert!(sql.one::<bool>(granted).unwrap());
    let new = sql_interface(&mut sql);
    for (name, types) in &old {
        let now = new.get(name).unwrap_or_else(|| panic!("{name} is missing"));
        // Columns may be added at the end. pgraft.kv now has revisions instead of timestamps.
        let kept = now.starts_with(types.trim_end_matches(')'));
        assert!(kept || name == "pgraft.kv", "{name}: {types} became {now}");
    }
    let mut fresh = cluster.connect(0);
    assert_eq!(new, sql_interface(&mut fresh), "CREATE EXTENSION and UPDATE have the same result");

    let undescribed =
        "SELECT coalesce(string_agg(objid::text || ' ' || classid::regclass, ', '), '')
        FROM pg_depend WHERE deptype = 'e' AND refobjid =
            (SELECT oid FROM pg_extension WHERE extname = 'pgraft')
        AND classid IN ('pg_proc'::regclass, 'pg_class'::regclass)
        AND obj_description(objid, classid::regclass::name) IS NULL";
    assert_eq!(fresh.one::<String>(undescribed).unwrap(), "", "objects without a description");
    std::fs::remove_file(scripts.join("pgraft--1.0.sql")).unwrap();
}

/// CREATE EXTENSION runs with the rights of a superuser, and the extension's schema can contain
/// objects of other roles.
#[test]
fn functions_of_others_are_not_called_and_their_tables_not_shown() {
    let cluster = Cluster::start(1);
    cluster.connect(0).run("CREATE DATABASE shared").unwrap();
    let mut sql = cluster.servers[0].try_connect("shared").unwrap();
    sql.run(
        "CREATE ROLE mallory; CREATE SCHEMA pgraft; CREATE TABLE pgraft.secrets ();
         GRANT ALL ON SCHEMA pgraft TO mallory; SET ROLE mallory; SET search_path = pgraft;
         CREATE FUNCTION format(text, text) RETURNS text LANGUAGE plpgsql
             AS $$ BEGIN RAISE 'called'; END $$;
         CREATE FUNCTION trap(text, integer) RETURNS text LANGUAGE plpgsql
             AS $$ BEGIN RAISE 'called'; END $$;
         CREATE OPERATOR || (LEFTARG = text, RIGHTARG = integer, FUNCTION = trap);
         RESET ROLE; RESET search_path; CREATE EXTENSION pgraft SCHEMA pgraft;
         SELECT * FROM pgraft.member_list; SELECT pgraft.pgraft_get_nodes_from_raft();
         SET ROLE mallory",
    )
    .unwrap();
    assert_eq!(sql.refused("SELECT * FROM pgraft.secrets").code, "42501");
}

/// Every view answers with real data, and every old function does what its name says or names its
/// replacement.
///
/// In the C extension, many functions returned false for success; the server log grew by 2 GB per
/// day and contained keys and values.
#[test]
fn all_views_and_old_functions_work() {
    let cluster = Cluster::start(3);
    let leader = cluster.leader();
    let mut sql = cluster.connect(leader);
    sql.put("a", "1").unwrap();
    let views = "SELECT c.oid::regclass::text FROM pg_depend d
        JOIN pg_class c ON d.classid = 'pg_class'::regclass AND c.oid = d.objid
        WHERE d.deptype = 'e' AND c.relkind IN ('v', 'f')";
    let views: Vec<String> = sql.rows(views).unwrap().iter().map(|row| row.get(0)).collect();
    for view in &views {
        let rows = sql.rows(&format!("SELECT * FROM {view}")).unwrap();
        let can_be_empty = [
            "pgraft.alarm_list",
            "pgraft.watch_status",
            "pgraft.locks",
            "pgraft.servers",
            "pgraft.failover_history",
            "pgraft.config",
            "pgraft.config_diff",
            "pgraft.config_history",
            "pgraft.execute_grants",
        ];
        assert!(!rows.is_empty() || can_be_empty.contains(&&**view), "{view} is empty");
    }
    let followers = "SELECT count(*) FROM pgraft_get_nodes() WHERE NOT is_leader AND lag >= 0";
    assert_eq!(sql.one::<i64>(followers).unwrap(), 2, "the lag of each follower");
    for statement in [
        "pgraft_init()",
        "pgraft_test()",
        "pgraft_quorum_met()",
        "(pgraft_health_check()->>'healthy')::boolean",
        "pgraft_log_append(0, 'x')",
        "pgraft_replicate_entry('x')",
        "pgraft_log_commit(1)",
        "pgraft_log_apply(1)",
        "pgraft_log_sync_with_leader()",
        "pgraft_log_get_entry(1) LIKE 'Index: 1, Term: 1, %Committed: yes, Applied: yes'",
        "pgraft_get_applied_index() > 0",
        "pgraft_set_debug(true)",
        "pgraft_set_debug(false)",
        "pgraft_kv_compact()",
        "pgraft_kv_reset()",
        "pgraft_kv_list_keys() = '[ ]'",
    ] {
        assert!(sql.one::<bool>(&format!("SELECT {statement}")).unwrap(), "{statement}");
    }
    // An election is logged, and a busy computer can cause one at any time.
    let log = || cluster.servers[leader].log();
    until("ordinary calls write no log lines", || {
        let before = log();
        for calls in
            ["pgraft_kv_put('quiet', 'secret')", "pgraft_is_leader(), pgraft_get_cluster_status()"]
        {
            sql.run(&format!("SELECT {calls} FROM generate_series(1, 100)")).unwrap();
        }
        (log() == before).then_some(())
    });
    assert!(!log().contains("quiet") && !log().contains("secret"), "{}", log());
    for (statement, code, hint) in [
        ("pgraft_log_append(99, 'x')", "55000", "pgraft_replicate_entry"),
        ("pgraft_log_commit(99999)", "55000", "pgraft_quorum_met"),
        ("pgraft_log_get_entry(99999)", "42704", "The log contains"),
        ("pgraft_record_applied_index(1)", "0A000", "pgraft_get_applied_index"),
        ("pgraft_kv_put_local('a', 'b')", "0A000", "pgraft_kv_put()"),
        ("pgraft_kv_delete_local('a')", "0A000", "pgraft_kv_delete()"),
        ("pgraft_set_config('log_level', 'debug')", "0A000", "ALTER SYSTEM SET pgraft.log_level"),
        ("pgraft_save_config()", "0A000", "ALTER SYSTEM"),
    ] {
        let failure = sql.refused(&format!("SELECT {statement}"));
        assert_eq!(failure.code, code, "{statement}: {failure}");
        assert!(failure.hint.contains(hint), "{statement}: {failure}");
    }
}

/// Settings that are accepted without effect, and settings for encrypted connections.
const WITHOUT_EFFECT: [&str; 21] = [
    "pgraft.initial_advertise_peer_urls",
    "pgraft.listen_client_urls",
    "pgraft.advertise_client_urls",
    "pgraft.snapshot_count",
    "pgraft.log_outputs",
    "pgraft.log_package_levels",
    "pgraft.max_snapshots",
    "pgraft.max_wals",
    "pgraft.compaction_batch_limit",
    "pgraft.cors",
    "pgraft.host_whitelist",
    "pgraft.listen_metrics_urls",
    "pgraft.metrics",
    "pgraft.go_library_path",
    "pgraft.batch_size",
    "pgraft.max_batch_delay",
    "pgraft.client_cert_file",
    "pgraft.client_key_file",
    "pgraft.peer_cert_allowed_cn",
    "pgraft.peer_cert_allowed_hostname",
    "pgraft.cipher_suites",
];
const ENCRYPTION: [&str; 6] = [
    "pgraft.trusted_ca_file",
    "pgraft.cert_file",
    "pgraft.key_file",
    "pgraft.peer_trusted_ca_file",
    "pgraft.peer_cert_file",
    "pgraft.peer_key_file",
];

/// A postgresql.conf with all 43 settings of the C extension, as its documentation shows them.
///
/// In the C extension, settings without the prefix `pgraft.` prevented the start of the server; the
/// node listened on all addresses.
#[test]
fn the_settings_of_the_c_extension_are_accepted_or_refused_with_a_reason() {
    let port = pgraft_cluster_tests::free_ports(1)[0];
    let (member, url) = (format!("n1=http://127.0.0.1:{port}"), format!("http://127.0.0.1:{port}"));
    let installation = pgraft_cluster_tests::Installation::default_major();
    let mut settings = vec![
        ("shared_preload_libraries", "pgraft"),
        ("pgraft.name", "n1"),
        ("pgraft.initial_cluster", &member),
        ("pgraft.listen_peer_urls", &url),
        ("pgraft.initial_cluster_state", "new"),
        ("pgraft.initial_cluster_token", "etcd-cluster"),
        ("pgraft.data_dir", "default.etcd"),
        ("pgraft.election_timeout", "1000"),
        ("pgraft.heartbeat_interval", "100"),
        ("pgraft.log_level", "info"),
        ("pgraft.max_request_bytes", "1572864"),
        ("pgraft.max_log_entries", "10000"),
        ("pgraft.quota_backend_bytes", "8589934592"),
        ("pgraft.auto_compaction_mode", "revision"),
        ("pgraft.auto_compaction_retention", "10"),
        ("pgraft.client_cert_auth", "off"),
        ("pgraft.peer_client_cert_auth", "off"),
    ];
    settings.extend(WITHOUT_EFFECT.map(|name| (name, "1")));
    settings.extend(ENCRYPTION.map(|name| (name, "")));
    let names: std::collections::BTreeSet<&str> = settings.iter().map(|(name, _)| *name).collect();
    assert_eq!(names.len(), 1 + 43, "all settings of the C extension");

    let mut server = pgraft_cluster_tests::Server::create(&installation, "old", &settings);
    server.start(&installation);
    server.wait_logged("pgraft.cors has no effect: client_address sends no CORS headers");
    let mut sql = server.connect();
    sql.run("CREATE EXTENSION pgraft").unwrap();
    until("the node answers", || sql.put("a", "1").ok());
    let reachable = |host: &str| std::net::TcpStream::connect((host, port)).is_ok();
    assert!(reachable("127.0.0.1") && !reachable("127.0.0.2"), "only the configured address");
    sql.run("SELECT count(pgraft_kv_put('a', i::text)) FROM generate_series(1, 50) i").unwrap();
    let compacted = "SELECT (pgraft_kv_info()->>'compact_revision')::int";
    until("old revisions are deleted", || (sql.one::<i32>(compacted).unwrap() > 0).then_some(()));
    assert!(
        sql.one::<i64>("SELECT count(*) FROM pgraft_kv_history('', pgraft_kv_revision() - 8)")
            .is_ok()
    );
    server.stop();
    server.configure(&[("pgraft.cert_file", "/etc/server.crt")]);
    server.start(&installation);
    server.wait_logged("setting key_file is empty, but other files for encrypted connections");
    server.stop();
    server.assert_never_crashed();
}
