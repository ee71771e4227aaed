//! Scenarios with faults of the primary, which must lead to a failover, and of single links, which
//! must not. A replaced primary must neither acknowledge a commit nor answer a read.
//!
//! Clients write meanwhile, and checkers look for lost commits after each scenario. The *epoch*
//! grows each time that a primary is appointed. In the code, `a` is the primary at the start, and
//! `b` and `c` are its standbys.

use std::os::unix::fs::symlink;
use std::process::Command;
use std::time::Duration;
use std::{fs, thread};

use pgraft_servers::disks::{Blockage, Disk};
use pgraft_servers::network::Packets;
use pgraft_servers::{PATIENCE, Server, Sql, run};
use rand::RngExt as _;

use super::{bootstrap_three, primary_and_standbys, require};
use crate::cluster::{
    CALM_FAILOVER_AFTER, Cluster, PG_BASEBACKUP, PG_REWIND, POSTGRES, format_seconds, links_between,
};
use crate::journal::Kind;
use crate::login::Login;
use crate::testbed::at;

const READ: &str = "SELECT count(*) FROM probes";
/// Pairs of a preparation and a reading statement.
const READS: [(&str, &str); 3] = [("", READ), ("BEGIN", READ), ("", "SHOW ALL")];
/// Generates the statements that commit what the probes named `control` have left prepared.
const COMMIT_ALL_PREPARED: &str = "SELECT format('COMMIT PREPARED %L', gid) \
     FROM pg_prepared_xacts WHERE gid ^@ 'control'";
const WRITE: &str = "INSERT INTO probes VALUES (1)";
const PROBES: &str = "CREATE TABLE probes (n int); CREATE ROLE ordinary LOGIN; \
                      GRANT ALL ON probes TO ordinary";

/// Kills the primary repeatedly, every second time during large writes. No standby may need a
/// rewind, and no server a base backup.
pub(super) fn kills(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let mut primary = cluster.bootstrap()?;
    for round in 0..cluster.testbed.options.repetitions() {
        let [a, b, c] = primary_and_standbys(cluster, primary);
        cluster.write_large_rows(round % 2 == 1);
        thread::sleep(Duration::from_millis(cluster.rng.random_range(50..400)));
        primary = cluster.forbid_starts(&[PG_BASEBACKUP], &[a, b, c], |cluster| {
            cluster.forbid_starts(&[PG_REWIND], &[b, c], |cluster| {
                let since_us = cluster.kill(&[a]);
                cluster.write_large_rows(false);
                cluster.wait_for_new_primary(since_us, a)?;
                cluster.heal_and_start_all()
            })
        })?;
    }
    Ok(())
}

/// Sessions on a primary that will be replaced, each with a statement that must not succeed.
struct Probes {
    sessions: Vec<(String, Sql)>,
}

impl Probes {
    /// Opens a session for each pair of a preparation and a statement.
    fn open(cluster: &Cluster<'_>, node: u64, probes: &[(&str, &str)]) -> Result<Probes, String> {
        let opened = probes.iter().map(|(preparation, statement)| {
            let mut session = cluster.login.connect_to(node)?;
            session.ask(preparation)?;
            Ok((format!("{statement} /* after {preparation} */"), session))
        });
        Ok(Probes { sessions: opened.collect::<Result<_, String>>()? })
    }

    fn send(&mut self) {
        self.sessions.iter_mut().for_each(|(statement, session)| session.send(statement));
    }

    /// On a healthy primary, this shows that the statements have no errors of their own.
    fn require_successes(mut self) -> Result<(), String> {
        self.send();
        self.sessions.into_iter().try_for_each(|(statement, mut session)| {
            match session.receive(PATIENCE) {
                // One probe has a limit of 300 ms, which a busy computer can exceed.
                Err(why) if !why.message.contains("statement timeout") => {
                    Err(format!("{statement}: {why}"))
                }
                _ => Ok(()),
            }
        })
    }

    fn require_errors(self) -> Result<(), String> {
        self.sessions.into_iter().try_for_each(|(statement, mut session)| {
            require(session.receive(PATIENCE).is_err(), &format!("this succeeded: {statement}"))
        })
    }
}

/// Sessions that try each way to commit without a standby. `name` names their prepared
/// transactions.
fn commit_probes(cluster: &Cluster<'_>, node: u64, name: &str) -> Result<Probes, String> {
    let begin = format!("BEGIN; {WRITE}");
    let prepare = format!("{begin}; PREPARE TRANSACTION '{name}'");
    let commit = format!("COMMIT PREPARED '{name}'");
    let second = format!("{name} too");
    let probes = [
        ("", WRITE),
        ("SET synchronous_commit = off", WRITE),
        ("SET synchronous_commit = local", WRITE),
        ("SET synchronous_commit = remote_write", WRITE),
        (&format!("{begin}; SET LOCAL synchronous_commit = off"), "COMMIT"),
        (&begin, &format!("PREPARE TRANSACTION '{second}'")),
        // The timeout tries to cancel the commit's wait for the standbys.
        (&format!("{prepare}; SET statement_timeout = 300"), &commit),
    ];
    let mut probes = Probes::open(cluster, node, &probes)?;
    let mut ordinary = Login { user: "ordinary".to_owned() }.connect_to(node)?;
    ordinary.ask("SET synchronous_commit = off")?;
    probes.sessions.push((format!("{WRITE} /* as an ordinary user */"), ordinary));
    let local = format!("host={}", cluster.members[&node].home.display());
    let statement = format!("SET synchronous_commit = off; {WRITE} /* on the Unix socket */");
    probes.sessions.push((statement, cluster.login.connect(&local)?));
    Ok(probes)
}

/// Starts a server outside of the cluster, whose table `published` the primary subscribes to.
fn start_publisher(cluster: &mut Cluster<'_>, primary: u64) -> Result<(Server, Sql), String> {
    let installation = &cluster.testbed.installation;
    let folder = cluster.folder.join("publisher");
    installation.folder(&folder);
    let settings = [("wal_level", "logical"), ("wal_sender_timeout", "3s")];
    let mut server = Server::create_in(installation, &folder, "publisher", &settings);
    server.start(installation);
    let keywords = format!("host={} user=postgres", folder.display());
    let mut session =
        cluster.wait_for("the publisher runs", |it| it.login.connect(&keywords).ok())?;
    let table = "CREATE TABLE published (n int PRIMARY KEY)";
    session.ask(&format!("{table}; CREATE PUBLICATION source FOR TABLE published"))?;
    let subscribe = format!("CREATE SUBSCRIPTION sink CONNECTION '{keywords}' PUBLICATION source");
    cluster.sql(primary, &format!("{table}; {subscribe} WITH (copy_data = false)"))?;
    session.ask("INSERT INTO published VALUES (0)")?;
    cluster.wait_for_sql(primary, "SELECT count(*) FROM published", "1")?;
    Ok((server, session))
}

/// Cuts the primary off from the other servers, but not from its clients. It must acknowledge no
/// commit, whatever the session sets or cancels, and must confirm no row to a publisher. After the
/// failover it must refuse reads and logins.
pub(super) fn cut_off(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let [a, ..] = bootstrap_three(cluster)?;
    cluster.sql(a, PROBES)?;
    let (_server, mut publisher) = start_publisher(cluster, a)?;
    // All probes succeed on a healthy primary.
    commit_probes(cluster, a, "control")?.require_successes()?;
    Probes::open(cluster, a, &READS)?.require_successes()?;
    cluster.run_generated_sql(a, COMMIT_ALL_PREPARED)?;
    // The early probes are sent just after the cut, and the others after the failover.
    let mut early = commit_probes(cluster, a, "early")?;
    let mut late = commit_probes(cluster, a, "late")?;
    let mut reads = Probes::open(cluster, a, &READS)?;
    let mut admin =
        cluster.login.connect(&format!("host={}", cluster.members[&a].home.display()))?;
    cluster.isolate(a)?;
    let since_us = cluster.journal.now_us();
    early.send();
    // Plain PostgreSQL reports success for a commit whose wait for the standbys is canceled.
    let cancel = "SELECT count(pg_cancel_backend(pid)) FROM pg_stat_activity \
                  WHERE wait_event = 'SyncRep' AND backend_type = 'client backend'";
    let mut cancels = 0;
    for row in 1..=10 {
        publisher.ask(&format!("INSERT INTO published VALUES ({row})"))?;
        cancels += admin.ask(cancel).map_or(0, |count| count.parse().unwrap_or(0));
        thread::sleep(Duration::from_millis(100));
    }
    require(cancels > 0, "no commit was waiting, so none was cancelled")?;
    let new = cluster.wait_for_new_primary(since_us, a)?;
    late.send();
    reads.send();
    require(cluster.login.connect_to(a).is_err(), "the former primary has accepted a client")?;
    reads.require_errors()?;
    cluster.heal_and_start_all()?;
    early.require_errors()?;
    late.require_errors()?;
    // The journal records the operations of the background clients.
    let commits = cluster.journal.commits_since(since_us);
    require(commits.iter().all(|it| it.server != a), "the cut-off primary has acknowledged")?;
    // The publisher does not send again what the former primary has confirmed.
    // So it must have confirmed none of the rows 1 to 10. Row 0 is from before the cut.
    cluster.wait_for_sql(new, "SELECT count(*) FROM published", "11")?;
    // `commit_probes` prepared these two before the cut, and their commits have failed.
    cluster.sql(new, "DROP SUBSCRIPTION sink; COMMIT PREPARED 'early'; COMMIT PREPARED 'late'")?;
    let answered = cluster.journal.answered_since(since_us);
    let last = answered.iter().rfind(|it| it.server == a && it.kind == Kind::Read);
    let last_us = last.map_or(0, |read| read.began_us.saturating_sub(since_us));
    cluster.add_to_report(format!(
        "last read {} after the cut; {cancels} cancels",
        format_seconds(last_us)
    ));
    Ok(())
}

/// Causes a fault of the primary that lasts until a failover, and at least `seconds_min`. The
/// former primary then gets a read and a write, before `end` ends the fault. Both must fail.
/// `end` gets the value that `begin` has returned.
fn fail_over_and_probe<T>(
    cluster: &mut Cluster<'_>,
    seconds_min: u64,
    begin: impl FnOnce(&mut Cluster<'_>, u64) -> Result<T, String>,
    end: impl FnOnce(&mut Cluster<'_>, u64, T),
) -> Result<(), String> {
    let old = cluster.wait_until_stable()?;
    let mut probes = Probes::open(cluster, old, &[("", READ), ("", WRITE)])?;
    let fault = begin(cluster, old)?;
    let since_us = cluster.journal.now_us();
    cluster.wait_for_new_primary(since_us, old)?;
    probes.send();
    cluster.wait_until("the fault ends", |it| {
        it.journal.now_us() > since_us + seconds_min * 1_000_000
    })?;
    end(cluster, old, fault);
    probes.require_errors()?;
    cluster.heal_and_start_all().map(drop)
}

/// Freezes the whole primary, and then only its `pgraft run`. It must be replaced, and must not
/// answer with old data.
pub(super) fn freezes(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let primary = cluster.bootstrap()?;
    cluster.sql(primary, PROBES)?;
    fail_over_and_probe(cluster, 10, |it, node| Ok(it.freeze(node)), |it, node, _| it.thaw(node))?;
    let only_run = |cluster: &mut Cluster<'_>, node| {
        cluster.process(node).signal(libc::SIGSTOP);
        Ok(cluster.record_event(&format!("freeze only pgraft run of n{node}")))
    };
    fail_over_and_probe(cluster, 10, only_run, |it, node, _| it.thaw(node))
}

/// Blocks the disk of the primary's WAL. The primary must be replaced.
pub(super) fn blocked_disk(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let installation = &cluster.testbed.installation;
    let mount = cluster.folder.join("disk");
    installation.folder(&mount);
    // A trial blockage of the new disk of 1024 MB shows whether this computer supports it.
    match Disk::in_file(&mount, 1024).and_then(|it| Blockage::begin(&it).map(drop).map(|()| it)) {
        Ok(disk) => cluster.disks.push(disk),
        Err(why) => {
            cluster.is_skipped = true;
            cluster
                .add_to_report(format!("this needs a loop device, mkfs.ext4 and fsfreeze: {why}"));
            return Ok(());
        }
    }
    // Move n1's `pg_wal` to that disk before the first start.
    let wal = cluster.wal_dir(1);
    installation.copy_template(&cluster.members[&1].pgdata);
    run(Command::new("cp").arg("--archive").arg(&wal).arg(&mount))?;
    fs::remove_dir_all(&wal)
        .and_then(|()| symlink(mount.join("pg_wal"), &wal))
        .map_err(at(&wal))?;
    cluster.bootstrap()?;
    cluster.make_primary(1)?;
    cluster.sql(1, PROBES)?;
    let block = |cluster: &mut Cluster<'_>, _| {
        let blockage = Blockage::begin(&cluster.disks[0]);
        cluster.record_event("block the disk of n1's WAL");
        blockage
    };
    fail_over_and_probe(cluster, 0, block, |_, _, blockage| drop(blockage))
}

/// Cuts single links in one or both directions, lets a link flap, and freezes a standby. Commits
/// must continue without a failover or a restart.
pub(super) fn bad_links(cluster: &mut Cluster<'_>) -> Result<(), String> {
    cluster.failover_after = Some(CALM_FAILOVER_AFTER);
    let [a, b, c] = bootstrap_three(cluster)?;
    let epoch = cluster.overview_on(a).epoch;
    let require_no_failover_for = |cluster: &mut Cluster<'_>, seconds| {
        cluster
            .require_for_seconds(seconds, "there is no takeover", |it| {
                it.overview_on(a).epoch <= epoch
            })
            .map_err(cluster.note_stall())?;
        cluster.wait_for_commits(1)
    };
    cluster.forbid_starts(&[POSTGRES, PG_REWIND, PG_BASEBACKUP], &[a, b, c], |cluster| {
        let since_us = cluster.journal.now_us();
        // A single pair drops only the packets from its first server to its second.
        for links in
            [links_between(&[a], &[b]), vec![(a, c)], vec![(b, a)], links_between(&[b], &[c])]
        {
            cluster.cut_links(links, Packets::All)?;
            require_no_failover_for(cluster, 7)?;
            cluster.heal_and_start_all()?;
        }
        // The link flaps: it is cut for up to 5 s at a time.
        for _ in 0..5 {
            let cut = cluster.cut_links(links_between(&[a], &[c]), Packets::All)?;
            let time = cluster.rng.random_range(0..6);
            require_no_failover_for(cluster, time)?;
            cluster.heal(cut)?;
            thread::sleep(Duration::from_millis(cluster.rng.random_range(50..1_500)));
        }
        cluster.heal_and_start_all()?;
        cluster.freeze(b);
        require_no_failover_for(cluster, 10)?;
        cluster.thaw(b);
        require(
            cluster.heal_and_start_all()? == a && cluster.overview_on(a).epoch == epoch,
            "there was a takeover",
        )
        .map_err(cluster.note_stall())?;
        let longest = cluster.journal.longest_pause_us(since_us, cluster.journal.now_us());
        cluster.add_to_report(format!("no takeover; longest pause {}", format_seconds(longest)));
        Ok(())
    })
}
