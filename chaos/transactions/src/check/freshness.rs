//! Counts the old reads: transactions that missed a commit that was acknowledged before they began.
//! A lost commit does not count, because every later read misses it.

use std::collections::BTreeMap;
use std::fmt;

use pgraft_judge::Verdict;

use super::versions::{Key, Versions};
use super::{Demands, Order, failure};

/// The transactions that have read on one server.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Reads {
    /// Their number.
    pub all: usize,
    /// For each old one: the time from the first missed acknowledgement to its begin. Sorted.
    pub ages_us: Vec<u64>,
    /// The number of those that saw a value that is not there at the end.
    pub vanished: usize,
}

impl Reads {
    /// The number of the old ones.
    pub fn old(&self) -> usize {
        self.ages_us.len()
    }
}

impl fmt::Display for Reads {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} of {} reads were old", self.old(), self.all)?;
        if let Some(&oldest) = self.ages_us.last() {
            let [median, oldest] = [self.ages_us[self.old() / 2], oldest].map(|us| us as f64 / 1e3);
            // A read shows only some keys, so the server may have lacked older commits, too.
            write!(f, " (median {median:.1} ms; the lag reached at least {oldest:.1} ms)")?;
        }
        match self.vanished {
            0 => Ok(()),
            count => write!(f, ", {count} saw a commit that vanished"),
        }
    }
}

/// The verdict, if any read must be fresh, and the reads of the primaries and of the standbys.
pub(super) fn check(
    versions: &Versions<'_>,
    demands: &Demands<'_>,
) -> (Option<Verdict>, [BTreeMap<u64, Reads>; 2]) {
    let keys = versions.keys.iter();
    let missed = BTreeMap::from_iter(keys.map(|(name, key)| (*name, first_missed(versions, key))));
    let mut servers: [BTreeMap<u64, Reads>; 2] = Default::default();
    let (mut demanded, mut wrong) = (0, Vec::new());
    for (reader, it) in versions.transactions().filter(|(_, it)| it.reads().next().is_some()) {
        let first = (it.reads())
            .filter_map(|(key, list)| missed[&key][versions.agreeing[list as usize] as usize])
            .min_by_key(|append| versions.writer(*append).ended)
            .filter(|append| versions.writer(*append).ended.position < it.began.position);
        let reads = servers[usize::from(it.is_on_standby)].entry(it.server).or_default();
        reads.all += 1;
        reads.vanished += usize::from(it.reads().any(|(_, list)| !versions.agrees(list)));
        let age_us = |append| it.began.us.saturating_sub(versions.writer(append).ended.us);
        reads.ages_us.extend(first.map(age_us));
        let is_in_real_time = demands.order() == Some(Order::RealTime) && demands.covers(it);
        if is_in_real_time || (demands.must_be_fresh)(it) {
            demanded += 1;
            wrong.extend(first.map(|append| (reader, append)));
        }
    }
    servers.iter_mut().flat_map(BTreeMap::values_mut).for_each(|it| it.ages_us.sort_unstable());
    let says = format!("{} of {demanded} reads missed an acknowledged commit", wrong.len());
    let Some(&(reader, append)) = wrong.first() else {
        return ((demanded > 0).then(|| Verdict::pass(says)), servers);
    };
    let mut verdict = failure(versions.history, says, &[versions.append(append).writer, reader]);
    verdict.window.push(format!(
        "T{} began after T{} had ended, but missed {}",
        versions.transaction(reader).number,
        versions.writer(append).number,
        versions.show(append)
    ));
    (Some(verdict), servers)
}

/// For each length of a list: of the appends after it, that which was acknowledged first.
fn first_missed(versions: &Versions<'_>, key: &Key) -> Vec<Option<u32>> {
    let earlier = |one: Option<u32>, other: Option<u32>| {
        let both = one.into_iter().chain(other).filter(|it| versions.writer(*it).is_committed());
        both.min_by_key(|it| versions.writer(*it).ended)
    };
    let mut first = vec![key.unread.iter().copied().map(Some).fold(None, earlier)];
    for append in key.order.iter().rev() {
        first.push(earlier(first[first.len() - 1], *append));
    }
    first.reverse();
    first
}
