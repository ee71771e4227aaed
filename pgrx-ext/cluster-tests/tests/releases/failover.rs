//! Starts the clusters that each release has left under `pgraft run`. releases/record says which
//! marks their servers have.

use std::fs;
use std::net::TcpListener;
use std::path::Path;
use std::process::Command;

use pgraft_cluster_tests::{Installation, until};
use pgraft_servers::{Process, run};

use crate::{DIFFERENCES, releases, unpack};

const NAMES: [&str; 3] = ["node1", "node2", "node3"];
const MARKS: &str = "SELECT string_agg(mark, '' ORDER BY mark) FROM marks";

struct Recorded<'a> {
    installation: &'a Installation,
    home: &'a Path,
}

/// Runs a test on the servers of each archive with this name. None of them may need a copy.
fn with_each(name: &str, test: fn(&Recorded<'_>)) {
    let installation = &Installation::of(17);
    let archives = releases().into_iter().map(|release| release.join(name));
    let archives = Vec::from_iter(archives.filter(|it| it.exists()));
    assert!(!archives.is_empty());
    for archive in archives {
        let home = &installation.new_folder();
        println!("{} in {}", archive.display(), home.display());
        unpack(installation, &archive, home);
        // The addresses are part of the stored data.
        for port in (27121..=27123).chain(27131..=27133) {
            until(&format!("port {port} is free"), || TcpListener::bind(("127.0.0.1", port)).ok());
        }
        let cluster = Recorded { installation, home };
        let servers = NAMES.map(|name| {
            let mut command = cluster.command(&format!("run --config={name}.toml --bindir"));
            let log = home.join(format!("{name}.log"));
            Process::start(command.arg(installation.programs()), &log).unwrap()
        });
        test(&cluster);
        assert!(NAMES.iter().all(|it| !home.join(it).join("data.pgraft-old").exists()), "a copy");
        drop(servers);
        fs::remove_dir_all(home).unwrap();
    }
}

impl Recorded<'_> {
    fn command(&self, words: &str) -> Command {
        let mut command = self.installation.command("pgraft");
        command.args(words.split(' ')).current_dir(self.home).env("PGUSER", "postgres");
        command
    }

    fn pgraft(&self, words: &str) -> String {
        let words = format!("--socket=node2/pgraft/pgraft.sock --timeout=120000 {words}");
        run(&mut self.command(&words)).unwrap()
    }

    fn sql(&self, name: &str, statement: &str) -> Result<String, String> {
        let lock = fs::read_to_string(self.home.join(name).join("data/postmaster.pid"));
        let lock = lock.unwrap_or_default();
        let folder = lock.lines().nth(4).filter(|it| !it.is_empty()).ok_or("it has no socket")?;
        let words = ["-XqAt", "--username=postgres", "--host", folder, "--command", statement];
        run(self.installation.command("psql").args(words)).map(|it| it.trim().to_owned())
    }

    fn await_answers(&self, statement: &str, results: [&str; 3]) {
        for (name, result) in NAMES.into_iter().zip(results) {
            let what = format!("{name} answers {statement} with {result}");
            until(&what, || self.sql(name, statement).ok().filter(|it| it == result));
        }
    }

    fn await_status(&self, name: &str, words: &str, times: usize) {
        let status = format!("--socket={name}/pgraft/pgraft.sock --json failover status");
        until(&format!("the status on {name} has {words} {times} times"), || {
            let text = String::from_utf8(self.command(&status).output().ok()?.stdout).ok()?;
            (text.replace(": ", ":").matches(words).count() >= times).then_some(())
        });
    }

    fn await_open(&self, servers: usize) {
        self.await_status("node2", r#""open":true"#, servers);
    }
}

#[test]
fn postgresql_17_a_cluster_keeps_its_settings_and_history() {
    with_each("failover.tar.xz", |cluster| {
        let working = "SELECT count(*) FROM pgraft.servers
            WHERE open AND fit AND role IN ('primary', 'standby')";
        cluster.await_answers(working, ["3"; 3]);
        let primary = "SELECT name FROM pgraft.servers WHERE role = 'primary'";
        let primary = cluster.sql("node1", primary).unwrap();
        for step in ["SELECT 1 / count(*) FROM expected", "ALTER EXTENSION pgraft UPDATE"] {
            cluster.sql(&primary, step).unwrap();
            assert_eq!(NAMES.map(|name| cluster.sql(name, DIFFERENCES).unwrap()), [""; 3]);
        }
        for words in ["config rollback", "failover switch"] {
            cluster.pgraft(words);
            cluster.await_answers(working, ["3"; 3]);
            cluster.await_answers("SHOW work_mem", ["5MB"; 3]);
        }
    });
}

#[test]
fn postgresql_17_a_restore_can_still_be_undone() {
    with_each("restored.tar.xz", |cluster| {
        cluster.await_open(3);
        cluster.await_answers(MARKS, ["ac"; 3]);
        cluster.pgraft("failover restore --undo");
        cluster.await_answers(MARKS, ["ab"; 3]);
    });
}

#[test]
fn postgresql_17_a_replaced_site_stays_closed_until_it_rejoins() {
    with_each("taken-over.tar.xz", |cluster| {
        cluster.await_open(2);
        cluster.await_status("node1", "site west has taken over", 1);
        cluster.await_answers(MARKS, ["ab", "ac", "ac"]);
        assert_eq!(cluster.pgraft("kv get key").trim(), "kept");
        cluster.pgraft("failover rejoin --site east");
        cluster.await_answers(MARKS, ["ac"; 3]);
        let mut files = fs::read_dir(cluster.home.join("node1/pgraft/run")).unwrap().flatten();
        assert!(files.any(|it| it.file_name().to_string_lossy().starts_with("lost-wal-")));
    });
}

#[test]
fn postgresql_17_a_delayed_standby_keeps_its_delay_and_its_wal() {
    with_each("delayed.tar.xz", |cluster| {
        cluster.await_open(3);
        cluster.await_status("node3", "delay 4h; replayed", 1);
        cluster.await_answers(MARKS, ["ab", "ab", "a"]);
        cluster.pgraft("failover replay node3 --to now");
        cluster.await_answers(MARKS, ["ab"; 3]);
    });
}
