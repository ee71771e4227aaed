//! The loop that each host of the network simulator turmoil runs. In each tick, it gives the
//! arrived messages to the host's process, and sends the new ones. A datagram carries only the
//! number of its message, so nothing is serialized.

use std::cell::RefCell;
use std::net::{IpAddr, Ipv4Addr};
use std::rc::Rc;
use std::time::Duration;

use pgraft_failover::ServerId;
use turmoil::net::UdpSocket;

use crate::network::Message;
use crate::world::World;

/// The resolution of the simulated time.
pub(crate) const TICK_MS: u64 = 10;
const PORT: u16 = 7000;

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
        let mut inbox = Vec::new();
        let mut number = 0_usize.to_le_bytes();
        while socket.try_recv_from(&mut number).is_ok() {
            inbox.extend(world.mail.receive(id, usize::from_le_bytes(number)));
        }
        process.tick(world, inbox);
        for (to, number) in std::mem::take(&mut world.mail.outbox) {
            if world.loses_packets(id, to) {
                continue;
            }
            socket.try_send_to(&number.to_le_bytes(), (address(to), PORT))?;
        }
    }
}
