//! Tests that locks behave as advisory locks do: many of them, many waiters, and deadlocks.
#![allow(clippy::unwrap_used, reason = "a statement that fails fails the test")]

use std::thread::{self, JoinHandle};

use pgraft_cluster_tests::{Cluster, Installation, Sql, SqlFailure, until};

/// With this time to live, no lease ends by itself during a test.
const TTL: i32 = 3600;
const PLACES: &str = "SELECT count(*) FROM pgraft.locks";

fn lock(name: &str) -> String {
    format!("SELECT pgraft_lock('{name}', {TTL})")
}

fn wait_for_places(sql: &mut Sql, places: i64) {
    until(&format!("{places} places"), || (sql.one::<i64>(PLACES).ok()? == places).then_some(()));
}

fn in_thread(mut sql: Sql, statement: String) -> JoinHandle<(Sql, Result<(), SqlFailure>)> {
    thread::spawn(move || {
        let result = sql.run(&statement);
        (sql, result)
    })
}

fn commands(sql: &mut Sql, kind: &str) -> i64 {
    sql.one(&format!("SELECT count(*) FROM pgraft_get_log(1, 1000000) WHERE command ? '{kind}'"))
        .unwrap()
}

#[test]
fn ten_thousand_locks_share_a_lease_and_are_free_when_commit_returns() {
    let cluster = Cluster::start(1);
    let (mut sql, mut other) = (cluster.connect(0), cluster.connect(0));
    sql.run("SET statement_timeout = 0; BEGIN").unwrap();
    sql.run(&format!("SELECT pgraft_xact_lock('n' || n, {TTL}) FROM generate_series(1, 10000) n"))
        .unwrap();
    assert_eq!(other.one::<i64>(PLACES).unwrap(), 10_000);
    assert_eq!(other.one::<i64>("SELECT count(*) FROM pgraft_get_leases()").unwrap(), 1);
    sql.run("COMMIT").unwrap();
    assert_eq!(other.one::<i64>(PLACES).unwrap(), 0);
}

#[test]
fn a_lock_is_free_on_all_servers_when_its_transaction_has_ended() {
    let cluster = Cluster::start(3);
    let mut sessions = [0, 1, 2].map(|at| cluster.connect(at));
    let mut last = 0;
    for round in 0..60 {
        let sql = &mut sessions[round % 3];
        // The first try must succeed.
        let token = sql.one::<Option<i64>>(&format!("SELECT pgraft_try_lock('job', {TTL})"));
        assert!(token.as_ref().unwrap().is_some_and(|token| token > last), "{round}: {token:?}");
        sql.run("SELECT pgraft_unlock('job'); BEGIN").unwrap();
        last = sql.one(&format!("SELECT pgraft_xact_lock('job', {TTL})")).unwrap();
        sql.run(["COMMIT", "ROLLBACK"][round % 2]).unwrap();
    }
}

#[test]
fn a_lock_ends_with_its_session_and_at_a_clean_shutdown() {
    let mut cluster = Cluster::start(3);
    let leader = cluster.leader();
    let mut observer = cluster.connect((leader + 1) % 3);
    let mut holder = cluster.connect(leader);
    holder.run(&lock("job")).unwrap();
    drop(holder);
    wait_for_places(&mut observer, 0);
    for at in [(leader + 2) % 3, leader] {
        let mut holder = cluster.connect(at);
        holder.run(&lock("job")).unwrap();
        cluster.servers[at].stop();
        assert_eq!(until("an answer", || observer.one::<i64>(PLACES).ok()), 0, "server {at}");
        cluster.start_server(at);
        cluster.leader();
    }
}

#[test]
fn waiters_get_the_lock_in_order_and_each_writes_twice() {
    const WAITERS: i64 = 100;
    let settings = [("max_connections", "110")];
    let cluster = Cluster::start_with(Installation::default_major(), 1, &settings);
    let mut holder = cluster.connect(0);
    holder.run("CREATE TABLE turns (turn serial, token bigint)").unwrap();
    holder.run(&lock("job")).unwrap();
    let turn = format!(
        "WITH got AS MATERIALIZED (SELECT pgraft_xact_lock('job', {TTL}))
        INSERT INTO turns (token) TABLE got"
    );
    let waiters: Vec<_> =
        (0..WAITERS).map(|_| in_thread(cluster.connect(0), turn.clone())).collect();
    wait_for_places(&mut holder, WAITERS + 1);
    let waiting = "SELECT count(*) FROM pg_stat_activity a JOIN pgraft.locks l USING (pid)
        WHERE wait_event = 'PgraftLock' AND NOT is_held AND server = 'node1' AND role = usename";
    until("all show the wait event", || {
        (holder.one::<i64>(waiting).ok()? == WAITERS).then_some(())
    });
    holder.run("SELECT pgraft_unlock('job')").unwrap();
    waiters.into_iter().for_each(|waiter| waiter.join().unwrap().1.unwrap());
    let in_order = "SELECT array_agg(token ORDER BY turn) = array_agg(token ORDER BY token)
        FROM turns";
    assert!(holder.one::<bool>(in_order).unwrap());
    assert_eq!(commands(&mut holder, "txn"), 1 + 2 * WAITERS);
}

/// A request for the lock and its release often share a log entry. A waiter that missed the release
/// would wait for half of the time to live.
#[test]
fn sessions_that_take_turns_miss_no_release() {
    let cluster = Cluster::start(3);
    cluster.connect(0).put("count", "0").unwrap();
    let turns = format!(
        "DO 'BEGIN FOR n IN 1..100 LOOP PERFORM pgraft_xact_lock(''job'', {TTL});
        PERFORM pgraft_kv_put(''count'', (pgraft_kv_get(''count'')::int + 1)::text); COMMIT;
        PERFORM pgraft_xact_lock(''job'' || n % 2, {TTL}); COMMIT; END LOOP; END'"
    );
    let sessions = [0, 0, 1, 2].map(|at| in_thread(cluster.connect(at), turns.clone()));
    sessions.into_iter().for_each(|session| session.join().unwrap().1.unwrap());
    assert_eq!(cluster.connect(0).get("count").unwrap().unwrap(), "400");
}

#[test]
fn a_deadlock_across_servers_ends_one_statement() {
    let cluster = Cluster::start(3);
    let mut sessions = [0, 1, 2].map(|at| cluster.connect(at));
    for (at, sql) in sessions.iter_mut().enumerate() {
        sql.run("SET deadlock_timeout = 200").unwrap();
        sql.run(&format!("BEGIN; SELECT pgraft_xact_lock('n{at}', {TTL})")).unwrap();
    }
    let next = |(at, sql)| {
        in_thread(sql, format!("SELECT pgraft_xact_lock('n{}', {TTL}); COMMIT", (at + 1) % 3))
    };
    let waiting: Vec<_> = sessions.into_iter().enumerate().map(next).collect();
    let failures: Vec<_> =
        waiting.into_iter().filter_map(|it| it.join().unwrap().1.err()).collect();
    let [failure] = &failures[..] else { panic!("{failures:?}") };
    assert_eq!((&*failure.code, failure.detail.lines().count()), ("40P01", 3), "{failure}");
    assert!(failure.detail.contains("on node2 waits for lock \"n2\""), "{failure}");
}

#[test]
fn a_session_that_waits_long_is_not_in_a_deadlock_and_leaves_no_place_when_canceled() {
    let cluster = Cluster::start(1);
    let (mut holder, mut sql) = (cluster.connect(0), cluster.connect(0));
    holder.run(&lock("a")).unwrap();
    sql.run(&lock("b")).unwrap();
    sql.run("SET deadlock_timeout = 1; SET lock_timeout = 500").unwrap();
    assert_eq!(sql.refused(&lock("a")).code, "55P03");
    wait_for_places(&mut holder, 2);
    // The statement ends at each step: before, during and after the write of its place.
    for millis in (1..40).cycle().take(120) {
        let failure =
            sql.refused(&format!("SET LOCAL statement_timeout = {millis}; {}", lock("a")));
        assert!(["57014", "40003"].contains(&&*failure.code), "{failure}");
    }
    wait_for_places(&mut holder, 2);
    assert!(sql.one::<bool>("SELECT pgraft_unlock('b')").unwrap(), "its other lock is kept");
}

#[test]
fn a_monitor_sees_locks_and_an_administrator_breaks_them() {
    let cluster = Cluster::start(1);
    let (mut holder, mut admin) = (cluster.connect(0), cluster.connect(0));
    let token: i64 = holder.one(&format!("SELECT pgraft_elect('job', 'secret', {TTL})")).unwrap();
    let first = in_thread(cluster.connect(0), lock("job"));
    wait_for_places(&mut admin, 2);
    let second = in_thread(cluster.connect(0), lock("job"));
    wait_for_places(&mut admin, 3);

    admin.run("SET ROLE pg_monitor").unwrap();
    let shown = "SELECT format('%s %s %s [%s]', server, pid, role, value) FROM pgraft.locks
        WHERE is_held";
    let pid: i32 = holder.one("SELECT pg_backend_pid()").unwrap();
    assert_eq!(admin.one::<String>(shown).unwrap(), format!("node1 {pid} postgres []"));
    assert_eq!(admin.refused("SELECT pgraft_break_lock('job')").code, "42501");

    admin.run("SET ROLE pgraft_admin").unwrap();
    let last = "SELECT pgraft_break_lock('job', max(token)) FROM pgraft.locks";
    assert!(admin.one::<bool>(last).unwrap());
    assert_eq!(second.join().unwrap().1.unwrap_err().code, "55P03");
    assert!(admin.one::<bool>("SELECT pgraft_break_lock('job')").unwrap());
    let (_next, result) = first.join().unwrap();
    result.unwrap();
    assert!(!holder.one::<bool>("SELECT pgraft_unlock('job')").unwrap(), "it has lost the lock");
    assert!(!admin.one::<bool>(&format!("SELECT pgraft_break_lock('job', {token})")).unwrap());
    assert_eq!(admin.one::<i64>(PLACES).unwrap(), 1);
}

#[test]
fn locks_leave_no_history_and_keys_keep_theirs() {
    let cluster = Cluster::start(1);
    let mut sql = cluster.connect(0);
    sql.run("SELECT pgraft_kv_put('key', 'old'), pgraft_kv_put('key', 'new')").unwrap();
    let mut rows_after = |round: i32| {
        let mut session = cluster.connect(0);
        for name in 0..200 {
            session.run(&format!("SELECT pgraft_xact_lock('{round} {name}')")).unwrap();
        }
        drop(session);
        let leases = "SELECT count(*) FROM pgraft_get_leases()";
        until("the lease has ended", || (sql.one::<i64>(leases).ok()? == 0).then_some(()));
        sql.one::<i64>("SELECT rows FROM pgraft.machines WHERE name = 'kv'").unwrap()
    };
    assert_eq!(rows_after(1), rows_after(2));
    assert_eq!(sql.one::<i64>("SELECT count(*) FROM pgraft_kv_history('key')").unwrap(), 2);
}
