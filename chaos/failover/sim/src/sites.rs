//! Runs with two sites: the line between them, planned moves, and what must hold after the faults.

use std::cell::RefCell;

use pgraft_failover::{Cluster, Command, Place, ServerId, SiteChange};
use turmoil::Sim;

use crate::host::{TICK_MS, address};
use crate::log;
use crate::network::LOG;
use crate::outcome::{Event, Property};
use crate::simulation::step;
use crate::world::World;

/// From this seed on, each fourth run has two sites.
pub const FIRST_SEED_WITH_SITES: u64 = 1_000;
/// The number of servers at each site.
pub(crate) const SERVERS: u64 = 3;
/// How long each step after the faults may take.
const STEP_MS_MAX: u64 = 30_000;
const ATTEMPTS_MAX: u32 = 6;

pub(crate) fn place(id: ServerId) -> Place {
    Place { site: if id < SERVERS { "east" } else { "west" }.to_owned(), zone: String::new() }
}

/// The hosts at the primary's site, and the others. The log is where most voters are.
pub(crate) fn sides(world: &World) -> (Vec<ServerId>, Vec<ServerId>) {
    let voters = Vec::from_iter(world.cluster().iter().flat_map(|it| it.rule.voters.clone()));
    let [primary, middle] =
        [world.cluster().map(|it| it.primary), voters.get(voters.len() / 2).copied()]
            .map(|id| place(id.unwrap_or(0)));
    let site = |id: ServerId| if id == LOG { middle.clone() } else { place(id) };
    world.ids().chain([LOG]).partition(|id| site(*id) == primary)
}

/// Asks for a move to the site without the primary, and returns the successor.
pub(crate) fn begin_move(world: &mut World) -> Option<ServerId> {
    let has_roles = |it: &&Cluster| (&it.wanted_voters | &it.copies).len() == world.servers.len();
    let cluster = world.cluster().filter(has_roles)?;
    let far = world.ids().find(|id| cluster.is_elsewhere(*id))?;
    let (epoch, voters) = (cluster.epoch, cluster.voters_at(cluster.site_of(far)));
    let successor = world.pick(&Vec::from_iter(voters.iter().copied()));
    log::apply(world, Command::Site(SiteChange::Move { epoch, successor, voters }));
    Some(successor)
}

/// The line is cut, and a server at home crashes. After the repair, the cluster moves twice.
pub(crate) fn drill(sim: &mut Sim<'_>, shared: &RefCell<World>) -> turmoil::Result {
    let (home, far) = sides(&shared.borrow());
    let links = || home.iter().flat_map(|a| far.iter().map(|b| (address(*a), address(*b))));
    let lost = shared.borrow_mut().pick(&home[..3]);
    shared.borrow_mut().note(format_args!("fault: the line is cut, and server {lost} crashes"));
    links().for_each(|(a, b)| sim.partition(a, b));
    sim.crash(address(lost));
    shared.borrow_mut().stop_postgres(lost);
    (0..5_000 / TICK_MS).try_for_each(|_| step(sim, shared))?;
    let before = shared.borrow().acknowledgements();
    if !until(sim, shared, Property::HomeSuffices, |it| it.acknowledgements() > before)? {
        return Ok(());
    }
    links().for_each(|(a, b)| sim.repair(a, b));
    sim.bounce(address(lost));
    // A slow stop or a late pulse can let a server at the old site win; the operator then repeats.
    let (mut moves, mut goal) = (0, None);
    for _ in 0..ATTEMPTS_MAX {
        if !until(sim, shared, Property::Progress, World::is_healthy)? {
            return Ok(());
        }
        let world = &mut *shared.borrow_mut();
        let voters = world.cluster().into_iter().flat_map(|it| &it.rule.voters);
        moves += u32::from(Vec::from_iter(voters.map(|id| Some(place(*id)))) == vec![goal; 3]);
        if moves == 2 {
            world.count(Event::Drill);
            return Ok(());
        }
        goal = begin_move(world).map(place);
    }
    shared.borrow_mut().violate(Property::Progress, "the cluster has not moved there and back");
    Ok(())
}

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
