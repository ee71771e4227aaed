//! Scenarios for the time between two runs of PostgreSQL: stops that take long, starts that fail,
//! and commands that meet other work.
//!
//! A server is *copied* when a base backup replaces its data directory; `failover reinit` requests
//! that.
//!
//! The *epoch* grows each time that a primary is appointed. An *unfit* server has a defect because
//! of which it should not be the primary. A *fault point* is a named I/O step of `pgraft run` at
//! which a development build can inject a fault. In the code, `a` is the primary at the start, and
//! `b` and `c` are its standbys.

use std::fs;

use pgraft_run_types::status::Role;
use pgraft_servers::disks::Disk;

use super::rewind::fail_over_with_diverged_wal;
use super::{bootstrap_three, require, require_any_of};
use crate::cluster::{Cluster, GATE, PG_BASEBACKUP, POSTMASTER, links_between};

/// As in `server_version_num`.
const POSTGRES_15: u32 = 150_000;

/// Freezes a background worker, so that a clean shutdown of this server waits for ever.
fn freeze_worker(cluster: &mut Cluster<'_>, node: u64) -> Result<(), String> {
    let frozen = cluster.process(node).signal_titled("logical replication launcher", libc::SIGSTOP);
    require(frozen == 1, "there is no worker to freeze")
}

/// The primary's shutdown hangs in a switchover, while the third server is down. The next primary
/// can commit only with the former one as its standby, so that shutdown must be cut short.
pub(super) fn needed_stop(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let [a, b, c] = bootstrap_three(cluster)?;
    cluster.stop(c)?;
    freeze_worker(cluster, a)?;
    let since_us = cluster.journal.now_us();
    let _switch = cluster.spawn_pgraft(b, &format!("failover switch n{b}"))?;
    cluster.wait_for_role(a, Role::Stopping)?;
    let epoch = cluster.overview_on(b).epoch;
    cluster.wait_until("a server is appointed", |it| it.overview_on(b).epoch > epoch)?;
    cluster.wait_for_commits(1)?;
    let pause_us = cluster.journal.longest_pause_us(since_us, cluster.journal.now_us());
    cluster.add_to_report(format!("writers paused {}", crate::cluster::format_seconds(pause_us)));
    // `pgraft run` logs these words if it has waited a shutdown's whole time limit.
    require(!cluster.log_since(a, 0).contains("within 60 s"), "the stop has used its whole limit")
}

/// The primary is killed during `failover release`, which would make it an ordinary server. A
/// failover must follow, and the release must be reported as failed.
pub(super) fn killed_release(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let [a, b, _] = bootstrap_three(cluster)?;
    freeze_worker(cluster, a)?;
    let _release = cluster.spawn_pgraft(a, "failover release")?;
    cluster.wait_for_role(a, Role::Stopping)?;
    // `pgraft run` records an accepted release in its state file, `run/notes`. The release must not
    // pause failover yet, or nobody would replace the killed primary. The wait also ends at such a
    // pause, so that the check below reports it.
    let notes = cluster.members[&a].data_dir.join("run/notes");
    cluster.wait_until("the release has begun", |it| {
        it.overview_on(b).paused
            || fs::read_to_string(&notes).is_ok_and(|it| it.contains("release"))
    })?;
    let since_us = cluster.kill(&[a]);
    require(!cluster.overview_on(b).paused, "the failover stays paused")?;
    cluster.wait_for_new_primary(since_us, a)?;
    cluster.heal_and_start_all()?;
    require_any_of(&cluster.log_since(a, 0), &["the release has failed: it was interrupted"])
}

/// PostgreSQL cannot start on n3, for three reasons in turn. The status must name each cause, and
/// must not blame the last change of the settings.
pub(super) fn failed_starts(cluster: &mut Cluster<'_>) -> Result<(), String> {
    cluster.member(3).settings.push("logging_collector=on");
    cluster.bootstrap()?;
    cluster.make_primary(1)?;
    // This is the harmless last change that must not be blamed.
    cluster.pgraft(1, "config set work_mem=5MB")?;
    // PostgreSQL prints the first case's error to stderr. That of the second reaches only the file
    // of the logging collector, where `pgraft run` must find it, too.
    for (damage, words, repair) in [
        ("chmod 770 .", "has invalid permissions", "chmod 700 ."),
        (
            "mv pg_twophase hidden",
            "could not open directory \"pg_twophase\"",
            "mv hidden pg_twophase",
        ),
    ] {
        let before = cluster.status_of(3).health.failures;
        cluster.shell(3, damage)?;
        // After this immediate shutdown, `pgraft run` tries to start PostgreSQL again.
        cluster.process(3).signal_titled(POSTMASTER, libc::SIGQUIT);
        cluster.wait_until("the start fails again and again", |it| {
            it.status_of(3).health.failures > before + 3
        })?;
        require_any_of(&cluster.status_of(3).note, &[words])?;
        require(!cluster.status_of(3).settings.failed, "a harmless setting is blamed")?;
        cluster.shell(3, repair)?;
        cluster.wait_until_stable()?;
        require(!cluster.status_of(3).settings.failed, "a harmless setting is blamed afterwards")?;
    }
    cluster.stop(3)?;
    cluster.shell(3, "printf damage | dd of=global/pg_control conv=notrunc")?;
    cluster.start(3)?;
    cluster.wait_until("the damage is named", |it| {
        it.status_of(3).note.contains("pg_control is damaged")
    })?;
    cluster.wait_until("reinit is accepted", |it| it.pgraft(1, "failover reinit n3").is_ok())
}

/// n3 lacks the room for a requested copy. The request marks its data as damaged, so it must be
/// unfit while it waits, but must still pass its WAL on in a failover. The request must survive a
/// restart.
pub(super) fn waiting_reinit(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let small = cluster.folder.join("small");
    cluster.testbed.installation.folder(&small);
    cluster.disks.push(Disk::in_memory(&small, 500)?);
    cluster.testbed.installation.own(&small);
    cluster.member(3).pgdata = small.join("pgdata");
    cluster.bootstrap()?;
    cluster.make_primary(1)?;
    // Leave 80 MB of the disk's 500 MB free.
    cluster.shell(3, "fallocate -l $(($(df -m --output=avail . | tail -1) - 80))M ../ballast")?;
    let copies = cluster.count_starts(&[3], PG_BASEBACKUP);
    cluster.pgraft(1, "failover reinit n3")?;
    cluster
        .wait_until("n3 waits for room", |it| it.status_of(3).note.contains("too little room"))?;
    cluster.make_primary(2)?;
    require(!cluster.status_of(3).health.fit, "the damaged standby can be appointed")?;
    let waited = cluster.pgraft(2, "failover status --wait=all --timeout 3s");
    require(waited.is_err_and(|it| it.contains("n3")), "n3 counts as ready before its copy")?;
    // n1 gets no more WAL, so only n3 has the last commits. n1 must get them from it.
    cluster.cut_links(links_between(&[2], &[1]), GATE)?;
    cluster.wait_for_commits(5)?;
    let since_us = cluster.kill(&[2]);
    require(
        cluster.wait_for_new_primary(since_us, 2)? == 1,
        "the damaged standby has taken commits",
    )?;
    cluster.heal_and_start_all()?;
    cluster.kill(&[3]);
    cluster.shell(3, "rm ../ballast")?;
    cluster.start(3)?;
    cluster.wait_until("n3 is copied", |it| it.count_starts(&[3], PG_BASEBACKUP) > copies)
}

/// `copy_command` is the operator's replacement for `pg_basebackup`. Its children outlive a killed
/// `pgraft run`, and write on. They must be ended before the next copy.
pub(super) fn orphaned_copy(cluster: &mut Cluster<'_>) -> Result<(), String> {
    cluster.bootstrap()?;
    cluster.make_primary(1)?;
    cluster.stop(3)?;
    // The writer runs for 90 s in a session of its own, which a signal to the command's process
    // group misses. The `sleep` keeps the copy unfinished.
    let writer = "for n in $(seq 900); do date > $PGDATA/stray; sleep .1; done";
    cluster.member(3).flags = vec![format!("--copy-command=setsid -f sh -c '{writer}'; sleep 200")];
    cluster.heal_and_start_all()?;
    cluster.pgraft(1, "failover reinit n3")?;
    let stray = cluster.members[&3].pgdata.join("stray");
    cluster.wait_until("the command writes", |_| stray.exists())?;
    cluster.wait_for_commits(5)?;
    // A failover must work meanwhile, although it needs n3 for a majority.
    cluster.kill(&[1]);
    cluster
        .wait_until("n2 is appointed during the copy", |it| it.appointed_primary(2) == Some(2))?;
    cluster.process(3).signal(libc::SIGKILL);
    cluster.wait_for_end(3)?;
    cluster.member(3).flags.clear();
    cluster.heal_and_start_all()?;
    require(!stray.exists(), "a child of the command has written into the new copy")
}

/// A copy must not begin while another thread of `pgraft run` can still write into the data
/// directory. Such a thread of n3 hangs first in a change of the settings, and then in a rewind.
pub(super) fn overlapping_work(cluster: &mut Cluster<'_>) -> Result<(), String> {
    cluster.members.values_mut().for_each(|member| member.has_fault_points = true);
    cluster.bootstrap()?;
    if !cluster.has_fault_points_or_skip() {
        return Ok(());
    }
    cluster.make_primary(1)?;
    cluster.pgraft(1, "config set work_mem=5MB")?;
    // `hang_at` picks the matching fault point that n3 has passed last. The first change of the
    // settings passes points that later ones do not. After this second change, the last point is
    // one that the third will pass again.
    cluster.pgraft(1, "config set work_mem=7MB")?;
    hang_at(cluster, "settings or restart: write in writing.rs")?;
    let _change = cluster.spawn_pgraft(1, "config set work_mem=6MB")?;
    check_copy_waits(cluster)?;
    // n3 becomes a former primary that needs a rewind. That hangs at a write of the server's own
    // files, such as its configuration.
    cluster.make_primary(3)?;
    hang_at(cluster, "own files: write in own_files.rs")?;
    fail_over_with_diverged_wal(cluster, 3)?;
    cluster.heal_all()?;
    check_copy_waits(cluster)
}

/// The full name of the last fault point with these words that n3 has passed. A name has the form
/// `work: verb in file:line`, and the callers leave the line number out.
fn point_with(cluster: &Cluster<'_>, words: &str) -> Result<String, String> {
    let passed = fs::read_to_string(cluster.points_file(3, "passed")).unwrap_or_default();
    let point = passed.lines().rfind(|point| point.contains(words));
    point.map(str::to_owned).ok_or(format!("no point has the words {words:?}"))
}

/// Lets n3 hang at its next pass of the point with these words.
fn hang_at(cluster: &Cluster<'_>, words: &str) -> Result<(), String> {
    cluster.inject_fault(3, &point_with(cluster, words)?, "hang", 1..=1)
}

/// A rolling restart must be refused if n3 could not start again, and must fail if n3 gets no WAL
/// after its restart.
pub(super) fn unfit_after_restart(cluster: &mut Cluster<'_>) -> Result<(), String> {
    cluster.members.values_mut().for_each(|member| member.has_fault_points = true);
    cluster.bootstrap()?;
    if !cluster.has_fault_points_or_skip() {
        return Ok(());
    }
    cluster.make_primary(2)?;
    for folder in ["", "/pg_logical", "/pg_multixact/members", "/base/1"] {
        cluster.shell(3, &format!("chmod u-w .{folder}"))?;
        let refused = super::require_refusal(cluster.pgraft(2, "failover restart"));
        cluster.shell(3, &format!("chmod u+w .{folder}"))?;
        require_any_of(&refused?, &[&format!("{folder} cannot be written")])?;
    }
    // The cases: a mode that PostgreSQL rejects, a log folder that is read-only, one whose parent
    // is read-only or missing, and a syntax error. Each has its message and its repair.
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
        if harm.contains("pg_ident") && cluster.status_of(3).postgres.version < POSTGRES_15 {
            continue;
        }
        cluster.shell(3, harm)?;
        let refused = super::require_refusal(cluster.pgraft(2, "failover restart"));
        cluster.shell(3, repair)?;
        require_any_of(&refused?, &[words])?;
    }
    // PostgreSQL does not write to the administrator's folders, so these must cause no refusal.
    cluster.shell(3, "mkdir --mode=500 certificates pg_hba.d pg_certs pg_wal/20261231")?;

    // A failure of this read ends each request of n3 for a stream of WAL.
    let point = point_with(cluster, "a request: read in timelines.rs")?;
    cluster.inject_fault(3, &point, "fail", 1..=usize::MAX)?;
    let said = super::require_refusal(cluster.pgraft(2, "failover restart"))?;
    cluster.remove_fault(3);
    require_any_of(&said, &["stores no WAL; the stream of WAL from the primary has failed"])
}

/// n3 runs, but its stream of WAL fails: after a switchover, and after its restart. The status must
/// not count it as a working standby.
pub(super) fn behind(cluster: &mut Cluster<'_>) -> Result<(), String> {
    cluster.members.values_mut().for_each(|member| member.has_fault_points = true);
    cluster.bootstrap()?;
    if !cluster.has_fault_points_or_skip() {
        return Ok(());
    }
    cluster.make_primary(2)?;
    // This read fails at every pass, which ends each request of n3 for a stream of WAL.
    let point = point_with(cluster, "a request: read in timelines.rs")?;
    cluster.inject_fault(3, &point, "fail", 1..=usize::MAX)?;
    cluster.pgraft(1, "failover switch n1")?;
    cluster.wait_until("n2 follows", |it| {
        it.status_of(2).works() && it.status_of(2).wal.timeline == it.status_of(1).wal.timeline
    })?;
    check_n3_counts_only_with_wal(cluster)?;

    // The same on the primary's timeline.
    cluster.stop(3)?;
    cluster.sql(1, "SELECT pg_logical_emit_message(true, 'missed', '')")?;
    cluster.inject_fault(3, &point, "fail", 1..=usize::MAX)?;
    cluster.start(3)?;
    cluster.wait_until("n3 runs", |it| {
        it.status_of(3).open || it.status_of(3).note.contains("stores no WAL")
    })?;
    check_n3_counts_only_with_wal(cluster)
}

/// The status must call n3 not ready while its fault lasts, and ready after this function has
/// removed the fault.
fn check_n3_counts_only_with_wal(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let status = cluster.pgraft(1, "failover status")?;
    let waited =
        super::require_refusal(cluster.pgraft(1, "failover status --wait=all --timeout 1s"));
    cluster.remove_fault(3);
    // The status says which losses the cluster survives. Without n3, commits need both other
    // servers, so it must say that the cluster stops at the loss of any.
    require_any_of(&status, &["stops at loss of any server"])?;
    // On a busy computer, n2 may not answer the command's last poll in time, and is named, too.
    require_any_of(&waited?, &["not ready: n3", "not ready: n2, n3"])?;
    cluster.wait_until_stable()?;
    require_any_of(&cluster.pgraft(1, "failover status --wait=all")?, &["survives loss of any"])
}

/// Requests a copy of n3 while one of its threads hangs. The copy may begin only after the hang.
fn check_copy_waits(cluster: &mut Cluster<'_>) -> Result<(), String> {
    cluster.wait_until("a thread hangs", |it| it.fault_hits(3) > 0)?;
    let copies = cluster.count_starts(&[3], PG_BASEBACKUP);
    // A copy begins by moving the old files aside, so `base` would vanish.
    let file = cluster.members[&3].pgdata.join("base");
    cluster.pgraft(1, "failover reinit n3")?;
    cluster.require_for_seconds(4, "the copy waits", |it| {
        it.count_starts(&[3], PG_BASEBACKUP) == copies && file.exists()
    })?;
    cluster.remove_fault(3);
    cluster.wait_until("n3 is copied", |it| it.count_starts(&[3], PG_BASEBACKUP) > copies)?;
    cluster.wait_until_stable().map(drop)
}
