//! Settings and variables of the operator, which must neither break `pgraft run` nor be ignored.
//!
//! In the code, `a` is the primary at the start, and `b` and `c` are its standbys.

use super::rewind::{fail_over_with_diverged_wal, require_rewind};
use super::{bootstrap_three, require, require_any_of};
use crate::cluster::Cluster;

/// Variables of libpq that would break the connections of `pgraft run`, or lead them to the
/// database `own`.
const VARIABLES: &str = "PGHOSTADDR=127.0.0.9 PGREQUIREPEER=nobody-here PGCHANNELBINDING=require \
    PGREQUIREAUTH=scram-sha-256 PGSSLNEGOTIATION=direct PGSSLMODE=require PGDATABASE=own";
/// Settings of the database `own` that would break the statements of `pgraft run`.
const DATABASE_SETTINGS: [&str; 6] = [
    "default_transaction_isolation = serializable",
    "default_transaction_read_only = on",
    "statement_timeout = 1",
    "idle_session_timeout = 1",
    "role = pg_monitor",
    "session_preload_libraries = absent",
];

/// Runs all servers with these variables and settings. Failovers, rewinds and switchovers must
/// work, also after `own` is dropped.
pub(super) fn hostile(cluster: &mut Cluster<'_>) -> Result<(), String> {
    cluster.testbed.installation.copy_template(&cluster.members[&1].pgdata);
    let program = cluster.folder.join("pgraft");
    let real = cluster.testbed.installation.programs();
    let program = program.display().to_string();
    let real = real.display();
    // Each server runs this wrapper instead of `pgraft`.
    let script = format!("#!/bin/sh\nexport {VARIABLES}\nexec {real}/pgraft \"$@\"");
    cluster.shell(1, &format!("echo '{script}' > {program}; chmod +x {program}"))?;
    for member in cluster.members.values_mut() {
        member.program.clone_from(&program);
        member.settings.extend(["archive_mode=on", "archive_command=true"]);
        // A standby that slept for this interval would delay a failover. pgraft must wake it, and
        // leave the setting as it is.
        member.settings.push("wal_retrieve_retry_interval=1h");
    }
    // A data directory that last ran with `wal_level = minimal` is refused, with the remedy.
    cluster.shell(1, "postgres --single --wal_level=minimal --max_wal_senders=0 postgres")?;
    cluster.start(1)?;
    require(!cluster.wait_for_end(1)?.success(), "wal_level = minimal was accepted")?;
    require_any_of(&cluster.log_since(1, 0), &["start and stop it once"])?;
    // This run in single-user mode is also that remedy.
    let changes = DATABASE_SETTINGS.map(|it| format!("ALTER DATABASE own SET {it}\n")).concat();
    cluster
        .shell(1, &format!("echo 'CREATE DATABASE own\n{changes}' | postgres --single postgres"))?;

    let [a, b, c] = bootstrap_three(cluster)?;
    // With archiving on, `pgraft run` creates this slot. So its statements work on a standby.
    let slot = "SELECT count(*) FROM pg_replication_slots WHERE slot_name = 'pgraft_archive'";
    cluster.wait_for_sql(b, slot, "1")?;
    require_any_of(&cluster.sql(a, "SHOW wal_retrieve_retry_interval")?, &["1h"])?;
    require_rewind(cluster, a, |cluster| fail_over_with_diverged_wal(cluster, a).map(drop))?;
    cluster.make_primary(b)?;
    cluster.sql(b, "DROP DATABASE own WITH (FORCE)")?;
    require_rewind(cluster, b, |cluster| fail_over_with_diverged_wal(cluster, b).map(drop))?;
    cluster.make_primary(a)?;

    // The operator's libraries are loaded beside pgraft. A delay of the replay is overruled, and
    // the log says so.
    // The first `sed` command inserts both lines at the top; `1d` removes that of the libraries.
    let edit = "1i shared_preload_libraries = auto_explain\\nrecovery_min_apply_delay = 1h";
    for (edit, expected) in [(edit, "auto_explain, pgraft"), ("1d", "pgraft")] {
        cluster.stop(c)?;
        cluster.shell(c, &format!("sed -i '{edit}' postgresql.conf"))?;
        cluster.heal_and_start_all()?;
        cluster.wait_for_sql(c, "SHOW shared_preload_libraries", expected)?;
    }
    cluster.wait_until("the log names what is overruled", |it| {
        it.log_since(c, 0)
            .lines()
            .any(|it| it.contains("overrule") && it.contains("min_apply_delay"))
    })
}
