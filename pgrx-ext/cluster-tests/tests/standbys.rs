//! Runs the section about standbys in docs/WITHOUT_FAILOVER.md with embedded and with attached
//! nodes.
//!
//! The first line of a block names its servers. If a block of text follows, the block is repeated
//! until it prints this text. Each server is a folder here, so addresses and paths are replaced.
#![allow(clippy::unwrap_used, reason = "a command that fails fails the test")]

use std::path::{Path, PathBuf};
use std::time::Duration;

use pgraft_client::Client;
use pgraft_cluster_tests::{Installation, Node, Server, free_ports, poll, until};
use pgraft_servers::page;

const PAGE: &str = "docs/WITHOUT_FAILOVER.md";
const SECTION: &str = "A primary with two standbys";
/// A script that still contains one of these would reach beyond the folders of the test.
const OUTSIDE: [&str; 5] = ["10.0.", "0.0.0.0", "/var/lib", "/etc/", "/run/"];
/// The test carries out these commands itself, so that its processes end with it.
const OWN_COMMANDS: [&str; 4] = ["pg_ctl start", "pg_ctl stop", "usermod", "systemctl"];

struct Machines {
    servers: Vec<Server>,
    nodes: Vec<Node>,
    ports: Vec<u16>,
    installation: Installation,
}

impl Machines {
    /// The first server runs without pgraft, and the others have no data directory.
    fn new() -> Machines {
        let installation = Installation::default_major();
        // This path is relative to the data directory, so it differs in each copy.
        let settings = [("unix_socket_directories", "..")];
        let create = |name| Server::create(&installation, name, &settings);
        let mut servers = Vec::from(["node1", "node2", "node3"].map(create));
        let _absent = std::fs::remove_dir_all(servers[0].data().join("pgraft"));
        for server in &servers {
            installation.place_compiled_code(&server.data().with_file_name("pgraft"));
        }
        servers[1..].iter().for_each(|server| std::fs::remove_dir_all(server.data()).unwrap());
        servers[0].start(&installation);
        servers[0].connect();
        Machines { servers, nodes: Vec::new(), ports: free_ports(3), installation }
    }

    fn folder(&self, at: usize) -> PathBuf {
        self.servers[at].data().parent().unwrap().to_owned()
    }

    /// Runs a block on one server, and returns its output or its errors.
    fn run(&mut self, at: usize, block: &str) -> Result<String, String> {
        let (mut script, mut output) = (String::new(), String::new());
        for line in block.lines() {
            if OWN_COMMANDS.iter().any(|command| line.starts_with(command)) {
                output += &self.shell(at, &std::mem::take(&mut script))?;
                self.control(at, line);
            } else {
                script = script + line + "\n";
            }
        }
        Ok(output + &self.shell(at, &script)?)
    }

    fn control(&mut self, at: usize, line: &str) {
        match line {
            "pg_ctl stop" => self.servers[at].stop(),
            "pg_ctl stop --mode=immediate" => self.crash(at),
            "pg_ctl start" => {
                self.servers[at].start(&self.installation);
                self.servers[at].connect();
            }
            // Node and server run under one account here. attached.rs tests two accounts.
            "usermod --append --groups pgraft postgres" => {}
            "systemctl enable --now pgraft" => {
                let program = self.installation.programs().join("pgraft");
                let mut node = Node::new(&self.installation, &program);
                node.command.arg("--config").arg(self.folder(at).join("pgraft.toml"));
                node.start();
                self.nodes.push(node);
            }
            _ => panic!("this test cannot run {line}"),
        }
    }

    /// Kills the primary after a change that its standbys lack, so that it must be rewound.
    fn crash(&mut self, at: usize) {
        let server = &mut self.servers[at];
        let mut sql = server.connect();
        sql.run("CREATE TABLE replicated AS SELECT 1 AS one").unwrap();
        let complete = "SELECT count(*) FROM pg_stat_replication
            WHERE flush_lsn = pg_current_wal_flush_lsn()";
        until("both standbys have all WAL", || {
            (sql.one::<i64>(complete).unwrap() == 2).then_some(())
        });
        server.kill();
        server.configure(&[("max_wal_senders", "0")]);
        server.start(&self.installation);
        server.connect().run("INSERT INTO replicated VALUES (2)").unwrap();
        server.kill();
    }

    fn shell(&self, at: usize, script: &str) -> Result<String, String> {
        // The paths in postgresql.conf must be the same on all servers, so they become relative.
        let mut script = script
            .replace("'/var/lib/postgresql/pgraft.conf'", "'../pgraft.conf'")
            .replace("'/run/pgraft/", "'../")
            .replace("0.0.0.0:7001", &format!("127.0.0.1:{}", self.ports[at]));
        for path in ["/var/lib/postgresql/", "/var/lib/", "/etc/pgraft/", "/run/pgraft/"] {
            script = script.replace(path, &format!("@{at}/"));
        }
        for (other, port) in self.ports.iter().enumerate() {
            let address = format!("10.0.1.1{}", other + 1);
            script = script.replace(&format!("{address}:7001"), &format!("127.0.0.1:{port}"));
            script = script.replace(&address, &format!("@{other}"));
        }
        assert!(!OUTSIDE.iter().any(|place| script.contains(place)), "{script}");
        for other in 0..self.servers.len() {
            script = script.replace(&format!("@{other}"), self.folder(other).to_str().unwrap());
        }
        let path = format!("{}:/usr/bin:/bin", self.installation.programs().display());
        let mut shell = self.installation.command("/bin/bash");
        shell.env("PATH", path).env("NAME", &self.servers[at].name);
        shell.env("PGDATA", self.servers[at].data()).env("PGHOST", self.folder(at));
        shell.env("PGPORT", "5432").env("PGUSER", "postgres").env("HOME", self.folder(at));
        let [output, errors] = page::run(&mut shell, &script)?;
        if errors.to_lowercase().contains("warning") { Err(errors) } else { Ok(output) }
    }
}

/// Runs the section without its part that has this heading.
fn follow_the_page_without(heading: &str) {
    let mut blocks = page::blocks(&page::read(PAGE));
    blocks.retain(|block| block.is_in(SECTION) && block.language == "sh");
    assert!(blocks.iter().any(|block| block.is_in(heading)), "the section has no part {heading}");
    let mut machines = Machines::new();
    for block in blocks.iter().filter(|block| !block.is_in(heading)) {
        let expected = block.expected();
        let (servers, block) = block.text.split_once('\n').unwrap();
        assert!(servers.starts_with("# server"), "the block names no server: {block}");
        for at in servers.chars().filter_map(|c| c.to_digit(10)).map(|digit| digit as usize - 1) {
            let mut result = Err(String::new());
            let succeeded = poll(Duration::from_secs(60), || {
                result = machines.run(at, block);
                match expected {
                    Some(expected) => (result.as_deref() == Ok(expected)).then_some(true),
                    None => Some(result.is_ok()),
                }
            });
            assert_eq!(succeeded, Some(true), "server {}:\n{block}\n{result:?}", at + 1);
        }
    }
    let settings = |data: &Path| std::fs::read_to_string(data.join("postgresql.conf")).unwrap();
    for server in &machines.servers {
        assert_eq!(settings(&server.data()), settings(&machines.servers[1].data()));
        let rows: i64 = server.connect().one("SELECT count(*) FROM replicated").unwrap();
        assert_eq!(rows, 1, "{} has the change that was rewound", server.name);
        server.assert_never_crashed();
    }
}

#[test]
fn the_page_works_with_embedded_nodes() {
    follow_the_page_without("Attached nodes");
}

#[test]
fn the_page_works_with_attached_nodes() {
    follow_the_page_without("Embedded nodes");
}

/// The settings of the primary name its standbys as first members, so they cannot join.
#[test]
fn a_first_member_that_asks_to_join_is_told_how_to_start() {
    let installation = Installation::default_major();
    let mut nodes = Node::cluster(&installation, &installation.programs().join("pgraft"), 3);
    nodes[1].command.env("PGRAFT_INITIAL_CLUSTER_STATE", "existing");
    nodes[..2].iter_mut().for_each(Node::start);
    let log = until("the first node declines", || {
        let log = nodes[1].log();
        log.contains("declined").then_some(log)
    });
    assert!(log.contains("start it with initial_cluster_state = 'new'"), "{log}");
    assert!(!log.contains("has another data directory"), "{log}");

    nodes[1].end(libc::SIGTERM);
    nodes[1].command.env("PGRAFT_INITIAL_CLUSTER_STATE", "new");
    nodes[1].start();
    until("the two nodes accept a key", || {
        Client::connect(&nodes[1].socket(), Duration::from_secs(5)).ok()?.put("a", "1").ok()
    });
}
