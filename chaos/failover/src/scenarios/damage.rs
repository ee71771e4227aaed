//! Scenarios with damaged or missing WAL, failed base backups, disks that hang, and programs that
//! were replaced. The damage must not spread, and must cost no acknowledged commit.
//!
//! A server is *copied* when a base backup replaces its data directory; `failover reinit` requests
//! that. Its *old files* are moved aside, and return if the copy fails. A server is *fit* if it can
//! be appointed as the primary. A commit needs the primary and one of the two standbys. The text of
//! a `require` describes the failure, and that of a wait the expected state.
//!
//! The *gate* is the proxy in `pgraft run` that carries all replication. The *epoch* grows each
//! time that a primary is appointed. A standby has *left* when it has stopped following the primary
//! and has reported the end of its WAL, so that a successor can be chosen. A *blank* server may
//! lack commits, so it does not count until it has caught up. In the code, `a` is the primary at
//! the start, and `b` and `c` are its standbys.

pub(super) mod sweep;

use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use pgraft_run_types::status::Role;
use pgraft_servers::disks::{self, Blockage, Disk};
use pgraft_servers::run;

use super::rewind::{fail_over_with_diverged_wal, require_rewind};
use super::{bootstrap_three, primary_and_standbys, require, require_any_of, sql_writing_wal};
use crate::cluster::{Cluster, GATE, PG_BASEBACKUP, PG_REWIND, POSTGRES, links_between};
use crate::testbed::at;
use crate::timelines::{SEGMENT_NAME_LENGTH, file_names};

/// The indexes of the disks that the scenario `data-disks` mounts.
const NODE_DISK: usize = 0;
const TABLESPACE_DISK: usize = 1;
const TABLES_DISK: usize = 2;

/// A file, and the offset of a byte in it.
type FileOffset = (PathBuf, u64);

/// Commits a text that [`find_in_wal`] can find.
fn commit_marker(cluster: &Cluster<'_>, primary: u64) -> Result<String, String> {
    // The record has the text twice, because a page header can split one of them.
    let text = format!("mark-{}", cluster.journal.now_us());
    cluster.sql(primary, &format!("SELECT pg_logical_emit_message(true, '{text}', '{text}')"))?;
    Ok(text)
}

/// The first place of a text in the newest segment that has it.
fn find_in_wal(cluster: &Cluster<'_>, node: u64, text: &str) -> Result<FileOffset, String> {
    let segments = file_names(&cluster.wal_dir(node))
        .into_iter()
        .rev()
        .filter(|name| name.len() == SEGMENT_NAME_LENGTH);
    let found = segments.map(|name| cluster.wal_dir(node).join(name)).find_map(|path| {
        // grep prints `OFFSET:TEXT` for each match.
        let mut grep = Command::new("grep");
        let output = run(grep.env("LC_ALL", "C").args(["-abo", "-F", text]).arg(&path)).ok()?;
        Some((path, output.split(':').next()?.parse().ok()?))
    });
    found.ok_or(format!("{text} is not in the WAL of n{node}"))
}

fn flip_bit((path, offset): &FileOffset) -> Result<(), String> {
    let file = File::options().read(true).write(true).open(path);
    let mut byte = [0];
    let flipped = file.and_then(|file| {
        file.read_exact_at(&mut byte, *offset)?;
        file.write_all_at(&[byte[0] ^ 1], *offset)
    });
    flipped.map_err(at(path))
}

/// Heals the cluster, and deletes the segments before a new checkpoint on all servers. Otherwise
/// the comparison of their WAL at the end of the scenario would find the planted damage.
fn drop_old_wal(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let primary = cluster.heal_and_start_all()?;
    cluster.sql(primary, "SELECT pg_switch_wal(); CHECKPOINT")?;
    let first = cluster.sql(primary, "SELECT redo_wal_file FROM pg_control_checkpoint()")?;
    let has_it =
        format!("CHECKPOINT; SELECT redo_wal_file >= '{first}' FROM pg_control_checkpoint()");
    cluster
        .other_servers(primary)
        .into_iter()
        .try_for_each(|it| cluster.wait_for_sql(it, &has_it, "t"))?;
    // The first 8 digits of a segment's name are its timeline, which does not matter here.
    for folder in cluster.servers().into_iter().map(|node| cluster.wal_dir(node)) {
        for name in file_names(&folder)
            .iter()
            .filter(|it| it.len() == SEGMENT_NAME_LENGTH && it[8..] < first[8..])
        {
            let _removed_by_a_checkpoint = fs::remove_file(folder.join(name));
        }
    }
    Ok(())
}

/// Starts three servers with so few WAL buffers that the primary sends its WAL from the disk.
fn bootstrap_with_few_wal_buffers(cluster: &mut Cluster<'_>) -> Result<[u64; 3], String> {
    cluster.members.values_mut().for_each(|it| it.settings.push("wal_buffers=32kB"));
    bootstrap_three(cluster).inspect(|_| cluster.slow_clients_down())
}

/// Flips a bit in the WAL of the only standby with the last commit: no standby may be promoted.
/// Then does so in WAL that the primary has not sent: that server must be copied.
pub(super) fn wal(cluster: &mut Cluster<'_>) -> Result<(), String> {
    // `c` is down, so only `a` and `b` get the marker. `b` is killed at once, before `pgraft run`
    // has written its flush LSN to the disk. It must still notice that its WAL ends too early.
    let [a, b, c] = bootstrap_with_few_wal_buffers(cluster)?;
    let epoch = cluster.overview_on(a).epoch;
    cluster.kill(&[c]);
    let text = commit_marker(cluster, a)?;
    cluster.kill(&[a, b]);
    flip_bit(&find_in_wal(cluster, b, &text)?)?;
    [b, c].into_iter().try_for_each(|node| cluster.start(node))?;
    // A wrong appointment also ends the wait, and fails the next check.
    cluster.wait_until("both standbys have left", |it| {
        it.overview_on(b).epoch > epoch || (it.has_left_primary(b) && it.has_left_primary(c))
    })?;
    require(
        cluster.machine_state(b)["epoch"] == epoch.0,
        "a server without the commit was appointed",
    )?;
    require_any_of(&cluster.status_of(b).note, &["is damaged: the WAL ends at"])?;
    let a =
        cluster.forbid_starts(&[PG_REWIND, PG_BASEBACKUP], &[a, c], Cluster::heal_and_start_all)?;

    // Freeze only `pgraft run`, so that the gate neither sees nor sends the next WAL. The large
    // record pushes the text out of the WAL buffers to the disk. After the damage, the replay ends
    // there, but the tables can have later changes. So the server needs a base backup.
    let mut session = cluster.login.connect_to(a)?;
    let copies = cluster.count_starts(&[a], PG_BASEBACKUP);
    session.ask("BEGIN")?;
    cluster.process(a).signal(libc::SIGSTOP);
    session.ask("SELECT pg_logical_emit_message(true, 'chaos', 'unsentunsent')")?;
    session.ask(&sql_writing_wal(200_000))?;
    cluster.kill(&[a]);
    flip_bit(&find_in_wal(cluster, a, "unsentunsent")?)?;
    cluster.heal_and_start_all()?;
    require(
        cluster.count_starts(&[a], PG_BASEBACKUP) > copies,
        "the former primary was not copied",
    )?;
    drop_old_wal(cluster)?;
    check_damage_does_not_spread(cluster)?;
    drop_old_wal(cluster)
}

/// After a restart, a standby streams its last segment again from the beginning. The primary has a
/// flipped bit in that segment, which must not overwrite the intact WAL of the standby.
fn check_damage_does_not_spread(cluster: &mut Cluster<'_>) -> Result<(), String> {
    cluster.stop_clients();
    let a = cluster.wait_until_stable()?;
    let b = cluster.other_servers(a)[0];
    let text = commit_marker(cluster, a)?;
    cluster.sql(a, &sql_writing_wal(100_000))?;
    cluster.wait_until_stable()?;
    flip_bit(&find_in_wal(cluster, a, &text)?)?;
    let before = find_in_wal(cluster, b, &text)?;
    cluster.stop(b)?;
    cluster.heal_and_start_all()?;
    require(find_in_wal(cluster, b, &text) == Ok(before), "the damage has spread to the standby")
}

/// A standby whose replay is stuck must be restarted, and copied if that does not help. A replay
/// that only waits for a pause or a query must be left alone.
pub(super) fn stuck_replay(cluster: &mut Cluster<'_>) -> Result<(), String> {
    cluster.members.values_mut().for_each(|it| it.settings.push("max_standby_streaming_delay=1h"));
    let [a, b, c] = bootstrap_with_few_wal_buffers(cluster)?;
    cluster.sql(a, "CREATE TABLE report ()")?;
    cluster.wait_for_sql(c, "SELECT count(*) FROM report", "0")?;
    cluster.forbid_starts(&[POSTGRES], &[b, c], |cluster| {
        let mut query = cluster.login.connect_to(c)?;
        query.ask("BEGIN; TABLE report")?;
        cluster.sql(b, "SELECT pg_wal_replay_pause()")?;
        cluster.sql(a, "DROP TABLE report")?;
        // This only waits. `forbid_starts` fails if a standby restarts PostgreSQL meanwhile.
        cluster.require_for_seconds(18, "a pause and a query hold the replays up", |_| true)?;
        cluster.sql(b, "SELECT pg_wal_replay_resume()")
    })?;

    // Damage a segment on the primary that `c` has yet to get. The gate refuses WAL with a flipped
    // bit. For an emptied file, the primary itself sends an error.
    let empty = |(path, _): &FileOffset| fs::write(path, "").map_err(at(path));
    for damage in [flip_bit, empty] {
        cluster.stop(c)?;
        cluster.sql(a, "SELECT pg_switch_wal()")?;
        let text = commit_marker(cluster, a)?;
        let before = cluster.started_programs(c).len();
        cluster.sql(a, "SELECT pg_switch_wal(); CHECKPOINT")?;
        damage(&find_in_wal(cluster, a, &text)?)?;
        cluster.start(c)?;
        cluster.wait_until("the stream fails", |it| {
            it.status_of(c).note.contains("the stream of WAL")
        })?;
        require(find_in_wal(cluster, c, &text).is_err(), "the standby has stored damaged WAL")?;
        cluster
            .wait_until("the standby is copied", |it| it.started_programs(c).len() > before + 2)?;
        // Expect the start above, one restart that does not help, and then the base backup.
        let starts = &cluster.started_programs(c)[before..][..3];
        require(
            starts == [POSTGRES, POSTGRES, PG_BASEBACKUP],
            &format!("it has started {starts:?}"),
        )?;
        drop_old_wal(cluster)?;
    }

    // An unreadable table makes PostgreSQL exit at each attempt to replay. Nobody repairs the file,
    // so `c` gets the row only by being copied.
    let file = cluster.sql(a, "CREATE TABLE t (); CHECKPOINT; SELECT pg_relation_filepath('t')")?;
    cluster.wait_for_sql(c, "SELECT count(*) FROM t", "0")?;
    cluster.stop(c)?;
    cluster.shell(c, &format!("chmod 0 {file}"))?;
    cluster.sql(a, "INSERT INTO t DEFAULT VALUES")?;
    cluster.start(c)?;
    cluster.wait_for_sql(c, "SELECT count(*) FROM t", "1")
}

/// Cuts `c` off, so that only `a` and `b` get the next commits, and lets `b` begin a copy. A copy
/// is postponed while commits depend on the standby, so the stream to `b` is stalled first.
fn copy_last_standby(cluster: &mut Cluster<'_>, [a, b, c]: [u64; 3]) -> Result<(), String> {
    cluster.cut_links(links_between(&[a], &[c]), GATE)?;
    cluster.wait_for_commits(5)?;
    let mut session = cluster.login.connect_to(a)?;
    // The stream to `b` stalls after 1 MB, in the middle of a record of 2 MB.
    let stall = cluster.stall_gate_after(&[a], b, 1_000_000)?;
    session.send(&sql_writing_wal(2 << 20));
    cluster.pgraft(b, &format!("failover reinit n{b}"))?;
    cluster.wait_for_role(b, Role::Copying)?;
    cluster.heal(stall)
}

/// Starts the lost primary `a`, and waits until the copy of `b` is repeated. That copy is postponed
/// as long as `b` is the only standby of the new primary.
fn await_repeated_copy(cluster: &mut Cluster<'_>, a: u64, b: u64) -> Result<(), String> {
    require_any_of(&cluster.log_since(b, 0), &["the old files are in use again"])?;
    cluster.heal_all()?;
    cluster.start(a)?;
    cluster.wait_until("the copy is repeated", |it| it.status_of(b).health.fit)
}

/// The primary is lost while the only standby with the last commits is copied. That standby must
/// return to its old files, so that a failover can follow.
pub(super) fn failed_copy(cluster: &mut Cluster<'_>) -> Result<(), String> {
    // n2 will be `b`. Its folders are mount points, so a copy keeps the old files in `pgraft.old`
    // inside of each.
    for name in ["pgdata", "wal"] {
        super::disks::mount(cluster, &cluster.members[&2].home.join(name))?;
    }
    cluster.shell(2, "ln -s ../wal pg_wal")?;
    let [a, b, c] = bootstrap_with_few_wal_buffers(cluster)?;
    cluster.stop(b)?;
    // This command replaces pg_basebackup. It writes one file, and hangs.
    cluster.member(b).flags.push("--copy-command=touch $PGDATA/half; sleep 200".to_owned());
    cluster.heal_and_start_all()?;
    // Only the primary and the server that is copied have the last commits.
    copy_last_standby(cluster, [a, b, c])?;
    let half = cluster.members[&b].pgdata.join("half");
    cluster.wait_until("the command writes", |_| half.exists())?;
    // Hide the old WAL, as if its disk were not mounted yet. When the primary is lost, `b` must
    // wait for that folder before it returns to its old files.
    cluster.shell(b, "mv ../wal/pgraft.old ../late")?;
    let since_us = cluster.kill(&[a]);
    cluster.wait_until("it waits for that part", |it| {
        it.status_of(b).note.contains("mount its disk")
    })?;
    // The rename makes the whole folder appear at once.
    cluster.shell(b, "cp -a ../late ../wal/pgraft.new; mv ../wal/pgraft.new ../wal/pgraft.old")?;
    cluster.wait_for_new_primary(since_us, a)?;
    await_repeated_copy(cluster, a, b)?;
    // `pg_wal` must still lead to its own disk, and the file of the failed copy must be gone.
    cluster.shell(b, "test pg_wal -ef ../wal; test ! -e half")?;

    cluster.heal_and_start_all()?;
    cluster.make_primary(b)?;
    // Two standbys must not be copied at the same time. Now `b` is the primary. The base backup of
    // `a` stalls after 3 MB, and `c` must report that it waits for `a`.
    let cut = cluster.stall_gate_after(&[b], a, 3_000_000)?;
    cluster.pgraft(a, &format!("failover reinit n{a}"))?;
    cluster.wait_for_role(a, Role::Copying)?;
    cluster.pgraft(c, &format!("failover reinit n{c}"))?;
    cluster.wait_until("the second voter waits", |it| {
        it.status_of(c).note.contains("is copied first")
    })?;
    cluster.heal(cut)?;
    cluster.wait_until("both are copied", |it| {
        it.status_of(a).health.fit && it.status_of(c).health.fit
    })?;
    cluster.make_primary(a)?;
    // An unreadable file on the source blocks a rewind. Both servers must name it.
    require_rewind(cluster, a, |cluster| {
        let (new, cut) = fail_over_with_diverged_wal(cluster, a)?;
        cluster.shell(new, "touch stray.orig; chmod 0 stray.orig")?;
        cluster.heal(cut)?;
        cluster.wait_until("both name the file", |it| {
            [a, new].iter().all(|node| it.status_of(*node).note.contains("stray.orig"))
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

/// Both standbys need WAL that is gone, so neither can replace the primary. One must be copied, so
/// that commits continue.
pub(super) fn both_stuck(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let [a, b, c] = bootstrap_with_few_wal_buffers(cluster)?;
    // Each round deletes a segment on the primary that both standbys need. The `restored` standbys
    // are reset to a backup from before it, which also makes them blank. The `stopped` one is down
    // while it is written. So one standby is blank in the first round, and both are in the second.
    for (restored, stopped) in [(vec![b], Some(c)), (vec![b, c], None)] {
        cluster.make_primary(a)?;
        restored.iter().try_for_each(|node| back_up(cluster, a, *node))?;
        if let Some(node) = stopped {
            cluster.stop(node)?;
        }
        cluster.sql(a, "SELECT pg_switch_wal()")?;
        let text = commit_marker(cluster, a)?;
        cluster.sql(a, "SELECT pg_switch_wal(); CHECKPOINT")?;
        let (segment, _) = find_in_wal(cluster, a, &text)?;
        cluster.wait_for_commits(5)?;
        for node in restored {
            cluster.stop(node)?;
            cluster.shell(node, "rm -r ./*; mv ../backup/* .")?;
        }
        fs::remove_file(&segment).map_err(at(&segment))?;
        let copies = cluster.count_starts(&[b, c], PG_BASEBACKUP);
        [b, c].into_iter().try_for_each(|node| cluster.start(node))?;
        cluster.wait_until("a standby is copied", |it| {
            it.count_starts(&[b, c], PG_BASEBACKUP) > copies
        })?;
        cluster.wait_for_commits(5)?;
        drop_old_wal(cluster)?;
    }
    Ok(())
}

/// A `reinit` restores an old backup, and the primary is lost before that copy has caught up. The
/// standby must return to its old files, and pass the last commits on.
pub(super) fn older_copy(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let [a, b, c] = bootstrap_with_few_wal_buffers(cluster)?;
    back_up(cluster, a, b)?;
    cluster.stop(b)?;
    // This command replaces pg_basebackup. It creates `begun`, awaits `go`, and copies the backup.
    let command = "--copy-command=cd $PGDATA/..; touch begun; \
                   until test -e go; do sleep .1; done; cp -a backup/. $PGDATA";
    cluster.member(b).flags.push(command.to_owned());
    cluster.heal_and_start_all()?;
    // Only the primary and the old files have the last commits.
    copy_last_standby(cluster, [a, b, c])?;
    let begun = cluster.members[&b].pgdata.with_file_name("begun");
    cluster.wait_until("the command runs", |_| begun.exists())?;
    let since_us = cluster.kill(&[a]);
    cluster.shell(b, "touch ../go")?;
    cluster.wait_until("the backup runs", |it| it.status_of(b).running)?;
    cluster.kill(&[b]);
    // The file appears again when the copy is repeated.
    cluster.shell(b, "rm ../begun")?;
    cluster.start(b)?;
    // `reinit` has declared the old files of `b` damaged, so `b` must hand over to `c`.
    require(
        cluster.wait_for_new_primary(since_us, a)? == c,
        "the damaged files have taken commits",
    )?;
    await_repeated_copy(cluster, a, b)?;
    require(begun.exists(), "the server works without a new copy")
}

/// n1 has its `data_dir`, a tablespace and its tables on three disks, and its WAL on none of them.
/// A hung `data_dir` (the files of Raft) or a full tablespace must cause no failover. A hung disk
/// with tables must cause one, unless failover is paused.
pub(super) fn disks(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let home = cluster.members[&1].home.clone();
    for (name, megabytes) in [("node-disk", 512), ("space", 16), ("tables", 512)] {
        cluster.testbed.installation.folder(&home.join(name));
        let disk = Disk::in_file(&home.join(name), megabytes);
        // A `Blockage` makes a disk hang until it is dropped. Try whether this computer can do
        // that.
        let Ok(disk) = disk.and_then(|it| Blockage::begin(&it).map(drop).map(|()| it)) else {
            cluster.is_skipped = true;
            cluster.add_to_report("this needs loop devices, mkfs.ext4 and fsfreeze".to_owned());
            return Ok(());
        };
        cluster.disks.push(disk);
        cluster.testbed.installation.own(&home.join(name));
    }
    cluster.member(1).pgdata = home.join("tables/pgdata");
    cluster.testbed.installation.copy_template(&cluster.members[&1].pgdata);
    // Move the WAL off the tables' disk, and `data_dir` onto its own. Links lead to both.
    cluster.shell(1, "mv pg_wal ../..; ln -s ../../pg_wal")?;
    cluster.shell(1, "cd ../..; mv node node-disk; ln -s node-disk/node")?;
    cluster.members.values_mut().for_each(|it| it.settings.push("allow_in_place_tablespaces=on"));
    let [a, b, _] = bootstrap_with_few_wal_buffers(cluster)?;
    cluster.sql(a, "CREATE TABLESPACE space LOCATION ''")?;
    cluster.stop(a)?;
    let space = home.join("space").display().to_string();
    // Move the only tablespace, `$1`, to its disk, and leave a link.
    cluster.shell(a, &format!("set pg_tblspc/*; mv $1/* {space}; rmdir $1; ln -s {space} $1"))?;
    disks::fill(&home.join("space/filler"))?;
    cluster.heal_and_start_all()?;
    cluster.make_primary(a)?;
    let epoch = cluster.overview_on(b).epoch;
    let blockage = Blockage::begin(&cluster.disks[NODE_DISK])?;
    cluster.require_for_seconds(
        15,
        "a hung data_dir and a full tablespace change nothing",
        |it| it.overview_on(b).epoch == epoch && commit_marker(it, a).is_ok(),
    )?;
    drop(blockage);
    fs::remove_file(home.join("space/filler")).map_err(at(&home))?;
    cluster.pgraft(b, "failover pause")?;
    let blockage = Blockage::begin(&cluster.disks[TABLESPACE_DISK])?;
    cluster
        .require_for_seconds(16, "a primary that nobody replaces goes on", |it| {
            commit_marker(it, a).is_ok()
        })
        .map_err(cluster.note_stall())?;
    drop(blockage);
    cluster.pgraft(b, "failover resume")?;
    for disk in [TABLESPACE_DISK, TABLES_DISK] {
        cluster.make_primary(a)?;
        let _blockage = Blockage::begin(&cluster.disks[disk])?;
        let since_us = cluster.record_event("block a disk of n1's tables");
        cluster.wait_for_new_primary(since_us, a)?;
    }
    Ok(())
}

/// Replaces files as a package manager does.
fn install(from: &Path, to: &Path) -> Result<(), String> {
    let options = ["--archive", "--remove-destination", "--no-target-directory"];
    run(Command::new("cp").args(options).arg(from).arg(to)).map(drop)
}

/// A later minor release is installed on all servers, and the primary fails before the restart. The
/// status must report the replaced programs, and the failover must need no base backup.
pub(super) fn replaced_programs(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let minors = pgraft_servers::tools().join("minors");
    let root = cluster.folder.join("root");
    let inner = format!("usr/lib/postgresql/{}", cluster.testbed.installation.major);
    if !minors.join("new").join(&inner).exists() {
        cluster.is_skipped = true;
        cluster
            .add_to_report("this needs PostgreSQL 15, and scripts/setup-tools minors".to_owned());
        return Ok(());
    }
    install(&minors.join("old"), &root)?;
    let libraries = run(cluster.testbed.command("pg_config").arg("--pkglibdir"))?;
    let library = Path::new(libraries.trim()).join("pgraft.so");
    install(&library, &root.join(&inner).join("lib/pgraft.so"))?;
    for node in cluster.servers() {
        let bindir = cluster.members[&node].home.join("packaged");
        cluster.create_bindir(node, &bindir, &root.join(&inner).join("bin"))?;
        cluster.member(node).bindir = bindir;
    }
    let a = cluster.bootstrap()?;
    let all = primary_and_standbys(cluster, a);
    let from = cluster.sql(a, "SHOW server_version_num")?;
    let all_report_replaced = |it: &Cluster<'_>, is_replaced| {
        all.iter().all(|n| it.status_of(*n).process.programs_replaced == Some(is_replaced))
    };
    require(
        all_report_replaced(cluster, false),
        "a program counts as replaced before the installation",
    )?;
    install(&minors.join("new"), &root)?;
    cluster.wait_until("all servers have noticed", |it| all_report_replaced(it, true))?;
    cluster.wait_for_status_text(a, "runs programs that were replaced")?;
    cluster.forbid_starts(&[PG_BASEBACKUP], &all, |cluster| {
        let since_us = cluster.kill(&[a]);
        cluster.wait_for_new_primary(since_us, a).and_then(|_| cluster.heal_and_start_all())?;
        cluster.pgraft(a, "failover restart")
    })?;
    let to = cluster.sql(a, "SHOW server_version_num")?;
    let loads = if cluster.logs().contains("could not load") { "does not load" } else { "loads" };
    cluster.add_to_report(format!("the WAL receiver of {to} {loads} into {from}"));
    require(from < to && all_report_replaced(cluster, false), "the new programs do not run")
}
