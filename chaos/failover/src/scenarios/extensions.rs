//! Scenarios in which other extensions (pg_cron, pgaudit, pg_stat_statements) and autovacuum must
//! keep working under `pgraft run`, also when the primary changes.
//!
//! In the code, `a` is the primary at the start, and `b` is a standby. The text of a `require`
//! names the failure, whereas that of a `wait_until` names the awaited state.

use std::process::Command;

use pgraft_servers::{page, run};

use super::{bootstrap_three, config, require, require_any_of, require_refusal, tools};
use crate::cluster::{CALM_FAILOVER_AFTER, Cluster};

/// The version for which scripts/setup-tools has pg_cron and pgaudit.
const MAJOR: u32 = 17;
/// Compiles the two libraries and copies their SQL scripts, unless they are installed.
const INSTALL: &str = r#"
    at() { "$PG_CONFIG" "--$1"; }
    build() {
        library=$(at pkglibdir)/$1.so && shift
        [ -e "$library" ] || cc -shared -fPIC -w -D_GNU_SOURCE -o "$library" \
            -I"$(at includedir-server)" -I"$(at includedir)" "$@"
    }
    build pgaudit pgaudit/pgaudit.c
    build pg_cron -Ipg_cron/include pg_cron/src/*.c -L"$(at libdir)" -Wl,-rpath,"$(at libdir)" -lpq
    [ -e "$(at sharedir)/extension/pg_cron.control" ] || cp scripts/* "$(at sharedir)/extension"
"#;
/// Returns 1 if the slot is usable. A standby's slot is temporary until it is synchronized.
const HAS_SLOT: &str = "SELECT count(*) FROM pg_replication_slots \
    WHERE slot_name = 'feed' AND NOT temporary AND invalidation_reason IS NULL";

/// Builds and installs pg_cron and pgaudit if PostgreSQL lacks them. Without their sources, skips
/// the scenario and returns false.
fn install_or_skip(cluster: &mut Cluster<'_>) -> Result<bool, String> {
    let files = pgraft_servers::tools().join("extensions");
    if cluster.testbed.installation.major != MAJOR || !files.exists() {
        cluster.is_skipped = true;
        cluster.add_to_report(format!(
            "this needs PostgreSQL {MAJOR}, and scripts/setup-tools extensions"
        ));
        return Ok(false);
    }
    // Two scenarios can do this at once.
    let mut shell = Command::new("flock");
    shell.args([".", "sh", "-ec", INSTALL]).current_dir(files);
    run(shell.env("PG_CONFIG", cluster.testbed.installation.programs().join("pg_config")))
        .map(|_| true)
}

/// A job of pg_cron inserts a row each second, through a failover, a switchover, a rolling restart
/// and a stop of all servers. It must run again each time, and the reader of a failover slot must
/// get each row.
pub(super) fn scheduler(cluster: &mut Cluster<'_>) -> Result<(), String> {
    if !install_or_skip(cluster)? {
        return Ok(());
    }
    let settings = ["shared_preload_libraries=pg_cron,pg_stat_statements", "wal_level=logical"];
    cluster.members.values_mut().for_each(|it| it.settings.extend(settings));
    let [a, ..] = config::bootstrap_configurable(cluster)?;
    let objects = "CREATE EXTENSION pg_cron; CREATE EXTENSION pg_stat_statements;
        CREATE TABLE jobs (id uuid DEFAULT gen_random_uuid())";
    cluster.sql(a, objects)?;
    let slot = "pg_create_logical_replication_slot('feed', 'test_decoding', failover => true)";
    cluster.sql(a, &format!("SELECT {slot}"))?;
    cluster
        .sql(a, "SELECT cron.schedule('job', '1 seconds', 'INSERT INTO jobs DEFAULT VALUES')")?;
    let mut reader = SlotReader::default();
    reader.read_until_copied(cluster)?;

    start_all_and_await_job(cluster)?;
    let since_us = cluster.kill(&[a]);
    cluster.wait_for_new_primary(since_us, a)?;
    // A rewind would remove the slot, but whether one happens depends on the moment of the kill.
    cluster.shell(a, "rm -r pg_replslot/feed")?;
    start_all_and_await_job(cluster)?;
    // The reader is behind, so `a` may not have synchronized the slot yet. The switchover may be
    // refused for that reason. If it succeeds, the next read requires that the slot still exists.
    if let Err(why) = cluster.pgraft(a, &format!("failover switch n{a}")) {
        require_any_of(&why, &["feed"])?;
    }
    reader.read_until_copied(cluster)?;
    // From these offsets in the logs on, all stops are planned, and must be clean.
    let logged = cluster.servers().into_iter().map(|node| (node, cluster.log_bytes(node)));
    let logged = Vec::from_iter(logged);
    cluster.make_primary(a)?;
    start_all_and_await_job(cluster)?;
    reader.read_until_copied(cluster)?;
    cluster.pgraft(a, "failover restart")?;
    let primary = start_all_and_await_job(cluster)?;
    let has_crashed =
        |(node, at): &(u64, usize)| cluster.log_since(*node, *at).contains("immediate shut");
    require(!logged.iter().any(has_crashed), "a planned change has stopped a server at once")?;

    reader.read_until_copied(cluster)?;
    stop_all(cluster, primary)?;
    let primary = start_all_and_await_job(cluster)?;
    cluster.sql(primary, "SELECT cron.unschedule('job')")?;
    let jobs = cluster.sql(primary, "SELECT string_agg(id::text, ' ') FROM jobs")?;
    reader.read(cluster, primary)?;
    cluster.add_to_report(format!("{} jobs have run", jobs.split(' ').count()));
    require(jobs.split(' ').all(|id| reader.changes.contains(id)), "the reader has missed a job")?;
    // A job that began before `unschedule` could still insert a row.
    cluster.sql(primary, "DROP TABLE jobs").map(drop)
}

/// Starts the servers that are down, and waits until a new job has run and pg_stat_statements has
/// counted it. Returns the primary.
fn start_all_and_await_job(cluster: &mut Cluster<'_>) -> Result<u64, String> {
    let primary = cluster.heal_and_start_all()?;
    let calls = "coalesce(sum(calls), 0) FROM pg_stat_statements WHERE query ^@ 'INSERT INTO jobs'";
    for count in [calls, "count(*) FROM jobs"] {
        let before = cluster.sql(primary, &format!("SELECT {count}"))?;
        cluster.wait_for_sql(primary, &format!("SELECT {before} < {count}"), "t")?;
    }
    Ok(primary)
}

/// Stops the cluster as the manual says, while a commit of the scheduler waits for the standbys.
fn stop_all(cluster: &mut Cluster<'_>, primary: u64) -> Result<(), String> {
    let mut admin =
        cluster.login.connect(&format!("host={}", cluster.members[&primary].home.display()))?;
    let mut launcher_waits = |event: &str, statement: &str, cluster: &mut Cluster<'_>| {
        admin.ask(statement)?;
        let query = format!(
            "SELECT count(*) FROM pg_stat_activity
              WHERE backend_type = 'pg_cron launcher' AND wait_event = '{event}'"
        );
        cluster.wait_until(&format!("pg_cron waits for {event}"), |_| {
            admin.ask("SELECT pg_stat_clear_snapshot()").is_ok()
                && admin.ask(&query).is_ok_and(|it| it == "1")
        })
    };
    // The lock holds the launcher's next write back until the standbys are gone. Its commit then
    // waits for them, which must not prevent a clean shutdown.
    launcher_waits("relation", "BEGIN; LOCK cron.job_run_details IN SHARE MODE", cluster)?;
    cluster.other_servers(primary).into_iter().try_for_each(|node| cluster.stop(node))?;
    launcher_waits("SyncRep", "ROLLBACK", cluster)?;
    cluster.stop(primary)?;
    require_any_of(
        &cluster.shell(primary, "pg_controldata | grep 'cluster state'")?,
        &["shut down"],
    )
}

/// Consumes the logical slot `feed`, and collects the changes of the table `jobs`.
#[derive(Default)]
struct SlotReader {
    changes: String,
}

impl SlotReader {
    fn read(&mut self, cluster: &Cluster<'_>, primary: u64) -> Result<(), String> {
        let changes = "SELECT string_agg(data, ' ') \
            FROM pg_logical_slot_get_changes('feed', NULL, NULL) WHERE data ^@ 'table public.jobs'";
        // A logical slot's `restart_lsn` advances only at such records of the running transactions.
        cluster.sql(primary, "SELECT pg_log_standby_snapshot()")?;
        self.changes += &cluster.sql(primary, changes)?;
        Ok(())
    }

    /// Reads until both standbys have synchronized the slot, which they can only when it advances.
    fn read_until_copied(&mut self, cluster: &mut Cluster<'_>) -> Result<(), String> {
        let primary = cluster.heal_and_start_all()?;
        require(cluster.sql(primary, HAS_SLOT)? == "1", "the slot is lost")?;
        cluster.wait_until("the standbys have the slot", |it| {
            std::thread::sleep(std::time::Duration::from_millis(300));
            let has_slot = |node| it.sql(node, HAS_SLOT).is_ok_and(|count| count == "1");
            self.read(it, primary).is_ok() && it.other_servers(primary).into_iter().all(has_slot)
        })
    }
}

/// With all logging on, the periodic health checks of `pgraft run` may log only their logins. Its
/// checkpoint in a switchover must be audited.
pub(super) fn audit(cluster: &mut Cluster<'_>) -> Result<(), String> {
    if !install_or_skip(cluster)? {
        return Ok(());
    }
    cluster.failover_after = Some(CALM_FAILOVER_AFTER);
    let settings = [
        "shared_preload_libraries=pgaudit,auto_explain",
        "pgaudit.log=all",
        "auto_explain.log_min_duration=0",
        "log_statement=all",
        "log_duration=on",
        "log_min_duration_statement=0",
        "log_transaction_sample_rate=1",
        "log_replication_commands=on",
        "log_connections=on",
        "log_line_prefix=<%a> ",
    ];
    cluster.members.values_mut().for_each(|it| it.settings.extend(settings));
    let [a, b, _] = bootstrap_three(cluster)?;
    cluster.slow_clients_down();
    for node in [a, b] {
        cluster.wait_until("four checks in a row log only their logins", |it| {
            std::thread::sleep(std::time::Duration::from_millis(500));
            let log = it.log_since(node, 0);
            // Only a line after the login has the application's name as its prefix. So no check has
            // logged anything else since the last such prefix.
            let since_last = log.rsplit("<pgraft> ").next().unwrap_or_default();
            since_last.matches("application_name=pgraft\n").count() >= 4
        })?;
    }
    let before = cluster.log_bytes(a);
    cluster.make_primary(b)?;
    let is_audited = |it: &str| it.starts_with("<pgraft> LOG:  AUDIT") && it.contains("CHECKPOINT");
    require(cluster.log_since(a, before).lines().any(is_audited), "the checkpoint is not audited")
}

/// A `max_worker_processes` that leaves no room for pgraft's background workers must be refused.
/// The minimum that the refusal names must work.
pub(super) fn workers(cluster: &mut Cluster<'_>) -> Result<(), String> {
    if !install_or_skip(cluster)? {
        return Ok(());
    }
    let [a, ..] = config::bootstrap_configurable(cluster)?;
    // `set_config` splits its argument at `|`. Both libraries start workers of their own.
    let with =
        |limit| format!("shared_preload_libraries=pg_cron,pg_prewarm|max_worker_processes={limit}");
    require_any_of(
        &require_refusal(config::set_config(cluster, a, &with(4)))?,
        &["raise it to at least 5"],
    )?;
    cluster.heal_and_start_all()?;
    config::set_config(cluster, a, &with(5))?;
    cluster.pgraft(a, "failover restart")?;
    let a = cluster.heal_and_start_all()?;
    cluster.sql(a, "CREATE EXTENSION pgraft")?;
    cluster.make_primary(cluster.other_servers(a)[0])?;
    // Taking a lock shows that pgraft's SQL functions work with this minimum.
    for node in cluster.servers() {
        cluster.wait_for_sql(node, &format!("SELECT count(*) FROM pgraft_lock('{node}')"), "1")?;
    }
    config::wait_for_setting(cluster, "max_worker_processes", "5")
}

/// After the manual's script, autovacuum sees the rows that were deleted on the former primary.
pub(super) fn autovacuum(cluster: &mut Cluster<'_>) -> Result<(), String> {
    // The script analyzes, only on a primary, each table that was not analyzed since the start.
    let script = page::example(&tools::document("docs/CLUSTER.md")?, "last_autoanalyze")?;
    cluster.failover_after = Some(CALM_FAILOVER_AFTER);
    // A name without a value makes the harness leave that setting to `ALTER SYSTEM`.
    cluster
        .members
        .values_mut()
        .for_each(|it| it.settings.extend(["autovacuum", "autovacuum_naptime=1"]));
    let all @ [a, b, _] = bootstrap_three(cluster)?;
    cluster.slow_clients_down();
    let everywhere = |cluster: &mut Cluster<'_>, statement: &str| {
        all.iter().try_for_each(|node| cluster.sql(*node, statement).map(drop))
    };
    let set = |cluster: &mut Cluster<'_>, value: &str| {
        everywhere(cluster, &format!("ALTER SYSTEM SET autovacuum = {value}"))?;
        everywhere(cluster, "SELECT pg_reload_conf()")?;
        config::wait_for_setting(cluster, "autovacuum", value)
    };
    set(cluster, "off")?;
    cluster.sql(a, "CREATE TABLE orders AS SELECT generate_series(1, 10000) id; ANALYZE orders")?;
    cluster.sql(a, "DELETE FROM orders WHERE id <= 3000")?;
    cluster.make_primary(b)?;
    let of_orders = |it| format!("SELECT {it} FROM pg_stat_user_tables WHERE relname = 'orders'");
    require(cluster.sql(b, &of_orders("n_dead_tup"))? == "0", "the counters have followed")?;
    // The script runs twice on each server, but must analyze the table only once.
    for node in [all, all].concat() {
        let home = cluster.members[&node].home.display();
        let user = &cluster.login.user;
        cluster.shell(node, &format!("export PGHOST={home} PGUSER={user}\n{script}"))?;
    }
    cluster.wait_for_sql(b, &of_orders("n_dead_tup, analyze_count"), "3000|1")?;
    set(cluster, "on")?;
    cluster.wait_for_sql(b, &of_orders("autovacuum_count > 0"), "t")?;
    set(cluster, "off")?;
    let workers = "SELECT count(*) FROM pg_stat_activity WHERE backend_type ^@ 'autovacuum'";
    cluster.wait_for_sql(b, workers, "0")
}
