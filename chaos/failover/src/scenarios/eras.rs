//! Helpers for the scenarios of `pgraft failover restore` and `pgraft failover upgrade`. Both
//! replace the database of the whole cluster, which begins a new *era*. Each server keeps the
//! former database for `--undo`, until `--finish` deletes it.
//!
//! The clients are stopped whenever commits are lost on purpose.
//!
//! A *mark* is a letter in the table `marks`: "abc" means that a database has the commits of a, b
//! and c.
//!
//! `cluster.shell` runs a line in a server's data directory, `$PGDATA`, so `${PGDATA%/*}` is the
//! server's own folder. `testbed.shell` sets `$PGDATA` to its second argument, whatever that is.

pub(super) mod discards;
pub(super) mod restore;
pub(super) mod single;
pub(super) mod states;
pub(super) mod sweep;
pub(super) mod upgrade;

use pgraft_servers::network::host;

use super::backups::BackupTool;
use super::{disks, require, require_any_of, sql_writing_wal};
use crate::cluster::{CALM_FAILOVER_AFTER, Cluster};
use crate::timelines::{file_names, histories, parse_lsn};

/// Where n2 has its data directory, its WAL and its tablespace.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Layout {
    PlainFolders,
    MountPoints,
}

pub(super) const MARKS: &str = "SELECT string_agg(mark, '' ORDER BY mark) FROM marks";
/// Among the expected words of [`run_failover_expecting`], this means that the command must fail.
pub(super) const REFUSED: &str = "the command has failed";

/// The server that gets the commands. At first, it is a standby if there is one.
fn command_server(cluster: &Cluster<'_>) -> u64 {
    if cluster.members.contains_key(&2) { 2 } else { 1 }
}

/// Runs `pgraft failover` with the arguments in `line`, and returns its output, which must contain
/// all the `words`. It must succeed unless they include [`REFUSED`].
pub(super) fn run_failover_expecting(
    cluster: &mut Cluster<'_>,
    line: &str,
    words: &[&str],
) -> Result<String, String> {
    cluster.record_event(line);
    let call = format!("timeout 600 pgraft --socket $PGDATA/pgraft.sock failover {line} 2>&1");
    let data_dir = &cluster.members[&command_server(cluster)].data_dir;
    let said = cluster.testbed.shell(&format!("{call} || echo {REFUSED}"), data_dir)?;
    println!("   $ pgraft failover {line}\n   {}", said.replace('\n', "\n   "));
    require(words.contains(&REFUSED) || !said.contains(REFUSED), &said)?;
    words.iter().try_for_each(|it| require_any_of(&said, &[it])).map(|()| said)
}

pub(super) fn sql_on_primary(cluster: &mut Cluster<'_>, sql: &str) -> Result<String, String> {
    cluster.wait_until_stable().and_then(|primary| cluster.sql(primary, sql))
}

/// Commits a mark, and returns a time after the commit, as a target for a restore.
pub(super) fn commit_mark(cluster: &mut Cluster<'_>, mark: &str) -> Result<String, String> {
    sql_on_primary(cluster, &format!("INSERT INTO marks VALUES ('{mark}')"))?;
    sql_on_primary(cluster, "SELECT to_json(now()) #>> '{}'")
}

/// Starts a cluster that archives, and stops its clients. Each server gets a folder for the WAL, a
/// tablespace and its own `work_mem`. The slot `theirs` stands for a slot of the user.
fn bootstrap_with_archive(
    cluster: &mut Cluster<'_>,
    tool: &BackupTool,
    layout: Layout,
) -> Result<(), String> {
    cluster.failover_after = Some(2 * CALM_FAILOVER_AFTER);
    tool.configure(cluster);
    cluster.testbed.installation.copy_template(&cluster.members[&1].pgdata);
    // Each server's `pg_wal` becomes a link to `../wal`. Only n1 has WAL to move there yet.
    for name in ["pgdata", "wal", "space"].into_iter().filter(|_| layout == Layout::MountPoints) {
        disks::mount(cluster, &cluster.members[&2].home.join(name))?;
    }
    let link = "mkdir -pm 700 $PGDATA; cd $PGDATA; [ ! -e pg_wal ] || mv pg_wal ../wal; \
                mkdir -p ../wal ../space; ln -s ${PGDATA%/*}/wal pg_wal; sync -f .";
    for node in cluster.servers() {
        cluster.testbed.shell(link, &cluster.members[&node].pgdata)?;
    }
    let mut session = cluster
        .bootstrap_without_template()
        .and_then(|primary| cluster.login.connect_to(primary))?;
    cluster.stop_clients();
    // The servers share one computer, so they cannot share a tablespace's path. It is created
    // inside the data directory, and each server then moves it to its own `../space`.
    session.ask("SET allow_in_place_tablespaces = on")?;
    session.ask("CREATE TABLESPACE space LOCATION ''")?;
    session.ask("CHECKPOINT; CREATE EXTENSION pgraft")?;
    for node in cluster.servers() {
        // A server with all three extensions (plpgsql, amcheck, pgraft) has also replayed the
        // tablespace, which was created before the last one.
        cluster.wait_for_sql(node, "SELECT count(*) FROM pg_extension", "3")?;
        cluster.sql(node, "CHECKPOINT")?;
        let line =
            "set pg_tblspc/* ${PGDATA%/*}/space; mv $1/* $2; rmdir $1; ln -s $2 $1; sync -f .";
        // `set` makes `$1` the tablespace's folder and `$2` its new place. `$1` becomes a link.
        cluster.shell(node, line)?;
        cluster.sql(node, &format!("ALTER SYSTEM SET work_mem = '1{node}MB'"))?;
        cluster.sql(node, "SELECT pg_reload_conf()")?;
    }
    session.ask("CREATE TABLE marks (mark text) TABLESPACE space")?;
    session.ask("SELECT pg_create_physical_replication_slot('theirs', true)").map(drop)
}

/// Makes a backup with `pg_basebackup`, and returns the flag that names all backups.
fn back_up(cluster: &mut Cluster<'_>, name: &str, format: &str) -> Result<String, String> {
    let primary = cluster.wait_until_stable()?;
    let all = cluster.folder.join("backups").display().to_string();
    // A plain backup needs a folder of its own for the tablespace.
    let to = format!("-D {all}/{name} -T ${{PGDATA%/*}}/space={all}-{name} {format}");
    // Only the server's own version of the program is sure to work.
    let bin = cluster.sql(primary, "SELECT setting FROM pg_config WHERE name = 'BINDIR'")?;
    cluster.shell(
        primary,
        &format!("{bin}/pg_basebackup -h {} -U postgres -Nc fast {to}", host(primary)),
    )?;
    Ok(format!("--from {all}"))
}

/// All servers have these marks, and still their own folders and settings.
fn require_marks_on_all(cluster: &mut Cluster<'_>, marks: &str) -> Result<(), String> {
    let found = sql_on_primary(cluster, MARKS)?;
    require(found == marks, &format!("the marks are {found} instead of {marks}"))?;
    cluster.servers().into_iter().try_for_each(|node| {
        let sql = format!("SELECT ({MARKS}), current_setting('work_mem')");
        cluster.wait_for_sql(node, &sql, &format!("{marks}|1{node}MB"))?;
        cluster.shell(node, "test pg_wal -ef ../wal; test pg_tblspc/* -ef ../space").map(drop)
    })
}

/// Damages the former database, so that an undo cannot start it, and cancels the undo. The cluster
/// must then have these marks again. Repairs the former database for the next undo. `command` is
/// `restore` or `upgrade`.
fn check_cancel_of_failed_undo(
    cluster: &mut Cluster<'_>,
    command: &str,
    marks: &str,
) -> Result<(), String> {
    // A former database is kept in `pgdata.pgraft-N`, where N is its era.
    let in_former_databases = |cluster: &mut Cluster<'_>, line: &str| {
        let line = format!("for it in $PGDATA.pgraft-[0-9]*/global; do (cd $it; {line}); done");
        cluster.servers().into_iter().try_for_each(|node| cluster.shell(node, &line).map(drop))
    };
    in_former_databases(
        cluster,
        "[ ! -e pg_control ] || { mv pg_control whole; echo > pg_control; }",
    )?;
    let node = command_server(cluster);
    let undo = format!("failover {command} --undo --lose-commits");
    let _command = cluster.spawn_pgraft(node, &undo)?;
    cluster.wait_until("the start fails", |it| it.status_of(node).note.contains("pg_control"))?;
    run_failover_expecting(cluster, &format!("{command} --cancel"), &["the undo is canceled"])?;
    require_marks_on_all(cluster, marks)?;
    in_former_databases(cluster, "[ ! -e whole ] || mv whole pg_control")
}

/// Writes a key and a shared setting. Raft stores both, so no restore or undo may set them back.
fn write_key_and_setting(cluster: &mut Cluster<'_>) -> Result<(), String> {
    sql_on_primary(cluster, "SELECT pgraft_kv_put('key', 'kept')")?;
    cluster.pgraft(2, "config set temp_buffers=9MB").map(drop)
}

fn require_key_and_setting(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let found =
        sql_on_primary(cluster, "SELECT pgraft_kv_get('key'), current_setting('temp_buffers')");
    require_any_of(&found?, &["kept|9MB"])?;
    require_any_of(&cluster.pgraft(2, "config history")?, &["temp_buffers"])
}

/// Waits until each server has deleted its former databases.
fn wait_for_cleanup(cluster: &mut Cluster<'_>) -> Result<(), String> {
    // Former databases lie beside a folder, or in `pgraft.old` inside a mount point. The one match
    // that must remain is the present database's folder in the tablespace.
    let find = "cd $PGDATA/..; ls -d *.pgraft-[0-9]* */pgraft.old/*.[0-9]* space/PG_* | wc -l";
    cluster.servers().into_iter().try_for_each(|node| {
        cluster.wait_until(&format!("n{node} has only one database"), |it| {
            it.testbed.shell(find, &it.members[&node].pgdata).is_ok_and(|count| count.trim() == "1")
        })
    })
}

/// Fails unless the folder `archive` has each history file, and each segment that a recovery to the
/// present needs. The primary must notice that all is archived even if no further WAL is written.
/// Otherwise its successor would try to archive the same files again.
pub(super) fn require_gapless_archive(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let primary = cluster.wait_until_stable()?;
    let archive = cluster.folder.join("archive");
    let end = cluster.sql(primary, &(sql_writing_wal(1) + "; SELECT pg_switch_wal()"))?;
    let end = end.lines().last().unwrap_or_default();
    // With this slot, pgraft keeps the WAL that it does not yet know to be archived.
    let slot = "FROM pg_replication_slots WHERE slot_name = 'pgraft_archive'";
    cluster.wait_for_sql(primary, &format!("SELECT restart_lsn >= '{end}' {slot}"), "t")?;
    let timeline = cluster.timeline(primary)?;
    let all = histories(&archive)?;
    if let Some(gap) = (2..=timeline).find(|it| !all.contains_key(it)) {
        return Err(format!("the archive lacks the history of timeline {gap}"));
    }
    let bytes =
        cluster.sql(primary, "SELECT pg_size_bytes(current_setting('wal_segment_size'))")?;
    let (bytes, end) = bytes.parse::<u64>().ok().zip(parse_lsn(end)).ok_or("no position")?;
    // The name of each segment up to `end`. The whole file belongs to the first timeline that goes
    // beyond the segment: if timeline 2 ends inside of segment 7, it has 6, and its child has 7.
    let path = (0..end.div_ceil(bytes)).map(|number| {
        let ancestor = all[&timeline].iter().find(|(_, end_lsn)| end_lsn / bytes > number);
        format!("{:08X}{number:016X}", ancestor.map_or(timeline, |&(owner, _)| owner))
    });
    let present = file_names(&archive);
    // The archive need not reach back to segment 0: it counts from its first segment on.
    let needed = Vec::from_iter(path.skip_while(|name| !present.contains(name)));
    let is_whole = |name: &String| archive.join(name).metadata().is_ok_and(|it| it.len() == bytes);
    let lacking = Vec::from_iter(needed.iter().filter(|name| !is_whole(name)));
    require(!needed.is_empty() && lacking.is_empty(), &format!("the archive lacks {lacking:?}"))
}
