//! The messages between the hosts, and the loop that each host runs.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};
use std::rc::Rc;
use std::time::Duration;

use pgraft_failover::{Cluster, Command, Position, ServerId};
use pgraft_supervisor::{Answer, Pulse};
use turmoil::net::UdpSocket;

use crate::postgres::{Data, Record};
use crate::world::World;

/// The resolution of the simulated time.
pub(crate) const TICK_MS: u64 = 10;
/// The host of the log. The other hosts have the ids of their servers.
pub(crate) const LOG: ServerId = 9;
const PORT: u16 = 7000;

/// A state of the machine, and the number of commands that led to it.
#[derive(Clone, Debug, Default)]
pub(crate) struct State {
    pub(crate) index: u64,
    pub(crate) cluster: Option<Rc<Cluster>>,
}

#[derive(Debug)]
pub(crate) enum Message {
    Command(Command),
    /// A linearizable read, for the start of this run.
    Read {
        run: u64,
    },
    /// From the log. It names the run if it answers a read.
    State {
        state: State,
        run: Option<u64>,
    },
    /// `sent_ms` is the time on the primary's clock. The answer repeats it.
    Pulse {
        pulse: Pulse,
        sent_ms: u64,
    },
    Answer {
        answer: Answer,
        sent_ms: u64,
    },
    Wal {
        epoch: u64,
        after: Position,
        records: Vec<Record>,
    },
    Flushed {
        epoch: u64,
        position: Position,
    },
    /// The primary has stopped PostgreSQL for a switchover.
    Stopped {
        epoch: u64,
    },
    /// Asks for the data directory, for a copy or a rewind by this run.
    Fetch {
        run: u64,
    },
    Fetched {
        run: u64,
        data: Data,
        is_checkpointed: bool,
    },
}

#[derive(Debug)]
struct Envelope {
    from: ServerId,
    /// The number of times that the receiver's process had ended when this was sent.
    crashes: u64,
    message: Message,
}

/// The messages on their way. A datagram contains only the number of its message.
#[derive(Debug, Default)]
pub(crate) struct Mail {
    sent: Vec<Option<Envelope>>,
    outbox: Vec<(ServerId, usize)>,
    crashes: BTreeMap<ServerId, u64>,
}

impl Mail {
    pub(crate) fn send(&mut self, from: ServerId, to: ServerId, message: Message) {
        self.outbox.push((to, self.sent.len()));
        self.sent.push(Some(Envelope { from, crashes: self.crashes(to), message }));
    }

    /// Drops all that is on its way to this host.
    pub(crate) fn reset_connections(&mut self, id: ServerId) {
        *self.crashes.entry(id).or_default() += 1;
    }

    fn crashes(&self, id: ServerId) -> u64 {
        self.crashes.get(&id).copied().unwrap_or(0)
    }
}

/// The program on a host. Its fields are lost in a crash.
pub(crate) trait Process {
    /// Runs once in each tick, with the messages that have arrived and their senders.
    fn tick(&mut self, world: &mut World, inbox: Vec<(ServerId, Message)>);
}

pub(crate) fn address(id: ServerId) -> IpAddr {
    Ipv4Addr::new(192, 168, 0, 1 + u8::try_from(id).expect("few hosts")).into()
}

/// Runs a process until its host crashes. Messages wait in the socket while it is frozen.
pub(crate) async fn serve(
    id: ServerId,
    world: Rc<RefCell<World>>,
    mut process: impl Process,
) -> turmoil::Result {
    let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, PORT)).await?;
    loop {
        tokio::time::sleep(Duration::from_millis(TICK_MS)).await;
        let world = &mut *world.borrow_mut();
        if world.frozen.contains(&id) {
            continue;
        }
        let (mut inbox, mut number) = (Vec::new(), 0_usize.to_le_bytes());
        while socket.try_recv_from(&mut number).is_ok() {
            let envelope = world.mail.sent[usize::from_le_bytes(number)].take();
            let envelope = envelope.filter(|envelope| envelope.crashes == world.mail.crashes(id));
            inbox.extend(envelope.map(|envelope| (envelope.from, envelope.message)));
        }
        process.tick(world, inbox);
        for (to, number) in world.mail.outbox.drain(..) {
            socket.try_send_to(&number.to_le_bytes(), (address(to), PORT))?;
        }
    }
}
