//! Tests a server that has no connection to the majority, and one that was suspended.
#![allow(clippy::unwrap_used, reason = "a statement that fails fails the test")]

use std::time::{Duration, Instant};

use pgraft_cluster_tests::{Cluster, Sql, poll, until};

/// The default election timeout is 1 s. A leader notices within one timeout that it has lost the
/// majority, and the status in shared memory also expires within one.
const NOTICED_AFTER_MAX: Duration = Duration::from_secs(3);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

#[test]
fn a_minority_neither_leads_nor_writes_nor_reads_except_stale_on_request() {
    let cluster = Cluster::start(3);
    let alone = cluster.leader();
    let others = [(alone + 1) % 3, (alone + 2) % 3];
    let mut sql = cluster.connect(alone);
    sql.run("SET pgraft.request_timeout = '2s'").unwrap();
    sql.put("a", "old").unwrap();
    sql.run(
        "CREATE FUNCTION stale(query text, OUT it text) STABLE SET pgraft.read_consistency = stale
            LANGUAGE plpgsql AS 'BEGIN EXECUTE query INTO it; END';
        CREATE FUNCTION usual() RETURNS text STABLE LANGUAGE sql AS 'SELECT value FROM pgraft.kv';
        CREATE ROLE app",
    )
    .unwrap();
    for other in others {
        cluster.servers[other].suspend();
    }

    let noticed = poll(NOTICED_AFTER_MAX, || {
        (!sql.one::<bool>("SELECT pgraft_is_leader()").unwrap()).then_some(())
    });
    assert!(noticed.is_some(), "it still claims to lead without a majority");
    let began = Instant::now();
    let failure = sql.refused("SELECT pgraft_kv_put('a', 'lost')");
    assert!(["57P03", "40003"].contains(&failure.code.as_str()), "{failure}");
    assert!(began.elapsed() < REQUEST_TIMEOUT + Duration::from_secs(1), "{:?}", began.elapsed());
    assert!(!failure.hint.is_empty(), "{failure}");
    let failure = sql.refused("SELECT pgraft_kv_get('a')");
    assert_eq!(failure.code, "57P03", "{failure}");
    each_read_has_its_own_consistency(&mut sql);
    sql.run("SET pgraft.read_consistency = 'stale'").unwrap();
    assert_eq!(sql.get("a").unwrap().as_deref(), Some("old"), "stale reads need no majority");
    assert_eq!(sql.rows("SELECT * FROM pgraft_get_nodes()").unwrap().len(), 3);
    until("it sees that it reaches nobody", || {
        let reachable = "SELECT count(*) FROM pgraft_get_nodes() WHERE reachable";
        (sql.one::<i64>(reachable).unwrap() == 1).then_some(())
    });

    for other in others {
        cluster.servers[other].resume();
    }
    cluster.leader();
    cluster.connect(alone).put("a", "new").unwrap();
    for position in 0..3 {
        assert_eq!(cluster.connect(position).get("a").unwrap().as_deref(), Some("new"));
    }
    cluster.assert_never_crashed();
}

fn each_read_has_its_own_consistency(sql: &mut Sql) {
    let stale = "stale('SELECT value FROM pgraft.kv')";
    let unused = format!("SELECT coalesce({stale}, (SELECT value FROM pgraft.kv))");
    assert_eq!(sql.one::<String>(&unused).unwrap(), "old");
    assert_eq!(sql.refused(&format!("SELECT {stale}, usual()")).code, "57P03");
    // Stale grants would deny the read.
    let cursor = "SET ROLE app; DECLARE c CURSOR FOR TABLE pgraft.kv;
        SET pgraft.read_consistency = stale; FETCH c";
    assert_eq!(sql.refused(cursor).code, "57P03");
}

#[test]
fn reads_under_a_lease_are_current_and_need_no_worker_until_it_ends() {
    let cluster = Cluster::start(3);
    let mut sessions = [0, 1, 2].map(|position| cluster.connect(position));
    for round in 0..12 {
        let value = round.to_string();
        sessions[round % 3].put("a", &value).unwrap();
        sessions[round % 3].put("other", &value).unwrap();
        for sql in &mut sessions {
            sql.run("SET pgraft.read_consistency = 'lease'").unwrap();
            assert_eq!(sql.get("a").unwrap().as_ref(), Some(&value));
            let is_current = "SELECT max(mod_revision) = pgraft_kv_revision() FROM pgraft.kv";
            assert!(sql.one::<bool>(is_current).unwrap());
        }
    }
    // On a busy computer, the lease can end before the second read.
    let frozen = until("a backend answers while its worker is frozen", || {
        let leader = cluster.leader();
        sessions[leader].run("SET pgraft.request_timeout = '500ms'").unwrap();
        sessions[leader].get("a").ok()?;
        cluster.servers[leader].signal_worker(libc::SIGSTOP);
        let answers = (0..3).all(|_| sessions[leader].get("a").is_ok());
        if !answers {
            cluster.servers[leader].signal_worker(libc::SIGCONT);
        }
        answers.then_some(leader)
    });
    let successor = cluster.leader_among(&[(frozen + 1) % 3, (frozen + 2) % 3]);
    cluster.connect(successor).put("a", "new").unwrap();
    assert_eq!(sessions[frozen].refused("SELECT pgraft_kv_get('a')").code, "57P03");
    cluster.servers[frozen].signal_worker(libc::SIGCONT);
    assert_eq!(until("it serves again", || sessions[frozen].get("a").ok()).unwrap(), "new");
    cluster.assert_never_crashed();
}

/// A suspended leader must not return old data after the others have elected a new leader.
#[test]
fn a_resumed_leader_serves_no_stale_reads() {
    let cluster = Cluster::start(3);
    for round in 0..3 {
        let asleep = cluster.leader();
        let others = [(asleep + 1) % 3, (asleep + 2) % 3];
        let mut sleeper = cluster.connect(asleep);
        sleeper.put("a", &format!("old {round}")).unwrap();
        if round > 0 {
            sleeper.run("SET pgraft.read_consistency = 'lease'").unwrap();
        }
        assert_eq!(sleeper.get("a").unwrap(), Some(format!("old {round}")));
        cluster.servers[asleep].suspend();
        let successor = cluster.leader_among(&others);
        let newest = format!("new {round}");
        cluster.connect(successor).put("a", &newest).unwrap();
        cluster.servers[asleep].resume();
        // This query runs immediately after the server resumes.
        let leads = sleeper.one::<bool>("SELECT pgraft_is_leader()").unwrap();
        assert!(!leads, "it woke up believing that it still leads");
        let read = poll(Duration::from_secs(60), || {
            // The read may fail, but if it succeeds, it must return the newest value.
            let value = sleeper.get("a").ok()?;
            assert_eq!(value.as_deref(), Some(newest.as_str()), "a stale read");
            Some(())
        });
        read.expect("it serves again");
    }
    cluster.assert_never_crashed();
}
