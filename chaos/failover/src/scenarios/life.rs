//! The time between two runs of PostgreSQL: stops that take long, starts that fail, and commands
//! that meet other work.

use std::fs;

use pgraft_run_types::control::Role;
use pgraft_servers::disks::Disk;

use super::rewind::diverge;
use super::{begin_three, require, require_words};
use crate::cluster::{COPY, Cluster, GATE, POSTMASTER, pairs};

/// A shutdown of this server then waits for ever.
fn freeze_worker(cluster: &mut Cluster<'_>, node: u64) -> Result<(), String> {
    let frozen = cluster.process(node).signal_titled("logical replication launcher", libc::SIGSTOP);
    require(frozen == 1, "there is no worker to freeze")
}

pub(super) fn needed_stop(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let [a, b, c] = begin_three(cluster)?;
    cluster.stop(c)?;
    freeze_worker(cluster, a)?;
    let since_us = cluster.journal.now_us();
    let _switch = cluster.begin_pgraft(b, &format!("failover switch n{b}"))?;
    cluster.wait_for_role(a, Role::Stopping)?;
    let epoch = cluster.view(b).epoch;
    cluster.until("a server is appointed", |it| it.view(b).epoch > epoch)?;
    cluster.commit(1)?;
    let pause_us = cluster.journal.longest_pause_us(since_us, cluster.journal.now_us());
    cluster.note(format!("writers paused {}", crate::cluster::seconds(pause_us)));
    require(!cluster.log(a, 0).contains("within 60 s"), "the stop has used its whole limit")
}

pub(super) fn killed_release(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let [a, b, _] = begin_three(cluster)?;
    freeze_worker(cluster, a)?;
    let _release = cluster.begin_pgraft(a, "failover release")?;
    cluster.wait_for_role(a, Role::Stopping)?;
    let notes = cluster.members[&a].data_dir.join("run/notes");
    cluster.until("the release has begun", |it| {
        it.view(b).paused || fs::read_to_string(&notes).is_ok_and(|it| it.contains("release"))
    })?;
    let since_us = cluster.kill(&[a]);
    require(!cluster.view(b).paused, "the failover stays paused")?;
    cluster.takeover(since_us, a)?;
    cluster.recover()?;
    require_words(&cluster.log(a, 0), &["the release has failed: it was interrupted"])
}

pub(super) fn failed_starts(cluster: &mut Cluster<'_>) -> Result<(), String> {
    cluster.member(3).settings.push("logging_collector=on");
    cluster.begin()?;
    cluster.lead(1)?;
    cluster.pgraft(1, "config set work_mem=5MB")?;
    // The second message reaches only the collector's file.
    for (damage, words, repair) in [
        ("chmod 770 .", "has invalid permissions", "chmod 700 ."),
        (
            "mv pg_twophase hidden",
            "could not open directory \"pg_twophase\"",
            "mv hidden pg_twophase",
        ),
    ] {
        let before = cluster.own(3).failures;
        cluster.shell(3, damage)?;
        cluster.process(3).signal_titled(POSTMASTER, libc::SIGQUIT);
        cluster.until("the start fails again and again", |it| it.own(3).failures > before + 3)?;
        require_words(&cluster.own(3).note, &[words])?;
        require(!cluster.own(3).settings_failed, "a harmless setting is blamed")?;
        cluster.shell(3, repair)?;
        cluster.settle()?;
        require(!cluster.own(3).settings_failed, "a harmless setting is blamed afterwards")?;
    }
    cluster.stop(3)?;
    cluster.shell(3, "printf damage | dd of=global/pg_control conv=notrunc")?;
    cluster.start(3)?;
    cluster.until("the damage is named", |it| it.own(3).note.contains("pg_control is damaged"))?;
    cluster.until("reinit is accepted", |it| it.pgraft(1, "failover reinit n3").is_ok())
}

pub(super) fn waiting_reinit(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let small = cluster.folder.join("small");
    cluster.site.installation.folder(&small);
    cluster.disks.push(Disk::in_memory(&small, 500)?);
    cluster.site.installation.own(&small);
    cluster.member(3).pgdata = small.join("pgdata");
    cluster.begin()?;
    cluster.lead(1)?;
    cluster.shell(3, "fallocate -l $(($(df -m --output=avail . | tail -1) - 80))M ../ballast")?;
    let copies = cluster.count(&[3], COPY);
    cluster.pgraft(1, "failover reinit n3")?;
    cluster.until("n3 waits for room", |it| it.own(3).note.contains("too little room"))?;
    cluster.lead(2)?;
    require(!cluster.own(3).fit, "the damaged standby can be appointed")?;
    let waited = cluster.pgraft(2, "failover status --wait=all --timeout 3s");
    require(waited.is_err_and(|it| it.contains("n3")), "n3 counts as ready before its copy")?;
    // It has the most WAL when the primary fails, so it must take part.
    cluster.cut(pairs(&[2], &[1]), GATE)?;
    cluster.commit(5)?;
    let since_us = cluster.kill(&[2]);
    require(cluster.takeover(since_us, 2)? == 1, "the damaged standby has taken commits")?;
    cluster.recover()?;
    cluster.kill(&[3]);
    cluster.shell(3, "rm ../ballast")?;
    cluster.start(3)?;
    cluster.until("n3 is copied", |it| it.count(&[3], COPY) > copies)
}

/// The children of `copy_command` outlive a killed `pgraft run`, and write on.
pub(super) fn orphaned_copy(cluster: &mut Cluster<'_>) -> Result<(), String> {
    cluster.begin()?;
    cluster.lead(1)?;
    cluster.stop(3)?;
    let writer = "for n in $(seq 900); do date > $PGDATA/stray; sleep .1; done";
    cluster.member(3).flags = vec![format!("--copy-command=setsid -f sh -c '{writer}'; sleep 200")];
    cluster.recover()?;
    cluster.pgraft(1, "failover reinit n3")?;
    let stray = cluster.members[&3].pgdata.join("stray");
    cluster.until("the command writes", |_| stray.exists())?;
    cluster.commit(5)?;
    cluster.kill(&[1]);
    cluster.until("n2 is appointed during the copy", |it| it.appointed(2) == Some(2))?;
    cluster.process(3).signal(libc::SIGKILL);
    cluster.wait_for_end(3)?;
    cluster.member(3).flags.clear();
    cluster.recover()?;
    require(!stray.exists(), "a child of the command has written into the new copy")
}

/// A copy must wait for a thread that still writes, be it that of the settings or of a rewind.
pub(super) fn overlapping_work(cluster: &mut Cluster<'_>) -> Result<(), String> {
    cluster.members.values_mut().for_each(|member| member.has_points = true);
    cluster.begin()?;
    if !cluster.require_points() {
        return Ok(());
    }
    cluster.lead(1)?;
    cluster.pgraft(1, "config set work_mem=5MB")?;
    // The first version takes more steps than later ones.
    cluster.pgraft(1, "config set work_mem=7MB")?;
    hang_at(cluster, "settings or restart: write in writing.rs")?;
    let _change = cluster.begin_pgraft(1, "config set work_mem=6MB")?;
    copy_waits(cluster)?;
    cluster.lead(3)?;
    hang_at(cluster, "own files: write in own_files.rs")?;
    diverge(cluster, 3)?;
    cluster.heal_all()?;
    copy_waits(cluster)
}

/// The last point with these words that the third server has passed.
fn point_with(cluster: &Cluster<'_>, words: &str) -> Result<String, String> {
    let passed = fs::read_to_string(cluster.points_file(3, "passed")).unwrap_or_default();
    let point = passed.lines().rfind(|point| point.contains(words));
    point.map(str::to_owned).ok_or(format!("no point has the words {words:?}"))
}

fn hang_at(cluster: &Cluster<'_>, words: &str) -> Result<(), String> {
    cluster.arm(3, &point_with(cluster, words)?, "hang", 1..=1)
}

pub(super) fn unfit_after_restart(cluster: &mut Cluster<'_>) -> Result<(), String> {
    cluster.members.values_mut().for_each(|member| member.has_points = true);
    cluster.begin()?;
    if !cluster.require_points() {
        return Ok(());
    }
    cluster.lead(2)?;
    for folder in ["", "/pg_logical", "/pg_multixact/members", "/base/1"] {
        cluster.shell(3, &format!("chmod u-w .{folder}"))?;
        let refused = super::refusal(cluster.pgraft(2, "failover restart"));
        cluster.shell(3, &format!("chmod u+w .{folder}"))?;
        require_words(&refused?, &[&format!("{folder} cannot be written")])?;
    }
    cluster.shell(3, "mkdir --mode=500 own")?;
    let logs = |folder| {
        format!("printf 'logging_collector=on\\nlog_directory={folder}\\n' >>postgresql.conf")
    };
    let no_logs = "sed -i /^logging_collector=on/d postgresql.conf";
    for (harm, words, repair) in [
        ("chmod g+w .", "chmod 700", "chmod g-w ."),
        (&logs("own"), "own cannot be written", no_logs),
        (&logs("own/new"), "own cannot be written", no_logs),
        (&logs("no/new"), "no is missing", no_logs),
        ("echo wrong >>pg_ident.conf", "of pg_ident", "sed -i /^wrong/d pg_ident.conf"),
    ] {
        // PostgreSQL 14 has no view of pg_ident.
        if harm.contains("pg_ident") && cluster.own(3).postgres.version < 150_000 {
            continue;
        }
        cluster.shell(3, harm)?;
        let refused = super::refusal(cluster.pgraft(2, "failover restart"));
        cluster.shell(3, repair)?;
        require_words(&refused?, &[words])?;
    }
    // PostgreSQL does not write to the administrator's folders.
    cluster.shell(3, "mkdir --mode=500 certificates pg_hba.d pg_certs pg_wal/20261231")?;

    let point = point_with(cluster, "a request: read in timelines.rs")?;
    cluster.arm(3, &point, "fail", 1..=usize::MAX)?;
    let said = super::refusal(cluster.pgraft(2, "failover restart"))?;
    cluster.disarm(3);
    require_words(&said, &["stores no WAL; the stream of WAL from the primary has failed"])
}

pub(super) fn behind(cluster: &mut Cluster<'_>) -> Result<(), String> {
    cluster.members.values_mut().for_each(|member| member.has_points = true);
    cluster.begin()?;
    if !cluster.require_points() {
        return Ok(());
    }
    cluster.lead(2)?;
    let point = point_with(cluster, "a request: read in timelines.rs")?;
    cluster.arm(3, &point, "fail", 1..=usize::MAX)?;
    cluster.pgraft(1, "failover switch n1")?;
    cluster
        .until("n2 follows", |it| it.own(2).works() && it.own(2).timeline == it.own(1).timeline)?;
    third_counts_only_with_wal(cluster)?;

    // The same on the primary's timeline.
    cluster.stop(3)?;
    cluster.sql(1, "SELECT pg_logical_emit_message(true, 'missed', '')")?;
    cluster.arm(3, &point, "fail", 1..=usize::MAX)?;
    cluster.start(3)?;
    cluster.until("n3 runs", |it| it.own(3).open || it.own(3).note.contains("stores no WAL"))?;
    third_counts_only_with_wal(cluster)
}

fn third_counts_only_with_wal(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let status = cluster.pgraft(1, "failover status")?;
    let waited = super::refusal(cluster.pgraft(1, "failover status --wait=all --timeout 1s"));
    cluster.disarm(3);
    require_words(&status, &["stops at loss of any server"])?;
    // A busy server that misses the last question is named, too.
    require_words(&waited?, &["not ready: n3", "not ready: n2, n3"])?;
    cluster.settle()?;
    require_words(&cluster.pgraft(1, "failover status --wait=all")?, &["survives loss of any"])
}

fn copy_waits(cluster: &mut Cluster<'_>) -> Result<(), String> {
    cluster.until("a thread hangs", |it| it.strikes(3) > 0)?;
    let (copies, file) = (cluster.count(&[3], COPY), cluster.members[&3].pgdata.join("base"));
    cluster.pgraft(1, "failover reinit n3")?;
    cluster.during(4, "the copy waits", |it| it.count(&[3], COPY) == copies && file.exists())?;
    cluster.disarm(3);
    cluster.until("n3 is copied", |it| it.count(&[3], COPY) > copies)?;
    cluster.settle().map(drop)
}
