//! Barman streams the WAL across changes of the primary, with the settings in docs/BACKUPS.md.
//!
//! A *placeholder* is the history file of a skipped timeline; without it, a recovery would not find
//! the later timelines. In the code, `a` is the primary at the start.

use pgraft_servers::network::host;
use pgraft_servers::page;

use super::promotion::{KillMoment, kill_the_successor};
use super::standalone::{self, DIGEST};
use super::{bootstrap_three, require, sql_writing_wal, tools};
use crate::cluster::{CALM_FAILOVER_AFTER, Cluster};

/// Writes the settings, and returns the command for a shell.
fn configure(cluster: &Cluster<'_>, program: &str) -> Result<String, String> {
    let server = page::example(&tools::document("docs/BACKUPS.md")?, "streaming_archiver")?;
    // Replace the manual's example addresses. The manual calls the server `main`.
    let server = (1..=3).fold(server, |text, n| text.replace(&format!("10.0.1.1{n}"), &host(n)));
    let home = cluster.folder.display();
    let programs = cluster.testbed.installation.programs();
    let text = format!(
        "[barman]\nbarman_user = {}\nbarman_home = {home}\nlog_file = {home}/barman.log\n\
         path_prefix = {}\nimmediate_checkpoint = true\n{server}",
        cluster.testbed.shell("id -un", &cluster.folder)?.trim(),
        programs.display()
    );
    let file = tools::write(cluster, "barman.conf", &text)?;
    // Barman needs the libraries of the system, not those of this PostgreSQL.
    Ok(format!("env -u LD_LIBRARY_PATH {program} --config {file}"))
}

/// Ends the present segment, and waits until Barman has stored it.
fn switch_and_archive_wal(
    cluster: &mut Cluster<'_>,
    barman: &str,
    primary: u64,
) -> Result<(), String> {
    let streams = "SELECT active FROM pg_replication_slots WHERE slot_name = 'barman'";
    cluster.wait_for_sql(primary, streams, "t")?;
    // `pg_switch_wal` does nothing in an empty segment.
    cluster.sql(primary, &sql_writing_wal(1))?;
    let file = cluster.sql(primary, "SELECT pg_walfile_name(pg_switch_wal())")?;
    // `shell` sets `$PGDATA` to its second argument, which here is Barman's home.
    let line = format!("sleep 1; {barman} archive-wal main; ls $PGDATA/main/wals/*/{file}");
    cluster.wait_until("Barman has the WAL", |it| it.testbed.shell(&line, &it.folder).is_ok())
}

/// Makes a backup with Barman, and then causes a failover, a switchover and a skipped timeline.
/// Barman's slot must follow the primary, and its restore must have all rows.
pub(super) fn streaming(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let Some([program, _]) = tools::find_or_skip(cluster, ["barman", "rsync"]) else {
        return Ok(());
    };
    let barman = configure(cluster, &program.display().to_string())?;
    cluster.failover_after = Some(CALM_FAILOVER_AFTER);
    // Put each file atomically into Barman's `incoming`, as `barman-wal-archive` does through SSH.
    let to = cluster.folder.join("main").display().to_string();
    let command =
        format!("archive_command=cp %p {to}/%f.$$ && mv {to}/%f.$$ {to}/incoming/%f").leak();
    cluster.testbed.shell("mkdir -p $PGDATA/main/incoming", &cluster.folder)?;
    cluster.members.values_mut().for_each(|it| it.settings.extend(["archive_mode=on", command]));
    let [a, ..] = bootstrap_three(cluster)?;
    cluster.slow_clients_down();
    cluster.sql(a, "CREATE ROLE barman SUPERUSER REPLICATION LOGIN")?;
    // In place of `barman cron`, whose processes would outlive the scenario.
    let receive =
        format!("export PATH=/usr/bin; while sleep 2; do {barman} receive-wal main; done");
    let _receiver =
        tools::start(cluster, tools::TOOLS_HOST, "/bin/sh".as_ref(), &["-c", &receive])?;
    switch_and_archive_wal(cluster, &barman, a)?;
    cluster.shell(a, &format!("{barman} backup main"))?;
    // pgraft duplicates the slot on the standbys, so that it survives a failover.
    for standby in cluster.other_servers(a) {
        let copies = "SELECT count(*) FROM pg_replication_slots WHERE slot_name = 'barman'";
        cluster.wait_for_sql(standby, copies, "1")?;
    }

    let since_us = cluster.kill(&[a]);
    let next = cluster.wait_for_new_primary(since_us, a)?;
    switch_and_archive_wal(cluster, &barman, next)?;
    cluster.heal_and_start_all()?;
    cluster.make_primary(a)?;
    switch_and_archive_wal(cluster, &barman, a)?;
    kill_the_successor(cluster, a, KillMoment::BeforePromotion)?;
    let primary = cluster.heal_and_start_all()?;
    cluster.stop_clients();
    switch_and_archive_wal(cluster, &barman, primary)?;

    // The killed successor never began its timeline, which is the one before the present one.
    let name = format!("{:08X}.history", cluster.timeline(primary)? - 1);
    let line = format!("sleep 1; {barman} archive-wal main; ls $PGDATA/main/wals/{name}");
    cluster.wait_until("Barman has the placeholder", |it| {
        it.testbed.shell(&line, &it.folder).is_ok()
    })?;
    // Restore with the command of the manual.
    let pgdata = cluster.folder.join("restored");
    // A shell function makes its `barman` use the scenario's settings.
    let restore = page::example(&tools::document("docs/BACKUPS.md")?, "barman recover")?;
    let line =
        format!("barman() {{ {barman} \"$@\"; }}; barman check-backup main latest; {restore}");
    cluster.testbed.shell(&line, &pgdata)?;
    // Barman has written this command, but without the path of the scenario's settings.
    cluster
        .testbed
        .shell("grep '^restore_command.*barman.* get-wal' $PGDATA/postgresql.auto.conf", &pgdata)?;
    let fetch = format!("restore_command={barman} get-wal -P main %f > %p");
    let restored = standalone::start(cluster, &pgdata, &[&fetch])?;
    let expected = cluster.sql(primary, DIGEST)?;
    let found = restored.try_connect("postgres")?.ask(DIGEST)?;
    require(found == expected, &format!("the restore has {found} instead of {expected}"))?;

    // These servers have no `restore_command`, which a take-over must not pass over in silence.
    let [_, lost, survivor] = super::primary_and_standbys(cluster, primary);
    cluster.kill(&[primary, lost]);
    cluster.wait_until("the plan says that it cannot read the archive", |it| {
        it.pgraft(survivor, "failover take-over")
            .is_err_and(|it| it.contains("restore_command is not set"))
    })?;
    cluster.heal_and_start_all().map(drop)
}
