//! Opens the database of each release, looks for its SQL objects and settings, and upgrades running
//! servers. See releases/README.md.
#![allow(clippy::unwrap_used, reason = "a statement that fails fails the test")]

mod failover;

use std::fs::{self, File};
use std::path::{Path, PathBuf};

use pgraft_cluster_tests::{Cluster, Installation, Module, Server, Sql, Writer, free_ports, until};
use pgraft_servers::run;

const INTERFACE: &str = include_str!("../../../../releases/interface.sql");
const DIFFERENCES: &str = "SELECT format('%s: %s', statement, now) FROM expected,
    attempt(role, statement) AS attempt (now) WHERE now IS DISTINCT FROM result";

fn releases() -> Vec<PathBuf> {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../releases");
    let files = fs::read_dir(folder).unwrap().map(|file| file.unwrap().path());
    let releases: Vec<PathBuf> = files.filter(|path| path.is_dir()).collect();
    assert!(!releases.is_empty());
    releases
}

fn column(sql: &mut Sql, statement: &str) -> Vec<String> {
    sql.rows(statement).unwrap().iter().map(|row| row.get(0)).collect()
}

/// The recorded lines that are not among the present ones. A line may have more columns now.
fn lost<'a>(recorded: &'a str, present: &[String]) -> Vec<&'a str> {
    let is_kept = |old: &str| {
        let mut added = present.iter().filter_map(|new| new.strip_prefix(old));
        added.any(|added| added.is_empty() || added.starts_with(", "))
    };
    recorded.lines().filter(|line| !is_kept(line)).collect()
}

#[test]
fn canary_a_lost_or_changed_object_is_found() {
    let present = ["relation a of x text, y text".to_owned(), "relation b of x text[]".to_owned()];
    let recorded = "relation a of x text\nrelation b of x text\nrole c";
    assert_eq!(lost(recorded, &present), ["relation b of x text", "role c"]);
}

fn unpack(installation: &Installation, archive: &Path, home: &Path) {
    let mut tar = installation.command("/bin/tar");
    tar.env_remove("LD_LIBRARY_PATH").args(["--extract", "--xz"]).current_dir(home);
    assert!(tar.stdin(File::open(archive).unwrap()).status().unwrap().success());
}

/// Starts the recorded server of a release with this build.
fn start_recorded(installation: &Installation, release: &Path) -> (Server, Sql) {
    let mut server = Server::create(installation, &release.display().to_string(), &[]);
    let home = server.data().parent().unwrap().to_owned();
    fs::rename(server.data(), home.join("template")).unwrap();
    unpack(installation, &release.join("server.tar.xz"), &home);
    if !server.data().join("pgraft").exists() {
        installation.folder(&server.data().join("pgraft"));
    }
    let _not_compiled_yet =
        fs::rename(home.join("template/pgraft/code"), server.data().join("pgraft/code"));
    server.configure(&[
        ("unix_socket_directories", home.to_str().unwrap()),
        ("pgraft.listen_address", &format!("127.0.0.1:{}", free_ports(1)[0])),
        ("fsync", "off"),
    ]);
    server.start(installation);
    let mut sql = server.connect();
    until("the node answers", || sql.get("absent").ok());
    (server, sql)
}

fn assert_works(sql: &mut Sql) {
    assert_eq!(column(sql, DIFFERENCES), [""; 0]);
    assert!(sql.one::<bool>("SELECT count(*) > 0 FROM expected").unwrap());
    // This fails if the library lacks one of the functions.
    sql.run("SELECT fmgr_c_validator(oid) FROM pg_proc WHERE probin = '$libdir/pgraft'").unwrap();
    let count = sql.one::<String>(r#"SELECT pgraft_call('fruit', '{"add":"pears"}')::text"#);
    let asked = sql.one::<String>(r#"SELECT pgraft_query('fruit', '{"get":"pears"}')::text"#);
    assert_eq!(count.unwrap(), asked.unwrap());
}

#[test]
fn postgresql_17_the_database_of_each_release_works_before_and_after_the_update() {
    let installation = Installation::of(17);
    for release in releases() {
        println!("{}", release.display());
        let (server, mut sql) = start_recorded(&installation, &release);
        let module = Module::for_tests("example-counter").literal();
        sql.run(&format!("SELECT pgraft_machine_install('fruit', {module})")).unwrap();
        assert_works(&mut sql);
        sql.run("ALTER EXTENSION pgraft UPDATE").unwrap();
        assert_works(&mut sql);
        let updated = column(&mut sql, INTERFACE);
        sql.run("CREATE DATABASE fresh").unwrap();
        let mut fresh = server.try_connect("fresh").unwrap();
        fresh.run("CREATE EXTENSION pgraft").unwrap();
        assert_eq!(updated, column(&mut fresh, INTERFACE));
        let recorded = fs::read_to_string(release.join("sql.txt")).unwrap();
        assert_eq!(lost(&recorded, &updated), [""; 0]);
        server.assert_never_crashed();
    }
}

/// What an administrator of 92ad055 could do.
const OLD_GRANTS: &str =
    "CREATE ROLE putter; CREATE ROLE member IN ROLE putter; CREATE ROLE getter;
    CREATE ROLE watcher; CREATE ROLE idle;
    GRANT EXECUTE ON FUNCTION pgraft_kv_put, pgraft_call(text, text) TO putter;
    GRANT EXECUTE ON FUNCTION pgraft_kv_get, pgraft_kv_list_keys, pgraft_kv_delete TO getter;
    GRANT EXECUTE ON FUNCTION pgraft_get_nodes, pgraft_get_machines, pgraft_events TO watcher";
const PUT: &str = "SELECT pgraft_kv_put('key', 'value')";
/// Roles, statements, and whether they are allowed.
const OLD_RIGHTS: [(&str, &str, bool); 10] = [
    ("putter", PUT, true),
    ("member", PUT, true),
    ("putter", r#"SELECT pgraft_call('fruit', '{"add":"pears"}')"#, true),
    ("putter", "SELECT pgraft_kv_get('key')", false),
    ("putter", "SELECT pgraft_kv_delete('key')", false),
    ("getter", "SELECT pgraft_kv_get('key')", true),
    ("getter", "SELECT pgraft_kv_list_keys()", true),
    ("getter", "SELECT pgraft_kv_delete('key')", true),
    ("getter", PUT, false),
    ("idle", PUT, false),
];

fn start_first_release(installation: &Installation) -> (Server, Sql) {
    let release = releases().into_iter().find(|release| release.ends_with("92ad055")).unwrap();
    let (server, mut sql) = start_recorded(installation, &release);
    let module = Module::for_tests("example-counter").literal();
    sql.run(&format!("SELECT pgraft_machine_install('fruit', {module}); {OLD_GRANTS}")).unwrap();
    (server, sql)
}

#[track_caller]
fn assert_rights(sql: &mut Sql, rights: &[(&str, &str, bool)]) {
    for (role, statement, is_allowed) in rights {
        let failure = sql.run(&format!("SET LOCAL ROLE {role}; {statement}")).err();
        let code = failure.as_ref().map(|it| it.code.as_str());
        assert_eq!(code, (!is_allowed).then_some("42501"), "{role}: {statement}: {failure:?}");
    }
}

#[test]
fn postgresql_17_grants_and_views_of_the_first_release_survive_the_update() {
    let installation = Installation::of(17);
    let (server, mut sql) = start_first_release(&installation);
    let objects = "CREATE VIEW ours AS SELECT * FROM pgraft.machines;
        CREATE MATERIALIZED VIEW stored AS SELECT name FROM pgraft.machines;
        CREATE VIEW nodes AS SELECT * FROM pgraft_get_nodes();
        CREATE VIEW events AS SELECT * FROM pgraft_events('fruit');
        GRANT SELECT ON ours, nodes, events TO PUBLIC;
        GRANT EXECUTE ON FUNCTION pgraft_kv_exists, pgraft_query(text, jsonb) TO PUBLIC;
        REVOKE EXECUTE ON FUNCTION pgraft_get_nodes FROM pg_monitor";
    let rights = [
        ("watcher", "SELECT 1 / count(*) FROM ours, nodes; TABLE events", true),
        ("watcher", "SELECT pgraft_get_nodes()", true),
        ("postgres", "REFRESH MATERIALIZED VIEW stored", true),
        ("pg_monitor", "TABLE nodes", false),
        ("idle", "TABLE ours", false),
        ("idle", "SELECT pgraft_kv_exists('key')", true),
        ("idle", r#"SELECT pgraft_query('fruit', '{"get":"pears"}'::jsonb)"#, true),
    ];
    for step in [objects, "ALTER EXTENSION pgraft UPDATE"] {
        sql.run(step).unwrap();
        assert_rights(&mut sql, &[&OLD_RIGHTS[..], &rights].concat());
    }
    let later = "CREATE ROLE writer IN ROLE pgraft_writer; SELECT pgraft_grant('member', 'own/');
        GRANT EXECUTE ON FUNCTION pgraft_kv_put(text, text) TO idle";
    sql.run(later).unwrap();
    assert_rights(&mut sql, &[("writer", PUT, true), ("idle", PUT, false), ("member", PUT, false)]);
    assert_rights(&mut sql, &[("putter", "SELECT pgraft_lock('key')", false)]);
    sql.run("REVOKE ALL ON FUNCTION pgraft_kv_put(text, text) FROM putter").unwrap();
    assert_rights(&mut sql, &[("putter", PUT, false)]);

    sql.run("DROP OWNED BY getter; DROP ROLE getter").unwrap();
    sql.run("CREATE DATABASE restored").unwrap();
    let mut shell = installation.command("/bin/sh");
    shell.env("PGHOST", server.socket_folder()).env("PGUSER", "postgres");
    shell.args(["-c", "./pg_dump postgres | ./psql -X --set=ON_ERROR_STOP=1 restored"]);
    run(shell.current_dir(installation.programs())).unwrap();
    assert_rights(&mut server.try_connect("restored").unwrap(), &rights[..5]);
}

#[test]
fn postgresql_17_only_grants_from_before_an_earlier_update_work_again() {
    let installation = Installation::of(17);
    let (_server, mut sql) = start_first_release(&installation);
    for step in [
        // The path of the releases b1a6852 and 486c60c.
        "ALTER EXTENSION pgraft UPDATE TO 'none'; ALTER EXTENSION pgraft UPDATE TO '1.2'",
        "CREATE ROLE later; GRANT EXECUTE ON FUNCTION pgraft_kv_put(text, text) TO later, idle",
        "GRANT EXECUTE ON FUNCTION pgraft_kv_get TO PUBLIC",
        "ALTER EXTENSION pgraft UPDATE",
    ] {
        sql.run(step).unwrap();
    }
    assert_rights(&mut sql, &OLD_RIGHTS);
    assert_rights(&mut sql, &[("later", PUT, false)]);
}

/// What needs pages, and what waits for a lock.
fn assert_lists_and_locks(server: &Server, sql: &mut Sql) {
    let count = "SELECT count(*) FROM pgraft.kv WHERE key ^@ 'many/'";
    sql.run("INSERT INTO pgraft.kv SELECT 'many/' || n, n FROM generate_series(1, 3000) n")
        .unwrap();
    assert_eq!(sql.one::<i64>(count).unwrap(), 3000);
    let joined = "SELECT sum(value::int) FROM generate_series(1, 3) n, pgraft.kv
        WHERE key = 'many/' || n";
    assert_eq!(sql.one::<i64>(joined).unwrap(), 6);
    sql.run("DELETE FROM pgraft.kv WHERE key ^@ 'many/'").unwrap();
    assert_eq!(sql.one::<i64>(count).unwrap(), 0);
    let token: i64 = sql.one("SELECT pgraft_lock('queue')").unwrap();
    let mut other = server.connect();
    let waiter = std::thread::spawn(move || other.one::<i64>("SELECT pgraft_xact_lock('queue')"));
    let places = "SELECT count(*) FROM pgraft.locks WHERE name = 'queue'";
    until("the other session waits", || (sql.one::<i64>(places).ok()? == 2).then_some(()));
    assert!(sql.one::<bool>("SELECT pgraft_unlock('queue')").unwrap());
    assert!(waiter.join().unwrap().unwrap() > token);
}

#[test]
fn postgresql_17_the_first_module_kv_works_and_the_status_names_its_upgrade() {
    let installation = Installation::of(17);
    let notice = "SELECT pgraft_status()->>'upgrade'";
    let release = releases().into_iter().find(|release| release.ends_with("b1a6852")).unwrap();
    let (server, mut sql) = start_recorded(&installation, &release);
    sql.run("ALTER EXTENSION pgraft UPDATE").unwrap();
    assert!(sql.one::<String>(notice).unwrap().contains("pgraft_machine_upgrade('kv')"));
    assert_lists_and_locks(&server, &mut sql);
    let mut holder = server.connect();
    let token: i64 = holder.one("SELECT pgraft_lock('kept', 600)").unwrap();
    for change in ["upgrade", "rollback", "upgrade"] {
        sql.run(&format!("SELECT pgraft_machine_{change}('kv')")).unwrap();
        let has_notice = sql.one::<Option<String>>(notice).unwrap().is_some();
        assert_eq!(has_notice, change == "rollback");
        assert_lists_and_locks(&server, &mut sql);
        assert_eq!(holder.one::<i64>("SELECT pgraft_try_lock('kept')").unwrap(), token);
    }
    assert!(holder.one::<bool>("SELECT pgraft_unlock('kept')").unwrap());
    sql.run("SELECT pgraft_kv_compact(), pgraft_xact_lock('kept')").unwrap();
    server.assert_never_crashed();
}

/// Replaces the installed files by those of the last release.
fn install_release(installation: &Installation) {
    let release = PathBuf::from(std::env::var_os("PGRAFT_RELEASE").unwrap());
    let programs = installation.programs();
    for (name, installed) in [
        ("pgraft", programs.join("pgraft")),
        ("pgraft-compile", programs.join("pgraft-compile")),
        ("libpgraft.so", programs.with_file_name("lib").join("pgraft.so")),
        ("pgraft.control", installation.scripts().join("pgraft.control")),
    ] {
        fs::remove_file(&installed).unwrap();
        fs::copy(release.join(name), installed).unwrap();
    }
}

/// Follows "Upgrade pgraft" in docs/OPERATIONS.md.
#[test]
#[ignore = "needs the programs of the last release; scripts/test upgrade runs it"]
fn rolling_upgrade_of_servers() {
    let installation = Installation::of(17);
    install_release(&installation);
    let mut cluster = Cluster::start_with(installation, 3, &[]);
    // Installs this build again. The running servers keep the library of the release.
    cluster.installation.other(17);
    let is_old = |server: &Server| {
        let files = fs::read_to_string(format!("/proc/{}/maps", server.worker().unwrap()));
        files.unwrap().contains("pgraft.so (deleted)")
    };
    (0..3).for_each(|at| cluster.connect(at).run("CREATE ROLE app").unwrap());
    let mut last = cluster.connect(2);
    last.run("SELECT pgraft_grant('app', 'app/', 'write')").unwrap();
    let token = last.one::<i64>("SELECT pgraft_lock('job', 600)").unwrap();
    let writer = Writer::start(&cluster, "upgrade");
    for at in 0..3 {
        writer.wait_for(20);
        assert!(is_old(&cluster.servers[at]));
        if at == 2 {
            assert!(last.one::<bool>("SELECT pgraft_unlock('job')").unwrap());
        }
        cluster.servers[at].stop();
        cluster.start_server(at);
        let mut sql = cluster.connect(at);
        until("the new node answers", || sql.get("absent").ok());
        assert!(!is_old(&cluster.servers[at]));
        let next = sql.one::<Option<i64>>("SELECT pgraft_try_lock('job')").unwrap();
        assert_eq!(next.map(|next| next > token), (at == 2).then_some(true), "the lock");
        sql.run("ALTER EXTENSION pgraft UPDATE; SET ROLE app").unwrap();
        until("the grant is valid", || sql.put("app/key", "value").ok());
        assert_eq!(sql.refused("SELECT pgraft_kv_put('other', 'value')").code, "42501");
    }
    writer.wait_for(20);
    writer.stop_and_check(&cluster);
    cluster.assert_never_crashed();
}

#[test]
#[ignore = "needs the programs of the last release; scripts/test upgrade runs it"]
fn rolling_upgrade_of_servers_has_a_way_back() {
    let installation = Installation::of(17);
    install_release(&installation);
    let mut cluster = Cluster::start_with(installation, 3, &[]);
    let writer = Writer::start(&cluster, "return");
    let restart = |cluster: &mut Cluster, at: usize| {
        cluster.servers[at].stop();
        cluster.start_server(at);
        let mut sql = cluster.connect(at);
        until("the node answers", || sql.get("absent").ok());
        writer.wait_for(20);
        sql
    };
    let version = |sql: &mut Sql| sql.one::<String>("SELECT pgraft_get_version()").unwrap();
    let old = version(&mut cluster.connect(0));
    // Installs this build again.
    cluster.installation.other(17);
    for at in 0..2 {
        let mut sql = restart(&mut cluster, at);
        assert_ne!(version(&mut sql), old);
        sql.run("ALTER EXTENSION pgraft UPDATE; CREATE ROLE app").unwrap();
        sql.run("SELECT pgraft_grant('app', 'app/', 'write'); SET ROLE app").unwrap();
        until("the grant is valid", || sql.put("app/key", "value").ok());
    }
    install_release(&cluster.installation);
    for at in 0..2 {
        let mut sql = restart(&mut cluster, at);
        assert_eq!(version(&mut sql), old);
        sql.run("SET ROLE app").unwrap();
        assert_eq!(sql.get("app/key").unwrap().as_deref(), Some("value"));
        assert_eq!(sql.refused("SELECT pgraft_kv_put('other', 'value')").code, "42501");
    }
    cluster.installation.other(17);
    assert_ne!(version(&mut restart(&mut cluster, 0)), old);
    writer.stop_and_check(&cluster);
    cluster.assert_never_crashed();
}
