//! Power cuts at random moments of each kind of work that writes files.
//!
//! In these scenarios, `Cluster::kill` is a power cut: the server's disks lose all writes that were
//! not synced. The cluster must recover by itself. Clients write meanwhile, and checkers look for
//! lost commits after each scenario. The *founder*, n1, is the first primary of a new cluster. A
//! *resync* is a rewind or a base backup (a *copy*).

use std::path::Path;
use std::process::Command;
use std::time::Duration;
use std::{fs, thread};

use pgraft_run_types::Epoch;
use pgraft_run_types::fence::MARKER;
use pgraft_run_types::status::Role;
use pgraft_servers::run;
use rand::RngExt as _;

use super::rewind::fail_over_with_diverged_wal;
use super::{primary_and_standbys, require};
use crate::cluster::{Cluster, PG_BASEBACKUP, PG_REWIND, POSTGRES};
use crate::testbed::at;

const ALL: [u64; 3] = [1, 2, 3];

/// Cuts the power of these servers after a random delay of less than `within_ms`.
fn cut_power_within_ms(cluster: &mut Cluster<'_>, nodes: &[u64], within_ms: u64) {
    thread::sleep(Duration::from_micros(cluster.rng.random_range(0..within_ms * 1_000)));
    cluster.kill(nodes);
}

/// Runs a command of an operator in a folder, and syncs its disk.
fn run_and_sync(cluster: &Cluster<'_>, folder: &Path, line: &str) -> Result<(), String> {
    run(cluster.testbed.command("/bin/sh").args(["-c", line]).current_dir(folder))?;
    run(Command::new("sync").arg("--file-system").arg(folder)).map(drop)
}

/// All, two or one of the servers lose power while each makes a checkpoint. None may need a base
/// backup.
pub(super) fn under_load(cluster: &mut Cluster<'_>) -> Result<(), String> {
    if !cluster.can_cut_power_or_skip() {
        return Ok(());
    }
    let mut primary = cluster.bootstrap()?;
    cluster.forbid_starts(&[PG_BASEBACKUP], &ALL, |cluster| {
        for count in
            [3, 2, 1].into_iter().cycle().take(cluster.testbed.options.repetitions() as usize)
        {
            let mut nodes = primary_and_standbys(cluster, primary);
            let mut sessions: Vec<_> =
                nodes.iter().flat_map(|it| cluster.login.connect_to(*it)).collect();
            sessions.iter_mut().for_each(|session| session.send(&"CHECKPOINT;".repeat(500)));
            nodes.rotate_left(cluster.rng.random_range(0..3));
            cut_power_within_ms(cluster, &nodes[..count], 300);
            drop(sessions);
            primary = cluster.heal_and_start_all()?;
        }
        Ok(())
    })
}

/// All servers lose power at each stage of the bootstrap, which must still complete.
pub(super) fn during_bootstrap(cluster: &mut Cluster<'_>) -> Result<(), String> {
    if !cluster.can_cut_power_or_skip() {
        return Ok(());
    }
    // `initdb` names the superuser after the account that runs it.
    cluster.login.user = run(cluster.testbed.command("/usr/bin/id").arg("-un"))?;
    type Stage = (&'static str, fn(&Cluster<'_>) -> bool);
    let stages: [Stage; 6] = [
        ("the nodes start", |_| true),
        ("initdb runs", |it| it.members[&1].pgdata.exists()),
        ("the founder starts", |it| it.count_starts(&[1], POSTGRES) > 0),
        ("the cluster is founded", |it| it.overview_on(1).epoch > Epoch(0)),
        ("a copy begins", |it| it.count_starts(&ALL, PG_BASEBACKUP) > 0),
        ("a standby starts", |it| it.count_starts(&[2, 3], POSTGRES) > 0),
    ];
    for (what, is_reached) in stages {
        cluster.start_all()?;
        cluster.wait_until(what, is_reached)?;
        cut_power_within_ms(cluster, &ALL, 300);
    }
    cluster.bootstrap_without_template()?;
    // A complete base backup lies in `pgraft.ready`, from where its files are moved into the data
    // directory. A random cut rarely hits that short step.
    cluster.kill(&[3]);
    // This imitates such a cut, with one file left to move. The next start must finish the step.
    cluster.shell(3, "mkdir pgraft.ready; mv postgresql.conf pgraft.ready")?;
    cluster.heal_and_start_all().map(drop)
}

/// A former primary loses power during its rewind or the base backup after it, and at their end. It
/// must keep its own configuration file.
pub(super) fn during_resync(cluster: &mut Cluster<'_>) -> Result<(), String> {
    if !cluster.can_cut_power_or_skip() {
        return Ok(());
    }
    let mut target = cluster.bootstrap()?;
    for node in ALL {
        let line = format!("mkdir conf.d && printf '# n{node}' > conf.d/own.conf");
        run_and_sync(cluster, &cluster.members[&node].pgdata, &line)?;
    }
    for round in 0..cluster.testbed.options.repetitions() {
        let resyncs = |it: &Cluster<'_>| {
            it.count_starts(&[target], PG_REWIND) + it.count_starts(&[target], PG_BASEBACKUP)
        };
        let (source, _) = fail_over_with_diverged_wal(cluster, target)?;
        let before = resyncs(cluster);
        cluster.heal_all()?;
        cluster.wait_until("the rewind begins", |it| resyncs(it) > before)?;
        let is_done =
            |it: &Cluster<'_>| it.started_programs(target).last().is_some_and(|it| it == POSTGRES);
        // The rounds interrupt the resync zero, one and two times in turn.
        for _ in 0..round % 3 {
            cut_power_within_ms(cluster, &[target], 400);
            let before = cluster.started_programs(target).len();
            cluster.start(target)?;
            cluster.wait_until("the server goes on", |it| {
                it.started_programs(target).len() > before
            })?;
        }
        cluster.wait_until("PostgreSQL starts", is_done)?;
        // The last cut comes just after the resync, whose files must be on disk by now. In every
        // other round, it also hits the new primary.
        let victims: &[u64] = if round % 2 == 1 { &[target, source] } else { &[target] };
        cut_power_within_ms(cluster, victims, 50);
        let file = cluster.members[&target].pgdata.join("conf.d/own.conf");
        let primary = cluster.heal_and_start_all()?;
        let text = fs::read_to_string(&file).map_err(at(&file))?;
        require(text == format!("# n{target}"), &format!("{} is {text:?}", file.display()))?;
        target = primary;
    }
    Ok(())
}

/// All servers lose power during `failover release`, which makes the primary an ordinary server.
/// After each cut, n1 must either be released or serve in the cluster again. At the end, the
/// scenario prepares a new cluster with the database of n1, in which the checkers look for the
/// commits.
pub(super) fn during_release(cluster: &mut Cluster<'_>) -> Result<(), String> {
    if !cluster.can_cut_power_or_skip() {
        return Ok(());
    }
    cluster.bootstrap()?;
    let is_released = |it: &Cluster<'_>| it.status_of(1).role == Role::Released;
    // The limit doubles from 100 ms, until a release gets far enough to survive the cut.
    for within_ms in (0..10).map(|round| 100 << round) {
        cluster.wait_until("failover resumes", |it| it.pgraft(1, "failover resume").is_ok())?;
        cluster.make_primary(1)?;
        let command = cluster.spawn_pgraft(1, "failover release")?;
        cut_power_within_ms(cluster, &ALL, within_ms);
        drop(command);
        cluster.start_all()?;
        cluster
            .wait_until("n1 serves or is released", |it| is_released(it) || it.status_of(1).open)?;
        if is_released(cluster) {
            break;
        }
    }
    cluster.kill(&ALL);
    cluster.stop_clients();
    // The file `MARKER` declares a data directory part of a failover cluster.
    require(!cluster.members[&1].pgdata.join(MARKER).exists(), "n1 is not released")?;
    for node in ALL {
        // Only the database of n1 is left for the new cluster. Raft's files go too, except `code`,
        // the cache of compiled state machines.
        let member = &cluster.members[&node];
        run_and_sync(cluster, &member.data_dir, "find . -mindepth 1 ! -path './code*' -delete")?;
        run_and_sync(cluster, &member.pgdata, if node == 1 { "" } else { "rm -r ./*" })?;
    }
    Ok(())
}

/// Tests the harness with a planted bug: a line is added to `postgresql.conf` before the start,
/// without a sync. The checker that compares files before and after each power cut must notice the
/// loss of that line.
pub(super) fn missing_sync(cluster: &mut Cluster<'_>) -> Result<(), String> {
    if !cluster.can_cut_power_or_skip() {
        return Ok(());
    }
    let member = cluster.members[&1].clone();
    let program = member.bindir.join(POSTGRES);
    let file = member.pgdata.join("postgresql.conf");
    let sound = fs::read_to_string(&program).map_err(at(&program))?;
    cluster.bootstrap()?;
    cluster.stop(1)?;
    let settings = fs::read(&file).map_err(at(&file))?;
    // `program` is the harness's shell wrapper around `postgres`. `-D` marks the start of the
    // server.
    let bug = format!("[ \"$1\" != -D ] || echo '# added' >> '{}'\nexec ", file.display());
    fs::write(&program, sound.replace("exec ", &bug)).map_err(at(&program))?;
    cluster.start(1)?;
    cluster.wait_for_role(1, Role::Primary)?;
    // The checker runs within `kill`. Afterwards both files are repaired.
    cluster.kill(&[1]);
    fs::write(&program, sound).and_then(|()| fs::write(&file, settings)).map_err(at(&file))
}

/// The WAL of n3 is on another disk, and the power fails while `reinit` moves the old files aside.
/// The old and the new data directory must each end up with their own WAL.
pub(super) fn two_disks(cluster: &mut Cluster<'_>) -> Result<(), String> {
    if !cluster.can_cut_power_or_skip() {
        return Ok(());
    }
    let wal = cluster.members[&3].data_dir.with_file_name("wal");
    let pgdata = cluster.members[&3].pgdata.clone();
    [&wal, &pgdata].iter().for_each(|folder| cluster.testbed.installation.folder(folder));
    run_and_sync(cluster, &pgdata, &format!("ln -s {0} pg_wal; sync -f {0}", wal.display()))?;
    cluster.bootstrap()?;
    cluster.slow_clients_down();
    for _ in 0..cluster.testbed.options.repetitions() {
        cluster.make_primary(1)?;
        cluster.pgraft(1, "failover reinit n3")?;
        let began = std::time::Instant::now();
        // This polls without a pause, so as not to miss the moving of the files.
        while cluster.status_of(3).role.name() != "copying"
            && began.elapsed() < pgraft_servers::PATIENCE
        {}
        cut_power_within_ms(cluster, &[3], 150);
        cluster.heal_and_start_all()?;
        // The new `pg_wal` must lead to the other disk. The old directory must have its control
        // file, and WAL segments in a folder other than that one.
        let old = "cd ../pgdata.pgraft-old; test -e global/pg_control; ls pg_wal/0*";
        cluster.shell(
            3,
            &format!("test pg_wal -ef {0}; {old}; ! test pg_wal -ef {0}", wal.display()),
        )?;
    }
    Ok(())
}
