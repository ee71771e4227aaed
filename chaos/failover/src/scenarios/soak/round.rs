//! Carries out one round of the soak, the scenario with random faults. It begins and ends each
//! drawn fault at its time, so that faults overlap, and then waits until all servers work again.
//!
//! The *gate* is the proxy in `pgraft run` that carries all replication. The *line* is the network
//! link between the *home* site, which has the primary, and the *far* site. The role `copy` is an
//! asynchronous standby; a *voter* counts for commits and can be promoted.

use std::collections::BTreeSet;
use std::time::Duration;
use std::{fs, thread};

use pgraft_servers::Process;
use pgraft_servers::network::{Line, Packets};

use super::plan::{Fault, Kind};
use crate::cluster::{Cluster, GATE, POSTMASTER, RAFT, links_between};
use crate::scenarios::require;
use crate::scenarios::sites::{Site, moves};
use crate::testbed::at;

/// Sites have consecutive servers.
const SERVERS_PER_SITE: usize = 3;

/// Parts of the titles of backends; the first is a client's session. If a server lacks the drawn
/// one, the next is tried. Each server has the last one.
const BACKENDS: [&str; 5] =
    [": postgres postgres 10.", ": walsender", ": walreceiver", ": startup", ": checkpointer"];

/// How a fault ends.
enum End {
    Nothing,
    Start(Vec<u64>),
    Thaw(u64),
    Heal(usize),
    StopPacketLoss,
    FastLinks,
    UsualLine,
}

pub(super) struct Round<'a, 'b> {
    cluster: &'a mut Cluster<'b>,
    /// The server whose `pgraft run` must not end, because the soak watches that process for leaks.
    spared: Option<u64>,
    /// The servers that are down, frozen or stopping. They get no second fault of a process.
    busy: BTreeSet<u64>,
    /// The servers that have got SIGTERM. A stop can last until the other faults end, so only
    /// `finish` waits for it.
    stopping: Vec<(u64, Process)>,
    /// The `pgraft failover` commands that were started. `finish` waits for them, too.
    commands: Vec<Process>,
    /// The commands that the end of the round runs to undo the effects of `commands`.
    undo_commands: Vec<String>,
    /// The site to which a command moves the primary. The end of the round completes that move.
    move_target: Option<Site>,
}

impl<'a, 'b> Round<'a, 'b> {
    pub(super) fn new(cluster: &'a mut Cluster<'b>, spared: Option<u64>) -> Self {
        Round {
            cluster,
            spared,
            busy: BTreeSet::new(),
            stopping: Vec::new(),
            commands: Vec::new(),
            undo_commands: Vec::new(),
            move_target: None,
        }
    }

    /// Returns when all servers work again.
    pub(super) fn run(mut self, faults: &[Fault]) -> Result<(), String> {
        let began_us = self.cluster.journal.now_us();
        let moments = faults.iter().enumerate();
        let mut moments: Vec<_> =
            moments.flat_map(|(index, it)| [(it.begin_ms, index), (it.end_ms, index)]).collect();
        moments.sort_unstable();
        // Each fault has two moments. The first stores here how to end it, and the second does so.
        let mut ends: Vec<Option<End>> = faults.iter().map(|_| None).collect();
        for (ms, index) in moments {
            let left_us = (began_us + ms * 1_000).saturating_sub(self.cluster.journal.now_us());
            thread::sleep(Duration::from_micros(left_us));
            // This fails if a server has ended by itself.
            self.cluster.wait_until("the next fault", |_| true)?;
            match ends[index].take() {
                None => ends[index] = Some(self.begin(&faults[index])?),
                Some(end) => self.end(end)?,
            }
        }
        self.finish()
    }

    /// All servers, in the order in which a fault chooses its victims: its target, the others of
    /// that site, and then the other site. `target` is 0 for the primary, 1 and 2 for the next
    /// servers of its site, and 3 for the server at the primary's place in the other site.
    ///
    /// With six servers and n2 as the primary, target 1 gives `[3, 1, 2, 6, 4, 5]`, and target 3
    /// gives `[5, 6, 4, 2, 3, 1]`.
    fn servers_from_target(&self, target: usize) -> Vec<u64> {
        let mut servers = self.cluster.servers();
        let primary = self.cluster.journal.last_commit().map(|it| it.server);
        let primary_index = servers.iter().position(|it| Some(*it) == primary).unwrap_or(0);
        let index_in_site = (primary_index + target) % SERVERS_PER_SITE;
        servers.chunks_mut(SERVERS_PER_SITE).for_each(|site| site.rotate_left(index_in_site));
        let site = primary_index / SERVERS_PER_SITE + target / SERVERS_PER_SITE;
        let start_of_site = site * SERVERS_PER_SITE % servers.len();
        servers.rotate_left(start_of_site);
        servers
    }

    /// Begins a fault, and returns how to end it. The random `variant` decides its details.
    fn begin(&mut self, fault: &Fault) -> Result<End, String> {
        let mut servers = self.servers_from_target(fault.target);
        let variant = fault.variant as usize;
        let node = servers[0];
        let other = servers[1 + variant % 2];
        let all = links_between(&[node], &servers);
        let (links, packets) = match fault.kind {
            Kind::Isolate => (all, Packets::All),
            Kind::CutLink => (links_between(&[node], &[other]), Packets::All),
            Kind::CutGate => (all, GATE),
            Kind::CutRaft => (all, RAFT),
            Kind::CutOneWay => {
                // `all` alternates between outgoing and incoming links. Cut one of the two kinds.
                (all.into_iter().skip(variant % 2).step_by(2).collect(), Packets::All)
            }
            Kind::SlowLink => {
                // From 32 to 1,024 kbit/s.
                if let Err(why) = self.cluster.slow_link(node, 32 << (fault.variant % 6)) {
                    self.cluster.add_to_report(format!("SKIPPED: no slow link: {why}"));
                }
                return Ok(End::FastLinks);
            }
            Kind::CutLine => return self.cluster.cut_between_sites().map(End::Heal),
            Kind::Distance => return Ok(self.lengthen_line(node, fault.variant)),
            Kind::LosePackets => {
                // From 2 % to 30 % of the packets.
                self.cluster.lose_packets(20 + fault.variant % 280)?;
                return Ok(End::StopPacketLoss);
            }
            _ => {
                servers.retain(|server| !self.busy.contains(server));
                return self.begin_process_fault(fault, &servers);
            }
        };
        self.cluster.cut_links(links, packets).map(End::Heal)
    }

    /// Gives the line a round trip of 20 to 300 ms, and perhaps less bandwidth. Without sites,
    /// `node` is put behind such a line.
    fn lengthen_line(&mut self, node: u64, variant: u32) -> End {
        let usual = &self.cluster.line.far;
        let line = Line {
            far: if usual.is_empty() { vec![node] } else { usual.clone() },
            round_trip: Duration::from_millis((20 + variant % 281).into()),
            kbit_per_second: [None, Some(10_000), Some(1_000)][variant as usize % 3],
        };
        if let Err(why) = self.cluster.change_line(&line) {
            self.cluster.add_to_report(format!("SKIPPED: no distance: {why}"));
        }
        End::UsualLine
    }

    /// Causes a fault of a process, or runs a command, on the first of `servers`. A fault that ends
    /// `pgraft run` passes over the spared server. Nothing happens if no server is left.
    fn begin_process_fault(&mut self, fault: &Fault, servers: &[u64]) -> Result<End, String> {
        let killable =
            Vec::from_iter(servers.iter().copied().filter(|it| Some(*it) != self.spared));
        let cluster = &mut *self.cluster;
        let variant = fault.variant as usize;
        let Some(&node) = servers.first() else { return Ok(End::Nothing) };
        match (fault.kind, killable.first().copied()) {
            (Kind::Kill(count), _) => return Ok(self.kill(count, servers, &killable)),
            (Kind::Wipe, Some(node)) => {
                let end = self.kill(1, servers, &killable);
                let pgdata = &self.cluster.members[&node].pgdata;
                fs::remove_dir_all(pgdata).map_err(at(pgdata))?;
                // Sync the parent folder, or the next power cut could bring a part of it back.
                let disk = fs::File::open(pgdata.with_file_name(""));
                disk.and_then(|disk| disk.sync_all()).map_err(at(pgdata))?;
                self.cluster.record_event(&format!("wipe the pgdata of n{node}"));
                return Ok(end);
            }
            (Kind::KillRun, Some(node)) => {
                cluster.record_event(&format!("kill only pgraft run of n{node}"));
                cluster.take_process(node).end(libc::SIGKILL);
                self.busy.insert(node);
                return Ok(End::Start(vec![node]));
            }
            (Kind::Terminate, Some(node)) => {
                cluster.record_event(&format!("stop n{node}"));
                cluster.process(node).signal(libc::SIGTERM);
                self.stopping.push((node, cluster.take_process(node)));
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
                cluster.record_event(&format!("freeze only pgraft run of n{node}"));
                self.busy.insert(node);
                return Ok(End::Thaw(node));
            }
            (Kind::Switch, _) => self.command(node, "switch", None)?,
            (Kind::Move, _) => {
                let move_target = Site::remote(cluster);
                self.move_target = Some(move_target);
                self.command(node, &format!("switch --site {}", move_target.name), None)?;
            }
            (Kind::Pause, _) => self.command(node, "pause", Some("resume"))?,
            (Kind::MakeCopy, _) => {
                let primary = cluster.journal.last_commit().map_or(0, |it| it.server);
                let role = format!("role n{}", cluster.other_servers(primary)[variant % 2]);
                self.command(node, &format!("{role} copy"), Some(&format!("{role} voter")))?;
            }
            _ => {}
        }
        Ok(End::Nothing)
    }

    /// Kills `count` servers. If the spared server is needed for this number, it loses only its
    /// PostgreSQL.
    fn kill(&mut self, count: usize, servers: &[u64], killable: &[u64]) -> End {
        let killed = &killable[..count.min(killable.len())];
        self.cluster.kill(killed);
        self.busy.extend(killed);
        if let Some(spared) = self.spared
            && killed.len() < count
            && servers.contains(&spared)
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
            self.cluster.record_event(&format!("kill on n{node}{name}"));
        }
    }

    /// Starts `pgraft failover` with these words. Its result is ignored, because the other faults
    /// may make it fail.
    fn command(
        &mut self,
        node: u64,
        words: &str,
        undo_commands: Option<&str>,
    ) -> Result<(), String> {
        self.commands.push(self.cluster.spawn_pgraft(node, &format!("failover {words}"))?);
        self.undo_commands.extend(undo_commands.map(|words| format!("failover {words}")));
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
            End::StopPacketLoss => self.cluster.lose_packets(0),
        }
    }

    /// Waits for the stops and commands that still run, undoes the commands, and heals the cluster.
    fn finish(self) -> Result<(), String> {
        let Round { cluster, stopping, commands, undo_commands, move_target, .. } = self;
        for (node, mut process) in stopping {
            let status = cluster.wait_for(&format!("n{node} ends"), |_| process.status())?;
            require(status.success(), &format!("n{node} has stopped with {status}"))?;
            cluster.start(node)?;
        }
        for mut process in commands {
            cluster.wait_for("a command ends", |_| process.status())?;
        }
        for words in undo_commands.into_iter().chain(move_target.map(moves::move_command)) {
            cluster.record_event(&words);
            cluster.wait_until(&format!("{words} succeeds"), |it| it.pgraft(1, &words).is_ok())?;
        }
        match move_target {
            Some(site) => site.wait_until_home(cluster).map(drop),
            None => cluster.heal_and_start_all().map(drop),
        }
    }
}
