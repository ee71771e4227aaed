//! Power cuts at random moments of each kind of work that writes files.

use std::path::Path;
use std::process::Command;
use std::time::Duration;
use std::{fs, thread};

use pgraft_run_types::control::Role;
use pgraft_run_types::fence::MARKER;
use pgraft_servers::run;
use rand::RngExt as _;

use super::rewind::diverge;
use super::{require, roles};
use crate::cluster::{COPY, Cluster, POSTGRES, REWIND};
use crate::site::at;

const ALL: [u64; 3] = [1, 2, 3];

/// Cuts the power of these servers within a number of milliseconds.
fn cut_soon(cluster: &mut Cluster<'_>, nodes: &[u64], within_ms: u64) {
    thread::sleep(Duration::from_micros(cluster.rng.random_range(0..within_ms * 1_000)));
    cluster.kill(nodes);
}

/// Runs a command of an operator in a folder, and syncs its disk.
fn operate(cluster: &Cluster<'_>, folder: &Path, line: &str) -> Result<(), String> {
    run(cluster.site.command("/bin/sh").args(["-c", line]).current_dir(folder))?;
    run(Command::new("sync").arg("--file-system").arg(folder)).map(drop)
}

/// All, two or one of the servers lose power while each makes a checkpoint.
pub(super) fn under_load(cluster: &mut Cluster<'_>) -> Result<(), String> {
    if !cluster.require_real_power() {
        return Ok(());
    }
    let mut primary = cluster.begin()?;
    cluster.without(&[COPY], &ALL, |cluster| {
        for count in [3, 2, 1].into_iter().cycle().take(cluster.site.options.repetitions() as usize)
        {
            let mut nodes = roles(cluster, primary);
            let mut sessions: Vec<_> =
                nodes.iter().flat_map(|it| cluster.login.server(*it)).collect();
            sessions.iter_mut().for_each(|session| session.send(&"CHECKPOINT;".repeat(500)));
            nodes.rotate_left(cluster.rng.random_range(0..3));
            cut_soon(cluster, &nodes[..count], 300);
            drop(sessions);
            primary = cluster.recover()?;
        }
        Ok(())
    })
}

pub(super) fn founding(cluster: &mut Cluster<'_>) -> Result<(), String> {
    if !cluster.require_real_power() {
        return Ok(());
    }
    cluster.login.user = run(cluster.site.command("/usr/bin/id").arg("-un"))?;
    type Stage = (&'static str, fn(&Cluster<'_>) -> bool);
    let stages: [Stage; 6] = [
        ("the nodes start", |_| true),
        ("initdb runs", |it| it.members[&1].pgdata.exists()),
        ("the founder starts", |it| it.count(&[1], POSTGRES) > 0),
        ("the cluster is founded", |it| it.view(1).epoch > 0),
        ("a copy begins", |it| it.count(&ALL, COPY) > 0),
        ("a standby starts", |it| it.count(&[2, 3], POSTGRES) > 0),
    ];
    for (what, is_reached) in stages {
        cluster.start_all()?;
        cluster.until(what, is_reached)?;
        cut_soon(cluster, &ALL, 300);
    }
    cluster.found()?;
    // A cut rarely hits the moment at which the new files are moved into place.
    cluster.kill(&[3]);
    cluster.shell(3, "mkdir pgraft.ready; mv postgresql.conf pgraft.ready")?;
    cluster.recover().map(drop)
}

/// A former primary loses power during its rewind or the copy after it, and at their end.
pub(super) fn refill(cluster: &mut Cluster<'_>) -> Result<(), String> {
    if !cluster.require_real_power() {
        return Ok(());
    }
    let mut target = cluster.begin()?;
    for node in ALL {
        let line = format!("mkdir conf.d && printf '# n{node}' > conf.d/own.conf");
        operate(cluster, &cluster.members[&node].pgdata, &line)?;
    }
    for round in 0..cluster.site.options.repetitions() {
        let tools = |it: &Cluster<'_>| it.count(&[target], REWIND) + it.count(&[target], COPY);
        let (source, _) = diverge(cluster, target)?;
        let before = tools(cluster);
        cluster.heal_all()?;
        cluster.until("the rewind begins", |it| tools(it) > before)?;
        let is_done = |it: &Cluster<'_>| it.starts(target).last().is_some_and(|it| it == POSTGRES);
        for _ in 0..round % 3 {
            cut_soon(cluster, &[target], 400);
            let before = cluster.starts(target).len();
            cluster.start(target)?;
            cluster.until("the server goes on", |it| it.starts(target).len() > before)?;
        }
        cluster.until("PostgreSQL starts", is_done)?;
        cut_soon(cluster, &[target, source][..=round as usize % 2], 50);
        let file = cluster.members[&target].pgdata.join("conf.d/own.conf");
        let primary = cluster.recover()?;
        let text = fs::read_to_string(&file).map_err(at(&file))?;
        require(text == format!("# n{target}"), &format!("{} is {text:?}", file.display()))?;
        target = primary;
    }
    Ok(())
}

/// An interrupted release is finished or forgotten. The checkers read a new cluster, which is
/// founded from the released server.
pub(super) fn release(cluster: &mut Cluster<'_>) -> Result<(), String> {
    if !cluster.require_real_power() {
        return Ok(());
    }
    cluster.begin()?;
    let is_released = |it: &Cluster<'_>| it.own(1).role == Role::Released;
    for within_ms in (0..10).map(|round| 100 << round) {
        cluster.until("failover resumes", |it| it.pgraft(1, "failover resume").is_ok())?;
        cluster.lead(1)?;
        let command = cluster.begin_pgraft(1, "failover release")?;
        cut_soon(cluster, &ALL, within_ms);
        drop(command);
        cluster.start_all()?;
        cluster.until("n1 serves or is released", |it| is_released(it) || it.own(1).open)?;
        if is_released(cluster) {
            break;
        }
    }
    cluster.kill(&ALL);
    cluster.stop_clients();
    require(!cluster.members[&1].pgdata.join(MARKER).exists(), "n1 is not released")?;
    for node in ALL {
        let member = &cluster.members[&node];
        operate(cluster, &member.data_dir, "find . -mindepth 1 ! -path './code*' -delete")?;
        operate(cluster, &member.pgdata, if node == 1 { "" } else { "rm -r ./*" })?;
    }
    Ok(())
}

/// The planted bug: a line is added to `postgresql.conf` before the start, without a sync.
pub(super) fn missing_sync(cluster: &mut Cluster<'_>) -> Result<(), String> {
    if !cluster.require_real_power() {
        return Ok(());
    }
    let member = cluster.members[&1].clone();
    let (program, file) = (member.bindir.join(POSTGRES), member.pgdata.join("postgresql.conf"));
    let sound = fs::read_to_string(&program).map_err(at(&program))?;
    cluster.begin()?;
    cluster.stop(1)?;
    let settings = fs::read(&file).map_err(at(&file))?;
    let bug = format!("[ \"$1\" != -D ] || echo '# added' >> '{}'\nexec ", file.display());
    fs::write(&program, sound.replace("exec ", &bug)).map_err(at(&program))?;
    cluster.start(1)?;
    cluster.wait_for_role(1, Role::Primary)?;
    cluster.kill(&[1]);
    fs::write(&program, sound).and_then(|()| fs::write(&file, settings)).map_err(at(&file))
}

/// The WAL is on another disk, and the power fails while the old files are moved aside.
pub(super) fn two_disks(cluster: &mut Cluster<'_>) -> Result<(), String> {
    if !cluster.require_real_power() {
        return Ok(());
    }
    let wal = cluster.members[&3].data_dir.with_file_name("wal");
    let pgdata = cluster.members[&3].pgdata.clone();
    [&wal, &pgdata].iter().for_each(|folder| cluster.site.installation.folder(folder));
    operate(cluster, &pgdata, &format!("ln -s {0} pg_wal; sync -f {0}", wal.display()))?;
    cluster.begin()?;
    cluster.slow_clients_down();
    for _ in 0..cluster.site.options.repetitions() {
        cluster.lead(1)?;
        cluster.pgraft(1, "failover reinit n3")?;
        let began = std::time::Instant::now();
        while cluster.own(3).role.name() != "copying" && began.elapsed() < pgraft_servers::PATIENCE
        {
        }
        cut_soon(cluster, &[3], 150);
        cluster.recover()?;
        let old = "cd ../pgdata.pgraft-old; test -e global/pg_control; ls pg_wal/0*";
        cluster.shell(
            3,
            &format!("test pg_wal -ef {0}; {old}; ! test pg_wal -ef {0}", wal.display()),
        )?;
    }
    Ok(())
}
