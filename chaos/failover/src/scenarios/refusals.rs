//! Bad input. Each must be refused with a message that names the problem, and change no file.

use std::fs;
use std::path::Path;
use std::process::Command;

use pgraft_servers::disks::Disk;
use pgraft_servers::run;

use super::{begin_three, refusal, require, require_words};
use crate::cluster::{COPY, Cluster, Member};
use crate::site::at;
use crate::timelines::names;

/// The refusal of a data directory of another cluster contains one of these.
pub(super) const OTHER_CLUSTER: [&str; 2] = ["system identifier", "another cluster"];

/// The names, sizes, modes and times of change of all files below a folder.
pub(super) fn fingerprint(folder: &Path) -> Result<Vec<String>, String> {
    let files = ["-type", "d", "-printf", "%P %m\\n", "-o", "-printf", "%P %m %s %C@\\n"];
    let list = run(Command::new("find").arg(folder).args(files))?;
    let mut lines: Vec<String> = list.lines().map(str::to_owned).collect();
    lines.sort_unstable();
    Ok(lines)
}

/// Creates a data directory with a new system identifier.
pub(super) fn create_foreign(cluster: &Cluster<'_>, pgdata: &Path) -> Result<(), String> {
    let mut initdb = cluster.site.command("initdb");
    initdb.args(["--no-sync", "--auth=trust", "--username=postgres", "--wal-segsize=1"]);
    run(initdb.arg(pgdata)).map(drop)
}

/// Runs `work`, and fails if it changes a file below `folder`.
fn unchanged(folder: &Path, work: impl FnOnce() -> Result<(), String>) -> Result<(), String> {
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
pub(super) fn refuse(
    cluster: &mut Cluster<'_>,
    node: u64,
    words: &[&str],
    change: impl FnOnce(&mut Member),
) -> Result<(), String> {
    let (usual, logged) = (cluster.members[&node].clone(), cluster.log(node, 0).len());
    change(cluster.member(node));
    let result = unchanged(&cluster.members[&node].pgdata.clone(), || {
        cluster.start(node)?;
        require(cluster.wait_for_end(node)?.code().is_some_and(|it| it != 0), "it has not failed")?;
        let log = cluster.log(node, logged);
        require_words(log.rsplit_once("error: ").map_or(&log, |(_, message)| message), words)
    });
    *cluster.member(node) = usual;
    result.map_err(|why| format!("the refusal with {words:?}: {why}"))
}

pub(super) fn bad_input(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let [_, _, c] = begin_three(cluster)?;
    cluster.stop(c)?;
    let (pgdata, foreign) = (cluster.members[&c].pgdata.clone(), cluster.folder.join("foreign"));
    create_foreign(cluster, &foreign)?;
    refuse(cluster, c, &OTHER_CLUSTER, |it| it.pgdata.clone_from(&foreign))?;
    let major = if cluster.site.installation.major == 14 { 15 } else { 14 };
    fs::write(foreign.join("PG_VERSION"), format!("{major}\n")).map_err(at(&foreign))?;
    let named = [&format!("PostgreSQL {major}")[..], &format!("version {major}")];
    refuse(cluster, c, &named, |it| it.pgdata.clone_from(&foreign))?;

    refuse(cluster, c, &["fsync"], |it| it.settings.push("fsync=off"))?;
    let conf = pgdata.join("postgresql.auto.conf");
    let usual = fs::read_to_string(&conf).map_err(at(&conf))?;
    fs::write(&conf, format!("{usual}fsync = off\n")).map_err(at(&conf))?;
    refuse(cluster, c, &["fsync"], |_| ())?;
    fs::write(&conf, usual).map_err(at(&conf))?;

    refuse(cluster, c, &["inside", "outside of"], |it| it.data_dir = pgdata.join("node"))?;
    refuse(cluster, c, &["certificate", "cert_file"], |it| it.certificates = None)?;
    unchanged(&pgdata, || {
        let log = cluster.folder.join("pg_ctl.log");
        let mut pg_ctl = cluster.site.command("pg_ctl");
        let options = format!("-k {} -c listen_addresses=", cluster.folder.display());
        pg_ctl.args(["-o", &options, "--pgdata"]).arg(&pgdata).arg("--log").arg(&log);
        let started = run(pg_ctl.arg("start"));
        if started.is_ok() {
            run(cluster.site.command("pg_ctl").arg("--pgdata").arg(&pgdata).arg("stop"))?;
        }
        refusal(started)?;
        require_words(&fs::read_to_string(&log).map_err(at(&log))?, &["pgraft run"])
    })?;
    cluster.without(&[COPY], &[c], Cluster::recover)?;
    too_little_room(cluster, c)
}

/// The server may end, or wait for more room.
fn too_little_room(cluster: &mut Cluster<'_>, node: u64) -> Result<(), String> {
    cluster.stop(node)?;
    let (usual, small) = (cluster.members[&node].pgdata.clone(), cluster.folder.join("small"));
    cluster.site.installation.folder(&small);
    cluster.disks.push(Disk::in_memory(&small, 8)?);
    cluster.site.installation.own(&small);
    cluster.member(node).pgdata.clone_from(&small);
    let logged = cluster.log(node, 0).len();
    let is_refused = |it: &Cluster<'_>| it.log(node, logged).contains("room");
    cluster.without(&[COPY], &[node], |cluster| {
        cluster.start(node)?;
        let ended = cluster.until("the log says that there is too little room", is_refused);
        ended.or_else(|why| require(is_refused(cluster), &why))
    })?;
    cluster.kill_if_running(node);
    require(names(&small).is_empty(), &format!("the copy has left {:?}", names(&small)))?;
    cluster.member(node).pgdata = usual;
    Ok(())
}
