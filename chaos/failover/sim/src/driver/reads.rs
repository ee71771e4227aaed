//! Read leases and read indexes.

use pgraft_failover::{Epoch, ServerId};
use pgraft_supervisor::keeper::Event::Protocol;
use pgraft_supervisor::reads::{ASK_MS, LOAN_MS, LeaseGrant, LeaseRequest};
use pgraft_supervisor::{Effects, Gate, Input};

use super::Driver;
use crate::network::Message;
use crate::outcome::Event;
use crate::planted_bug::PlantedBug;
use crate::world::World;

/// The connection of a standby.
#[derive(Default)]
pub(super) struct Borrowing {
    loan: u64,
    /// When the unanswered question was sent.
    asked_ms: Option<u64>,
    due_ms: u64,
    /// Until then, the operator has turned the lease off.
    declines_until_ms: u64,
}

impl Driver {
    pub(super) fn borrow(&mut self, world: &mut World) {
        let server = world.server(self.id);
        let (Gate::Follow { primary, epoch }, Some(mut lsn)) = (server.gate, server.replayed)
        else {
            return;
        };
        if !world.is_busy && !server.postgres_hangs && !world.one_in(3) {
            lsn = world.data(self.id).end().lsn;
            world.server_mut(self.id).replayed = Some(lsn);
        }
        if world.one_in(1_000) {
            self.give_back(world, primary, epoch);
        }
        if self.now_ms < self.borrowing.due_ms {
            return;
        }
        if self.borrowing.asked_ms.replace(self.now_ms).is_some() || self.borrowing.loan == 0 {
            self.borrowing.loan = world.draw(1..=u64::MAX);
            self.borrowing.declines_until_ms = self.now_ms + self.borrowing.loan % 2 * 1_000;
        }
        self.borrowing.due_ms = self.now_ms + u64::from(LOAN_MS);
        self.step(world, Input::Replayed(self.id, lsn));
        let declines_lease = self.now_ms < self.borrowing.declines_until_ms;
        self.step(world, Input::RequestingLease { at: world.acknowledgements(), declines_lease });
        let ask = self.keeper.supervisor().expect("it follows").lease_request();
        world.mail.send(self.id, primary, Message::Ask { epoch, loan: self.borrowing.loan, ask });
    }

    /// The operator turns fresh reads off for a moment.
    fn give_back(&mut self, world: &mut World, primary: ServerId, epoch: Epoch) {
        if world.bug != Some(PlantedBug::ReturnedLeaseKept) {
            self.step(world, Input::FreshReadsOff);
        }
        let loan = std::mem::take(&mut self.borrowing).loan;
        self.borrowing.due_ms = self.now_ms + world.draw(0..=u64::from(LOAN_MS));
        world.mail.send(
            self.id,
            primary,
            Message::Ask { epoch, loan, ask: LeaseRequest::default() },
        );
    }

    pub(super) fn on_ask(
        &mut self,
        world: &mut World,
        from: ServerId,
        loan: u64,
        ask: LeaseRequest,
    ) {
        let effects = self.answer(world, Protocol(Input::LeaseRequested((from, loan), ask)));
        let Some(offer) = effects.lease_grant else { return };
        world.mail.send(self.id, from, Message::Offer { loan, offer });
    }

    pub(super) fn on_offer(&mut self, world: &mut World, loan: u64, offer: LeaseGrant) {
        if let Some(asked_ms) = self.borrowing.asked_ms.take_if(|_| self.borrowing.loan == loan) {
            self.borrowing.due_ms = self.now_ms + u64::from(ASK_MS);
            if world.bug == Some(PlantedBug::IndexTimedAtAnswer) {
                let at = world.acknowledgements();
                self.step(world, Input::RequestingLease { at, declines_lease: true });
            }
            self.step(world, Input::LeaseGranted(offer, self.age_ms(world, asked_ms)));
        }
    }

    pub(super) fn apply_leases(&self, world: &mut World, effects: &Effects) {
        let (was_fresh, server) = (world.is_fresh(self.id), world.server_mut(self.id));
        server.fresh_until_ms = self.now_ms + u64::from(effects.fresh_ms);

        world.check_covered(self.id, effects.covered);
        if effects.fresh_ms > 0 && !was_fresh {
            world.count(Event::Fresh);
            world.check_read(self.id);
        }
    }
}
