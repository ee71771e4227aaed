//! Tests the setting `pgraft.guard_commits` with a primary and a synchronous standby, for every
//! supported PostgreSQL major version.
//!
//! While the standby is stopped, each test tries all ways to get a commit confirmed. With the
//! setting, none may succeed. Without it, all must succeed: otherwise this test would prove
//! nothing. No node is configured on these servers, because the setting must work without one.
#![allow(clippy::unwrap_used, reason = "a statement that fails fails the test")]

#[macro_use]
mod majors;

use std::thread::JoinHandle;

use pgraft_cluster_tests::{Installation, Server, Sql, SqlFailure, until};

test_each_major!(check);

/// How the wait for the standby is interrupted.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Interruption {
    /// The test does not interrupt the session.
    None,
    /// The client sends a request to cancel, as `psql` does after Ctrl-C.
    Client,
    /// Another session calls `pg_cancel_backend`.
    Session,
    /// `statement_timeout`.
    Timeout,
}

/// A way to get a commit confirmed without a standby.
struct Attempt {
    /// Runs while the standby works.
    before: &'static str,
    /// Runs while the standby is stopped.
    commit: &'static str,
    interruption: Interruption,
}

const ATTEMPTS: [Attempt; 9] = [
    Attempt {
        before: "BEGIN; INSERT INTO written VALUES ('client')",
        commit: "COMMIT",
        interruption: Interruption::Client,
    },
    Attempt {
        before: "BEGIN; INSERT INTO written VALUES ('session')",
        commit: "COMMIT",
        interruption: Interruption::Session,
    },
    Attempt {
        before: "",
        commit: "DO $$ BEGIN INSERT INTO written VALUES ('block'); COMMIT; END $$",
        interruption: Interruption::Timeout,
    },
    Attempt {
        before: "BEGIN; INSERT INTO written VALUES ('prepared'); PREPARE TRANSACTION 'prepared'",
        commit: "COMMIT PREPARED 'prepared'",
        interruption: Interruption::Timeout,
    },
    Attempt {
        before: "BEGIN; INSERT INTO written VALUES ('undone'); PREPARE TRANSACTION 'undone'",
        commit: "ROLLBACK PREPARED 'undone'",
        interruption: Interruption::Session,
    },
    Attempt {
        before: "BEGIN; INSERT INTO written VALUES ('prepare')",
        commit: "PREPARE TRANSACTION 'prepare'",
        interruption: Interruption::Client,
    },
    Attempt {
        before: "SET ROLE application; SET synchronous_commit = off",
        commit: "INSERT INTO written VALUES ('off')",
        interruption: Interruption::None,
    },
    Attempt {
        before: "SET ROLE application; BEGIN; SET LOCAL synchronous_commit = local;
            INSERT INTO written VALUES ('local')",
        commit: "COMMIT",
        interruption: Interruption::None,
    },
    Attempt {
        before: "SET ROLE application; BEGIN; INSERT INTO written VALUES ('both');
            PREPARE TRANSACTION 'both'; SET synchronous_commit = off",
        commit: "COMMIT PREPARED 'both'",
        interruption: Interruption::None,
    },
];

fn check(major: u32) {
    let installation = Installation::of(major);
    let mut servers = Servers::start(&installation);
    servers.confirms_nothing_with_the_guard();
    servers.remote_write_waits_for_the_disk_of_the_standby();
    servers.a_subscription_waits_for_the_standby();
    servers.confirms_everything_without_the_guard();
    servers.primary.assert_never_crashed();
    servers.standby.assert_never_crashed();
}

struct Servers<'a> {
    installation: &'a Installation,
    primary: Server,
    standby: Server,
}

impl Servers<'_> {
    fn start(installation: &Installation) -> Servers<'_> {
        let mut primary = Server::create(
            installation,
            "primary",
            &[
                ("shared_preload_libraries", "pgraft"),
                ("pgraft.guard_commits", "on"),
                ("max_prepared_transactions", "10"),
                ("wal_level", "logical"),
                // After the log line of a statement, PostgreSQL checks for a request to cancel. So
                // the test fails if the guard has not dropped the request.
                ("log_min_duration_statement", "0"),
            ],
        );
        primary.start(installation);
        let tables = "CREATE TABLE written (way text); CREATE ROLE application;
            GRANT ALL ON written TO application";
        primary.connect().run(tables).unwrap();
        primary.stop();
        let standby = Server::copy_of(installation, &primary, "standby");
        std::fs::write(standby.data().join("standby.signal"), "").unwrap();
        let folder = primary.data().parent().unwrap().display().to_string();
        standby.configure(&[
            ("primary_conninfo", &format!("host={folder} port=5432 user=postgres")),
            ("wal_retrieve_retry_interval", "100ms"),
        ]);
        primary.configure(&[("synchronous_standby_names", "walreceiver, archive")]);
        primary.start(installation);
        let mut servers = Servers { installation, primary, standby };
        servers.start_standby();
        servers
    }

    fn start_standby(&mut self) {
        self.standby.start(self.installation);
        let mut sql = self.primary.connect();
        until("the standby is synchronous", || {
            let state = "SELECT sync_state FROM pg_stat_replication
                WHERE application_name = 'walreceiver'";
            (sql.one::<String>(state).ok()? == "sync").then_some(())
        });
    }

    fn confirms_nothing_with_the_guard(&mut self) {
        let sessions = ATTEMPTS.map(|attempt| Session::prepare(&self.primary, "", attempt));
        let mut late = Session::prepare(
            &self.primary,
            "",
            Attempt {
                before: "BEGIN; INSERT INTO written VALUES ('late')",
                commit: "COMMIT",
                interruption: Interruption::None,
            },
        );
        late.sql.run("SET statement_timeout = '100ms'").unwrap();
        self.standby.stop();
        let late = late.commit();
        let commits = sessions.map(Session::commit);
        let mut other = self.primary.connect();
        for commit in &commits {
            commit.wait_for_standby(&mut other);
            commit.interrupt(&mut other);
        }
        for commit in commits.iter().filter(|one| one.interruption != Interruption::None) {
            until("the session has got the request to cancel", || {
                self.primary.blocks_signal(commit.pid, libc::SIGINT).then_some(())
            });
        }
        assert!(!late.thread.is_finished(), "statement_timeout ended a COMMIT");
        assert!(commits.iter().all(|commit| !commit.thread.is_finished()), "confirmed");
        assert_eq!(written(&mut other), "", "a commit is visible before it is confirmed");
        self.only_superusers_can_bypass_the_guard();
        self.terminated_sessions_get_no_confirmation("");

        self.start_standby();
        for commit in commits {
            let is_block = commit.statement.starts_with("DO ");
            let (mut sql, result) = commit.thread.join().unwrap();
            match result {
                // The statement has a COMMIT inside, and was canceled after it.
                Err(failure) if is_block => assert_eq!(failure.code, "57014", "{failure}"),
                result => result.unwrap(),
            }
            sql.run("SELECT 1").expect("the request to cancel does not hit the next statement");
        }
        late.thread.join().unwrap().1.unwrap();
        other.run("COMMIT PREPARED 'prepare'").unwrap();
        let expected =
            "block both client late local off prepare prepared session superuser terminated";
        assert_eq!(written(&mut other), expected);
        assert_eq!(written(&mut self.standby.connect()), expected, "on the standby");
        let log = self.primary.log();
        assert!(!log.contains("canceling wait"), "see the log of the primary");
        assert!(
            log.contains("no node is configured") && !log.contains("WARNING:  pgraft"),
            "{log}"
        );
        let mut sql = self.primary.connect();
        let commit = "INSERT INTO written VALUES ('kept')";
        sql.run("SET ROLE application; SET synchronous_commit = off").unwrap();
        sql.run(commit).unwrap();
        assert_eq!(sql.one::<String>("SHOW synchronous_commit").unwrap(), "off");
        other.run("TRUNCATE written").unwrap();
    }

    /// Programs for failover need commits that do not wait.
    fn only_superusers_can_bypass_the_guard(&self) {
        let mut sql = self.primary.connect();
        sql.run("SET synchronous_commit = local; INSERT INTO written VALUES ('superuser')")
            .unwrap();
        let failure = sql.refused("SET ROLE application; SET pgraft.guard_commits = off");
        assert_eq!(failure.code, "42501", "{failure}");
    }

    /// The commit is visible to others, but the client knows that it is not confirmed.
    fn terminated_sessions_get_no_confirmation(&self, settings: &str) {
        let attempt = Attempt {
            before: "",
            commit: "INSERT INTO written VALUES ('terminated')",
            interruption: Interruption::None,
        };
        let mut other = self.primary.connect();
        let commit = Session::prepare(&self.primary, settings, attempt).commit();
        commit.wait_for_standby(&mut other);
        assert!(
            other.one::<bool>(&format!("SELECT pg_terminate_backend({})", commit.pid)).unwrap()
        );
        commit.thread.join().unwrap().1.expect_err("confirmed");
        until("the commit is visible", || written(&mut other).contains("terminated").then_some(()));
    }

    /// `pg_receivewal` without `--synchronous` reports what it has written, but does not flush it.
    fn remote_write_waits_for_the_disk_of_the_standby(&mut self) {
        self.standby.stop();
        let (data, mut other) = (self.primary.data(), self.primary.connect());
        let wal = data.with_file_name("received");
        self.installation.folder(&wal);
        let mut receive = self.installation.command("pg_receivewal");
        let server = format!(
            "host={} user=postgres application_name=archive",
            data.parent().unwrap().display()
        );
        // Without a slot, the program never reports a flush, and does not count as a standby.
        other.run("SELECT pg_create_physical_replication_slot('archive')").unwrap();
        receive.args(["--no-loop", "--slot=archive", "--status-interval=1", "--dbname", &server]);
        let mut receiver = receive.arg("--directory").arg(&wal).spawn().unwrap();
        let reaches = |sql: &mut Sql, state: &str| {
            let row = format!(
                "SELECT FROM pg_stat_replication WHERE application_name = 'archive' AND {state}"
            );
            until(state, || sql.rows(&row).unwrap().pop());
        };
        reaches(&mut other, "state = 'streaming'");
        // The program flushes at the end of a file, so the commits must begin a new one.
        other.run("SELECT pg_create_restore_point('end'), pg_switch_wal()").unwrap();
        reaches(&mut other, "sync_state = 'sync' AND flush_lsn >= pg_current_wal_lsn() - 8192");
        let commit = |settings: &str| {
            let attempt = Attempt {
                before: "SET ROLE application; SET synchronous_commit = remote_write",
                commit: "INSERT INTO written VALUES ('remote')",
                interruption: Interruption::None,
            };
            Session::prepare(&self.primary, settings, attempt).commit()
        };
        let guarded = commit("");
        guarded.wait_for_standby(&mut other);
        // This commit is later, so the receiver has then also written the guarded one.
        commit("SET pgraft.guard_commits = off").thread.join().unwrap().1.unwrap();
        let visible = other.one::<i64>("SELECT count(*) FROM written").unwrap();
        assert!(visible == 1 && !guarded.thread.is_finished(), "confirmed without a flush");
        receiver.kill().unwrap();
        receiver.wait().unwrap();
        self.start_standby();
        guarded.thread.join().unwrap().1.unwrap();
        other.run("TRUNCATE written").unwrap();
    }

    /// The worker of a subscription is a superuser with `synchronous_commit = off`.
    fn a_subscription_waits_for_the_standby(&mut self) {
        let mut sql = self.primary.connect();
        sql.run("CREATE DATABASE source").unwrap();
        sql.run("CREATE TABLE copied (n int)").unwrap();
        let mut source = self.primary.try_connect("source").unwrap();
        source
            .run("CREATE TABLE copied (n int); CREATE PUBLICATION copy FOR TABLE copied")
            .unwrap();
        source.run("SELECT pg_create_logical_replication_slot('copy', 'pgoutput')").unwrap();
        let folder = self.primary.data().parent().unwrap().display().to_string();
        sql.run(&format!(
            "CREATE SUBSCRIPTION copy CONNECTION 'host={folder} dbname=source user=postgres'
                PUBLICATION copy WITH (create_slot = false, copy_data = false)"
        ))
        .unwrap();
        self.standby.stop();
        source.run("SET synchronous_commit = local; INSERT INTO copied VALUES (1)").unwrap();
        let waits = "SELECT count(*) FROM pg_stat_activity
            WHERE backend_type LIKE 'logical replication%worker' AND wait_event = 'SyncRep'";
        until("the worker waits", || (sql.one::<i64>(waits).unwrap() == 1).then_some(()));
        let mut rows = || sql.one::<i64>("SELECT count(*) FROM copied").unwrap();
        assert_eq!(rows(), 0);
        self.start_standby();
        until("the row is visible", || (rows() == 1).then_some(()));
        sql.run("DROP SUBSCRIPTION copy").unwrap();
    }

    fn confirms_everything_without_the_guard(&mut self) {
        // For one request to cancel, PostgreSQL sends two signals. If the second comes after the
        // wait has ended, it must not meet the check after the log line of the statement.
        let settings = "SET pgraft.guard_commits = off; SET log_min_duration_statement = -1";
        let sessions = ATTEMPTS.map(|attempt| Session::prepare(&self.primary, settings, attempt));
        self.standby.stop();
        let mut other = self.primary.connect();
        for session in sessions {
            let commit = session.commit();
            if commit.interruption != Interruption::None {
                commit.wait_for_standby(&mut other);
                commit.interrupt(&mut other);
            }
            let statement = commit.statement;
            let (_sql, result) = commit.thread.join().unwrap();
            result.unwrap_or_else(|failure| panic!("{statement}: {failure}"));
        }
        self.terminated_sessions_get_no_confirmation(settings);
        // A commit that waits does not prevent a shutdown.
        let last = Attempt {
            before: "BEGIN; INSERT INTO written VALUES ('last')",
            commit: "COMMIT",
            interruption: Interruption::None,
        };
        let last = Session::prepare(&self.primary, "", last).commit();
        last.wait_for_standby(&mut other);
        let expected = "block both client local off prepared session terminated";
        assert_eq!(written(&mut other), expected);
        self.primary.stop();
        last.thread.join().unwrap().1.expect_err("confirmed by a server that stops");
    }
}

/// All rows that another session sees.
fn written(sql: &mut Sql) -> String {
    let rows = "SELECT coalesce(string_agg(way, ' ' ORDER BY way), '') FROM written";
    sql.one(rows).unwrap()
}

/// A session that is ready to commit.
struct Session {
    sql: Sql,
    pid: u32,
    attempt: Attempt,
}

impl Session {
    fn prepare(server: &Server, settings: &str, attempt: Attempt) -> Session {
        let mut sql = server.connect();
        let pid = u32::try_from(sql.one::<i32>("SELECT pg_backend_pid()").unwrap()).unwrap();
        sql.run(settings).unwrap();
        sql.run(attempt.before).unwrap();
        if attempt.interruption == Interruption::Timeout {
            sql.run("SET statement_timeout = '1s'").unwrap();
        }
        Session { sql, pid, attempt }
    }

    fn commit(self) -> Commit {
        let Session { mut sql, pid, attempt } = self;
        let Attempt { commit: statement, interruption, .. } = attempt;
        let cancel = Box::new(sql.canceler());
        let thread = std::thread::spawn(move || {
            let result = sql.run(statement);
            (sql, result)
        });
        Commit { statement, interruption, pid, cancel, thread }
    }
}

/// A commit that runs in its own thread.
struct Commit {
    statement: &'static str,
    interruption: Interruption,
    pid: u32,
    cancel: Box<dyn Fn()>,
    thread: JoinHandle<(Sql, Result<(), SqlFailure>)>,
}

impl Commit {
    fn wait_for_standby(&self, other: &mut Sql) {
        let Commit { pid, statement, .. } = self;
        let event = format!("SELECT wait_event FROM pg_stat_activity WHERE pid = {pid}");
        until(&format!("{statement} waits for the standby"), || {
            (other.one::<Option<String>>(&event).ok()?? == "SyncRep").then_some(())
        });
    }

    fn interrupt(&self, other: &mut Sql) {
        match self.interruption {
            Interruption::None | Interruption::Timeout => {}
            Interruption::Client => (self.cancel)(),
            Interruption::Session => {
                let cancel = format!("SELECT pg_cancel_backend({})", self.pid);
                assert!(other.one::<bool>(&cancel).unwrap());
            }
        }
    }
}
