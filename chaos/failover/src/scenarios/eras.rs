//! Restores to a time, and major upgrades. The clients rest whenever commits are lost on purpose.
//! The table `marks` then shows which database the cluster has.

pub(super) mod discards;
pub(super) mod restore;
pub(super) mod single;
pub(super) mod states;
pub(super) mod sweep;
pub(super) mod upgrade;

use pgraft_servers::network::host;

use super::backups::Tool;
use super::{disks, require, require_words, wal_record};
use crate::cluster::{CALM_FAILOVER_AFTER, Cluster};
use crate::timelines::{histories, names, parse_lsn};

pub(super) const MARKS: &str = "SELECT string_agg(mark, '' ORDER BY mark) FROM marks";
pub(super) const REFUSED: &str = "the command has failed";

/// The server that gets the commands. At first, it is a standby if there is one.
fn operator(cluster: &Cluster<'_>) -> u64 {
    if cluster.members.contains_key(&2) { 2 } else { 1 }
}

/// Runs `pgraft failover` in a shell. Its output must have all the words.
pub(super) fn says(
    cluster: &mut Cluster<'_>,
    line: &str,
    words: &[&str],
) -> Result<String, String> {
    cluster.event(line);
    let call = format!("timeout 600 pgraft --socket $PGDATA/pgraft.sock failover {line} 2>&1");
    let data_dir = &cluster.members[&operator(cluster)].data_dir;
    let said = cluster.site.shell(&format!("{call} || echo {REFUSED}"), data_dir)?;
    println!("   $ pgraft failover {line}\n   {}", said.replace('\n', "\n   "));
    require(words.contains(&REFUSED) || !said.contains(REFUSED), &said)?;
    words.iter().try_for_each(|it| require_words(&said, &[it])).map(|()| said)
}

pub(super) fn on_primary(cluster: &mut Cluster<'_>, sql: &str) -> Result<String, String> {
    cluster.settle().and_then(|primary| cluster.sql(primary, sql))
}

/// Returns a time after the commit.
pub(super) fn mark(cluster: &mut Cluster<'_>, mark: &str) -> Result<String, String> {
    on_primary(cluster, &format!("INSERT INTO marks VALUES ('{mark}')"))?;
    on_primary(cluster, "SELECT to_json(now()) #>> '{}'")
}

/// Each server gets a folder for the WAL, a tablespace and an own setting.
fn begin(cluster: &mut Cluster<'_>, tool: &Tool, has_mounts: bool) -> Result<(), String> {
    cluster.failover_after = Some(2 * CALM_FAILOVER_AFTER);
    tool.configure(cluster);
    cluster.site.installation.copy_template(&cluster.members[&1].pgdata);
    for name in ["pgdata", "wal", "space"].into_iter().filter(|_| has_mounts) {
        disks::mount(cluster, &cluster.members[&2].home.join(name))?;
    }
    let link = "mkdir -pm 700 $PGDATA; cd $PGDATA; [ ! -e pg_wal ] || mv pg_wal ../wal; \
                mkdir -p ../wal ../space; ln -s ${PGDATA%/*}/wal pg_wal; sync -f .";
    for node in cluster.servers() {
        cluster.site.shell(link, &cluster.members[&node].pgdata)?;
    }
    let mut session = cluster.found().and_then(|primary| cluster.login.server(primary))?;
    cluster.stop_clients();
    session.ask("SET allow_in_place_tablespaces = on")?;
    session.ask("CREATE TABLESPACE space LOCATION ''")?;
    session.ask("CHECKPOINT; CREATE EXTENSION pgraft")?;
    for node in cluster.servers() {
        cluster.wait_for_sql(node, "SELECT count(*) FROM pg_extension", "3")?;
        cluster.sql(node, "CHECKPOINT")?;
        let line =
            "set pg_tblspc/* ${PGDATA%/*}/space; mv $1/* $2; rmdir $1; ln -s $2 $1; sync -f .";
        cluster.shell(node, line)?;
        cluster.sql(node, &format!("ALTER SYSTEM SET work_mem = '1{node}MB'"))?;
        cluster.sql(node, "SELECT pg_reload_conf()")?;
    }
    session.ask("CREATE TABLE marks (mark text) TABLESPACE space")?;
    session.ask("SELECT pg_create_physical_replication_slot('theirs', true)").map(drop)
}

/// Makes a backup with `pg_basebackup`, and returns the flag that names all backups.
fn back_up(cluster: &mut Cluster<'_>, name: &str, format: &str) -> Result<String, String> {
    let (primary, all) = (cluster.settle()?, cluster.folder.join("backups").display().to_string());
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
fn all_have(cluster: &mut Cluster<'_>, marks: &str) -> Result<(), String> {
    let found = on_primary(cluster, MARKS)?;
    require(found == marks, &format!("the marks are {found} instead of {marks}"))?;
    cluster.servers().into_iter().try_for_each(|node| {
        let sql = format!("SELECT ({MARKS}), current_setting('work_mem')");
        cluster.wait_for_sql(node, &sql, &format!("{marks}|1{node}MB"))?;
        cluster.shell(node, "test pg_wal -ef ../wal; test pg_tblspc/* -ef ../space").map(drop)
    })
}

/// An undo meets a database that does not start. The cluster then has these marks again, and the
/// former database is repaired for the next undo.
fn takes_undo_back(cluster: &mut Cluster<'_>, command: &str, marks: &str) -> Result<(), String> {
    let in_shelves = |cluster: &mut Cluster<'_>, line: &str| {
        let line = format!("for it in $PGDATA.pgraft-[0-9]*/global; do (cd $it; {line}); done");
        cluster.servers().into_iter().try_for_each(|node| cluster.shell(node, &line).map(drop))
    };
    in_shelves(cluster, "[ ! -e pg_control ] || { mv pg_control whole; echo > pg_control; }")?;
    let (node, undo) = (operator(cluster), format!("failover {command} --undo --lose-commits"));
    let _command = cluster.begin_pgraft(node, &undo)?;
    cluster.until("the start fails", |it| it.own(node).note.contains("pg_control"))?;
    says(cluster, &format!("{command} --cancel"), &["the undo is canceled"])?;
    all_have(cluster, marks)?;
    in_shelves(cluster, "[ ! -e whole ] || mv whole pg_control")
}

/// Writes what no operation may set back.
fn write_outside(cluster: &mut Cluster<'_>) -> Result<(), String> {
    on_primary(cluster, "SELECT pgraft_kv_put('key', 'kept')")?;
    cluster.pgraft(2, "config set temp_buffers=9MB").map(drop)
}

fn check_outside(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let found = on_primary(cluster, "SELECT pgraft_kv_get('key'), current_setting('temp_buffers')");
    require_words(&found?, &["kept|9MB"])?;
    require_words(&cluster.pgraft(2, "config history")?, &["temp_buffers"])
}

fn has_no_shelves(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let find = "cd $PGDATA/..; ls -d *.pgraft-[0-9]* */pgraft.old/*.[0-9]* space/PG_* | wc -l";
    cluster.servers().into_iter().try_for_each(|node| {
        cluster.until(&format!("n{node} has only one database"), |it| {
            it.site.shell(find, &it.members[&node].pgdata).is_ok_and(|count| count.trim() == "1")
        })
    })
}

/// The plain archive gets each history file and each segment that leads to the present. The primary
/// must know this without further WAL, or the next one would offer the same files again.
pub(super) fn has_whole_archive(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let (primary, archive) = (cluster.settle()?, cluster.folder.join("archive"));
    let end = cluster.sql(primary, &(wal_record(1) + "; SELECT pg_switch_wal()"))?;
    let end = end.lines().last().unwrap_or_default();
    let slot = "FROM pg_replication_slots WHERE slot_name = 'pgraft_archive'";
    cluster.wait_for_sql(primary, &format!("SELECT restart_lsn >= '{end}' {slot}"), "t")?;
    let (timeline, all) = (cluster.timeline(primary)?, histories(&archive)?);
    if let Some(gap) = (2..=timeline).find(|it| !all.contains_key(it)) {
        return Err(format!("the archive lacks the history of timeline {gap}"));
    }
    let bytes =
        cluster.sql(primary, "SELECT pg_size_bytes(current_setting('wal_segment_size'))")?;
    let (bytes, end) = bytes.parse::<u64>().ok().zip(parse_lsn(end)).ok_or("no position")?;
    let path = (0..end.div_ceil(bytes)).map(|number| {
        let owner = all[&timeline].iter().find(|it| it.1 / bytes > number);
        format!("{:08X}{number:016X}", owner.map_or(timeline, |it| it.0))
    });
    let present = names(&archive);
    let needed = Vec::from_iter(path.skip_while(|name| !present.contains(name)));
    let is_whole = |name: &String| archive.join(name).metadata().is_ok_and(|it| it.len() == bytes);
    let lacking = Vec::from_iter(needed.iter().filter(|name| !is_whole(name)));
    require(!needed.is_empty() && lacking.is_empty(), &format!("the archive lacks {lacking:?}"))
}
