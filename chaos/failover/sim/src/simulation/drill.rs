//! The last test of a run with two sites. The primary's site (*home*) must go on committing without
//! the other site and without one of its own three servers. After the repair, a planned move must
//! bring all voters to the other site, and a second one must bring them back.

use std::cell::RefCell;

use turmoil::Sim;

use super::step;
use crate::host::{TICK_MS, address};
use crate::outcome::{Event, Property};
use crate::sites::{begin_move, place, sides};
use crate::world::World;

/// How long each step after the faults may take.
const STEP_MS_MAX: u64 = 30_000;
const ATTEMPTS_MAX: u32 = 6;

/// The line is cut, and a server at home crashes. After the repair, the cluster moves twice.
pub(super) fn run(sim: &mut Sim<'_>, shared: &RefCell<World>) -> turmoil::Result {
    let (home, far) = sides(&shared.borrow());
    let links = || home.iter().flat_map(|a| far.iter().map(|b| (address(*a), address(*b))));
    // The three servers come first. The host of the Raft log can follow them.
    let lost = shared.borrow_mut().pick(&home[..3]);
    shared.borrow_mut().trace(format_args!("fault: the line is cut, and server {lost} crashes"));
    links().for_each(|(a, b)| sim.partition(a, b));
    sim.crash(address(lost));
    shared.borrow_mut().stop_postgres(lost);
    // Commits that were already on their way must not count.
    (0..5_000 / TICK_MS).try_for_each(|_| step(sim, shared))?;
    let before = shared.borrow().acknowledgements();
    if !until(sim, shared, Property::HomeSuffices, |it| it.acknowledgements() > before)? {
        return Ok(());
    }
    links().for_each(|(a, b)| sim.repair(a, b));
    sim.bounce(address(lost));
    // A slow stop or a late pulse can let a server at the old site win; the operator then repeats.
    let mut moves = 0;
    let mut goal = None;
    for _ in 0..ATTEMPTS_MAX {
        if !until(sim, shared, Property::Progress, World::is_healthy)? {
            return Ok(());
        }
        let world = &mut *shared.borrow_mut();
        let voters = world.cluster().into_iter().flat_map(|it| &it.rule.voters);
        let places = Vec::from_iter(voters.map(|id| place(*id)));
        let has_arrived = goal.is_some_and(|goal| places == vec![goal; 3]);
        if has_arrived {
            moves += 1;
        }
        if moves == 2 {
            world.count(Event::Drill);
            return Ok(());
        }
        goal = begin_move(world).map(place);
    }
    shared.borrow_mut().violate(Property::Progress, "the cluster has not moved there and back");
    Ok(())
}

/// Runs until `is_done` holds. If that takes too long, it violates `property` and returns false.
fn until(
    sim: &mut Sim<'_>,
    shared: &RefCell<World>,
    property: Property,
    is_done: impl Fn(&World) -> bool,
) -> turmoil::Result<bool> {
    for _ in 0..STEP_MS_MAX / TICK_MS {
        step(sim, shared)?;
        if is_done(&shared.borrow()) {
            return Ok(true);
        }
    }
    let how = format!("the machine has {:?}", shared.borrow().cluster());
    shared.borrow_mut().violate(property, &how);
    Ok(false)
}
