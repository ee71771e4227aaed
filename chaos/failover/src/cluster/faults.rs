//! Faults of processes and of the network. Each is recorded in the history.

use std::fs::File;
use std::io::Write as _;
use std::process::ExitStatus;

use pgraft_judge::history::{EventKind, Fault};
use pgraft_servers::Process;
use pgraft_servers::network::{self, Line, PORT, Packets};

use super::{Cluster, seconds};

/// The packets between the nodes.
pub(crate) const RAFT: Packets = Packets::Port(PORT);
/// The packets of WAL, pulses, rewinds and copies.
pub(crate) const GATE: Packets = Packets::Port(PORT + 1);

/// Both directions of the links between two groups.
pub(crate) fn pairs(ones: &[u64], others: &[u64]) -> Vec<(u64, u64)> {
    let links = ones.iter().flat_map(|one| others.iter().map(move |other| (*one, *other)));
    links.filter(|(one, other)| one != other).flat_map(|(a, b)| [(a, b), (b, a)]).collect()
}

impl Cluster<'_> {
    /// Records a fault or an action in the history and in all logs, and returns the time.
    pub(crate) fn event(&mut self, says: &str) -> u64 {
        self.faults += 1;
        self.record(self.faults, true, says)
    }

    fn record(&self, number: usize, begins: bool, says: &str) -> u64 {
        let now_us = self.journal.now_us();
        for node in self.members.keys() {
            let log = File::options().create(true).append(true).open(self.log_file(*node));
            let line = format!("==== {}: {says}\n", seconds(now_us));
            let _only_a_help = log.and_then(|mut log| log.write_all(line.as_bytes()));
        }
        let fault = Fault { number: number as u64, begins, says: says.to_owned() };
        self.journal.note(EventKind::Fault(fault));
        now_us
    }

    /// Runs shell commands in the data directory of a server.
    pub(crate) fn shell(&mut self, node: u64, line: &str) -> Result<String, String> {
        self.event(&format!("on n{node}: {line}"));
        self.site.shell(&format!("cd \"$PGDATA\"; {line}"), &self.members[&node].pgdata)
    }

    /// The program `pgraft` of a running member.
    pub(crate) fn process(&self, node: u64) -> &Process {
        &self.processes[&node]
    }

    /// Kills all processes of these members at once, and returns the time. In a harsh scenario,
    /// their disks lose power.
    pub(crate) fn kill(&mut self, nodes: &[u64]) -> u64 {
        nodes.iter().for_each(|node| self.process(*node).suspend());
        let at_us = self.event(&format!("kill {nodes:?}"));
        nodes.iter().for_each(|node| self.cut_power(*node));
        at_us
    }

    pub(crate) fn runs(&self, node: u64) -> bool {
        self.processes.contains_key(&node)
    }

    pub(crate) fn kill_if_running(&mut self, node: u64) {
        self.processes.remove(&node);
    }

    /// Suspends all processes of a member, and returns the time.
    pub(crate) fn freeze(&mut self, node: u64) -> u64 {
        self.process(node).suspend();
        self.event(&format!("freeze n{node}"))
    }

    pub(crate) fn thaw(&mut self, node: u64) {
        self.event(&format!("thaw n{node}"));
        self.process(node).resume();
    }

    /// Stops a member as systemd does, and waits for its end.
    pub(crate) fn stop(&mut self, node: u64) -> Result<(), String> {
        self.event(&format!("stop n{node}"));
        self.process(node).signal(libc::SIGTERM);
        let status = self.wait_for_end(node)?;
        status.success().then_some(()).ok_or(format!("n{node} has stopped with {status}"))
    }

    /// Waits until a member ends by itself.
    pub(crate) fn wait_for_end(&mut self, node: u64) -> Result<ExitStatus, String> {
        let mut process = self.release(node);
        self.wait(&format!("n{node} ends"), |_| process.status())
    }

    /// Gives the process of a member to the caller, so that its end is no failure.
    pub(crate) fn release(&mut self, node: u64) -> Process {
        self.processes.remove(&node).expect("it was started")
    }

    /// Drops packets from the first to the second node of each pair. Returns a number for `heal`.
    pub(crate) fn cut(
        &mut self,
        pairs: Vec<(u64, u64)>,
        packets: Packets,
    ) -> Result<usize, String> {
        let (number, says) = (self.faults + 1, format!("cut {pairs:?}, packets: {packets:?}"));
        self.cuts.push(number);
        self.site.network.borrow_mut().cut_only(number, pairs, packets)?;
        self.event(&says);
        Ok(number)
    }

    /// Cuts a server off from all members, but not from the clients.
    pub(crate) fn isolate(&mut self, node: u64) -> Result<usize, String> {
        let all: Vec<u64> = self.members.keys().copied().collect();
        self.cut(pairs(&[node], &all), Packets::All)
    }

    /// Lets each connection of a gate to this server hang after a number of bytes.
    pub(crate) fn stall(&mut self, from: &[u64], to: u64, bytes: u64) -> Result<usize, String> {
        let pairs = from.iter().map(|from| (*from, to)).collect();
        self.cut(pairs, Packets::PortAfter(PORT + 1, bytes))
    }

    pub(crate) fn heal(&mut self, cut: usize) -> Result<(), String> {
        self.cuts.retain(|other| *other != cut);
        self.record(cut, false, "heal a cut");
        self.site.network.borrow_mut().heal(cut)
    }

    /// Drops this share of the packets between all members.
    pub(crate) fn lose_packets(&mut self, permille: u32) -> Result<(), String> {
        self.event(&format!("lose {permille} of 1000 packets"));
        self.site.network.borrow_mut().set_packet_loss(permille)
    }

    /// Makes the link of a member slow, also for the clients.
    pub(crate) fn slow_link(&mut self, node: u64, kbit_per_second: u32) -> Result<(), String> {
        network::limit_rate(node, Some(kbit_per_second))?;
        self.event(&format!("limit the link of n{node} to {kbit_per_second} kbit/s"));
        self.slow.retain(|other| *other != node);
        self.slow.push(node);
        Ok(())
    }

    pub(crate) fn end_slow_links(&mut self) -> Result<(), String> {
        std::mem::take(&mut self.slow).into_iter().try_for_each(|node| {
            self.event(&format!("end the limit of n{node}"));
            network::limit_rate(node, None)
        })
    }

    /// Gives the cluster another line than its usual one.
    pub(crate) fn change_line(&mut self, line: &Line) -> Result<(), String> {
        self.site.network.borrow_mut().set_line(line)?;
        self.event(&format!("{line:?}"));
        Ok(())
    }

    /// Cuts the line between the sites.
    pub(crate) fn cut_line(&mut self) -> Result<usize, String> {
        let (far, near): (Vec<u64>, Vec<u64>) =
            self.members.keys().partition(|node| self.line.far.contains(node));
        self.cut(pairs(&near, &far), Packets::All)
    }

    pub(crate) fn heal_all(&mut self) -> Result<(), String> {
        self.site.network.borrow_mut().set_line(&self.line)?;
        self.end_slow_links()?;
        self.site.network.borrow_mut().set_packet_loss(0)?;
        self.cuts.clone().into_iter().try_for_each(|cut| self.heal(cut))
    }

    /// Kills a server that will not return. The checkers ignore it.
    pub(crate) fn discard(&mut self, node: u64) {
        self.kill_if_running(node);
        self.monitors.remove(&node);
        self.members.remove(&node);
    }
}
