//! Adds and removes servers while the cluster is working.
#![allow(clippy::unwrap_used, reason = "a statement that fails fails the test")]

use pgraft_cluster_tests::{Cluster, Identity, Node, until};

fn nodes(cluster: &Cluster, position: usize) -> Vec<i32> {
    let mut sql = cluster.connect(position);
    let rows = sql.rows("SELECT node_id FROM pgraft_get_nodes() ORDER BY 1");
    rows.map(|rows| rows.iter().map(|row| row.get(0)).collect()).unwrap_or_default()
}

/// Whether the log of a node no longer contains its first entries.
fn log_is_truncated(cluster: &Cluster, position: usize) -> bool {
    let query = "SELECT log_size < last_index FROM pgraft_log_get_stats()";
    cluster.connect(position).one(query).unwrap()
}

/// The new server needs a snapshot, because no log contains the first entries any more.
///
/// In the C extension, followers never contacted an added node.
#[test]
fn a_fourth_server_joins_catches_up_and_votes() {
    let mut cluster = Cluster::start(3);
    let mut sql = cluster.connect(0);
    // Writes more than the 16 MiB that a node keeps of its log.
    let mut round = 0;
    until("the log is truncated on all nodes", || {
        round += 1;
        sql.run(&format!("SELECT pgraft_kv_put('big/{round}', repeat('x', 1000000))")).unwrap();
        (0..3).all(|at| log_is_truncated(&cluster, at)).then_some(())
    });
    let fourth = cluster.start_joining();
    let (host, port) = cluster.address(fourth);
    // A follower is used, to show that any node accepts the command.
    let follower = (cluster.leader_among(&[0, 1, 2]) + 1) % 3;
    let add = format!("SELECT pgraft_add_node(4, '{host}', {port})");
    assert!(cluster.connect(follower).one::<bool>(&add).unwrap());
    until("the new node knows all members", || (nodes(&cluster, fourth).len() == 4).then_some(()));
    sql.put("after", "joined").unwrap();
    cluster.wait_has(fourth, "after", "joined");
    // The status is published every few ticks, so it may be older than the state that was just
    // read.
    until("the new node's log begins after a snapshot", || {
        log_is_truncated(&cluster, fourth).then_some(())
    });
    for position in [0, fourth] {
        let value = cluster.connect(position).get("big/1").unwrap();
        let length = value.map(|text| text.len());
        assert_eq!(length, Some(1_000_000), "node{} has what was before", position + 1);
    }

    // The new node is a voter: with four voters, a majority is three. While one old node is
    // stopped, the vote of the new one is needed.
    cluster.leader();
    let failure = cluster.connect(0).refused(&add);
    assert_eq!(failure.code, "42710", "{failure}");
    let victim = (0..3).find(|at| *at != cluster.leader()).expect("two of them follow");
    cluster.servers[victim].stop();
    let second = (0..3).find(|at| *at != victim).expect("two are left");
    cluster.connect(second).put("three of four", "yes").unwrap();
    let mut sql = cluster.connect(second);
    sql.run("SET pgraft.request_timeout = '1s'").unwrap();
    until("two of the old ones are no majority without the new one", || {
        cluster.servers[fourth].suspend();
        let written = sql.put("two of four", "perhaps");
        cluster.servers[fourth].resume();
        written.is_err().then_some(())
    });
    cluster.start_server(victim);
    cluster.leader();
    cluster.assert_never_crashed();
}

#[test]
fn a_follower_and_then_the_leader_are_removed() {
    let cluster = Cluster::start(3);
    let leader = cluster.leader();
    let (removed, left) = ((leader + 1) % 3, (leader + 2) % 3);
    cluster.connect(leader).put("a", "1").unwrap();
    let remove = |at: usize| format!("SELECT pgraft_remove_node({})", at + 1);

    assert!(cluster.connect(left).one::<bool>(&remove(removed)).unwrap());
    until("two are left", || (nodes(&cluster, leader).len() == 2).then_some(()));
    cluster.servers[removed].wait_logged("this node was removed from its cluster");
    let failure = cluster.connect(removed).refused("SELECT pgraft_kv_put('a', '2')");
    assert_eq!(failure.code, "57P03", "{failure}");
    let failure = cluster.connect(leader).refused(&remove(removed));
    assert_eq!(failure.code, "42704", "{failure}");

    // The leader removes itself, and transfers leadership first.
    assert_eq!(cluster.leader_among(&[leader, left]), leader);
    let mut sql = cluster.connect(leader);
    assert!(sql.one::<bool>(&remove(leader)).unwrap());
    assert_eq!(cluster.leader_among(&[left]), left);
    until("one is left", || (nodes(&cluster, left).len() == 1).then_some(()));
    let mut sql = cluster.connect(left);
    sql.put("a", "3").unwrap();
    assert_eq!(sql.get("a").unwrap().as_deref(), Some("3"));
    assert_eq!(sql.refused(&remove(left)).code, "55000", "the last voter stays");
    cluster.assert_never_crashed();
}

/// The postmaster starts the worker again after it has ended with the finding.
#[test]
fn a_server_that_has_lost_its_files_says_so_and_joins_anew() {
    const FINDING: &str = "refuses connections from this node";
    let mut cluster = Cluster::start(3);
    cluster.servers[2].wait_logged("announced");
    cluster.connect(0).put("a", "1").unwrap();
    cluster.connect(1).get("a").unwrap();
    // With this file, the server only listens. So the others connect first.
    let record = cluster.servers[2].data().join("pgraft.member");
    until("the server knows that it is a member", || record.exists().then_some(()));
    cluster.servers[2].stop();
    for file in std::fs::read_dir(cluster.servers[2].data().join("pgraft")).unwrap() {
        let path = file.unwrap().path();
        if path.is_file() {
            std::fs::remove_file(path).unwrap();
        }
    }
    cluster.start_server(2);
    let mut sql = cluster.connect(2);
    until("the node is excluded", || {
        let state = sql.one::<String>("SELECT state FROM pgraft_get_cluster_status()");
        (state.ok()? == "excluded").then_some(())
    });
    assert_eq!(sql.one::<String>("SELECT pgraft_get_worker_state()").unwrap(), "ERROR");
    assert!(!sql.one::<bool>("SELECT (pgraft_health_check()->'healthy')::boolean").unwrap());
    for source in ["pgraft_health_check()", "pgraft_status()"] {
        let finding =
            until(source, || sql.one::<String>(&format!("SELECT {source}->>'finding'")).ok());
        assert!(finding.contains(FINDING), "{finding}");
    }
    for statement in ["SELECT pgraft_kv_get('a')", "SELECT pgraft_lock('a')", "TABLE pgraft.kv"] {
        let failure = sql.refused(statement);
        assert_eq!(failure.code, "57P03", "{failure}");
        assert!(failure.to_string().contains(FINDING), "{failure}");
    }
    sql.run("CREATE ROLE plain; SET ROLE plain").unwrap();
    assert_eq!(sql.refused("SELECT pgraft_rejoin()").code, "42501");
    sql.run("RESET ROLE; SET pgraft.request_timeout = '30s'").unwrap();
    assert_eq!(sql.one::<i64>("SELECT pgraft_rejoin()").unwrap(), 4);
    assert_eq!(until("it has the data", || sql.get("a").ok().flatten()), "1");
    assert!(!sql.one::<bool>("SELECT pgraft_health_check() ? 'finding'").unwrap());
    assert_eq!(nodes(&cluster, 2), [1, 2, 4]);
    cluster.assert_never_crashed();
}

/// The third node needs no PostgreSQL server. With this node, the cluster keeps working if one of
/// the two servers fails.
#[test]
fn two_servers_and_a_node_without_postgresql() {
    let mut cluster = Cluster::start(2);
    let mut sql = cluster.connect(0);
    let members: String = sql.one("SHOW pgraft.initial_cluster").unwrap();
    let identity = Identity::joining("witness", &members);
    let (_, port) = identity.address.split_once(':').unwrap();
    let mut node = Node::member(&cluster.installation, "pgraft".as_ref(), "node", &identity);
    node.start();
    sql.run(&format!("SELECT pgraft_add_node(3, '127.0.0.1', {port}, 'witness')")).unwrap();
    until("the node may vote", || {
        let role = "SELECT role FROM pgraft_get_nodes() WHERE name = 'witness'";
        (sql.one::<String>(role).ok()? == "voter").then_some(())
    });
    cluster.servers[1].kill();
    until("a majority is left", || sql.put("without", "node2").ok());
}

#[test]
fn an_id_can_be_added_although_another_member_is_named_after_it() {
    let cluster = Cluster::start(1);
    let mut sql = cluster.connect(0);
    sql.run("SELECT pgraft_add_node(2, '127.0.0.1', 1, 'node3')").unwrap();
    let failure = sql.refused("SELECT pgraft_add_node(3, '127.0.0.1', 2, 'node3')");
    assert!(failure.to_string().contains("member 2 has the name"), "{failure}");
    sql.run("SELECT pgraft_add_node(3, '127.0.0.1', 2)").unwrap();
}

/// The settings of the first server still name only itself.
#[test]
fn a_grown_server_without_its_node_founds_no_second_cluster() {
    let mut cluster = Cluster::start(1);
    cluster.connect(0).put("key", "kept").unwrap();
    let second = cluster.start_joining();
    let (host, port) = cluster.address(second);
    cluster.connect(0).run(&format!("SELECT pgraft_add_node(2, '{host}', {port})")).unwrap();
    cluster.wait_has(second, "key", "kept");
    let record = cluster.servers[0].data().join("pgraft.member");
    until("the server knows that it has grown", || record.exists().then_some(()));
    (0..2).for_each(|at| cluster.servers[at].stop());

    std::fs::remove_dir_all(cluster.servers[0].data().join("pgraft")).unwrap();
    for (starts, finding) in [(0, "has been in a cluster"), (second, "calls this server")] {
        cluster.start_server(starts);
        until(finding, || {
            let failure = cluster.connect(0).refused("SELECT pgraft_kv_put('key', 'lost')");
            failure.to_string().contains(finding).then_some(())
        });
    }
    cluster.assert_never_crashed();
}
