//! Carries out the faults of one round of the soak, and ends them.

use std::collections::BTreeSet;
use std::time::Duration;
use std::{fs, thread};

use pgraft_servers::Process;
use pgraft_servers::network::{Line, Packets};

use super::plan::{Fault, Kind};
use crate::cluster::{Cluster, GATE, POSTMASTER, RAFT, pairs};
use crate::scenarios::require;
use crate::scenarios::sites::{Place, moves};
use crate::site::at;

/// Parts of the titles of backends. Each server has the last one.
const BACKENDS: [&str; 5] =
    [": postgres postgres 10.", ": walsender", ": walreceiver", ": startup", ": checkpointer"];

/// How a fault ends.
enum End {
    Nothing,
    Start(Vec<u64>),
    Thaw(u64),
    Heal(usize),
    KeepPackets,
    FastLinks,
    UsualLine,
}

pub(super) struct Round<'a, 'b> {
    cluster: &'a mut Cluster<'b>,
    /// The server whose `pgraft run` must not end.
    spared: Option<u64>,
    /// The servers that are down, frozen or stopping. They get no second fault of a process.
    busy: BTreeSet<u64>,
    /// Servers that have got SIGTERM, and commands. Both can take until the other faults end.
    stopping: Vec<(u64, Process)>,
    commands: Vec<Process>,
    /// The commands that undo these commands.
    undoing: Vec<String>,
    /// The goal of a move, which the end of the round completes.
    goal: Option<Place>,
}

impl<'a, 'b> Round<'a, 'b> {
    pub(super) fn new(cluster: &'a mut Cluster<'b>, spared: Option<u64>) -> Self {
        let (stopping, commands, undoing) = Default::default();
        Round { cluster, spared, busy: BTreeSet::new(), stopping, commands, undoing, goal: None }
    }

    /// Returns when all servers work again.
    pub(super) fn run(mut self, faults: &[Fault]) -> Result<(), String> {
        let began_us = self.cluster.journal.now_us();
        let moments = faults.iter().enumerate();
        let mut moments: Vec<_> =
            moments.flat_map(|(index, it)| [(it.begin_ms, index), (it.end_ms, index)]).collect();
        moments.sort_unstable();
        let mut ends: Vec<Option<End>> = faults.iter().map(|_| None).collect();
        for (ms, index) in moments {
            let left_us = (began_us + ms * 1_000).saturating_sub(self.cluster.journal.now_us());
            thread::sleep(Duration::from_micros(left_us));
            self.cluster.until("the next fault", |_| true)?;
            match ends[index].take() {
                None => ends[index] = Some(self.begin(&faults[index])?),
                Some(end) => self.end(end)?,
            }
        }
        self.finish()
    }

    fn begin(&mut self, fault: &Fault) -> Result<End, String> {
        let mut servers = self.cluster.servers();
        let primary = self.cluster.journal.last_commit().map(|it| it.server);
        let first = servers.iter().position(|it| Some(*it) == primary).unwrap_or(0);
        // Each site has three servers.
        servers.chunks_mut(3).for_each(|site| site.rotate_left((first + fault.place) % 3));
        let site = (first / 3 + fault.place / 3) * 3 % servers.len();
        servers.rotate_left(site);
        let variant = fault.variant as usize;
        let (node, other) = (servers[0], servers[1 + variant % 2]);
        let all = pairs(&[node], &servers);
        let (links, packets) = match fault.kind {
            Kind::Isolate => (all, Packets::All),
            Kind::CutLink => (pairs(&[node], &[other]), Packets::All),
            Kind::CutGate => (all, GATE),
            Kind::CutRaft => (all, RAFT),
            Kind::CutOneWay => {
                (all.into_iter().skip(variant % 2).step_by(2).collect(), Packets::All)
            }
            Kind::SlowLink => {
                if let Err(why) = self.cluster.slow_link(node, 32 << (fault.variant % 6)) {
                    self.cluster.note(format!("SKIPPED: no slow link: {why}"));
                }
                return Ok(End::FastLinks);
            }
            Kind::CutLine => return self.cluster.cut_line().map(End::Heal),
            Kind::Distance => return Ok(self.lengthen_line(node, fault.variant)),
            Kind::LosePackets => {
                self.cluster.lose_packets(20 + fault.variant % 280)?;
                return Ok(End::KeepPackets);
            }
            _ => {
                servers.retain(|server| !self.busy.contains(server));
                return self.disturb(fault, &servers);
            }
        };
        self.cluster.cut(links, packets).map(End::Heal)
    }

    fn lengthen_line(&mut self, node: u64, variant: u32) -> End {
        let usual = &self.cluster.line.far;
        let line = Line {
            far: if usual.is_empty() { vec![node] } else { usual.clone() },
            round_trip: Duration::from_millis((20 + variant % 281).into()),
            kbit_per_second: [None, Some(10_000), Some(1_000)][variant as usize % 3],
        };
        if let Err(why) = self.cluster.change_line(&line) {
            self.cluster.note(format!("SKIPPED: no distance: {why}"));
        }
        End::UsualLine
    }

    /// Causes a fault of a process, on the first of these servers that may have it.
    fn disturb(&mut self, fault: &Fault, servers: &[u64]) -> Result<End, String> {
        let mortal = Vec::from_iter(servers.iter().copied().filter(|it| Some(*it) != self.spared));
        let (cluster, variant) = (&mut *self.cluster, fault.variant as usize);
        let Some(&node) = servers.first() else { return Ok(End::Nothing) };
        match (fault.kind, mortal.first().copied()) {
            (Kind::Kill(count), _) => return Ok(self.kill(count, servers, &mortal)),
            (Kind::Wipe, Some(node)) => {
                let (end, pgdata) =
                    (self.kill(1, servers, &mortal), &self.cluster.members[&node].pgdata);
                fs::remove_dir_all(pgdata).map_err(at(pgdata))?;
                // Otherwise the next power cut could bring a part of it back.
                let disk = fs::File::open(pgdata.with_file_name(""));
                disk.and_then(|disk| disk.sync_all()).map_err(at(pgdata))?;
                self.cluster.event(&format!("wipe the pgdata of n{node}"));
                return Ok(end);
            }
            (Kind::KillRun, Some(node)) => {
                cluster.event(&format!("kill only pgraft run of n{node}"));
                cluster.release(node).end(libc::SIGKILL);
                self.busy.insert(node);
                return Ok(End::Start(vec![node]));
            }
            (Kind::Terminate, Some(node)) => {
                cluster.event(&format!("stop n{node}"));
                cluster.process(node).signal(libc::SIGTERM);
                self.stopping.push((node, cluster.release(node)));
                self.busy.insert(node);
            }
            (Kind::KillPostmaster, _) => self.kill_titled(node, &[POSTMASTER]),
            (Kind::KillBackend, _) => self.kill_titled(node, &BACKENDS[variant % BACKENDS.len()..]),
            (Kind::Freeze, _) => {
                cluster.freeze(node);
                self.busy.insert(node);
                return Ok(End::Thaw(node));
            }
            (Kind::FreezeRun, _) => {
                cluster.process(node).signal(libc::SIGSTOP);
                cluster.event(&format!("freeze only pgraft run of n{node}"));
                self.busy.insert(node);
                return Ok(End::Thaw(node));
            }
            (Kind::Switch, _) => self.command(node, "switch", None)?,
            (Kind::Move, _) => {
                let goal = *self.goal.insert(Place::of_copies(cluster));
                self.command(node, &format!("switch --site {}", goal.name), None)?;
            }
            (Kind::Pause, _) => self.command(node, "pause", Some("resume"))?,
            (Kind::MakeCopy, _) => {
                let primary = cluster.journal.last_commit().map_or(0, |it| it.server);
                let role = format!("role n{}", cluster.others(primary)[variant % 2]);
                self.command(node, &format!("{role} copy"), Some(&format!("{role} voter")))?;
            }
            _ => {}
        }
        Ok(End::Nothing)
    }

    /// If the spared server is needed for this number, it loses only its PostgreSQL.
    fn kill(&mut self, count: usize, servers: &[u64], mortal: &[u64]) -> End {
        let killed = &mortal[..count.min(mortal.len())];
        self.cluster.kill(killed);
        self.busy.extend(killed);
        if let Some(spared) = self.spared.filter(|it| killed.len() < count && servers.contains(it))
        {
            self.kill_titled(spared, &[POSTMASTER]);
        }
        End::Start(killed.to_vec())
    }

    /// Kills the processes that have the first of these titles that occurs.
    fn kill_titled(&mut self, node: u64, titles: &[&str]) {
        let process = self.cluster.process(node);
        if let Some(title) = titles.iter().find(|it| process.signal_titled(it, libc::SIGKILL) > 0) {
            let name = if *title == POSTMASTER { ": postmaster" } else { title };
            self.cluster.event(&format!("kill on n{node}{name}"));
        }
    }

    /// The other faults may make the command fail.
    fn command(&mut self, node: u64, words: &str, undoing: Option<&str>) -> Result<(), String> {
        self.commands.push(self.cluster.begin_pgraft(node, &format!("failover {words}"))?);
        self.undoing.extend(undoing.map(|words| format!("failover {words}")));
        Ok(())
    }

    fn end(&mut self, end: End) -> Result<(), String> {
        match end {
            End::Nothing => Ok(()),
            End::Start(nodes) => nodes.into_iter().try_for_each(|node| {
                self.busy.remove(&node);
                self.cluster.start(node)
            }),
            End::Thaw(node) => {
                self.busy.remove(&node);
                self.cluster.thaw(node);
                Ok(())
            }
            End::Heal(cut) => self.cluster.heal(cut),
            End::FastLinks => self.cluster.end_slow_links(),
            End::UsualLine => self.cluster.change_line(&self.cluster.line.clone()),
            End::KeepPackets => self.cluster.lose_packets(0),
        }
    }

    fn finish(self) -> Result<(), String> {
        let Round { cluster, stopping, commands, undoing, goal, .. } = self;
        for (node, mut process) in stopping {
            let status = cluster.wait(&format!("n{node} ends"), |_| process.status())?;
            require(status.success(), &format!("n{node} has stopped with {status}"))?;
            cluster.start(node)?;
        }
        for mut process in commands {
            cluster.wait("a command ends", |_| process.status())?;
        }
        for words in undoing.into_iter().chain(goal.map(moves::words)) {
            cluster.event(&words);
            cluster.until(&format!("{words} succeeds"), |it| it.pgraft(1, &words).is_ok())?;
        }
        match goal {
            Some(site) => site.await_home(cluster).map(drop),
            None => cluster.recover().map(drop),
        }
    }
}
