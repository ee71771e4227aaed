//! The faults that a scenario can cause: it kills, freezes and stops processes, and cuts or slows
//! the network. Faults are recorded in the history and in the members' logs. Returned times are
//! microseconds since the scenario began.
//!
//! The *gate* is the proxy in `pgraft run` that carries all replication. The *line* is the network
//! link between the *home* site, which has the primary, and the *far* site.

use std::fs::File;
use std::io::Write as _;
use std::process::ExitStatus;

use pgraft_judge::history::{EventKind, Fault};
use pgraft_servers::Process;
use pgraft_servers::network::{self, Line, PORT, Packets};

use super::{Cluster, format_seconds};

/// Whether a record is about the beginning or the end of a fault.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Edge {
    Begin,
    End,
}

/// The packets between the Raft nodes.
pub(crate) const RAFT: Packets = Packets::Port(PORT);
/// The packets between the gates: WAL, the primary's heartbeats, rewinds and base backups.
pub(crate) const GATE: Packets = Packets::Port(PORT + 1);

/// Both directions of the links between two groups.
pub(crate) fn links_between(ones: &[u64], others: &[u64]) -> Vec<(u64, u64)> {
    let links = ones.iter().flat_map(|one| others.iter().map(move |other| (*one, *other)));
    links.filter(|(one, other)| one != other).flat_map(|(a, b)| [(a, b), (b, a)]).collect()
}

impl Cluster<'_> {
    /// Records a fault or an action in the history and in all logs, and returns the time.
    pub(crate) fn record_event(&mut self, says: &str) -> u64 {
        self.faults += 1;
        self.record(self.faults, Edge::Begin, says)
    }

    fn record(&self, number: usize, edge: Edge, says: &str) -> u64 {
        let now_us = self.journal.now_us();
        for node in self.members.keys() {
            let log = File::options().create(true).append(true).open(self.log_file(*node));
            let line = format!("==== {}: {says}\n", format_seconds(now_us));
            let _only_a_help = log.and_then(|mut log| log.write_all(line.as_bytes()));
        }
        let fault =
            Fault { number: number as u64, begins: edge == Edge::Begin, says: says.to_owned() };
        self.journal.note(EventKind::Fault(fault));
        now_us
    }

    /// Runs shell commands in the data directory of a server.
    pub(crate) fn shell(&mut self, node: u64, line: &str) -> Result<String, String> {
        self.record_event(&format!("on n{node}: {line}"));
        self.testbed.shell(&format!("cd \"$PGDATA\"; {line}"), &self.members[&node].pgdata)
    }

    /// The program `pgraft` of a running member.
    pub(crate) fn process(&self, node: u64) -> &Process {
        &self.processes[&node]
    }

    /// Kills all processes of these members at once, and returns the time. In a scenario with real
    /// power cuts, their disks also lose all writes that were not synced.
    pub(crate) fn kill(&mut self, nodes: &[u64]) -> u64 {
        nodes.iter().for_each(|node| self.process(*node).suspend());
        let at_us = self.record_event(&format!("kill {nodes:?}"));
        nodes.iter().for_each(|node| self.cut_power(*node));
        at_us
    }

    pub(crate) fn is_running(&self, node: u64) -> bool {
        self.processes.contains_key(&node)
    }

    /// Kills the processes of a member by dropping their handle. Its disks keep their power.
    pub(crate) fn kill_if_running(&mut self, node: u64) {
        self.processes.remove(&node);
    }

    /// Suspends all processes of a member, and returns the time.
    pub(crate) fn freeze(&mut self, node: u64) -> u64 {
        self.process(node).suspend();
        self.record_event(&format!("freeze n{node}"))
    }

    pub(crate) fn thaw(&mut self, node: u64) {
        self.record_event(&format!("thaw n{node}"));
        self.process(node).resume();
    }

    /// Stops a member as systemd does, and waits for its end.
    pub(crate) fn stop(&mut self, node: u64) -> Result<(), String> {
        self.record_event(&format!("stop n{node}"));
        self.process(node).signal(libc::SIGTERM);
        let status = self.wait_for_end(node)?;
        status.success().then_some(()).ok_or(format!("n{node} has stopped with {status}"))
    }

    /// Waits until a member ends by itself.
    pub(crate) fn wait_for_end(&mut self, node: u64) -> Result<ExitStatus, String> {
        let mut process = self.take_process(node);
        self.wait_for(&format!("n{node} ends"), |_| process.status())
    }

    /// Gives the process of a member to the caller, so that its end is no failure.
    pub(crate) fn take_process(&mut self, node: u64) -> Process {
        self.processes.remove(&node).expect("it was started")
    }

    /// Drops packets from the first to the second node of each pair. Returns a number for `heal`.
    pub(crate) fn cut_links(
        &mut self,
        pairs: Vec<(u64, u64)>,
        packets: Packets,
    ) -> Result<usize, String> {
        // A cut has the number that `record_event` gives to its event below.
        let number = self.faults + 1;
        let says = format!("cut {pairs:?}, packets: {packets:?}");
        self.cuts.push(number);
        self.testbed.network.borrow_mut().cut_only(number, pairs, packets)?;
        self.record_event(&says);
        Ok(number)
    }

    /// Cuts a server off from all members, but not from the clients.
    pub(crate) fn isolate(&mut self, node: u64) -> Result<usize, String> {
        let all: Vec<u64> = self.members.keys().copied().collect();
        self.cut_links(links_between(&[node], &all), Packets::All)
    }

    /// Lets each connection of a gate to this server hang after a number of bytes.
    pub(crate) fn stall_gate_after(
        &mut self,
        from: &[u64],
        to: u64,
        bytes: u64,
    ) -> Result<usize, String> {
        let pairs = from.iter().map(|from| (*from, to)).collect();
        self.cut_links(pairs, Packets::PortAfter(PORT + 1, bytes))
    }

    pub(crate) fn heal(&mut self, cut: usize) -> Result<(), String> {
        self.cuts.retain(|other| *other != cut);
        self.record(cut, Edge::End, "heal a cut");
        self.testbed.network.borrow_mut().heal(cut)
    }

    /// Drops this share of the packets between all members.
    pub(crate) fn lose_packets(&mut self, permille: u32) -> Result<(), String> {
        self.record_event(&format!("lose {permille} of 1000 packets"));
        self.testbed.network.borrow_mut().set_packet_loss(permille)
    }

    /// Makes the link of a member slow, also for the clients.
    pub(crate) fn slow_link(&mut self, node: u64, kbit_per_second: u32) -> Result<(), String> {
        network::limit_rate(node, Some(kbit_per_second))?;
        self.record_event(&format!("limit the link of n{node} to {kbit_per_second} kbit/s"));
        self.slow_links.retain(|other| *other != node);
        self.slow_links.push(node);
        Ok(())
    }

    pub(crate) fn end_slow_links(&mut self) -> Result<(), String> {
        std::mem::take(&mut self.slow_links).into_iter().try_for_each(|node| {
            self.record_event(&format!("end the limit of n{node}"));
            network::limit_rate(node, None)
        })
    }

    /// Changes the latency and bandwidth between the sites, until [`Cluster::heal_all`].
    pub(crate) fn change_line(&mut self, line: &Line) -> Result<(), String> {
        self.testbed.network.borrow_mut().set_line(line)?;
        self.record_event(&format!("{line:?}"));
        Ok(())
    }

    /// Cuts the line between the sites.
    pub(crate) fn cut_between_sites(&mut self) -> Result<usize, String> {
        let (far, near): (Vec<u64>, Vec<u64>) =
            self.members.keys().partition(|node| self.line.far.contains(node));
        self.cut_links(links_between(&near, &far), Packets::All)
    }

    /// Ends all faults of the network.
    pub(crate) fn heal_all(&mut self) -> Result<(), String> {
        self.testbed.network.borrow_mut().set_line(&self.line)?;
        self.end_slow_links()?;
        self.testbed.network.borrow_mut().set_packet_loss(0)?;
        self.cuts.clone().into_iter().try_for_each(|cut| self.heal(cut))
    }

    /// Kills a server that will not return. The checkers ignore it.
    pub(crate) fn kill_and_forget(&mut self, node: u64) {
        self.kill_if_running(node);
        self.monitors.remove(&node);
        self.members.remove(&node);
    }
}
