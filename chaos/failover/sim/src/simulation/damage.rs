//! The last test of a run with damaged files. In a healthy cluster of three, one standby falls
//! behind, so that the other is the only possible successor. Then a server is damaged, and the
//! primary crashes. A standby must become the primary, unless the successor's WAL is damaged, and
//! all must recover when the old primary returns.

use std::cell::RefCell;

use pgraft_failover::ServerId;
use turmoil::Sim;

use super::{PAUSE_MS_MAX, has_left, step};
use crate::host::{TICK_MS, address};
use crate::outcome::Property;
use crate::world::{StreamFault, World};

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

struct Run<'a, 'b> {
    sim: &'a mut Sim<'b>,
    shared: &'a RefCell<World>,
}

impl Run<'_, '_> {
    /// Returns whether the condition came true in time.
    /// The wait also ends with true if a server has left the cluster by a release or `abandon`.
    fn until(&mut self, ms: u64, holds: impl Fn(&World) -> bool) -> turmoil::Result<bool> {
        for _ in 0..ms / TICK_MS {
            step(self.sim, self.shared)?;
            if holds(&self.shared.borrow()) || has_left(&self.shared.borrow()) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    fn run_for(&mut self, ms: u64) -> turmoil::Result {
        self.until(ms, |_| false).map(|_| ())
    }

    fn crash(&mut self, id: ServerId) {
        self.sim.crash(address(id));
        self.shared.borrow_mut().stop_postgres(id);
    }

    fn start(&mut self, id: ServerId) {
        if !self.sim.is_host_running(address(id)) {
            self.sim.bounce(address(id));
        }
    }

    /// Leaves the primary stopped, and the third server without the last commits.
    fn inject(
        &mut self,
        damage: Damage,
        [primary, successor, third]: [ServerId; 3],
    ) -> turmoil::Result {
        self.sim.partition(address(primary), address(third));
        // This is shorter than any `failover_after`, so the third server only falls behind.
        self.run_for(700)?;
        match damage {
            Damage::Wal { of_primary } => {
                let id = if of_primary { primary } else { successor };
                self.shared.borrow_mut().damage_wal(id);
                self.crash(id);
            }
            Damage::History => {
                self.shared.borrow_mut().server_mut(successor).files.has_wrong_history = true;
                self.crash(successor);
            }
            Damage::Programs => {
                self.shared.borrow_mut().servers.iter_mut().for_each(|it| it.lacks_receiver = true);
            }
            Damage::Stream => self.shared.borrow_mut().block_stream(third, StreamFault::Silent),
            Damage::Replay => {
                self.crash(third);
                self.start(third);
                let world = &mut *self.shared.borrow_mut();
                let files = &mut world.server_mut(third).files;
                files.fails_in_replay = true;
                // This tells the checks that a base backup is justified.
                files.may_be_copied = true;
            }
            Damage::Copy => {
                self.shared.borrow_mut().block_stream(successor, StreamFault::WithError);
                // The base backup has begun when the old files are moved aside.
                self.until(PAUSE_MS_MAX, |world| world.server(successor).data.is_none())?;
            }
        }
        self.crash(primary);
        self.sim.release(address(primary), address(third));
        self.start(successor);
        Ok(())
    }
}

pub(super) fn run(sim: &mut Sim<'_>, shared: &RefCell<World>) -> turmoil::Result {
    let mut run = Run { sim, shared };
    // A command from the first part of the run can take effect late.
    run.run_for(5_000)?;
    run.until(PAUSE_MS_MAX, World::is_healthy)?;
    let Some(cluster) = shared.borrow().cluster().cloned() else { return Ok(()) };
    let primary = cluster.primary;
    let [successor, third] =
        Vec::from_iter(cluster.rule.voters.into_iter().filter(|id| *id != primary))[..]
    else {
        return Ok(());
    };
    let damage = shared.borrow_mut().pick(&ALL);
    shared.borrow_mut().trace(format_args!("fault: {damage:?}, with the successor {successor}"));
    run.inject(damage, [primary, successor, third])?;
    let needs_copy = matches!(damage, Damage::Stream | Damage::Replay);
    let limit_ms = if needs_copy { REPAIR_MS_MAX } else { PAUSE_MS_MAX };
    let is_open =
        run.until(limit_ms, |world| world.has_lease(successor) || world.has_lease(third))?;
    // With the successor's WAL damaged, only the stopped primary has all acknowledged commits.
    if !is_open && damage != (Damage::Wal { of_primary: false }) {
        shared.borrow_mut().violate(Property::OthersTakeOver, &format!("after {damage:?}"));
    }
    run.start(primary);
    if !run.until(REPAIR_MS_MAX, World::is_healthy)? {
        shared.borrow_mut().violate(Property::Progress, &format!("after {damage:?}"));
    }
    Ok(())
}
