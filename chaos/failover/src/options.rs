//! The flags and other input of `pgraft-chaos real --failover`, and the command line that repeats a
//! run with them.

use std::path::{Path, PathBuf};

/// The flags of `pgraft-chaos real --failover` that other runs do not have.
#[derive(Clone, Debug, Default, PartialEq, Eq, clap::Args)]
#[group(id = "failover_options")]
pub struct Options {
    /// With --failover: a short selection of the scenarios, for a busy computer: standbys wait
    /// 4 s for a silent primary.
    #[arg(long, conflicts_with = "full")]
    pub quick: bool,
    /// With --failover: 100 kills, 100 switchovers, and 5 GB of WAL for a stopped standby.
    #[arg(long)]
    pub full: bool,
    /// With --failover: the number of kills and of switchovers [default: 5].
    #[arg(long, value_name = "TIMES", value_parser = clap::value_parser!(u32).range(1..))]
    pub repeat: Option<u32>,
    /// With --failover: the programs of an earlier minor version with the extension, for the
    /// rolling upgrade [default: the same version in another folder].
    #[arg(long, value_name = "FOLDER")]
    pub upgrade_from: Option<PathBuf>,
    /// With --failover: the programs of PostgreSQL 18 with the extension, for the major upgrades.
    #[arg(long, value_name = "FOLDER")]
    pub upgrade_to: Option<PathBuf>,
    /// With --failover: the files pgraft, pgraft-compile and libpgraft.so of an earlier release,
    /// for the scenario upgrade.
    #[arg(long, value_name = "FOLDER")]
    pub release: Option<PathBuf>,
    /// With --failover: the points of all-steps, era-steps and damaged-files, by words in their
    /// names, or as a part such as 1/3 [default: all].
    #[arg(long, value_name = "WORDS")]
    pub points: Vec<String>,
}

impl Options {
    /// How often a scenario repeats its kill or switchover.
    pub(crate) fn repetitions(&self) -> u32 {
        self.repeat.unwrap_or(match (self.full, self.quick) {
            (true, _) => 100,
            (_, true) => 2,
            _ => 5,
        })
    }

    /// The megabytes of WAL that a stopped standby misses.
    pub(crate) fn missed_megabytes(&self) -> u64 {
        if self.full { 5 << 10 } else { 96 }
    }

    /// Whether `--points` selects a case of a scenario that tries many faults. A value is either a
    /// part of the case's name, or a share such as `1/3`, to which the sum of the name's bytes
    /// assigns it.
    pub(crate) fn selects(&self, point: &str) -> bool {
        let sum = point.bytes().map(u32::from).sum::<u32>();
        // This returns `None` if the text is not a share. Shares count from 1.
        let is_in_part = |text: &str| {
            let (part, of) = text.split_once('/')?;
            Some(sum.checked_rem(of.parse().ok()?)? + 1 == part.parse::<u32>().ok()?)
        };
        let selects = |it: &String| is_in_part(it).unwrap_or_else(|| point.contains(it));
        self.points.is_empty() || self.points.iter().any(selects)
    }

    /// The flags, each after a space.
    pub(crate) fn as_flags(&self) -> String {
        let words = [
            self.quick.then(|| " --quick".to_owned()),
            self.full.then(|| " --full".to_owned()),
            self.repeat.map(|times| format!(" --repeat {times}")),
            self.upgrade_from.as_ref().map(|from| format!(" --upgrade-from {}", from.display())),
            self.upgrade_to.as_ref().map(|to| format!(" --upgrade-to {}", to.display())),
            self.release.as_ref().map(|from| format!(" --release {}", from.display())),
        ];
        let points = self.points.iter().map(|words| format!(" --points {words:?}"));
        words.into_iter().flatten().chain(points).collect()
    }
}

/// What [`run`](crate::run) needs.
pub struct Input<'a> {
    /// Names, numbers and ranges of numbers, separated by commas. `None` selects all.
    pub scenarios: Option<&'a str>,
    /// The size of the scenarios.
    pub options: &'a Options,
    /// The program pg_config of a PostgreSQL that has the extension and the program `pgraft`.
    pub pg_config: &'a Path,
    /// The length of the scenario `soak`, if it is not the default.
    pub seconds: Option<u64>,
    /// Determines the rows and the random choices of the scenarios, but not their timing.
    pub seed: u64,
    /// The histories, reports and logs go to a subfolder of this folder.
    pub keep: &'a Path,
    /// The first words of the command that repeats the run.
    pub command: &'a str,
    /// The commit of the source tree.
    pub commit: &'a str,
}

impl Input<'_> {
    /// The command that runs these scenarios again.
    pub(crate) fn repeat_command(&self, scenarios: Option<&str>) -> String {
        let scenarios = scenarios.map_or(String::new(), |scenarios| format!(" {scenarios}"));
        let options = self.options.as_flags();
        let pg_config = self.pg_config.display();
        let seconds = self.seconds.map_or(String::new(), |seconds| format!(" --seconds {seconds}"));
        let Input { command, seed, .. } = self;
        format!("{command}{scenarios}{options}{seconds} --seed {seed} --pg-config {pg_config}")
    }
}
