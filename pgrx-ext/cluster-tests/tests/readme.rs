//! Runs the statements and settings from README.md, docs/INSTALL.md and docs/MACHINES.md.
#![allow(clippy::unwrap_used, reason = "a statement that fails fails the test")]

use pgraft_cluster_tests::{Cluster, Installation, Module, Psql, Server, free_ports, until};
use pgraft_servers::page;

const README: &str = "README.md";
const INSTALL: &str = "docs/INSTALL.md";
const TUTORIAL: &str = "docs/MACHINES.md";

/// The lines of a code block, from the line that begins with `first`.
fn block(page: &str, first: &str) -> Vec<String> {
    let block = page::example(page, first).unwrap();
    let lines = block.lines().skip_while(|line| !line.starts_with(first));
    let lines: Vec<String> = lines.map(str::to_owned).collect();
    assert!(!lines.is_empty(), "the page has no block that begins with {first}");
    lines
}

#[test]
fn the_statements_of_the_readme_and_the_installation_work_as_written() {
    let cluster = Cluster::start(3);
    cluster.leader();
    // The README comes first, because its fencing token is that of a new cluster.
    let blocks = page::blocks(&page::read(README));
    let example = blocks.iter().find(|block| block.language == "sql").unwrap();
    let output = Psql::start(&cluster.installation, &cluster.servers[0]).run(&example.text);
    assert_eq!(output.trim_end(), example.expected().unwrap().trim_end());

    cluster.connect(1).run("CREATE DATABASE readme").unwrap();
    let mut sql = cluster.servers[1].try_connect("readme").unwrap();
    let statements = block(&page::read(INSTALL), "CREATE EXTENSION");
    for statement in &statements {
        sql.run(statement).unwrap();
    }
    assert!(statements.len() >= 8, "only {statements:?}");
    assert_eq!(sql.get("app/mode").unwrap().as_deref(), Some("normal"));
}

#[test]
fn the_settings_of_the_installation_work_as_written() {
    let installation = Installation::default_major();
    let lines = block(&page::read(INSTALL), "shared_preload_libraries");
    let mut settings: Vec<(String, String)> = lines
        .iter()
        .map(|line| {
            let (name, value) = line.split_once(" = ").unwrap();
            (name.to_owned(), value.trim_matches('\'').to_owned())
        })
        .collect();
    // Replaces the addresses and the folder of the page, which may be in use on this computer.
    let port = free_ports(1)[0];
    for (_, value) in &mut settings {
        *value = value.replace("0.0.0.0", "127.0.1.11").replace("10.0.1.", "127.0.1.");
        *value = value.replace("7001", &port.to_string()).replace("/var/lib/postgresql", "..");
    }
    let settings: Vec<(&str, &str)> =
        settings.iter().map(|(name, value)| (name.as_str(), value.as_str())).collect();
    let mut server = Server::create(&installation, "readme", &settings);
    server.start(&installation);
    let mut sql = server.connect();
    sql.run("CREATE EXTENSION pgraft").unwrap();
    let text = "SELECT string_agg(node_id || ' ' || address || ' ' || port, ',' ORDER BY node_id) \
                FROM pgraft_get_nodes()";
    let nodes = until("the node answers", || sql.one::<String>(text).ok());
    assert_eq!(nodes, format!("1 127.0.1.11 {port},2 127.0.1.12 {port},3 127.0.1.13 {port}"));
    assert!(server.data().join("../pgraft/raft.db").exists(), "the node's folder is outside");
    assert!(!sql.one::<bool>("SELECT pgraft_is_leader()").unwrap(), "one of three leads alone");
    server.assert_never_crashed();
}

#[test]
fn the_statements_of_the_tutorial_work_as_written() {
    let stock = Module::of_new_project("stock");
    let cluster = Cluster::start(3);
    cluster.leader();
    let mut sql = cluster.connect(1);
    let install = format!("SELECT pgraft_machine_install('stock', {})", stock.literal());
    sql.run(&install).unwrap();
    let statements = block(&page::read(TUTORIAL), "SELECT pgraft_call('stock'");
    for statement in &statements {
        let rows = sql.rows(statement).unwrap();
        assert!(!rows.is_empty(), "{statement}");
    }
    assert!(statements.len() >= 4, "only {statements:?}");
    let import = block(&page::read("docs/MACHINE_TABLES.md"), "CREATE SCHEMA");
    let rows: usize = import.iter().map(|statement| sql.rows(statement).unwrap().len()).sum();
    assert_eq!(rows, 1, "the join finds the apples");
    let asked = "SELECT pgraft_query('stock', '{\"get\":\"apples\"}'::jsonb)::text";
    assert_eq!(sql.one::<String>(asked).unwrap(), "3");
    cluster.assert_never_crashed();
}
