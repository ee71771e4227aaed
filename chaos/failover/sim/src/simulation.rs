//! One run: first the faults, then the recovery.

use std::cell::RefCell;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::rc::Rc;
use std::time::Duration;

use turmoil::Sim;

use crate::driver::Driver;
use crate::faults::{Faults, LATENCY_MAX};
use crate::host::{TICK_MS, address, serve};
use crate::log::Log;
use crate::network::LOG;
use crate::outcome::{Event, Outcome, Property};
use crate::planted_bug::PlantedBug;
use crate::restart::{Restart, seen};
use crate::world::World;

const FAULTS_MS: u64 = 40_000;
const RECOVERY_MS_MAX: u64 = 30_000;
const RESTART_MS_MAX: u64 = 60_000;
/// A run continues for this time after a violation, which may lead to worse ones.
const AFTERMATH_MS: u64 = 1_000;

/// Simulates a cluster. The same arguments give the same outcome.
pub fn run(seed: u64, bug: Option<PlantedBug>) -> Outcome {
    let shared = Rc::new(RefCell::new(World::new(seed, bug)));
    let result = catch_unwind(AssertUnwindSafe(|| simulate(seed, &shared)));
    let mut world = shared.borrow_mut();
    match result {
        Ok(Ok(())) => {}
        Ok(Err(error)) => world.violate(Property::NoPanic, &error.to_string()),
        Err(_) => world.violate(Property::NoPanic, "the simulation panicked"),
    }
    std::mem::take(&mut world.outcome)
}

fn simulate(seed: u64, shared: &Rc<RefCell<World>>) -> turmoil::Result {
    let (mut sim, mut faults) = (hosts(seed, shared), Faults::default());
    for _ in 0..FAULTS_MS / TICK_MS {
        faults.advance(&mut sim, shared);
        step(&mut sim, shared)?;
        if !shared.borrow().outcome.violations.is_empty() {
            return (0..AFTERMATH_MS / TICK_MS).try_for_each(|_| step(&mut sim, shared));
        }
    }
    faults.end_until(&mut sim, shared, u64::MAX);
    for _ in 0..RECOVERY_MS_MAX / TICK_MS {
        step(&mut sim, shared)?;
        if shared.borrow().is_healthy() {
            shared.borrow_mut().note(format_args!("the cluster has recovered"));
            return if faults.has_changed_limits { restart(&mut sim, shared) } else { Ok(()) };
        }
    }
    let mut world = shared.borrow_mut();
    if world.outcome.events.contains_key(&Event::Restore) && world.needs_an_operator(None) {
        world.count(Event::OperatorNeeded);
    } else {
        let how = format!("the machine has {:?}", world.cluster());
        world.violate(Property::Progress, &how);
    }
    Ok(())
}

/// Repeats the rolling restart, wherever the faults have left it.
fn restart(sim: &mut Sim<'_>, shared: &RefCell<World>) -> turmoil::Result {
    let mut restart = Restart::begin(&mut shared.borrow_mut());
    let mut has_succeeded = None;
    for _ in 0..RESTART_MS_MAX / TICK_MS {
        step(sim, shared)?;
        let world = &mut *shared.borrow_mut();
        world.check_limits();
        has_succeeded = has_succeeded.or_else(|| restart.advance(world));
        let is_changed = world.servers.iter().all(|it| it.limits == world.limits);
        if has_succeeded == Some(true) && is_changed && world.is_healthy() {
            world.count(Event::RollingRestart);
            return Ok(());
        }
    }
    let how = format!("the result is {has_succeeded:?}, with {:?}", seen(&shared.borrow()));
    shared.borrow_mut().violate(Property::RollingRestart, &how);
    Ok(())
}

fn hosts(seed: u64, shared: &Rc<RefCell<World>>) -> Sim<'static> {
    let mut sim = turmoil::Builder::new()
        .rng_seed(seed)
        .tick_duration(Duration::from_millis(TICK_MS))
        .max_message_latency(LATENCY_MAX)
        .udp_capacity(1024)
        .enable_random_order()
        .build();
    let ids = shared.borrow().ids();
    for id in ids {
        let shared = Rc::clone(shared);
        sim.host(address(id), move || {
            let driver = Driver::new(&mut shared.borrow_mut(), id);
            serve(id, Rc::clone(&shared), driver)
        });
    }
    let shared = Rc::clone(shared);
    sim.host(address(LOG), move || serve(LOG, Rc::clone(&shared), Log::default()));
    sim
}

fn step(sim: &mut Sim<'_>, shared: &RefCell<World>) -> turmoil::Result {
    shared.borrow_mut().now_ms += TICK_MS;
    sim.step().map(|_| ())
}
