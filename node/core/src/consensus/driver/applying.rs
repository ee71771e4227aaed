//! Passes committed entries to the applier, and its results to the replica and to waiting requests.

use pgraft_host::Applied;
use pgraft_replica::{Committed, Input, Persist};
use tokio::time::Instant;

use super::{Driver, Waiter};
use crate::machines::{KV, MEMBERSHIP};
use crate::state::ApplierReport;
use crate::state::applier::ApplyJob;
use crate::state::key_waiters::change_of_lock;

impl Driver {
    pub(super) fn apply(&mut self, mut entries: Vec<Committed>) {
        if entries.is_empty() {
            return;
        }
        for committed in &mut entries {
            let tickets = std::mem::take(&mut committed.tickets);
            self.applying.push_back((committed.entry.index, tickets));
        }
        tracing::trace!(entries = entries.len(), "way of a write: ⑤ committed");
        let changes_conf = entries.iter().any(|one| one.conf_change.is_some());
        self.parts.applier.submit(ApplyJob::Apply(entries));
        // The applier may delay entries, except in two cases. On the leader, clients wait for the
        // replies. And a node cannot start an election while a change of the members is unapplied.
        if self.leads() || changes_conf {
            self.parts.applier.committed.request_entries();
        }
        if changes_conf {
            // A member that is removed must get its notice before its connection is closed.
            self.send_commit_notices();
        }
    }

    pub(super) fn on_applied(&mut self, applied: Vec<Applied>, report: ApplierReport) {
        if let Some(observer) = &self.observer {
            observer.applied(&applied, &report.digests);
        }
        self.on_report(report);
        if !self.overlaps_entries() {
            self.proposals.stop_waiting();
        }
        self.commit_notices.on_applied(Instant::now());
        let mut members_changed = false;
        let (mut last, mut events) = (None, Vec::new());
        for one in applied {
            last = Some(one.index);
            members_changed |=
                one.conf.is_some() || one.events.iter().any(|event| event.machine == MEMBERSHIP);
            let changes = one.events.iter().filter(|event| event.machine == KV);
            let locks = changes.filter_map(|event| change_of_lock(&event.topic, &event.payload));
            if self.parts.gateway.key_waiters().add(one.index, locks) {
                self.parts.applier.committed.request_entries();
            }
            events.extend(one.events);
            let (index, tickets) = self.applying.pop_front().expect("applied what was given");
            assert_eq!(index, one.index, "the applier answers in order");
            for (ticket, outcome) in tickets.into_iter().zip(one.outcomes) {
                self.answer_command(ticket, index, outcome);
            }
        }
        let Some(index) = last else { return };
        self.step(Input::Applied { index });
        self.parts.gateway.key_events().add(events, || _ = self.parts.applied.send_replace(index));
        if members_changed {
            self.read_member_list();
        }
        self.continue_migration();
    }

    pub(super) fn on_switched(&mut self, task: &Persist, generation: u64, report: ApplierReport) {
        let meta = task.snapshot.as_ref().expect("a switch follows a snapshot");
        tracing::info!(index = %meta.index, generation, "snapshot installed");
        self.counts.snapshots_received += 1;
        self.on_report(report);
        self.parts.readers.switch(generation, meta.index);
        self.parts.checkpointer.switch(generation);
        self.parts.snapshots.received(Some(generation));
        self.step(Input::Persisted { number: task.number });
        self.step(Input::Applied { index: meta.index });
        self.parts.gateway.key_waiters().skip(meta.index);
        self.parts.gateway.key_events().skip(|| _ = self.parts.applied.send_replace(meta.index));
        // The outcome of commands whose entries are in the snapshot is unknown. Dropping their
        // waiters makes the gateway repeat them with the same request id.
        self.waiters
            .retain(|_, waiter| !waiter.is_for_command() && !matches!(waiter, Waiter::Duty));
        self.duties.in_flight = None;
        self.read_member_list();
        self.publish();
    }

    /// Stores the applier's report about a batch.
    fn on_report(&mut self, report: ApplierReport) {
        let now_ms = self.parts.env.boottime_ms();
        self.log_clock.observe(report.time_ms, now_ms);
        self.watchdog.on_applier_progress(now_ms);
        self.parts.gateway.set_applied_term(report.term);
        self.parts.report = report;
    }
}
