//! Tries each way in which a server could tell somebody about WAL that no standby has, for every
//! supported PostgreSQL major version. docs/INTERNALS.md lists them.
//!
//! The test takes the place of `pgraft run`. It also runs without it, and each way must then be
//! open: otherwise this test would prove nothing.
#![allow(clippy::unwrap_used, reason = "a statement that fails fails the test")]

#[macro_use]
mod majors;

use std::fs;
use std::path::PathBuf;
use std::process::Command;
use std::sync::atomic::Ordering;

use pgraft_cluster_tests::{Fenced, Installation, Server, Sql, until};
use pgraft_servers::{Process, run};

test_each_major!(check);

/// Commits of this session need no standby.
const ALONE: &str = "SET pgraft.async_commits = allow; SET synchronous_commit = local";
const INSERT: &str = "INSERT INTO written VALUES (1)";
const SETTINGS: [(&str, &str); 4] = [
    ("max_prepared_transactions", "10"),
    ("wal_level", "logical"),
    ("wal_sender_timeout", "0"),
    ("wal_retrieve_retry_interval", "100ms"),
];

fn check(major: u32) {
    let installation = Installation::of(major);
    for is_guarded in [true, false] {
        println!("under pgraft run: {is_guarded}");
        let mut primary = Primary::start(&installation, is_guarded);
        primary.sequences();
        primary.threads();
        primary.workers();
        primary.decoding();
        primary.subscription();
        primary.impostor();
        primary.server.assert_never_crashed();
        primary.end_of_the_postmaster();
    }
}

struct Primary<'a> {
    installation: &'a Installation,
    is_guarded: bool,
    admin: Sql,
    /// `pg_receivewal`, in the place of the gate. It confirms nothing while it is suspended.
    gate: Process,
    fenced: Fenced,
    server: Server,
}

/// Starts a client of PostgreSQL with a name for `pg_stat_activity` and for its log.
fn client(installation: &Installation, server: &Server, name: &str, words: &[&str]) -> Process {
    let (mut command, folder) = (installation.command(words[0]), server.socket_folder());
    command.args(&words[1..]).env("PGHOST", folder).current_dir(folder);
    command.envs([("PGAPPNAME", name), ("PGUSER", "postgres"), ("PGDATABASE", "postgres")]);
    Process::start(&mut command, &folder.join(format!("{name}.log"))).unwrap()
}

fn compile_library(installation: &Installation, server: &Server) -> PathBuf {
    let headers = run(installation.command("pg_config").arg("--includedir-server")).unwrap();
    let (mut cc, library) = (Command::new("cc"), server.socket_folder().join("other.so"));
    cc.args(["-shared", "-fPIC", "-pthread", "-D_GNU_SOURCE", "-I", &headers, "-o"]).arg(&library);
    run(cc.arg(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/unconfirmed.c"))).unwrap();
    library
}

fn holds(sql: &mut Sql, condition: &str) -> bool {
    sql.one(&format!("SELECT EXISTS (SELECT FROM {condition})")).unwrap()
}

fn wait_until(sql: &mut Sql, condition: &str) {
    until(condition, || holds(sql, condition).then_some(()));
}

fn waiting(name: &str) -> String {
    let is_named = format!("application_name = '{name}' OR backend_type ^@ '{name}'");
    format!("pg_stat_activity WHERE wait_event = 'SyncRep' AND ({is_named})")
}

impl Primary<'_> {
    fn start(installation: &Installation, is_guarded: bool) -> Primary<'_> {
        let server = Server::create(installation, "primary", &SETTINGS);
        let library = compile_library(installation, &server).display().to_string();
        server.configure(&[
            ("shared_preload_libraries", &format!("pgraft, {library}")),
            ("synchronous_standby_names", "gate"),
        ]);
        let fenced = Fenced::start(installation, &server, is_guarded);
        fenced.open();
        let mut admin = server.connect();
        admin.run(ALONE).unwrap();
        let objects = format!(
            "CREATE ROLE app LOGIN REPLICATION; CREATE TABLE written (n int);
            GRANT ALL ON written TO app; CREATE SEQUENCE numbers;
            CREATE FUNCTION start_thread(boolean) RETURNS void LANGUAGE c AS '{library}';
            CREATE FUNCTION start_worker(library text = '{library}', is_late boolean = false)
                RETURNS boolean LANGUAGE c AS '{library}';
            CREATE FUNCTION fetched() RETURNS bigint LANGUAGE plpgsql
                AS $$ BEGIN RETURN nextval('numbers'); END $$"
        );
        admin.run(&objects).unwrap();
        installation.folder(&server.socket_folder().join("wal"));
        let gate =
            client(installation, &server, "gate", &["pg_receivewal", "--synchronous", "-Dwal"]);
        wait_until(&mut admin, "pg_stat_replication WHERE sync_state = 'sync'");
        Primary { installation, is_guarded, admin, gate, fenced, server }
    }

    fn client(&self, name: &str, words: &[&str]) -> Process {
        client(self.installation, &self.server, name, words)
    }

    fn psql(&self, name: &str, keywords: &str, statements: &[&str]) -> Process {
        let fixed = ["psql", "-XAt", "--set=ON_ERROR_STOP=1", keywords];
        let statements = statements.iter().flat_map(|statement| ["-c", statement]);
        self.client(name, &Vec::from_iter(fixed.into_iter().chain(statements)))
    }

    fn output(&self, name: &str) -> String {
        fs::read_to_string(self.server.socket_folder().join(format!("{name}.log"))).unwrap()
    }

    /// With the guard, the clients wait until the gate goes on. Then they succeed.
    fn assert_held<const N: usize>(&mut self, mut clients: [(&str, Process); N]) {
        for (name, client) in &mut clients {
            until(&format!("{name} waits or ends"), || {
                let waits = self.is_guarded && holds(&mut self.admin, &waiting(name));
                (waits || client.has_ended()).then_some(())
            });
            assert_eq!(client.has_ended(), !self.is_guarded, "{name}: {}", self.output(name));
        }
        self.gate.resume();
        for (name, mut client) in clients {
            assert!(until(name, || client.status()).success(), "{name}: {}", self.output(name));
        }
    }

    fn sequences(&mut self) {
        self.gate.suspend();
        self.admin.run("BEGIN; SELECT nextval('numbers'); ROLLBACK").unwrap();
        let mut reader = self.psql("reader", "", &["TABLE written"]);
        assert!(until("an ordinary read does not wait", || reader.status()).success());
        let ways: [(&str, &[&str]); 5] = [
            ("alone", &["SELECT nextval('numbers')"]),
            ("function", &["BEGIN; SELECT fetched(); ROLLBACK", "SELECT fetched()"]),
            ("with_id", &["SELECT txid_current(), nextval('numbers')"]),
            ("again", &["BEGIN; SELECT nextval('numbers'); ROLLBACK", "SELECT lastval()"]),
            ("message", &["SELECT pg_logical_emit_message(false, 'topic', 'text')"]),
        ];
        self.assert_held(ways.map(|(name, statements)| (name, self.psql(name, "", statements))));
    }

    fn threads(&mut self) {
        let prepare = format!("BEGIN; {INSERT}; PREPARE TRANSACTION 'late'");
        let ways =
            [(false, INSERT), (true, INSERT), (true, &prepare), (true, "COMMIT PREPARED 'late'")];
        for (has_handler, commit) in ways {
            self.gate.suspend();
            let logged = self.server.log().len();
            let start = format!("SELECT start_thread({has_handler})");
            let client = self.psql("thread", "", &[&start, commit]);
            wait_until(&mut self.admin, &waiting("thread"));
            let pid: i32 =
                self.admin.one(&format!("SELECT pid FROM {}", waiting("thread"))).unwrap();
            run(Command::new("kill").args(["-INT", &pid.to_string()])).unwrap();
            let is_canceled = until("the session has got the signal", || {
                let is_canceled = self.server.log()[logged..].contains("canceling wait");
                let is_blocked = !has_handler
                    && self.is_guarded
                    && self.server.blocks_signal(pid.unsigned_abs(), libc::SIGINT);
                // A handler in another thread does not always wake the session.
                self.admin.run("SELECT pg_reload_conf()").unwrap();
                (is_canceled || is_blocked).then_some(is_canceled)
            });
            assert_eq!(is_canceled, has_handler || !self.is_guarded, "{commit}");
            if self.is_guarded {
                wait_until(&mut self.admin, &waiting("thread"));
                assert!(!self.server.log()[logged..].contains("the library reports"));
            }
            self.assert_held([("thread", client)]);
        }
        self.server.wait_logged("the library reports");
    }

    /// One worker gets SIGTERM during its commit, and one before. Only a stop ends them.
    fn workers(&mut self) {
        let workers = "pg_stat_activity WHERE backend_type = 'scheduler'";
        for is_stopping in [false, true] {
            self.gate.suspend();
            let (logged, ends) = (self.server.log().len(), is_stopping && self.is_guarded);
            self.admin.run("SELECT start_worker(), start_worker(is_late => true)").unwrap();
            wait_until(&mut self.admin, &format!("{workers} HAVING count(*) = 2"));
            wait_until(&mut self.admin, &waiting("scheduler"));
            self.fenced.fence.is_stopping.store(is_stopping, Ordering::Release);
            self.admin.run(&format!("SELECT pg_terminate_backend(pid) FROM {workers}")).unwrap();
            if !ends {
                wait_until(&mut self.admin, &(waiting("scheduler") + " HAVING count(*) = 2"));
                self.gate.resume();
            }
            wait_until(&mut self.admin, &format!("{workers} HAVING count(*) = 0"));
            let log = &self.server.log()[logged..];
            assert_eq!(log.matches("the worker relies").count(), if ends { 0 } else { 2 }, "{log}");
            assert!(!holds(&mut self.admin, "pg_locks WHERE locktype = 'advisory'"));
        }
        self.fenced.fence.is_stopping.store(false, Ordering::Release);
        self.gate.resume();
    }

    fn decoding(&mut self) {
        for slot in ["stream", "function"] {
            let create = format!("pg_create_logical_replication_slot('{slot}', 'test_decoding')");
            self.admin.run(&format!("SELECT {create}")).unwrap();
        }
        self.gate.suspend();
        self.admin.run(INSERT).unwrap();
        let end: String = self.admin.one("SELECT pg_current_wal_flush_lsn()::text").unwrap();
        let stream = ["pg_recvlogical", "--start", "-dpostgres", "-Sstream", "-f-", "-E", &end];
        let peek = "BEGIN; SELECT * FROM pg_logical_slot_peek_changes('function', NULL, NULL)";
        let create = "CREATE_REPLICATION_SLOT copy TEMPORARY LOGICAL pgoutput EXPORT_SNAPSHOT";
        self.assert_held([
            ("stream", self.client("stream", &stream)),
            ("peek", self.psql("peek", "", &[peek])),
            ("copy", self.psql("copy", "user=app replication=database", &[create])),
        ]);
        assert!(["stream", "peek"].iter().all(|name| self.output(name).contains("INSERT")));
    }

    /// The server is the synchronous standby of a publisher.
    fn subscription(&mut self) {
        let mut publisher = Server::create(self.installation, "publisher", &SETTINGS);
        publisher.configure(&[("synchronous_standby_names", "orders")]);
        publisher.start(self.installation);
        let (mut source, has_two_phases) = (publisher.connect(), self.installation.major > 14);
        let table = "CREATE TABLE orders (n int)";
        source.run(&format!("{ALONE}; {table}; CREATE PUBLICATION orders FOR ALL TABLES")).unwrap();
        let subscribe = format!(
            "CREATE SUBSCRIPTION orders CONNECTION 'host={} user=postgres' PUBLICATION orders
                WITH (copy_data = false {})",
            publisher.socket_folder().display(),
            if has_two_phases { ", two_phase" } else { "" }
        );
        self.admin.run(table).and_then(|()| self.admin.run(&subscribe)).unwrap();
        let insert = "INSERT INTO orders VALUES (1)";
        source.run(&format!("RESET ALL; {insert}")).unwrap();
        if has_two_phases {
            source.run(&format!("BEGIN; {insert}; PREPARE TRANSACTION 'order'")).unwrap();
        }
        for commit in &[insert, "COMMIT PREPARED 'order'"][..=usize::from(has_two_phases)] {
            wait_until(
                &mut self.admin,
                "pg_stat_replication WHERE flush_lsn >= pg_current_wal_lsn()",
            );
            self.gate.suspend();
            let mut client =
                client(self.installation, &publisher, "order", &["psql", "-Xc", commit]);
            // The next worker has nothing to commit, and would confirm the work of the first.
            for _ in 0..if self.is_guarded { 2 } else { 0 } {
                let end =
                    format!("SELECT pg_terminate_backend(pid, 60000) FROM {}", waiting("logical"));
                until("a worker waits", || {
                    assert!(!client.has_ended(), "the publisher has acknowledged {commit}");
                    self.admin.rows(&end).unwrap().pop()
                });
            }
            if self.is_guarded {
                assert!(holds(&mut source, &waiting("order")), "{commit}");
                self.gate.resume();
            }
            assert!(until(commit, || client.status()).success());
            self.gate.resume();
        }
        self.admin.run("DROP SUBSCRIPTION orders").unwrap();
    }

    /// A role with REPLICATION gives the name of the gate.
    fn impostor(&mut self) {
        self.installation.folder(&self.server.socket_folder().join("other"));
        let _impostor =
            self.client("gate", &["pg_receivewal", "--synchronous", "-Dother", "-Uapp"]);
        let streams =
            "pg_stat_replication WHERE usename = 'app' AND flush_lsn >= pg_current_wal_lsn()";
        for _ in 0..2 {
            self.admin.run(INSERT).unwrap();
            wait_until(&mut self.admin, streams);
            let counts = "pg_stat_replication WHERE usename = 'app' AND sync_priority > 0";
            assert_eq!(holds(&mut self.admin, counts), !self.is_guarded);
            self.admin.run("SELECT pg_reload_conf()").unwrap();
        }
        self.gate.suspend();
        let local = ["SET synchronous_commit = local", INSERT];
        self.assert_held([(
            "sender",
            self.psql("sender", "user=app replication=database", &local),
        )]);
    }

    /// A waiting commit becomes visible, while the fence is still open.
    fn end_of_the_postmaster(mut self) {
        self.gate.suspend();
        let look = "DO $$ BEGIN RAISE NOTICE 'looking';
            LOOP EXIT WHEN EXISTS (SELECT FROM written WHERE n = 2); END LOOP;
            RAISE NOTICE USING MESSAGE = upper('found'); END $$";
        let mut reader = self.psql("look", "user=app options=-cstatement_timeout=60s", &[look]);
        let _writer = self.psql("writer", "", &["INSERT INTO written VALUES (2)"]);
        wait_until(&mut self.admin, &waiting("writer"));
        until("the function runs", || self.output("look").contains("looking").then_some(()));
        self.fenced.process.signal(libc::SIGKILL);
        until("the function ends", || reader.status());
        assert_eq!(self.output("look").contains("FOUND"), !self.is_guarded);
    }
}
