//! Caches the numbered versions of the cluster's settings that this server needs. Two of them are
//! also stored in a file, so that PostgreSQL can start without the Raft node: the *good* version is
//! the last that has worked here, and the *started* one is the last good one with which PostgreSQL
//! has started. The *written* version is in PostgreSQL's files now, and the *accepted* one is the
//! one that all servers should use.

use std::collections::BTreeMap;
use std::path::PathBuf;

use pgraft_failover::Settings;
use pgraft_run_types::config;
use pgraft_run_types::control::FOLDER;
use pgraft_run_types::status::PostgresStatus;
use pgraft_supervisor::keeper::Keeper;
use pgraft_supervisor::rollout::{Rollout, StoredVersions};
use serde::{Deserialize, Serialize};

use super::rules::RulesUpdate;
use crate::files;
use crate::instance::ConfigGeneration;
use crate::options::Options;

pub(super) const HBA: &str = config::AUTH_FILES[0];

/// The JSON on disk. Each pair is the number of a version and its settings.
#[derive(Deserialize, Serialize)]
struct VersionsFile {
    good: (u64, Settings),
    started: (u64, Settings),
}

#[derive(Clone, Default)]
pub(crate) struct KnownVersions {
    /// The stored versions, the written and the accepted one, and the one that was read last.
    pub(super) versions: BTreeMap<u64, Settings>,
    /// Whether the [`VersionsFile`] exists. Until then, none of PostgreSQL's files is touched.
    pub(super) is_stored: bool,
    /// PostgreSQL's main configuration file, which includes the file of the cluster's settings.
    pub(super) main_file: Option<PathBuf>,
    /// The settings that this process has last written into PostgreSQL's files.
    pub(super) in_files: Settings,
    pub(super) rescued_hba: Option<RescuedHba>,
    pub(super) inspected: Option<Inspection>,
}

/// The `pg_hba` of a version whose other settings have failed. It is used until PostgreSQL stops.
#[derive(Clone)]
pub(super) struct RescuedHba {
    pub(super) version: u64,
    pub(super) rules: String,
}

/// What PostgreSQL has last reported about its settings.
#[derive(Clone)]
pub(super) struct Inspection {
    /// The job that had started PostgreSQL, and the number of reloads before the report.
    pub(super) generation: ConfigGeneration,
    pub(super) status: PostgresStatus,
}

pub(super) fn path(options: &Options) -> PathBuf {
    options.data_dir.join(FOLDER).join("settings")
}

impl KnownVersions {
    /// Loads the file. A damaged one counts as missing, because the failover state machine has the
    /// same settings.
    pub(crate) fn read(options: &Options) -> (KnownVersions, StoredVersions) {
        let loaded = files::load(&path(options), "the settings are fetched again");
        let Ok(Some(VersionsFile { good, started })) =
            loaded.inspect_err(|why| tracing::warn!("{why}"))
        else {
            // Version 0 is the empty one, with which every server begins.
            let versions = BTreeMap::from([(0, Settings::new())]);
            return (
                KnownVersions { versions, ..KnownVersions::default() },
                StoredVersions::default(),
            );
        };
        let stored = StoredVersions { good: good.0, started: started.0 };
        (
            KnownVersions {
                versions: [good, started].into(),
                is_stored: true,
                ..KnownVersions::default()
            },
            stored,
        )
    }

    pub(super) fn file_text(&self, StoredVersions { good, started }: StoredVersions) -> String {
        let [good, started] = [good, started].map(|it| (it, self.versions[&it].clone()));
        serde_json::to_string(&VersionsFile { good, started }).expect("JSON has all its types")
    }

    /// Caches a version, and evicts those that are no longer needed.
    pub(super) fn insert(&mut self, keeper: &Keeper, number: u64, settings: Settings) {
        let Rollout { stored: StoredVersions { good, started }, written, .. } = *keeper.rollout();
        self.versions.retain(|known, _| {
            [good, started, written, keeper.settings_state().accepted].contains(known)
        });
        self.versions.insert(number, settings);
    }

    /// The settings of a version, with the rescued `pg_hba` if that is newer.
    pub(super) fn with_rescued_hba(&self, number: u64, mut settings: Settings) -> Settings {
        let newer = self.rescued_hba.clone().filter(|hba| hba.version > number);
        settings.extend(newer.map(|hba| (HBA.to_owned(), hba.rules)));
        settings
    }

    /// What the accepted version would change, if it has failed here.
    pub(super) fn failed_changes(&self, keeper: &Keeper) -> Option<config::Changes> {
        let rollout = keeper.rollout();
        let accepted = keeper.settings_state().accepted;
        let _why_it_failed = rollout.failure(accepted)?;
        let wanted = self.versions.get(&accepted)?;
        // The written version can be the failed one before its rollback, which does not count. It
        // is older than the good one after a start that had to fall back.
        let used = rollout.stored.good.min(rollout.written);
        Some(config::changes(
            &self.with_rescued_hba(used, self.versions.get(&used)?.clone()),
            wanted,
        ))
    }

    /// How to write the file `name`, which is `pg_hba` or `pg_ident`. `None` leaves it alone: after
    /// a failed start with the same rules, the operator may have repaired it by hand.
    pub(super) fn sharing(
        &self,
        rollout: &Rollout,
        name: &str,
        wanted: Option<&String>,
    ) -> Option<RulesUpdate> {
        if rollout.has_failed_start() && wanted.is_some() && wanted == self.in_files.get(name) {
            return None;
        }
        let known = self.versions.values().chain([&self.in_files]);
        Some(RulesUpdate {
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
