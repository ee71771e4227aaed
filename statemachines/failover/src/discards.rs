//! Updates the failover state machine's record of what the cluster has left behind.
//!
//! After an operator has discarded commits, logical replication must stop; the database is
//! *unsettled* until its primary has disabled the subscriptions. When a restore, an upgrade or an
//! undo ends an *era* (the use of one database), the servers report where its WAL ends, so that a
//! later restore can reach that end. Timelines that other programs have archived are recorded, so
//! that the next primary skips them.

use crate::api::endings::{DiscardChange, Discards, EraEnd, WalTail};
use crate::api::{Cluster, QuorumRule, ServerId};
use crate::numbers::{Era, Timeline};
use crate::refusal::Refusal;

/// The ends of this many eras are kept.
const ERA_ENDS_MAX: usize = 32;
/// The most timelines of other programs that a new primary skips. Each needs a history file.
const FOREIGN_TIMELINES_MAX: u32 = 200;

impl EraEnd {
    /// Merges a server's report of where its WAL of this era ends.
    pub fn add_report(&mut self, from: ServerId, new: WalTail) {
        let QuorumRule { voters, standbys } = &self.rule;
        let old = self.tail;
        // A report is *whole* if the server still has every commit that it has confirmed.
        if new.is_whole && voters.contains(&from) {
            self.reporters.insert(from);
        }
        let [shorter, longer] = if old.end < new.end { [old, new] } else { [new, old] };
        // `archived` is the LSN up to which the archive has the WAL. Any LSN wins over `None`.
        // LSNs of different timelines cannot be compared, because they name different WAL.
        let archived = match shorter.end.timeline == longer.end.timeline {
            true => longer.archived.max(shorter.archived),
            false => longer.archived.or(shorter.archived),
        };
        // The end is certain when the reporters include a member of every possible commit quorum.
        // A quorum is the primary and `standbys` other voters.
        let is_whole = match standbys {
            0 => self.reporters.contains(&self.primary),
            _ => self.reporters.len() + standbys >= voters.len(),
        };
        self.tail = WalTail { end: longer.end, archived, is_whole };
    }
}

impl Discards {
    /// The last timeline and the latest end of an era. After an undo, an era can end again.
    pub fn end_of_era(&self, era: Era) -> Option<(Timeline, &EraEnd)> {
        self.era_ends
            .iter()
            .rfind(|(_, end)| end.era == era)
            .map(|(timeline, end)| (*timeline, end))
    }
}

impl Cluster {
    /// Whether the primary has yet to disable its subscriptions.
    pub fn must_disable_subscriptions(&self) -> bool {
        self.discards.unsettled.contains(&self.eras.current.number)
    }
}

/// Records that the timeline which has just been given out can lack acknowledged commits.
pub(crate) fn record_lost_commits(cluster: &mut Cluster) {
    // Each server drops the logical slots that it had before this timeline.
    cluster.discards.timeline = cluster.timeline;
    cluster.discards.unsettled.insert(cluster.eras.current.number);
}

/// Records that the cluster is about to leave its database, which the servers keep.
pub(crate) fn record_era_end(cluster: &mut Cluster) {
    let Cluster { eras, discards, primary, rule, timeline, .. } = cluster;
    let era = eras.current.number;
    eras.kept.insert(era);
    discards.unsettled.retain(|era| !eras.is_obsolete(*era));
    let end = EraEnd { era, primary: *primary, rule: rule.clone(), ..EraEnd::default() };
    discards.era_ends.insert(*timeline, end);
    if discards.era_ends.len() > ERA_ENDS_MAX {
        discards.era_ends.pop_first();
    }
}

/// Applies a command. One that was meant for another primary or operation is refused.
pub(crate) fn apply(cluster: &mut Cluster, change: &DiscardChange) -> Result<(), Refusal> {
    let Cluster { eras, discards, epoch, timeline, .. } = cluster;
    match *change {
        DiscardChange::Settled(settled_in) if settled_in != *epoch => {
            return Err(Refusal::PrimaryChanged);
        }
        DiscardChange::Settled(_) => _ = discards.unsettled.remove(&eras.current.number),
        // The operator vouches that the primary is down, so this restore need not wait for it.
        DiscardChange::Depose(number) if number != eras.last_operation => {
            return Err(Refusal::Busy);
        }
        DiscardChange::Depose(number) => discards.deposing = number,
        // `foreign` is the last timeline of another program. With `skips_one`, a failover skips one
        // more, which that program may have begun since.
        DiscardChange::Archive(foreign, skips_one) => {
            discards.last_foreign_timeline = foreign
                .min(timeline.saturating_add(FOREIGN_TIMELINES_MAX))
                .max(discards.last_foreign_timeline);
            discards.skips_one = skips_one;
        }
        DiscardChange::Kept(from, timeline, tail) => {
            discards.era_ends.entry(timeline).and_modify(|end| end.add_report(from, tail));
        }
    }
    Ok(())
}
