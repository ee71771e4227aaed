//! The scenario for a delayed standby, n4, which stores all WAL at once but replays it later. It
//! must keep the data from before a mistake through failovers and restarts, until the operator
//! decides. `failover replay` advances its replay, or *holds* it at one place.
//!
//! The clients are stopped whenever commits are lost on purpose.
//!
//! `run_failover_expecting` runs `pgraft failover`, whose output must contain each listed text.
//! With `REFUSED` in the list, the command must fail.
//!
//! A *mark* is a letter in the table `marks`: "abc" means that a database has the commits of a, b
//! and c. The role `copy` is an asynchronous standby; a *voter* counts for commits and can be
//! promoted.

use pgraft_run_types::status::Role;
use pgraft_servers::network::host;

use super::eras::{MARKS, REFUSED, commit_mark, run_failover_expecting, sql_on_primary};
use super::patroni::http_get;
use super::{require, require_any_of, sql_writing_wal};
use crate::cluster::{CALM_FAILOVER_AFTER, Cluster, PG_BASEBACKUP, PG_REWIND, POSTMASTER};

/// Times to which n4 can replay.
struct Targets {
    before_c: String,
    after_c: String,
    /// After the mark d, and before the database and the table are dropped.
    before_drops: String,
}

/// The delayed server. Commands run on n2, unless a call names another server.
const DELAYED: u64 = 4;
const SHORT_DELAY_US: u64 = 4_000_000;

/// Runs the phases below on one cluster, which commit the marks a to h.
pub(super) fn run(cluster: &mut Cluster<'_>) -> Result<(), String> {
    cluster.failover_after = Some(CALM_FAILOVER_AFTER);
    for node in cluster.servers() {
        cluster.member(node).settings = vec!["hot_standby_feedback=on", "wal_keep_size=32MB"];
    }
    cluster.bootstrap()?;
    cluster.slow_clients_down();
    sql_on_primary(cluster, "CREATE DATABASE shop")?;
    sql_on_primary(cluster, "CREATE TABLE marks (mark text); CREATE TABLE victim ()")?;
    check_short_delay(cluster)?;
    cluster.stop_clients();
    check_replay_to_now(cluster)?;
    let times = check_drops_stay_unreplayed(cluster)?;
    check_hold_and_advance(cluster, &times)?;
    check_restore_and_undo(cluster, &times)?;
    check_no_automatic_resync(cluster)?;
    check_fresh_reads_refused(cluster)?;
    check_end_of_delay(cluster)
}

/// n4 begins with the marks a to g from its new base backup, and a delay of 4 h.
fn check_fresh_reads_refused(cluster: &mut Cluster<'_>) -> Result<(), String> {
    // With this setting, a standby answers only if it has all acknowledged commits.
    cluster.pgraft(2, "config set fresh_reads=on")?;
    cluster.wait_until("n4 refuses fresh reads", |it| it.sql(DELAYED, MARKS).is_err())?;
    let opted_out = format!("host={} options=-cpgraft.old_reads=allow", host(DELAYED));
    require(cluster.login.connect(&opted_out)?.ask(MARKS)? == "abcdefg", "n4 is not readable")?;
    cluster.pgraft(2, "config set fresh_reads=off").map(drop)
}

/// The delay must end only with `--apply`, by which the operator agrees to replay the stored WAL.
fn check_end_of_delay(cluster: &mut Cluster<'_>) -> Result<(), String> {
    run_failover_expecting(cluster, "role n4 copy --delay 0", &[REFUSED, "--apply"])?;
    commit_mark(cluster, "h")?;
    run_failover_expecting(cluster, "role n4 copy --delay 0 --apply", &["without a delay"])?;
    require_marks(cluster, "abcdefgh")?;
    cluster.member(DELAYED).is_async_standby = false;
    run_failover_expecting(cluster, "role n4 voter", &[]).map(drop)
}

fn require_marks(cluster: &mut Cluster<'_>, marks: &str) -> Result<(), String> {
    let found = cluster.wait_for("n4 answers", |it| it.sql(DELAYED, MARKS).ok())?;
    require(found == marks, &format!("n4 has the marks {found} instead of {marks}"))
}

/// Fails unless n4 has stored all WAL, shows these marks, and has replayed neither a `DROP` nor its
/// lock.
fn require_intact(cluster: &mut Cluster<'_>, marks: &str) -> Result<(), String> {
    let end = sql_on_primary(cluster, &sql_writing_wal(100_000))?;
    let slot = format!(
        "FROM pg_replication_slots WHERE slot_name = 'pgraft_{}'",
        cluster.status_of(DELAYED).id
    );
    let primary = cluster.wait_until_stable()?;
    // The slot of n4 must hold back neither WAL nor VACUUM on the primary.
    let keeps_nothing = format!("SELECT restart_lsn >= '{end}' AND xmin IS NULL {slot}");
    cluster.wait_for_sql(primary, &keeps_nothing, "t")?;
    require_marks(cluster, marks)?;
    cluster.sql(DELAYED, "SET lock_timeout = '5s'; TABLE victim")?;
    // The database `shop` must be readable. The socket is in the folder n4, above `$PGDATA`.
    cluster
        .shell(DELAYED, "psql -h ${PGDATA%%/n4/*}/n4 -U postgres shop -c 'TABLE pg_am'")
        .map(drop)
}

fn wait_for_status_note(cluster: &mut Cluster<'_>, words: &str) -> Result<(), String> {
    cluster
        .wait_until(&format!("n4 says: {words}"), |it| it.status_of(DELAYED).note.contains(words))
}

fn fail_over(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let old = cluster.wait_until_stable()?;
    cluster.kill(&[old]);
    cluster.wait_for("a standby takes over", |it| {
        it.login.connect_to_primary(&it.other_servers(old)).ok()
    })?;
    cluster.start(old)
}

/// With a delay of 4 s, n4 must replay each commit, but not sooner, also across changes of the
/// primary.
fn check_short_delay(cluster: &mut Cluster<'_>) -> Result<(), String> {
    for (words, why) in
        [("role n4 copy --delay 4", "not a delay"), ("role n4 voter --delay 4h", "only a copy")]
    {
        run_failover_expecting(cluster, words, &[REFUSED, why])?;
    }
    cluster.member(DELAYED).is_async_standby = true;
    run_failover_expecting(cluster, "role n4 copy --delay '4 seconds'", &["a delay of 4s"])?;
    // Load balancers must send it no reads. The HTTP status follows the JSON body.
    require_any_of(&http_get(DELAYED, "/replica")?, &["}\n503", "}503"])?;
    for (new, all) in [("a", "a"), ("b", "ab")] {
        let since_us = cluster.journal.now_us();
        commit_mark(cluster, new)?;
        if new == "b" {
            fail_over(cluster)?;
            cluster.kill(&[DELAYED]);
            cluster.start(DELAYED)?;
            // This is more than `wal_keep_size`.
            sql_on_primary(cluster, &sql_writing_wal(40 << 20))?;
            run_failover_expecting(cluster, "switch", &[])?;
        }
        cluster.wait_for_sql(DELAYED, MARKS, all)?;
        require(cluster.journal.now_us() > since_us + SHORT_DELAY_US, "n4 has replayed too soon")?;
    }
    // n4 must also replay the newest timeline. Its WAL receiver must have passed the end of each
    // earlier one without PostgreSQL's "error reading result of streaming command".
    let end = sql_on_primary(cluster, &sql_writing_wal(1))?;
    cluster.wait_for_sql(DELAYED, &format!("SELECT pg_last_wal_replay_lsn() > '{end}'"), "t")?;
    require(
        !cluster.log_since(DELAYED, 0).contains("streaming command"),
        "the end of a timeline has failed",
    )
}

/// `replay --to now` must reach all commits, refuse damaged WAL, and warn if n4 is cut off and can
/// lack commits.
fn check_replay_to_now(cluster: &mut Cluster<'_>) -> Result<(), String> {
    const REPLAY: &str = "failover replay n4 --to now";
    // These words are from the warning that n4 may not have all commits.
    const DOUBT: &str = "can lack some";
    let primary = cluster.wait_until_stable()?;
    // With the WAL writer frozen, only the command can flush this asynchronous commit.
    cluster.process(primary).signal_titled("walwriter", libc::SIGSTOP);
    let unflushed = "SET pgraft.async_commits = allow; SET synchronous_commit = off";
    cluster.sql(primary, &format!("{unflushed}; CREATE TABLE received ()"))?;
    let said = cluster.pgraft(DELAYED, REPLAY)?;
    cluster.process(primary).signal_titled("walwriter", libc::SIGCONT);
    require(!said.contains(DOUBT), &said)?;
    cluster.sql(DELAYED, "TABLE received")?;

    check_damage_is_not_end_of_wal(cluster, primary)?;

    cluster.isolate(DELAYED)?;
    cluster.sql(primary, "CREATE TABLE missed ()")?;
    require_any_of(&cluster.pgraft(DELAYED, REPLAY)?, &[DOUBT])?;
    cluster.heal_all()?;
    cluster.wait_until_stable()?;
    run_failover_expecting(cluster, "replay n4 --resume", &["no longer held"]).map(drop)
}

/// Writes a good commit and then a record, which is damaged on n4 in two ways, one at a time.
fn check_damage_is_not_end_of_wal(cluster: &mut Cluster<'_>, primary: u64) -> Result<(), String> {
    cluster.sql(primary, "CREATE TABLE before_damage ()")?;
    let length = locate_length_of_next_record(cluster, primary)?;
    cluster.sql(primary, "SELECT pg_logical_emit_message(true, '', 'a_rotten_byte')")?;
    check_wrong_checksum(cluster)?;
    check_wrong_length(cluster, primary, &length)
}

/// A byte of the WAL that n4 has stored.
struct StoredByte {
    /// `of=FILE seek=OFFSET`
    dd_arguments: String,
}

/// The highest byte of the length field, which is the first four bytes of a record. n4 stores its
/// WAL in `pgraft.delayed`, with the timeline 0 in place of the first eight digits of each name.
fn locate_length_of_next_record(cluster: &Cluster<'_>, primary: u64) -> Result<StoredByte, String> {
    let dd_arguments = cluster.sql(
        primary,
        "SELECT format('of=pg_wal/pgraft.delayed/00000000%s seek=%s', substr(file_name, 9), \
         file_offset + 3) FROM pg_walfile_name_offset(pg_current_wal_insert_lsn())",
    )?;
    Ok(StoredByte { dd_arguments })
}

fn check_wrong_checksum(cluster: &mut Cluster<'_>) -> Result<(), String> {
    // Overwrites the first letter of `a_rotten_byte` on n4: `b` breaks the checksum, and `a`
    // repairs it. `$1` is the file and `$2` the offset; `test` requires exactly one match.
    let set_first_letter = |letter| {
        format!(
            "set -- $(grep -Habo _rotten_byte pg_wal/pgraft.delayed/0* | tr : ' '); test $# = 3; \
             printf {letter} | dd of=$1 bs=1 seek=$(($2 - 1)) conv=notrunc"
        )
    };
    // The script fails until the record has arrived. Its first success does the damage.
    cluster.wait_until("n4 has stored the record", |it| {
        it.testbed
            .shell(&format!("cd $PGDATA; {}", set_first_letter('b')), &it.members[&DELAYED].pgdata)
            .is_ok()
    })?;
    run_failover_expecting(cluster, "replay n4 --to now", &[REFUSED, "is damaged at"])?;
    cluster.shell(DELAYED, &set_first_letter('a')).map(drop)
}

/// With a 1 in the highest byte of its length, the record seems 16 MB longer, as if its rest had
/// yet to arrive. A 0 repairs it.
fn check_wrong_length(
    cluster: &mut Cluster<'_>,
    primary: u64,
    highest_byte: &StoredByte,
) -> Result<(), String> {
    let length = &highest_byte.dd_arguments;
    let lengthen = |by| format!("printf '\\{by}' | dd {length} bs=1 conv=notrunc");
    cluster.shell(DELAYED, &lengthen(1))?;
    cluster.sql(primary, &sql_writing_wal(10_000))?;
    run_failover_expecting(cluster, "replay n4 --to now", &[REFUSED, "is damaged at"])?;
    let said =
        run_failover_expecting(cluster, "restore --to now --on n4", &[REFUSED, "is damaged at"])?;
    // A replay up to the LSN that the refusal names must work.
    let place = said.rsplit("damaged at ").next().and_then(|it| it.split(';').next());
    run_failover_expecting(
        cluster,
        &format!("replay n4 --to {}", place.unwrap_or_default()),
        &["is held"],
    )?;
    cluster.sql(DELAYED, "TABLE before_damage")?;
    cluster.shell(DELAYED, &lengthen(0)).map(drop)
}

/// Drops a database and a table, which n4 must keep through failovers, crashes and restarts.
fn check_drops_stay_unreplayed(cluster: &mut Cluster<'_>) -> Result<Targets, String> {
    run_failover_expecting(cluster, "role n4 copy --delay 1h30m", &["a delay of 1h30min"])?;
    // A shorter delay would replay stored WAL at once, so it needs `--apply`.
    run_failover_expecting(cluster, "role n4 copy --delay 1m", &[REFUSED, "--apply"])?;
    run_failover_expecting(cluster, "role n4 voter", &[REFUSED, "delay of 1h30min"])?;
    run_failover_expecting(cluster, "role n4 copy", &["keeps its delay"])?;
    // n4 has replayed the marks a and b, and must stay there. Each time is an ISO 8601 text.
    let before_c = sql_on_primary(cluster, "SELECT to_json(now()) #>> '{}'")?;
    let after_c = commit_mark(cluster, "c")?;
    fail_over(cluster)?;
    let before_drops = commit_mark(cluster, "d")?;
    sql_on_primary(cluster, "DROP DATABASE shop")?;
    sql_on_primary(cluster, "DROP TABLE victim")?;
    commit_mark(cluster, "e")?;
    require_intact(cluster, "ab")?;
    fail_over(cluster)?;
    cluster.process(DELAYED).signal_titled(POSTMASTER, libc::SIGKILL);
    require_intact(cluster, "ab")?;
    cluster.kill_if_running(DELAYED);
    cluster.start(DELAYED)?;
    require_intact(cluster, "ab")?;
    cluster.pgraft(2, "config set max_connections=150")?;
    run_failover_expecting(cluster, "restart", &["n4 has restarted"])?;
    require_intact(cluster, "ab")?;
    run_failover_expecting(cluster, "status", &["delay 1h30min; replayed up to"])?;
    Ok(Targets { before_c, after_c, before_drops })
}

/// n4 must keep its hold through a power cut, advance on command without a majority, and report a
/// full disk. It begins with "ab" of the primary's "abcde", and a delay of 90 min.
fn check_hold_and_advance(cluster: &mut Cluster<'_>, times: &Targets) -> Result<(), String> {
    run_failover_expecting(cluster, "replay n4 --to '2999-01-01 10:00'", &[REFUSED, "future"])?;
    run_failover_expecting(cluster, "replay n4 --hold", &["is held at"])?;
    // After this, only the hold keeps n4 from replaying the drops.
    run_failover_expecting(cluster, "role n4 copy --delay 1s --apply", &["still held"])?;
    cluster.isolate(DELAYED)?;
    cluster.kill(&[DELAYED]);
    cluster.start(DELAYED)?;
    require_marks(cluster, "ab")?;
    cluster.pgraft(DELAYED, &format!("failover replay n4 --to {}", times.after_c))?;
    require_marks(cluster, "abc")?;
    cluster.heal_all()?;
    require_intact(cluster, "abc")?;
    run_failover_expecting(
        cluster,
        &format!("replay n4 --to {}", times.before_c),
        &[REFUSED, "has passed"],
    )?;
    run_failover_expecting(cluster, "role n4 copy --delay 4h", &[])?;
    run_failover_expecting(cluster, "replay n4 --resume", &["no longer held"])?;

    if has_own_disk(cluster) {
        let primary = cluster.wait_until_stable()?;
        // Leave only 99 MB free.
        cluster.shell(
            DELAYED,
            "fallocate -l $(($(df -B1M --output=avail . | tail -1) - 99))M ../full",
        )?;
        cluster.sql(primary, &sql_writing_wal(1))?;
        wait_for_status_note(cluster, "make room")?;
        cluster.shell(DELAYED, "rm ../full")?;
    }
    require_intact(cluster, "abc")
}

/// If this computer has loop devices, n4's data directory is on a disk that can be filled.
/// Otherwise it lies directly in the server's folder.
fn has_own_disk(cluster: &Cluster<'_>) -> bool {
    let member = &cluster.members[&DELAYED];
    member.pgdata.parent() != Some(&member.home)
}

/// Sets the cluster back to the time before the drops with the data of n4, and undoes that.
/// n4 begins with "abc", a delay of 4 h, and no hold.
fn check_restore_and_undo(cluster: &mut Cluster<'_>, times: &Targets) -> Result<(), String> {
    run_failover_expecting(
        cluster,
        &format!("restore --to {} --on n4", times.before_c),
        &[REFUSED, "has passed"],
    )?;
    // Until `--accept`, the restore is only a preview: a second database beside n4's own, for which
    // the command prints a `psql` line. It must not advance n4's own replay.
    run_failover_expecting(
        cluster,
        &format!("restore --to {} --on n4", times.before_drops),
        &["run: psql"],
    )?;
    require_intact(cluster, "abc")?;
    run_failover_expecting(
        cluster,
        &format!("replay n4 --to {}", times.before_drops),
        &["is held at"],
    )?;
    require_intact(cluster, "abcd")?;
    run_failover_expecting(cluster, "restore --accept", &["n4 is the primary"])?;
    cluster.wait_for_sql(1, "SELECT count(*) FROM pg_database WHERE datname = 'shop'", "1")?;
    // When n4 has handed the primary's role over, its delay must apply again.
    let is_done = |it: &Cluster<'_>| it.pgraft(2, "failover switch n1").is_ok();
    cluster.wait_until("n1 is the primary", is_done)?;
    wait_for_status_note(cluster, "delay 4h; replayed")?;
    require_intact(cluster, "abcd")?;

    // The undo returns the cluster to the database with the drops. A delayed standby does not
    // follow by itself, so n4 keeps the restored database. `reinit` makes it return to its own
    // former data directory, which still has the stored WAL and the hold.
    run_failover_expecting(cluster, "restore --undo", &[])?;
    wait_for_status_note(cluster, "another database")?;
    require_marks(cluster, "abcd")?;
    run_failover_expecting(cluster, "reinit n4", &[])?;
    wait_for_status_note(cluster, "held")?;
    require_intact(cluster, "abcd")?;
    run_failover_expecting(cluster, "restore --finish", &[])?;
    run_failover_expecting(cluster, "replay n4 --resume", &[]).map(drop)
}

/// Neither missing WAL nor `pg_promote` may make n4 replay the drops or replace its files. Only
/// `reinit` replaces them. n4 begins with "abcd", a delay of 4 h, and no hold.
fn check_no_automatic_resync(cluster: &mut Cluster<'_>) -> Result<(), String> {
    commit_mark(cluster, "f")?;
    let primary = cluster.wait_until_stable()?;
    let id = cluster.status_of(DELAYED).id;
    let resyncs = |it: &Cluster<'_>| {
        it.count_starts(&[DELAYED], PG_BASEBACKUP) + it.count_starts(&[DELAYED], PG_REWIND)
    };
    let before = resyncs(cluster);
    cluster.stop(DELAYED)?;
    // Without the slot, and after more than `wal_keep_size`, the primary removes WAL that n4 needs.
    cluster.sql(primary, &format!("SELECT pg_drop_replication_slot('pgraft_{id}')"))?;
    for _ in 0..3 {
        cluster.sql(primary, &sql_writing_wal(20 << 20))?;
        cluster.sql(primary, "SELECT pg_switch_wal(); CHECKPOINT")?;
    }
    cluster.start(DELAYED)?;
    wait_for_status_note(cluster, "has removed the next segment")?;
    require_marks(cluster, "abcd")?;
    // After this promotion by hand, n4 cannot follow the primary. It must wait for the operator,
    // because a rewind or a base backup would destroy the data from before the drops.
    cluster.sql(DELAYED, "SELECT pg_promote(false)")?;
    wait_for_status_note(cluster, "cannot be started")?;
    cluster.require_for_seconds(3, "n4 waits", |it| {
        resyncs(it) == before && it.status_of(DELAYED).role == Role::Waiting
    })?;
    // `shop` must still exist, beside `postgres` and the two templates.
    cluster.shell(DELAYED, "test $(ls base | wc -l) = 4")?;
    cluster.sql(primary, "INSERT INTO marks VALUES ('g')")?;
    run_failover_expecting(cluster, "reinit n4", &[])?;
    wait_for_status_note(cluster, "delay 4h; replayed")
}
