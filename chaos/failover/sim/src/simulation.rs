//! Runs the simulation for one seed. An ordinary run has random faults, after which the cluster
//! must recover. The seed then chooses a last test, such as a rolling restart, a restore, or a
//! lasting fault of one server.
//!
//! Two kinds of runs have their own course: those with a simulated operator, and busy days, on
//! which replay, disks and links take time.

mod busy;
mod damage;
mod drill;
mod operated;

use std::cell::RefCell;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::rc::Rc;
use std::time::Duration;

use pgraft_failover::{
    Cluster, Command, Era, EraChange, EraInfo, OperationKind, RecoveryTarget, UndoLoss,
};
use turmoil::Sim;

use crate::driver::Driver;
use crate::faults::{Faults, LATENCY_MAX};
use crate::host::{TICK_MS, address, serve};
use crate::injection::{Injection, LastingFault, Request};
use crate::log::{self, Log};
use crate::network::LOG;
use crate::outcome::{Event, Outcome, Property};
use crate::planted_bug::PlantedBug;
use crate::restart::{Restart, restart_statuses};
use crate::world::World;
use crate::world::disturbance::Disturbance;

const FAULTS_MS: u64 = 40_000;
const RECOVERY_MS_MAX: u64 = 60_000;
const RESTART_MS_MAX: u64 = 60_000;
/// The longest time without commits, while one server has a lasting fault.
const PAUSE_MS_MAX: u64 = 30_000;
/// A run continues for this time after a violation, which may lead to worse ones.
const AFTERMATH_MS: u64 = 1_000;

/// Simulates a cluster. The same arguments give the same outcome.
pub fn run(seed: u64, bug: Option<PlantedBug>) -> Outcome {
    run_in(World::new(seed, bug), seed)
}

/// Like [`run`], but `injection` hits the job with the index `place` in [`Outcome::jobs`].
pub fn run_aimed(
    seed: u64,
    bug: Option<PlantedBug>,
    place: usize,
    injection: Injection,
) -> Outcome {
    let mut world = World::new(seed, bug);
    world.aimed_injection = Some((place, injection));
    run_in(world, seed)
}

/// Like [`run`] with the seed of a busy day, but with only the hardest case of one kind.
pub fn run_disturbed(seed: u64, bug: Option<PlantedBug>, kind: Disturbance) -> Outcome {
    let mut world = World::new(seed, bug);
    assert!(world.is_busy, "{seed} is not the seed of a busy day");
    world.day.only = Some(kind);
    run_in(world, seed)
}

fn run_in(world: World, seed: u64) -> Outcome {
    let shared = Rc::new(RefCell::new(world));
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
    let mut sim = hosts(seed, shared);
    let mut faults = Faults::default();
    if shared.borrow().is_busy {
        return busy::run(&mut sim, shared);
    } else if shared.borrow().has_operator {
        operated::run(&mut sim, shared)?;
        crate::founding::simulate(&mut shared.borrow_mut());
        crate::slots::simulate(&mut shared.borrow_mut());
        return Ok(());
    }
    for _ in 0..FAULTS_MS / TICK_MS {
        faults.advance(&mut sim, shared);
        step(&mut sim, shared)?;
        if !shared.borrow().outcome.violations.is_empty() {
            return (0..AFTERMATH_MS / TICK_MS).try_for_each(|_| step(&mut sim, shared));
        }
    }
    // All faults end, however long they were to last.
    faults.end_until(&mut sim, shared, u64::MAX);
    shared.borrow_mut().has_faults = false;
    for _ in 0..RECOVERY_MS_MAX / TICK_MS {
        step(&mut sim, shared)?;
        if shared.borrow().is_healthy() {
            shared.borrow_mut().trace(format_args!("the cluster has recovered"));
            let World { has_sites, has_damage, .. } = *shared.borrow();
            if has_sites {
                return drill::run(&mut sim, shared);
            } else if has_damage {
                return damage::run(&mut sim, shared);
            } else if faults.has_changed_limits {
                return restart(&mut sim, shared);
            }
            return match seed % 9 {
                0 => leave(&mut sim, shared, Request::Release),
                1 => leave(&mut sim, shared, Request::Abandon),
                2..=4 => lasting_fault(&mut sim, shared),
                5 | 6 => drift(&mut sim, shared),
                _ => change_era(&mut sim, shared),
            };
        } else if has_left(&shared.borrow()) {
            return Ok(());
        }
    }
    let mut world = shared.borrow_mut();
    // The cluster has not recovered. That is right only if too many disks were lost or set back to
    // a backup, which `Event::Restore` counts.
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
        if has_left(world) {
            return Ok(());
        }
        world.check_limits();
        if has_succeeded.is_none() {
            has_succeeded = restart.advance(world);
        }
        let is_changed = world.servers.iter().all(|it| it.limits == world.limits);
        if has_succeeded == Some(true) && is_changed && world.is_healthy() {
            world.count(Event::RollingRestart);
            return Ok(());
        }
    }
    let how =
        format!("the result is {has_succeeded:?}, with {:?}", restart_statuses(&shared.borrow()));
    shared.borrow_mut().violate(Property::RollingRestart, &how);
    Ok(())
}

/// A restore or an upgrade, and then its undoing, while jobs fail and servers crash.
fn change_era(sim: &mut Sim<'_>, shared: &RefCell<World>) -> turmoil::Result {
    const CHANGE: Era = Era(10);
    const UNDO: Era = Era(20);
    for number in [CHANGE, UNDO] {
        let faults_ms = begin_operation(&mut shared.borrow_mut(), number);
        // The first may be undone before its primary opens.
        let is_hasty = number == CHANGE && shared.borrow_mut().one_in(3);
        for ms in (0..).map(|tick| tick * TICK_MS) {
            if is_hasty && ms >= faults_ms {
                break;
            }
            step(sim, shared)?;
            let world = &mut *shared.borrow_mut();
            world.has_faults = ms < faults_ms;
            if world.is_healthy() {
                break;
            } else if has_left(world) {
                return Ok(());
            } else if ms > 3 * RECOVERY_MS_MAX {
                let how = format!("the machine has {:?}", world.cluster());
                world.violate(Property::Progress, &how);
                return Ok(());
            }
        }
    }
    Ok(())
}

/// Begins a restore or a major upgrade, or undoes the last one. `number` identifies the operation
/// and its era (the new database). Returns how long the faults last.
fn begin_operation(world: &mut World, number: Era) -> u64 {
    let Some(Cluster { eras, primary, .. }) = world.cluster().cloned() else { return 0 };
    let has_changed = eras.last_operation > Era(0);
    let (kind, server) = if has_changed {
        (OperationKind::Undo(UndoLoss::Commits), primary)
    } else if world.one_in(2) {
        (OperationKind::Upgrade { links: true, slots: Vec::new() }, primary)
    } else {
        // The restore recovers the first half of the primary's WAL.
        let backup = {
            let data = world.data(primary).clone();
            world.restored.entry(number).or_insert(data)
        };
        backup.records.truncate(backup.records.len().div_ceil(2));
        (
            OperationKind::Restore { target: RecoveryTarget::Lsn(backup.end().lsn), from: None },
            world.draw(0..=world.ids().end - 1),
        )
    };
    if !matches!(kind, OperationKind::Upgrade { .. }) {
        world.announce_losses(number.0, vec![pgraft_supervisor::operator::Loss::Commits]);
    }
    let era = EraInfo { number, ..EraInfo::default() };
    let is_alone = world.one_in(3);
    log::apply(
        world,
        Command::Era(
            eras.last_operation,
            EraChange::Begin { era, kind, server, is_alone, present: eras.current },
        ),
    );
    world.draw(0..=5_000)
}

/// Whether a server has left the cluster by a release or `abandon`, which ends a run.
fn has_left(world: &World) -> bool {
    world.servers.iter().any(|server| server.has_left)
}

/// Repeats the request on the primary until it has left the cluster, and then on the others.
fn leave(sim: &mut Sim<'_>, shared: &RefCell<World>, request: Request) -> turmoil::Result {
    // A round takes a second. After the primary has left, all get the request for two more.
    let mut rounds_after = 0;
    for _ in 0..RECOVERY_MS_MAX / 1_000 {
        {
            let world = &mut *shared.borrow_mut();
            let primary = world.cluster().map_or(0, |it| it.primary);
            let is_done = has_left(world);
            if is_done && rounds_after == 2 {
                world.count(if request == Request::Release {
                    Event::Release
                } else {
                    Event::Abandon
                });
                return Ok(());
            }
            if is_done {
                rounds_after += 1;
            }
            for id in world.ids().filter(|id| is_done || *id == primary) {
                world.server_mut(id).request.get_or_insert(request);
            }
        }
        (0..1_000 / TICK_MS).try_for_each(|_| step(sim, shared))?;
    }
    shared.borrow_mut().violate(Property::Progress, &format!("{request:?} has no effect"));
    Ok(())
}

/// One voter gets a fault that stays. It is then made the primary, or it restarts or hands over.
fn lasting_fault(sim: &mut Sim<'_>, shared: &RefCell<World>) -> turmoil::Result {
    {
        let world = &mut *shared.borrow_mut();
        let Some(cluster) = world.cluster().cloned().filter(|it| it.rule.voters.len() > 2) else {
            return Ok(());
        };
        let to = cluster.rule.voters.iter().copied().find(|id| *id != cluster.primary);
        let name = world.pick(&["Stop", "LowerLimits", "Configure", "ReadWal", "Promote"]);
        let lasting = world.pick(&[
            LastingFault::Barren,
            LastingFault::Fails(name.into()),
            LastingFault::Hangs(name.into()),
        ]);
        let id = world.pick(&[cluster.primary, to.unwrap_or_default()]);
        world.trace(format_args!("fault: server {id} stays {lasting:?}"));
        world.count(Event::LastingFault);
        world.server_mut(id).lasting_fault = Some(lasting);
        match id == cluster.primary && world.one_in(2) {
            true => world.server_mut(id).request = Some(Request::Restart),
            false => log::apply(world, Command::Switch { epoch: cluster.epoch, to }),
        }
    }
    // Commits count only after the fault has had time to take effect.
    (0..AFTERMATH_MS * 5 / TICK_MS).try_for_each(|_| step(sim, shared))?;
    let before = shared.borrow().acknowledgements();
    for _ in 0..(PAUSE_MS_MAX - AFTERMATH_MS * 5) / TICK_MS {
        step(sim, shared)?;
        if shared.borrow().acknowledgements() > before || has_left(&shared.borrow()) {
            return Ok(());
        }
    }
    shared.borrow_mut().violate(Property::OthersTakeOver, "no commit was acknowledged");
    Ok(())
}

/// Some standbys get a defect, such as a missing library, and may get more WAL than the others.
/// Then the primary is lost. An intact standby must become the next one, if there is any.
fn drift(sim: &mut Sim<'_>, shared: &RefCell<World>) -> turmoil::Result {
    let cluster = shared.borrow().cluster().cloned();
    let Some(cluster) = cluster.filter(|it| it.rule.voters.len() > 2) else { return Ok(()) };
    let standbys =
        Vec::from_iter(cluster.rule.voters.iter().copied().filter(|id| *id != cluster.primary));
    let count = shared.borrow_mut().pick(&[1, standbys.len() - 1, standbys.len()]);
    let (drifted, intact) = standbys.split_at(count);
    // The number only identifies the defect. A server's initial defect is 1.
    const NEW_DEFECT: u32 = 2;
    for (id, server) in (0..).zip(&mut shared.borrow_mut().servers) {
        server.defect = drifted.contains(&id).then_some(NEW_DEFECT);
    }
    shared.borrow_mut().trace(format_args!("fault: the servers {drifted:?} have a defect"));
    (0..AFTERMATH_MS * 3 / TICK_MS).try_for_each(|_| step(sim, shared))?;
    if shared.borrow_mut().one_in(2) {
        intact.iter().for_each(|id| sim.partition(address(cluster.primary), address(*id)));
        (0..AFTERMATH_MS / 2 / TICK_MS).try_for_each(|_| step(sim, shared))?;
    }
    // A command or a fault from the first part of the run can take effect late.
    let is_same = |it: &Cluster| {
        it.epoch == cluster.epoch && it.rule == cluster.rule && it.successor.is_none()
    };
    if !shared.borrow().cluster().is_some_and(is_same)
        || !standbys.iter().all(|id| shared.borrow().is_usable(*id))
    {
        return Ok(());
    }
    sim.crash(address(cluster.primary));
    shared.borrow_mut().stop_postgres(cluster.primary);
    for _ in 0..PAUSE_MS_MAX / TICK_MS {
        step(sim, shared)?;
        let world = &mut *shared.borrow_mut();
        if let Some(id) = standbys.iter().find(|id| world.has_lease(**id)) {
            if drifted.contains(id) && !intact.is_empty() {
                world.violate(Property::IntactFirst, &format!("server {id} has opened"));
            }
            return Ok(());
        }
    }
    shared.borrow_mut().violate(Property::OthersTakeOver, "no server has opened");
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

pub(crate) fn step(sim: &mut Sim<'_>, shared: &RefCell<World>) -> turmoil::Result {
    shared.borrow_mut().now_ms += TICK_MS;
    sim.step().map(|_| ())
}
