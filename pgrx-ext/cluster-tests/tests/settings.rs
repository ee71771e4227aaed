//! Tests settings in postgresql.conf as people type them.
#![allow(clippy::unwrap_used, reason = "a statement that fails fails the test")]

use pgraft_cluster_tests::{Cluster, until};

#[test]
fn a_cluster_continues_with_its_settings_in_another_spelling() {
    let mut cluster = Cluster::start(1);
    let mut sql = cluster.connect(0);
    sql.put("a", "1").unwrap();
    let (host, port) = cluster.address(0);
    let name: String = sql.one("SHOW pgraft.name").unwrap();
    let (members, listen) = (format!(",{name}=HTTP://{host}:{port},"), format!("*:{port}"));
    cluster.servers[0].stop();
    cluster.servers[0].configure(&[
        ("pgraft.initial_cluster", &members),
        ("PGRAFT.Listen_Address", &listen),
        ("pgraft.initial_cluster_state", "NEW"),
        ("pgraft.auto_compaction_mode", "Periodic"),
        // 60 ms, so that the test can see the effect.
        ("pgraft.auto_compaction_retention", "0.001 MIN"),
    ]);
    cluster.start_server(0);
    cluster.leader();
    let mut sql = cluster.connect(0);
    assert_eq!(sql.get("a").unwrap().as_deref(), Some("1"));
    let revision: i64 = sql.one("SELECT pgraft_kv_revision()").unwrap();
    sql.put("a", "2").unwrap();
    let old = format!("SELECT * FROM pgraft_kv_range('a', revision => {revision})");
    let failure = until("the history is deleted", || sql.run(&old).err());
    assert!(failure.message.contains("compacted"), "{failure}");
    cluster.assert_never_crashed();
}
