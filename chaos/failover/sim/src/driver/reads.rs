//! Simulates fresh reads on a standby, which must show each acknowledged commit.
//!
//! The standby regularly asks the primary for a read lease. While that lasts, the primary
//! acknowledges only commits that the standby has replayed. Without a lease, the reply serves as a
//! read index, as in Raft. The keeper (the decisions of one server) runs the protocol; this file
//! carries its messages, and calls the checks. It also simulates the replay, and an operator who
//! sometimes turns fresh reads off.

use pgraft_failover::{Epoch, ServerId};
use pgraft_supervisor::keeper::Event::Protocol;
use pgraft_supervisor::reads::{
    LEASE_REQUEST_MS, LeaseGrant, LeaseHolder, LeaseRequest, READ_LEASE_MS_MAX,
};
use pgraft_supervisor::{Effects, Gate, Input};

use super::Driver;
use crate::network::Message;
use crate::outcome::Event;
use crate::planted_bug::PlantedBug;
use crate::world::World;

/// The connection on which a standby requests read leases.
#[derive(Default)]
pub(super) struct LeaseClient {
    /// A random id of the connection, or 0 before the first request.
    connection: u64,
    /// When the unanswered request was sent.
    requested_ms: Option<u64>,
    /// When the next request is sent: soon after a reply, or after a timeout without one.
    due_ms: u64,
    /// Until then, the operator has turned the lease off.
    declines_until_ms: u64,
}

impl Driver {
    /// Advances the replay, and sends a request if one is due. After an unanswered request, it
    /// opens a new connection. Half of all connections decline leases in their first second.
    pub(super) fn request_read_lease(&mut self, world: &mut World) {
        let server = world.server(self.id);
        // `replayed` is `None` on a server that offers no fresh reads.
        let (Gate::Follow { primary, epoch }, Some(mut lsn)) = (server.gate, server.replayed)
        else {
            return;
        };
        // The replay catches up in two of three ticks. Busy runs time it in the module `timed`.
        if !world.is_busy && !server.postgres_hangs && !world.one_in(3) {
            lsn = world.data(self.id).end().lsn;
            world.server_mut(self.id).replayed = Some(lsn);
        }
        if world.one_in(1_000) {
            self.return_read_lease(world, primary, epoch);
        }
        if self.now_ms < self.lease_client.due_ms {
            return;
        }
        let was_unanswered = self.lease_client.requested_ms.is_some();
        let is_first = self.lease_client.connection == 0;
        self.lease_client.requested_ms = Some(self.now_ms);
        if was_unanswered || is_first {
            self.lease_client.connection = world.draw(1..=u64::MAX);
            // The parity of the random id serves as a coin.
            let declines_ms = if self.lease_client.connection % 2 == 1 { 1_000 } else { 0 };
            self.lease_client.declines_until_ms = self.now_ms + declines_ms;
        }
        self.lease_client.due_ms = self.now_ms + u64::from(READ_LEASE_MS_MAX);
        self.on_input(world, Input::Replayed(self.id, lsn));
        let declines_lease = self.now_ms < self.lease_client.declines_until_ms;
        // The number of acknowledgements serves as the clock: it tells the checker which commits a
        // read must show.
        self.on_input(
            world,
            Input::RequestingLease { at: world.acknowledgements(), declines_lease },
        );
        let request = self.keeper.supervisor().expect("it follows").lease_request();
        world.mail.send(
            self.id,
            primary,
            Message::LeaseRequest { epoch, connection: self.lease_client.connection, request },
        );
    }

    /// The operator turns fresh reads off for a moment.
    fn return_read_lease(&mut self, world: &mut World, primary: ServerId, epoch: Epoch) {
        if world.bug != Some(PlantedBug::ReturnedLeaseKept) {
            self.on_input(world, Input::FreshReadsOff);
        }
        let connection = std::mem::take(&mut self.lease_client).connection;
        let give_back = LeaseRequest::default();
        self.lease_client.due_ms = self.now_ms + world.draw(0..=u64::from(READ_LEASE_MS_MAX));
        world.mail.send(
            self.id,
            primary,
            Message::LeaseRequest { epoch, connection, request: give_back },
        );
    }

    pub(super) fn on_lease_request(
        &mut self,
        world: &mut World,
        from: ServerId,
        connection: u64,
        request: LeaseRequest,
    ) {
        let effects = self.step_keeper(
            world,
            Protocol(Input::LeaseRequested(LeaseHolder { server: from, connection }, request)),
        );
        let Some(grant) = effects.lease_grant else { return };
        world.mail.send(self.id, from, Message::LeaseGrant { connection, grant });
    }

    pub(super) fn on_lease_grant(&mut self, world: &mut World, connection: u64, grant: LeaseGrant) {
        if self.lease_client.connection != connection {
            // The grant is late, and its connection has been replaced.
            return;
        }
        if let Some(asked_ms) = self.lease_client.requested_ms.take() {
            self.lease_client.due_ms = self.now_ms + u64::from(LEASE_REQUEST_MS);
            if world.bug == Some(PlantedBug::IndexTimedAtAnswer) {
                // The bug dates the request anew, so its read index also counts for reads that
                // began after it was sent. The index matters only without a lease.
                let at = world.acknowledgements();
                self.on_input(world, Input::RequestingLease { at, declines_lease: true });
            }
            self.on_input(
                world,
                Input::LeaseGranted { grant, age_ms: self.age_ms(world, asked_ms) },
            );
        }
    }

    /// Records the end of the read lease, and checks that the standby's reads are not stale.
    pub(super) fn apply_leases(&self, world: &mut World, effects: &Effects) {
        let was_fresh = world.has_read_lease(self.id);
        let server = world.server_mut(self.id);
        server.read_lease_until_ms = self.now_ms + u64::from(effects.fresh_ms);

        world.check_read_index(self.id, effects.fresh_as_of);
        if effects.fresh_ms > 0 && !was_fresh {
            world.count(Event::Fresh);
            world.check_read(self.id);
        }
    }
}
