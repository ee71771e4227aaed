//! One server of a healthy cluster is damaged, at the moment at which the cluster needs it most.

use std::cell::RefCell;

use pgraft_failover::ServerId;
use turmoil::Sim;

use super::{PAUSE_MS_MAX, has_left, step};
use crate::host::{TICK_MS, address};
use crate::outcome::Property;
use crate::world::World;

/// The time for all remedies of a stuck standby.
const REPAIR_MS_MAX: u64 = 120_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Damage {
    /// The WAL of the primary, or of its successor, ends early.
    Wal { of_primary: bool },
    /// The history file of the successor names another fork.
    History,
    /// No standby can start a WAL receiver until its PostgreSQL has started again.
    Programs,
    /// The third server stores no more WAL, and gets no error.
    Stream,
    /// PostgreSQL ends in each replay on the third server.
    Replay,
    /// The primary is lost during the copy of the standby that has the most WAL.
    Copy,
}

const ALL: [Damage; 7] = [
    Damage::Wal { of_primary: false },
    Damage::Wal { of_primary: true },
    Damage::History,
    Damage::Programs,
    Damage::Stream,
    Damage::Replay,
    Damage::Copy,
];

struct Run<'a, 'b>(&'a mut Sim<'b>, &'a RefCell<World>);

impl Run<'_, '_> {
    /// Returns whether the condition came true in time.
    fn until(&mut self, ms: u64, holds: impl Fn(&World) -> bool) -> turmoil::Result<bool> {
        for _ in 0..ms / TICK_MS {
            step(self.0, self.1)?;
            if holds(&self.1.borrow()) || has_left(&self.1.borrow()) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    fn crash(&mut self, id: ServerId) {
        self.0.crash(address(id));
        self.1.borrow_mut().stop_postgres(id);
    }

    fn start(&mut self, id: ServerId) {
        if !self.0.is_host_running(address(id)) {
            self.0.bounce(address(id));
        }
    }

    /// Leaves the primary stopped, and the third server without the last commits.
    fn strike(&mut self, damage: Damage, [a, b, c]: [ServerId; 3]) -> turmoil::Result {
        self.0.partition(address(a), address(c));
        self.until(700, |_| false)?;
        match damage {
            Damage::Wal { of_primary } => {
                let id = if of_primary { a } else { b };
                self.1.borrow_mut().damage_wal(id);
                self.crash(id);
            }
            Damage::History => {
                self.1.borrow_mut().server_mut(b).files.has_wrong_history = true;
                self.crash(b);
            }
            Damage::Programs => {
                self.1.borrow_mut().servers.iter_mut().for_each(|it| it.lacks_receiver = true);
            }
            Damage::Stream => self.1.borrow_mut().block_stream(c, true),
            Damage::Replay => {
                self.crash(c);
                self.start(c);
                let world = &mut *self.1.borrow_mut();
                let files = &mut world.server_mut(c).files;
                (files.fails_in_replay, files.may_be_copied) = (true, true);
            }
            Damage::Copy => {
                self.1.borrow_mut().block_stream(b, false);
                self.until(PAUSE_MS_MAX, |world| world.server(b).data.is_none())?;
            }
        }
        self.crash(a);
        self.0.release(address(a), address(c));
        self.start(b);
        Ok(())
    }
}

pub(super) fn run(sim: &mut Sim<'_>, shared: &RefCell<World>) -> turmoil::Result {
    let mut run = Run(sim, shared);
    // A command from the first part of the run can take effect late.
    run.until(5_000, |_| false)?;
    run.until(PAUSE_MS_MAX, World::is_healthy)?;
    let Some(cluster) = shared.borrow().cluster().cloned() else { return Ok(()) };
    let a = cluster.primary;
    let [b, c] = Vec::from_iter(cluster.rule.voters.into_iter().filter(|id| *id != a))[..] else {
        return Ok(());
    };
    let damage = shared.borrow_mut().pick(&ALL);
    shared.borrow_mut().note(format_args!("fault: {damage:?}, with the successor {b}"));
    run.strike(damage, [a, b, c])?;
    let needs_copy = matches!(damage, Damage::Stream | Damage::Replay);
    let limit_ms = if needs_copy { REPAIR_MS_MAX } else { PAUSE_MS_MAX };
    let is_open = run.until(limit_ms, |world| world.has_lease(b) || world.has_lease(c))?;
    if !is_open && damage != (Damage::Wal { of_primary: false }) {
        shared.borrow_mut().violate(Property::OthersTakeOver, &format!("after {damage:?}"));
    }
    run.start(a);
    if !run.until(REPAIR_MS_MAX, World::is_healthy)? {
        shared.borrow_mut().violate(Property::Progress, &format!("after {damage:?}"));
    }
    Ok(())
}
