//! The network of real nodes: one network namespace per node, one bridge, and nftables rules that
//! drop packets without a reset. Everything is created inside namespaces of this program
//! ([`enter`]). So the network of the computer does not change, and the kernel removes everything
//! when the last process ends.

use std::collections::{BTreeMap, BTreeSet};
use std::env;
use std::fmt::Write as _;
use std::fs;
use std::io::Write as _;
use std::os::unix::fs::MetadataExt as _;
use std::os::unix::process::CommandExt as _;
use std::path::PathBuf;
use std::process::{Command, Stdio};

use crate::clients::etcd::ETCD_PORT;

/// Environment variable with the network namespace in which the program was first started.
const OUTSIDE: &str = "PGRAFT_CHAOS_OUTSIDE";
/// The port for peers.
const PORT: u16 = 7400;
/// The address of this program in the network of the nodes.
const CLIENTS: &str = "10.0.0.254";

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

fn namespaces() -> Command {
    let mut command = Command::new("unshare");
    command.args(["--net", "--mount"]);
    // On Debian, the PATH of an ordinary user lacks the folder of `nft`.
    let mut path = env::var_os("PATH").unwrap_or_else(|| "/usr/bin:/bin".into());
    path.push(":/usr/sbin:/sbin");
    command.env("PATH", path);
    let is_root = fs::metadata("/proc/self").is_ok_and(|own| own.uid() == 0);
    if !is_root {
        command.args(["--user", "--map-root-user"]);
    }
    command
}

#[derive(Default)]
pub(super) struct Network {
    /// The cut links of each fault, by its number. Packets from the first to the second node of a
    /// pair are dropped.
    cuts: BTreeMap<usize, Vec<(u64, u64)>>,
    lost_permille: u32,
    /// The current nftables rules of each node.
    rules: BTreeMap<u64, String>,
}

impl Network {
    pub(super) fn new() -> Result<Network, String> {
        // `ip netns` stores names in /run, so this program needs its own /run.
        run(Command::new("mount").args(["-t", "tmpfs", "pgraft", "/run"]))?;
        ip("link add nodes type bridge")?;
        ip(&format!("address add {CLIENTS}/24 dev nodes"))?;
        ip("link set nodes up")?;
        Ok(Network::default())
    }

    /// Adds a node to the bridge.
    pub(super) fn add(&mut self, node: u64) -> Result<(), String> {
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

    pub(super) fn cut(&mut self, fault: usize, pairs: Vec<(u64, u64)>) -> Result<(), String> {
        self.cuts.insert(fault, pairs);
        self.apply()
    }

    pub(super) fn heal(&mut self, fault: usize) -> Result<(), String> {
        self.cuts.remove(&fault);
        self.apply()
    }

    pub(super) fn set_packet_loss(&mut self, permille: u32) -> Result<(), String> {
        self.lost_permille = permille;
        self.apply()
    }

    fn apply(&mut self) -> Result<(), String> {
        let nodes: Vec<u64> = self.rules.keys().copied().collect();
        for node in nodes {
            let wanted = self.wanted(node);
            if self.rules[&node] != wanted {
                load(node, &wanted)?;
                self.rules.insert(node, wanted);
            }
        }
        Ok(())
    }

    /// The nftables rules of a node. Loading them replaces the old rules in one transaction.
    fn wanted(&self, to: u64) -> String {
        let cuts = self.cuts.values().flatten().filter(|(_, receiver)| *receiver == to);
        let blocked: BTreeSet<u64> = cuts.map(|(from, _)| *from).collect();
        let mut rules = String::from(
            "table ip chaos\ndelete table ip chaos\ntable ip chaos {\n chain input {\n  \
             type filter hook input priority 0; policy accept;\n",
        );
        for from in blocked {
            writeln!(rules, "  ip saddr {} drop", host(from))
                .expect("writing to a String cannot fail");
        }
        writeln!(rules, "  ip saddr {CLIENTS} accept").expect("writing to a String cannot fail");
        if self.lost_permille > 0 {
            writeln!(rules, "  numgen random mod 1000 < {} drop", self.lost_permille)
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

fn host(node: u64) -> String {
    format!("10.0.0.{node}")
}

/// The address at which a node listens for its peers.
pub(super) fn address(node: u64) -> String {
    format!("{}:{PORT}", host(node))
}

/// The address at which a node serves etcd's API.
pub(super) fn client_address(node: u64) -> String {
    format!("{}:{ETCD_PORT}", host(node))
}

/// The file of a node's network namespace.
pub(super) fn namespace(node: u64) -> PathBuf {
    PathBuf::from(format!("/run/netns/n{node}"))
}

/// A command that runs in the network namespace of a node. The program replaces the process of
/// `nsenter`, so it has the same process id.
pub(super) fn within(node: u64, program: &str) -> Command {
    let mut command = Command::new("nsenter");
    command.arg(format!("--net={}", namespace(node).display())).arg(program);
    command
}

fn ip(words: &str) -> Result<String, String> {
    run(Command::new("ip").args(words.split(' ')))
}

/// Runs a command, waits for its end, and returns its output.
fn run(command: &mut Command) -> Result<String, String> {
    let output = command.output().map_err(|error| format!("{command:?}: {error}"))?;
    match output.status.success() {
        true => Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned()),
        false => Err(format!("{command:?}: {}", String::from_utf8_lossy(&output.stderr).trim())),
    }
}
