//! The network of real nodes: one network namespace per node, one bridge, and nftables rules that
//! drop packets without a reset. Everything is created inside namespaces of this program
//! ([`enter`]). So the network of the computer does not change, and the kernel removes everything
//! when the last process ends. A [`Line`] puts distance between two groups of nodes.

mod line;

use std::collections::{BTreeMap, BTreeSet};
use std::env;
use std::fmt::Write as _;
use std::fs;
use std::io::Write as _;
use std::os::unix::fs::MetadataExt as _;
use std::os::unix::process::CommandExt as _;
use std::path::PathBuf;
use std::process::{Command, Stdio};

use crate::process::run;
use line::Relay;
pub use line::{Line, exchange};

/// Environment variable with the network namespace in which the program was first started.
const OUTSIDE: &str = "PGRAFT_CHAOS_OUTSIDE";
/// The port for peers.
pub const PORT: u16 = 7400;
/// The address of this program in the network of the nodes.
const CLIENTS: &str = "10.0.0.254";
const SHARED_MEMORY: &str = "/dev/shm";

/// Restarts this program in new namespaces.
///
/// # Errors
/// If the computer does not allow it.
pub fn enter() -> Result<(), String> {
    let here = fs::read_link("/proc/self/ns/net").map_err(|error| format!("/proc: {error}"))?;
    if env::var_os(OUTSIDE).is_some_and(|outside| outside != here.as_os_str()) {
        return Ok(());
    }
    run(namespaces().arg("true"))
        .map_err(|why| format!("network namespaces cannot be created: {why}"))?;
    let program = env::current_exe().map_err(|error| format!("this program: {error}"))?;
    let mut again = namespaces();
    again.arg(program).args(env::args_os().skip(1)).env(OUTSIDE, here);
    Err(format!("cannot restart this program in new network namespaces: {}", again.exec()))
}

/// Tries everything that the network faults need. Call [`enter`] first.
///
/// # Errors
/// The first command that failed.
pub fn check() -> Result<(), String> {
    let mut network = Network::new()?;
    network.add(1)?;
    network.cut(0, vec![(2, 1)])?;
    network.set_packet_loss(1)
}

/// Whether this program runs as root. After [`enter`], it always does.
pub fn is_root() -> bool {
    fs::metadata("/proc/self").is_ok_and(|own| own.uid() == 0)
}

fn namespaces() -> Command {
    let mut command = Command::new("unshare");
    // A killed PostgreSQL leaves a System V segment, and Linux has only 4,096 of them.
    command.args(["--net", "--mount", "--ipc"]);
    // On Debian, the PATH of an ordinary user lacks the folder of `nft`.
    let mut path = env::var_os("PATH").unwrap_or_else(|| "/usr/bin:/bin".into());
    path.push(":/usr/sbin:/sbin");
    command.env("PATH", path);
    if !is_root() {
        command.args(["--user", "--map-root-user"]);
    }
    command
}

/// Which packets a cut link drops.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Packets {
    /// Every packet.
    All,
    /// Those of the TCP connections to this port, on either node.
    Port(u16),
    /// Like `Port`, but only after a connection has carried this number of bytes.
    PortAfter(u16, u64),
}

impl Packets {
    /// The conditions of nftables, of which a packet must meet one.
    fn conditions(self) -> Vec<String> {
        let (port, more) = match self {
            Packets::All => return vec![String::new()],
            Packets::Port(port) => (port, String::new()),
            Packets::PortAfter(port, bytes) => (port, format!("ct bytes > {bytes}")),
        };
        ["sport", "dport"].map(|end| format!("tcp {end} {port} {more}")).into()
    }
}

/// The bridge, the nodes and their cut links. The links to this program are never cut. A method
/// fails if `ip` or `nft` fails.
#[derive(Default)]
pub struct Network {
    /// The cut links of each fault, by its number. Packets from the first to the second node are
    /// dropped.
    cuts: BTreeMap<usize, Vec<(u64, u64, Packets)>>,
    lost_permille: u32,
    /// It starts with the first line.
    relay: Option<Relay>,
    /// The current nftables rules of each node.
    rules: BTreeMap<u64, String>,
    /// Whether a cut has dropped a packet; `None` without a cut. Set when the rules change.
    pub has_cut_packets: Option<bool>,
    /// Whether [`Network::set_packet_loss`] has dropped one.
    pub has_lost_packets: bool,
}

impl Network {
    /// Creates the bridge. Call [`enter`] first, and [`Network::remove`] before the next call.
    pub fn new() -> Result<Network, String> {
        // `ip netns` stores names in /run, so this program needs its own /run.
        run(Command::new("mount").args(["-t", "tmpfs", "pgraft", "/run"]))?;
        // Killed servers leave their shared memory. The mount must not hide the user's folders.
        let folders = [env::temp_dir(), env::current_dir().unwrap_or_default()];
        let mut paths = folders.map(PathBuf::into_os_string).into_iter().chain(env::args_os());
        if !paths.any(|path| path.to_string_lossy().contains(SHARED_MEMORY)) {
            run(Command::new("mount").args(["-t", "tmpfs", "pgraft", SHARED_MEMORY]))?;
        }
        ip("link add nodes type bridge")?;
        ip(&format!("address add {CLIENTS}/24 dev nodes"))?;
        ip("link set nodes up")?;
        Ok(Network::default())
    }

    /// Removes the bridge and the namespaces of the nodes.
    pub fn remove(&mut self) -> Result<(), String> {
        for node in std::mem::take(&mut self.rules).into_keys() {
            ip(&format!("link delete port{node}"))?;
            ip(&format!("netns delete n{node}"))?;
        }
        ip("link delete nodes").map(drop)
    }

    /// Adds a node to the bridge.
    pub fn add(&mut self, node: u64) -> Result<(), String> {
        ip(&format!("netns add n{node}"))?;
        ip(&format!("link add port{node} type veth peer name eth0 netns n{node}"))?;
        ip(&format!("link set port{node} master nodes"))?;
        ip(&format!("link set port{node} up"))?;
        let address = format!("address add {}/24 dev eth0", host(node));
        for words in ["link set lo up", &address, "link set eth0 up"] {
            run(within(node, "ip").args(words.split(' ')))?;
        }
        self.rules.insert(node, String::new());
        self.apply()
    }

    /// Drops all packets from the first to the second node of each pair.
    pub fn cut(&mut self, fault: usize, pairs: Vec<(u64, u64)>) -> Result<(), String> {
        self.cut_only(fault, pairs, Packets::All)
    }

    /// Like [`Network::cut`], for some of the packets.
    pub fn cut_only(
        &mut self,
        fault: usize,
        pairs: Vec<(u64, u64)>,
        packets: Packets,
    ) -> Result<(), String> {
        self.has_cut_packets.get_or_insert(false);
        self.cuts.insert(fault, pairs.into_iter().map(|(from, to)| (from, to, packets)).collect());
        self.apply()
    }

    /// Ends the cut with this number.
    pub fn heal(&mut self, fault: usize) -> Result<(), String> {
        self.cuts.remove(&fault);
        self.apply()
    }

    /// Drops this share of the packets between all nodes.
    pub fn set_packet_loss(&mut self, permille: u32) -> Result<(), String> {
        self.lost_permille = permille;
        self.apply()
    }

    /// Replaces the line; the default has no far nodes, and so ends it. Add all nodes first.
    pub fn set_line(&mut self, line: &Line) -> Result<(), String> {
        if self.relay.is_none() && !line.far.is_empty() {
            self.relay = Some(Relay::start(self.rules.keys().copied().collect())?);
        }
        self.relay.iter().try_for_each(|relay| relay.set(line))
    }

    /// The number of packets that all lines have carried.
    pub fn delayed_packets(&self) -> u64 {
        self.relay.as_ref().map_or(0, Relay::packets)
    }

    fn apply(&mut self) -> Result<(), String> {
        let nodes: Vec<u64> = self.rules.keys().copied().collect();
        for node in nodes {
            let wanted = self.wanted(node);
            if self.rules[&node] != wanted {
                self.read_counters(node)?;
                load(node, &wanted)?;
                self.rules.insert(node, wanted);
            }
        }
        Ok(())
    }

    fn read_counters(&mut self, node: u64) -> Result<(), String> {
        let is_open = |rule: &&str| match rule.contains("numgen") {
            true => !self.has_lost_packets,
            false => rule.contains("counter") && self.has_cut_packets == Some(false),
        };
        if self.rules[&node].lines().any(|rule| is_open(&rule)) {
            let rules = run(within(node, "nft").args(["list", "table", "ip", "chaos"]))?;
            let used = rules.lines().filter(is_open).filter(|rule| !rule.contains("packets 0 "));
            for rule in used.collect::<Vec<&str>>() {
                match rule.contains("numgen") {
                    true => self.has_lost_packets = true,
                    false => self.has_cut_packets = Some(true),
                }
            }
        }
        Ok(())
    }

    /// The nftables rules of a node. Loading them replaces the old rules in one transaction.
    fn wanted(&self, to: u64) -> String {
        let cuts = self.cuts.values().flatten().filter(|(_, receiver, _)| *receiver == to);
        let blocked: BTreeSet<_> = cuts.map(|(from, _, packets)| (*from, *packets)).collect();
        let mut rules = String::from(
            "table ip chaos\ndelete table ip chaos\ntable ip chaos {\n chain input {\n  \
             type filter hook input priority 0; policy accept;\n",
        );
        for (from, packets) in blocked {
            for condition in packets.conditions() {
                writeln!(rules, "  ip saddr {} {condition} counter drop", host(from))
                    .expect("writing to a String cannot fail");
            }
        }
        writeln!(rules, "  ip saddr {CLIENTS} accept").expect("writing to a String cannot fail");
        if self.lost_permille > 0 {
            writeln!(rules, "  numgen random mod 1000 < {} counter drop", self.lost_permille)
                .expect("writing to a String cannot fail");
        }
        rules + " }\n}\n"
    }
}

fn load(node: u64, rules: &str) -> Result<(), String> {
    let message = |error: std::io::Error| format!("nft: {error}");
    let mut nft = within(node, "nft");
    nft.args(["-f", "-"]).stdin(Stdio::piped()).stderr(Stdio::piped());
    let mut nft = nft.spawn().map_err(message)?;
    let mut stdin = nft.stdin.take().expect("it is piped");
    // If writing fails, the exit code and the error output of nft explain the reason.
    let _see_below = stdin.write_all(rules.as_bytes());
    drop(stdin);
    let output = nft.wait_with_output().map_err(message)?;
    match output.status.success() {
        true => Ok(()),
        false => Err(format!("nft: {}\n{rules}", String::from_utf8_lossy(&output.stderr))),
    }
}

/// Limits both directions of a node's link, or ends the limit. A packet waits up to half a second
/// for its turn.
///
/// # Errors
/// If `tc` fails, for example because the kernel lacks the queue `tbf`.
pub fn limit_rate(node: u64, kbit_per_second: Option<u32>) -> Result<(), String> {
    for (mut tc, link) in
        [(Command::new("tc"), format!("port{node}")), (within(node, "tc"), "eth0".to_owned())]
    {
        let words = match kbit_per_second {
            Some(rate) => {
                format!("replace dev {link} root tbf rate {rate}kbit burst 4k latency 500ms")
            }
            None => format!("delete dev {link} root"),
        };
        run(tc.arg("qdisc").args(words.split(' ')))?;
    }
    Ok(())
}

/// The IP address of a node.
pub fn host(node: u64) -> String {
    format!("10.0.0.{node}")
}

/// The address at which a node listens for its peers.
pub fn address(node: u64) -> String {
    format!("{}:{PORT}", host(node))
}

/// The file of a node's network namespace.
pub fn namespace(node: u64) -> PathBuf {
    PathBuf::from(format!("/run/netns/n{node}"))
}

/// A command that runs in the network namespace of a node. The program replaces the process of
/// `nsenter`, so it has the same process id.
pub fn within(node: u64, program: &str) -> Command {
    let mut command = Command::new("nsenter");
    command.arg(format!("--net={}", namespace(node).display())).arg(program);
    command
}

fn ip(words: &str) -> Result<String, String> {
    run(Command::new("ip").args(words.split(' ')))
}
