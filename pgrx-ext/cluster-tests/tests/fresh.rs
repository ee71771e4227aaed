//! Tests the fence for fresh reads with every supported PostgreSQL major version. The test takes
//! the place of `pgraft run`, and the changes of a superuser take the place of the replay.
#![allow(clippy::unwrap_used, reason = "a statement that fails fails the test")]

use std::thread::scope;

use pgraft_cluster_tests::{Fenced, Installation, Server, Sql, until};
use postgres::{Client, NoTls};

#[test]
fn postgresql_14() {
    check(14);
}

#[test]
fn postgresql_15() {
    check(15);
}

#[test]
fn postgresql_16() {
    check(16);
}

#[test]
fn postgresql_17() {
    check(17);
}

#[test]
fn postgresql_18() {
    check(18);
}

const READ: &str = "SELECT n FROM t";
const REFUSED: &str = "57P03";
const REPEATABLE: &str = "BEGIN ISOLATION LEVEL REPEATABLE READ";

struct Standby {
    admin: Sql,
    user: String,
    fenced: Fenced,
}

fn check(major: u32) {
    let installation = Installation::of(major);
    let server =
        Server::create(&installation, "standby", &[("shared_preload_libraries", "pgraft")]);
    let fenced = Fenced::start(&installation, &server, true);
    fenced.open();
    let mut admin =
        until("the server is ready", || Sql::connect(server.socket_folder(), "postgres").ok());
    let objects = "CREATE ROLE application LOGIN IN ROLE pg_read_all_data;
        CREATE ROLE reports LOGIN; ALTER ROLE reports SET pgraft.old_reads = allow;
        CREATE TABLE t AS SELECT 1 AS n; CREATE FUNCTION f() RETURNS int RETURN 1";
    admin.run(objects).unwrap();
    let user =
        format!("host={} dbname=postgres user=application", server.socket_folder().display());
    let mut standby = Standby { admin, user, fenced };
    standby.without_a_lease(&server);
    standby.logins(&installation);
    standby.a_query_waits_and_sees_the_replay();
    standby.what_is_old_stays_refused();
    server.assert_never_crashed();
}

/// The last value, or the SQLSTATE.
fn answer(sql: &mut Sql) -> String {
    sql.receive(pgraft_servers::PATIENCE).unwrap_or_else(|failure| failure.code)
}

impl Standby {
    fn lease(&self, is_held: bool) {
        self.fenced.fence.fresh_until(Some(if is_held { u64::MAX } else { 0 }));
    }

    fn session(&self, preparation: &str) -> Sql {
        self.lease(true);
        let mut sql = Sql::connect_to(&self.user).unwrap();
        sql.ask(preparation).unwrap();
        sql
    }

    fn until_waiting(&mut self, count: i64) {
        let waiting = "SELECT count(*) FROM pg_stat_activity
            WHERE usename = 'application' AND wait_event_type = 'Extension'";
        until("the sessions wait", || {
            (self.admin.one::<i64>(waiting).unwrap() == count).then_some(())
        });
    }

    fn without_a_lease(&self, server: &Server) {
        let ways = [
            ("", READ, REFUSED),
            ("BEGIN; SELECT 1", READ, REFUSED),
            (REPEATABLE, READ, REFUSED),
            ("", "SELECT n FROM not_yet_replayed", REFUSED),
            ("", "COPY t TO STDOUT", REFUSED),
            ("PREPARE p AS TABLE t", "EXECUTE p", REFUSED),
            ("", "SET pgraft.old_reads = allow; TABLE t", "1"),
            ("", "SET pgraft.old_reads = allow; TABLE not_yet_replayed", "42P01"),
            // These snapshots were fresh.
            (&format!("{REPEATABLE}; SELECT 1"), READ, "1"),
            ("BEGIN; DECLARE c CURSOR FOR TABLE t", "FETCH c", "1"),
        ];
        let mut sessions = ways.map(|(preparation, ..)| self.session(preparation));
        let [mut binding, mut parsing] =
            [(); 2].map(|()| Client::connect(&self.user, NoTls).unwrap());
        let pids = [&mut binding, &mut parsing]
            .map(|it| it.query_one("SELECT pg_backend_pid()", &[]).unwrap().get::<_, i32>(0));
        let prepared = binding.prepare(READ).unwrap();
        self.lease(false);
        sessions.iter_mut().zip(ways).for_each(|(sql, (_, read, _))| sql.send(read));
        scope(|threads| {
            threads.spawn(|| binding.query(&prepared, &[]).unwrap_err());
            parsing.prepare(READ).unwrap_err();
        });
        // This client can report the end of the connection instead of its last message.
        for pid in pids {
            let is_refusal =
                |line: &str| line.contains(&format!("[{pid}]")) && line.contains("may lack");
            assert!(server.log().lines().any(is_refusal), "{}", server.log());
        }
        for (sql, way) in sessions.iter_mut().zip(ways) {
            assert_eq!(answer(sql), way.2, "{way:?}");
        }
    }

    fn logins(&self, installation: &Installation) {
        let psql = |more: &str| {
            let (mut psql, connection) =
                (installation.command("psql"), format!("{} {more}", self.user));
            let output = psql.args(["-XAtc", "SELECT 7", &connection]).output().unwrap();
            String::from_utf8([output.stdout, output.stderr].concat()).unwrap()
        };
        assert_eq!(psql("user=reports"), "7\n");
        assert_eq!(psql("options=-cpgraft.old_reads=allow"), "7\n");
        let said = psql(&format!("{},/the-next-host", self.user.split(' ').next().unwrap()));
        assert!(said.contains("may lack") && said.contains("/the-next-host"), "{said}");
    }

    fn a_query_waits_and_sees_the_replay(&mut self) {
        let ways = [("", READ), ("BEGIN; SELECT 1", READ), ("", &format!("{REPEATABLE}; {READ}"))];
        let (mut sessions, mut idle) =
            (ways.map(|(before, _)| self.session(before)), self.session(""));
        let mut client = Client::connect(&self.user, NoTls).unwrap();
        let prepared = client.prepare(READ).unwrap();
        self.lease(false);
        sessions.iter_mut().zip(ways).for_each(|(sql, (_, read))| sql.send(read));
        let bound =
            std::thread::spawn(move || client.query_one(&prepared, &[]).unwrap().get::<_, i32>(0));
        self.until_waiting(4);
        self.admin.run("UPDATE t SET n = 2").unwrap();
        self.lease(true);
        assert_eq!(sessions.each_mut().map(answer), ["2"; 3]);
        assert_eq!((bound.join().unwrap(), idle.ask(READ).unwrap()), (2, "2".to_owned()));
    }

    fn what_is_old_stays_refused(&mut self) {
        let mut planned = self.session("");
        self.lease(false);
        planned.send("SELECT f()");
        self.until_waiting(1);
        self.admin.run("CREATE OR REPLACE FUNCTION f() RETURNS int RETURN 2").unwrap();
        self.lease(true);
        assert_eq!(answer(&mut planned), REFUSED);

        // The snapshot is taken in the gap, and the first check comes after it.
        let mut late = self.session(REPEATABLE);
        self.lease(false);
        self.admin.run("BEGIN; LOCK t; UPDATE t SET n = 3").unwrap();
        late.send(READ);
        let waits = "SELECT EXISTS (SELECT FROM pg_locks WHERE NOT granted)";
        until("it waits for the lock", || self.admin.one::<bool>(waits).unwrap().then_some(()));
        self.lease(true);
        self.admin.run("COMMIT").unwrap();
        assert_eq!(answer(&mut late), REFUSED);
    }
}
