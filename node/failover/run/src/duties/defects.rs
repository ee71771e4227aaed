//! Finds this server's *defects*: what it would lack as the primary, such as a library, a version
//! of an extension or a collation, or free replication slots. The status shows them, and the keeper
//! (this server's decision logic) compares them with those of the primary.
//!
//! [`check`] runs once a second, and opens few sessions, however many databases there are. Once per
//! `ROUND` (15 s), it queries the needs of the whole server, and a *fingerprint* that changes with
//! each commit, each reload, and each change of the installed packages. To *visit* a database is to
//! log in and query its own needs. A database is visited again in a later round, and only if the
//! fingerprint has changed. The exception is the *sample*: once a minute, the fingerprint is
//! ignored for one visit.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use pgraft_failover::Era;
use pgraft_run_types::control::FOLDER;
use pgraft_run_types::status::{Defect, DefectKind};
use pgraft_supervisor::keeper::{DriftEvent, Observation, PostgresEvent};
use tokio::time::Instant;

use crate::check_results::CheckResults;
use crate::directory::REMOVED_WAL;
use crate::error::{Error, Result, retryable};
use crate::hub::Hub;
use crate::instance::ConfigGeneration;
use crate::layout::{Layout, MAKE_READABLE};
use crate::options::Options;
use crate::periods::{self, ROUND, SECOND};
use crate::postgres::needs::{DatabaseNeeds, Mismatch, ServerNeeds, is_older, library_files};
use crate::postgres::process_tree;
use crate::postgres::programs::Programs;
use crate::scope::run_blocking;
use crate::slots::Slots;
use crate::{files, sql};

/// The period of the sample, which visits a database although nothing seems to have changed.
const SAMPLE_EVERY: Duration = Duration::from_secs(60);
/// This pause is long because PostgreSQL logs each refused login.
const PAUSE_AFTER_REFUSAL: Duration = Duration::from_secs(3600);
/// The most databases that one call visits, while some are new or unchecked since a start or a
/// reload. Otherwise a call visits at most one.
const FIRST_VISITS: usize = 10;
/// The SQLSTATEs of a server that is busy or stops, and of a conflict with other work.
const BUSY: [&str; 5] = ["08", "40", "53", "55", "57"];
const TOO_MANY_CONNECTIONS: [&str; 1] = ["53300"];
/// Besides those of its standbys, a primary needs two WAL senders for pgraft: one through which it
/// confirms the commits, and one for its SQL statements.
const OWN_SENDERS: usize = 2;

#[derive(Default)]
struct DatabaseCheck {
    needs: DatabaseNeeds,
    /// The error with which PostgreSQL has ended the last visit.
    error: Option<String>,
    is_visited: bool,
    /// [`ServerNeeds::fingerprint`] before the last visit, if that has succeeded.
    fingerprint: Option<String>,
    /// The earliest time of the next visit. `None` means at once, and sorts first.
    due: Option<Instant>,
}

/// The results so far. They outlast a start of PostgreSQL, until they are replaced.
#[derive(Default)]
pub(super) struct Survey {
    /// A restore or a major upgrade begins a new era, which voids all results.
    era: Era,
    /// Identifies the start and the reload of PostgreSQL. After a change, all checks are due.
    generation: Option<ConfigGeneration>,
    /// When the server's needs and files are checked next. `None` means at once.
    due: Option<Instant>,
    sample_due: Option<Instant>,
    server: Option<ServerNeeds>,
    /// The error of a file at which each rewind and copy from this server would fail.
    unreadable: Option<String>,
    databases: BTreeMap<String, DatabaseCheck>,
}

/// The defects by a checksum of their cause, which is equal on all servers. Each cause is listed
/// once, with the first database that it affects.
#[derive(Default)]
struct Defects(BTreeMap<u32, Defect>);

impl Defects {
    fn add(&mut self, kind: DefectKind, cause: &str, text: String) {
        let number = crc32c::crc32c(format!("{kind} {cause}").as_bytes());
        self.0.entry(number).or_insert(Defect { kind, text });
    }

    fn add_collation(&mut self, database: &str, name: &str, recorded: &str, actual: &str) {
        let text = format!(
            "the database {database} needs version {recorded} of the collation {name}, but this \
             server has {actual} (install that version, or reindex and refresh the version)"
        );
        self.add(DefectKind::Collation, &format!("{recorded} {actual}"), text);
    }

    fn add_database(&mut self, name: &str, DatabaseCheck { needs, error, .. }: &DatabaseCheck) {
        if let Some(why) = error {
            self.add(
                DefectKind::Database,
                name,
                format!("the database {name} does not work here: {why}"),
            );
        }
        for Mismatch { name: collation, recorded, actual } in &needs.collations {
            self.add_collation(name, collation, recorded, actual);
        }
        let outdated = needs.extensions.iter().filter(|it| is_older(&it.actual, &it.recorded));
        for Mismatch { name: extension, recorded: used, actual: here } in outdated {
            let text = format!(
                "the database {name} needs version {used} of the extension {extension}, but this \
                 server has {here} (upgrade its package)"
            );
            self.add(DefectKind::Extension, &format!("{extension} {here}"), text);
        }
    }
}

/// Makes the checks that are due, and reports all known defects.
pub(super) async fn check(
    hub: &Hub,
    slots: &Slots,
    check_results: &CheckResults,
    survey: &mut Survey,
) -> Result<()> {
    let (instance, pgdata) = (hub.running_instance()?, &hub.options.pgdata);
    let era = hub.keeper().persistent_state().era;
    if survey.era != era {
        *survey = Survey { era, ..Survey::default() };
    }
    // After a start of all servers, the choice of the first primary needs the result. So the first
    // check runs as soon as this server takes part in the failover protocol (has a `supervisor`),
    // or has left the cluster for good (has a `final_phase`).
    if survey.server.is_none() {
        hub.wait_until(|keeper| keeper.supervisor().is_some() || keeper.final_phase().is_some())
            .await;
    }
    let is_ready = run_blocking(|| process_tree::is_ready(pgdata)).await;
    if !is_ready || hub.keeper().is_stopping() || hub.keeper().promotion_obstacle().is_some() {
        return Ok(());
    }
    let generation = Some(instance.config_generation());
    if survey.generation != generation {
        survey.generation = generation;
        survey.due = None;
        survey.databases.values_mut().for_each(|it| (it.due, it.fingerprint) = (None, None));
    }
    if is_due(survey.due) {
        // The query comes first, while the session that the periodic checks share is still open.
        let read = survey.read_server_needs(hub).await;
        if let Err(error) = survey.check_files(hub.options, check_results).await {
            survey.due = None;
            return Err(error);
        }
        read?;
        survey.report(hub, slots, check_results).await?;
    }
    let mut due = Vec::from_iter(survey.databases.iter_mut());
    due.retain(|(_, it)| is_due(it.due));
    due.sort_by_key(|(_, it)| it.due);
    let fingerprint = survey.server.as_ref().map(|it| it.fingerprint.clone());
    // `periods::next` is the next multiple of the period, so this does not postpone the sample.
    let sample_due = survey.sample_due.replace(periods::next(SAMPLE_EVERY));
    if !is_due(sample_due) {
        due.retain(|(_, it)| it.fingerprint != fingerprint);
    }
    // The urgent databases have no due time: they are new, or were reset above. Only if none is
    // urgent, one other is visited, namely the one that has been due for longest.
    let urgent = due.partition_point(|(_, database)| database.due.is_none());
    due.truncate(urgent.clamp(1, FIRST_VISITS));
    for (name, database) in due {
        database.visit(hub, name, fingerprint.clone()).await?;
    }
    survey.report(hub, slots, check_results).await
}

/// Whether the time has come. `None` means at once.
fn is_due(time: Option<Instant>) -> bool {
    time.is_none_or(|time| time <= Instant::now())
}

impl DatabaseCheck {
    async fn visit(&mut self, hub: &Hub, name: &str, fingerprint: Option<String>) -> Result<()> {
        // This is the time of the retry if the visit fails.
        self.due = Some(periods::next(if self.is_visited { ROUND } else { SECOND }));
        self.fingerprint = None;
        // The inner error is PostgreSQL's, with an SQLSTATE. A busy database keeps its last result.
        match sql::query_json(hub, Some(name), &DatabaseNeeds::query(hub.programs.major())).await {
            Ok(Ok(needs)) => {
                (self.needs, self.error, self.fingerprint) = (needs, None, fingerprint)
            }
            Ok(Err(why)) if why.is_in(&BUSY) && !self.is_visited => {
                return retryable(format!("in the database {name}: {}", why.text));
            }
            Ok(Err(why)) if why.is_in(&BUSY) => {}
            Ok(Err(why)) => self.error = Some(why.text),
            Err(Error::Fatal(why)) => {
                // The login was refused. Pause only if the database still exists, because a dropped
                // one can soon be created again.
                let query = ServerNeeds::query(hub.programs.major());
                let all = sql::query_json::<ServerNeeds>(hub, None, &query);
                if all.await?.is_ok_and(|all| all.databases.iter().any(|it| it == name)) {
                    tracing::warn!("the needs of the database {name} cannot be checked: {why}");
                    self.due = Some(Instant::now() + PAUSE_AFTER_REFUSAL);
                }
                (self.needs, self.error) = Default::default();
            }
            Err(error) => return Err(error),
        }
        self.is_visited = true;
        // The maximum preserves the long pause after a refusal.
        self.due = self.due.max(Some(periods::next(ROUND)));
        Ok(())
    }
}

impl Survey {
    /// Looks for unreadable files, and for WAL that was saved from a rewind. The files of the
    /// tables are left out, because there can be millions.
    async fn check_files(
        &mut self,
        options: &'static Options,
        check_results: &CheckResults,
    ) -> Result<()> {
        let Options { pgdata, data_dir, .. } = options;
        let layout = run_blocking(|| Layout::without_major(pgdata)).await?;
        // This reaches the folders in `base`, but not the files in them.
        let depth = 2;
        let readable =
            run_blocking(move || layout.check_readable(depth).and(layout.check_wal_readable()));
        self.unreadable = readable.await.err().map(|why| why.to_string());
        let names = run_blocking(|| files::names(&data_dir.join(FOLDER))).await?;
        let kept =
            names.into_iter().find(|it| it.starts_with(REMOVED_WAL) && !it.ends_with(".tmp"));
        check_results
            .removed_wal
            .replace(kept.map(|it| format!("{}/{FOLDER}/{it}", data_dir.display())));
        Ok(())
    }

    async fn read_server_needs(&mut self, hub: &Hub) -> Result<()> {
        match sql::query_json::<ServerNeeds>(hub, None, &ServerNeeds::query(hub.programs.major()))
            .await?
        {
            Ok(server) => {
                let mut known = std::mem::take(&mut self.databases);
                let keep = |name: &String| (name.clone(), known.remove(name).unwrap_or_default());
                self.databases = server.databases.iter().map(keep).collect();
                self.server = Some(run_blocking(|| server.with_packages_in_fingerprint()).await);
            }
            Err(why) if why.is_in(&TOO_MANY_CONNECTIONS) => {
                // pgraft's statements use a WAL sender, so this refusal means that none is free.
                self.server.iter_mut().for_each(|it| it.senders = 0)
            }
            Err(why) if why.is_in(&BUSY) => return Ok(()),
            Err(why) => return retryable(why.text),
        }
        self.due = Some(periods::next(ROUND));
        Ok(())
    }

    /// Derives the defects from the results so far, for the status, the log and the keeper.
    async fn report(&self, hub: &Hub, slots: &Slots, check_results: &CheckResults) -> Result<()> {
        let Some(server) = &self.server else { return Ok(()) };
        let mut defects = Defects::default();
        for Mismatch { name: database, recorded, actual } in &server.collations {
            defects.add_collation(database, "default", recorded, actual);
        }
        self.databases.iter().for_each(|(name, it)| defects.add_database(name, it));
        if let Some(why) = &self.unreadable {
            let text = format!("no server could be rewound from this one: {why} ({MAKE_READABLE})");
            // The cause leaves out the folder, which can differ between servers.
            defects.add(DefectKind::File, why.rsplit('/').next().unwrap_or_default(), text);
        }
        self.find_missing_libraries(hub.options, hub.programs, server, &mut defects).await;
        find_shortages(hub, slots, server, &mut defects).await?;
        let before = check_results.defects.replace(defects.0.values().cloned().collect());
        for new in defects.0.values().filter(|it| !before.contains(it)) {
            tracing::warn!("{}", new.text);
        }
        let is_complete = self.databases.values().all(|it| it.is_visited);
        hub.observe(Observation::Drift(DriftEvent::OwnDefects {
            defects: defects.0.into_keys().collect(),
            has_checked_all: is_complete,
        }));
        Ok(())
    }

    async fn find_missing_libraries(
        &self,
        options: &'static Options,
        programs: &Programs,
        server: &ServerNeeds,
        defects: &mut Defects,
    ) {
        let pgdata = &options.pgdata;
        let major = programs.major();
        // Each library is looked up once per search path. One of its possible files must exist.
        let mut seen = BTreeSet::new();
        let mut all = Vec::new();
        for (database, DatabaseCheck { needs, .. }) in &self.databases {
            for name in needs.libraries.iter().filter(|it| seen.insert((*it, &needs.library_path)))
            {
                let files = library_files(name, &needs.library_path, &server.libdir, major);
                all.push((database.clone(), name.clone(), files));
            }
        }
        let missing =
            all.into_iter().filter(|(.., files)| !files.iter().any(|it| pgdata.join(it).is_file()));
        for (database, name, _) in run_blocking(|| Vec::from_iter(missing)).await {
            let text = format!("the database {database} needs the library {name} (install it)");
            defects.add(DefectKind::Extension, &name, text);
        }
    }
}

/// Tells the keeper if replication slots are short now. On a standby, also adds a defect if it
/// would have too few slots or WAL senders as the primary.
async fn find_shortages(
    hub: &Hub,
    slots: &Slots,
    server: &ServerNeeds,
    defects: &mut Defects,
) -> Result<()> {
    let (instance, pgdata) = (hub.running_instance()?, &hub.options.pgdata);
    let mut names = BTreeSet::from_iter(run_blocking(|| sql::other_slots(pgdata)).await?);
    // `names` are the slots of the operator's programs, and `reserved_slots` counts pgraft's own.
    // `server.slots` is the limit for both together.
    if names.len() + sql::reserved_slots(hub, &instance.configured) > server.slots {
        hub.on_postgres_event(&instance, PostgresEvent::LacksSlots);
    }
    let is_primary = hub.keeper().gate_leads();
    let has_left_cluster = hub.keeper().final_phase().is_some();
    if is_primary || has_left_cluster {
        return Ok(());
    }
    // As the primary, this standby would also need the operator's slots of the present primary.
    names.extend(slots.primary_slots().unwrap_or_default().users.into_keys());
    let needed = names.len() + sql::reserved_slots(hub, &instance.configured);
    if needed > server.slots {
        let text = format!(
            "as the primary it needs {needed} replication slots, but it has {} (raise \
             max_replication_slots, or drop slots)",
            server.slots
        );
        defects.add(DefectKind::Slots, "", text);
    }
    let needed = sql::standby_count(hub) + OWN_SENDERS;
    if needed > server.senders {
        let text = format!(
            "as the primary it needs {needed} WAL senders, but {} are free (raise max_wal_senders, \
             or end replication connections)",
            server.senders
        );
        defects.add(DefectKind::Senders, "", text);
    }
    Ok(())
}
