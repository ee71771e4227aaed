//! What this server knows about the settings of the cluster, and its file for them.

use std::collections::BTreeMap;
use std::path::PathBuf;

use pgraft_failover::Settings;
use pgraft_run_types::config;
use pgraft_run_types::control::FOLDER;
use pgraft_run_types::status::PostgresStatus;
use pgraft_supervisor::keeper::{JobId, Keeper};
use pgraft_supervisor::rollout::{Rollout, StoredVersions};
use serde::{Deserialize, Serialize};

use super::rules::Sharing;
use crate::files;
use crate::options::Options;

pub(super) const HBA: &str = config::RULES[0];

#[derive(Deserialize, Serialize)]
struct VersionsFile {
    good: (u64, Settings),
    started: (u64, Settings),
}

#[derive(Clone, Default)]
pub(crate) struct KnownVersions {
    /// The stored versions, the written and the accepted one, and the one that was read last.
    pub(super) versions: BTreeMap<u64, Settings>,
    /// Whether the file exists. Until then, none of PostgreSQL's files is touched.
    pub(super) is_used: bool,
    /// The configuration file that includes ours.
    pub(super) main_file: Option<PathBuf>,
    /// What this process has written last.
    pub(super) in_files: Settings,
    /// A version that has failed, and its `pg_hba`, which is used until PostgreSQL stops.
    pub(super) rescued: Option<(u64, String)>,
    /// With the start and the reload after which it was read.
    pub(super) inspected: Option<((JobId, u64), PostgresStatus)>,
}

pub(super) fn path(options: &Options) -> PathBuf {
    options.data_dir.join(FOLDER).join("settings")
}

impl KnownVersions {
    /// A file that cannot be used counts as missing, because the machine has the same settings.
    pub(crate) fn read(options: &Options) -> (KnownVersions, StoredVersions) {
        let loaded = files::load(&path(options), "the settings are fetched again");
        let Ok(Some(VersionsFile { good, started })) =
            loaded.inspect_err(|why| tracing::warn!("{why}"))
        else {
            let versions = BTreeMap::from([Default::default()]);
            return (
                KnownVersions { versions, ..KnownVersions::default() },
                StoredVersions::default(),
            );
        };
        let stored = StoredVersions { good: good.0, started: started.0 };
        (
            KnownVersions {
                versions: [good, started].into(),
                is_used: true,
                ..KnownVersions::default()
            },
            stored,
        )
    }

    pub(super) fn text(&self, StoredVersions { good, started }: StoredVersions) -> String {
        let [good, started] = [good, started].map(|it| (it, self.versions[&it].clone()));
        serde_json::to_string(&VersionsFile { good, started }).expect("JSON has all its types")
    }

    pub(super) fn learn(&mut self, keeper: &Keeper, number: u64, settings: Settings) {
        let Rollout { stored: StoredVersions { good, started }, written, .. } = *keeper.rollout();
        self.versions.retain(|known, _| {
            [good, started, written, keeper.settings_state().accepted].contains(known)
        });
        self.versions.insert(number, settings);
    }

    /// The settings of a version, with the rescued `pg_hba` if that is newer.
    pub(super) fn with_rescued(&self, number: u64, mut settings: Settings) -> Settings {
        let newer = self.rescued.clone().filter(|(of, _)| *of > number);
        settings.extend(newer.map(|(_, rules)| (HBA.to_owned(), rules)));
        settings
    }

    /// What the accepted version would change, if it has failed here.
    pub(super) fn failed(&self, keeper: &Keeper) -> Option<config::Changes> {
        let (rollout, accepted) = (keeper.rollout(), keeper.settings_state().accepted);
        let wanted = rollout.failure(accepted).and(self.versions.get(&accepted))?;
        let used = rollout.stored.good.min(rollout.written);
        Some(config::changes(&self.with_rescued(used, self.versions.get(&used)?.clone()), wanted))
    }

    /// How to write these rules. `None` keeps a repair by hand on a server that does not start.
    pub(super) fn sharing(
        &self,
        rollout: &Rollout,
        name: &str,
        wanted: Option<&String>,
    ) -> Option<Sharing> {
        if rollout.has_failed_start() && wanted.is_some() && wanted == self.in_files.get(name) {
            return None;
        }
        let known = self.versions.values().chain([&self.in_files]);
        Some(Sharing {
            wanted: wanted.cloned(),
            was_shared: self.versions[&rollout.stored.good].contains_key(name),
            known: known.filter_map(|it| it.get(name).cloned()).collect(),
        })
    }

    /// The cluster's `fresh_reads`. A start with older settings does not change it.
    pub(super) fn fresh_reads(&self, rollout: &Rollout) -> Option<bool> {
        let Rollout { stored: StoredVersions { good, .. }, written, .. } = *rollout;
        let settings = self.versions.get(&written.max(good)).or(self.versions.get(&good))?;
        config::parse_bool(settings.get(config::FRESH_READS)?)
    }
}
