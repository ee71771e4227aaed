//! Settings and variables of the operator, which must neither break `pgraft run` nor be ignored.

use super::rewind::{diverge, rewinding};
use super::{begin_three, require, require_words};
use crate::cluster::Cluster;

const VARIABLES: &str = "PGHOSTADDR=127.0.0.9 PGREQUIREPEER=nobody-here PGCHANNELBINDING=require \
    PGREQUIREAUTH=scram-sha-256 PGSSLNEGOTIATION=direct PGSSLMODE=require PGDATABASE=own";
const OF_DATABASE: [&str; 6] = [
    "default_transaction_isolation = serializable",
    "default_transaction_read_only = on",
    "statement_timeout = 1",
    "idle_session_timeout = 1",
    "role = pg_monitor",
    "session_preload_libraries = absent",
];

pub(super) fn hostile(cluster: &mut Cluster<'_>) -> Result<(), String> {
    cluster.site.installation.copy_template(&cluster.members[&1].pgdata);
    let (program, real) = (cluster.folder.join("pgraft"), cluster.site.installation.programs());
    let (program, real) = (program.display().to_string(), real.display());
    let script = format!("#!/bin/sh\nexport {VARIABLES}\nexec {real}/pgraft \"$@\"");
    cluster.shell(1, &format!("echo '{script}' > {program}; chmod +x {program}"))?;
    for member in cluster.members.values_mut() {
        member.program.clone_from(&program);
        member.settings.extend(["archive_mode=on", "archive_command=true"]);
        member.settings.push("wal_retrieve_retry_interval=1h");
    }
    cluster.shell(1, "postgres --single --wal_level=minimal --max_wal_senders=0 postgres")?;
    cluster.start(1)?;
    require(!cluster.wait_for_end(1)?.success(), "wal_level = minimal was accepted")?;
    require_words(&cluster.log(1, 0), &["start and stop it once"])?;
    let changes = OF_DATABASE.map(|it| format!("ALTER DATABASE own SET {it}\n")).concat();
    cluster
        .shell(1, &format!("echo 'CREATE DATABASE own\n{changes}' | postgres --single postgres"))?;

    let [a, b, c] = begin_three(cluster)?;
    let slot = "SELECT count(*) FROM pg_replication_slots WHERE slot_name = 'pgraft_archive'";
    cluster.wait_for_sql(b, slot, "1")?;
    require_words(&cluster.sql(a, "SHOW wal_retrieve_retry_interval")?, &["1h"])?;
    rewinding(cluster, a, |cluster| diverge(cluster, a).map(drop))?;
    cluster.lead(b)?;
    cluster.sql(b, "DROP DATABASE own WITH (FORCE)")?;
    rewinding(cluster, b, |cluster| diverge(cluster, b).map(drop))?;
    cluster.lead(a)?;

    let edit = "1i shared_preload_libraries = auto_explain\\nrecovery_min_apply_delay = 1h";
    for (edit, expected) in [(edit, "auto_explain, pgraft"), ("1d", "pgraft")] {
        cluster.stop(c)?;
        cluster.shell(c, &format!("sed -i '{edit}' postgresql.conf"))?;
        cluster.recover()?;
        cluster.wait_for_sql(c, "SHOW shared_preload_libraries", expected)?;
    }
    cluster.until("the log names what is overruled", |it| {
        it.log(c, 0).lines().any(|it| it.contains("overrule") && it.contains("min_apply_delay"))
    })
}
