//! A delayed standby. The clients rest whenever commits are lost on purpose.

use pgraft_run_types::control::Role;
use pgraft_servers::network::host;

use super::eras::{MARKS, REFUSED, mark, on_primary, says};
use super::patroni::get;
use super::{require, require_words, wal_record};
use crate::cluster::{CALM_FAILOVER_AFTER, COPY, Cluster, POSTMASTER, REWIND};

/// The delayed server. Commands run on n2.
const D: u64 = 4;
const SHORT_DELAY_US: u64 = 4_000_000;

pub(super) fn run(cluster: &mut Cluster<'_>) -> Result<(), String> {
    cluster.failover_after = Some(CALM_FAILOVER_AFTER);
    for node in cluster.servers() {
        cluster.member(node).settings = vec!["hot_standby_feedback=on", "wal_keep_size=32MB"];
    }
    cluster.begin()?;
    cluster.slow_clients_down();
    on_primary(cluster, "CREATE DATABASE shop")?;
    on_primary(cluster, "CREATE TABLE marks (mark text); CREATE TABLE victim ()")?;
    follows_late(cluster)?;
    cluster.stop_clients();
    notices_missing_commits(cluster)?;
    let times = survives_mistakes(cluster)?;
    advances(cluster, &times)?;
    restores(cluster, &times)?;
    waits_for_commands(cluster)?;
    cluster.pgraft(2, "config set fresh_reads=on")?;
    cluster.until("n4 refuses fresh reads", |it| it.sql(D, MARKS).is_err())?;
    let opted_out = format!("host={} options=-cpgraft.old_reads=allow", host(D));
    require(cluster.login.connect(&opted_out)?.ask(MARKS)? == "abcdefg", "n4 is not readable")?;
    cluster.pgraft(2, "config set fresh_reads=off")?;
    says(cluster, "role n4 copy --delay 0", &[REFUSED, "--apply"])?;
    mark(cluster, "h")?;
    says(cluster, "role n4 copy --delay 0 --apply", &["without a delay"])?;
    has_marks(cluster, "abcdefgh")?;
    cluster.member(D).is_copy = false;
    says(cluster, "role n4 voter", &[]).map(drop)
}

fn has_marks(cluster: &mut Cluster<'_>, marks: &str) -> Result<(), String> {
    let found = cluster.wait("n4 answers", |it| it.sql(D, MARKS).ok())?;
    require(found == marks, &format!("n4 has the marks {found} instead of {marks}"))
}

/// n4 has stored all WAL, and has applied no `DROP` and no lock of one.
fn is_intact(cluster: &mut Cluster<'_>, marks: &str) -> Result<(), String> {
    let end = on_primary(cluster, &wal_record(100_000))?;
    let slot =
        format!("FROM pg_replication_slots WHERE slot_name = 'pgraft_{}'", cluster.own(D).id);
    let primary = cluster.settle()?;
    let keeps_nothing = format!("SELECT restart_lsn >= '{end}' AND xmin IS NULL {slot}");
    cluster.wait_for_sql(primary, &keeps_nothing, "t")?;
    has_marks(cluster, marks)?;
    cluster.sql(D, "SET lock_timeout = '5s'; TABLE victim")?;
    cluster.shell(D, "psql -h ${PGDATA%%/n4/*}/n4 -U postgres shop -c 'TABLE pg_am'").map(drop)
}

fn has_note(cluster: &mut Cluster<'_>, words: &str) -> Result<(), String> {
    cluster.until(&format!("n4 says: {words}"), |it| it.own(D).note.contains(words))
}

fn fail_over(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let old = cluster.settle()?;
    cluster.kill(&[old]);
    cluster.wait("a standby takes over", |it| it.login.primary_of(&it.others(old)).ok())?;
    cluster.start(old)
}

fn follows_late(cluster: &mut Cluster<'_>) -> Result<(), String> {
    for (words, why) in
        [("role n4 copy --delay 4", "not a delay"), ("role n4 voter --delay 4h", "only a copy")]
    {
        says(cluster, words, &[REFUSED, why])?;
    }
    cluster.member(D).is_copy = true;
    says(cluster, "role n4 copy --delay '4 seconds'", &["a delay of 4s"])?;
    require_words(&get(D, "/replica")?, &["}\n503", "}503"])?;
    for (new, all) in [("a", "a"), ("b", "ab")] {
        let since_us = cluster.journal.now_us();
        mark(cluster, new)?;
        if new == "b" {
            fail_over(cluster)?;
            cluster.kill(&[D]);
            cluster.start(D)?;
            on_primary(cluster, &wal_record(40 << 20))?;
            says(cluster, "switch", &[])?;
        }
        cluster.wait_for_sql(D, MARKS, all)?;
        require(cluster.journal.now_us() > since_us + SHORT_DELAY_US, "n4 has replayed too soon")?;
    }
    let end = on_primary(cluster, &wal_record(1))?;
    cluster.wait_for_sql(D, &format!("SELECT pg_last_wal_replay_lsn() > '{end}'"), "t")?;
    require(!cluster.log(D, 0).contains("streaming command"), "the end of a timeline has failed")
}

/// Just after a cut, n4 has all WAL that the last pulse has announced, but lacks a later commit.
fn notices_missing_commits(cluster: &mut Cluster<'_>) -> Result<(), String> {
    const REPLAY: &str = "failover replay n4 --to now";
    const DOUBT: &str = "can lack some";
    let primary = cluster.settle()?;
    // Nothing flushes this asynchronous commit, unless the command does.
    cluster.process(primary).signal_titled("walwriter", libc::SIGSTOP);
    let unflushed = "SET pgraft.async_commits = allow; SET synchronous_commit = off";
    cluster.sql(primary, &format!("{unflushed}; CREATE TABLE received ()"))?;
    let said = cluster.pgraft(D, REPLAY)?;
    cluster.process(primary).signal_titled("walwriter", libc::SIGCONT);
    require(!said.contains(DOUBT), &said)?;
    cluster.sql(D, "TABLE received")?;

    // A damaged record after a good commit is not the end of the WAL.
    cluster.sql(primary, "CREATE TABLE before_damage ()")?;
    // The highest byte of the length of the next record.
    let length = cluster.sql(
        primary,
        "SELECT format('of=pg_wal/pgraft.delayed/00000000%s seek=%s', substr(file_name, 9), \
         file_offset + 3) FROM pg_walfile_name_offset(pg_current_wal_insert_lsn())",
    )?;
    cluster.sql(primary, "SELECT pg_logical_emit_message(true, '', 'a_rotten_byte')")?;
    let write = |letter| {
        format!(
            "set -- $(grep -Habo _rotten_byte pg_wal/pgraft.delayed/0* | tr : ' '); test $# = 3; \
             printf {letter} | dd of=$1 bs=1 seek=$(($2 - 1)) conv=notrunc"
        )
    };
    cluster.until("n4 has stored the record", |it| {
        it.site.shell(&format!("cd $PGDATA; {}", write('b')), &it.members[&D].pgdata).is_ok()
    })?;
    says(cluster, "replay n4 --to now", &[REFUSED, "is damaged at"])?;
    cluster.shell(D, &write('a'))?;
    // Neither is a record that seems to be 16 MB longer.
    let lengthen = |by| format!("printf '\\{by}' | dd {length} bs=1 conv=notrunc");
    cluster.shell(D, &lengthen(1))?;
    cluster.sql(primary, &wal_record(10_000))?;
    says(cluster, "replay n4 --to now", &[REFUSED, "is damaged at"])?;
    let said = says(cluster, "restore --to now --on n4", &[REFUSED, "is damaged at"])?;
    let place = said.rsplit("damaged at ").next().and_then(|it| it.split(';').next());
    says(cluster, &format!("replay n4 --to {}", place.unwrap_or_default()), &["is held"])?;
    cluster.sql(D, "TABLE before_damage")?;
    cluster.shell(D, &lengthen(0))?;

    cluster.isolate(D)?;
    cluster.sql(primary, "CREATE TABLE missed ()")?;
    require_words(&cluster.pgraft(D, REPLAY)?, &[DOUBT])?;
    cluster.heal_all()?;
    cluster.settle()?;
    says(cluster, "replay n4 --resume", &["no longer held"]).map(drop)
}

/// Returns the times before the next mark, before `DROP DATABASE` and before `DROP TABLE`.
fn survives_mistakes(cluster: &mut Cluster<'_>) -> Result<[String; 3], String> {
    says(cluster, "role n4 copy --delay 1h30m", &["a delay of 1h30min"])?;
    says(cluster, "role n4 copy --delay 1m", &[REFUSED, "--apply"])?;
    says(cluster, "role n4 voter", &[REFUSED, "delay of 1h30min"])?;
    says(cluster, "role n4 copy", &["keeps its delay"])?;
    let times = [on_primary(cluster, "SELECT to_json(now()) #>> '{}'")?, mark(cluster, "c")?];
    fail_over(cluster)?;
    let last = mark(cluster, "d")?;
    on_primary(cluster, "DROP DATABASE shop")?;
    on_primary(cluster, "DROP TABLE victim")?;
    mark(cluster, "e")?;
    is_intact(cluster, "ab")?;
    fail_over(cluster)?;
    cluster.process(D).signal_titled(POSTMASTER, libc::SIGKILL);
    is_intact(cluster, "ab")?;
    cluster.kill_if_running(D);
    cluster.start(D)?;
    is_intact(cluster, "ab")?;
    cluster.pgraft(2, "config set max_connections=150")?;
    says(cluster, "restart", &["n4 has restarted"])?;
    is_intact(cluster, "ab")?;
    says(cluster, "status", &["delay 1h30min; replayed up to"])?;
    let [first, second] = times;
    Ok([first, second, last])
}

/// n4 obeys without a majority, and keeps its hold through a power cut.
fn advances(cluster: &mut Cluster<'_>, times: &[String; 3]) -> Result<(), String> {
    says(cluster, "replay n4 --to '2999-01-01 10:00'", &[REFUSED, "future"])?;
    says(cluster, "replay n4 --hold", &["is held at"])?;
    says(cluster, "role n4 copy --delay 1s --apply", &["still held"])?;
    cluster.isolate(D)?;
    cluster.kill(&[D]);
    cluster.start(D)?;
    has_marks(cluster, "ab")?;
    cluster.pgraft(D, &format!("failover replay n4 --to {}", times[1]))?;
    has_marks(cluster, "abc")?;
    cluster.heal_all()?;
    is_intact(cluster, "abc")?;
    says(cluster, &format!("replay n4 --to {}", times[0]), &[REFUSED, "has passed"])?;
    says(cluster, "role n4 copy --delay 4h", &[])?;
    says(cluster, "replay n4 --resume", &["no longer held"])?;

    if cluster.members[&D].pgdata.parent() != Some(&cluster.members[&D].home) {
        let primary = cluster.settle()?;
        cluster
            .shell(D, "fallocate -l $(($(df -B1M --output=avail . | tail -1) - 99))M ../full")?;
        cluster.sql(primary, &wal_record(1))?;
        has_note(cluster, "make room")?;
        cluster.shell(D, "rm ../full")?;
    }
    is_intact(cluster, "abc")
}

fn restores(cluster: &mut Cluster<'_>, times: &[String; 3]) -> Result<(), String> {
    says(cluster, &format!("restore --to {} --on n4", times[0]), &[REFUSED, "has passed"])?;
    says(cluster, &format!("restore --to {} --on n4", times[2]), &["run: psql"])?;
    is_intact(cluster, "abc")?;
    says(cluster, &format!("replay n4 --to {}", times[2]), &["is held at"])?;
    is_intact(cluster, "abcd")?;
    says(cluster, "restore --accept", &["n4 is the primary"])?;
    cluster.wait_for_sql(1, "SELECT count(*) FROM pg_database WHERE datname = 'shop'", "1")?;
    let is_done = |it: &Cluster<'_>| it.pgraft(2, "failover switch n1").is_ok();
    cluster.until("n1 is the primary", is_done)?;
    has_note(cluster, "delay 4h; replayed")?;
    is_intact(cluster, "abcd")?;

    // n4 keeps the restored database, and then finds its former one with the stored WAL.
    says(cluster, "restore --undo", &[])?;
    has_note(cluster, "another database")?;
    has_marks(cluster, "abcd")?;
    says(cluster, "reinit n4", &[])?;
    has_note(cluster, "held")?;
    is_intact(cluster, "abcd")?;
    says(cluster, "restore --finish", &[])?;
    says(cluster, "replay n4 --resume", &[]).map(drop)
}

/// Neither missing WAL nor a promotion applies the mistake, or replaces the files.
fn waits_for_commands(cluster: &mut Cluster<'_>) -> Result<(), String> {
    mark(cluster, "f")?;
    let (primary, id) = (cluster.settle()?, cluster.own(D).id);
    let refills = |it: &Cluster<'_>| it.count(&[D], COPY) + it.count(&[D], REWIND);
    let before = refills(cluster);
    cluster.stop(D)?;
    cluster.sql(primary, &format!("SELECT pg_drop_replication_slot('pgraft_{id}')"))?;
    for _ in 0..3 {
        cluster.sql(primary, &wal_record(20 << 20))?;
        cluster.sql(primary, "SELECT pg_switch_wal(); CHECKPOINT")?;
    }
    cluster.start(D)?;
    has_note(cluster, "has removed the next segment")?;
    has_marks(cluster, "abcd")?;
    cluster.sql(D, "SELECT pg_promote(false)")?;
    has_note(cluster, "cannot be started")?;
    cluster.during(3, "n4 waits", |it| refills(it) == before && it.own(D).role == Role::Waiting)?;
    cluster.shell(D, "test $(ls base | wc -l) = 4")?;
    cluster.sql(primary, "INSERT INTO marks VALUES ('g')")?;
    says(cluster, "reinit n4", &[])?;
    has_note(cluster, "delay 4h; replayed")
}
