//! A run in which a simulated operator sends random commands, while times with faults alternate
//! with calm ones. Then all faults end, and the operator follows the advice of the status until the
//! cluster has a primary.

use std::cell::RefCell;

use turmoil::Sim;

use super::step;
use crate::faults::Faults;
use crate::host::TICK_MS;
use crate::operator::{Operator, POLL_MS, Rescue};
use crate::world::World;

const COMMANDS_MS: u64 = 100_000;

pub(super) fn run(sim: &mut Sim<'_>, shared: &RefCell<World>) -> turmoil::Result {
    let mut faults = Faults::default();
    let mut operator = Operator::default();
    let run_until_poll = |sim: &mut Sim<'_>| -> turmoil::Result<bool> {
        (0..POLL_MS / TICK_MS).try_for_each(|_| step(sim, shared))?;
        Ok(shared.borrow().outcome.violations.is_empty())
    };
    shared.borrow_mut().has_faults = false;
    for _ in 0..COMMANDS_MS / POLL_MS {
        faults.advance(sim, shared);
        // The run ends early at a violation, or when a server has left the cluster by `abandon`.
        if !run_until_poll(sim)? || super::has_left(&shared.borrow()) {
            return Ok(());
        }
        let world = &mut *shared.borrow_mut();
        let mean_polls = if world.has_faults { 80 } else { 160 };
        if world.one_in(mean_polls) {
            world.has_faults = !world.has_faults;
        }
        operator.act(world);
    }
    // All faults end, however long they were to last.
    faults.end_until(sim, shared, u64::MAX);
    let mut rescue = Rescue::begin(operator, &mut shared.borrow_mut());
    while run_until_poll(sim)? && rescue.advance(&mut shared.borrow_mut()) {}
    Ok(())
}
