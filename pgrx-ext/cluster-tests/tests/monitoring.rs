//! Tests the views for monitoring when they are needed: after a failure or a change of members.
#![allow(clippy::unwrap_used, reason = "a statement that fails fails the test")]

use pgraft_cluster_tests::{Cluster, until};

#[test]
fn every_view_answers_without_a_majority() {
    let mut cluster = Cluster::start(3);
    let mut sql = cluster.connect(0);
    sql.run("SELECT pgraft_lock('job', 600), pgraft_watch('app/')").unwrap();
    cluster.servers[1..].iter_mut().for_each(|server| server.kill());
    until("no majority", || (!sql.one::<bool>("SELECT pgraft_quorum_met()").ok()?).then_some(()));
    // The view kv_status lists the keys themselves, so it must not be out of date.
    let views = "SELECT ARRAY(SELECT c.oid::regclass::text FROM pg_class c
        JOIN pg_depend ON objid = c.oid AND deptype = 'e' WHERE relkind = 'v'
        AND relname <> 'kv_status')";
    let views: Vec<String> = sql.one(views).unwrap();
    assert!(views.contains(&"pgraft.alarm_list".to_owned()), "{views:?}");
    sql.run("SET pgraft.request_timeout = '1s'").unwrap();
    let failure = |view| Some(format!("{view}: {}", sql.run(&format!("TABLE {view}")).err()?));
    assert_eq!(views.iter().filter_map(failure).collect::<Vec<_>>(), [""; 0]);
    assert_eq!(sql.one::<String>("SELECT name FROM pgraft.locks").unwrap(), "job");
}

#[test]
fn removed_members_are_not_counted() {
    let cluster = Cluster::start(3);
    let mut sql = cluster.connect(0);
    let count = r#"SELECT "memberCount" FROM pgraft.cluster_info"#;
    assert_eq!(sql.one::<String>(count).unwrap(), "3");
    sql.run("SELECT pgraft_remove_node(3)").unwrap();
    until("two members", || (sql.one::<String>(count).ok()? == "2").then_some(()));
}
