//! Follows docs/OPERATIONS.md with PostgreSQL servers.
#![allow(clippy::unwrap_used, reason = "a statement that fails fails the test")]

use std::process::Command;

use pgraft_cluster_tests::{Cluster, Installation, Server, until};
use pgraft_servers::page::{self, Section};

const PAGE: &str = "docs/OPERATIONS.md";

/// A shell on a server, as the user who runs PostgreSQL, with the variables that the page sets.
fn shell_on(installation: &Installation, server: &Server) -> Command {
    let folder = server.data().parent().unwrap().to_owned();
    let variables = folder.join("variables");
    // The first commands of the page set the variables.
    std::fs::write(&variables, &page::blocks(&page::read(PAGE))[0].text).unwrap();
    let mut bash = installation.command("/bin/bash");
    bash.current_dir(folder).env("PGDATA", server.data()).env("PGUSER", "postgres");
    bash.env("PATH", format!("{}:/usr/bin:/bin", installation.programs().display()));
    // Bash runs this file first.
    bash.env("BASH_ENV", variables);
    bash
}

#[test]
fn after_the_loss_of_a_majority() {
    let mut cluster = Cluster::start(3);
    cluster.connect(0).put("key", "value").unwrap();
    cluster.servers[1].kill();
    cluster.servers[2].kill();
    let (host, port) = cluster.address(0);
    let mut section = Section::of(&page::read(PAGE), "After the loss of a majority");
    section.replace("10.0.1.11:7001", &format!("{host}:{port}"));
    let data = cluster.servers[0].data().display().to_string();
    section.replace("/var/lib/postgresql/17/main", &data);
    section.run(&mut shell_on(&cluster.installation, &cluster.servers[0]));
    section.run(&mut shell_on(&cluster.installation, &cluster.servers[0]));
    cluster.servers[0].stop();
    section.run(&mut shell_on(&cluster.installation, &cluster.servers[0]));
    cluster.start_server(0);
    let mut sql = cluster.connect(0);
    until("the new cluster accepts changes", || sql.put("new", "yes").ok());
    section.run(&mut shell_on(&cluster.installation, &cluster.servers[0]));
    assert_eq!(sql.get("key").unwrap().as_deref(), Some("value"));
    cluster.servers[0].assert_never_crashed();
}

/// The two other servers keep the old version. Without `--all`, `scripts/test` skips all tests with
/// `postgresql_16` in their names, because PostgreSQL 16 may not be installed.
#[test]
#[ignore = "needs two versions of PostgreSQL; scripts/test --all runs it"]
fn a_server_moves_from_postgresql_16_to_17() {
    let mut cluster = Cluster::start_with(Installation::of(16), 3, &[]);
    let next = cluster.installation.other(17);
    cluster.connect(0).put("before", "16").unwrap();
    cluster.servers[0].stop();
    cluster.connect(1).put("meanwhile", "16").unwrap();

    let mut new = Server::create(&next, "node1 on 17", &[]);
    // Removes the compiled modules that the template contains.
    let _absent = std::fs::remove_dir_all(new.data().join("pgraft"));
    let settings = std::fs::read_to_string(cluster.servers[0].data().join("postgresql.conf"));
    for line in settings.unwrap().lines() {
        if let Some((name, value)) = line.split_once(" = ")
            && (name.starts_with("pgraft.") || name == "shared_preload_libraries")
        {
            new.configure(&[(name, value.trim_matches('\''))]);
        }
    }
    let mut section = Section::of(&page::read(PAGE), "Upgrade PostgreSQL with pg_upgrade");
    for (version, installation, server) in
        [(16, &cluster.installation, &cluster.servers[0]), (17, &next, &new)]
    {
        let programs = installation.programs().display().to_string();
        section.replace(&format!("/usr/lib/postgresql/{version}/bin"), &programs);
        let data = server.data().display().to_string();
        section.replace(&format!("/var/lib/postgresql/{version}/data"), &data);
    }
    section.run(&mut shell_on(&next, &new));
    section.run(&mut shell_on(&next, &new));
    new.start(&next);
    let mut sql = new.connect();
    until("the node has read what it missed", || {
        (sql.get("meanwhile").ok()?.as_deref() == Some("16")).then_some(())
    });
    sql.put("after", "17").unwrap();
    assert_eq!(cluster.connect(2).get("after").unwrap().as_deref(), Some("17"));
    new.assert_never_crashed();
}
