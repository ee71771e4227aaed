//! Damages each file that `pgraft run` or its node reads, in each of five ways. In each case, the
//! primary `a` makes commits that only the standby `b` gets, one file of `a` or `b` is damaged, and
//! `a` is killed. The standby `c` is intact, but must not become the primary without those commits.
//!
//! No commit, setting or slot may be lost. The damaged server, the *victim*, must either repair
//! itself or name the file in its log, and must work after the repair that the manual describes. A
//! *node* is the Raft member of a server; its files are in `data_dir`, the folder `node`. The
//! *gate* is the proxy in `pgraft run` that carries all replication.

use std::collections::BTreeSet;
use std::fs::{self, File, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use pgraft_run_types::status::ServerStatus;
use pgraft_servers::{PATIENCE, poll};
use rand::RngExt as _;

use super::{FileOffset, commit_marker, drop_old_wal, find_in_wal, flip_bit};
use crate::cluster::{Cluster, GATE, PG_BASEBACKUP, format_seconds, links_between};
use crate::scenarios::{config, primary_and_standbys, require, slots};
use crate::testbed::at;
use crate::timelines::file_names;

/// In this time, each periodic task of `pgraft run` meets the damage.
const PERIODIC_TASKS_US: u64 = 1_200_000;
/// In this time, the standbys could wrongly promote one of them.
const FAILOVER_CHANCE_US: u64 = 3_000_000;
/// A server that does not work after this time needs the operator.
const SELF_REPAIR_US: u64 = 10_000_000;

/// The segment with the last commits, the newest history file, and the node's compiled code of a
/// state machine. [`Case::locate`] replaces the words in capitals with the real names.
const WAL: &str = "pgdata/pg_wal/SEGMENT";
const HISTORY: &str = "pgdata/pg_wal/HISTORY";
const CODE: &str = "node/code/MODULE";
/// The servers do not list this file, because `pgraft run` reads it with a program of PostgreSQL.
const CONTROL: &str = "pgdata/global/pg_control";
const RULES: &str = "pgdata/pg_hba.conf";
const WAYS: [&str; 5] = ["missing", "empty", "cut short", "unreadable", "flipped"];

/// One kind of damage to one file.
struct Case<'a> {
    file: &'a str,
    way: &'static str,
    /// Whether the victim is the primary. Otherwise it is the only standby with the last commits.
    is_primary: bool,
    /// Whether the victim runs while its file is damaged.
    is_running: bool,
}

impl std::fmt::Display for Case<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let state = if self.is_running { "running" } else { "stopped" };
        let role = if self.is_primary { "primary" } else { "successor" };
        write!(f, "{} is {} on the {state} {role}", self.file, self.way)
    }
}

/// The files that `pgraft run` has read, and all files of the node, relative to the server's
/// folder.
fn files_to_damage(cluster: &Cluster<'_>, node: u64) -> BTreeSet<String> {
    let home = &cluster.members[&node].home;
    // With `has_fault_points`, a development build of `pgraft run` appends each path that it reads
    // to this file.
    let read = fs::read_to_string(cluster.points_file(node, "read")).unwrap_or_default();
    let read = read.lines().filter_map(|it| Path::new(it).strip_prefix(home).ok()?.to_str());
    let of_node = file_names(&home.join("node")).into_iter().map(|name| format!("node/{name}"));
    let all = read.map(str::to_owned).chain(of_node);
    // The names of segments and history files change, so `WAL` and `HISTORY` stand for them.
    let is_left_out = |it: &str| {
        !(it.starts_with("node/") || it.starts_with("pgdata/")) || it.starts_with("pgdata/pg_wal/0")
    };
    let all = all.filter(|it| !is_left_out(it) && home.join(it).is_file());
    all.chain([WAL, HISTORY, CODE, CONTROL].map(String::from)).collect()
}

/// Lets a server go through a switchover and a restart, so that it lists its files. Then runs the
/// cases that `--points` selects.
pub(in crate::scenarios) fn run(cluster: &mut Cluster<'_>) -> Result<(), String> {
    cluster.members.values_mut().for_each(|it| it.has_fault_points = true);
    cluster.failover_after = Some(2);
    // A `PANIC` of PostgreSQL is a right answer to such damage.
    cluster.may_panic = true;
    let [a, b, _] = config::bootstrap_configurable(cluster)?;
    if !cluster.has_fault_points_or_skip() {
        return Ok(());
    }
    cluster
        .sql(a, "CREATE TABLE cases (); SELECT pg_create_physical_replication_slot('reader')")?;
    config::set_config(cluster, a, "work_mem=16MB")?;
    wait_for_slot(cluster)?;
    cluster.make_primary(b)?;
    cluster.kill(&[a]);
    cluster.heal_and_start_all()?;
    wait_for_slot(cluster)?;
    let files = files_to_damage(cluster, a);
    let mut cases = Vec::new();
    for (file, way) in files.iter().flat_map(|file| WAYS.map(|way| (file, way))) {
        for (is_primary, is_running) in [(false, false), (false, true), (true, false), (true, true)]
        {
            cases.push(Case { file, way, is_primary, is_running });
        }
    }
    let known = cases.len();
    let mut named = 0;
    cases.retain(|it| cluster.testbed.options.selects(&it.to_string()));
    require(!cases.is_empty(), "no case has the words of --points")?;
    for (done, case) in (1..).zip(&cases) {
        let since_us = cluster.record_event(&case.to_string());
        let works = case.run(cluster, done).map_err(|why| format!("{case}: {why}"))?;
        let time = format_seconds(cluster.journal.now_us() - since_us);
        println!("   {case}: {} in {time}", if works { "works" } else { "named" });
        named += usize::from(!works);
    }
    let count = cases.len();
    let files = files.len();
    cluster.add_to_report(format!(
        "{count} of {known} cases of {files} files, {named} for the operator"
    ));
    Ok(())
}

/// Waits until each server has the operator's slot `reader`, which the standbys duplicate. No case
/// may lose it, and the cases that damage the slot's file need that file to exist.
fn wait_for_slot(cluster: &mut Cluster<'_>) -> Result<(), String> {
    cluster
        .servers()
        .into_iter()
        .try_for_each(|it| cluster.wait_for_sql(it, slots::USER_SLOT_NAMES, "reader"))
}

/// Like [`Cluster::wait_until`], but the damaged server may end.
fn wait_despite_exit(
    cluster: &mut Cluster<'_>,
    victim: u64,
    what: &str,
    holds: impl Fn(&Cluster<'_>) -> bool,
) -> Result<(), String> {
    let held = poll(PATIENCE, || {
        // This forgets the victim's process if it has exited, so that it can be started again.
        cluster.has_just_ended(victim);
        holds(cluster).then_some(())
    });
    held.ok_or_else(|| cluster.timeout_message(what, PATIENCE))
}

impl Case<'_> {
    /// Returns whether the server has worked again without an operator.
    /// Each case inserts one row into `cases`, so its `number`, from 1, is the expected count.
    fn run(&self, cluster: &mut Cluster<'_>, number: usize) -> Result<bool, String> {
        let primary = cluster.wait_until_stable()?;
        let [a, b, c] = primary_and_standbys(cluster, primary);
        let victim = if self.is_primary { a } else { b };
        let copies = cluster.count_starts(&cluster.other_servers(victim), PG_BASEBACKUP);
        let log_offset = cluster.log_bytes(victim);
        // Make commits that `c` lacks, and damage the file.
        let cut = cluster.cut_links(links_between(&[a], &[c]), GATE)?;
        let text = commit_marker(cluster, a)?;
        cluster.sql(a, "INSERT INTO cases DEFAULT VALUES")?;
        if !self.is_running {
            // The set avoids a second kill if the victim is `a`.
            cluster.kill(&Vec::from_iter(BTreeSet::from([a, victim])));
        }
        let place @ (path, _) = &self.locate(cluster, victim, &text)?;
        let original = fs::read(path).ok();
        if let Some(bytes) = &original {
            self.damage(place, bytes.is_empty())?;
        }
        // Kill the primary, and start the servers again.
        let pause = |cluster: &mut Cluster<'_>, us| {
            let end_us = cluster.journal.now_us() + us;
            wait_despite_exit(cluster, victim, "time has passed", |it| it.journal.now_us() > end_us)
        };
        pause(cluster, if self.is_running { PERIODIC_TASKS_US } else { 0 })?;
        cluster.kill_if_running(a);
        cluster.heal(cut)?;
        if victim == b && !self.is_running {
            cluster.start(b)?;
        }
        // `a` stays down for a while, so that the damaged `b` has the only reachable last commits.
        pause(cluster, if victim == b { FAILOVER_CHANCE_US } else { 0 })?;
        cluster.start(a)?;
        let since_us = cluster.journal.now_us();
        wait_despite_exit(cluster, victim, "the intact servers work", |it| {
            // The clients must commit again, with one exception: a damaged `pg_hba.conf` can still
            // be valid but lock them out. If the victim is the primary, it cannot tell that from
            // the operator's intent.
            let may_refuse_clients = self.file == RULES
                && ["flipped", "cut short"].contains(&self.way)
                && it.appointed_primary(c) == Some(victim)
                && it.status_of(victim).works();
            // An intact server must work, unless its status blames the victim's unreadable file: a
            // rewind or a base backup from the victim fails at that file.
            let unreadable = format!("n{victim} cannot read {}", path.display());
            let is_well = |own: ServerStatus| own.works() || own.note.contains(&unreadable);
            (may_refuse_clients || !it.journal.commits_since(since_us).is_empty())
                && it.other_servers(victim).iter().all(|node| is_well(it.status_of(*node)))
        })?;
        // The victim must also meet the damage at a start.
        if victim == b && self.is_running {
            cluster.kill_if_running(b);
            cluster.start(b)?;
        }
        let works = self.repair(cluster, victim, log_offset, (path, original))?;
        let primary = cluster.wait_until_stable()?;
        let rows = cluster.sql(primary, "SELECT count(*) FROM cases")?;
        require(rows == number.to_string(), "an acknowledged commit is lost")?;
        config::wait_for_setting(cluster, "work_mem", "16MB")?;
        wait_for_slot(cluster)?;
        if self.file == WAL {
            // The scenario's final check of the WAL would otherwise report this damage.
            drop_old_wal(cluster)?;
        }
        // No intact server may need a base backup, except here: the running `b` has replayed the
        // segment before the damage, and so can become the primary, but cannot send that segment.
        let needs_copies = self.file == WAL && self.is_running && victim == b;
        let is_unharmed = needs_copies
            || cluster.count_starts(&cluster.other_servers(victim), PG_BASEBACKUP) == copies;
        require(is_unharmed, "an intact server was copied").map(|()| works)
    }

    /// Chooses the byte to damage: that of `text` in the WAL, or a random one in another file.
    fn locate(
        &self,
        cluster: &mut Cluster<'_>,
        node: u64,
        text: &str,
    ) -> Result<FileOffset, String> {
        let mut path = cluster.members[&node].home.join(self.file);
        let others = file_names(&path.with_file_name("")).into_iter();
        let last = others.filter(|it| self.file == CODE || it.ends_with(".history")).max();
        match self.file {
            WAL => return find_in_wal(cluster, node, text),
            HISTORY | CODE => path.set_file_name(last.ok_or("there is no such file")?),
            _ => {}
        }
        // Only bytes above a space are candidates, or most flips would hit padding.
        let bytes = fs::read(&path).unwrap_or_default();
        let used = (0..).zip(bytes).filter(|(_, byte)| *byte > b' ');
        let used = Vec::from_iter(used.map(|(offset, _)| offset));
        let offset = used.get(cluster.rng.random_range(0..used.len().max(1)));
        Ok((path, offset.copied().unwrap_or(0)))
    }

    fn damage(&self, place @ (path, offset): &FileOffset, is_empty: bool) -> Result<(), String> {
        let cut = |length| File::options().write(true).open(path)?.set_len(length);
        match self.way {
            "missing" => fs::remove_file(path).map_err(at(path)),
            "unreadable" => {
                fs::set_permissions(path, Permissions::from_mode(0o0)).map_err(at(path))
            }
            "cut short" => cut(*offset).map_err(at(path)),
            "flipped" if !is_empty => flip_bit(place),
            _ => cut(0).map_err(at(path)),
        }
    }

    /// Waits until the server works, or has given up and named the file. Then does what the manual
    /// tells the operator. Returns whether it worked before that.
    fn repair(
        &self,
        cluster: &mut Cluster<'_>,
        node: u64,
        log_offset: usize,
        (path, original): (&Path, Option<Vec<u8>>),
    ) -> Result<bool, String> {
        // Messages name an SQLite database, and not its single files.
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        let name = name.trim_end_matches("-wal").trim_end_matches("-shm");
        let name = if name.starts_with("state-") { "state" } else { name };
        // The node writes this file when it must no longer take part in Raft.
        let excluded = cluster.members[&node].data_dir.join("excluded");
        let since_us = cluster.journal.now_us();
        wait_despite_exit(cluster, node, "the server works or names the file", |it| {
            let is_lasting = it.journal.now_us() > since_us + SELF_REPAIR_US
                || it.status_of(node).health.failures > 2;
            let has_given_up = is_lasting || !it.is_running(node) || excluded.exists();
            it.status_of(node).works()
                || (has_given_up && it.log_since(node, log_offset).contains(name))
        })?;
        let works = cluster.status_of(node).works() && !excluded.exists();
        // The operator's own configuration is put back even if the server works with the damage.
        let is_of_operator = name.ends_with(".conf") && !name.starts_with("pgraft");
        let _may_be_missing = fs::set_permissions(path, Permissions::from_mode(0o600));
        if works && !is_of_operator {
            return Ok(true);
        }
        cluster.kill_if_running(node);
        if self.way == "unreadable" {
            // Restoring the permissions was the whole repair.
        } else if name.ends_with(".db") {
            // With this file, the node joins as a new member at its next start.
            cluster.shell(node, "touch ../node/rejoin")?;
        } else if [WAL, CONTROL].contains(&self.file) {
            // A server with an empty data directory takes a base backup.
            // `shell` runs in that directory.
            cluster.shell(node, "rm -rf ./*")?;
        } else if self.file == "node/run/notes" {
            // This is the persistent state of `pgraft run`.
            fs::remove_file(path).map_err(at(path))?;
        } else if path.with_file_name("").exists() {
            // Put the file back, unless a rewind or a copy has removed its folder, as with a slot.
            fs::write(path, original.unwrap_or_default()).map_err(at(path))?;
            cluster.testbed.installation.own(path);
        }
        cluster.start(node)?;
        cluster.wait_until("the repaired server works", |it| {
            if excluded.exists() {
                let _is_repeated = it.pgraft(node, "member rejoin");
            }
            it.status_of(node).works()
        })?;
        Ok(works)
    }
}
