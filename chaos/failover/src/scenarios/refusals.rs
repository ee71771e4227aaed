//! The scenario that starts `pgraft run` with bad data directories and settings. Each must be
//! refused with a message that names the problem, and no file of the data directory may change.
//!
//! A *node* is the Raft member of a server; its files are in `data_dir`, the folder `node`.

use std::fs;
use std::path::Path;
use std::process::Command;

use pgraft_servers::disks::Disk;
use pgraft_servers::run;

use super::{bootstrap_three, require, require_any_of, require_refusal};
use crate::cluster::{Cluster, Member, PG_BASEBACKUP};
use crate::testbed::at;
use crate::timelines::file_names;

/// The refusal of a data directory of another cluster contains one of these.
pub(super) const OTHER_CLUSTER: [&str; 2] = ["system identifier", "another cluster"];

/// The names, sizes, modes and times of change of all files below a folder.
pub(super) fn fingerprint(folder: &Path) -> Result<Vec<String>, String> {
    // A folder gives only its name and mode, so a temporary file in it is no change.
    let files = ["-type", "d", "-printf", "%P %m\\n", "-o", "-printf", "%P %m %s %C@\\n"];
    let list = run(Command::new("find").arg(folder).args(files))?;
    let mut lines: Vec<String> = list.lines().map(str::to_owned).collect();
    lines.sort_unstable();
    Ok(lines)
}

/// Creates a data directory with a new system identifier.
pub(super) fn create_foreign(cluster: &Cluster<'_>, pgdata: &Path) -> Result<(), String> {
    let mut initdb = cluster.testbed.command("initdb");
    initdb.args(["--no-sync", "--auth=trust", "--username=postgres", "--wal-segsize=1"]);
    run(initdb.arg(pgdata)).map(drop)
}

/// Runs `work`, and fails if it changes a file below `folder`.
fn require_unchanged(
    folder: &Path,
    work: impl FnOnce() -> Result<(), String>,
) -> Result<(), String> {
    let before = fingerprint(folder)?;
    work()?;
    let after = fingerprint(folder)?;
    let mut all = before.iter().chain(&after);
    let changed =
        all.find(|it| before.binary_search(it).is_err() || after.binary_search(it).is_err());
    require(changed.is_none(), &format!("{} was changed: {changed:?}", folder.display()))
}

/// Starts a stopped server with changed settings. It must end with an error that has one of the
/// words.
pub(super) fn require_failed_start(
    cluster: &mut Cluster<'_>,
    node: u64,
    words: &[&str],
    change: impl FnOnce(&mut Member),
) -> Result<(), String> {
    let usual = cluster.members[&node].clone();
    let logged = cluster.log_since(node, 0).len();
    change(cluster.member(node));
    let result = require_unchanged(&cluster.members[&node].pgdata.clone(), || {
        cluster.start(node)?;
        require(cluster.wait_for_end(node)?.code().is_some_and(|it| it != 0), "it has not failed")?;
        let log = cluster.log_since(node, logged);
        require_any_of(log.rsplit_once("error: ").map_or(&log, |(_, message)| message), words)
    });
    *cluster.member(node) = usual;
    result.map_err(|why| format!("the refusal with {words:?}: {why}"))
}

/// Starts the standby `c` with a foreign data directory, one of another major version, `fsync =
/// off`, a `data_dir` inside of the data directory, no certificates, and with `pg_ctl`. Afterwards
/// it must work without a base backup.
pub(super) fn bad_input(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let [_, _, c] = bootstrap_three(cluster)?;
    cluster.stop(c)?;
    let pgdata = cluster.members[&c].pgdata.clone();
    let foreign = cluster.folder.join("foreign");
    create_foreign(cluster, &foreign)?;
    require_failed_start(cluster, c, &OTHER_CLUSTER, |it| it.pgdata.clone_from(&foreign))?;
    // Any version other than the installed one will do.
    let major = if cluster.testbed.installation.major == 14 { 15 } else { 14 };
    fs::write(foreign.join("PG_VERSION"), format!("{major}\n")).map_err(at(&foreign))?;
    let named = [&format!("PostgreSQL {major}")[..], &format!("version {major}")];
    require_failed_start(cluster, c, &named, |it| it.pgdata.clone_from(&foreign))?;

    require_failed_start(cluster, c, &["fsync"], |it| it.settings.push("fsync=off"))?;
    let conf = pgdata.join("postgresql.auto.conf");
    let usual = fs::read_to_string(&conf).map_err(at(&conf))?;
    fs::write(&conf, format!("{usual}fsync = off\n")).map_err(at(&conf))?;
    require_failed_start(cluster, c, &["fsync"], |_| ())?;
    fs::write(&conf, usual).map_err(at(&conf))?;

    require_failed_start(cluster, c, &["inside", "outside of"], |it| {
        it.data_dir = pgdata.join("node")
    })?;
    require_failed_start(cluster, c, &["certificate", "cert_file"], |it| it.certificates = None)?;
    // PostgreSQL must refuse a start by hand, and point to `pgraft run`.
    require_unchanged(&pgdata, || {
        let log = cluster.folder.join("pg_ctl.log");
        let mut pg_ctl = cluster.testbed.command("pg_ctl");
        let options = format!("-k {} -c listen_addresses=", cluster.folder.display());
        pg_ctl.args(["-o", &options, "--pgdata"]).arg(&pgdata).arg("--log").arg(&log);
        let started = run(pg_ctl.arg("start"));
        if started.is_ok() {
            run(cluster.testbed.command("pg_ctl").arg("--pgdata").arg(&pgdata).arg("stop"))?;
        }
        require_refusal(started)?;
        require_any_of(&fs::read_to_string(&log).map_err(at(&log))?, &["pgraft run"])
    })?;
    cluster.forbid_starts(&[PG_BASEBACKUP], &[c], Cluster::heal_and_start_all)?;
    check_too_little_room(cluster, c)
}

/// On a disk that is too small, no base backup may begin. The server may end, or wait for more
/// room.
fn check_too_little_room(cluster: &mut Cluster<'_>, node: u64) -> Result<(), String> {
    cluster.stop(node)?;
    let usual = cluster.members[&node].pgdata.clone();
    let small = cluster.folder.join("small");
    cluster.testbed.installation.folder(&small);
    // The disk has 8 MB, less than an empty database.
    cluster.disks.push(Disk::in_memory(&small, 8)?);
    cluster.testbed.installation.own(&small);
    cluster.member(node).pgdata.clone_from(&small);
    let logged = cluster.log_since(node, 0).len();
    let is_refused = |it: &Cluster<'_>| it.log_since(node, logged).contains("room");
    cluster.forbid_starts(&[PG_BASEBACKUP], &[node], |cluster| {
        cluster.start(node)?;
        let ended = cluster.wait_until("the log says that there is too little room", is_refused);
        // The wait fails as soon as a server ends, which is right here if the log has the refusal.
        ended.or_else(|why| require(is_refused(cluster), &why))
    })?;
    cluster.kill_if_running(node);
    require(file_names(&small).is_empty(), &format!("the copy has left {:?}", file_names(&small)))?;
    cluster.member(node).pgdata = usual;
    Ok(())
}
