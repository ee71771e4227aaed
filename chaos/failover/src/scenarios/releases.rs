//! Scenarios with an earlier release of pgraft: the rolling upgrade, and the return to it.
//!
//! Clients write meanwhile, and checkers look for lost commits after each scenario. In the code,
//! `a` is the primary at the start, and `b` and `c` are its standbys.

use std::fs;
use std::path::PathBuf;

use pgraft_run_types::fence::ALONE;
use pgraft_servers::network;

use super::slots::USER_SLOT_NAMES;
use super::{bootstrap_three, require, require_any_of, require_refusal};
use crate::cluster::{Cluster, PG_BASEBACKUP, PG_REWIND, POSTGRES};
use crate::testbed::at;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Version {
    Old,
    New,
}

/// A copy of the files of `--release`, because the servers' account may not be able to read those.
struct OldRelease {
    folder: PathBuf,
    /// The setting with which PostgreSQL loads the old extension.
    library: &'static str,
}

impl OldRelease {
    /// Copies the release, and selects it for all members.
    fn install_or_skip(cluster: &mut Cluster<'_>) -> Result<Option<OldRelease>, String> {
        let Some(release) = &cluster.testbed.options.release else {
            cluster.is_skipped = true;
            cluster.add_to_report("this needs --release; scripts/test upgrade runs it".to_owned());
            return Ok(None);
        };
        let folder = cluster.folder.join("release");
        cluster.testbed.installation.folder(&folder);
        // PostgreSQL would take a program named pgraft in the same folder for the library.
        cluster.testbed.installation.folder(&folder.join("lib"));
        for name in ["pgraft", "pgraft-compile", "libpgraft.so"] {
            let file = release.join(name);
            // `libpgraft.so` becomes `lib/pgraft.so`. The two programs keep their names.
            fs::copy(&file, folder.join(name.replace("lib", "lib/"))).map_err(at(&file))?;
        }
        let library = format!("dynamic_library_path={}/lib:$libdir", folder.display()).leak();
        let old = OldRelease { folder, library };
        for node in Vec::from_iter(cluster.members.keys().copied()) {
            old.select(cluster, node, Version::Old);
        }
        Ok(Some(old))
    }

    /// Selects the program and the extension for the next start of a member.
    fn select(&self, cluster: &mut Cluster<'_>, node: u64, version: Version) {
        let member = cluster.member(node);
        member.settings.retain(|it| *it != self.library);
        member.settings.extend((version == Version::Old).then_some(self.library));
        member.program = match version {
            Version::Old => self.folder.join("pgraft").display().to_string(),
            Version::New => "pgraft".to_owned(),
        };
    }

    /// The memory map of a backend shows from which folder it has loaded the extension.
    fn is_loaded(&self, cluster: &Cluster<'_>, node: u64) -> Result<bool, String> {
        let query = format!("SELECT pg_read_file('/proc/self/maps') ~ '{}'", self.folder.display());
        Ok(cluster.sql(node, &query)? == "t")
    }

    /// Restarts a member with this version. It must keep its keys, of which one is new.
    fn restart(
        &self,
        cluster: &mut Cluster<'_>,
        node: u64,
        version: Version,
    ) -> Result<(), String> {
        let now_us = cluster.record_event(&format!("n{node} gets the version {version:?}"));
        let put = format!("kv put restarts/{now_us} n{node}");
        cluster.wait_until("a key is written", |it| it.pgraft(node, &put).is_ok())?;
        let keys = |cluster: &mut Cluster<'_>| {
            cluster.wait_for("the keys are read", |it| it.pgraft(node, "kv range restarts/").ok())
        };
        let before = keys(cluster)?;
        require_any_of(&before, &[&now_us.to_string()])?;
        cluster.stop(node)?;
        self.select(cluster, node, version);
        cluster.heal_and_start_all()?;
        require(keys(cluster)? == before, &format!("the keys of n{node} have changed"))?;
        let is_right = !cluster.servers().contains(&node)
            || self.is_loaded(cluster, node)? == (version == Version::Old);
        require(is_right, &format!("n{node} has loaded the wrong extension"))
    }
}

/// Upgrades a cluster from an earlier release of pgraft, one server at a time. A server is
/// restarted first with the new extension, and then also with the new program. After each restart
/// it is made the primary, and at the end it is killed. The mixed versions must work together, and
/// the status must show them.
pub(super) fn upgrade(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let Some(old) = OldRelease::install_or_skip(cluster)? else { return Ok(()) };
    let [a, b, c] = bootstrap_three(cluster)?;
    cluster.slow_clients_down();
    // `shell` sets `$PGDATA` to its second argument, here the folder of the old release.
    let old_can_restore =
        cluster.testbed.shell("$PGDATA/pgraft failover restore --help", &old.folder).is_ok();
    cluster.forbid_starts(&[PG_BASEBACKUP], &[a, b, c], |cluster| {
        for node in [b, c, a] {
            require(old.is_loaded(cluster, node)?, "the old extension is not loaded")?;
            // Without `library`, the next start loads the new extension. The first restart keeps
            // the old program, and the second one uses the new `pgraft`.
            cluster.member(node).settings.pop();
            for program in [cluster.members[&node].program.clone(), "pgraft".to_owned()] {
                cluster.stop(node)?;
                cluster.member(node).program = program;
                cluster.heal_and_start_all()?;
                cluster.make_primary(node)?;
            }
            require(!old.is_loaded(cluster, node)?, "the new extension is not loaded")?;
            cluster.wait_for_status(node, "tells whether the versions differ", |status| {
                // This line groups the servers by version, with `;` between the groups. It
                // disappears when `a`, the last server, is upgraded.
                let line = status.lines().find(|it| it.starts_with("versions")).unwrap_or_default();
                let group = |id| line.split(';').position(|it| it.contains(&format!(" n{id}")));
                match (group(node), group(a)) {
                    (Some(new), Some(old)) => new != old,
                    _ => node == a && line.is_empty() && status.contains("primary"),
                }
            })?;
            // While `a` runs a release without restores and major upgrades, both commands must be
            // refused for that reason. Otherwise they must pass that check, and fail at a later
            // one: the archive "is empty", and the PostgreSQL in `bindir` is not "a later one".
            let older = format!("n{a} runs an older pgraft");
            let bindir = format!("upgrade --bindir {}", cluster.members[&a].bindir.display());
            for (words, later_refusal) in
                [("restore --to now", "is empty"), (&bindir, "a later one")]
            {
                let said = require_refusal(cluster.pgraft(node, &format!("failover {words}")))?;
                let all_can_restore = node == a || old_can_restore;
                require_any_of(&said, &[if all_can_restore { later_refusal } else { &older }])?;
            }
            let since_us = cluster.kill(&[node]);
            cluster.wait_for_new_primary(since_us, node)?;
            cluster.heal_and_start_all()?;
        }
        cluster.pgraft(a, "config set max_connections=90")?;
        cluster.pgraft(a, "failover restart --pending")?;
        super::config::wait_for_setting(cluster, "max_connections", "90")
    })
}

/// A standby and a primary return to the old release, fail over there, and are upgraded again. The
/// witness is the last old member, and holds up the point of no return. After that point, the old
/// release must refuse the state, and start no PostgreSQL. No server may need a base backup.
pub(super) fn way_back(cluster: &mut Cluster<'_>) -> Result<(), String> {
    const WITNESS: u64 = 3;
    let Some(old) = OldRelease::install_or_skip(cluster)? else { return Ok(()) };
    let a = cluster.bootstrap()?;
    let b = cluster.other_servers(a)[0];
    cluster.slow_clients_down();
    let upgrade_machine = |cluster: &Cluster<'_>, name: &str| {
        cluster.pgraft(a, &format!("--timeout=120s machine upgrade {name}"))
    };
    cluster.forbid_starts(&[PG_BASEBACKUP], &[a, b], |cluster| {
        old.restart(cluster, b, Version::New)?;
        old.restart(cluster, a, Version::New)?;
        let refusal = require_refusal(upgrade_machine(cluster, "membership"))?;
        require_any_of(&refusal, &["n3 runs an earlier release"])?;

        cluster.make_primary(b)?;
        old.restart(cluster, a, Version::Old)?;
        old.restart(cluster, b, Version::Old)?;
        let primary = cluster.wait_until_stable()?;
        let since_us = cluster.kill(&[primary]);
        cluster.wait_for_new_primary(since_us, primary)?;
        cluster.heal_and_start_all()?;

        for node in [WITNESS, a, b] {
            old.restart(cluster, node, Version::New)?;
        }
        upgrade_machine(cluster, "membership")?;
        upgrade_machine(cluster, "pgraft-failover")?;
        cluster
            .wait_until("the server has applied both", |it| it.pgraft(b, "machine list").is_ok())?;
        cluster.stop(b)?;
        old.select(cluster, b, Version::Old);
        cluster.forbid_starts(&[POSTGRES, PG_REWIND], &[b], |cluster| {
            cluster.start(b)?;
            // `pgraft run` starts a failed node again and again. The pauses add up to some seconds.
            cluster.wait_until("the old release has refused the state four times", |it| {
                it.log_since(b, 0).matches("has format version 3").count() >= 4
            })?;
            cluster.stop(b)
        })?;
        old.select(cluster, b, Version::New);
        cluster.heal_and_start_all()?;
        cluster.make_primary(b)
    })
}

/// All servers lose power while an upgraded one is the primary, and start with the old release. So
/// that release must recover from files that the new one has not closed.
pub(super) fn way_back_after_power_cut(cluster: &mut Cluster<'_>) -> Result<(), String> {
    // The SQL objects name the installed library, so a server with the old one cannot use them.
    const READ_KEYS: &str = "kv range many/";
    if !cluster.can_cut_power_or_skip() {
        return Ok(());
    }
    let Some(old) = OldRelease::install_or_skip(cluster)? else { return Ok(()) };
    let all @ [a, b, _] = bootstrap_three(cluster)?;
    cluster.slow_clients_down();
    let wait_on_all = |it: &mut Cluster<'_>, query: &str, result: &str| {
        all.into_iter().try_for_each(|node| it.wait_for_sql(node, query, result))
    };
    cluster.forbid_starts(&[PG_BASEBACKUP], &all, |cluster| {
        old.restart(cluster, b, Version::New)?;
        old.restart(cluster, a, Version::New)?;
        cluster.make_primary(a)?;
        cluster.sql(a, "SELECT pg_create_physical_replication_slot('backup', true)")?;
        wait_on_all(cluster, USER_SLOT_NAMES, "backup")?;
        cluster.sql(a, "CREATE EXTENSION IF NOT EXISTS pgraft; CREATE TABLE many (n int)")?;
        for part in 0..20 {
            let insert = format!(
                "INSERT INTO many SELECT generate_series(1, 25000);
                 INSERT INTO pgraft.kv (key, value)
                 SELECT 'many/{part}/' || n, md5(n::text) FROM generate_series(1, 500) n"
            );
            cluster.sql(a, &insert)?;
        }
        let keys = cluster.pgraft(a, READ_KEYS)?;
        require(keys.matches("many/").count() == 10_000, "the keys were not written")?;
        cluster.kill(&all);
        for node in [a, b] {
            old.select(cluster, node, Version::Old);
        }
        let primary = cluster.heal_and_start_all()?;
        for node in all {
            require(old.is_loaded(cluster, node)?, "the old extension is not loaded")?;
            let found =
                cluster.wait_for("the keys are read", |it| it.pgraft(node, READ_KEYS).ok())?;
            require(found == keys, &format!("the keys of n{node} have changed"))?;
        }
        wait_on_all(cluster, "SELECT count(*) FROM many", "500000")?;
        // The old release must know the slots that the new one has duplicated.
        wait_on_all(cluster, USER_SLOT_NAMES, "backup")?;
        cluster.sql(primary, "SELECT pg_drop_replication_slot('backup')")?;
        wait_on_all(cluster, &format!("SELECT ({USER_SLOT_NAMES}) IS NULL"), "t")
    })
}

/// A single server returns to the old release, and its cluster grows there. After the next upgrade
/// it is a standby, and must forget that it was alone. Otherwise it could found a second cluster.
/// Its take-over must not pass the point of no return, because the other server is still old.
pub(super) fn way_back_alone(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let Some(old) = OldRelease::install_or_skip(cluster)? else { return Ok(()) };
    let a = cluster.bootstrap()?;
    let b = a + 1;
    cluster.slow_clients_down();
    let alone = cluster.members[&a].pgdata.join(ALONE);
    old.restart(cluster, a, Version::New)?;
    cluster.wait_until("the server records that it is alone", |_| alone.exists())?;
    old.restart(cluster, a, Version::Old)?;
    cluster.start_clients(&[a, b]);
    cluster.slow_clients_down();
    cluster.create_member(b)?;
    old.select(cluster, b, Version::Old);
    cluster.pgraft(a, &format!("--timeout=30s member add n{b} {}", network::address(b)))?;
    cluster.heal_and_start_all()?;
    cluster.make_primary(b)?;
    old.restart(cluster, a, Version::New)?;
    cluster.wait_until("the server forgets that it was alone", |_| !alone.exists())?;

    // The survivor is the primary, so it has all commits, as the checkers demand.
    cluster.make_primary(a)?;
    cluster.kill(&[b]);
    super::survivors::take_over(cluster, a, &[])?;
    require_any_of(&cluster.pgraft(a, "machine list")?, &["membership\t1.2.0"])?;
    cluster.start(b)?;
    cluster.wait_until("it knows of the take-over", |it| it.status_of(b).membership.replaced)?;
    cluster.pgraft(a, &format!("failover rejoin n{b}"))?;
    cluster.pgraft(a, &format!("failover role n{b} voter"))?;
    cluster.heal_and_start_all()?;
    old.restart(cluster, a, Version::Old)
}
