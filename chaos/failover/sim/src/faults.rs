//! Begins and ends random faults: broken links, crashes, lost disks and frozen processes. It also
//! sends routine commands, such as switchovers and new settings. All are drawn during the run, so
//! that they can aim at the present primary. The host `LOG` stands for the Raft log, and an epoch
//! is one choice of a primary.

use std::cell::RefCell;
use std::net::IpAddr;
use std::time::Duration;

use pgraft_failover::{Command, Epoch, ServerId, SettingsCommand};
use pgraft_supervisor::Gate;
use turmoil::Sim;

use crate::host::address;
use crate::injection::Request;
use crate::limits::Limits;
use crate::log;
use crate::network::LOG;
use crate::outcome::Event;
use crate::restart::Restart;
use crate::sites;
use crate::world::{SettingsEffect, StreamFault, World};

/// The longest delay of a message on a healthy link. Most take a fifth of it.
pub(crate) const LATENCY_MAX: Duration = Duration::from_millis(40);
const SLOW_LATENCY_MAX: Duration = Duration::from_secs(3);

/// What a faulty link does with messages.
#[derive(Clone, Copy, Debug)]
enum Link {
    /// Drops messages in both directions.
    Cut,
    /// Drops those from the first host.
    CutOutward,
    /// Drops those to the first host.
    CutInward,
    /// Delivers all messages when the fault ends.
    Held,
    /// Delays each message by a different time.
    Slow,
}

#[derive(Clone, Debug)]
enum Fault {
    /// The links between a host and some others.
    Links(Link, ServerId, Vec<ServerId>),
    /// The links between the hosts of two sites.
    Line(Link, Vec<ServerId>, Vec<ServerId>),
    Crash(ServerId),
    /// A crash, after which the server has its last backup, or an empty disk.
    Restore {
        id: ServerId,
        is_empty: bool,
    },
    /// A crash, after which the WAL of the server ends early.
    Damage(ServerId),
    /// Suspends a server's `pgraft run`, or the log.
    Freeze(ServerId),
    /// Suspends a server's PostgreSQL.
    Hang(ServerId),
    /// The Raft log applies each command after a random delay.
    LateLog,
    /// The operator pauses the automatic failover.
    Pause,
}

impl Fault {
    /// The pairs of hosts that a `Links` fault separates, each with the lower id first.
    fn pairs(&self) -> impl Iterator<Item = (ServerId, ServerId)> {
        let links = if let Fault::Links(_, id, others) = self { Some((*id, others)) } else { None };
        links.into_iter().flat_map(|(a, others)| others.iter().map(move |b| (a.min(*b), a.max(*b))))
    }

    fn links(&self) -> impl Iterator<Item = (IpAddr, IpAddr)> {
        let (these, others): (&[ServerId], &[ServerId]) = match self {
            Fault::Links(_, id, others) => (std::slice::from_ref(id), others),
            Fault::Line(_, these, others) => (these, others),
            _ => (&[], &[]),
        };
        these.iter().flat_map(move |a| others.iter().map(|b| (address(*a), address(*b))))
    }
}

#[derive(Default)]
pub(crate) struct Faults {
    /// The faults in effect, and the times at which they end.
    active: Vec<(u64, Fault)>,
    /// When the next fault is drawn, or 0 before the first one is scheduled.
    next_ms: u64,
    /// The epoch at the last call of `draw`.
    epoch: Epoch,
    /// The rolling restart in progress.
    restart: Option<Restart>,
    pub(crate) has_changed_limits: bool,
}

impl Faults {
    /// Begins and ends the faults that are due.
    pub(crate) fn advance(&mut self, sim: &mut Sim<'_>, shared: &RefCell<World>) {
        let now_ms = shared.borrow().now_ms;
        self.end_until(sim, shared, now_ms);
        if let Some(restart) = &mut self.restart {
            let has_ended = restart.advance(&mut shared.borrow_mut()).is_some();
            if has_ended {
                self.restart = None;
            }
        }
        let Some((end_ms, fault)) = self.draw(&mut shared.borrow_mut()) else { return };
        begin(sim, shared, &fault);
        self.active.push((end_ms, fault));
    }

    /// Ends each fault that lasts at most until this time.
    pub(crate) fn end_until(&mut self, sim: &mut Sim<'_>, shared: &RefCell<World>, now_ms: u64) {
        for (_, fault) in self.active.extract_if(.., |(end_ms, _)| *end_ms <= now_ms) {
            end(sim, shared, &fault);
        }
    }

    /// Draws the next fault and the time of its end, if one is due. A command takes effect at once.
    fn draw(&mut self, world: &mut World) -> Option<(u64, Fault)> {
        let (epoch, primary) = world.cluster().map_or((Epoch(0), 0), |it| (it.epoch, it.primary));
        // The moments around a promotion are short, so chance alone would rarely hit them.
        let is_new_epoch = self.epoch != epoch;
        self.epoch = epoch;
        if is_new_epoch && world.one_in(3) {
            self.next_ms = world.now_ms + world.draw(0..=150);
        }
        if self.next_ms == 0 {
            self.next_ms = world.draw(1..=4_000);
        }
        if world.now_ms < self.next_ms || !world.has_faults {
            return None;
        }
        let longest_ms = world.pick(&[300, 3_000, 5_000]);
        self.next_ms = world.now_ms + world.draw(0..=longest_ms);
        let any = world.draw(0..=world.ids().end - 1);
        let id = world.pick(&[primary, any]);
        if world.one_in(6) {
            begin_settings_task(world, primary, any);
        } else if world.one_in(30) {
            // New limits, such as `max_connections`, need a rolling restart.
            world.limits = Limits([world.draw(0..=2), world.draw(0..=2)]);
            self.restart = Some(Restart::begin(world));
            self.has_changed_limits = true;
        }
        if world.has_moves && world.one_in(3) {
            sites::begin_move(world);
            self.next_ms = world.now_ms + world.draw(0..=longest_ms / 2);
            return None;
        }
        let fault = match world.draw(0..=19) {
            0..=7 => draw_links(world, id),
            8..=9 if world.one_in(2) => {
                disturb(world, id);
                return None;
            }
            8..=9 => Fault::Crash(id),
            // An operator is needed if this server may be the last with an acknowledged commit.
            10..=11 if world.has_damage && !world.needs_an_operator(Some(id)) => Fault::Damage(id),
            10..=11 => draw_restore(world, any),
            12 if world.one_in(2) => Fault::Hang(id),
            12 => Fault::Freeze(id),
            13 => Fault::Freeze(world.pick(&[id, LOG])),
            14..=15 => Fault::LateLog,
            16 if world.one_in(2) => Fault::Pause,
            _ => {
                operate(world, epoch, any);
                return None;
            }
        };
        let longest_ms = match fault {
            // It does harm only together with another fault.
            Fault::LateLog => 15_000,
            Fault::Hang(_) => 10_000,
            _ => world.pick(&[500, 3_000, 6_000]),
        };
        Some((world.now_ms + world.draw(0..=longest_ms), fault))
    }
}

/// Blocks a standby's WAL stream, crashes PostgreSQL, or asks for a `reinit` or a shutdown.
fn disturb(world: &mut World, id: ServerId) {
    let request = world.pick(&[Request::CrashOfPostgres, Request::Reinit, Request::End]);
    let loses_wal = world.one_in(2);
    let server = world.server_mut(id);
    match server.gate {
        Gate::Follow { .. } if loses_wal => world.block_stream(id, StreamFault::WithError),
        _ => server.request = Some(request),
    }
}

fn draw_links(world: &mut World, id: ServerId) -> Fault {
    use Link::{Cut, CutInward, CutOutward, Held, Slow};
    let link = world.pick(&[Cut, Cut, CutOutward, CutInward, Held, Slow]);
    if world.has_sites && world.one_in(2) {
        let (home, far) = sites::sides(world);
        return Fault::Line(link, home, far);
    }
    let is_isolated = world.one_in(2);
    let others = world.ids().chain([LOG]).filter(|other| *other != id);
    Fault::Links(link, id, others.filter(|_| is_isolated || world.one_in(2)).collect())
}

/// Few runs may lose too many disks, because nothing happens in them afterwards.
fn draw_restore(world: &mut World, id: ServerId) -> Fault {
    let files = world.server(id).files;
    let has_left = files.is_abandoned || files.released.is_some();
    match has_left || (world.needs_an_operator(Some(id)) && !world.one_in(8)) {
        true => Fault::Crash(id),
        false => Fault::Restore { id, is_empty: world.one_in(4) },
    }
}

/// Orders a restart, or a trial of new settings. The next fault begins at the same time.
fn begin_settings_task(world: &mut World, primary: ServerId, server: ServerId) {
    use SettingsEffect::{Harmless, NeedsStart, ShutsOut, Unstartable};
    let after = world.machine.settings.task_number;
    let number = world.machine.settings.newest + 1;
    if server == primary || world.one_in(5) {
        return log::apply(world, Command::Order(SettingsCommand::Restart { after, server }));
    }
    let version = world.pick(&[Harmless, NeedsStart, ShutsOut, Unstartable]);
    world.settings_versions.insert(number, (version, server));
    let settings = [].into();
    let testers = vec![server];
    let author = format!("{version:?}");
    log::apply(
        world,
        Command::Order(SettingsCommand::Propose { after, settings, testers, author }),
    );
}

/// The operator takes backups of all servers, and gives a command about one.
fn operate(world: &mut World, epoch: Epoch, id: ServerId) {
    for server in &mut world.servers {
        server.backup = server
            .data
            .clone()
            .filter(|_| server.gate != Gate::Closed)
            .map(|data| (server.files, data));
    }
    // A copy is an asynchronous standby.
    let copy = world.cluster().and_then(|cluster| cluster.copies.first().copied());
    let command = match (world.draw(0..=7), copy) {
        // In runs with sites, the roles stay: their test needs three voters at one site.
        (0..=3, _) if world.has_sites || !world.server(id).site.is_empty() => return,
        (0..=2, Some(copy)) => Command::MakeVoter(copy),
        (0..=3, _) => Command::MakeCopy(id),
        (4, _) => Command::Prefer(Some(id)),
        _ => Command::Switch { epoch, to: Some(id) },
    };
    log::apply(world, command);
}

fn begin(sim: &mut Sim<'_>, shared: &RefCell<World>, fault: &Fault) {
    let world = &mut *shared.borrow_mut();
    world.trace(format_args!("fault: {fault:?}"));
    world.nodes.cuts.extend(fault.pairs());
    match *fault {
        Fault::Links(link, ..) | Fault::Line(link, ..) => {
            for (a, b) in fault.links() {
                match link {
                    Link::Cut => sim.partition(a, b),
                    Link::CutOutward => sim.partition_oneway(a, b),
                    Link::CutInward => sim.partition_oneway(b, a),
                    Link::Held => sim.hold(a, b),
                    Link::Slow => sim.set_link_max_message_latency(a, b, SLOW_LATENCY_MAX),
                }
            }
        }
        Fault::Crash(id) => {
            crash(sim, world, id);
            // A tick takes 10 ms, so every second crash is a power cut. That loses the watermark,
            // the record of how far the server has flushed. A server with damaged WAL is spared.
            let loses_power = world.now_ms.is_multiple_of(20);
            let server = world.server_mut(id);
            let has_damaged_wal = server.files.tables.is_some();
            if loses_power && !has_damaged_wal {
                server.watermark = None;
            }
        }
        Fault::Damage(id) => {
            world.count(Event::Restore);
            world.damage_wal(id);
            crash(sim, world, id);
        }
        Fault::Restore { id, is_empty } => {
            crash(sim, world, id);
            world.replace_pgdata(id, is_empty);
        }
        Fault::Freeze(id) => world.frozen.extend([id]),
        Fault::Hang(id) => world.server_mut(id).postgres_hangs = true,
        Fault::LateLog => world.is_log_late = true,
        Fault::Pause => log::apply(world, Command::Pause(true)),
    }
}

pub(crate) fn crash(sim: &mut Sim<'_>, world: &mut World, id: ServerId) {
    sim.crash(address(id));
    world.server_mut(id).is_down = true;
    world.stop_postgres(id);
}

/// Repairs a fault. This also ends other faults of the same link, host or kind.
fn end(sim: &mut Sim<'_>, shared: &RefCell<World>, fault: &Fault) {
    let mut world = shared.borrow_mut();
    world.trace(format_args!("repaired: {fault:?}"));
    fault.pairs().for_each(|it| _ = world.nodes.cuts.remove(&it));
    match *fault {
        Fault::Links(..) | Fault::Line(..) => {
            for (a, b) in fault.links() {
                // This repairs a cut link, too.
                sim.release(a, b);
                sim.set_link_max_message_latency(a, b, LATENCY_MAX);
            }
        }
        Fault::Crash(id) | Fault::Damage(id) | Fault::Restore { id, .. }
            if !sim.is_host_running(address(id)) =>
        {
            // The new process borrows the world.
            drop(world);
            sim.bounce(address(id));
        }
        Fault::Crash(_) | Fault::Damage(_) | Fault::Restore { .. } => {}
        Fault::Freeze(id) => world.frozen.retain(|frozen| *frozen != id),
        Fault::Hang(id) => world.server_mut(id).postgres_hangs = false,
        Fault::LateLog => world.is_log_late = false,
        Fault::Pause => log::apply(&mut world, Command::Pause(false)),
    }
}
