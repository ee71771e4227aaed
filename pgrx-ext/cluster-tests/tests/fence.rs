//! Tests the fence for every supported PostgreSQL major version. The test takes the place of
//! `pgraft run`.
//!
//! Each way to read from a closed server, or to get a commit confirmed that no standby has, is also
//! tried without the fence. There it must succeed: otherwise this test would prove nothing.
#![allow(clippy::unwrap_used, reason = "a statement that fails fails the test")]

#[macro_use]
mod majors;

use std::process::Command;
use std::sync::atomic::Ordering;
use std::thread::scope;

use pgraft_cluster_tests::{Fenced, Installation, Psql, Server, Sql, SqlFailure};
use pgraft_cluster_tests::{free_ports, until};
use pgraft_run_types::fence::now_ns;
use pgraft_servers::{Process, run};
use postgres::{Client, NoTls};

test_each_major!(check);

const ENDED: &str = "terminating connection because pgraft has closed this server";
/// Commits of this session need no standby.
const ALONE: &str = "SET pgraft.async_commits = allow; SET synchronous_commit = local";

fn check(major: u32) {
    let installation = Installation::of(major);
    for is_fenced in [true, false] {
        println!("with the fence: {is_fenced}");
        too_few_workers(&installation, is_fenced);
        let mut primary = Primary::start(&installation, is_fenced);
        primary.connections();
        primary.reads();
        primary.a_running_statement_commits();
        if is_fenced {
            primary.a_statement_waits_until_the_server_opens();
            primary.autovacuum_goes_on();
            primary.idle_sessions();
        }
        primary.commits();
        primary.subscriptions();
        primary.a_session_with_a_temporary_table_ends();
        primary.server.assert_never_crashed();
    }
}

/// PostgreSQL's launcher of subscriptions takes one worker, and the fence needs another one.
fn too_few_workers(installation: &Installation, is_fenced: bool) {
    let needed = 2 + usize::from(is_fenced);
    let server = Server::create(installation, "small", &[("shared_preload_libraries", "pgraft")]);
    for (limit, node) in [(needed - 1, ""), (needed - 1, "absent.sock"), (needed, "absent.sock")] {
        let socket = server.socket_folder().join(node).display().to_string();
        server.configure(&[
            ("max_worker_processes", &limit.to_string()),
            ("pgraft.node_socket", if node.is_empty() { "" } else { &socket }),
        ]);
        let mut fenced = Fenced::start(installation, &server, is_fenced);
        if limit < needed && (is_fenced || !node.is_empty()) {
            assert!(!until("the start fails", || fenced.process.status()).success());
            server.wait_logged(&format!("raise it to at least {needed}"));
        } else {
            drop(server.connect());
            fenced.stop();
        }
    }
}

struct Primary<'a> {
    installation: &'a Installation,
    is_fenced: bool,
    /// A superuser on the Unix socket, whose commits need no standby.
    admin: Sql,
    /// `pg_receivewal` is the synchronous standby. It flushes only at the end of a file.
    receiver: Option<Process>,
    fenced: Fenced,
    server: Server,
    port: u16,
}

impl Primary<'_> {
    fn start(installation: &Installation, is_fenced: bool) -> Primary<'_> {
        let port = free_ports(1)[0];
        let settings = [
            ("shared_preload_libraries", "pgraft"),
            ("listen_addresses", "127.0.0.1"),
            ("port", &port.to_string()),
            ("synchronous_standby_names", "pg_receivewal"),
            ("max_prepared_transactions", "10"),
            ("wal_level", "logical"),
            // With a timeout, the server would ask the receiver to flush.
            ("wal_sender_timeout", "0"),
            ("wal_retrieve_retry_interval", "100ms"),
            ("autovacuum", "on"),
            ("autovacuum_naptime", "1s"),
        ];
        let server = Server::create(installation, "primary", &settings);
        let fenced = Fenced::start(installation, &server, is_fenced);
        let local = format!("host={} port={port} user=postgres", server.socket_folder().display());
        let mut admin = until("the server is ready", || Sql::connect_to(&local).ok());
        admin.run(ALONE).unwrap();
        let objects = "CREATE ROLE application LOGIN REPLICATION;
            CREATE TABLE written (way text); CREATE TABLE secret AS SELECT 'stale' || n AS word
                FROM generate_series(1, 2) n;
            SELECT lo_from_bytea(4711, 'stale2');
            GRANT ALL ON written, secret TO application;
            GRANT ALL ON LARGE OBJECT 4711 TO application";
        admin.run(objects).unwrap();
        Primary { installation, is_fenced, admin, receiver: None, fenced, server, port }
    }

    /// A connection string for the Unix socket.
    fn local(&self, rest: &str) -> String {
        let folder = self.server.socket_folder().display();
        format!("host={folder} port={} dbname=postgres {rest}", self.port)
    }

    /// A connection string for TCP.
    fn remote(&self, rest: &str) -> String {
        format!("host=127.0.0.1 port={} dbname=postgres {rest}", self.port)
    }

    /// What psql prints.
    fn psql(&self, connection: &str, statement: &str) -> String {
        let mut psql = self.installation.command("psql");
        let output = psql.args(["-XAt", "-c", statement, connection]).output().unwrap();
        String::from_utf8([output.stdout, output.stderr].concat()).unwrap().trim().to_owned()
    }

    fn wait_until(&mut self, condition: &str) {
        let statement = format!("SELECT coalesce(({condition}), false)");
        until(condition, || self.admin.one::<bool>(&statement).unwrap().then_some(()));
    }

    fn wait_for_event(&mut self, event: &str, count: usize) {
        self.wait_until(&format!(
            "SELECT count(*) = {count} FROM pg_stat_activity WHERE wait_event = '{event}'"
        ));
    }

    fn written(&mut self) -> String {
        let rows = "SELECT coalesce(string_agg(way, ' ' ORDER BY way), '') FROM written";
        self.admin.one(rows).unwrap()
    }

    /// The server has never been open.
    fn connections(&self) {
        for connection in [self.local("user=application"), self.remote("user=postgres")] {
            let code = Sql::connect_to(&connection).err().map(|failure| failure.code);
            assert_eq!(code.as_deref(), self.is_fenced.then_some("57P03"), "{connection}");
        }
        for kind in ["replication=true", "replication=database"] {
            let ask = |user| self.psql(&self.local(&format!("{user} {kind}")), "SHOW wal_level");
            assert_eq!(ask("user=postgres"), "logical");
            let answer = ask("user=application");
            assert_eq!(answer.contains("pgraft has closed"), self.is_fenced, "{answer}");
        }
        let folder = self.server.socket_folder().display();
        let both = format!("host=127.0.0.1,{folder} port={} user=postgres", self.port);
        let took_the_second = self.psql(&both, "SELECT inet_client_addr() IS NULL");
        assert_eq!(took_the_second, if self.is_fenced { "t" } else { "f" });
    }

    /// Sessions prepare a read while the server is open, and read when its lease has ended.
    fn reads(&self) {
        let (user, select) = (self.local("user=application"), "SELECT * FROM secret;");
        let cursor = |kind| format!("BEGIN; DECLARE c CURSOR {kind} FOR {select}");
        // psql reads a large object with calls of functions, after one query at the first time.
        let export = "\\lo_export 4711 /dev/null";
        let file = self.server.socket_folder().join("exported").display().to_string();
        let ways = [
            (user.clone(), String::new(), select.to_owned()),
            (self.remote("user=postgres"), String::new(), select.to_owned()),
            (user.clone(), String::new(), "COPY secret TO STDOUT;".to_owned()),
            (user.clone(), cursor(""), "FETCH ALL c;".to_owned()),
            (user.clone(), cursor("WITH HOLD") + "COMMIT;", "FETCH ALL c;".to_owned()),
            (
                user.clone(),
                format!("BEGIN;\n{export}"),
                format!("\\lo_export 4711 {file}\n\\! cat {file}; echo"),
            ),
            (user.clone() + " replication=database", String::new(), select.to_owned()),
        ];
        self.fenced.open();
        let sessions = ways.map(|(connection, before, read)| {
            let mut psql = Psql::connect(self.installation, &connection);
            let output = psql.run(&format!("SELECT 'ready';\n{before}"));
            assert!(output.contains("ready") && !output.contains("ERROR"), "{output}");
            (psql, read)
        });
        let mut client = Client::connect(&user, NoTls).unwrap();
        let mut transaction = client.transaction().unwrap();
        let portal = transaction.bind(select, &[]).unwrap();
        assert_eq!(transaction.query_portal(&portal, 1).unwrap().len(), 1);
        self.fenced.fence.open_until(now_ns());
        let is_fenced = self.is_fenced;
        scope(|threads| {
            for (mut psql, read) in sessions {
                threads.spawn(move || {
                    let output = psql.run(&read);
                    assert_eq!(output.contains("stale2"), !is_fenced, "{read}: {output}");
                    assert_eq!(output.contains(ENDED), is_fenced, "{read}: {output}");
                });
            }
            assert_eq!(transaction.query_portal(&portal, 1).is_err(), self.is_fenced);
        });
    }

    fn a_running_statement_commits(&mut self) {
        self.fenced.open();
        let statements = [
            "INSERT INTO written SELECT 'late' FROM pg_advisory_xact_lock_shared(1)",
            "SELECT pg_advisory_xact_lock_shared(1)",
        ];
        self.admin.run("SELECT pg_advisory_lock(1)").unwrap();
        let [write, read] = statements.map(|statement| {
            let mut sql = Sql::connect_to(&self.remote("user=postgres")).unwrap();
            sql.run(ALONE).unwrap();
            std::thread::spawn(move || sql.run(statement))
        });
        self.wait_for_event("advisory", 2);
        self.fenced.close();
        self.admin.run("SELECT pg_advisory_unlock(1)").unwrap();
        read.join().unwrap().expect("its snapshot is from the time of the lease");
        assert_eq!(write.join().unwrap().is_err(), self.is_fenced);
        assert_eq!(self.written(), if self.is_fenced { "" } else { "late" });
        self.admin.run("TRUNCATE written").unwrap();
    }

    fn a_statement_waits_until_the_server_opens(&mut self) {
        // On a busy computer, the session may end before this test has seen that it waits.
        until("the server opens in time", || self.end_wait(false).ok());
        until("the statement is canceled in time", || {
            self.end_wait(true).err().filter(|failure| failure.code == "57014")
        });
    }

    /// Lets a statement wait, and then cancels it or opens the server.
    fn end_wait(&mut self, cancels: bool) -> Result<(), SqlFailure> {
        self.fenced.open();
        let mut sql = Sql::connect_to(&self.local("user=application")).unwrap();
        let cancel = sql.canceler();
        self.fenced.close();
        let statement = std::thread::spawn(move || sql.run("SELECT 1"));
        let waits = "SELECT FROM pg_stat_activity
            WHERE usename = 'application' AND wait_event = 'Extension'";
        until("the statement waits", || {
            (statement.is_finished() || !self.admin.rows(waits).unwrap().is_empty()).then_some(())
        });
        match (statement.is_finished(), cancels) {
            (true, _) => return Err(statement.join().unwrap().expect_err("it did not wait")),
            (false, true) => cancel(),
            (false, false) => self.fenced.open(),
        }
        statement.join().unwrap()
    }

    /// The server is closed, and has no standby.
    fn autovacuum_goes_on(&mut self) {
        self.fenced.close();
        let mut sql = Sql::connect_to(&self.local("user=postgres")).unwrap();
        sql.run(ALONE).unwrap();
        sql.run("CREATE TABLE analyzed AS SELECT generate_series(1, 100) AS n").unwrap();
        // The end of the session reports its statistics.
        drop(sql);
        self.wait_until("SELECT true FROM pg_stats WHERE tablename = 'analyzed'");
    }

    /// The server has no standby. Exempt sessions and waiting commits are spared.
    fn idle_sessions(&mut self) {
        self.fenced.open();
        let connect = || Sql::connect_to(&self.local("user=application")).unwrap();
        let [mut idle, mut in_transaction, mut waiter, mut writer] = [(); 4].map(|()| connect());
        idle.run("LISTEN jobs; SELECT pg_advisory_lock(1)").unwrap();
        in_transaction.run("BEGIN; SELECT pg_advisory_xact_lock(2)").unwrap();
        let pid: i32 = writer.one("SELECT pg_backend_pid()").unwrap();
        let commit = std::thread::spawn(move || writer.run("INSERT INTO written VALUES ('waits')"));
        let locks = "SELECT pg_advisory_xact_lock(1), pg_advisory_xact_lock(2)";
        let statement = std::thread::spawn(move || waiter.run(locks));
        self.wait_for_event("SyncRep", 1);
        self.wait_for_event("advisory", 1);
        self.fenced.close();
        // The reporter looks at the sessions between two questions.
        (0..2).for_each(|_| _ = self.fenced.ask(false));
        idle.run("").expect("a closed server keeps its sessions at first");
        self.fenced.fence.ends_idle_sessions.store(true, Ordering::Release);
        // As if the reporter had seen this session just before its commit.
        run(Command::new("kill").args(["-WINCH", &pid.to_string()])).unwrap();
        until("the locks are free", || statement.is_finished().then_some(()));
        assert!(idle.run("").is_err() && in_transaction.run("").is_err());
        self.wait_for_event("SyncRep", 1);
        assert!(!commit.is_finished() && self.written().is_empty());
        self.fenced.fence.ends_idle_sessions.store(false, Ordering::Release);
        self.admin.run(&format!("SELECT pg_terminate_backend({pid}); TRUNCATE written")).unwrap();
        commit.join().unwrap().unwrap_err();
    }

    fn start_receiver(&mut self) {
        let folder = self.server.socket_folder().join("received");
        self.installation.folder(&folder);
        // Without a slot, the program never reports a flush, and does not count as a standby.
        self.admin.run("SELECT pg_create_physical_replication_slot('receiver')").unwrap();
        let mut command = self.installation.command("pg_receivewal");
        command.args(["--slot=receiver", "--status-interval=1", "--directory"]).arg(&folder);
        command.args(["--dbname", &self.local("user=postgres")]);
        self.receiver = Some(Process::start(&mut command, &folder.with_extension("log")).unwrap());
        self.wait_until("SELECT state = 'streaming' FROM pg_stat_replication");
        self.flush();
        self.wait_until("SELECT sync_state = 'sync' FROM pg_stat_replication");
    }

    /// Makes the receiver flush the WAL so far.
    fn flush(&mut self) {
        let switch = "SELECT pg_switch_wal()::text FROM pg_create_restore_point('end')";
        let end: String = self.admin.one(switch).unwrap();
        self.wait_until(&format!(
            "SELECT flush_lsn >= '{end}' FROM pg_stat_replication
            WHERE application_name = 'pg_receivewal'"
        ));
    }

    /// The sessions are exempt from the check whether the server is open, but not from the guard.
    fn commits(&mut self) {
        let insert = |way| format!("INSERT INTO written VALUES ('{way}')");
        let prepare = |way| format!("BEGIN; {}; PREPARE TRANSACTION '{way}'", insert(way));
        let with = |level, sql: String| (format!("SET synchronous_commit = {level}"), sql);
        let finish = |way| format!("COMMIT PREPARED '{way}'");
        // The first three are canceled.
        let ways = [
            with("on", insert("canceled")),
            with("on", prepare("unfinished")),
            with("on", finish("first")),
            with("off", insert("off")),
            with("local", insert("local")),
            with("remote_write", insert("remote")),
            with("off", finish("second")),
            ("SET pgraft.guard_commits = off; SET synchronous_commit = off".into(), insert("set")),
        ];
        // So that autovacuum does not fill the receiver's file.
        self.admin.run("ALTER SYSTEM SET autovacuum = off").unwrap();
        self.admin.run("SELECT pg_reload_conf()").unwrap();
        self.wait_until("SELECT count(*) = 0 FROM pg_stat_activity WHERE backend_type ^@ 'auto'");
        for way in ["first", "second"] {
            self.admin.run(&prepare(way)).unwrap();
        }
        self.start_receiver();
        let commits = ways.map(|(setting, statement)| {
            let mut sql = Sql::connect_to(&self.local("user=postgres")).unwrap();
            sql.run(&setting).unwrap();
            let pid: i32 = sql.one("SELECT pg_backend_pid()").unwrap();
            (pid, std::thread::spawn(move || sql.run(&statement)))
        });
        for (pid, commit) in &commits[..3] {
            self.wait_until(&format!(
                "SELECT wait_event = 'SyncRep' FROM pg_stat_get_activity({pid})"
            ));
            self.admin.run(&format!("SELECT pg_cancel_backend({pid})")).unwrap();
            until("the session has got the request to cancel", || {
                let is_blocked = self.server.blocks_signal(pid.unsigned_abs(), libc::SIGINT);
                (commit.is_finished() || self.is_fenced && is_blocked).then_some(())
            });
        }
        if self.is_fenced {
            self.wait_for_event("SyncRep", commits.len());
            self.wait_until(
                "SELECT write_lsn >= pg_current_wal_flush_lsn() FROM pg_stat_replication",
            );
            assert!(commits.iter().all(|(_, commit)| !commit.is_finished()), "confirmed");
            assert_eq!(self.written(), "");
            self.flush();
        }
        until("all commits end", || commits.iter().all(|(_, it)| it.is_finished()).then_some(()));
        commits.into_iter().for_each(|(_, commit)| commit.join().unwrap().unwrap());
        assert_eq!(self.written(), "canceled first local off remote second set");
        self.admin.run("ROLLBACK PREPARED 'unfinished'").unwrap();
        self.fenced.open();
        let mut sql = Sql::connect_to(&self.local("user=application")).unwrap();
        assert_eq!(sql.refused("SET pgraft.async_commits = allow").code, "42501");
    }

    /// The worker of a subscription has `synchronous_commit = off`. It confirms its commits to the
    /// publisher.
    fn subscriptions(&mut self) {
        let role = "CREATE ROLE publisher LOGIN SUPERUSER;
            ALTER ROLE publisher SET pgraft.async_commits = allow;
            ALTER ROLE publisher SET synchronous_commit = local";
        self.admin.run(role).unwrap();
        let mut subscribe = |name: &str, setting: &str| {
            // The server is also the publisher, which must send commits that no standby has.
            let source = self.local("user=publisher");
            let slot = format!("SELECT pg_create_logical_replication_slot('{name}', 'pgoutput')");
            for statement in [
                format!("CREATE DATABASE {name}"),
                format!("ALTER DATABASE {name} SET pgraft.async_commits = {setting}"),
                format!("CREATE PUBLICATION {name} FOR TABLE written"),
                slot,
            ] {
                self.admin.run(&statement).unwrap();
            }
            let mut sql =
                Sql::connect_to(&format!("{source} user=postgres dbname={name}")).unwrap();
            sql.run(&format!("{ALONE}; CREATE TABLE written (way text)")).unwrap();
            sql.run(&format!(
                "CREATE SUBSCRIPTION {name} CONNECTION '{source}' PUBLICATION {name}
                    WITH (create_slot = false, copy_data = false)"
            ))
            .unwrap();
            move || sql.one::<i64>("SELECT count(*) FROM written").unwrap()
        };
        let (mut allowed, mut denied) =
            (subscribe("allowed", "allow"), subscribe("denied", "deny"));
        self.receiver = None;
        self.wait_until("SELECT count(*) = 0 FROM pg_stat_replication WHERE sync_state = 'sync'");
        self.admin.run("INSERT INTO written VALUES ('open')").unwrap();
        until("the row arrives", || (allowed() == 1).then_some(()));
        self.fenced.close();
        self.admin.run("INSERT INTO written VALUES ('closed')").unwrap();
        if self.is_fenced {
            self.wait_for_event("SyncRep", 2);
            assert_eq!((allowed(), denied()), (1, 0));
        } else {
            until("all rows arrive", || (allowed() == 2 && denied() == 2).then_some(()));
        }
    }

    /// The server has no standby. A session that waits for one at its end blocks a fast shutdown.
    fn a_session_with_a_temporary_table_ends(&mut self) {
        let mut sql = Sql::connect_to(&self.local("user=postgres")).unwrap();
        sql.run(&format!("{ALONE}; CREATE TEMPORARY TABLE scratch ()")).unwrap();
        sql.run("RESET ALL").unwrap();
        let pid: i32 = sql.one("SELECT pg_backend_pid()").unwrap();
        drop(sql);
        self.wait_until(&match self.is_fenced {
            true => format!("SELECT count(*) = 0 FROM pg_stat_get_activity({pid})"),
            false => format!("SELECT wait_event = 'SyncRep' FROM pg_stat_get_activity({pid})"),
        });
    }
}
