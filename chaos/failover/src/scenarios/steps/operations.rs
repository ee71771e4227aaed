//! The operations whose steps get the faults. The cluster uses all features that add steps: an
//! archive, shared settings, slots, separate folders for the WAL, and the operator's commands.

use std::sync::{Arc, OnceLock};
use std::time::Duration;
use std::{fs, thread};

use pgraft_run_types::control::{self, Request, Response, Role};
use pgraft_servers::{PATIENCE, network, poll};

use super::super::rewind::diverge;
use super::super::{require, roles};
use crate::cluster::{Cluster, GATE, pairs};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Operation {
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

/// The role of a server before the operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Victim {
    Primary,
    Standby,
}

const ALL: [u64; 3] = [1, 2, 3];
const COMMAND_LIMIT: Duration = Duration::from_secs(900);
/// What a service manager waits before it starts a program again.
const RESTART_US: u64 = 1_000_000;

pub(super) fn set_up(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let hosts = [1, 2].map(network::host).join(",");
    let source = format!("host={hosts} user=postgres target_session_attrs=read-write");
    let init = "initdb -U postgres --wal-segsize=1 --no-sync --locale=C -A trust";
    cluster.member(1).flags.push(format!("--init-command={init}"));
    let copy = format!("--copy-command=pg_basebackup -d '{source}' -c fast -N -D $PGDATA");
    cluster.member(3).flags.push(copy);
    for member in cluster.members.values_mut() {
        member.has_points = true;
        member.bindir = cluster.site.installation.programs().to_owned();
        member.settings.extend([
            "archive_mode=on",
            "archive_command=true",
            "wal_level=logical",
            "wal_keep_size=16MB",
        ]);
    }
    empty_standbys(cluster)?;
    let primary = cluster.found()?;
    cluster.slow_clients_down();
    cluster.sql(primary, "SELECT pg_create_physical_replication_slot('theirs')")?;
    cluster.pgraft(primary, "config set work_mem=5MB").map(drop)
}

fn in_home(cluster: &Cluster<'_>, node: u64, line: &str) -> Result<(), String> {
    cluster.site.shell(&format!("cd $PGDATA; {line}"), &cluster.members[&node].home).map(drop)
}

fn empty_standbys(cluster: &Cluster<'_>) -> Result<(), String> {
    let line = "rm -rf pgdata* wal*; mkdir -m 700 pgdata wal; ln -s $PWD/wal pgdata/pg_wal";
    [2, 3].into_iter().try_for_each(|node| in_home(cluster, node, line))
}

/// Leaves only the data directory of the first server.
fn dissolve(cluster: &mut Cluster<'_>) -> Result<(), String> {
    ALL.into_iter().for_each(|node| cluster.kill_if_running(node));
    for node in ALL {
        in_home(cluster, node, "cd node; find . -mindepth 1 ! -path './code*' -delete")?;
    }
    empty_standbys(cluster)
}

impl Operation {
    pub(super) fn cost(self) -> u8 {
        match self {
            Switchover | Takeover | RestartOfPrimary | RestartOfStandby => 0,
            Rewind | Copy | CopyByCommand => 1,
            LowerLimit => 2,
            Release | Bootstrap => 3,
            EmptyBootstrap => 4,
        }
    }

    pub(super) fn victims(self) -> &'static [Victim] {
        match self {
            Switchover | Copy | Rewind | Bootstrap => &[Victim::Standby, Victim::Primary],
            Takeover | RestartOfStandby | CopyByCommand => &[Victim::Standby],
            RestartOfPrimary | LowerLimit | Release | EmptyBootstrap => &[Victim::Primary],
        }
    }

    pub(super) fn prepare(self, cluster: &mut Cluster<'_>) -> Result<Going, String> {
        if matches!(self, Copy | CopyByCommand) || self.cost() > 2 {
            cluster.lead(1)?;
        }
        let primary = cluster.settle()?;
        let [mut a, mut b, mut c] = roles(cluster, primary);
        let began_us = cluster.journal.now_us();
        for node in ALL {
            let line = format!("echo {node} {began_us} | tee own.key log/own > other");
            in_home(cluster, node, &format!("cd pgdata; mkdir -p log; {line}"))?;
        }
        match self {
            CopyByCommand => (b, c) = (c, b),
            Takeover => drop(cluster.pgraft(a, &format!("failover prefer n{b}"))?),
            Rewind => (b, a) = (a, diverge(cluster, a)?.0),
            LowerLimit => {
                let lower = "SELECT current_setting('max_connections')::int - 1";
                let line = format!("config set max_connections={}", cluster.sql(a, lower)?);
                cluster.pgraft(a, &line)?;
            }
            Bootstrap => dissolve(cluster)?,
            EmptyBootstrap => {
                cluster.stop_clients();
                dissolve(cluster)?;
                in_home(cluster, 1, "mv pgdata kept")?;
            }
            _ => {}
        }
        Ok(Going { operation: self, servers: [a, b, c], began_us, answer: None, due_us: [0; 3] })
    }
}

/// One run of an operation.
pub(super) struct Going {
    operation: Operation,
    /// The primary, the standby that takes part, and the other one.
    servers: [u64; 3],
    began_us: u64,
    /// That of the operator's command, if there is one.
    answer: Option<Arc<OnceLock<Result<String, String>>>>,
    /// When each server is started again.
    due_us: [u64; 3],
}

impl Going {
    pub(super) fn server(&self, victim: Victim) -> u64 {
        self.servers[victim as usize]
    }

    pub(super) fn begin(&mut self, cluster: &mut Cluster<'_>) -> Result<(), String> {
        let ([a, b, c], name) = (self.servers, |node| format!("n{node}"));
        let (on, request) = match self.operation {
            Switchover => (c, Request::Switch { to: Some(name(b)), wait: true }),
            RestartOfPrimary | LowerLimit => (c, Request::Restart(name(a))),
            RestartOfStandby => (c, Request::Restart(name(b))),
            Copy | CopyByCommand => (c, Request::Reinit(name(b))),
            Release => (a, Request::Release),
            Takeover => {
                // So the chosen standby has the most WAL.
                cluster.cut(pairs(&[a], &[c]), GATE)?;
                let at_us = cluster.kill(&[a]) + (cluster.takeover_time() - 3) * RESTART_US;
                self.due_us[a as usize - 1] = at_us;
                return cluster.heal_all();
            }
            Rewind => return cluster.heal_all(),
            Bootstrap | EmptyBootstrap => return cluster.start_all(),
        };
        let (folder, answer) =
            (cluster.members[&on].data_dir.clone(), Arc::clone(self.answer.insert(Arc::default())));
        thread::spawn(move || {
            answer.set(match control::ask(&folder, &request, COMMAND_LIMIT) {
                Ok(Response::Done { message, .. }) => Ok(message),
                other => Err(format!("{other:?}")),
            })
        });
        Ok(())
    }

    /// `None` while the command runs.
    pub(super) fn answer(&self) -> Option<Result<String, String>> {
        self.answer.as_ref().map_or(Some(Ok(String::new())), |it| it.get().cloned())
    }

    /// Waits for a condition, and starts each server again that has ended.
    pub(super) fn wait(
        &mut self,
        cluster: &mut Cluster<'_>,
        limit: Duration,
        mut holds: impl FnMut(&Cluster<'_>, &Going) -> bool,
    ) -> bool {
        let probe = || {
            let now_us = cluster.journal.now_us();
            for (node, due_us) in ALL.into_iter().zip(&mut self.due_us) {
                if cluster.has_just_ended(node) {
                    *due_us = now_us + RESTART_US;
                } else if (1..=now_us).contains(due_us) && cluster.start(node).is_ok() {
                    *due_us = 0;
                }
            }
            holds(cluster, self).then_some(()).or_else(|| {
                thread::sleep(Duration::from_millis(80));
                None
            })
        };
        poll(limit, probe).is_some()
    }

    /// Whether the command has ended, and all servers work or the primary is released.
    pub(super) fn is_over(&self, cluster: &Cluster<'_>) -> bool {
        let (has_answer, all) = (self.answer().is_some(), ALL.map(|node| cluster.own(node)));
        let works = |it: &control::Server| {
            it.open
                && it.fit
                && it.voter
                && it.timeline == all[0].timeline
                && matches!(it.role, Role::Primary | Role::Standby)
        };
        has_answer && (all[0].role == Role::Released || all.iter().all(works))
    }

    /// Whether two servers could take commits without this one.
    pub(super) fn can_spare(&self, cluster: &Cluster<'_>, node: u64) -> bool {
        let others = cluster.others(node);
        let view = cluster.view(others[0]);
        let is_needed =
            view.standbys_needed == 0 && cluster.appointed(others[0]).unwrap_or(1) == node;
        let is_filling = others.iter().any(|it| cluster.own(*it).blank);
        self.operation != EmptyBootstrap && !is_needed && !is_filling
    }

    pub(super) fn finish(&mut self, cluster: &mut Cluster<'_>) -> Result<(), String> {
        let is_over = self.wait(cluster, PATIENCE, |it, going| going.is_over(it));
        require(is_over, &format!("the cluster does not recover\n{}", cluster.state()))
    }

    /// Checks the files of the user, and gives the cluster its usual state again.
    pub(super) fn clean_up(&mut self, cluster: &mut Cluster<'_>) -> Result<(), String> {
        let kept = match self.operation {
            EmptyBootstrap => &[][..],
            Bootstrap => &ALL[..1],
            _ => &ALL,
        };
        for node in kept {
            let (home, text) = (&cluster.members[node].home, format!("{node} {}\n", self.began_us));
            let has = |path: &str| fs::read_to_string(home.join(path)).is_ok_and(|it| it == text);
            require(
                has("pgdata/own.key") && has("pgdata/log/own"),
                &format!("n{node} has lost an own file"),
            )?;
            // pg_rewind replaces a file that no setting names.
            let is_copied =
                matches!(self.operation, Copy | CopyByCommand) && *node == self.servers[1];
            let is_kept = has("pgdata.pgraft-old/other")
                || (has("pgdata/other") && !matches!(self.answer(), Some(Ok(_))));
            require(!is_copied || is_kept, &format!("the old files of n{node} are not aside"))?;
        }
        if self.operation == EmptyBootstrap {
            dissolve(cluster)?;
            in_home(cluster, 1, "rm -r pgdata; mv kept pgdata")?;
        } else if cluster.own(1).role == Role::Released {
            dissolve(cluster)?;
        } else {
            require(!cluster.view(1).paused, "the failover stays paused")?;
        }
        cluster.start_all()?;
        self.finish(cluster)?;
        if self.operation == EmptyBootstrap {
            cluster.start_clients(&ALL);
            cluster.slow_clients_down();
        }
        if self.operation == Takeover {
            cluster.until("nobody is preferred", |it| it.pgraft(1, "failover prefer").is_ok())?;
        }
        cluster.commit(1)
    }
}
