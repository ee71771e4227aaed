//! Tests locks and elections with sessions and servers that fail.
#![allow(clippy::unwrap_used, reason = "a statement that fails fails the test")]

use std::thread;

use pgraft_cluster_tests::{Cluster, Installation, Sql, until};

const LOCK: &str = "SELECT pgraft_lock('job', 5)";
const TRY: &str = "SELECT pgraft_try_lock('job', 5)";
/// Ends the lease that the worker has renewed last. The worker notices this later.
const END_LEASE: &str = "SELECT pgraft_lease_revoke((command->'lease_keep_alive')::bigint)
    FROM pgraft_get_log(1, 1000000) WHERE command ? 'lease_keep_alive'
    ORDER BY index DESC LIMIT 1";

#[test]
fn a_lock_survives_the_leader_and_ends_with_its_session() {
    let mut cluster = Cluster::start(3);
    let leader = cluster.leader();
    let (first, second) = ((leader + 1) % 3, (leader + 2) % 3);
    let mut holder = cluster.connect(first);
    let mut other = cluster.connect(second);
    let token: i64 = holder.one(LOCK).unwrap();
    assert_eq!(other.one::<Option<i64>>(TRY).unwrap(), None, "another session holds it");

    cluster.servers[leader].kill();
    cluster.leader_among(&[first, second]);
    // The worker of the holder's server restarts as well. It must continue to renew the lease.
    cluster.servers[first].signal_worker(libc::SIGTERM);
    let renewals = "SELECT count(*) FROM pgraft_get_log(1, 1000000)
        WHERE command ? 'lease_keep_alive'";
    let before = until("the log is readable", || other.one::<i64>(renewals).ok());
    until("the lease is renewed several times", || {
        (other.one::<i64>(renewals).ok()? >= before + 4).then_some(())
    });
    assert_eq!(holder.one::<i64>(LOCK).unwrap(), token, "the same lock, without interruption");
    assert_eq!(other.one::<Option<i64>>(TRY).unwrap(), None, "still held");

    // The next session waits, and gets the lock when the session of the holder ends.
    let waiting = thread::spawn(move || other.one::<i64>(LOCK).unwrap());
    let mut observer = cluster.connect(first);
    until("the other session waits", || {
        let queue = "SELECT count(*) FROM pgraft.locks WHERE name = 'job'";
        (observer.one::<i64>(queue).ok()? == 2).then_some(())
    });
    drop(holder);
    let next = waiting.join().unwrap();
    assert!(next > token, "token {next} is not above {token}");
    cluster.start_server(leader);
    cluster.leader();
}

/// If each attempt created a lease, the worker would be busy ending these leases, and could renew
/// others too late.
#[test]
fn attempts_to_take_a_held_lock_create_no_leases() {
    let cluster = Cluster::start(1);
    let (mut holder, mut other) = (cluster.connect(0), cluster.connect(0));
    holder.one::<i64>(LOCK).unwrap();
    // At some time, a new leader also grants a lease of its own, with another time to live.
    let leases = "SELECT count(*) FROM pgraft_get_log(1, 1000000)
        WHERE command->'lease_grant'->>'ttl' = '5'";
    let before: i64 = other.one(leases).unwrap();
    assert!(before > 0, "canary: the log contains the lease of the holder");
    for _ in 0..3 {
        assert_eq!(other.one::<Option<i64>>(TRY).unwrap(), None);
    }
    assert_eq!(other.one::<i64>(leases).unwrap(), before);
}

/// A holder that was suspended must not overwrite the work of its successor.
#[test]
fn the_token_protects_a_table_from_a_holder_that_lost_its_lock() {
    let cluster = Cluster::start(1);
    let (mut old, mut new) = (cluster.connect(0), cluster.connect(0));
    old.run("CREATE TABLE job (id int PRIMARY KEY, result text, token bigint DEFAULT 0)").unwrap();
    old.run("INSERT INTO job VALUES (1, '', 0)").unwrap();
    let write = |token: i64, result: &str| {
        format!(
            "WITH done AS (UPDATE job SET result = '{result}', token = {token}
             WHERE id = 1 AND token <= {token} RETURNING 1) SELECT count(*) FROM done"
        )
    };
    let lost: i64 = old.one("SELECT pgraft_lock('job')").unwrap();
    // The lease ends although the session believes that it holds the lock.
    until("the lease was renewed", || new.one::<bool>(END_LEASE).ok());
    let put = r#"SELECT (pgraft_kv_txn('[{"lock": "job"}]',
        '[{"put": {"key": "result", "value": "1"}}]')->>'succeeded')::boolean"#;
    assert!(!old.one::<bool>(put).unwrap(), "it has lost the lock");
    let token: i64 = new.one("SELECT pgraft_lock('job')").unwrap();
    assert!(!old.one::<bool>(put).unwrap(), "another session has the lock");
    assert!(new.one::<bool>(put).unwrap());
    assert_eq!(new.one::<i64>(&write(token, "new")).unwrap(), 1);
    assert_eq!(old.one::<i64>(&write(lost, "old")).unwrap(), 0, "the old token is refused");
    assert_eq!(new.one::<String>("SELECT result FROM job").unwrap(), "new");
    until("the old session notices that it lost the lock", || {
        (!old.one::<bool>("SELECT pgraft_unlock('job')").ok()?).then_some(())
    });
}

#[test]
fn a_session_that_asks_again_learns_that_it_lost_its_lock() {
    let cluster = Cluster::start(3);
    let leader = cluster.leader();
    let others = [(leader + 1) % 3, (leader + 2) % 3];
    let (mut old, mut new) = (cluster.connect(leader), cluster.connect(others[0]));
    let token: i64 = old.one("SELECT pgraft_lock('job', 60)").unwrap();
    until("the lease was renewed", || new.one::<bool>(END_LEASE).ok());
    let next: i64 = new.one("SELECT pgraft_lock('job', 60)").unwrap();
    assert!(next > token, "token {next} is not above {token}");
    assert_eq!(old.one::<Option<i64>>(TRY).unwrap(), None, "another session holds it");
    assert!(new.one::<bool>("SELECT pgraft_unlock('job')").unwrap());

    let token: i64 = old.one("SELECT pgraft_lock('job', 60)").unwrap();
    assert_eq!(old.one::<i64>(TRY).unwrap(), token, "canary: the session holds it");
    others.iter().for_each(|other| cluster.servers[*other].suspend());
    let failure = old.refused(TRY);
    assert_eq!(failure.code, "57P03", "a server without a majority cannot know it: {failure}");
    others.iter().for_each(|other| cluster.servers[*other].resume());
    cluster.leader();
    let again = until("the server answers", || old.one::<Option<i64>>(TRY).ok());
    assert_eq!(again, Some(token), "an error does not release the lock");
}

/// If the server did not notice the lost client, the session would hold the lock for hours after
/// the client's computer has failed.
#[test]
fn the_server_notices_a_lost_client_within_twice_the_ttl() {
    // All test servers use the same port, so this one needs its own address.
    let [_, b, c, d] = std::process::id().to_be_bytes();
    let address = format!("127.{}.{c}.{d}", b + 1);
    let settings = [("listen_addresses", &*address), ("tcp_keepalives_count", "7")];
    let cluster = Cluster::start_with(Installation::default_major(), 1, &settings);
    let url = format!("host={address} port=5432 user=postgres");
    let mut sql = Sql::connect_to(&url).unwrap();
    let mut keepalives = |ttl: i32| {
        sql.run(&format!("SELECT pgraft_lock('ttl {ttl}', {ttl})")).unwrap();
        ["idle", "interval", "count"].map(|name| {
            let setting = format!("SELECT current_setting('tcp_keepalives_{name}')");
            sql.one::<String>(&setting).unwrap()
        })
    };
    assert_eq!(keepalives(60), ["60", "20", "7"], "the configured count is kept");
    assert_eq!(keepalives(30), ["30", "10", "7"]);
    assert_eq!(keepalives(90), ["30", "10", "7"], "the shortest lock decides");
    cluster.assert_never_crashed();
}

/// Connection pools run this statement before another client gets the session.
#[test]
fn discard_all_ends_the_locks_and_watches_of_the_session() {
    let cluster = Cluster::start(1);
    let (mut pooled, mut other) = (cluster.connect(0), cluster.connect(0));
    pooled.run("SELECT pgraft_lock('job', 5), pgraft_watch('app/')").unwrap();
    other.run("SELECT pgraft_watch('app/')").unwrap();
    pooled.run("DISCARD ALL").unwrap();
    let watches = "SELECT count(*) FROM pgraft_get_watches()";
    assert_eq!(pooled.one::<i64>(watches).unwrap(), 1, "the other session keeps its watch");
    until("the lock is free", || other.one::<Option<i64>>(TRY).unwrap());
    assert!(!pooled.one::<bool>("SELECT pgraft_unlock('job')").unwrap());
}

/// Such a lock also works with a connection pool that gives each transaction to another session.
#[test]
fn a_lock_of_a_transaction_ends_with_it() {
    let cluster = Cluster::start(1);
    let (mut sql, mut other) = (cluster.connect(0), cluster.connect(0));
    let unlock = "SELECT pgraft_unlock('job')";
    let mut check = |is_held: bool| {
        if is_held {
            return assert_eq!(other.one::<Option<i64>>(TRY).unwrap(), None, "still held");
        }
        until("the lock is free", || other.one::<Option<i64>>(TRY).unwrap());
        assert!(other.one::<bool>(unlock).unwrap());
    };
    for (end, expected) in [
        ("COMMIT", None),
        ("ROLLBACK", None),
        ("SELECT 1 / 0", Some("22012")),
        ("PREPARE TRANSACTION 'any'", Some("0A000")),
    ] {
        sql.run("BEGIN; SELECT pgraft_xact_lock('job', 5)").unwrap();
        assert!(!sql.one::<bool>(unlock).unwrap(), "only the end of the transaction releases it");
        check(true);
        let code = sql.run(end).err().map(|failure| failure.code);
        assert_eq!(code.as_deref(), expected, "{end}");
        check(false);
        sql.run("ROLLBACK").unwrap();
    }

    sql.run("BEGIN; SAVEPOINT a; SELECT pgraft_xact_lock('job', 5); ROLLBACK TO a").unwrap();
    check(false);
    sql.run("SELECT pgraft_xact_lock('job', 5); SAVEPOINT b").unwrap();
    sql.run("SELECT pgraft_xact_lock('job', 5); ROLLBACK TO b; RELEASE a").unwrap();
    check(true);
    sql.run("COMMIT").unwrap();
    check(false);

    sql.run("BEGIN; SELECT pgraft_xact_lock('job', 5), pgraft_lock('job', 5); COMMIT").unwrap();
    check(true);
    sql.run("BEGIN; SELECT pgraft_xact_lock('job', 5)").unwrap();
    assert!(sql.one::<bool>(unlock).unwrap(), "the session had it, too");
    check(true);
    sql.run("COMMIT").unwrap();
    check(false);
    cluster.assert_never_crashed();
}

#[test]
fn one_of_several_sessions_is_elected_and_all_see_it() {
    let cluster = Cluster::start(1);
    let (mut first, mut second) = (cluster.connect(0), cluster.connect(0));
    let token: i64 = first.one("SELECT pgraft_elect('scheduler', 'server')").unwrap();
    let waiting = thread::spawn(move || {
        second.one::<i64>("SELECT pgraft_elect('scheduler', 'server b')").unwrap();
        second
    });
    let elected = "SELECT pgraft_elected('scheduler')";
    assert_eq!(first.one::<String>(elected).unwrap(), "server");
    let again = "SELECT pgraft_elect('scheduler', 'server a')";
    assert_eq!(first.one::<i64>(again).unwrap(), token, "it is still elected");
    assert_eq!(first.one::<i64>("SELECT pgraft_lock('scheduler')").unwrap(), token);
    assert_eq!(first.one::<String>(elected).unwrap(), "server a", "the value is replaced");
    assert!(first.one::<bool>("SELECT pgraft_unlock('scheduler')").unwrap());
    let mut second = waiting.join().unwrap();
    assert_eq!(first.one::<String>(elected).unwrap(), "server b");
    assert!(second.one::<bool>("SELECT pgraft_unlock('scheduler')").unwrap());
    assert_eq!(first.one::<Option<String>>(elected).unwrap(), None);
    first.run("SET statement_timeout = 300; SELECT pgraft_try_lock('x')").unwrap();
    let mut third = cluster.connect(0);
    third.run("SET statement_timeout = 300").unwrap();
    assert_eq!(third.refused("SELECT pgraft_lock('x')").code, "57014", "waiting can be cancelled");
    third.run("SET statement_timeout = 60000; SET lock_timeout = 300").unwrap();
    for wait in ["SELECT pgraft_lock('x')", "SELECT pgraft_elect('x')"] {
        assert_eq!(third.refused(wait).code, "55P03", "{wait} obeys lock_timeout");
    }
}
