//! Judges the clients' transactions. On primaries, they must be strictly serializable.
//!
//! The transactions append to lists and read them. A standby may return old data, unless the
//! scenario demands *fresh* reads of it, which see every acknowledged commit.

use pgraft_servers::PATIENCE;
use pgraft_sql_chaos::workload::Client;
use pgraft_transactions::check::{self, Demands, Findings, Level};

use super::Cluster;
use crate::clients::TimedSession;

impl Cluster<'_> {
    /// Adds this number of reading sessions on each server to the present clients. On a standby,
    /// each pauses for at most `pause_ms` between two reads.
    pub(crate) fn read_on_standbys(&mut self, sessions: usize, pause_ms: u64) {
        let clients = self.clients.as_mut().expect("the clients run");
        (0..sessions).for_each(|_| clients.add_readers(pause_ms));
    }

    /// From now on, a read on exactly these standbys fails the scenario if it misses a commit that
    /// was acknowledged before it began.
    pub(crate) fn demand_fresh_reads(&mut self, servers: &[u64]) {
        self.fresh_demands.push((self.journal.now_us(), servers.to_vec()));
    }

    /// Commits the prepared transactions and makes the final reads. The clients must have stopped.
    pub(crate) fn read_all_lists(&self, primary: u64) -> Result<(), String> {
        let session = TimedSession { sql: self.login.connect_to(primary)?, timeout: PATIENCE };
        Ok(Client::new(&self.journal.workload, session, primary, self.testbed.seed)?.read_all()?)
    }

    /// Judges the history so far. The clients wait meanwhile.
    pub(crate) fn judge_transactions(&self) -> Result<Findings, String> {
        let is_fresh = |server, at_us| {
            let demand = self.fresh_demands.iter().rfind(|(since_us, _)| *since_us <= at_us);
            demand.is_some_and(|(_, servers)| servers.contains(&server))
        };
        let is_async_standby =
            |server| self.members.get(&server).is_some_and(|it| it.is_async_standby);
        // A standby can show a commit that was never acknowledged, and that vanishes in a failover.
        // An asynchronous standby with fresh reads must not, because it gets only WAL that a quorum
        // has.
        let demands = Demands {
            must_be_fresh: &|it| {
                is_fresh(it.server, it.began.us) && is_fresh(it.server, it.ended.us)
            },
            may_see_vanishing: &|it| {
                it.is_on_standby
                    && !(is_async_standby(it.server) && is_fresh(it.server, it.began.us))
            },
            ..Demands::of(Level::StrictSerializable)
        };
        check::check(&self.journal.workload.recorder.history(), &demands)
    }
}
