//! The checker that the use of memory, descriptors and disks levels off. It does no I/O.
//!
//! The first third of a run is left out, because caches and files reach their size in it. The
//! median of the last third may exceed that of the second only by the slack of the quantity.
//!
//! `pg_wal` is empty after a copy of a server, and takes minutes to fill again. So it is compared
//! with the largest size that it had on any server before the last third.

use std::collections::BTreeMap;
use std::fmt;

use pgraft_judge::Verdict;

/// A shorter run cannot tell a leak from caches that fill.
pub(crate) const SECONDS_MIN: u64 = 900;
/// The least number of samples in each third that is compared.
const SAMPLES_MIN: usize = 5;

/// What is measured on a server. The first four concern the process `pgraft run`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Quantity {
    /// The anonymous memory of `pgraft run`, in kB.
    Memory,
    Descriptors,
    Threads,
    /// Its child processes, including those that have ended and were not waited for.
    Children,
    /// The size of the node's folder in kB.
    DataDir,
    /// The size of `pg_wal` in kB, without the history files, which PostgreSQL never removes.
    Wal,
    /// The size of the data directory in kB, without `pg_wal` and the clients' table.
    Pgdata,
    /// The number of files and folders beside the data directory.
    Leftovers,
}

impl Quantity {
    fn name(self) -> &'static str {
        let (name, _unit, _slack) = self.properties();
        name
    }

    /// The name, the unit, and the *slack*: the growth that does not count as a leak.
    fn properties(self) -> (&'static str, &'static str, u64) {
        match self {
            Quantity::Memory => ("memory", " kB", 2 << 10),
            Quantity::Descriptors => ("descriptors", "", 3),
            Quantity::Threads => ("threads", "", 3),
            Quantity::Children => ("children", "", 1),
            // The WAL of raft.db grows to 4 MB after each start, which can take most of a run.
            Quantity::DataDir => ("data_dir", " kB", 3 << 10),
            Quantity::Wal => ("pg_wal", " kB", 8 << 10),
            Quantity::Pgdata => ("pgdata", " kB", 1 << 10),
            // One old data directory is kept.
            Quantity::Leftovers => ("leftovers", "", 1),
        }
    }
}

/// One measurement.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Sample {
    /// The seconds since the faults began.
    pub(crate) second: u64,
    pub(crate) server: u64,
    pub(crate) quantity: Quantity,
    pub(crate) value: u64,
}

impl fmt::Display for Sample {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Sample { second, server, quantity, value } = self;
        write!(f, "{second}\tn{server}\t{}\t{value}", quantity.name())
    }
}

/// `None` if there are too few values.
fn median(mut values: Vec<u64>) -> Option<u64> {
    values.sort_unstable();
    (values.len() >= SAMPLES_MIN).then(|| values[values.len() / 2])
}

/// Judges the samples of a run of this length. A pass names, for each quantity, the server on which
/// it has grown most.
pub(crate) fn levels_off(samples: &[Sample], seconds: u64) -> Verdict {
    if seconds < SECONDS_MIN || samples.is_empty() {
        return Verdict::unknown(format!("growth is judged from --seconds {SECONDS_MIN} on"));
    }
    // For each quantity and server, the values in each third of the run.
    let mut series: BTreeMap<(Quantity, u64), [Vec<u64>; 3]> = BTreeMap::new();
    for Sample { second, server, quantity, value } in samples.iter().copied() {
        let third = usize::try_from(second * 3 / seconds).map_or(2, |third| third.min(2));
        series.entry((quantity, server)).or_default()[third].push(value);
    }
    let wal = series.iter().filter(|((quantity, _), _)| *quantity == Quantity::Wal);
    let largest_earlier_wal = wal.flat_map(|(_, thirds)| thirds[..2].concat()).max();
    let mut steepest = BTreeMap::new();
    let mut leaks = Vec::new();
    for ((quantity, server), [_, middle, last]) in series {
        let (name, unit, slack) = quantity.properties();
        let (Some(middle), Some(last)) = (median(middle), median(last)) else {
            return Verdict::unknown(format!("there are too few samples of {name} on n{server}"));
        };
        let middle = match quantity {
            Quantity::Wal => largest_earlier_wal.unwrap_or(middle),
            _ => middle,
        };
        let growth = last.saturating_sub(middle);
        let says = format!("{middle} to {last}{unit}");
        if growth > slack {
            leaks.push(format!("{name} on n{server} grows from {says}"));
        }
        let (most, summary) = steepest.entry(quantity).or_insert((0, String::new()));
        if growth >= *most {
            *most = growth;
            *summary = format!("{name} {says}");
        }
    }
    let summaries = steepest.into_values().map(|(_, summary)| summary);
    match leaks.is_empty() {
        true => Verdict::pass(Vec::from_iter(summaries).join(", ")),
        false => Verdict::fail(leaks.join("; "), Vec::new()),
    }
}

#[cfg(test)]
mod tests {
    use pgraft_judge::Rank;

    use super::Quantity::*;
    use super::*;

    const HOUR: u64 = 3_600;

    /// A sample every 20 s on two servers. Only the second one has the values of `value`.
    fn judged(quantity: Quantity, seconds: u64, value: impl Fn(u64) -> u64) -> Verdict {
        let samples = (0..seconds).step_by(20).flat_map(|second| {
            let values = [(1, 7), (2, value(second))];
            values.map(|(server, value)| Sample { second, server, quantity, value })
        });
        levels_off(&samples.collect::<Vec<_>>(), seconds)
    }

    #[test]
    fn warming_up_spikes_and_cycles_are_no_leaks() {
        let warming = judged(Memory, HOUR, |second| 20_000 + 50 * second.min(HOUR / 3));
        assert_eq!((warming.rank, &*warming.says), (Rank::Pass, "memory 80000 to 80000 kB"));
        let spikes = |second| if second > 3_000 && second % 100 == 0 { 500 } else { 30 };
        assert_eq!(judged(Descriptors, HOUR, spikes).rank, Rank::Pass);
        // `pg_wal` fills in 1,000 s, and a base backup empties it after the first third.
        let copied_once =
            |second: u64| (if second < 1_200 { second } else { second - 1_200 }).min(1_000) * 40;
        assert_eq!(judged(Wal, HOUR, copied_once).rank, Rank::Pass);
        assert_eq!(judged(Leftovers, HOUR, |second| 5 + second / 2_400).rank, Rank::Pass);
    }

    #[test]
    fn canary_slow_leaks_are_found() {
        // Each number is the growth per hour. The checker sees a third of it, between the two
        // medians, and for `Wal` a sixth, from the earlier maximum on. That exceeds the slack.
        let counts = [Descriptors, Threads, Children, Leftovers].map(|it| (it, 15));
        let sizes = [(Memory, 8_000), (DataDir, 10_000), (Pgdata, 4_000), (Wal, 60_000)];
        for (quantity, hourly) in counts.into_iter().chain(sizes) {
            let verdict = judged(quantity, HOUR, |second| 50_000 + hourly * second / HOUR);
            let expected = format!("{} on n2 grows from", quantity.name());
            assert!(verdict.rank == Rank::Fail && verdict.says.contains(&expected), "{verdict:?}");
        }
    }

    #[test]
    fn a_short_run_and_few_samples_show_nothing() {
        assert_eq!(judged(Memory, SECONDS_MIN - 1, |_| 1).rank, Rank::Unknown);
        assert_eq!(levels_off(&[], HOUR).rank, Rank::Unknown);
        let sample = |second| Sample { second, server: 1, quantity: Threads, value: 1 };
        assert_eq!(levels_off(&[0, 1_500, 3_000].map(sample), HOUR).rank, Rank::Unknown);
    }
}
