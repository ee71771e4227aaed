//! Applies the cluster's settings (`pgraft config`) to this server's PostgreSQL.
//!
//! The failover state machine holds numbered *versions* of the settings; version 0 is empty. The
//! *accepted* version is the one that all servers should use. On this server, the *written* version
//! is in PostgreSQL's files, and the *good* one is the last that has worked. The keeper, which
//! makes this server's decisions, chooses what to write; this module does the I/O. The *rules* are
//! `pg_hba.conf` and `pg_ident.conf`, whose texts count as two settings.
//!
//! * `versions`: caches and stores the versions that this server needs
//! * `writing`, `rules`: write a version into PostgreSQL's files
//! * `checks`, `trial_start`: ask PostgreSQL whether a reload has worked, and a start would
//! * `inspection`, `rules_in_force`: ask PostgreSQL which values and rules are in effect
//! * `rollout`: verifies new versions, and restarts PostgreSQL

mod checks;
pub(crate) mod inspection;
pub(crate) mod rollout;
mod rules;
mod rules_in_force;
mod trial_start;
pub(crate) mod versions;
pub(crate) mod writing;

use std::cell::RefCell;

use pgraft_failover::{Query, Settings, SettingsVersion};
use pgraft_run_types::config::AUTH_FILES;
use pgraft_run_types::status::PostgresStatus;
use pgraft_supervisor::keeper::{Event, Observation, SettingsEvent};
use pgraft_supervisor::rollout::StoredVersions;
use tokio::sync::{Mutex, watch};

use self::versions::{Inspection, KnownVersions};
use crate::directory::major_of;
use crate::error::{Result, retryable};
use crate::files;
use crate::hub::Hub;
use crate::interfaces::{PendingValue, ReadSettings};
use crate::link::Links;
use crate::options::Options;
use crate::scope::run_blocking;

/// The versions of the cluster's settings on this server.
pub(crate) struct Configuration {
    hub: &'static Hub,
    links: &'static Links,
    known: RefCell<KnownVersions>,
    /// Held while the files of a running PostgreSQL are written.
    writing: Mutex<()>,
    /// Gives the hub the cluster's value of `fresh_reads`, which makes a standby show every
    /// acknowledged commit.
    fresh_reads: watch::Sender<Option<bool>>,
}

impl ReadSettings for Configuration {
    fn setting<'a>(&'a self, name: &'a str) -> PendingValue<'a> {
        Box::pin(Configuration::setting(self, name))
    }
}

impl Configuration {
    pub(crate) fn new(
        hub: &'static Hub,
        links: &'static Links,
        known: KnownVersions,
        fresh_reads: watch::Sender<Option<bool>>,
    ) -> Configuration {
        fresh_reads.send_replace(known.fresh_reads(hub.keeper().rollout()));
        Configuration {
            hub,
            links,
            known: RefCell::new(known),
            writing: Mutex::default(),
            fresh_reads,
        }
    }

    /// The value of a setting in the written version.
    pub(crate) fn cluster_value(&self, name: &str) -> Option<String> {
        self.known.borrow().versions.get(&self.hub.keeper().rollout().written)?.get(name).cloned()
    }

    /// The value of a setting in this server's files, or else in the cluster's settings. If the
    /// data directory is empty, the spare copy of the files and the accepted version are used.
    pub(crate) async fn setting(&self, name: &str) -> Result<String> {
        let own = writing::configured_value(self.hub.programs, self.hub.options, name).await?;
        let has_data_directory = major_of(&self.hub.options.pgdata)?.is_some();
        if has_data_directory {
            return Ok(if own.is_empty() {
                self.cluster_value(name).unwrap_or_default()
            } else {
                own
            });
        }
        let own =
            writing::spare_value(self.hub.programs, self.hub.options, name).await.unwrap_or(own);
        if !own.is_empty() {
            return Ok(own);
        }
        let accepted = self.hub.keeper().settings_state().accepted;
        Ok(settings(self.hub, self, accepted).await?.remove(name).unwrap_or_default())
    }

    /// The result of the last inspection, unless PostgreSQL has started or reloaded since.
    pub(crate) fn inspected(&self) -> Option<PostgresStatus> {
        let Inspection { generation, status } = self.known.borrow().inspected.clone()?;
        (self.hub.instance()?.config_generation() == generation).then_some(status)
    }

    /// PostgreSQL's part of the status. It lists the settings of a failed version as not in force,
    /// even without an inspection.
    pub(crate) fn postgres_status(&self) -> PostgresStatus {
        let mut status = self.inspected().unwrap_or_default();
        let failed = self.known.borrow().failed_changes(&self.hub.keeper()).unwrap_or_default();
        status.not_in_force.extend(failed.into_keys());
        status.not_in_force.sort();
        status.not_in_force.dedup();
        status
    }

    fn notify_keeper(&self, event: SettingsEvent) {
        self.hub.observe(Observation::Settings(event));
        self.publish_fresh_reads();
    }

    fn publish_fresh_reads(&self) {
        self.fresh_reads.send_replace(self.known.borrow().fresh_reads(self.hub.keeper().rollout()));
        self.hub.notify(Event::Tick);
    }
}

/// Reads a version from the local Raft node, which may be behind the leader.
pub(crate) async fn version(hub: &Hub, number: u64) -> Result<Option<SettingsVersion>> {
    match number {
        0 => Ok(Some(SettingsVersion::default())),
        _ => hub.node.query(Query::Version(number)).await,
    }
}

/// The settings of a version, from the cache or else from the local Raft node.
pub(crate) async fn settings(hub: &Hub, config: &Configuration, number: u64) -> Result<Settings> {
    if let Some(cached) = config.known.borrow().versions.get(&number) {
        return Ok(cached.clone());
    }
    let Some(SettingsVersion { settings, .. }) = version(hub, number).await? else {
        return retryable(format!("there is no version {number}; see `pgraft config history`"));
    };
    config.known.borrow_mut().insert(&hub.keeper(), number, settings.clone());
    Ok(settings)
}

/// Puts a version into PostgreSQL's files, unless no version has ever reached this server.
async fn write(hub: &Hub, config: &Configuration, number: u64) -> Result<()> {
    let mut settings = settings(hub, config, number).await?;
    config.publish_fresh_reads();
    let known = config.known.borrow().clone();
    let rollout = hub.keeper().rollout().clone();
    let good = known.versions[&rollout.stored.good].clone();
    // The keeper learns of changed rules before any of the steps below can fail.
    if AUTH_FILES.iter().any(|name| settings.get(*name) != good.get(*name)) {
        config.notify_keeper(SettingsEvent::NewRules(number));
    }
    // `is_stored` says that this server's file of versions exists. It is created before the first
    // change of PostgreSQL's files, so that a later start knows that it must write them.
    if !known.is_stored && number == 0 {
        return Ok(());
    } else if !known.is_stored {
        store(hub.options, config, rollout.stored).await?;
    }
    // A start with older values must not bring back older permissions.
    if number < rollout.stored.good {
        let is_rules = |name: &str| AUTH_FILES.contains(&name);
        settings.retain(|name, _| !is_rules(name));
        settings.extend(good.into_iter().filter(|(name, _)| is_rules(name)));
    }
    // If a newer version has failed here, but its `pg_hba` works by itself, that one is used.
    let settings = known.with_rescued_hba(number, settings);
    writing::check(hub.programs, hub.options, &settings).await?;
    let is_empty = settings.is_empty();
    let pgdata = hub.options.pgdata.clone();
    // For each file of rules: write the cluster's text, restore the server's own, or do nothing.
    let sharing = AUTH_FILES.map(|name| known.sharing(&rollout, name, settings.get(name)));
    let main_file = writing::write(hub.programs, hub.options, &settings, sharing).await?;
    config.known.borrow_mut().main_file = Some(main_file.clone());
    config.known.borrow_mut().in_files = settings;
    // The main file (`postgresql.conf`) gets the `include` line only if there are settings.
    let include = move || if is_empty { Ok(false) } else { writing::include(&main_file, &pgdata) };
    match run_blocking(include).await {
        Err(error) if number > rollout.stored.good => Err(error),
        // Only a new version fails for a read-only main file, which must not keep the server from
        // starting. `rollout::keep_included` reports the error.
        _ => Ok(()),
    }
}

/// Saves these versions on disk, so that PostgreSQL can start without the Raft node.
async fn store(options: &Options, config: &Configuration, stored: StoredVersions) -> Result<()> {
    let path = versions::path(options);
    let text = config.known.borrow().file_text(stored);
    run_blocking(move || files::write(&path, files::seal(text.as_bytes()))).await?;
    config.known.borrow_mut().is_stored = true;
    config.notify_keeper(SettingsEvent::Stored(stored));
    Ok(())
}

/// Prepares the files for a start of PostgreSQL. This needs no majority.
pub(crate) async fn before_start(hub: &Hub, config: &Configuration) -> Result<()> {
    let number = hub.keeper().rollout().written;
    config.known.borrow_mut().rescued_hba = None;
    write(hub, config, number).await
}

/// Deletes the stored versions if they are ahead of the state machine, and returns whether it did.
/// The cluster was then bootstrapped anew, and their numbers mean nothing. The caller must have
/// made a linearizable read.
pub(crate) async fn forget_earlier_cluster(hub: &Hub, config: &Configuration) -> Result<bool> {
    if hub.keeper().settings_state().accepted >= hub.keeper().rollout().stored.good {
        return Ok(false);
    }
    let path = versions::path(hub.options);
    run_blocking(move || files::remove(&path)).await?;
    let (only_version_0, _) = KnownVersions::read(hub.options);
    config.known.replace(only_version_0);
    config.notify_keeper(SettingsEvent::Forgotten);
    Ok(true)
}
