//! The random actions in the simulation of replication slots: the operator creates and drops slots,
//! their readers advance them, servers stop and start, and the primary changes.

use pgraft_failover::{Lsn, ServerId};
use pgraft_supervisor::slots::{
    HandOverDecision, SLOT_WAIT_MS, SlotKind, SlotWait, SuccessorView, SwitchoverReason, name_for,
};

use super::{LOGICAL_SLOT, PROPAGATION_STEPS, STEP_MS, State};
use crate::outcome::Property;
use crate::planted_bug::PlantedBug;

const NAMES: [&str; 3] = ["backup", "stream", LOGICAL_SLOT];

#[derive(Clone, Copy, Debug)]
enum Action {
    Create,
    Read,
    Drop,
    Damage,
    Checkpoint,
    Stop,
    Start,
    Rewind,
    /// A standby restarts with the present release of pgraft, or with an earlier one.
    ChangeRelease,
    /// A standby's slot for a stopped server exceeds its limit, and gives its WAL up.
    PassLimit,
    Failover,
    /// The primary crashes, and is promoted again.
    CrashAndReturn,
    Switch,
}

impl State<'_> {
    pub(super) fn act(&mut self) {
        use Action::*;
        let choices: &[Action] = match self.world.one_in(4) {
            true => &[Drop, Damage, Rewind, ChangeRelease, PassLimit, CrashAndReturn],
            false => &[Create, Read, Checkpoint, Stop, Start, Failover, Switch],
        };
        let action = self.world.pick(choices);
        let name = self.world.pick(&NAMES);
        let running = self.running_standbys();
        let absent = self.stopped_standbys();
        let id = self.world.pick(&running);
        self.world.trace(format_args!("at {:?}: {action:?} (server {id}, {name})", self.end));
        match action {
            Create => self.create(name),
            // A crash soon after a read tests a position that is not in the slot's file yet.
            Read => {
                self.read(name);
                if self.world.one_in(3) {
                    self.run_steps(PROPAGATION_STEPS);
                    self.fail_over(self.cluster.primary);
                }
            }
            Drop => {
                self.readers.remove(name);
                self.primary().postgres.slots.remove(name);
            }
            Damage if name != LOGICAL_SLOT => self.primary().postgres.damage(name),
            Checkpoint => self.checkpoint(),
            // One standby always runs, so that there is a successor.
            Stop if running.len() > 1 => self.server(id).stop(),
            Start if !absent.is_empty() => {
                let id = self.world.pick(&absent);
                self.start(id);
            }
            Rewind => {
                self.resync(id);
                if self.world.one_in(3) {
                    self.fail_over(id);
                }
            }
            ChangeRelease => {
                self.server(id).stop();
                self.server(id).runs_old_release = self.world.one_in(3);
                self.start(id);
            }
            PassLimit if !absent.is_empty() && !self.server(id).runs_old_release => {
                // A slot with an invalid LSN keeps no WAL.
                self.server(id).postgres.move_slot(&name_for(absent[0]), Lsn::INVALID);
                self.server(id).is_over_limit = true;
            }
            Failover => self.fail_over(id),
            CrashAndReturn => self.fail_over(self.cluster.primary),
            Switch => {
                if self.world.one_in(4) {
                    self.create(name);
                }
                self.switch(id);
            }
            Damage | Stop | Start | PassLimit => {}
        }
    }

    fn create(&mut self, name: &'static str) {
        let kind = if name == LOGICAL_SLOT { SlotKind::Failover } else { SlotKind::Physical };
        let keeps_wal = self.world.one_in(3);
        self.primary().postgres.create(name, kind, keeps_wal);
        self.readers.entry(name).or_default();
    }

    pub(super) fn read(&mut self, name: &'static str) {
        self.primary().postgres.read(name);
        self.readers.entry(name).and_modify(|it| *it = Some(self.end));
    }

    pub(super) fn checkpoint(&mut self) {
        let all_run = self.stopped_standbys().is_empty();
        for server in self.servers.values_mut().filter(|it| it.runs) {
            server.postgres.checkpoint();
            // Only the slot for a stopped server can be over its limit.
            if all_run {
                server.is_over_limit = false;
            }
        }
    }

    /// The former primary can stay away, if another standby runs.
    fn replace_primary(&mut self, by: ServerId) {
        let old = self.cluster.primary;
        self.primary().stop();
        if by == old || self.running_standbys().len() < 2 || self.world.one_in(2) {
            self.start(old);
        }
        self.promote(by);
    }

    /// A failure may lose the logical slot.
    fn fail_over(&mut self, to: ServerId) {
        self.replace_primary(to);
        if !self.primary().postgres.slots.contains_key(LOGICAL_SLOT) {
            self.readers.remove(LOGICAL_SLOT);
        }
    }

    /// A switchover. The real [`SlotWait`] waits until the successor has the logical slot. It may
    /// give up only if the slot's reader is idle and no other standby can be chosen.
    fn switch(&mut self, mut to: ServerId) {
        let motive = self.world.pick(&[
            SwitchoverReason::Command,
            SwitchoverReason::AuthRules,
            SwitchoverReason::Stop,
        ]);
        // A standby's copy of the logical slot becomes usable only when the reader has advanced the
        // original. `None` is a reader that stays idle.
        let reads_at_ms = self.world.pick(&[Some(STEP_MS), Some(SLOT_WAIT_MS / 2), None]);
        let patience_ms = if self.has_bug(PlantedBug::SlotsNotAwaited) { 0 } else { SLOT_WAIT_MS };
        let mut wait = SlotWait::new(patience_ms);
        for age_ms in (0..=2 * SLOT_WAIT_MS / STEP_MS).map(|it| it * STEP_MS) {
            if reads_at_ms == Some(age_ms) {
                self.read(LOGICAL_SLOT);
            }
            let own = &self.status(self.cluster.primary);
            let successor = &self.status(to);
            let others =
                &Vec::from_iter(self.running_standbys().into_iter().map(|id| self.status(id)));
            let read = self
                .primary()
                .postgres
                .slots
                .get(LOGICAL_SLOT)
                .map_or(Lsn::INVALID, |it| it.restart_lsn);
            let decision = wait.decide(
                SuccessorView { reason: motive, own, successor, others, confirmed_flush_lsn: read },
                age_ms,
            );
            self.record_decision(format!("{decision:?}").split('(').next().unwrap_or_default());
            let has_other = others.iter().any(|it| it.slots.failover == own.slots.failover);
            // `has_other`: a standby has all logical slots. It need not be chosen after a command.
            let must_succeed =
                reads_at_ms.is_some() || (has_other && motive != SwitchoverReason::Command);
            // Each `break` is a violation.
            match decision {
                HandOverDecision::Wait(_) => self.run_steps(1),
                HandOverDecision::Choose(other) => to = other,
                HandOverDecision::Go => return self.replace_primary(to),
                HandOverDecision::Withdraw(_) | HandOverDecision::Lose(_) if must_succeed => break,
                HandOverDecision::Withdraw(_) => return,
                // Only a primary that must stop may hand over without the slot.
                HandOverDecision::Lose(_) if motive == SwitchoverReason::Stop => {
                    return self.fail_over(to);
                }
                HandOverDecision::Lose(_) => break,
            }
        }
        let how = "a switchover has not ended, or has given up without need";
        self.world.violate(Property::Progress, how);
    }
}
