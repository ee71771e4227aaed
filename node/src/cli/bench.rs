//! `pgraft bench`: measures throughput, latency, CPU time and fsyncs per operation. Each client
//! sends its next request when the previous one is answered.
//!
//! CPU time is that of the node processes, from /proc, without the clients. The number of fsyncs is
//! the number of raft.db transactions on all given nodes, because each transaction needs one fsync.
//! Servers that are measured through etcd's API do not report them.

mod etcd;

use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::{Args, Subcommand};
use hdrhistogram::Histogram;
use pgraft_client::rpc::{Answer, Op, Request};
use pgraft_client::{Client, exchange};
use pgraft_kv::{Command as Change, Put, Query, RangeRequest};
use serde_json::json;
use tokio::net::UnixStream;
use tokio::time::Instant;

use super::{Connection, Error};

#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// Measure puts.
    Put(Arguments),
    /// Measure linearizable gets. Run `bench put` first to create the keys.
    Get(Arguments),
    /// Measure the time from a put until a watch reports it. Needs --etcd.
    Watch(Arguments),
    /// Measure a command of a state machine.
    Call {
        /// Name of the machine.
        machine: String,
        /// The command, which each client repeats.
        #[arg(conflicts_with_all = ["etcd", "size", "keys"])]
        payload: String,
        #[command(flatten)]
        arguments: Arguments,
    },
}

/// What a client does repeatedly.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Operation {
    Put,
    Get,
    Watch,
    Call,
}

#[derive(Clone, Debug, Args)]
pub(super) struct Arguments {
    /// Number of clients. Each has one request in flight.
    #[arg(long, default_value_t = 16)]
    clients: usize,
    /// Size of a value in bytes, or with a unit such as 4kB.
    #[arg(long, default_value_t = 256, value_parser = crate::amounts::bytes)]
    size: usize,
    /// Duration of the measurement in seconds, or with a unit such as 2min.
    #[arg(long, default_value_t = 10, value_parser = pgraft_node::settings::units::seconds)]
    seconds: u64,
    /// Number of different keys.
    #[arg(long, default_value_t = 10_000, value_parser = clap::value_parser!(u64).range(1..))]
    keys: u64,
    /// Sockets of the other nodes on this computer, to include their CPU time and fsyncs.
    #[arg(long, value_delimiter = ',')]
    others: Vec<PathBuf>,
    /// Addresses of nodes that serve etcd's API, for example 127.0.0.1:2379. The clients use gRPC
    /// instead of the socket, so this also measures etcd.
    #[arg(long, value_delimiter = ',', conflicts_with = "others")]
    etcd: Vec<String>,
    /// Machine and payload of `bench call`.
    #[arg(skip)]
    call: Option<(String, String)>,
}

/// Time before the measurement starts.
const WARM_UP: Duration = Duration::from_secs(1);
/// Unit of the CPU times in /proc/PID/stat, microseconds. It is the same on x86-64 and ARM.
const CPU_TICK_US: u64 = 10_000;

pub(super) fn run(connection: &Connection, command: Command) -> Result<(), Error> {
    let (operation, arguments) = match command {
        Command::Put(arguments) => (Operation::Put, arguments),
        Command::Get(arguments) => (Operation::Get, arguments),
        Command::Watch(arguments) => (Operation::Watch, arguments),
        Command::Call { machine, payload, arguments } => {
            let (size, call) = (payload.len(), Some((machine, payload)));
            (Operation::Call, Arguments { size, call, ..arguments })
        }
    };
    if operation == Operation::Watch && arguments.etcd.is_empty() {
        return Err(Error::Other("bench watch needs --etcd with the address of a node".to_owned()));
    }
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(|error| Error::Other(error.to_string()))?;
    runtime.block_on(measure(connection, operation, &arguments))
}

async fn measure(
    connection: &Connection,
    operation: Operation,
    with: &Arguments,
) -> Result<(), Error> {
    let mut nodes = with.others.clone();
    if with.etcd.is_empty() {
        nodes.push(connection.socket.clone());
    }
    let start = Instant::now();
    let (begin, end) = (start + WARM_UP, start + WARM_UP + Duration::from_secs(with.seconds));
    let clients: Vec<_> = (0..with.clients)
        .map(|number| {
            let load = Load {
                socket: connection.socket.clone(),
                timeout_ms: connection.timeout,
                operation,
                number: number as u64,
                with: with.clone(),
            };
            tokio::spawn(load.run(begin, end))
        })
        .collect();
    tokio::time::sleep_until(begin).await;
    let before = counters(&nodes)?;
    let mut latencies = histogram();
    let mut errors = 0_u64;
    for client in clients {
        let result = client.await.map_err(|error| Error::Other(error.to_string()))?;
        let (own, failed) = result?;
        latencies.add(own).map_err(|error| Error::Other(error.to_string()))?;
        errors += failed;
    }
    let after = counters(&nodes)?;
    let nodes = (!nodes.is_empty()).then_some((&before, &after));
    print(connection, operation, with, &latencies, errors, nodes);
    Ok(())
}

/// CPU time and raft.db transactions of all nodes, and the memory of the node that uses most (RSS).
struct Counters {
    cpu_us: u64,
    log_writes: u64,
    rss_kib: u64,
}

fn counters(nodes: &[PathBuf]) -> Result<Counters, Error> {
    let mut sum = Counters { cpu_us: 0, log_writes: 0, rss_kib: 0 };
    for socket in nodes {
        let report = Client::connect(socket, Duration::from_secs(5))?.status()?;
        let pid = report.pid;
        sum.log_writes += report.log_writes;
        sum.cpu_us += cpu_us(pid).unwrap_or(0);
        sum.rss_kib = sum.rss_kib.max(rss_kib(pid).unwrap_or(0));
    }
    Ok(sum)
}

/// CPU time of a process in microseconds. Includes the threads that have ended.
fn cpu_us(pid: u64) -> Option<u64> {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    // The second field is the name of the program in parentheses, which may contain spaces.
    let (_, from_third) = stat.rsplit_once(')')?;
    // Field 14 is the time in user mode, field 15 the time in the kernel.
    let mut times = from_third.split_whitespace().skip(11).map(|field| field.parse::<u64>().ok());
    Some((times.next()?? + times.next()??) * CPU_TICK_US)
}

fn rss_kib(pid: u64) -> Option<u64> {
    let status = std::fs::read_to_string(Path::new("/proc").join(pid.to_string()).join("status"));
    let status = status.ok()?;
    let line = status.lines().find(|line| line.starts_with("VmRSS:"))?;
    line.split_whitespace().nth(1)?.parse().ok()
}

fn histogram() -> Histogram<u64> {
    Histogram::new_with_bounds(1, 60_000_000, 3).expect("constant bounds are valid")
}

/// One client of the benchmark.
struct Load {
    socket: PathBuf,
    timeout_ms: u32,
    operation: Operation,
    number: u64,
    with: Arguments,
}

/// The connection of a client.
enum Server {
    Socket(UnixStream),
    Etcd(Box<etcd::Client>),
}

impl Load {
    async fn run(self, begin: Instant, end: Instant) -> Result<(Histogram<u64>, u64), Error> {
        let mut server = self.connect().await?;
        let (mut latencies, mut errors, mut turn) = (histogram(), 0, 0_u64);
        while Instant::now() < end {
            turn += 1;
            let key = self.key(turn);
            let sent = Instant::now();
            let answered = match &mut server {
                Server::Socket(stream) => {
                    let answer = exchange::call(stream, &self.request(turn, key)).await?;
                    let succeeded = matches!(answer, Answer::Outcome { outcome: Ok(_), .. });
                    succeeded.then(Instant::now)
                }
                Server::Etcd(client) => client.ask(self.operation, key, self.with.size).await,
            };
            if answered.is_none() && matches!(server, Server::Etcd(_)) {
                // The connection may be broken, or its watch may still report the failed put.
                server = self.connect().await?;
            }
            if sent < begin {
                continue;
            }
            let Some(answered) = answered else {
                errors += 1;
                continue;
            };
            let took = answered - sent;
            latencies.saturating_record(u64::try_from(took.as_micros()).unwrap_or(0));
        }
        Ok((latencies, errors))
    }

    async fn connect(&self) -> Result<Server, Error> {
        if self.with.etcd.is_empty() {
            let stream = pgraft_client::socket::connect_async(&self.socket).await;
            let broken = |error: std::io::Error| Error::Other(format!("bench client: {error}"));
            return stream.map(Server::Socket).map_err(broken);
        }
        let address = &self.with.etcd[self.number as usize % self.with.etcd.len()];
        let watched = (self.operation == Operation::Watch).then(|| self.key(0));
        let client = etcd::Client::connect(address, watched).await;
        let client = client.map_err(|error| Error::Other(format!("{address}: {error}")))?;
        Ok(Server::Etcd(Box::new(client)))
    }

    /// The key of a request. A client that watches always writes the same key.
    fn key(&self, turn: u64) -> String {
        if self.operation == Operation::Watch {
            return format!("bench/watched/{}", self.number);
        }
        let spread = (turn.wrapping_mul(0x9E37_79B9_7F4A_7C15) >> 17) ^ self.number << 7;
        format!("bench/{:012}", spread % self.with.keys)
    }

    fn request(&self, turn: u64, key: String) -> Request {
        let machine = "kv".to_owned();
        let op = if let Some((machine, payload)) = self.with.call.clone() {
            Op::Command { machine, payload: payload.into() }
        } else if self.operation == Operation::Put {
            let put = Put::new(key, vec![b'v'; self.with.size]);
            Op::Command { machine, payload: Change::Put(put).encode() }
        } else {
            let payload = Query::Range(RangeRequest::key(key)).encode();
            Op::Query { machine, payload, stale: false }
        };
        Request { id: turn, deadline_ms: self.timeout_ms, principal: String::new(), op }
    }
}

fn print(
    connection: &Connection,
    operation: Operation,
    with: &Arguments,
    latencies: &Histogram<u64>,
    errors: u64,
    nodes: Option<(&Counters, &Counters)>,
) {
    let ms = |quantile: f64| latencies.value_at_quantile(quantile) as f64 / 1000.0;
    let mut report = json!({
        "operation": format!("{operation:?}").to_lowercase(),
        "clients": with.clients,
        "size": with.size,
        "seconds": with.seconds,
        "operations": latencies.len(),
        "errors": errors,
        "per_second": latencies.len() as f64 / with.seconds as f64,
        "p50_ms": ms(0.5),
        "p90_ms": ms(0.9),
        "p99_ms": ms(0.99),
        "max_ms": latencies.max() as f64 / 1000.0,
    });
    if let Some((before, after)) = nodes {
        let per = |count: u64| count as f64 / latencies.len().max(1) as f64;
        report["cpu_us_per_operation"] = json!(per(after.cpu_us - before.cpu_us));
        report["fsyncs_per_operation"] = json!(per(after.log_writes - before.log_writes));
        report["rss_mib_largest_node"] = json!(after.rss_kib as f64 / 1024.0);
    }
    if connection.json {
        println!("{report}");
        return;
    }
    for (name, value) in report.as_object().into_iter().flatten() {
        match value.as_f64() {
            Some(number) if value.is_f64() => println!("{name:24} {number:.3}"),
            _ => println!("{name:24} {}", value.to_string().trim_matches('"')),
        }
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[test]
    fn the_cpu_time_of_a_thread_still_counts_after_its_end() {
        let cpu = || cpu_us(u64::from(std::process::id())).unwrap();
        let before = cpu();
        let thread = std::thread::spawn(move || {
            while cpu() < before + 10 * CPU_TICK_US {}
            cpu()
        });
        let during = thread.join().unwrap();
        let after = cpu();
        assert!(after >= during, "{during} us before the end of the thread, {after} us after it");
    }

    #[test]
    fn a_benchmark_needs_a_key() {
        let parse = |keys| crate::Cli::try_parse_from(["pgraft", "bench", "put", "--keys", keys]);
        assert!(parse("1").is_ok());
        let refused = parse("0").unwrap_err().to_string();
        assert!(refused.contains("0 is not in 1.."), "{refused}");
    }
}
