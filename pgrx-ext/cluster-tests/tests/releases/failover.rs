//! Starts the clusters that each release has left under `pgraft run`. releases/record says which
//! marks their servers have.

use std::collections::BTreeMap;
use std::fs;
use std::net::TcpListener;
use std::path::Path;
use std::process::Command;

use pgraft_cluster_tests::{Installation, until};
use pgraft_servers::{Process, Server, run};

use crate::{DIFFERENCES, releases, unpack};

const NAMES: [&str; 3] = ["node1", "node2", "node3"];
const MARKS: &str = "SELECT string_agg(mark, '' ORDER BY mark) FROM marks";

const LAST_RELEASE: &str = "3e91d85";

struct Recorded<'a> {
    installation: &'a Installation,
    home: &'a Path,
    servers: BTreeMap<&'static str, Process>,
}

type Test = fn(&mut Recorded<'_>);

/// The name of each archive, and its test.
const TESTS: [(&str, Test); 6] = [
    ("failover", keeps_settings_and_history),
    ("restored", undoes_restore),
    ("taken-over", stays_closed_until_rejoin),
    ("delayed", keeps_delay_and_wal),
    ("grown", founds_no_second_cluster),
    ("abandoned", founds_new_cluster),
];

#[test]
fn postgresql_17_the_main_clusters_of_the_last_release_work() {
    with_archives(is_quick);
}

#[test]
#[ignore = "slow"]
fn postgresql_17_all_other_recorded_clusters_work() {
    with_archives(|release, name| !is_quick(release, name));
}

fn is_quick(release: &Path, name: &str) -> bool {
    release.ends_with(LAST_RELEASE) && !["delayed", "abandoned"].contains(&name)
}

fn with_archives(is_selected: fn(&Path, &str) -> bool) {
    assert!(releases().iter().any(|it| it.ends_with(LAST_RELEASE)));
    for release in releases() {
        for (name, test) in TESTS.into_iter().filter(|(name, _)| is_selected(&release, name)) {
            let archive = release.join(format!("{name}.tar.xz"));
            if archive.exists() || release.ends_with(LAST_RELEASE) {
                with_servers(&archive, test);
            }
        }
    }
}

/// Runs a test on the servers of an archive. None of them may need a copy.
fn with_servers(archive: &Path, test: Test) {
    let installation = &Installation::of(17);
    let home = &installation.new_folder();
    println!("{} in {}", archive.display(), home.display());
    unpack(installation, archive, home);
    // The addresses are part of the stored data, and the slow tests can run in another process.
    let turn = fs::File::open(archive.ancestors().nth(2).unwrap()).unwrap();
    turn.lock().unwrap();
    for port in (27121..=27123).chain(27131..=27133) {
        until(&format!("port {port} is free"), || TcpListener::bind(("127.0.0.1", port)).ok());
    }
    let mut cluster = Recorded { installation, home, servers: BTreeMap::new() };
    NAMES.into_iter().filter(|it| home.join(it).exists()).for_each(|it| cluster.start(it));
    test(&mut cluster);
    assert!(NAMES.iter().all(|it| !home.join(it).join("data.pgraft-old").exists()), "a copy");
    drop(cluster);
    fs::remove_dir_all(home).unwrap();
}

impl Recorded<'_> {
    fn start(&mut self, name: &'static str) {
        let mut command = self.command(&format!("run --config={name}.toml --bindir"));
        let log = self.home.join(format!("{name}.log"));
        let process = Process::start(command.arg(self.installation.programs()), &log).unwrap();
        self.servers.insert(name, process);
    }

    fn stop(&mut self, name: &str) {
        let process = self.servers.remove(name).unwrap();
        process.interrupt();
        assert!(process.wait().success());
    }

    fn command(&self, words: &str) -> Command {
        let mut command = self.installation.command("pgraft");
        command.args(words.split(' ')).current_dir(self.home).env("PGUSER", "postgres");
        command
    }

    fn pgraft(&self, words: &str) -> String {
        self.pgraft_on("node2", words)
    }

    fn pgraft_on(&self, name: &str, words: &str) -> String {
        let words = format!("--socket={name}/pgraft/pgraft.sock --timeout=120000 {words}");
        run(&mut self.command(&words)).unwrap()
    }

    fn sql(&self, name: &str, statement: &str) -> Result<String, String> {
        let lock = fs::read_to_string(self.home.join(name).join("data/postmaster.pid"));
        let lock = lock.unwrap_or_default();
        let folder = lock.lines().nth(4).filter(|it| !it.is_empty()).ok_or("it has no socket")?;
        let words = ["-XqAt", "--username=postgres", "--host", folder, "--command", statement];
        run(self.installation.command("psql").args(words)).map(|it| it.trim().to_owned())
    }

    /// Commits a letter on whichever server is the primary.
    fn mark(&self, letter: char) {
        let insert = format!("INSERT INTO marks SELECT '{letter}' EXCEPT TABLE marks");
        until("a commit succeeds", || NAMES.iter().find_map(|it| self.sql(it, &insert).ok()));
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

fn keeps_settings_and_history(cluster: &mut Recorded<'_>) {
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
}

fn undoes_restore(cluster: &mut Recorded<'_>) {
    cluster.await_open(3);
    cluster.await_answers(MARKS, ["ac"; 3]);
    cluster.pgraft("failover restore --undo");
    cluster.await_answers(MARKS, ["ab"; 3]);
}

fn stays_closed_until_rejoin(cluster: &mut Recorded<'_>) {
    cluster.await_open(2);
    cluster.await_status("node1", "site west has taken over", 1);
    cluster.await_answers(MARKS, ["ab", "ac", "ac"]);
    assert_eq!(cluster.pgraft("kv get key").trim(), "kept");
    cluster.pgraft("failover rejoin --site east");
    cluster.await_answers(MARKS, ["ac"; 3]);
    let mut files = fs::read_dir(cluster.home.join("node1/pgraft/run")).unwrap().flatten();
    assert!(files.any(|it| it.file_name().to_string_lossy().starts_with("lost-wal-")));
}

fn keeps_delay_and_wal(cluster: &mut Recorded<'_>) {
    cluster.await_open(3);
    cluster.await_status("node3", "delay 4h; replayed", 1);
    cluster.await_answers(MARKS, ["ab", "ab", "a"]);
    cluster.pgraft("failover replay node3 --to now");
    cluster.await_answers(MARKS, ["ab"; 3]);
}

/// The founder loses its `data_dir`, and starts with its old settings.
fn founds_no_second_cluster(cluster: &mut Recorded<'_>) {
    cluster.await_open(3);
    cluster.await_answers(MARKS, ["ab"; 3]);
    cluster.await_status("node2", r#""fit":true"#, 3);
    cluster.stop("node1");
    fs::remove_dir_all(cluster.home.join("node1/pgraft")).unwrap();
    cluster.start("node1");
    cluster.await_status("node1", "member rejoin", 1);
    assert!(cluster.sql("node1", "INSERT INTO marks VALUES ('x')").is_err());
    cluster.mark('c');
    cluster.await_status("node1", "calls this server as its member", 1);
    cluster.pgraft_on("node1", "member rejoin");
    cluster.await_answers(MARKS, ["abc"; 3]);
    assert_eq!(cluster.pgraft("kv get key").trim(), "kept");
}

/// Like a backup tool, this leaves `hot_standby` on.
fn restores_by_hand(Recorded { installation, home, .. }: &Recorded<'_>) {
    let pgdata = home.join("restored/data");
    installation.folder(&home.join("restored"));
    installation.copy(&home.join("backup"), &pgdata);
    fs::write(pgdata.join("recovery.signal"), "").unwrap();
    installation.own(&pgdata.join("recovery.signal"));
    let mut server = Server::at(&pgdata);
    let mut command = server.command(installation);
    server.start_with(command.args(["--listen_addresses=", "--archive_mode=off"]));
    let mut sql = server.connect();
    until("the recovery ends", || {
        sql.one::<bool>("SELECT pg_is_in_recovery()").ok().filter(|it| !it)
    });
    assert_eq!(sql.one::<String>(MARKS).unwrap(), "abc");
    assert!(!pgdata.join("pgraft.abandoned").exists());
}

/// Follows "A new cluster after abandon" in the manual of 1.2.0.
fn founds_new_cluster(cluster: &mut Recorded<'_>) {
    const MEMBERS: &str = "node1=127.0.0.1:27121,node2=127.0.0.1:27122,node3=127.0.0.1:27123";
    restores_by_hand(cluster);
    cluster.mark('d');
    cluster.await_status("node1", r#""role":"abandoned""#, 1);
    cluster.pgraft_on("node1", "snapshot save --stale rescue.snapshot");
    cluster.stop("node1");
    fs::rename(cluster.home.join("node1/pgraft"), cluster.home.join("node1/pgraft.old")).unwrap();
    NAMES[1..].iter().for_each(|name| cluster.installation.folder(&cluster.home.join(name)));
    for name in NAMES {
        let flags = format!("--data-dir {name}/pgraft --name {name} --initial-cluster {MEMBERS}");
        run(&mut cluster.command(&format!("snapshot restore rescue.snapshot {flags}"))).unwrap();
        cluster.start(name);
    }
    cluster.mark('e');
    cluster.await_answers(MARKS, ["abcde"; 3]);
    let backup = cluster.home.join("backup");
    cluster.pgraft_on("node1", &format!("failover restore --to now --from {}", backup.display()));
    cluster.mark('f');
    cluster.pgraft_on("node1", "failover restore --accept");
    cluster.await_answers(MARKS, ["abcde"; 3]);
    assert_eq!(cluster.pgraft("kv get key").trim(), "kept");
}
