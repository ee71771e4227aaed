//! The settings for the whole cluster, and restarts: does what the
//! [`Rollout`](pgraft_supervisor::rollout::Rollout) of this server decides.
//!
//! * `versions`: the versions that this server knows and stores
//! * `writing`: checks a version, and writes it into PostgreSQL's files
//! * `rules`: writes the shared rules for clients
//! * `checks`, `trial_start`: ask PostgreSQL whether a reload has worked, and a start would
//! * `inspection`: asks PostgreSQL what is in effect
//! * `rollout`: proves versions, and restarts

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
use pgraft_run_types::config::RULES;
use pgraft_run_types::status::PostgresStatus;
use pgraft_supervisor::keeper::{Event, Observation, SettingsEvent};
use pgraft_supervisor::rollout::StoredVersions;
use tokio::sync::{Mutex, watch};

use self::versions::KnownVersions;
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
    kept: RefCell<KnownVersions>,
    /// Held while the files of a running PostgreSQL are written.
    writing: Mutex<()>,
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
        kept: KnownVersions,
        fresh_reads: watch::Sender<Option<bool>>,
    ) -> Configuration {
        fresh_reads.send_replace(kept.fresh_reads(hub.keeper().rollout()));
        Configuration {
            hub,
            links,
            kept: RefCell::new(kept),
            writing: Mutex::default(),
            fresh_reads,
        }
    }

    /// The cluster's value in PostgreSQL's files.
    pub(crate) fn shared_value(&self, name: &str) -> Option<String> {
        self.kept.borrow().versions.get(&self.hub.keeper().rollout().written)?.get(name).cloned()
    }

    /// A setting of this server, also if its data directory is empty.
    pub(crate) async fn setting(&self, name: &str) -> Result<String> {
        let own = writing::configured(self.hub.programs, self.hub.options, name).await?;
        if major_of(&self.hub.options.pgdata)?.is_some() {
            return Ok(if own.is_empty() {
                self.shared_value(name).unwrap_or_default()
            } else {
                own
            });
        }
        let own = writing::spare(self.hub.programs, self.hub.options, name).await.unwrap_or(own);
        if !own.is_empty() {
            return Ok(own);
        }
        let accepted = self.hub.keeper().settings_state().accepted;
        Ok(settings(self.hub, self, accepted).await?.remove(name).unwrap_or_default())
    }

    /// What PostgreSQL has said since its last start or reload.
    pub(crate) fn inspected(&self) -> Option<PostgresStatus> {
        let (generation, facts) = self.kept.borrow().inspected.clone()?;
        (self.hub.instance()?.config_generation() == generation).then_some(facts)
    }

    /// For the status. The settings that have failed are known without an inspection.
    pub(crate) fn facts(&self) -> PostgresStatus {
        let mut facts = self.inspected().unwrap_or_default();
        let failed = self.kept.borrow().failed(&self.hub.keeper()).unwrap_or_default();
        facts.not_in_force.extend(failed.into_keys());
        facts.not_in_force.sort();
        facts.not_in_force.dedup();
        facts
    }

    fn note(&self, news: SettingsEvent) {
        self.hub.observe(Observation::Settings(news));
        self.update_fence();
    }

    fn update_fence(&self) {
        self.fresh_reads.send_replace(self.kept.borrow().fresh_reads(self.hub.keeper().rollout()));
        self.hub.notify(Event::Tick);
    }
}

/// A version as the node of this server has it.
pub(crate) async fn version(hub: &Hub, number: u64) -> Result<Option<SettingsVersion>> {
    match number {
        0 => Ok(Some(SettingsVersion::default())),
        _ => hub.node.query(Query::Version(number)).await,
    }
}

pub(crate) async fn settings(hub: &Hub, config: &Configuration, number: u64) -> Result<Settings> {
    if let Some(known) = config.kept.borrow().versions.get(&number) {
        return Ok(known.clone());
    }
    let Some(SettingsVersion { settings, .. }) = version(hub, number).await? else {
        return retryable(format!("there is no version {number}; see `pgraft config history`"));
    };
    config.kept.borrow_mut().learn(&hub.keeper(), number, settings.clone());
    Ok(settings)
}

/// Puts a version into PostgreSQL's files, unless no version has ever reached this server.
async fn write(hub: &Hub, config: &Configuration, number: u64) -> Result<()> {
    let mut settings = settings(hub, config, number).await?;
    config.update_fence();
    let (kept, rollout) = (config.kept.borrow().clone(), hub.keeper().rollout().clone());
    let good = kept.versions[&rollout.stored.good].clone();
    if RULES.iter().any(|name| settings.get(*name) != good.get(*name)) {
        config.note(SettingsEvent::NewRules(number));
    }
    if !kept.is_used && number == 0 {
        return Ok(());
    } else if !kept.is_used {
        store(hub.options, config, rollout.stored).await?;
    }
    // A start with older values must not bring back older permissions.
    if number < rollout.stored.good {
        let is_guard = |name: &str| RULES.contains(&name);
        settings.retain(|name, _| !is_guard(name));
        settings.extend(good.into_iter().filter(|(name, _)| is_guard(name)));
    }
    let settings = kept.with_rescued(number, settings);
    writing::check(hub.programs, hub.options, &settings).await?;
    let (is_empty, pgdata) = (settings.is_empty(), hub.options.pgdata.clone());
    let sharing = RULES.map(|name| kept.sharing(&rollout, name, settings.get(name)));
    let main = writing::write(hub.programs, hub.options, &settings, sharing).await?;
    config.kept.borrow_mut().main_file = Some(main.clone());
    config.kept.borrow_mut().in_files = settings;
    match run_blocking(move || (!is_empty).then(|| writing::include(&main, &pgdata))).await {
        Some(Err(trouble)) if number > rollout.stored.good => Err(trouble),
        // A read-only file must not keep the server from starting. A duty reports it.
        _ => Ok(()),
    }
}

async fn store(options: &Options, config: &Configuration, stored: StoredVersions) -> Result<()> {
    let (path, text) = (versions::path(options), config.kept.borrow().text(stored));
    run_blocking(move || files::write(&path, files::seal(text.as_bytes()))).await?;
    config.kept.borrow_mut().is_used = true;
    config.note(SettingsEvent::Stored(stored));
    Ok(())
}

/// Prepares the files for a start of PostgreSQL. This needs no majority.
pub(crate) async fn before_start(hub: &Hub, config: &Configuration) -> Result<()> {
    let number = hub.keeper().rollout().written;
    config.kept.borrow_mut().rescued = None;
    write(hub, config, number).await
}

/// After a linearizable read: deletes the stored versions if the cluster was founded anew, so that
/// their numbers mean nothing. Returns whether it was.
pub(crate) async fn forget_earlier_cluster(hub: &Hub, config: &Configuration) -> Result<bool> {
    if hub.keeper().settings_state().accepted >= hub.keeper().rollout().stored.good {
        return Ok(false);
    }
    let path = versions::path(hub.options);
    run_blocking(move || files::remove(&path)).await?;
    config.kept.replace(KnownVersions::read(hub.options).0);
    config.note(SettingsEvent::Forgotten);
    Ok(true)
}
