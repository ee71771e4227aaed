//! One server has damaged WAL, a disk that fails, or programs that were replaced.

pub(super) mod sweep;

use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use pgraft_run_types::control::Role;
use pgraft_servers::disks::{self, Blockage, Disk};
use pgraft_servers::run;

use super::rewind::{diverge, rewinding};
use super::{begin_three, require, require_words, roles, wal_record};
use crate::cluster::{COPY, Cluster, GATE, POSTGRES, REWIND, pairs};
use crate::site::at;
use crate::timelines::names;

/// A file, and a place in it.
type Place = (PathBuf, u64);

/// Commits a text that [`find`] can find.
fn mark(cluster: &Cluster<'_>, primary: u64) -> Result<String, String> {
    let text = format!("mark-{}", cluster.journal.now_us());
    cluster.sql(primary, &format!("SELECT pg_logical_emit_message(true, '{text}', '{text}')"))?;
    Ok(text)
}

/// The first place of a text in the newest segment that has it.
fn find(cluster: &Cluster<'_>, node: u64, text: &str) -> Result<Place, String> {
    let segments = names(&cluster.wal(node)).into_iter().rev().filter(|name| name.len() == 24);
    let found = segments.map(|name| cluster.wal(node).join(name)).find_map(|path| {
        let mut grep = Command::new("grep");
        let output = run(grep.env("LC_ALL", "C").args(["-abo", "-F", text]).arg(&path)).ok()?;
        Some((path, output.split(':').next()?.parse().ok()?))
    });
    found.ok_or(format!("{text} is not in the WAL of n{node}"))
}

fn flip((path, offset): &Place) -> Result<(), String> {
    let (file, mut byte) = (File::options().read(true).write(true).open(path), [0]);
    let flipped = file.and_then(|file| {
        file.read_exact_at(&mut byte, *offset)?;
        file.write_all_at(&[byte[0] ^ 1], *offset)
    });
    flipped.map_err(at(path))
}

/// Removes the WAL that no server needs, in which the last check would find the damage.
fn drop_old_wal(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let primary = cluster.recover()?;
    cluster.sql(primary, "SELECT pg_switch_wal(); CHECKPOINT")?;
    let first = cluster.sql(primary, "SELECT redo_wal_file FROM pg_control_checkpoint()")?;
    let has_it =
        format!("CHECKPOINT; SELECT redo_wal_file >= '{first}' FROM pg_control_checkpoint()");
    cluster
        .others(primary)
        .into_iter()
        .try_for_each(|it| cluster.wait_for_sql(it, &has_it, "t"))?;
    for folder in cluster.servers().into_iter().map(|node| cluster.wal(node)) {
        for name in names(&folder).iter().filter(|it| it.len() == 24 && it[8..] < first[8..]) {
            let _removed_by_a_checkpoint = fs::remove_file(folder.join(name));
        }
    }
    Ok(())
}

/// With few buffers, the primary sends its WAL from the disk.
fn begin(cluster: &mut Cluster<'_>) -> Result<[u64; 3], String> {
    cluster.members.values_mut().for_each(|it| it.settings.push("wal_buffers=32kB"));
    begin_three(cluster).inspect(|_| cluster.slow_clients_down())
}

pub(super) fn wal(cluster: &mut Cluster<'_>) -> Result<(), String> {
    // The last commit before a kill is not in the notes yet.
    let [a, b, c] = begin(cluster)?;
    let epoch = cluster.view(a).epoch;
    cluster.kill(&[c]);
    let text = mark(cluster, a)?;
    cluster.kill(&[a, b]);
    flip(&find(cluster, b, &text)?)?;
    [b, c].into_iter().try_for_each(|node| cluster.start(node))?;
    cluster.until("both standbys have left", |it| {
        it.view(b).epoch > epoch || (it.has_left(b) && it.has_left(c))
    })?;
    require(cluster.machine(b)["epoch"] == epoch, "a server without the commit was appointed")?;
    require_words(&cluster.own(b).note, &["is damaged: the WAL ends at"])?;
    let a = cluster.without(&[REWIND, COPY], &[a, c], Cluster::recover)?;

    // The gate has not heard of this WAL, but the tables can have its changes.
    let (mut session, copies) = (cluster.login.server(a)?, cluster.count(&[a], COPY));
    session.ask("BEGIN")?;
    cluster.process(a).signal(libc::SIGSTOP);
    session.ask("SELECT pg_logical_emit_message(true, 'chaos', 'unsentunsent')")?;
    session.ask(&wal_record(200_000))?;
    cluster.kill(&[a]);
    flip(&find(cluster, a, "unsentunsent")?)?;
    cluster.recover()?;
    require(cluster.count(&[a], COPY) > copies, "the former primary was not copied")?;
    drop_old_wal(cluster)?;
    does_not_spread(cluster)?;
    drop_old_wal(cluster)
}

/// The standby gets its last segment again, from a primary that has a damaged one.
fn does_not_spread(cluster: &mut Cluster<'_>) -> Result<(), String> {
    cluster.stop_clients();
    let a = cluster.settle()?;
    let (b, text) = (cluster.others(a)[0], mark(cluster, a)?);
    cluster.sql(a, &wal_record(100_000))?;
    cluster.settle()?;
    flip(&find(cluster, a, &text)?)?;
    let before = find(cluster, b, &text)?;
    cluster.stop(b)?;
    cluster.recover()?;
    require(find(cluster, b, &text) == Ok(before), "the damage has spread to the standby")
}

pub(super) fn ladder(cluster: &mut Cluster<'_>) -> Result<(), String> {
    cluster.members.values_mut().for_each(|it| it.settings.push("max_standby_streaming_delay=1h"));
    let [a, b, c] = begin(cluster)?;
    cluster.sql(a, "CREATE TABLE report ()")?;
    cluster.wait_for_sql(c, "SELECT count(*) FROM report", "0")?;
    cluster.without(&[POSTGRES], &[b, c], |cluster| {
        let mut query = cluster.login.server(c)?;
        query.ask("BEGIN; TABLE report")?;
        cluster.sql(b, "SELECT pg_wal_replay_pause()")?;
        cluster.sql(a, "DROP TABLE report")?;
        cluster.during(18, "a pause and a query hold the replays up", |_| true)?;
        cluster.sql(b, "SELECT pg_wal_replay_resume()")
    })?;

    // The gate refuses the first damage. For the second one, the primary sends an error.
    let empty = |(path, _): &Place| fs::write(path, "").map_err(at(path));
    for damage in [flip, empty] {
        cluster.stop(c)?;
        cluster.sql(a, "SELECT pg_switch_wal()")?;
        let (text, before) = (mark(cluster, a)?, cluster.starts(c).len());
        cluster.sql(a, "SELECT pg_switch_wal(); CHECKPOINT")?;
        damage(&find(cluster, a, &text)?)?;
        cluster.start(c)?;
        cluster.until("the stream fails", |it| it.own(c).note.contains("the stream of WAL"))?;
        require(find(cluster, c, &text).is_err(), "the standby has stored damaged WAL")?;
        cluster.until("the standby is copied", |it| it.starts(c).len() > before + 2)?;
        let starts = &cluster.starts(c)[before..][..3];
        require(starts == [POSTGRES, POSTGRES, COPY], &format!("it has started {starts:?}"))?;
        drop_old_wal(cluster)?;
    }

    // PostgreSQL ends in each replay.
    let file = cluster.sql(a, "CREATE TABLE t (); CHECKPOINT; SELECT pg_relation_filepath('t')")?;
    cluster.wait_for_sql(c, "SELECT count(*) FROM t", "0")?;
    cluster.stop(c)?;
    cluster.shell(c, &format!("chmod 0 {file}"))?;
    cluster.sql(a, "INSERT INTO t DEFAULT VALUES")?;
    cluster.start(c)?;
    cluster.wait_for_sql(c, "SELECT count(*) FROM t", "1")
}

/// Cuts `c` off, and lets `b` begin a copy after further commits. It must first stop confirming.
fn copy_last_standby(cluster: &mut Cluster<'_>, [a, b, c]: [u64; 3]) -> Result<(), String> {
    cluster.cut(pairs(&[a], &[c]), GATE)?;
    cluster.commit(5)?;
    let mut session = cluster.login.server(a)?;
    let stall = cluster.stall(&[a], b, 1_000_000)?;
    session.send(&wal_record(2 << 20));
    cluster.pgraft(b, &format!("failover reinit n{b}"))?;
    cluster.wait_for_role(b, Role::Copying)?;
    cluster.heal(stall)
}

pub(super) fn failed_copy(cluster: &mut Cluster<'_>) -> Result<(), String> {
    for name in ["pgdata", "wal"] {
        super::disks::mount(cluster, &cluster.members[&2].home.join(name))?;
    }
    cluster.shell(2, "ln -s ../wal pg_wal")?;
    let [a, b, c] = begin(cluster)?;
    cluster.stop(b)?;
    cluster.member(b).flags.push("--copy-command=touch $PGDATA/half; sleep 200".to_owned());
    cluster.recover()?;
    // Only the primary and the server that is copied have the last commits.
    copy_last_standby(cluster, [a, b, c])?;
    let half = cluster.members[&b].pgdata.join("half");
    cluster.until("the command writes", |_| half.exists())?;
    // A part of the old files comes late, as its disk could.
    cluster.shell(b, "mv ../wal/pgraft.old ../late")?;
    let since_us = cluster.kill(&[a]);
    cluster.until("it waits for that part", |it| it.own(b).note.contains("mount its disk"))?;
    cluster.shell(b, "cp -a ../late ../wal/pgraft.new; mv ../wal/pgraft.new ../wal/pgraft.old")?;
    cluster.takeover(since_us, a)?;
    require_words(&cluster.log(b, 0), &["the old files are in use again"])?;
    cluster.until("the copy is repeated", |it| it.own(b).fit)?;
    cluster.shell(b, "test pg_wal -ef ../wal; test ! -e half")?;

    cluster.recover()?;
    cluster.lead(b)?;
    let cut = cluster.stall(&[b], a, 3_000_000)?;
    cluster.pgraft(a, &format!("failover reinit n{a}"))?;
    cluster.wait_for_role(a, Role::Copying)?;
    cluster.pgraft(c, &format!("failover reinit n{c}"))?;
    cluster.until("the second voter waits", |it| it.own(c).note.contains("is copied first"))?;
    cluster.heal(cut)?;
    cluster.until("both are copied", |it| it.own(a).fit && it.own(c).fit)?;
    cluster.lead(a)?;
    rewinding(cluster, a, |cluster| {
        let (new, cut) = diverge(cluster, a)?;
        cluster.shell(new, "touch stray.orig; chmod 0 stray.orig")?;
        cluster.heal(cut)?;
        cluster.until("both name the file", |it| {
            [a, new].iter().all(|node| it.own(*node).note.contains("stray.orig"))
        })?;
        cluster.shell(new, "rm stray.orig").map(drop)
    })
}

/// Puts the folder `backup` beside the data directory of a standby.
fn back_up(cluster: &mut Cluster<'_>, primary: u64, standby: u64) -> Result<(), String> {
    let from = pgraft_servers::network::host(primary);
    cluster
        .shell(standby, &format!("pg_basebackup -h {from} -U postgres -c fast -D ../backup"))
        .map(drop)
}

/// Both standbys need WAL that is gone, so neither can replace the primary.
pub(super) fn both_stuck(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let [a, b, c] = begin(cluster)?;
    // The primary steps back and returns. With two blank standbys, it could not even return.
    for (restored, stopped) in [(vec![b], Some(c)), (vec![b, c], None)] {
        cluster.lead(a)?;
        restored.iter().try_for_each(|node| back_up(cluster, a, *node))?;
        stopped.into_iter().try_for_each(|node| cluster.stop(node))?;
        cluster.sql(a, "SELECT pg_switch_wal()")?;
        let text = mark(cluster, a)?;
        cluster.sql(a, "SELECT pg_switch_wal(); CHECKPOINT")?;
        let (segment, _) = find(cluster, a, &text)?;
        cluster.commit(5)?;
        for node in restored {
            cluster.stop(node)?;
            cluster.shell(node, "rm -r ./*; mv ../backup/* .")?;
        }
        fs::remove_file(&segment).map_err(at(&segment))?;
        let copies = cluster.count(&[b, c], COPY);
        [b, c].into_iter().try_for_each(|node| cluster.start(node))?;
        cluster.until("a standby is copied", |it| it.count(&[b, c], COPY) > copies)?;
        cluster.commit(5)?;
        drop_old_wal(cluster)?;
    }
    Ok(())
}

/// A `reinit` restores an old backup, and the primary is lost before that copy has caught up.
pub(super) fn older_copy(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let [a, b, c] = begin(cluster)?;
    back_up(cluster, a, b)?;
    cluster.stop(b)?;
    let command = "--copy-command=cd $PGDATA/..; touch begun; \
                   until test -e go; do sleep .1; done; cp -a backup/. $PGDATA";
    cluster.member(b).flags.push(command.to_owned());
    cluster.recover()?;
    // Only the primary and the old files have the last commits.
    copy_last_standby(cluster, [a, b, c])?;
    let begun = cluster.members[&b].pgdata.with_file_name("begun");
    cluster.until("the command runs", |_| begun.exists())?;
    let since_us = cluster.kill(&[a]);
    cluster.shell(b, "touch ../go")?;
    cluster.until("the backup runs", |it| it.own(b).running)?;
    cluster.kill(&[b]);
    cluster.shell(b, "rm ../begun")?;
    cluster.start(b)?;
    require(cluster.takeover(since_us, a)? == c, "the damaged files have taken commits")?;
    require_words(&cluster.log(b, 0), &["the old files are in use again"])?;
    cluster.until("the copy is repeated", |it| begun.exists() && it.own(b).fit)
}

/// n1 has its `data_dir`, a tablespace and its tables on three disks, and its WAL on none of them.
pub(super) fn disks(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let home = cluster.members[&1].home.clone();
    for (name, megabytes) in [("node-disk", 512), ("space", 16), ("tables", 512)] {
        cluster.site.installation.folder(&home.join(name));
        let disk = Disk::in_file(&home.join(name), megabytes);
        let Ok(disk) = disk.and_then(|it| Blockage::begin(&it).map(drop).map(|()| it)) else {
            cluster.is_skipped = true;
            cluster.note("this needs loop devices, mkfs.ext4 and fsfreeze".to_owned());
            return Ok(());
        };
        cluster.disks.push(disk);
        cluster.site.installation.own(&home.join(name));
    }
    cluster.member(1).pgdata = home.join("tables/pgdata");
    cluster.site.installation.copy_template(&cluster.members[&1].pgdata);
    cluster.shell(1, "mv pg_wal ../..; ln -s ../../pg_wal")?;
    cluster.shell(1, "cd ../..; mv node node-disk; ln -s node-disk/node")?;
    cluster.members.values_mut().for_each(|it| it.settings.push("allow_in_place_tablespaces=on"));
    let [a, b, _] = begin(cluster)?;
    cluster.sql(a, "CREATE TABLESPACE space LOCATION ''")?;
    cluster.stop(a)?;
    let space = home.join("space").display().to_string();
    cluster.shell(a, &format!("set pg_tblspc/*; mv $1/* {space}; rmdir $1; ln -s {space} $1"))?;
    disks::fill(&home.join("space/filler"))?;
    cluster.recover()?;
    cluster.lead(a)?;
    let (epoch, blockage) = (cluster.view(b).epoch, Blockage::begin(&cluster.disks[0])?);
    cluster.during(15, "a hung data_dir and a full tablespace change nothing", |it| {
        it.view(b).epoch == epoch && mark(it, a).is_ok()
    })?;
    drop(blockage);
    fs::remove_file(home.join("space/filler")).map_err(at(&home))?;
    cluster.pgraft(b, "failover pause")?;
    let blockage = Blockage::begin(&cluster.disks[1])?;
    cluster.during(16, "a primary that nobody replaces goes on", |it| mark(it, a).is_ok())?;
    drop(blockage);
    cluster.pgraft(b, "failover resume")?;
    for disk in [1, 2] {
        cluster.lead(a)?;
        let _blockage = Blockage::begin(&cluster.disks[disk])?;
        let since_us = cluster.event("block a disk of n1's tables");
        cluster.takeover(since_us, a)?;
    }
    Ok(())
}

/// Replaces files as a package manager does.
fn install(from: &Path, to: &Path) -> Result<(), String> {
    let options = ["--archive", "--remove-destination", "--no-target-directory"];
    run(Command::new("cp").args(options).arg(from).arg(to)).map(drop)
}

/// A later minor release is installed on all servers, and the primary fails before the restart.
pub(super) fn replaced_programs(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let (minors, root) = (pgraft_servers::tools().join("minors"), cluster.folder.join("root"));
    let inner = format!("usr/lib/postgresql/{}", cluster.site.installation.major);
    if !minors.join("new").join(&inner).exists() {
        cluster.is_skipped = true;
        cluster.note("this needs PostgreSQL 15, and scripts/setup-tools minors".to_owned());
        return Ok(());
    }
    install(&minors.join("old"), &root)?;
    let libraries = run(cluster.site.command("pg_config").arg("--pkglibdir"))?;
    let library = Path::new(libraries.trim()).join("pgraft.so");
    install(&library, &root.join(&inner).join("lib/pgraft.so"))?;
    for node in cluster.servers() {
        let bindir = cluster.members[&node].home.join("packaged");
        cluster.create_bindir(node, &bindir, &root.join(&inner).join("bin"))?;
        cluster.member(node).bindir = bindir;
    }
    let a = cluster.begin()?;
    let (all, from) = (roles(cluster, a), cluster.sql(a, "SHOW server_version_num")?);
    let say = |it: &Cluster<'_>, yes| all.iter().all(|n| it.own(*n).programs_replaced == Some(yes));
    require(say(cluster, false), "a program counts as replaced before the installation")?;
    install(&minors.join("new"), &root)?;
    cluster.until("all servers have noticed", |it| say(it, true))?;
    cluster.status_says(a, "runs programs that were replaced")?;
    cluster.without(&[COPY], &all, |cluster| {
        let since_us = cluster.kill(&[a]);
        cluster.takeover(since_us, a).and_then(|_| cluster.recover())?;
        cluster.pgraft(a, "failover restart")
    })?;
    let to = cluster.sql(a, "SHOW server_version_num")?;
    let loads = if cluster.logs().contains("could not load") { "does not load" } else { "loads" };
    cluster.note(format!("the WAL receiver of {to} {loads} into {from}"));
    require(from < to && say(cluster, false), "the new programs do not run")
}
