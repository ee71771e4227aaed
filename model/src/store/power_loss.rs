//! Selects which un-synced writes survive a power loss: all subsets of a few writes, and
//! representative subsets of many.
//!
//! A power loss before some call, with all earlier writes kept, gives the same disk as a power loss
//! before a later call with the later writes lost. So it is enough to try a power loss before each
//! sync and at the end.

use std::collections::{BTreeMap, BTreeSet};

use pgraft_sim_disk::{Image, LossOutcome};

/// Up to this number of writes, all subsets are tried.
const ALL_SUBSETS_MAX: usize = 6;
/// If there are more writes, the subsets are taken from one file, and the writes to other files are
/// all kept or all lost. Up to this number of writes to the file, all subsets are tried.
const FILE_SUBSETS_MAX: usize = 5;
/// The surviving sectors of a torn write: the first eight, the next eight, or every other one. A
/// page of raft.db has 16 sectors.
const TORN: [u64; 3] = [0x00ff, 0xff00, 0x5555];

/// The possible effects of a power loss on the un-synced writes of `image`, without duplicates.
/// With `prefixes_only`, only prefixes of the writes survive, and one write may be torn.
pub(super) fn outcomes(image: &Image, prefixes_only: bool) -> Vec<Vec<LossOutcome>> {
    let unsynced = image.unsynced();
    let count = unsynced.len();
    let mut found: BTreeSet<Vec<u64>> = BTreeSet::new();
    if prefixes_only {
        found.extend(prefixes(count));
    } else if count <= ALL_SUBSETS_MAX {
        found.extend(subsets(count));
    } else {
        let mut files: BTreeMap<&str, Vec<usize>> = BTreeMap::new();
        for (place, one) in unsynced.iter().enumerate() {
            files.entry(&one.name).or_default().push(place);
        }
        for places in files.values() {
            let chosen = if places.len() <= FILE_SUBSETS_MAX {
                subsets(places.len())
            } else {
                representative_subsets(places.len())
            };
            for (others, choice) in
                [LOST, KEPT].iter().flat_map(|o| chosen.iter().map(move |c| (o, c)))
            {
                let mut outcomes = vec![*others; count];
                for (place, fate) in places.iter().zip(choice) {
                    outcomes[*place] = *fate;
                }
                found.insert(outcomes);
            }
        }
    }
    let (masks, laters) =
        if prefixes_only { (&TORN[..1], &[LOST][..]) } else { (&TORN[..], &[LOST, KEPT][..]) };
    for (place, one) in unsynced.iter().enumerate().filter(|(_, one)| one.what.sectors() > 1) {
        // This write is torn. Earlier writes to the same file are kept; later ones are all lost or
        // all kept.
        for (later, mask) in laters.iter().flat_map(|l| masks.iter().map(move |m| (l, m))) {
            let mut outcomes = vec![KEPT; count];
            for (other, _) in unsynced.iter().enumerate().filter(|(_, o)| o.name == one.name) {
                outcomes[other] = if other < place { KEPT } else { *later };
            }
            outcomes[place] = *mask;
            found.insert(outcomes);
        }
    }
    found.into_iter().map(|outcomes| outcomes.into_iter().map(fate).collect()).collect()
}

/// Sector masks that represent a `LossOutcome`, because `LossOutcome` cannot be sorted.
const LOST: u64 = 0;
const KEPT: u64 = u64::MAX;

fn fate(mask: u64) -> LossOutcome {
    match mask {
        LOST => LossOutcome::Lost,
        KEPT => LossOutcome::Kept,
        mask => LossOutcome::Torn(mask),
    }
}

fn subsets(count: usize) -> Vec<Vec<u64>> {
    (0..1_u32 << count)
        .map(|set| {
            (0..count).map(|place| if set >> place & 1 == 1 { KEPT } else { LOST }).collect()
        })
        .collect()
}

fn prefixes(count: usize) -> Vec<Vec<u64>> {
    let kept = |end| (0..count).map(|place| if place < end { KEPT } else { LOST }).collect();
    (0..=count).map(kept).collect()
}

/// Every prefix, every single write, and all writes but one.
fn representative_subsets(count: usize) -> Vec<Vec<u64>> {
    let by = |keep: &dyn Fn(usize) -> bool| {
        (0..count).map(|place| if keep(place) { KEPT } else { LOST }).collect()
    };
    let mut found = Vec::new();
    for chosen in 0..=count {
        found.push(by(&|place| place < chosen));
        found.push(by(&|place| place == chosen));
        found.push(by(&|place| place != chosen));
    }
    found
}
