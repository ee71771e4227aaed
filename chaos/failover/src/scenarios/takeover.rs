//! Faults of the primary, which must lead to a takeover, and of single links, which must not.

use std::os::unix::fs::symlink;
use std::process::Command;
use std::time::Duration;
use std::{fs, thread};

use pgraft_servers::disks::{Blockage, Disk};
use pgraft_servers::network::Packets;
use pgraft_servers::{PATIENCE, Server, Sql, run};
use rand::RngExt as _;

use super::{begin_three, require, roles};
use crate::cluster::{CALM_FAILOVER_AFTER, COPY, Cluster, POSTGRES, REWIND, pairs, seconds};
use crate::journal::Kind;
use crate::login::Login;
use crate::site::at;

const READ: &str = "SELECT count(*) FROM probes";
const READS: [(&str, &str); 3] = [("", READ), ("BEGIN", READ), ("", "SHOW ALL")];
const COMMIT_ALL_PREPARED: &str = "SELECT format('COMMIT PREPARED %L', gid) \
     FROM pg_prepared_xacts WHERE gid ^@ 'control'";
const WRITE: &str = "INSERT INTO probes VALUES (1)";
const PROBES: &str = "CREATE TABLE probes (n int); CREATE ROLE ordinary LOGIN; \
                      GRANT ALL ON probes TO ordinary";

pub(super) fn kills(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let mut primary = cluster.begin()?;
    for round in 0..cluster.site.options.repetitions() {
        let [a, b, c] = roles(cluster, primary);
        cluster.write_large_rows(round % 2 == 1);
        thread::sleep(Duration::from_millis(cluster.rng.random_range(50..400)));
        primary = cluster.without(&[COPY], &[a, b, c], |cluster| {
            cluster.without(&[REWIND], &[b, c], |cluster| {
                let since_us = cluster.kill(&[a]);
                cluster.write_large_rows(false);
                cluster.takeover(since_us, a)?;
                cluster.recover()
            })
        })?;
    }
    Ok(())
}

/// Sessions on a primary that will be replaced, each with a statement that must not succeed.
struct Probes(Vec<(String, Sql)>);

impl Probes {
    /// Opens a session for each pair of a preparation and a statement.
    fn open(cluster: &Cluster<'_>, node: u64, probes: &[(&str, &str)]) -> Result<Probes, String> {
        let opened = probes.iter().map(|(preparation, statement)| {
            let mut session = cluster.login.server(node)?;
            session.ask(preparation)?;
            Ok((format!("{statement} /* after {preparation} */"), session))
        });
        opened.collect::<Result<_, String>>().map(Probes)
    }

    fn send(&mut self) {
        self.0.iter_mut().for_each(|(statement, session)| session.send(statement));
    }

    /// On a healthy primary, this shows that the statements have no errors of their own.
    fn require_successes(mut self) -> Result<(), String> {
        self.send();
        self.0.into_iter().try_for_each(|(statement, mut session)| {
            match session.receive(PATIENCE) {
                Err(why) if !why.message.contains("statement timeout") => {
                    Err(format!("{statement}: {why}"))
                }
                _ => Ok(()),
            }
        })
    }

    fn require_errors(self) -> Result<(), String> {
        self.0.into_iter().try_for_each(|(statement, mut session)| {
            require(session.receive(PATIENCE).is_err(), &format!("this succeeded: {statement}"))
        })
    }
}

/// Sessions that try to commit without a standby.
fn commits(cluster: &Cluster<'_>, node: u64, name: &str) -> Result<Probes, String> {
    let begin = format!("BEGIN; {WRITE}");
    let prepare = format!("{begin}; PREPARE TRANSACTION '{name}'");
    let (commit, second) = (format!("COMMIT PREPARED '{name}'"), format!("{name} too"));
    let probes = [
        ("", WRITE),
        ("SET synchronous_commit = off", WRITE),
        ("SET synchronous_commit = local", WRITE),
        ("SET synchronous_commit = remote_write", WRITE),
        (&format!("{begin}; SET LOCAL synchronous_commit = off"), "COMMIT"),
        (&begin, &format!("PREPARE TRANSACTION '{second}'")),
        (&format!("{prepare}; SET statement_timeout = 300"), &commit),
    ];
    let mut probes = Probes::open(cluster, node, &probes)?;
    let mut ordinary = Login { user: "ordinary".to_owned() }.server(node)?;
    ordinary.ask("SET synchronous_commit = off")?;
    probes.0.push((format!("{WRITE} /* as an ordinary user */"), ordinary));
    let local = format!("host={}", cluster.members[&node].home.display());
    let statement = format!("SET synchronous_commit = off; {WRITE} /* on the Unix socket */");
    probes.0.push((statement, cluster.login.connect(&local)?));
    Ok(probes)
}

/// Starts a server outside of the cluster, whose table `published` the primary subscribes to.
fn publisher(cluster: &mut Cluster<'_>, primary: u64) -> Result<(Server, Sql), String> {
    let (installation, folder) = (&cluster.site.installation, cluster.folder.join("publisher"));
    installation.folder(&folder);
    let settings = [("wal_level", "logical"), ("wal_sender_timeout", "3s")];
    let mut server = Server::create_in(installation, &folder, "publisher", &settings);
    server.start(installation);
    let keywords = format!("host={} user=postgres", folder.display());
    let mut session = cluster.wait("the publisher runs", |it| it.login.connect(&keywords).ok())?;
    let table = "CREATE TABLE published (n int PRIMARY KEY)";
    session.ask(&format!("{table}; CREATE PUBLICATION source FOR TABLE published"))?;
    let subscribe = format!("CREATE SUBSCRIPTION sink CONNECTION '{keywords}' PUBLICATION source");
    cluster.sql(primary, &format!("{table}; {subscribe} WITH (copy_data = false)"))?;
    session.ask("INSERT INTO published VALUES (0)")?;
    cluster.wait_for_sql(primary, "SELECT count(*) FROM published", "1")?;
    Ok((server, session))
}

pub(super) fn cut_off(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let [a, ..] = begin_three(cluster)?;
    cluster.sql(a, PROBES)?;
    let (_server, mut publisher) = publisher(cluster, a)?;
    commits(cluster, a, "control")?.require_successes()?;
    Probes::open(cluster, a, &READS)?.require_successes()?;
    cluster.generated_sql(a, COMMIT_ALL_PREPARED)?;
    let (mut early, mut late) = (commits(cluster, a, "early")?, commits(cluster, a, "late")?);
    let mut reads = Probes::open(cluster, a, &READS)?;
    let mut admin =
        cluster.login.connect(&format!("host={}", cluster.members[&a].home.display()))?;
    cluster.isolate(a)?;
    let since_us = cluster.journal.now_us();
    early.send();
    let cancel = "SELECT count(pg_cancel_backend(pid)) FROM pg_stat_activity \
                  WHERE wait_event = 'SyncRep' AND backend_type = 'client backend'";
    let mut cancels = 0;
    for row in 1..=10 {
        publisher.ask(&format!("INSERT INTO published VALUES ({row})"))?;
        cancels += admin.ask(cancel).map_or(0, |count| count.parse().unwrap_or(0));
        thread::sleep(Duration::from_millis(100));
    }
    require(cancels > 0, "no commit was waiting, so none was cancelled")?;
    let new = cluster.takeover(since_us, a)?;
    late.send();
    reads.send();
    require(cluster.login.server(a).is_err(), "the former primary has accepted a client")?;
    reads.require_errors()?;
    cluster.recover()?;
    early.require_errors()?;
    late.require_errors()?;
    let commits = cluster.journal.commits_since(since_us);
    require(commits.iter().all(|it| it.server != a), "the cut-off primary has acknowledged")?;
    // The publisher does not send again what the former primary has confirmed.
    cluster.wait_for_sql(new, "SELECT count(*) FROM published", "11")?;
    cluster.sql(new, "DROP SUBSCRIPTION sink; COMMIT PREPARED 'early'; COMMIT PREPARED 'late'")?;
    let answered = cluster.journal.answered_since(since_us);
    let last = answered.iter().rfind(|it| it.server == a && it.kind == Kind::Read);
    let last_us = last.map_or(0, |read| read.began_us.saturating_sub(since_us));
    cluster.note(format!("last read {} after the cut; {cancels} cancels", seconds(last_us)));
    Ok(())
}

/// Causes a fault of the primary that lasts until a takeover, and at least `least` seconds. The
/// former primary then gets a read and a write, before `end` ends the fault.
fn replace<T>(
    cluster: &mut Cluster<'_>,
    least: u64,
    begin: impl FnOnce(&mut Cluster<'_>, u64) -> Result<T, String>,
    end: impl FnOnce(&mut Cluster<'_>, u64, T),
) -> Result<(), String> {
    let old = cluster.settle()?;
    let mut probes = Probes::open(cluster, old, &[("", READ), ("", WRITE)])?;
    let fault = begin(cluster, old)?;
    let since_us = cluster.journal.now_us();
    cluster.takeover(since_us, old)?;
    probes.send();
    cluster.until("the fault ends", |it| it.journal.now_us() > since_us + least * 1_000_000)?;
    end(cluster, old, fault);
    probes.require_errors()?;
    cluster.recover().map(drop)
}

pub(super) fn freezes(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let primary = cluster.begin()?;
    cluster.sql(primary, PROBES)?;
    replace(cluster, 10, |it, node| Ok(it.freeze(node)), |it, node, _| it.thaw(node))?;
    let only_run = |cluster: &mut Cluster<'_>, node| {
        cluster.process(node).signal(libc::SIGSTOP);
        Ok(cluster.event(&format!("freeze only pgraft run of n{node}")))
    };
    replace(cluster, 10, only_run, |it, node, _| it.thaw(node))
}

pub(super) fn blocked_disk(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let (installation, mount) = (&cluster.site.installation, cluster.folder.join("disk"));
    installation.folder(&mount);
    match Disk::in_file(&mount, 1024).and_then(|it| Blockage::begin(&it).map(drop).map(|()| it)) {
        Ok(disk) => cluster.disks.push(disk),
        Err(why) => {
            cluster.is_skipped = true;
            cluster.note(format!("this needs a loop device, mkfs.ext4 and fsfreeze: {why}"));
            return Ok(());
        }
    }
    let wal = cluster.wal(1);
    installation.copy_template(&cluster.members[&1].pgdata);
    run(Command::new("cp").arg("--archive").arg(&wal).arg(&mount))?;
    fs::remove_dir_all(&wal)
        .and_then(|()| symlink(mount.join("pg_wal"), &wal))
        .map_err(at(&wal))?;
    cluster.begin()?;
    cluster.lead(1)?;
    cluster.sql(1, PROBES)?;
    let block = |cluster: &mut Cluster<'_>, _| {
        let blockage = Blockage::begin(&cluster.disks[0]);
        cluster.event("block the disk of n1's WAL");
        blockage
    };
    replace(cluster, 0, block, |_, _, blockage| drop(blockage))
}

pub(super) fn bad_links(cluster: &mut Cluster<'_>) -> Result<(), String> {
    cluster.failover_after = Some(CALM_FAILOVER_AFTER);
    let [a, b, c] = begin_three(cluster)?;
    let epoch = cluster.view(a).epoch;
    let endure = |cluster: &mut Cluster<'_>, seconds| {
        cluster.during(seconds, "there is no takeover", |it| it.view(a).epoch <= epoch)?;
        cluster.commit(1)
    };
    cluster.without(&[POSTGRES, REWIND, COPY], &[a, b, c], |cluster| {
        let since_us = cluster.journal.now_us();
        for links in [pairs(&[a], &[b]), vec![(a, c)], vec![(b, a)], pairs(&[b], &[c])] {
            cluster.cut(links, Packets::All)?;
            endure(cluster, 7)?;
            cluster.recover()?;
        }
        for _ in 0..5 {
            let cut = cluster.cut(pairs(&[a], &[c]), Packets::All)?;
            let time = cluster.rng.random_range(0..6);
            endure(cluster, time)?;
            cluster.heal(cut)?;
            thread::sleep(Duration::from_millis(cluster.rng.random_range(50..1_500)));
        }
        cluster.recover()?;
        cluster.freeze(b);
        endure(cluster, 10)?;
        cluster.thaw(b);
        require(cluster.recover()? == a && cluster.view(a).epoch == epoch, "there was a takeover")?;
        let longest = cluster.journal.longest_pause_us(since_us, cluster.journal.now_us());
        cluster.note(format!("no takeover; longest pause {}", seconds(longest)));
        Ok(())
    })
}
