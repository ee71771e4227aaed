//! Tests keys, values and names that are not text in every database.
#![allow(clippy::unwrap_used, reason = "a statement that fails fails the test")]

use std::time::Duration;

use pgraft_client::Client;
use pgraft_cluster_tests::{Cluster, Sql};

const LISTINGS: [&str; 10] = [
    "TABLE pgraft.kv",
    "SELECT * FROM pgraft_kv_range('')",
    "SELECT * FROM pgraft_kv_history('')",
    "SELECT pgraft_kv_list_keys()::jsonb",
    r#"SELECT pgraft_kv_txn('[]', '[{"get": {"prefix": "k"}}]')"#,
    "TABLE pgraft.locks",
    "SELECT * FROM pgraft_get_grants()",
    "SELECT * FROM pgraft_get_watches()",
    "SELECT * FROM pgraft_get_log(1, 1000)",
    "SELECT pgraft_status()",
];

fn database(cluster: &Cluster, encoding: &str) -> Sql {
    let options = format!("ENCODING {encoding} LOCALE 'C' TEMPLATE template0");
    cluster.connect(0).run(&format!("CREATE DATABASE \"{encoding}\" {options}")).unwrap();
    let mut sql = cluster.servers[0].try_connect(encoding).unwrap();
    sql.run("CREATE EXTENSION pgraft").unwrap();
    sql
}

#[test]
fn every_key_is_listed_changed_and_deleted_in_every_encoding() {
    let cluster = Cluster::start(1);
    let socket = cluster.servers[0].data().join("pgraft.sock");
    let mut client = Client::connect(&socket, Duration::from_secs(60)).unwrap();
    let mut utf8 = cluster.connect(0);
    utf8.run(
        "CREATE ROLE \"日本\"; SELECT pgraft_grant('日本', '€😀', 'write');
        SET ROLE \"日本\"; SELECT pgraft_elect('€😀', '😀'), pgraft_watch('€😀'); RESET ROLE",
    )
    .unwrap();
    for encoding in ["UTF8", "LATIN1", "EUC_JP", "SQL_ASCII"] {
        let mut sql = database(&cluster, encoding);
        let texts = ["k\u{fffd}", "k\\ufffd", "k😀", "k€", "kö"].map(str::as_bytes);
        for key in [b"k\xff" as &[u8], b"k\xfe", b"k\xfd"].into_iter().chain(texts) {
            client.put(key, key).unwrap();
        }
        for listing in LISTINGS {
            sql.run(listing).unwrap_or_else(|error| panic!("{encoding}: {listing}: {error}"));
        }
        let mut changed = |change: &str| {
            sql.one::<i64>(&format!("WITH c AS ({change} RETURNING 1) SELECT count(*) FROM c"))
        };
        assert_eq!(changed("UPDATE pgraft.kv SET value = 'new'"), Ok(8), "{encoding}");
        let counts = "SELECT ARRAY[count(*), count(*) FILTER (WHERE value = 'new')] FROM pgraft.kv";
        assert_eq!(utf8.one::<Vec<i64>>(counts).unwrap(), [8, 8], "{encoding}");
        assert_eq!(changed("DELETE FROM pgraft.kv WHERE key LIKE 'k%'"), Ok(8), "{encoding}");
        assert_eq!(utf8.one::<Vec<i64>>(counts).unwrap(), [0, 0], "{encoding}");
    }
    cluster.assert_never_crashed();
}

#[test]
fn names_in_messages_and_grants_are_converted() {
    let cluster = Cluster::start(1);
    let mut sql = database(&cluster, "LATIN1");
    cluster.connect(0).put("größe/日", "5 €").unwrap();
    let row = "SELECT key || '=' || coalesce(value, 'NULL') FROM pgraft.kv WHERE key ^@ 'größe/'";
    assert_eq!(sql.one::<String>(row).unwrap(), "größe/\\u65e5=NULL");
    sql.run("CREATE ROLE jürgen; SELECT pgraft_grant('jürgen', 'größe', 'write')").unwrap();
    let grant = "SELECT g::text FROM pgraft_get_grants() g";
    assert_eq!(sql.one::<String>(grant).unwrap(), "(jürgen,größe,write,3)");
    sql.run("SET ROLE jürgen; INSERT INTO pgraft.kv VALUES ('größe', 'groß')").unwrap();
    let failure = sql.refused("INSERT INTO pgraft.kv VALUES ('größe', '')");
    assert_eq!(failure.message, "key \"größe\" already exists");
    let failure = sql.refused("SELECT pgraft_kv_get('maß')");
    assert_eq!(failure.message, "permission denied to read key \"maß\"");
    assert_eq!(cluster.connect(0).get("größe").unwrap().unwrap(), "groß");
    sql.run("RESET ROLE; SELECT pgraft_revoke('jürgen', 'größe'); SET ROLE jürgen").unwrap();
    assert_eq!(sql.refused("SELECT pgraft_kv_get('größe')").code, "42501");
}

#[test]
fn the_program_lists_more_than_one_reply_can_hold() {
    let cluster = Cluster::start(1);
    let rows = "SELECT 'k' || n, repeat('ö', 250000) FROM generate_series(1, 100) n";
    cluster.connect(0).run(&format!("INSERT INTO pgraft.kv {rows}")).unwrap();
    let mut pgraft = cluster.installation.command("pgraft");
    pgraft.env("PGRAFT_SOCKET", cluster.servers[0].data().join("pgraft.sock"));
    let output = pgraft.args(["kv", "range", "k"]).output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let listing = String::from_utf8(output.stdout).unwrap();
    assert_eq!(listing.matches('ö').count(), 100 * 250_000);
}
