//! What the machine records when an operator gives up commits, or a whole database, and the
//! numbers of timelines that it must leave out.

use crate::api::endings::{DiscardChange, Discards, EraEnd, WalTail};
use crate::api::{Cluster, QuorumRule, ServerId};
use crate::numbers::{Era, Timeline};
use crate::refusal::Refusal;

/// The number of endings that are kept.
const ENDINGS_MAX: usize = 32;
/// The most timelines of other programs that one appointment skips. Each needs a file.
const GAP_MAX: u32 = 200;

impl EraEnd {
    /// Adds the report of a server.
    pub fn add(&mut self, from: ServerId, new: WalTail) {
        let (QuorumRule { voters, standbys }, old) = (&self.rule, self.tail);
        self.reporters.extend((new.is_whole && voters.contains(&from)).then_some(from));
        let [near, far] = if old.end < new.end { [old, new] } else { [new, old] };
        // On another timeline, the same position has other WAL.
        let archived = match near.end.timeline == far.end.timeline {
            true => far.archived.max(near.archived),
            false => far.archived.or(near.archived),
        };
        let is_whole = match standbys {
            0 => self.reporters.contains(&self.primary),
            _ => self.reporters.len() + standbys >= voters.len(),
        };
        self.tail = WalTail { end: far.end, archived, is_whole };
    }
}

impl Discards {
    /// The last ending of an era, after its timeline.
    pub fn ending_of(&self, era: Era) -> Option<(Timeline, &EraEnd)> {
        self.era_ends.iter().rfind(|(_, it)| it.era == era).map(|(timeline, it)| (*timeline, it))
    }
}

impl Cluster {
    /// Whether the primary has yet to disable its subscriptions.
    pub fn is_unsettled(&self) -> bool {
        self.discards.unsettled.contains(&self.eras.current.number)
    }
}

/// The epoch that has just begun can lack acknowledged commits.
pub(crate) fn note_loss(cluster: &mut Cluster) {
    cluster.discards.timeline = cluster.timeline;
    cluster.discards.unsettled.insert(cluster.eras.current.number);
}

/// The cluster is about to leave its database, which the servers keep.
pub(crate) fn note_ending(cluster: &mut Cluster) {
    let Cluster { eras, discards, primary, rule, timeline, .. } = cluster;
    let (era, primary, rule) = (eras.current.number, *primary, rule.clone());
    eras.kept.insert(era);
    discards.unsettled.retain(|era| !eras.is_obsolete(*era));
    discards.era_ends.insert(*timeline, EraEnd { era, primary, rule, ..EraEnd::default() });
    if discards.era_ends.len() > ENDINGS_MAX {
        discards.era_ends.pop_first();
    }
}

pub(crate) fn change(cluster: &mut Cluster, change: &DiscardChange) -> Result<(), Refusal> {
    let Cluster { eras, discards, epoch, timeline, .. } = cluster;
    match *change {
        DiscardChange::Settled(of) if of != *epoch => return Err(Refusal::PrimaryChanged),
        DiscardChange::Settled(_) => _ = discards.unsettled.remove(&eras.current.number),
        DiscardChange::Depose(number) if number != eras.last_operation => {
            return Err(Refusal::Busy);
        }
        DiscardChange::Depose(number) => discards.deposing = number,
        DiscardChange::Archive(taken, skips_one) => {
            discards.last_foreign_timeline =
                taken.min(timeline.saturating_add(GAP_MAX)).max(discards.last_foreign_timeline);
            discards.skips_one = skips_one;
        }
        DiscardChange::Kept(from, timeline, tail) => {
            discards.era_ends.entry(timeline).and_modify(|it| it.add(from, tail));
        }
    }
    Ok(())
}
