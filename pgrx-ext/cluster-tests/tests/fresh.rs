//! Tests the sessions of a standby with fresh reads, over TLS, with every supported PostgreSQL
//! major version. The test takes the place of `pgraft run`.
#![allow(clippy::unwrap_used, reason = "a statement that fails fails the test")]

#[macro_use]
mod majors;

use std::fs;
use std::io::{Read as _, Write as _};
use std::os::unix::fs::PermissionsExt as _;
use std::sync::Arc;

use pgraft_cluster_tests::{Fenced, Installation, Server, Sql, free_ports, until};
use pgraft_run_types::fence::now_ns;
use pgraft_servers::wire::Message::{self, Bind, Describe, Execute, Flush, Parse, Query, Sync};
use pgraft_servers::wire::{Wire, dial};
use tokio_rustls::rustls::crypto::ring;
use tokio_rustls::rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned};

test_each_major!(check);

const READ: &str = "SELECT n FROM t";
const ENDED: &str = "FATAL 57P03";
const REPEATABLE: &str = "BEGIN ISOLATION LEVEL REPEATABLE READ";
const RULES: &str = "local all all trust
    host all payroll 127.0.0.1/32 scram-sha-256
    host all all 127.0.0.1/32 trust";
const OBJECTS: &str = "CREATE ROLE payroll;
    CREATE ROLE application LOGIN REPLICATION IN ROLE pg_read_all_data, payroll;
    CREATE ROLE reports LOGIN; ALTER ROLE reports SET pgraft.old_reads = allow;
    CREATE TABLE t AS SELECT 1 AS n; CREATE TABLE other (n int);
    CREATE FUNCTION f() RETURNS int RETURN 1;
    CREATE FUNCTION same_snapshot() RETURNS int STABLE LANGUAGE sql AS 'SELECT n FROM t';
    CREATE FUNCTION new_snapshot() RETURNS int LANGUAGE sql AS 'SELECT n FROM t';
    CREATE PROCEDURE next_transaction(OUT m int) LANGUAGE plpgsql
        AS 'BEGIN PERFORM pg_advisory_xact_lock_shared(1); COMMIT; m := (SELECT n FROM t); END'";
const FUNCTIONS: &str = "CREATE TABLE indexed (n int); CREATE INDEX retired ON indexed (n);
    CREATE TABLE parted (n int) PARTITION BY LIST (n); CREATE TABLE part AS SELECT 1 AS n;
    CREATE TABLE parent (n int); CREATE TABLE child AS SELECT 1 AS n;
    CREATE TABLE rest AS SELECT 2 AS n;
    CREATE VIEW three AS TABLE indexed UNION ALL TABLE parted UNION ALL TABLE parent;
    CREATE FUNCTION ones() RETURNS int LANGUAGE plpgsql SET enable_seqscan = off AS 'BEGIN
        PERFORM pg_advisory_xact_lock_shared(1); RETURN (SELECT count(*) FROM three WHERE n = 1);
        END';
    SELECT lo_from_bytea(7, 'a'); GRANT SELECT ON LARGE OBJECT 7 TO application;
    CREATE FUNCTION large(rounds int) RETURNS text LANGUAGE plpgsql AS $$ DECLARE v bytea; BEGIN
        FOR i IN 1..rounds LOOP
            PERFORM pg_advisory_xact_lock_shared(1) WHERE i = rounds; v := lo_get(7);
        END LOOP; RETURN encode(v, 'escape'); END $$;
    CREATE FUNCTION object() RETURNS text STABLE LANGUAGE plpgsql
        AS $$ BEGIN RETURN encode(lo_get(7), 'escape'); END $$;
    CREATE FUNCTION wrapped() RETURNS text LANGUAGE plpgsql
        AS 'BEGIN PERFORM pg_advisory_xact_lock_shared(1); RETURN object(); END';
    CREATE FUNCTION argument() RETURNS int LANGUAGE plpgsql AS 'DECLARE v text; BEGIN
        v := pg_advisory_xact_lock_shared(1); RETURN (SELECT count(*) FROM indexed); END';
    CREATE FUNCTION third() RETURNS int LANGUAGE sql
        AS 'SELECT pg_advisory_xact_lock_shared(1); SELECT 1; SELECT count(*) FROM parted';
    CREATE FUNCTION run(query text, OUT n int) PARALLEL SAFE LANGUAGE plpgsql
        AS 'BEGIN PERFORM pg_advisory_xact_lock_shared(1); EXECUTE query INTO n; END';
    CREATE FUNCTION caught() RETURNS int LANGUAGE plpgsql AS $$ BEGIN RETURN run('TABLE hidden');
        EXCEPTION WHEN undefined_table THEN RETURN 0; END $$; CREATE SCHEMA application";
const PARALLEL: &str = "SELECT set_config(name, 'on', false) FROM pg_settings
    WHERE name IN ('force_parallel_mode', 'debug_parallel_query')";

struct Standby {
    primary: Sql,
    admin: Sql,
    fenced: Fenced,
    port: u16,
    tls: Arc<ClientConfig>,
}

fn check(major: u32) {
    let installation = Installation::of(major);
    let mut first = Server::create(&installation, "primary", &[("max_connections", "100")]);
    let (server, port) = (Server::copy_of(&installation, &first, "standby"), free_ports(1)[0]);
    first.start(&installation);
    let primary = first.connect();
    server.configure(&[
        ("shared_preload_libraries", "pgraft"),
        ("primary_conninfo", &format!("host={} user=postgres", first.socket_folder().display())),
        ("listen_addresses", "127.0.0.1"),
        ("port", &port.to_string()),
        ("ssl", "on"),
        ("max_standby_streaming_delay", "-1"),
        ("pgraft.fresh_timeout", "1h"),
    ]);
    let made = rcgen::generate_simple_self_signed(["localhost".to_owned()]).unwrap();
    let (certificate, key) = (made.cert.pem(), made.signing_key.serialize_pem());
    for (name, text) in [
        ("standby.signal", ""),
        ("server.crt", &certificate),
        ("server.key", &key),
        ("pg_hba.conf", RULES),
    ] {
        let path = server.data().join(name);
        fs::write(&path, text).unwrap();
        fs::set_permissions(&path, fs::Permissions::from_mode(0o600)).unwrap();
        installation.own(&path);
    }
    let mut roots = RootCertStore::empty();
    roots.add(made.cert.der().clone()).unwrap();
    #[expect(deprecated, reason = "the workspace builds no other provider")]
    let tls = ClientConfig::builder_with_provider(Arc::new(ring::default_provider()));
    let tls = tls.with_safe_default_protocol_versions().unwrap();
    let tls = Arc::new(tls.with_root_certificates(roots).with_no_client_auth());
    let fenced = Fenced::start(&installation, &server, true);
    fenced.open();
    let socket = format!("host={} port={port} dbname=postgres", server.socket_folder().display());
    let admin = until("the standby is ready", || Sql::connect_to(&socket).ok());
    let mut standby = Standby { primary, admin, fenced, port, tls };
    standby.replay(OBJECTS);
    standby.some_requests_go_on();
    standby.a_session_ends_if_the_standby_stays_behind();
    standby.requests_wait_without_locks_and_snapshots();
    standby.a_new_snapshot_needs_a_new_proof();
    standby.a_proof_covers_only_bytes_that_have_arrived();
    standby.a_request_whose_arrival_was_not_seen_waits_later();
    // As with `hot_standby_feedback`, the primary must remove no rows that the functions can see.
    let mut feedback = first.connect();
    feedback.run(&format!("{REPEATABLE}; SELECT 1")).unwrap();
    standby.a_running_function_misses_no_rows();
    standby.a_lost_lease_causes_no_false_errors();
    standby.interrupts();
    standby.conflicts();
    standby.logins(&installation);
    server.assert_never_crashed();
}

fn extended(text: &str) -> Vec<Message<'_>> {
    vec![Parse(text), Describe(""), Bind(""), Execute(0), Sync]
}

impl Standby {
    fn lease(&self, is_held: bool) {
        self.fenced.fence.fresh_until(Some(if is_held { u64::MAX } else { 0 }));
    }

    /// Gives a read index to the sessions that wait now.
    fn cover(&self) {
        self.fenced.fence.covered.advance(now_ns());
    }

    fn login(&self, user: &str) -> Wire {
        let mut stream = dial("127.0.0.1", self.port).unwrap();
        let request_for_tls = [8, 1234 << 16 | 5679].map(u32::to_be_bytes).concat();
        stream.write_all(&request_for_tls).and_then(|()| stream.read_exact(&mut [0])).unwrap();
        let tls = ClientConnection::new(Arc::clone(&self.tls), "localhost".try_into().unwrap());
        Wire::start(StreamOwned::new(tls.unwrap(), stream), user)
    }

    /// The session begins before fresh reads are turned on. Afterwards, there is no lease.
    fn session(&self, preparation: &str) -> Wire {
        self.fenced.fence.fresh_until(None);
        let mut wire = self.login("application");
        assert_eq!(wire.answer(), "");
        assert!(!wire.ask(preparation).contains("ERROR"), "{preparation}");
        self.lease(false);
        wire
    }

    fn until(&mut self, query: &str) {
        until(query, || self.admin.one::<bool>(query).unwrap().then_some(()));
    }

    fn until_waiting(&mut self, event: &str, count: usize) {
        self.until(&format!(
            "SELECT count(*) = {count} FROM pg_stat_activity
             WHERE usename = 'application' AND wait_event = '{event}'"
        ));
    }

    fn replay(&mut self, change: &str) {
        self.primary.run(change).unwrap();
        let lsn = self.primary.ask("SELECT pg_logical_emit_message(true, '', '')").unwrap();
        self.until(&format!("SELECT pg_last_wal_replay_lsn() >= '{lsn}'"));
    }

    fn some_requests_go_on(&self) {
        let cursor = "BEGIN; DECLARE c CURSOR FOR SELECT same_snapshot()";
        for (preparation, text, expected) in [
            ("", "BEGIN", ""),
            ("BEGIN; TABLE t", "COMMIT", ""),
            ("", "SHOW unknown", "ERROR 42704"),
            ("SET pgraft.old_reads = allow", "TABLE not_yet_replayed", "ERROR 42P01"),
            (&format!("{REPEATABLE}; SELECT 1"), "SELECT new_snapshot()", "1"),
            (cursor, "FETCH c", "1"),
        ] {
            for request in [vec![Query(text)], extended(text)] {
                let mut wire = self.session(preparation);
                wire.send(&request);
                assert_eq!(wire.answer(), expected, "{request:?}");
            }
        }
        let mut wire = self.session(REPEATABLE);
        assert_eq!(wire.ask("SET pgraft.old_reads = allow; TABLE t"), "1");
        self.lease(true);
        assert_eq!(wire.ask("RESET pgraft.old_reads; TABLE t"), "ERROR 40001");
        wire.ask("ROLLBACK");
        wire.send(&[Parse("SELECT same_snapshot() + generate_series(0, 1)"), Bind(""), Flush]);
        wire.read_until(b"2");
        self.lease(false);
        wire.send(&[Execute(1), Execute(1), Sync]);
        assert_eq!(wire.answer(), "2");
    }

    fn a_session_ends_if_the_standby_stays_behind(&self) {
        for (preparation, request, expected) in [
            ("", vec![Query(READ)], ENDED),
            ("BEGIN; SELECT 1", extended(READ), ENDED),
            (REPEATABLE, vec![Query(READ)], ENDED),
            ("", vec![Query("BEGIN; TABLE not_yet_replayed")], "ERROR 57P03"),
            ("", extended("SET default_tablespace = not_yet_replayed"), "ERROR 57P03"),
            ("", vec![Query("COPY t TO STDOUT")], ENDED),
            (&format!("{REPEATABLE}; SELECT 1"), vec![Query("SET ROLE payroll")], ENDED),
            ("PREPARE p AS TABLE t", vec![Query("EXECUTE p")], ENDED),
            ("PREPARE p AS TABLE t", vec![Describe("p"), Sync], ENDED),
            ("PREPARE p AS TABLE t", vec![Bind("p"), Execute(0), Sync], ENDED),
        ] {
            let mut wire = self.session(&format!("SET pgraft.fresh_timeout = 10; {preparation}"));
            wire.send(&request);
            assert_eq!(wire.answer(), expected, "{request:?}");
        }
    }

    fn requests_wait_without_locks_and_snapshots(&mut self) {
        let several = format!("{REPEATABLE}; {READ};");
        let ways = [
            ("", vec![Query(READ)], "2"),
            ("", extended(READ), "2"),
            ("", vec![Query(&several)], "2"),
            ("", extended("TABLE later"), "2"),
            ("", extended("TABLE never"), "ERROR 42P01"),
            ("", extended("SELECT 1 / (same_snapshot() - 2)"), "ERROR 22012"),
            ("", extended("COPY (SELECT n FROM t) TO STDOUT"), "2"),
            ("", vec![Query("SET ROLE payroll")], "ERROR 42501"),
            ("PREPARE p AS SELECT n FROM t", vec![Bind("p"), Execute(0), Sync], "2"),
            ("BEGIN", extended("SELECT f()"), "2"),
        ];
        let mut sessions = ways.each_ref().map(|(preparation, ..)| self.session(preparation));
        self.lease(true);
        for wire in &mut sessions {
            wire.send(&extended("SELECT f()"));
            assert_eq!(wire.answer(), "1");
        }
        self.lease(false);
        sessions.iter_mut().zip(&ways).for_each(|(wire, way)| wire.send(&way.1));
        self.until_waiting("Extension", ways.len());
        self.replay(
            "UPDATE t SET n = 2; ALTER TABLE t ADD m int; CREATE TABLE later AS SELECT 2;
             CREATE OR REPLACE FUNCTION f() RETURNS int RETURN 2; REVOKE payroll FROM application",
        );
        self.replay("VACUUM ANALYZE");
        self.cover();
        assert_eq!(sessions.each_mut().map(Wire::answer), ways.map(|way| way.2));
    }

    fn a_new_snapshot_needs_a_new_proof(&mut self) {
        let (lock, call) = ("pg_advisory_xact_lock_shared(1)", "CALL next_transaction(NULL)");
        let [first, same, new] =
            ["0", "same_snapshot()", "new_snapshot()"].map(|it| format!("SELECT {it} FROM {lock}"));
        let both = format!("{first}; {READ}");
        let ways = [
            ("", vec![Query(&same)]),
            ("", vec![Query(&new)]),
            ("", vec![Query(&both)]),
            ("", [vec![Parse(&first), Bind(""), Execute(0)], extended(READ)].concat()),
            ("", vec![Query(call)]),
            ("SET default_transaction_isolation = 'repeatable read'", vec![Query(call)]),
        ];
        let mut sessions = ways.each_ref().map(|(preparation, _)| self.session(preparation));
        self.admin.run("SELECT pg_advisory_lock(1)").unwrap();
        self.lease(true);
        sessions.iter_mut().zip(&ways).for_each(|(wire, way)| wire.send(&way.1));
        self.until_waiting("advisory", ways.len());
        self.lease(false);
        self.admin.run("SELECT pg_advisory_unlock(1)").unwrap();
        let [running, others @ ..] = &mut sessions;
        assert_eq!(running.answer(), "2");
        self.until_waiting("Extension", others.len());
        self.replay("UPDATE t SET n = 3; ANALYZE other");
        self.lease(true);
        assert_eq!(others.each_mut().map(Wire::answer), ["3"; 5]);
    }

    fn a_proof_covers_only_bytes_that_have_arrived(&mut self) {
        let mut wire = self.session("");
        let bytes = Vec::from_iter(extended(READ).iter().flat_map(Message::bytes));
        wire.write(&bytes[..9]);
        self.until_waiting("Extension", 1);
        self.cover();
        self.until_waiting("Extension", 0);
        wire.write(&bytes[9..]);
        self.until_waiting("Extension", 1);
        self.replay("UPDATE t SET n = 4");
        self.cover();
        assert_eq!(wire.answer(), "4");

        // The first query fills PostgreSQL's buffer exactly, and the second stays in that of TLS.
        wire.send(&[Query(&" ".repeat(8192 - 6)), Query(READ)]);
        self.until_waiting("Extension", 1);
        self.cover();
        assert_eq!([wire.answer(), wire.answer()], ["", "4"]);
    }

    /// The extension does not watch the input of a replication connection.
    fn a_request_whose_arrival_was_not_seen_waits_later(&mut self) {
        let mut wire = self.login("application\0replication\0database");
        assert_eq!(wire.answer(), "");
        for (change, expected) in [
            ("INSERT INTO other DEFAULT VALUES", "3"),
            ("CREATE OR REPLACE FUNCTION f() RETURNS int RETURN 3", "ERROR 40001"),
        ] {
            wire.send(&[Query("SELECT f() + count(*) FROM other")]);
            self.until_waiting("Extension", 1);
            self.replay(change);
            self.cover();
            assert_eq!(wire.answer(), expected);
        }
    }

    /// Takes the lease away while `query` waits for the advisory lock.
    fn lose_lease_during(&mut self, preparation: &str, query: &str) -> Wire {
        let mut wire = self.session("");
        self.lease(true);
        assert!(!wire.ask(preparation).contains("ERROR"), "{preparation}");
        self.admin.run("SELECT pg_advisory_lock(1)").unwrap();
        wire.send(&[Query(query)]);
        self.until_waiting("advisory", 1);
        self.lease(false);
        self.admin.run("SELECT pg_advisory_unlock(1)").unwrap();
        wire
    }

    fn a_running_function_misses_no_rows(&mut self) {
        self.replay(FUNCTIONS);
        let (ones, failed) = ("SELECT ones()", "ERROR 40001");
        for (query, change, expected) in [
            (ones, "INSERT INTO indexed VALUES (1); ANALYZE indexed", "1"),
            (ones, "DROP INDEX CONCURRENTLY retired", "1"),
            (ones, "ALTER TABLE parted ATTACH PARTITION part FOR VALUES IN (1)", "2"),
            (ones, "ALTER TABLE child INHERIT parent", "3"),
            (ones, "INSERT INTO part VALUES (1); ANALYZE part", "4"),
            ("SELECT large(1)", "SELECT lo_put(7, 0, 'b')", "b"),
            ("SELECT large(2)", "SELECT lo_put(7, 0, 'c')", "c"),
            ("SELECT wrapped()", "SELECT lo_put(7, 0, 'd')", "d"),
            ("EXECUTE echo(argument())", "INSERT INTO indexed VALUES (2)", "2"),
            ("SELECT third() + third()", "ALTER TABLE parted ATTACH PARTITION rest DEFAULT", "6"),
            ("SELECT third()", "ANALYZE parted; CREATE SCHEMA unrelated", "3"),
            (
                "SELECT run('SELECT f()')",
                "CREATE OR REPLACE FUNCTION f() RETURNS int RETURN 4",
                "4",
            ),
            ("SELECT run('TABLE child')", "CREATE TABLE application.child ()", failed),
            ("SELECT run('TABLE missing')", "", "ERROR 42P01"),
            ("SELECT run('TABLE missing')", "CREATE TABLE missing AS SELECT 1 AS n", failed),
            ("SELECT caught()", "CREATE TABLE hidden AS SELECT 5", "5"),
            (&format!("{PARALLEL}; SELECT run('TABLE missing')"), "UPDATE missing SET n = 2", "2"),
            ("SELECT third()", "CREATE SCHEMA s CREATE TABLE t () GRANT ALL ON t TO public", "3"),
            ("SELECT run('TABLE s.t')", "REVOKE pg_read_all_data FROM application", failed),
        ] {
            let preparation = format!("PREPARE echo(int) AS SELECT $1; {ones}");
            let mut wire = self.lose_lease_during(&preparation, query);
            self.until_waiting("Extension", 1);
            self.replay(change);
            self.lease(true);
            assert_eq!(wire.answer(), expected, "{change}");
        }
        self.replay("GRANT pg_read_all_data TO application");
    }

    fn a_lost_lease_causes_no_false_errors(&mut self) {
        let division = "SELECT 1 / length(pg_advisory_xact_lock_shared(1)::text)";
        assert_eq!(self.lose_lease_during("", division).answer(), "ERROR 22012");
        let query = "SELECT run('SELECT 1')";
        assert_eq!(
            self.lose_lease_during(&format!("{REPEATABLE}; {PARALLEL}"), query).answer(),
            "1"
        );
        // The workers of an exempt session do not wait either.
        self.admin.run(&format!("{PARALLEL}; {query}; RESET ALL")).unwrap();
        for (change, expected) in [
            ("GRANT payroll TO application; CREATE TABLE unrelated ()", ""),
            ("REVOKE payroll FROM application", "ERROR 42501"),
        ] {
            let mut wire = self.session(&format!("{REPEATABLE}; SELECT 1"));
            wire.send(&[Query("SET LOCAL ROLE payroll")]);
            self.until_waiting("Extension", 1);
            self.replay(change);
            self.cover();
            assert_eq!(wire.answer(), expected, "{change}");
        }
    }

    fn signal(&mut self, how: &str) {
        let all = "FROM pg_stat_activity WHERE usename = 'application'";
        self.admin.run(&format!("SELECT pg_{how}_backend(pid) {all}")).unwrap();
    }

    fn interrupts(&mut self) {
        assert_eq!(self.session("SET idle_session_timeout = 10").answer(), "FATAL 57P05");
        let in_transaction = "SET idle_in_transaction_session_timeout = 10; BEGIN";
        assert_eq!(self.session(in_transaction).answer(), "FATAL 25P03");
        let mut wire = self.session("");
        self.signal("cancel");
        // A session is not idle while its request waits.
        let limit = Query("SET idle_session_timeout = 500");
        wire.send(&[limit, Query(READ), Query("RESET ALL")]);
        self.until_waiting("Extension", 1);
        self.admin.run("SELECT pg_sleep(0.6)").unwrap();
        self.lease(true);
        assert_eq!([(); 3].map(|()| wire.answer()), ["", "4", ""]);
        self.lease(false);
        for request in [vec![Query(READ)], extended(READ), vec![Query("TABLE never")]] {
            wire.send(&request);
            self.until_waiting("Extension", 1);
            self.signal("cancel");
            assert_eq!(wire.answer(), "ERROR 57014", "{request:?}");
        }
        self.cover();
        wire.ask("SET statement_timeout = 200");
        assert_eq!(wire.ask(READ), "ERROR 57014");
        let mut waiting = self.session("");
        waiting.send(&[Query(READ)]);
        self.until_waiting("Extension", 1);
        self.signal("terminate");
        assert_eq!([wire.answer(), waiting.answer()], ["FATAL 57P01"; 2]);
    }

    fn conflicts(&mut self) {
        let mut wire = self.session("BEGIN; TABLE other");
        self.primary.run("ALTER TABLE other ADD a int").unwrap();
        assert_eq!([wire.ask(READ), wire.ask("ROLLBACK")], ["ERROR 40001", ""]);
        self.replay("");

        self.admin.ask("ALTER SYSTEM SET max_standby_streaming_delay = 0").unwrap();
        self.admin.ask("SELECT pg_reload_conf()").unwrap();
        let [mut idle, mut waiting] = [(); 2].map(|()| self.session("BEGIN; TABLE other"));
        waiting.send(&[Query(READ)]);
        self.until_waiting("Extension", 1);
        self.replay("ALTER TABLE other ADD b int");
        assert_eq!([idle.answer(), waiting.answer()], ["FATAL 40001", "ERROR 40001"]);
    }

    fn logins(&mut self, installation: &Installation) {
        let fence = self.fenced.fence;
        for (user, change, expected) in [
            ("application", "", ""),
            ("nobody", "", "FATAL 28000"),
            ("application", "ALTER ROLE application PASSWORD 'new'", ENDED),
        ] {
            // A busy computer can miss the time limit of a login.
            until(&format!("{user} gets {expected:?}"), || {
                self.cover();
                let (before, mut wire) = (fence.wanted.get(), self.login(user));
                until("the login waits", || (fence.wanted.get() > before).then_some(()));
                self.replay(change);
                self.cover();
                (wire.answer() == expected).then_some(())
            });
        }
        // The standby has been behind for a long time.
        fence.fresh_until(None);
        self.lease(false);
        fence.covered.advance(1);
        let psql = |more: &str| {
            let hosts = format!("host=127.0.0.1,/the-next-host port={}", self.port);
            let connection = format!("{hosts} dbname=postgres user=application {more}");
            let mut psql = installation.command("psql");
            let output = psql.args(["-XAtc", "SELECT 7", &connection]).output().unwrap();
            String::from_utf8([output.stdout, output.stderr].concat()).unwrap()
        };
        assert_eq!(psql("user=reports"), "7\n");
        assert_eq!(psql("options=-cpgraft.old_reads=allow"), "7\n");
        let guess = "user=payroll password=guess";
        for said in ["", guess, "user=not_yet_replayed", "dbname=not_yet_replayed"].map(psql) {
            assert!(said.contains("may lack") && said.contains("/the-next-host"), "{said}");
        }
        self.lease(true);
        assert!(psql(guess).contains("password authentication failed"));
    }
}
