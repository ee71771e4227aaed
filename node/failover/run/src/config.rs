//! The settings for the whole cluster, and restarts: does what the
//! [`Rollout`](pgraft_supervisor::rollout::Rollout) of this server decides.
//!
//! * `kept`: the versions that this server knows and stores
//! * `writing`: checks a version, and writes it into PostgreSQL's files
//! * `rules`: writes the shared rules for clients
//! * `checks`, `rehearsal`: ask PostgreSQL whether a reload has worked, and a start would
//! * `inspection`: asks PostgreSQL what is in effect
//! * `rollout`: proves versions, and restarts

mod checks;
pub(crate) mod inspection;
pub(crate) mod kept;
mod rehearsal;
pub(crate) mod rollout;
mod rules;
mod rules_in_force;
pub(crate) mod writing;

use std::cell::RefCell;

use pgraft_failover::{Query, Settings, Version};
use pgraft_run_types::config::RULES;
use pgraft_run_types::control::Postgres;
use pgraft_supervisor::keeper::{Event, News, SettingsNews};
use pgraft_supervisor::rollout::Stored;
use tokio::sync::{Mutex, watch};

use self::kept::Kept;
use crate::directory::major_of;
use crate::files;
use crate::hub::builds_on;
use crate::link::Links;
use crate::scope::aside;
use crate::trouble::{Result, passing};

pub(crate) struct Configuration {
    links: Links,
    kept: RefCell<Kept>,
    /// Held while the files of a running PostgreSQL are written.
    writing: Mutex<()>,
    fresh_reads: watch::Sender<Option<bool>>,
}

builds_on!(Configuration, links: Links);

impl Configuration {
    pub(crate) fn new(
        links: Links,
        kept: Kept,
        fresh_reads: watch::Sender<Option<bool>>,
    ) -> Configuration {
        fresh_reads.send_replace(kept.fresh_reads(links.keeper().rollout()));
        Configuration { links, kept: RefCell::new(kept), writing: Mutex::default(), fresh_reads }
    }

    /// The cluster's value in PostgreSQL's files.
    pub(crate) fn shared_value(&self, name: &str) -> Option<String> {
        self.kept.borrow().versions.get(&self.keeper().rollout().written)?.get(name).cloned()
    }

    /// A setting of this server, also if its data directory is empty.
    pub(crate) async fn setting(&self, name: &str) -> Result<String> {
        let own = writing::configured(&self.programs, &self.options, name).await?;
        if major_of(&self.options.pgdata)?.is_some() {
            return Ok(if own.is_empty() {
                self.shared_value(name).unwrap_or_default()
            } else {
                own
            });
        }
        let own = writing::spare(&self.programs, &self.options, name).await.unwrap_or(own);
        if !own.is_empty() {
            return Ok(own);
        }
        let accepted = self.keeper().plan().accepted;
        Ok(settings(self, accepted).await?.remove(name).unwrap_or_default())
    }

    /// What PostgreSQL has said since its last start or reload.
    pub(crate) fn inspected(&self) -> Option<Postgres> {
        let (generation, facts) = self.kept.borrow().inspected.clone()?;
        (self.instance()?.generation() == generation).then_some(facts)
    }

    /// For the status. The settings that have failed are known without an inspection.
    pub(crate) fn facts(&self) -> Postgres {
        let mut facts = self.inspected().unwrap_or_default();
        let failed = self.kept.borrow().failed(&self.keeper()).unwrap_or_default();
        facts.not_in_force.extend(failed.into_keys());
        facts.not_in_force.sort();
        facts.not_in_force.dedup();
        facts
    }

    fn note(&self, news: SettingsNews) {
        self.learn(News::Settings(news));
        self.update_fence();
    }

    fn update_fence(&self) {
        self.fresh_reads.send_replace(self.kept.borrow().fresh_reads(self.keeper().rollout()));
        self.notify(Event::Tick);
    }
}

/// A version as the node of this server has it.
pub(crate) async fn version(server: &Configuration, number: u64) -> Result<Option<Version>> {
    match number {
        0 => Ok(Some(Version::default())),
        _ => server.node.query(Query::Version(number)).await,
    }
}

pub(crate) async fn settings(server: &Configuration, number: u64) -> Result<Settings> {
    if let Some(known) = server.kept.borrow().versions.get(&number) {
        return Ok(known.clone());
    }
    let Some(Version { settings, .. }) = version(server, number).await? else {
        return passing(format!("there is no version {number}; see `pgraft config history`"));
    };
    server.kept.borrow_mut().learn(&server.keeper(), number, settings.clone());
    Ok(settings)
}

/// Puts a version into PostgreSQL's files, unless no version has ever reached this server.
async fn write(server: &Configuration, number: u64) -> Result<()> {
    let mut settings = settings(server, number).await?;
    server.update_fence();
    let (kept, rollout) = (server.kept.borrow().clone(), server.keeper().rollout().clone());
    let good = kept.versions[&rollout.stored.good].clone();
    if RULES.iter().any(|name| settings.get(*name) != good.get(*name)) {
        server.note(SettingsNews::NewRules(number));
    }
    if !kept.is_used && number == 0 {
        return Ok(());
    } else if !kept.is_used {
        store(server, rollout.stored).await?;
    }
    // A start with older values must not bring back older permissions.
    if number < rollout.stored.good {
        let is_guard = |name: &str| RULES.contains(&name);
        settings.retain(|name, _| !is_guard(name));
        settings.extend(good.into_iter().filter(|(name, _)| is_guard(name)));
    }
    let settings = kept.with_rescued(number, settings);
    writing::check(&server.programs, &server.options, &settings).await?;
    let (is_empty, pgdata) = (settings.is_empty(), server.options.pgdata.clone());
    let sharing = RULES.map(|name| kept.sharing(&rollout, name, settings.get(name)));
    let main = writing::write(&server.programs, &server.options, &settings, sharing).await?;
    server.kept.borrow_mut().main_file = Some(main.clone());
    server.kept.borrow_mut().in_files = settings;
    match aside(move || (!is_empty).then(|| writing::include(&main, &pgdata))).await {
        Some(Err(trouble)) if number > rollout.stored.good => Err(trouble),
        // A read-only file must not keep the server from starting. A duty reports it.
        _ => Ok(()),
    }
}

async fn store(server: &Configuration, stored: Stored) -> Result<()> {
    let (path, text) = (kept::path(&server.options), server.kept.borrow().text(stored));
    aside(move || files::write(&path, files::seal(text.as_bytes()))).await?;
    server.kept.borrow_mut().is_used = true;
    server.note(SettingsNews::Stored(stored));
    Ok(())
}

/// Prepares the files for a start of PostgreSQL. This needs no majority.
pub(crate) async fn before_start(server: &Configuration) -> Result<()> {
    let number = server.keeper().rollout().written;
    server.kept.borrow_mut().rescued = None;
    write(server, number).await
}

/// After a linearizable read: deletes the stored versions if the cluster was founded anew, so that
/// their numbers mean nothing. Returns whether it was.
pub(crate) async fn forget_earlier_cluster(server: &Configuration) -> Result<bool> {
    if server.keeper().plan().accepted >= server.keeper().rollout().stored.good {
        return Ok(false);
    }
    let path = kept::path(&server.options);
    aside(move || files::remove(&path)).await?;
    server.kept.replace(Kept::read(&server.options).0);
    server.note(SettingsNews::Forgotten);
    Ok(true)
}
