//! Waits for states of the cluster, and measures how long the writers pause.
//!
//! Each wait polls until a generous limit, and then fails with the status of all servers. Its
//! argument `what` describes the condition for that message. A server is *open* while it accepts
//! clients. A *blank* server may lack commits, so it does not count until it has caught up. The
//! *epoch* grows each time that a primary is appointed. `failover abandon` makes one server a
//! primary on its own, outside of the cluster.

use std::thread;
use std::time::Duration;

use pgraft_run_types::status::Role;
use pgraft_servers::{PATIENCE, poll, stalls};

use super::Cluster;

/// The time for a failover after the standbys have noticed the silence, in seconds.
const FAILOVER_MARGIN: u64 = 4;

/// The default of `--failover-after`, in seconds.
const FAILOVER_AFTER: u64 = 2;

/// A scenario notices the effect of a stall within this time.
const RECENT: Duration = Duration::from_secs(45);

/// Formats microseconds like `2.30 s`.
pub(crate) fn format_seconds(us: u64) -> String {
    format!("{:.2} s", Duration::from_micros(us).as_secs_f64())
}

pub(super) fn describe_pauses(pauses_us: &[u64]) -> Option<String> {
    let mut sorted = pauses_us.to_vec();
    sorted.sort_unstable();
    let percentile =
        |share: usize| format_seconds(sorted[(sorted.len() * share).div_ceil(100) - 1]);
    let each: Vec<String> = pauses_us.iter().copied().map(format_seconds).collect();
    match each.len() {
        0 => None,
        1..5 => Some(format!("writers paused {}", each.join(", "))),
        count => Some(format!("{count} pauses: p50 {}, p99 {}", percentile(50), percentile(99))),
    }
}

impl Cluster<'_> {
    /// Calls `probe` until it returns a value. Fails early if a member ends by itself.
    pub(crate) fn wait_for<T>(
        &mut self,
        what: &str,
        mut probe: impl FnMut(&Self) -> Option<T>,
    ) -> Result<T, String> {
        // A standby may have gigabytes of WAL to fetch.
        let limit = if self.testbed.options.full { 10 * PATIENCE } else { PATIENCE };
        let result = poll(limit, || {
            let mut processes = self.processes.iter_mut();
            let ended = processes.find_map(|(node, process)| Some((*node, process.status()?)));
            let Some((node, status)) = ended else { return probe(self).map(Ok) };
            self.processes.remove(&node);
            let last = self.log_since(node, 0).lines().next_back().unwrap_or("").to_owned();
            Some(Err(format!("n{node} has ended with {status} before {what}: {last}")))
        });
        result.unwrap_or_else(|| Err(self.timeout_message(what, limit)))
    }

    /// The error of a wait that has just reached its limit.
    pub(crate) fn timeout_message(&self, what: &str, limit: Duration) -> String {
        format!("waited in vain until {what}{}\n{}", stalls::note(limit), self.describe_servers())
    }

    /// For an error that reports a needless failover or restart, never for a wrong answer: notes
    /// a recent stall that was as long as `--failover-after`. Such a server is rightly replaced.
    pub(crate) fn note_stall(&self) -> impl Fn(String) -> String + use<> {
        let failover_after = Duration::from_secs(self.failover_after.unwrap_or(FAILOVER_AFTER));
        move |mut why| {
            let note = stalls::note_for_any_time(RECENT, 2 * failover_after);
            why.insert_str(why.find('\n').unwrap_or(why.len()), &note);
            why
        }
    }

    /// Like [`Cluster::wait_for`], for a condition.
    pub(crate) fn wait_until(
        &mut self,
        what: &str,
        mut holds: impl FnMut(&Self) -> bool,
    ) -> Result<(), String> {
        self.wait_for(what, |cluster| holds(cluster).then_some(()))
    }

    /// Waits until `pgraft failover status` prints such a text on a server. One look is not enough,
    /// because the command shows a busy server as unreachable.
    pub(crate) fn wait_for_status(
        &mut self,
        node: u64,
        what: &str,
        holds: impl Fn(&str) -> bool,
    ) -> Result<(), String> {
        let mut text = String::new();
        let waited = self.wait_for(&format!("the status of n{node} {what}"), |it| {
            text = it.pgraft(node, "failover status").unwrap_or_else(|text| text);
            holds(&text).then_some(())
        });
        waited.map_err(|why| format!("{why}\n{text}"))
    }

    /// Like [`Cluster::wait_for_status`], for some words.
    pub(crate) fn wait_for_status_text(&mut self, node: u64, words: &str) -> Result<(), String> {
        self.wait_for_status(node, &format!("says {words:?}"), |text| text.contains(words))
    }

    /// Fails unless a condition holds for this number of seconds.
    pub(crate) fn require_for_seconds(
        &mut self,
        seconds: u64,
        what: &str,
        holds: impl Fn(&Self) -> bool,
    ) -> Result<(), String> {
        let end_us = self.journal.now_us() + seconds * 1_000_000;
        let held = self.wait_for(&format!("it is certain that {what}"), |cluster| {
            let is_over = cluster.journal.now_us() >= end_us;
            let holds = holds(cluster);
            (is_over || !holds).then_some(holds)
        })?;
        held.then_some(())
            .ok_or_else(|| format!("expected that {what}\n{}", self.describe_servers()))
    }

    /// How long a scenario must watch to be sure that no failover happens.
    pub(crate) fn failover_wait_seconds(&self) -> u64 {
        self.failover_after.unwrap_or(FAILOVER_AFTER) + FAILOVER_MARGIN
    }

    pub(crate) fn wait_for_role(&mut self, node: u64, role: Role) -> Result<(), String> {
        self.wait_until(&format!("n{node} is {}", role.name()), |it| {
            it.status_of(node).role == role
        })
    }

    /// Waits until a query returns `result` on a server.
    pub(crate) fn wait_for_sql(
        &mut self,
        node: u64,
        sql: &str,
        result: &str,
    ) -> Result<(), String> {
        self.wait_until(&format!("n{node} answers {result} to {sql}"), |cluster| {
            let holds = cluster.sql(node, sql).is_ok_and(|found| found == result);
            thread::sleep(Duration::from_millis(if holds { 0 } else { 100 }));
            holds
        })
    }

    /// Waits until the clients have made this number of new commits.
    pub(crate) fn wait_for_commits(&mut self, count: usize) -> Result<(), String> {
        let since_us = self.journal.now_us();
        self.wait_until("the clients commit", |it| {
            it.journal.commits_since(since_us).len() >= count
        })
    }

    /// Waits for the first commit that began after a fault, on a server for which `is_right` holds.
    /// Records the pause of the writers, and returns the server.
    pub(crate) fn wait_for_commit_on(
        &mut self,
        since_us: u64,
        is_right: impl Fn(u64) -> bool,
    ) -> Result<u64, String> {
        let first = self.wait_for("the expected server acknowledges a commit", |cluster| {
            cluster.journal.commits_since(since_us).into_iter().find(|it| is_right(it.server))
        })?;
        self.pauses_us.push(self.journal.longest_pause_us(since_us, first.ended_us));
        Ok(first.server)
    }

    /// Waits until another server than `old` acknowledges a commit, and returns it.
    pub(crate) fn wait_for_new_primary(&mut self, since_us: u64, old: u64) -> Result<u64, String> {
        self.wait_for_commit_on(since_us, |server| server != old)
    }

    /// Waits until one server is the primary, and all others have caught up with it. They must be
    /// voters (synchronous standbys), unless the scenario expects them to be asynchronous. Returns
    /// the primary.
    pub(crate) fn wait_until_stable(&mut self) -> Result<u64, String> {
        self.wait_until_stable_among(&self.servers())
    }

    /// Like [`Cluster::wait_until_stable`], for servers that include all voters.
    pub(crate) fn wait_until_stable_among(&mut self, servers: &[u64]) -> Result<u64, String> {
        let voters = servers.iter().filter(|node| !self.members[node].is_async_standby).count();
        let mut goal = None;
        self.wait_for("all servers follow one primary", |cluster| {
            let all: Vec<_> =
                servers.iter().map(|node| (*node, cluster.status_of(*node))).collect();
            let leads = |role| matches!(role, Role::Primary | Role::Abandoned);
            let (primary, own) = all.iter().find(|(_, own)| leads(own.role))?;
            if own.role == Role::Abandoned {
                return own.open.then_some(*primary);
            }
            let view = cluster.overview_on(*primary);
            // The goal is the primary's position at the first look, because the clients keep
            // writing.
            // Positions are compared by timeline first, and then by LSN.
            let goal = *goal.get_or_insert((own.wal.timeline?, own.wal.flush_lsn?));
            let is_ready = all.iter().all(|(node, status)| {
                let has_role = node == primary || status.role == Role::Standby;
                let serves =
                    status.open && !status.health.blank && status.wal.timeline == own.wal.timeline;
                let votes_as_expected =
                    status.membership.voter != cluster.members[node].is_async_standby;
                let position = status.wal.timeline.zip(status.wal.flush_lsn);
                let has_caught_up = position.is_some_and(|it| it >= goal);
                has_role
                    && serves
                    && votes_as_expected
                    && has_caught_up
                    && cluster.overview_on(*node).epoch == view.epoch
            });
            // The quorum has settled when the primary and the standbys that a commit needs are a
            // majority of the voters.
            (is_ready && view.standbys_needed == voters / 2).then_some(*primary)
        })
    }

    /// Ends all cuts, starts all members, and waits until they work. Returns the primary.
    pub(crate) fn heal_and_start_all(&mut self) -> Result<u64, String> {
        self.heal_all()?;
        self.start_all()?;
        if self.clients.is_none() {
            self.start_clients(&self.servers());
        }
        self.wait_until_stable()?;
        self.wait_for_commits(10)?;
        self.wait_until_stable()
    }

    /// The timeline on which a primary writes.
    pub(crate) fn timeline(&self, node: u64) -> Result<u32, String> {
        let file = self.sql(node, "SELECT left(pg_walfile_name(pg_current_wal_lsn()), 8)")?;
        u32::from_str_radix(&file, 16).map_err(|_| format!("{file} is no timeline"))
    }

    /// Makes a server the primary, unless it is the primary.
    pub(crate) fn make_primary(&mut self, node: u64) -> Result<(), String> {
        if self.wait_until_stable()? != node {
            self.record_event(&format!("switch to n{node}"));
            // It is refused if a busy primary does not report its status in time.
            let words = format!("failover switch n{node}");
            self.wait_until(&format!("{words} succeeds"), |it| it.pgraft(node, &words).is_ok())?;
        }
        let primary = self.heal_and_start_all()?;
        (primary == node)
            .then_some(())
            .ok_or(format!("n{primary} leads instead of n{node}"))
            .map_err(self.note_stall())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn many_pauses_are_shown_as_percentiles() {
        assert_eq!(describe_pauses(&[]), None);
        assert_eq!(describe_pauses(&[2_300_000, 10_000]).unwrap(), "writers paused 2.30 s, 0.01 s");
        let pauses: Vec<u64> = (1..=100).rev().map(|it| it * 10_000).collect();
        assert_eq!(describe_pauses(&pauses).unwrap(), "100 pauses: p50 0.50 s, p99 0.99 s");
        assert_eq!(describe_pauses(&pauses[..5]).unwrap(), "5 pauses: p50 0.98 s, p99 1.00 s");
    }
}
