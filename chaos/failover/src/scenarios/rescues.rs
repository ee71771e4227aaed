//! Three bad days. Each scenario types what the manual and the messages say, while a client writes.

use std::collections::BTreeSet;
use std::fs;

use pgraft_run_types::control::Role;
use pgraft_servers::Process;
use pgraft_servers::network::{Line, host};

use super::backups::Tool;
use super::eras::{REFUSED, on_primary, says};
use super::sites::{self, typed};
use super::{config, refusal, require, require_words, tools};
use crate::cluster::Cluster;

const NOW: &str = "SELECT to_json(clock_timestamp()) #>> '{}'";

/// Makes a backup with pgBackRest, whose settings are only in the data directories. Returns a
/// client that adds orders on n1. The usual clients rest, because their checks allow no lost
/// commit.
fn begin(cluster: &mut Cluster<'_>) -> Result<Option<Process>, String> {
    let Some(tool) = Tool::pgbackrest(cluster)? else { return Ok(None) };

    cluster.members.values_mut().for_each(|it| it.settings.push("archive_mode=on"));
    config::begin(cluster).and_then(|_| cluster.lead(1))?;
    cluster.stop_clients();
    for node in cluster.servers() {
        cluster.sql(node, &format!("ALTER SYSTEM SET archive_command = '{}'", tool.archive))?;
        cluster.sql(node, &format!("ALTER SYSTEM SET restore_command = '{}'", tool.fetch))?;
        cluster.sql(node, "SELECT pg_reload_conf()")?;
    }
    on_primary(cluster, "CREATE EXTENSION IF NOT EXISTS pgraft; CREATE TABLE orders (id serial)")?;
    on_primary(cluster, "CREATE ROLE former LOGIN IN ROLE pgraft_admin, pgraft_writer")?;
    cluster.shell(1, &tool.backup)?;
    let (psql, file) =
        (cluster.site.installation.programs().join("psql"), cluster.folder.join("orders"));
    let order = "'INSERT INTO orders DEFAULT VALUES RETURNING id'";
    let line = format!(
        "while {} -h {} -U postgres -XAqtc {order} >> {}; do sleep 0.1; done",
        psql.display(),
        host(1),
        file.display()
    );
    let client = tools::start(cluster, 1, "/bin/sh".as_ref(), &["-c", &line])?;
    await_orders(cluster).map(|_| Some(client))
}

fn acknowledged(cluster: &Cluster<'_>) -> BTreeSet<String> {
    fs::read_to_string(cluster.folder.join("orders"))
        .unwrap_or_default()
        .lines()
        .map(str::to_owned)
        .collect()
}

fn await_orders(cluster: &mut Cluster<'_>) -> Result<BTreeSet<String>, String> {
    let before = acknowledged(cluster).len();
    cluster
        .wait("the client writes", |it| Some(acknowledged(it)).filter(|it| it.len() > before + 9))
}

fn has_orders(
    cluster: &mut Cluster<'_>,
    node: u64,
    needed: &BTreeSet<String>,
) -> Result<(), String> {
    let all = acknowledged(cluster);
    let found = BTreeSet::from_iter(cluster.sql(node, "TABLE orders")?.lines().map(str::to_owned));
    cluster.note(format!("{} of {} orders are lost", (&all - &found).len(), all.len()));
    require(needed.is_subset(&found), &format!("the orders {:?} are lost", needed - &found))
}

/// Returns the orders that the archive has, after the client has written more.
fn archive(cluster: &mut Cluster<'_>) -> Result<BTreeSet<String>, String> {
    let orders = await_orders(cluster)?;
    let file = cluster.sql(1, "SELECT pg_walfile_name(pg_switch_wal())")?;
    cluster.wait_for_sql(
        1,
        &format!("SELECT last_archived_wal >= '{file}' FROM pg_stat_archiver"),
        "t",
    )?;
    await_orders(cluster).map(|_| orders)
}

/// The position that follows these words in a message.
fn after(said: &str, words: &str) -> Result<String, String> {
    let rest = said.split_once(words).ok_or(said)?.1;
    Ok(rest.chars().take_while(|it| it.is_ascii_hexdigit() || *it == '/').collect())
}

/// All data directories are deleted, and the primary's computer is gone.
pub(super) fn deleted(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let Some(_client) = begin(cluster)? else { return Ok(()) };
    for node in cluster.servers() {
        cluster.shell(node, "sed -i '1i host all former all reject' pg_hba.conf")?;
        let copy = cluster.members[&node].data_dir.join("run/configuration/pg_hba.conf");
        cluster.until("the rules are copied", |_| {
            fs::read_to_string(&copy).is_ok_and(|it| it.contains("former all"))
        })?;
    }
    let archived = archive(cluster)?;
    cluster.kill(&[1, 2, 3]);
    for (node, line) in [(2, "rm -r base global *.conf"), (3, "rm -r ./*")] {
        cluster.shell(node, line).and_then(|_| cluster.start(node))?;
    }
    cluster.status_says(2, "restore --to TIME --on n3")?;
    let said = says(cluster, "restore --to now --on n3", &[REFUSED])?;
    let target = after(&said, "the last target that can be reached is ")?;
    says(cluster, &format!("restore --to {target} --on n3"), &["--accept"])?;
    says(cluster, "restore --accept", &["n3 is the primary"])?;
    says(cluster, "remove n1", &[])?;
    cluster.discard(1);
    says(cluster, "restore --finish", &[])?;
    for node in [2, 3] {
        let login =
            cluster.login.connect(&format!("host={} user=former dbname=postgres", host(node)));
        require_words(&login.err().unwrap_or_default(), &["rejects"])?;
    }
    has_orders(cluster, 3, &archived)
}

/// The link fails. When it is back, the home site is lost while the remote standby copies.
pub(super) fn lost_home(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let Some(_client) = sites::prepare(cluster)?.then(|| begin(cluster)).transpose()?.flatten()
    else {
        return Ok(());
    };
    cluster.cut_line().and_then(|_| archive(cluster))?;
    cluster.heal_all()?;
    cluster.until("n4 hears the primary", |it| it.own(4).lag_bytes.is_some())?;
    cluster.change_line(&Line { kbit_per_second: Some(2_000), ..cluster.line.clone() })?;
    cluster.until("n4 accepts the order", |it| it.pgraft(4, "failover reinit n4").is_ok())?;
    cluster.wait_for_role(4, Role::Copying)?;
    cluster.wait_for_sql(1, "SELECT count(*) FROM pg_stat_progress_basebackup", "1")?;
    let archived = archive(cluster).and_then(|_| archive(cluster))?;
    cluster.kill(&[1, 2, 3]);
    cluster.status_says(4, "`pgraft failover take-over` on n4")?;
    require_words(&refusal(typed(cluster, 4, "failover take-over"))?, &["is replayed first"])?;
    typed(cluster, 4, "failover take-over --lose-commits")?;
    (1..=3).for_each(|node| cluster.discard(node));
    cluster.member(4).is_copy = false;
    has_orders(cluster, 4, &archived)
}

/// A migration drops a table while the client commits. The delayed standby gives it back.
pub(super) fn dropped_table(cluster: &mut Cluster<'_>) -> Result<(), String> {
    const COUNT: &str = "SELECT count(*) FROM prices";
    let Some(_client) = begin(cluster)? else { return Ok(()) };
    cluster.member(4).is_copy = true;
    says(cluster, "role n4 copy --delay 4h", &[])?;
    // These locks are over, and must not keep the replay from advancing.
    cluster.sql(1, "CREATE TABLE prices AS SELECT generate_series(1, 100); DROP ROLE former")?;
    cluster.sql(1, "BEGIN; SAVEPOINT it; LOCK prices; COMMIT")?;
    cluster.sql(1, "BEGIN; LOCK prices; PREPARE TRANSACTION 'x'")?;
    cluster.sql(1, "COMMIT PREPARED 'x'")?;
    let mut migration = cluster.login.server(1)?;
    migration.ask("BEGIN; CREATE TABLE fees (name text PRIMARY KEY)")?;
    cluster.sql(1, "INSERT INTO prices VALUES (101)")?;
    migration.ask("DROP TABLE prices")?;
    let time = await_orders(cluster).and_then(|_| cluster.sql(1, NOW))?;
    migration.ask("COMMIT")?;

    let mut former =
        cluster.login.connect(&format!("host={} user=former dbname=postgres", host(4)))?;
    for call in ["kv_get('a')", "kv_put('a', 'b')", "failover_pause()"] {
        require_words(
            &refusal(former.ask(&format!("SELECT pgraft_{call}")))?,
            &["delayed standby"],
        )?;
    }
    let local = format!("host={}", cluster.members[&4].home.display());
    cluster.login.connect(&local)?.ask("SELECT pgraft_kv_put('a', 'b')")?;

    says(cluster, "replay n4 --hold", &[])?;
    let said = says(cluster, &format!("replay n4 --to {time}"), &[REFUSED, "has locked"])?;
    says(cluster, &format!("replay n4 --to {}", after(&said, "use --to ")?), &["is held at"])?;
    let dump = format!("pg_dump -h {} -U postgres --lock-wait-timeout=20s --table=prices", host(4));
    cluster.shell(4, &format!("{dump} | psql -h {} -U postgres --single-transaction", host(1)))?;
    require(cluster.sql(1, COUNT)? == "101", "the table is not whole")?;
    says(cluster, "replay n4 --resume", &[])?;
    says(cluster, "role n4 copy --delay 0 --apply", &[])?;
    has_orders(cluster, 1, &acknowledged(cluster))
}
