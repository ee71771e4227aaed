//! Finds out whether a server is stuck although its heartbeats go on. The *driver* (the part of
//! `pgraft run` that does I/O) probes PostgreSQL and its disks, and reports each success. This
//! module counts how long each probe has been silent, and how long a standby has stored no WAL. The
//! resulting [`HealthProblems`] make a primary give way to a standby.

/// A longer pause of the driver itself is not counted against PostgreSQL, or against the primary.
pub const STEP_MS_MAX: u32 = 250;
/// How often the driver makes each [`Probe`] but that of the disk.
pub const PROBE_MS: u32 = 500;
/// How long a single probe may be silent. The part that it tests can merely be busy.
const PROBE_TIMEOUT_MS: u32 = 10_000;
/// A part that is silent for this time may be the reason why another one does not answer.
const SLOW_MS: u32 = PROBE_TIMEOUT_MS / 4;
/// How long a standby that is behind may store nothing.
const STORING_TIMEOUT_MS: u32 = 5_000;
/// How long the standbys wait for a promotion.
const PROMOTION_TIMEOUT_MS: u32 = 60_000;

/// A test of a part of the primary that commits need.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Probe {
    /// The disk of the WAL syncs a file.
    WalDisk,
    /// PostgreSQL reacts to a new connection.
    Postmaster,
    /// The WAL sender answers through which pgraft lets PostgreSQL acknowledge commits.
    WalSender,
    /// Each other disk of the database syncs a file.
    DataDisks,
    /// The postmaster starts a process for a new connection.
    Fork,
}

impl Probe {
    /// All of them.
    pub const ALL: [Probe; 5] =
        [Probe::WalDisk, Probe::Postmaster, Probe::WalSender, Probe::DataDisks, Probe::Fork];
}

/// What keeps a server from working.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct HealthProblems {
    /// It lacks something that a primary needs.
    pub cannot_lead: bool,
    /// A standby is behind, and its WAL does not grow.
    pub stores_nothing: bool,
    /// PostgreSQL or the primary's disk does not answer. A restart would hang, too.
    pub hangs: bool,
    /// The primary answers, but cannot release commits.
    pub cannot_release_commits: bool,
    /// A standby could not report the end of its WAL for a failover yet: it has WAL to replay, or
    /// reaches no majority of the Raft nodes.
    pub cannot_leave: bool,
}

/// What a server is expected to do at the moment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ExpectedWork {
    /// End its recovery.
    Promote,
    /// Take commits.
    Lead,
    /// Send its last WAL as the primary. No commit is released any more.
    Stop,
    /// Store WAL that the primary has.
    Store,
    /// Nothing.
    Wait,
}

/// The times without progress. They outlast a restart of PostgreSQL, because a server with a full
/// disk can start again and again.
#[derive(Clone, Debug, Default)]
pub struct Health {
    /// For each probe, in the order of [`Probe::ALL`]: the time since its last success.
    silent_ms: [u32; 5],
    /// How long a standby has been behind without storing WAL.
    behind_ms: u32,
    promoting_ms: u32,
}

impl Health {
    /// Counts time that has passed. The probes that `work` does not need are reset.
    pub fn on_elapsed(&mut self, ms: u32, work: ExpectedWork) {
        let add = |sum: u32| sum.saturating_add(ms.min(STEP_MS_MAX));
        let [disk, postmaster, wal_sender, tables, fork] = self.silent_ms.map(add);
        (self.silent_ms, self.behind_ms) = match work {
            ExpectedWork::Lead => ([disk, postmaster, wal_sender, tables, fork], 0),
            ExpectedWork::Stop => ([disk, postmaster, 0, 0, 0], 0),
            ExpectedWork::Store => ([0, postmaster, 0, 0, 0], add(self.behind_ms)),
            ExpectedWork::Promote | ExpectedWork::Wait => ([0; 5], self.behind_ms),
        };
        self.promoting_ms = if work == ExpectedWork::Promote { add(self.promoting_ms) } else { 0 };
    }

    /// A probe has succeeded.
    pub fn on_probe_success(&mut self, probe: Probe) {
        self.silent_ms[probe as usize] = 0;
    }

    /// A standby has flushed more WAL, or has all.
    pub fn on_wal_stored(&mut self) {
        self.behind_ms = 0;
    }

    /// Whether the postmaster is silent, but the commits of existing sessions are still released.
    pub(crate) fn lacks_only_postmaster(&self) -> bool {
        let [_, postmaster, wal_sender, ..] = self.silent_ms;
        postmaster > SLOW_MS && wal_sender < PROBE_MS
    }

    /// The part that has failed.
    pub fn failure(&self, failover_after_ms: u32) -> Option<Probe> {
        let [disk, postmaster, wal_sender, tables, fork] = self.silent_ms;
        // Even a healthy part is silent for `PROBE_MS` between two probes.
        let frozen_ms = failover_after_ms + PROBE_MS;
        // If two processes are silent, PostgreSQL is frozen and not just busy, so it fails sooner.
        let is_frozen = postmaster > frozen_ms && wal_sender > frozen_ms;
        if disk > PROBE_TIMEOUT_MS {
            Some(Probe::WalDisk)
        } else if postmaster > PROBE_TIMEOUT_MS
            || is_frozen
            || self.promoting_ms > PROMOTION_TIMEOUT_MS
        {
            Some(Probe::Postmaster)
        } else if tables > PROBE_TIMEOUT_MS {
            Some(Probe::DataDisks)
        } else if fork > PROBE_TIMEOUT_MS {
            Some(Probe::Fork)
        } else {
            // The WAL sender may only wait for one of the others.
            let is_alone = disk.max(postmaster) < SLOW_MS;
            (wal_sender > PROBE_TIMEOUT_MS.max(frozen_ms) && is_alone).then_some(Probe::WalSender)
        }
    }

    /// The problems that these times show. `cannot_lead` is passed through, and the caller sets
    /// `cannot_leave`.
    pub fn problems(&self, failover_after_ms: u32, cannot_lead: bool) -> HealthProblems {
        let failure = self.failure(failover_after_ms);
        HealthProblems {
            cannot_lead,
            stores_nothing: self.behind_ms > STORING_TIMEOUT_MS.max(failover_after_ms),
            hangs: failure.is_some_and(|it| it != Probe::WalSender),
            cannot_release_commits: failure == Some(Probe::WalSender),
            cannot_leave: false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::Probe::{Postmaster, WalDisk, WalSender};
    use super::*;

    /// The first failure, and its time in tenths of a second. With a `failover_after` of 2 s, the
    /// limits are 25 for a frozen server, 100 for one probe, and 600 for a promotion.
    fn first_failure(work: ExpectedWork, answering: &[Probe]) -> Option<(u32, Probe)> {
        let mut health = Health::default();
        (1..700).find_map(|tenths| {
            health.on_elapsed(100, work);
            answering
                .iter()
                .chain(&[Probe::DataDisks, Probe::Fork])
                .for_each(|probe| health.on_probe_success(*probe));
            Some((tenths, health.failure(2_000)?))
        })
    }

    #[test]
    fn a_frozen_server_fails_sooner_than_a_busy_part() {
        assert_eq!(first_failure(ExpectedWork::Lead, &[WalDisk]), Some((26, Postmaster)));
        assert_eq!(
            first_failure(ExpectedWork::Lead, &[WalDisk, WalSender]),
            Some((101, Postmaster))
        );
        assert_eq!(
            first_failure(ExpectedWork::Lead, &[WalDisk, Postmaster]),
            Some((101, WalSender))
        );
        assert_eq!(first_failure(ExpectedWork::Lead, &[Postmaster]), Some((101, WalDisk)));
        assert_eq!(first_failure(ExpectedWork::Stop, &[WalDisk, Postmaster]), None);
        assert_eq!(first_failure(ExpectedWork::Promote, &Probe::ALL), Some((601, Postmaster)));
        assert_eq!(first_failure(ExpectedWork::Store, &[]), Some((101, Postmaster)));
    }

    #[test]
    fn a_restart_is_no_progress_and_a_pause_of_the_driver_is_no_failure() {
        let mut health = Health::default();
        health.on_elapsed(60_000, ExpectedWork::Lead);
        assert_eq!(health.problems(2_000, false), HealthProblems::default());
        // The times in `Store` add up to 5.1 s, just over `STORING_TIMEOUT_MS`.
        [ExpectedWork::Store, ExpectedWork::Wait]
            .repeat(51)
            .into_iter()
            .for_each(|work| health.on_elapsed(100, work));
        assert!(health.problems(2_000, false).stores_nothing);
        health.on_wal_stored();
        assert_eq!(health.problems(2_000, false), HealthProblems::default());
    }
}
