//! Models TCP for a busy day (a run in which replay, disks and links take time). Each standby opens
//! one connection to the primary for pulses (heartbeats), and one for WAL. Messages arrive in
//! order, and the pauses between retransmissions grow while packets are lost.

use std::collections::{BTreeMap, VecDeque};

use pgraft_failover::{Epoch, Position, ServerId};

use super::World;
use crate::network::Message;

/// Linux first repeats a lost packet after this time.
const RETRANSMISSION_MS: u64 = 200;
/// Linux first repeats a lost SYN after this time.
const SYN_MS: u64 = 1_000;
/// The longest pause from Linux 6.15 on.
const PAUSE_MS_MAX: u64 = 1_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Purpose {
    Pulses,
    Wal,
}

/// The connections, by the standby that has opened each.
pub(crate) type Connections = BTreeMap<(ServerId, Purpose), Connection>;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ConnectionStage {
    /// The standby has connected, and the primary has not accepted it yet.
    Asked,
    Accepted,
    /// The primary has closed the connection. The standby still gets what is on its way.
    Closed,
}

#[derive(Debug)]
pub(crate) struct Connection {
    pub(crate) primary: ServerId,
    /// The epoch (one choice of a primary) for which the standby has connected.
    pub(crate) epoch: Epoch,
    pub(crate) since_ms: u64,
    pub(crate) stage: ConnectionStage,
    pub(crate) to_standby: Queue,
    pub(crate) to_primary: Queue,
    /// The last WAL record that was sent.
    pub(crate) sent: Position,
    /// When the link can take more WAL.
    pub(crate) free_ms: u64,
}

/// One direction of a connection.
#[derive(Debug, Default)]
pub(crate) struct Queue {
    messages: VecDeque<Message>,
    lost_since_ms: Option<u64>,
    /// The time of the next retransmission.
    retry_ms: u64,
    /// The length of the pause before that retransmission.
    pub(crate) pause_ms: u64,
}

impl Queue {
    pub(crate) fn push(&mut self, message: Message) {
        self.messages.push_back(message);
    }

    pub(crate) fn len(&self) -> usize {
        self.messages.len()
    }

    pub(crate) fn awaits_retransmission(&self, now_ms: u64) -> bool {
        now_ms < self.retry_ms
    }

    /// Delivers the next message. If its packet `is_lost`, it stays for a retransmission.
    fn pop(&mut self, now_ms: u64, is_lost: bool, pause_ms_max: u64) -> Option<Message> {
        if self.messages.is_empty() || self.awaits_retransmission(now_ms) {
            return None;
        } else if is_lost {
            // A pause as long as the loss so far doubles each time, like TCP's backoff.
            let age_ms = now_ms - *self.lost_since_ms.get_or_insert(now_ms);
            self.pause_ms = age_ms.clamp(RETRANSMISSION_MS, pause_ms_max);
            self.retry_ms = now_ms + self.pause_ms;
            return None;
        }
        (self.lost_since_ms, self.pause_ms) = (None, 0);
        self.messages.pop_front()
    }
}

/// One call of `connect`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Attempt {
    since_ms: u64,
    /// When the next SYN is due.
    syn_ms: u64,
}

impl Attempt {
    pub(crate) fn new(now_ms: u64) -> Attempt {
        Attempt { since_ms: now_ms, syn_ms: now_ms }
    }

    /// Whether a SYN is due. If so, this schedules the next one: the pauses are 1, 2, 4, ... s.
    pub(crate) fn sends_syn(&mut self, now_ms: u64) -> bool {
        let is_due = self.syn_ms <= now_ms;
        if is_due {
            self.syn_ms = now_ms + (now_ms - self.since_ms) + SYN_MS;
        }
        is_due
    }
}

impl World {
    pub(crate) fn connection(
        &mut self,
        standby: ServerId,
        purpose: Purpose,
    ) -> Option<&mut Connection> {
        self.day.connections.get_mut(&(standby, purpose))
    }

    /// The connection of a standby, if this primary has accepted it and not closed it.
    pub(crate) fn accepted_connection(
        &mut self,
        primary: ServerId,
        standby: ServerId,
        purpose: Purpose,
    ) -> Option<&mut Connection> {
        self.connection(standby, purpose)
            .filter(|it| (it.primary, it.stage) == (primary, ConnectionStage::Accepted))
    }

    pub(crate) fn connect(
        &mut self,
        standby: ServerId,
        purpose: Purpose,
        primary: ServerId,
        epoch: Epoch,
    ) {
        let new = Connection {
            primary,
            epoch,
            since_ms: self.now_ms,
            stage: ConnectionStage::Asked,
            to_standby: Queue::default(),
            to_primary: Queue::default(),
            sent: Position::default(),
            free_ms: 0,
        };
        self.day.connections.insert((standby, purpose), new);
    }

    pub(crate) fn hang_up(&mut self, standby: ServerId, purpose: Purpose) {
        self.day.connections.remove(&(standby, purpose));
    }

    /// The next message for `id`, which is at one end of a connection.
    pub(crate) fn read_message(
        &mut self,
        id: ServerId,
        standby: ServerId,
        purpose: Purpose,
    ) -> Option<Message> {
        let primary = self.connection(standby, purpose)?.primary;
        let now_ms = self.now_ms;
        let is_lost = self.loses_packets(standby, primary);
        let pause_ms_max = if self.day.has_old_kernel { u64::MAX } else { PAUSE_MS_MAX };
        let Connection { to_standby, to_primary, .. } = self.connection(standby, purpose)?;
        let incoming = if id == standby { to_standby } else { to_primary };
        incoming.pop(now_ms, is_lost, pause_ms_max)
    }

    /// Whether the standby has read to the end of its connection.
    pub(crate) fn has_ended(&self, standby: ServerId, purpose: Purpose) -> bool {
        self.day.connections.get(&(standby, purpose)).is_some_and(|it| {
            it.stage == ConnectionStage::Closed
                && it.to_standby.len() == 0
                && !self.loses_packets(standby, it.primary)
        })
    }

    /// Closes the connections of a process that has ended.
    pub(super) fn close_connections(&mut self, id: ServerId) {
        self.day.connections.retain(|(standby, _), _| *standby != id);
        let served = self.day.connections.values_mut().filter(|it| it.primary == id);
        served.for_each(|it| it.stage = ConnectionStage::Closed);
    }
}
