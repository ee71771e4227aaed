//! A long line between two groups of nodes. Many kernels lack the queue `netem`, so threads of this
//! program hold the packets back.
//!
//! ```text
//! route in node 1 ──▶ tun ──▶ reader ──▶ queue of the direction ──▶ writer ──▶ tun ──▶ node 4
//! ```
//!
//! Only the addresses of the other group have such a route. All other packets stay in the kernel.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::os::fd::AsRawFd as _;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, mpsc};
use std::thread;
use std::time::{Duration, Instant};

use super::{host, namespace, within};
use crate::PATIENCE;
use crate::process::run;

const DEVICE: &str = "line";
const PACKET_BYTES_MAX: usize = 1500;
/// The place of the last byte of the receiver's address in a packet of IPv4.
const RECEIVER: usize = 19;
/// A packet that would wait longer for its turn on a slow line is dropped.
const QUEUE: Duration = Duration::from_millis(100);

/// The line between some nodes and all others. This program is near to both groups.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Line {
    /// The nodes at one end.
    pub far: Vec<u64>,
    /// Each direction takes half of it.
    pub round_trip: Duration,
    /// The limit of each direction, which all connections share.
    pub kbit_per_second: Option<u32>,
}

impl Line {
    /// The time for which these bytes occupy one direction.
    pub fn sending(&self, bytes: usize) -> Duration {
        let rate = self.kbit_per_second.map(u64::from);
        Duration::from_nanos(rate.map_or(0, |rate| bytes as u64 * 8_000_000 / rate))
    }

    /// When a packet arrives, unless it is dropped. Its direction is busy until `free`.
    fn arrival(&self, free: &mut Instant, now: Instant, bytes: usize) -> Option<Instant> {
        (*free <= now + QUEUE).then(|| {
            *free = now.max(*free) + self.sending(bytes);
            *free + self.round_trip / 2
        })
    }
}

struct State {
    line: Line,
    /// Until when each direction is busy.
    free: [Instant; 2],
    packets: u64,
}

/// The devices and their threads. They last as long as this program.
pub(super) struct Relay {
    nodes: Vec<u64>,
    state: Arc<Mutex<State>>,
}

fn lock(state: &Mutex<State>) -> MutexGuard<'_, State> {
    state.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Relay {
    pub(super) fn start(nodes: Vec<u64>) -> Result<Relay, String> {
        let devices = nodes.iter().map(|node| Ok((*node, Arc::new(create_device(*node)?))));
        let devices: BTreeMap<u64, Arc<File>> = devices.collect::<Result<_, String>>()?;
        let state = State { line: Line::default(), free: [Instant::now(); 2], packets: 0 };
        let state = Arc::new(Mutex::new(state));
        let directions = [(); 2].map(|()| start_writer(devices.clone()));
        for (node, device) in devices {
            let (state, directions) = (Arc::clone(&state), directions.clone());
            thread::spawn(move || {
                let mut buffer = [0; PACKET_BYTES_MAX];
                while let Ok(bytes) = (&*device).read(&mut buffer) {
                    let State { line, free, packets } = &mut *lock(&state);
                    let direction = usize::from(line.far.contains(&node));
                    let is_ipv4 = buffer[0] >> 4 == 4 && bytes > RECEIVER;
                    if is_ipv4
                        && let Some(at) = line.arrival(&mut free[direction], Instant::now(), bytes)
                    {
                        *packets += 1;
                        let _never_ends = directions[direction].send((at, buffer[..bytes].into()));
                    }
                }
            });
        }
        Ok(Relay { nodes, state })
    }

    /// Changes the routes. A connection continues on the new way.
    pub(super) fn set(&self, line: &Line) -> Result<(), String> {
        let old = std::mem::replace(&mut lock(&self.state).line, line.clone());
        let crosses = |line: &Line, a, b| line.far.contains(a) != line.far.contains(b);
        for (from, to) in self.nodes.iter().flat_map(|a| self.nodes.iter().map(move |b| (a, b))) {
            let words = match (crosses(&old, from, to), crosses(line, from, to)) {
                // BBR would keep the old round trip for 10 s after a change.
                (false, true) => format!("add {} dev {DEVICE} congctl cubic", host(*to)),
                (true, false) => format!("delete {}", host(*to)),
                _ => continue,
            };
            run(within(*from, "ip").arg("route").args(words.split(' ')))?;
        }
        Ok(())
    }

    pub(super) fn packets(&self) -> u64 {
        lock(&self.state).packets
    }
}

/// Delivers the packets of one direction, each at its time.
fn start_writer(devices: BTreeMap<u64, Arc<File>>) -> mpsc::Sender<(Instant, Vec<u8>)> {
    let (sender, queue) = mpsc::channel::<(Instant, Vec<u8>)>();
    thread::spawn(move || {
        for (at, packet) in queue {
            thread::sleep(at.saturating_duration_since(Instant::now()));
            if let Some(device) = devices.get(&u64::from(packet[RECEIVER])) {
                let _is_lost = (&**device).write(&packet);
            }
        }
    });
    sender
}

fn create_device(node: u64) -> Result<File, String> {
    let device = inside(node, || {
        let device = File::options().read(true).write(true).open("/dev/net/tun")?;
        let mut request = [0_u8; size_of::<libc::ifreq>()];
        let flags = (libc::IFF_TUN | libc::IFF_NO_PI) as libc::c_short;
        request[..DEVICE.len()].copy_from_slice(DEVICE.as_bytes());
        request[libc::IFNAMSIZ..][..2].copy_from_slice(&flags.to_ne_bytes());
        // SAFETY: the kernel reads and writes an `ifreq`, and `request` has that size.
        #[expect(unsafe_code, reason = "no wrapper in std")]
        let result = unsafe { libc::ioctl(device.as_raw_fd(), libc::TUNSETIFF, &raw mut request) };
        if result == 0 { Ok(device) } else { Err(io::Error::last_os_error()) }
    });
    let device = device.map_err(|error| format!("/dev/net/tun: {error}"))?;
    let words = format!("link set {DEVICE} mtu {PACKET_BYTES_MAX} txqueuelen 10000 up");
    run(within(node, "ip").args(words.split(' '))).map(|_| device)
}

/// Opens a socket or a device in the network namespace of a node.
fn inside<T: Send>(node: u64, open: impl FnOnce() -> io::Result<T> + Send) -> io::Result<T> {
    let namespace = File::open(namespace(node))?;
    let work = || {
        // SAFETY: takes no pointers, and moves only this thread.
        #[expect(unsafe_code, reason = "no wrapper in std")]
        let result = unsafe { libc::setns(namespace.as_raw_fd(), libc::CLONE_NEWNET) };
        if result == 0 { open() } else { Err(io::Error::last_os_error()) }
    };
    thread::scope(|scope| scope.spawn(work).join().expect("opening does not panic"))
}

/// Measures how long it takes to send bytes from one node to another, and one byte back.
///
/// # Errors
/// If the link is cut.
pub fn exchange(from: u64, to: u64, bytes: usize) -> Result<Duration, String> {
    let measure = || -> io::Result<Duration> {
        let listener = inside(to, || TcpListener::bind((host(to), 0)))?;
        let address = listener.local_addr()?;
        let mut sender = inside(from, || TcpStream::connect_timeout(&address, PATIENCE))?;
        let mut receiver = listener.accept()?.0;
        [&sender, &receiver].iter().try_for_each(|it| it.set_read_timeout(Some(PATIENCE)))?;
        thread::spawn(move || {
            receiver.read_exact(&mut vec![0; bytes]).and_then(|()| receiver.write_all(&[0]))
        });
        let began = Instant::now();
        sender.write_all(&vec![0; bytes])?;
        sender.read_exact(&mut [0]).map(|()| began.elapsed())
    };
    measure().map_err(|error| format!("from node {from} to node {to}: {error}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn packets_wait_for_each_other_until_the_queue_is_full() {
        let arrivals = |kbit_per_second| {
            let line = Line { far: vec![], round_trip: Duration::from_millis(80), kbit_per_second };
            let now = Instant::now();
            let mut free = now;
            [(); 4].map(|()| line.arrival(&mut free, now, 1000).map(|at| (at - now).as_millis()))
        };
        assert_eq!(arrivals(None), [Some(40); 4]);
        assert_eq!(arrivals(Some(200)), [Some(80), Some(120), Some(160), None]);
    }
}
