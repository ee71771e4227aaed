//! The operations, such as a switchover or a rewind, during which the scenarios `steps` and
//! `all-steps` inject faults into single I/O steps of `pgraft run`. Each is prepared, begun,
//! awaited and cleaned up, so that one cluster serves all cases.
//!
//! The cluster uses all features that add steps: an archive, shared settings, slots, separate
//! folders for the WAL, and the operator's commands.
//!
//! A server is *open* while it accepts clients, *fit* if it could be the primary, and a *voter* if
//! it counts for commits. A *blank* server may lack commits, so it does not count until it has
//! caught up. In the code, `a` is the primary at the start, `b` is the standby that takes part in
//! the operation, and `c` is the other one.

use std::sync::{Arc, OnceLock};
use std::time::Duration;
use std::{fs, thread};

use pgraft_run_types::control::{self, Request, Response};
use pgraft_run_types::fence::{MARKER, RELEASED};
use pgraft_run_types::status::{Role, ServerStatus};
use pgraft_servers::{PATIENCE, network, poll};

use super::super::rewind::fail_over_with_diverged_wal;
use super::super::{primary_and_standbys, require};
use crate::cluster::{Cluster, GATE, links_between};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Operation {
    Switchover,
    /// A failover after a kill of the primary.
    Takeover,
    RestartOfPrimary,
    RestartOfStandby,
    Rewind,
    /// `reinit` replaces a standby's data directory with `pg_basebackup`.
    Copy,
    /// `reinit` does so with the `--copy-command` of n3.
    CopyByCommand,
    /// The primary restarts with a lower `max_connections`.
    LowerLimit,
    /// The primary leaves the cluster, to become an ordinary server.
    Release,
    /// A new cluster starts from the data directory of n1.
    Bootstrap,
    /// A new cluster starts with `initdb`.
    EmptyBootstrap,
}
use Operation::*;

pub(super) const OPERATIONS: [Operation; 11] = [
    Switchover,
    Takeover,
    RestartOfPrimary,
    RestartOfStandby,
    Rewind,
    Copy,
    CopyByCommand,
    LowerLimit,
    Release,
    Bootstrap,
    EmptyBootstrap,
];

/// The server that gets the fault, by its role before the operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Victim {
    Primary,
    Standby,
}

const ALL: [u64; 3] = [1, 2, 3];
const COMMAND_LIMIT: Duration = Duration::from_secs(900);
/// What a service manager waits before it starts a program again.
const RESTART_US: u64 = 1_000_000;

/// Starts the cluster with all those features.
pub(super) fn set_up(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let hosts = [1, 2].map(network::host).join(",");
    let source = format!("host={hosts} user=postgres target_session_attrs=read-write");
    let init = "initdb -U postgres --wal-segsize=1 --no-sync --locale=C -A trust";
    cluster.member(1).flags.push(format!("--init-command={init}"));
    let copy = format!("--copy-command=pg_basebackup -d '{source}' -c fast -N -D $PGDATA");
    cluster.member(3).flags.push(copy);
    for member in cluster.members.values_mut() {
        member.has_fault_points = true;
        member.bindir = cluster.testbed.installation.programs().to_owned();
        member.settings.extend([
            "archive_mode=on",
            "archive_command=true",
            "wal_level=logical",
            "wal_keep_size=16MB",
        ]);
    }
    empty_standbys(cluster)?;
    let primary = cluster.bootstrap_without_template()?;
    cluster.slow_clients_down();
    cluster.sql(primary, "SELECT pg_create_physical_replication_slot('theirs')")?;
    cluster.pgraft(primary, "config set work_mem=5MB").map(drop)
}

/// Runs shell commands in the server's home, which holds `pgdata` and pgraft's folder `node`. The
/// home is passed in the variable `PGDATA`.
fn shell_in_home(cluster: &Cluster<'_>, node: u64, line: &str) -> Result<(), String> {
    cluster.testbed.shell(&format!("cd $PGDATA; {line}"), &cluster.members[&node].home).map(drop)
}

/// Gives n2 and n3 an empty data directory, whose `pg_wal` links to a separate folder.
fn empty_standbys(cluster: &Cluster<'_>) -> Result<(), String> {
    let line = "rm -rf pgdata* wal*; mkdir -m 700 pgdata wal; ln -s $PWD/wal pgdata/pg_wal";
    [2, 3].into_iter().try_for_each(|node| shell_in_home(cluster, node, line))
}

/// Kills all servers, and leaves only the data directory of the first one.
fn delete_cluster(cluster: &mut Cluster<'_>) -> Result<(), String> {
    ALL.into_iter().for_each(|node| cluster.kill_if_running(node));
    for node in ALL {
        // `code` only caches compiled modules, which take seconds to make again.
        shell_in_home(cluster, node, "cd node; find . -mindepth 1 ! -path './code*' -delete")?;
    }
    empty_standbys(cluster)
}

/// Deletes the cluster, and marks the data directory of n1 as `pgraft failover release` does.
/// Without that consent, a former member founds no cluster.
fn delete_cluster_with_consent(cluster: &mut Cluster<'_>) -> Result<(), String> {
    delete_cluster(cluster)?;
    shell_in_home(cluster, 1, &format!("cd pgdata; touch {RELEASED}; rm {MARKER}"))
}

impl Operation {
    /// Ranks the operations by the time that they take.
    pub(super) fn cost(self) -> u8 {
        match self {
            Switchover | Takeover | RestartOfPrimary | RestartOfStandby => 0,
            Rewind | Copy | CopyByCommand => 1,
            LowerLimit => 2,
            Release | Bootstrap => 3,
            EmptyBootstrap => 4,
        }
    }

    /// The servers that have steps in this operation.
    pub(super) fn victims(self) -> &'static [Victim] {
        match self {
            Switchover | Copy | Rewind | Bootstrap => &[Victim::Standby, Victim::Primary],
            Takeover | RestartOfStandby | CopyByCommand => &[Victim::Standby],
            RestartOfPrimary | LowerLimit | Release | EmptyBootstrap => &[Victim::Primary],
        }
    }

    /// Brings the cluster into the state just before the operation.
    pub(super) fn prepare(self, cluster: &mut Cluster<'_>) -> Result<OperationRun, String> {
        // These need fixed roles: n1 bootstraps, and only n3 has a `--copy-command`.
        if matches!(self, Copy | CopyByCommand | Release | Bootstrap | EmptyBootstrap) {
            cluster.make_primary(1)?;
        }
        let primary = cluster.wait_until_stable()?;
        let [mut a, mut b, mut c] = primary_and_standbys(cluster, primary);
        let began_us = cluster.journal.now_us();
        // These files stand for those of the user. `clean_up` checks that they have survived.
        for node in ALL {
            let line = format!("echo {node} {began_us} | tee own.key log/own > other");
            shell_in_home(cluster, node, &format!("cd pgdata; mkdir -p log; {line}"))?;
        }
        match self {
            // Make n3 the standby that takes part.
            CopyByCommand => (b, c) = (c, b),
            Takeover => drop(cluster.pgraft(a, &format!("failover prefer n{b}"))?),
            Rewind => {
                // The old primary becomes the standby. It stays isolated until `begin`.
                let (new_primary, _cut) = fail_over_with_diverged_wal(cluster, a)?;
                b = a;
                a = new_primary;
            }
            LowerLimit => {
                let lower = "SELECT current_setting('max_connections')::int - 1";
                let line = format!("config set max_connections={}", cluster.sql(a, lower)?);
                cluster.pgraft(a, &line)?;
            }
            Bootstrap => delete_cluster_with_consent(cluster)?,
            EmptyBootstrap => {
                cluster.stop_clients();
                delete_cluster_with_consent(cluster)?;
                // `clean_up` puts this database back, since it has the clients' commits.
                shell_in_home(cluster, 1, "mv pgdata kept")?;
            }
            _ => {}
        }
        Ok(OperationRun {
            operation: self,
            servers: [a, b, c],
            began_us,
            answer: None,
            restart_at_us: [None; 3],
        })
    }
}

/// One run of an operation.
pub(super) struct OperationRun {
    operation: Operation,
    /// The primary, the standby that takes part, and the other one.
    servers: [u64; 3],
    began_us: u64,
    /// The answer to the operator's command, if the operation has one.
    answer: Option<Arc<OnceLock<Result<String, String>>>>,
    /// When each server is started again, if a start is due.
    restart_at_us: [Option<u64>; 3],
}

impl OperationRun {
    pub(super) fn server(&self, victim: Victim) -> u64 {
        let [primary, standby, _] = self.servers;
        match victim {
            Victim::Primary => primary,
            Victim::Standby => standby,
        }
    }

    /// Starts the operation, and does not wait for it.
    pub(super) fn begin(&mut self, cluster: &mut Cluster<'_>) -> Result<(), String> {
        let [a, b, c] = self.servers;
        let name = |node| format!("n{node}");
        // `on` is the server that gets the operator's command.
        let (on, request) = match self.operation {
            Switchover => (c, Request::Switch { to: Some(name(b)), wait: true }),
            RestartOfPrimary | LowerLimit => (c, Request::Restart(name(a))),
            RestartOfStandby => (c, Request::Restart(name(b))),
            Copy | CopyByCommand => (c, Request::Reinit(name(b))),
            Release => (a, Request::Release),
            Takeover => {
                // Cut the replication to `c`, so that it cannot get ahead of the preferred `b`.
                cluster.cut_links(links_between(&[a], &[c]), GATE)?;
                // The primary returns one second after the standbys' `failover_after`.
                // `failover_wait_seconds` is 4 s longer than that setting, and `RESTART_US` is 1 s.
                let at_us = cluster.kill(&[a]) + (cluster.failover_wait_seconds() - 3) * RESTART_US;
                self.restart_at_us[a as usize - 1] = Some(at_us);
                return cluster.heal_all();
            }
            Rewind => return cluster.heal_all(),
            Bootstrap | EmptyBootstrap => return cluster.start_all(),
        };
        let folder = cluster.members[&on].data_dir.clone();
        let answer = Arc::clone(self.answer.insert(Arc::default()));
        thread::spawn(move || {
            answer.set(match control::ask(&folder, &request, COMMAND_LIMIT) {
                Ok(Response::Done { message, .. }) => Ok(message),
                other => Err(format!("{other:?}")),
            })
        });
        Ok(())
    }

    /// The result of the operator's command: `None` while it runs, and success if there is no
    /// command.
    pub(super) fn answer(&self) -> Option<Result<String, String>> {
        self.answer.as_ref().map_or(Some(Ok(String::new())), |it| it.get().cloned())
    }

    /// Waits for a condition, and starts each server again that has ended.
    pub(super) fn wait(
        &mut self,
        cluster: &mut Cluster<'_>,
        limit: Duration,
        mut holds: impl FnMut(&Cluster<'_>, &OperationRun) -> bool,
    ) -> bool {
        let probe = || {
            let now_us = cluster.journal.now_us();
            for (node, restart_at_us) in ALL.into_iter().zip(&mut self.restart_at_us) {
                if cluster.has_just_ended(node) {
                    *restart_at_us = Some(now_us + RESTART_US);
                } else if restart_at_us.is_some_and(|due_us| due_us <= now_us) {
                    let has_started = cluster.start(node).is_ok();
                    if has_started {
                        *restart_at_us = None;
                    }
                }
            }
            if holds(cluster, self) {
                return Some(());
            }
            thread::sleep(Duration::from_millis(80));
            None
        };
        poll(limit, probe).is_some()
    }

    /// Whether the command has ended, and all servers work on one timeline. After a `Release`, it
    /// is enough that n1 (`all[0]`) has left the cluster.
    pub(super) fn is_over(&self, cluster: &Cluster<'_>) -> bool {
        let has_answer = self.answer().is_some();
        let all = ALL.map(|node| cluster.status_of(node));
        let works = |it: &ServerStatus| {
            it.open
                && it.health.fit
                && it.membership.voter
                && it.wal.timeline == all[0].wal.timeline
                && matches!(it.role, Role::Primary | Role::Standby)
        };
        has_answer && (all[0].role == Role::Released || all.iter().all(works))
    }

    /// Whether the clients can expect commits from the other two servers while `node` has a fault.
    /// They never can in `EmptyBootstrap`, for which the clients are stopped.
    pub(super) fn can_spare(&self, cluster: &Cluster<'_>, node: u64) -> bool {
        let others = cluster.other_servers(node);
        let view = cluster.overview_on(others[0]);
        // If commits wait for no standby, only the primary is sure to have them all, so no other
        // server may replace it. Until a primary is appointed, n1 has that part.
        let is_needed =
            view.standbys_needed == 0 && cluster.appointed_primary(others[0]).unwrap_or(1) == node;
        let is_other_blank = others.iter().any(|it| cluster.status_of(*it).health.blank);
        self.operation != EmptyBootstrap && !is_needed && !is_other_blank
    }

    /// Waits until the operation is over, and fails if it never is.
    pub(super) fn finish(&mut self, cluster: &mut Cluster<'_>) -> Result<(), String> {
        let is_over = self.wait(cluster, PATIENCE, |it, running| running.is_over(it));
        require(is_over, &format!("the cluster does not recover\n{}", cluster.describe_servers()))
    }

    /// Checks the files of the user, and gives the cluster its usual state again.
    pub(super) fn clean_up(&mut self, cluster: &mut Cluster<'_>) -> Result<(), String> {
        // These servers have kept the data directory into which `prepare` wrote the files.
        let kept = match self.operation {
            EmptyBootstrap => &[][..],
            Bootstrap => &ALL[..1],
            _ => &ALL,
        };
        for node in kept {
            let home = &cluster.members[node].home;
            let text = format!("{node} {}\n", self.began_us);
            let has = |path: &str| fs::read_to_string(home.join(path)).is_ok_and(|it| it == text);
            require(
                has("pgdata/own.key") && has("pgdata/log/own"),
                &format!("n{node} has lost an own file"),
            )?;
            // `other` need not stay in place: pg_rewind replaces a file that no setting names. But
            // `reinit` must move it aside, or leave it where it was if the command fails.
            let is_copied =
                matches!(self.operation, Copy | CopyByCommand) && *node == self.servers[1];
            let is_kept = has("pgdata.pgraft-old/other")
                || (has("pgdata/other") && !matches!(self.answer(), Some(Ok(_))));
            require(!is_copied || is_kept, &format!("the old files of n{node} are not aside"))?;
        }
        if self.operation == EmptyBootstrap {
            delete_cluster(cluster)?;
            shell_in_home(cluster, 1, "rm -r pgdata; mv kept pgdata")?;
        } else if cluster.status_of(1).role == Role::Released {
            delete_cluster(cluster)?;
        } else {
            require(!cluster.overview_on(1).paused, "the failover stays paused")?;
        }
        cluster.start_all()?;
        self.finish(cluster)?;
        if self.operation == EmptyBootstrap {
            cluster.start_clients(&ALL);
            cluster.slow_clients_down();
        }
        // Without a name, `prefer` clears the preference that `prepare` has set.
        if self.operation == Takeover {
            cluster
                .wait_until("nobody is preferred", |it| it.pgraft(1, "failover prefer").is_ok())?;
        }
        cluster.wait_for_commits(1)
    }
}
