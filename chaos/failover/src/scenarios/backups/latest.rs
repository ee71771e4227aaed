//! A recovery to `latest` reaches the primary after a take-over, and after a long failure of the
//! archive. If it cannot, the status says so.

use pgraft_servers::disks::Disk;

use super::super::rewind::diverge;
use super::super::{require, sites, wal_record};
use super::{
    Tool, begin_with_backup, fall_behind, has_all_commits, has_archived_commits, hold, waiting,
    wipe,
};
use crate::cluster::Cluster;

/// The free space of the successor, and the WAL that it inherits.
const FREE_MB: u64 = 40;
const INHERITED_MB: u64 = 60;

pub(crate) fn plain(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let tool = Tool::remote(cluster);
    taken_over(cluster, &tool)
}

pub(crate) fn pgbackrest(cluster: &mut Cluster<'_>) -> Result<(), String> {
    Tool::pgbackrest(cluster)?.map_or(Ok(()), |tool| taken_over(cluster, &tool))
}

fn notes(cluster: &mut Cluster<'_>, node: u64, words: &str) -> Result<(), String> {
    cluster.until(&format!("n{node} notes: {words}"), |it| it.own(node).note.contains(words))
}

fn is_calm(cluster: &mut Cluster<'_>, node: u64) -> Result<(), String> {
    cluster.until("the archive leads to the primary", |it| {
        let own = it.own(node);
        own.open && !own.archive_leads_elsewhere
    })
}

/// Both sites reach the archive. The old one changes its primary before and after the take-over.
fn taken_over(cluster: &mut Cluster<'_>, tool: &Tool) -> Result<(), String> {
    if !sites::prepare(cluster)? {
        return Ok(());
    }
    begin_with_backup(cluster, tool)?;
    cluster.lead(1)?;
    cluster.stop_clients();
    let place = cluster.sql(1, "SELECT pg_current_wal_flush_lsn()")?;
    cluster.wait_for_sql(4, &format!("SELECT pg_last_wal_replay_lsn() >= '{place}'"), "t")?;
    cluster.cut_line()?;
    cluster.pgraft(1, "failover switch n2").and_then(|_| is_calm(cluster, 2))?;
    let history = format!("{:08X}.history", cluster.timeline(2)?);

    cluster.shell(4, "touch ../remote ../hold")?;
    cluster.status_says(4, "failover take-over")?;
    cluster.pgraft(4, "failover take-over --lose-commits")?;
    cluster.member(4).is_copy = false;
    require(waiting(cluster, 4) >= 100, "the new timeline can overtake its placeholders")?;
    hold(cluster, 4, false)?;
    has_archived_commits(cluster, tool, 4)?;
    let fetch = tool.fetch.replace("%f", &history).replace("%p", "$PGDATA.history");
    cluster.shell(2, &format!("{fetch}; cmp $PGDATA.history pg_wal/{history}"))?;

    notes(cluster, 2, "of a take-over")?;
    cluster.pgraft(2, "failover switch n3")?;
    require(cluster.timeline(3)? < cluster.timeline(4)?, "the old site has passed the new one")?;
    notes(cluster, 3, "of a take-over")?;
    (1..=3).for_each(|node| cluster.discard(node));
    has_archived_commits(cluster, tool, 4)?;

    // Somebody tests a backup with `archive_mode = on`.
    let own = cluster.timeline(4)?;
    let name = format!("{:08X}.history", own + 1);
    let push = tool.archive.replace("%f", &name).replace("%p", &format!("$PWD/{name}"));
    cluster.shell(4, &format!("echo {own} 0/10 a test > {name}; {push}; rm {name}"))?;
    notes(cluster, 4, "`pgraft failover restart`")?;
    cluster.pgraft(4, "failover restart").and_then(|_| is_calm(cluster, 4))?;
    has_archived_commits(cluster, tool, 4)
}

/// The successor has room for only a part of the unarchived WAL, and the former primary needs a
/// rewind. Later, the only server with such WAL loses its disk.
pub(crate) fn inherited_wal(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let (tool, home) = (Tool::plain(cluster), cluster.members[&2].home.clone());
    cluster.site.installation.folder(&home.join("pgdata"));
    cluster.site.installation.folder(&home.join("wal"));
    cluster.disks.push(Disk::in_memory(&home.join("wal"), FREE_MB)?);
    cluster.site.installation.own(&home.join("wal"));
    cluster.shell(2, "ln -s ../wal pg_wal")?;
    cluster.members.values_mut().for_each(|it| it.settings.push("max_wal_size=4MB"));
    begin_with_backup(cluster, &tool)?;
    cluster.lead(1)?;
    [1, 2].into_iter().try_for_each(|node| hold(cluster, node, true))?;
    for _ in 0..INHERITED_MB / 2 {
        cluster.sql(1, &wal_record(2 << 20))?;
        [1, 2].iter().try_for_each(|it| cluster.sql(*it, "CHECKPOINT").map(drop))?;
        cluster.during(1, "the standby runs", |it| it.own(2).running)?;
    }
    diverge(cluster, 1)?;
    cluster.heal_all()?;
    notes(cluster, 1, "it keeps unarchived WAL")?;
    notes(cluster, 2, "a recovery does not reach")?;
    let epoch = cluster.view(2).epoch;
    cluster.sql(2, &wal_record(12 << 20)).and_then(|_| cluster.commit(3))?;
    [1, 2].into_iter().try_for_each(|node| hold(cluster, node, false))?;
    cluster.recover().and_then(|_| is_calm(cluster, 2))?;
    require(cluster.view(2).epoch == epoch, "the successor has failed")?;
    has_all_commits(cluster, &tool, 2)?;

    cluster.recover().and_then(|_| fall_behind(cluster, 2))?;
    wipe(cluster, 1)?;
    cluster.kill(&[2]);
    cluster.shell(2, "rm -r ./* ../wal/* ../hold")?;
    cluster.recover()?;
    notes(cluster, 1, "make a base backup, then remove")?;
    cluster.kill(&[1]);
    cluster.recover()?;
    notes(cluster, 1, "make a base backup, then remove")?;
    cluster.shell(1, "rm ../node/run/archive-gap").and_then(|_| is_calm(cluster, 1))
}
